"""The checks that software applies to a reply."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from resp import Reply

# Returns what the software needs and the reply lacks, or nothing if the software accepts the reply.
Check = Callable[[Reply], str | None]

NUMBER = r"-?\d+(\.\d+)?"


@dataclass(frozen=True)
class RefusesValkey:
    """A check that Valkey must fail: it is named `valkey`, and its `redis_version` stays 7.2.4."""

    check: Check

    def __call__(self, reply: Reply) -> str | None:
        return self.check(reply)


def text(reply: Reply) -> str:
    _, value = reply
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return f"[{', '.join(map(text, value))}]"


def is_error(reply: Reply) -> bool:
    return reply[0] == "-"


def fields(reply: Reply) -> dict[str, Reply]:
    """The lines of INFO, or the pairs of HELLO and CONFIG GET, in RESP2 or RESP3."""
    kind, value = reply
    if isinstance(value, list):
        return dict(zip(map(text, value[::2]), value[1::2], strict=False))
    lines = value.removeprefix(b"txt:" if kind == "=" else b"").split(b"\r\n")
    pairs = (line.split(b":", 1) for line in lines if b":" in line)
    return {name.decode(): ("$", content) for name, content in pairs}


def expect(need: str, accepts: Callable[[Reply], object]) -> Check:
    return lambda reply: None if accepts(reply) else f"needs {need}, got {text(reply)[:160]!r}"


def expect_fields(names: str, need: str, accepts: Callable[[Reply], object]) -> Check:
    def check(reply: Reply) -> str | None:
        if is_error(reply):
            return SUCCEEDS(reply)
        found = fields(reply)
        problems = [
            f"{name} is {repr(text(found[name])) if name in found else 'missing'}"
            for name in names.split()
            if name not in found or not accepts(found[name])
        ]
        return f"needs {need}, but {' and '.join(problems)}" if problems else None

    return check


def matches(pattern: str) -> Check:
    return expect(f"/{pattern}/", lambda it: not is_error(it) and re.search(pattern, text(it)))


def error(pattern: str) -> Check:
    need = f"the error /{pattern}/"
    return expect(need, lambda it: is_error(it) and re.search(pattern, text(it)))


def succeeds_or(pattern: str) -> Check:
    """The software falls back to other commands after this error, and fails after any other."""
    need = f"success or the error /{pattern}/"
    return expect(need, lambda it: not is_error(it) or re.search(pattern, text(it)))


def equals(name: str, value: str) -> Check:
    return expect_fields(name, repr(value), lambda it: text(it) == value)


def strings(names: str) -> Check:
    return expect_fields(names, "a string", lambda it: it[0] in "$+" and it[1])


def numbers(names: str) -> Check:
    return expect_fields(names, "a number", lambda it: re.fullmatch(NUMBER, text(it)))


def integers(names: str) -> Check:
    """Typed languages cast these fields, so digits in a string are not enough."""
    return expect_fields(names, "a RESP integer", lambda it: it[0] == ":")


def any_positive(names: str) -> Check:
    """The software divides by the first of these fields that is not zero."""

    def check(reply: Reply) -> str | None:
        values = [text(it) for name, it in fields(reply).items() if name in names.split()]
        is_found = any(it.isdigit() and int(it) > 0 for it in values)
        return None if is_found else f"needs {' or '.join(names.split())} above 0"

    return check


def at_least(minimum: str, name: str = "redis_version") -> Check:
    def accepts(reply: Reply) -> bool:
        version = text(reply)
        return bool(re.fullmatch(r"\d+\.\d+\.\d+", version)) and parts(version) >= parts(minimum)

    def parts(version: str) -> list[int]:
        return [int(it) for it in version.split(".")]

    return expect_fields(name, f"at least {minimum}", accepts)


# The software ignores an error, but the connection has to stay usable.
IGNORED = expect("a reply", lambda _: True)
SUCCEEDS = expect("no error", lambda it: not is_error(it))
FAILS = expect("an error", is_error)
ARRAY = expect("an array", lambda it: isinstance(it[1], list))
OK = matches("^OK$")
PONG = matches("^PONG$")
