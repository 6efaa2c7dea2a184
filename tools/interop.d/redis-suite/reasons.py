"""Why tests of Valkey's suite fail."""

import re

INTERNALS = "inspects Valkey's internals"
UNEXPLAINED = "unexplained"

# A pattern is searched in the test's name and in the first line of its message. The suite cuts off
# the first ten characters of an error reply.
REASONS = [
    (INTERNALS, r"sanitize dump|of various encodings|increase dirty|number_of_cached_scripts"),
    ("uses an unsupported command", r"not supported: |n command '|waitaof|CLUSTER RESET"),
    ("changes a setting that Tandem does not have", r"SET failed \(possibly related"),
    ("exceeds the size limit of a key or a value", r"exceeds maximum allowed size|is too large"),
    ("exceeds a limit of scripts", r"ran for too long|recursive object|for Lua's stack"),
    ("expects a blocked client to be served before the push returns", r"BRPOPLPUSH affect WATCH"),
    ("expects an exact expiry time", r"PEXPIRETIME returns"),
]


def reason_of(failure: str) -> str:
    return next((reason for reason, it in REASONS if re.search(it, failure)), UNEXPLAINED)
