"""Why tests of Valkey's suite fail. docs/redis.md lists the same reasons."""

import re

INTERNALS = "inspects Valkey's internals"
UNEXPLAINED = "unexplained"

# A pattern is searched in the test's name and in the first line of its message.
REASONS = [
    (INTERNALS, r"DEBUG is not supported"),
    ("uses an unsupported command", r"is not supported|unknown command"),
]


def reason_of(failure: str) -> str:
    return next((reason for reason, it in REASONS if re.search(it, failure)), UNEXPLAINED)
