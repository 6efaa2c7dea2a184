"""Decides whether the replies of Valkey and of the sidecar agree."""

import re
from collections.abc import Iterator

from collection_commands import UNORDERED
from resp import Command, Reply

# How far a remaining TTL may differ, in seconds. TTLs of one batch differ by 1,000 s or more.
TTL_TOLERANCE = 60
TTL_COMMANDS = {b"TTL": 1, b"EXPIRETIME": 1, b"PTTL": 1_000, b"PEXPIRETIME": 1_000}
TTL_COMMANDS |= {b"H" + name: unit for name, unit in TTL_COMMANDS.items()}
# The fields of XINFO that are durations or estimates.
INEXACT_FIELDS = (b"idle", b"inactive", b"radix-tree-keys", b"radix-tree-nodes")
# A larger number in XINFO is a Unix time in milliseconds.
TIMESTAMP_MIN = 10**12


class Difference(Exception):
    """The two servers have given different replies."""


class Undefined(Exception):
    """The batch has reached a documented difference, after which the states may diverge."""


def check_documented(command: Command, expected: Reply, actual: Reply) -> None:
    words = [it.upper() for it in command]
    is_too_long = actual[0] == "-" and b"exceeds maximum allowed size" in actual[1]
    has_offset = not {b"SETRANGE", b"SETBIT", b"BITFIELD"}.isdisjoint(words)
    if is_too_long and has_offset and expected[0] != "-":
        raise Undefined("size limit of a value")
    is_bound = actual[0] == "-" and b"min or max is not a float" in actual[1]
    if is_bound and any(b"\0" in it for it in words):
        raise Undefined("zero byte in a score bound")
    is_huge = any(re.fullmatch(rb"-?[0-9]{10,}", it) for it in words)
    if b"LSET" in words and is_huge and (expected[0], actual[0]) == ("+", "-"):
        raise Undefined("index of LSET beyond 32 bits")
    is_unsortable = expected[0] == "-" and b"can't be converted into double" in expected[1]
    if is_unsortable and isinstance(actual[1], list) and ("$", b"") in actual[1]:
        raise Undefined("empty element in a numeric SORT")
    if (b"INCRBYFLOAT" in words or b"HINCRBYFLOAT" in words) and expected[0] == actual[0] == "$":
        one, other = expected[1], actual[1]
        assert isinstance(one, bytes) and isinstance(other, bytes)
        if len(one) > 17 and abs(float(one) - float(other)) <= abs(float(one)) * 1e-15:
            raise Undefined("digits of INCRBYFLOAT")


def is_map_from_lua(command: Command, items: list[Reply]) -> bool:
    """Whether `items` are the fields of a map that a command returned to a script."""
    called = {word.upper() for word in command[1:]}
    if b"LCS" in called:
        return ("$", b"matches") in items
    kinds = [kind for kind, _ in items]
    has_several_streams = len(kinds) > 2 and kinds == ["$", "*"] * (len(kinds) // 2)
    return has_several_streams and not called.isdisjoint((b"XREAD", b"XREADGROUP"))


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    if expected == actual:
        return True
    (kind, one), (other_kind, other) = expected, actual
    name = command[0].upper()
    if isinstance(one, list) and isinstance(other, list):
        if name == b"HELLO":
            return kind == other_kind
        if name == b"HGETALL":
            return kind == other_kind and sorted(in_twos(one)) == sorted(in_twos(other))
        # Lua visits a map in any order.
        if is_map_from_lua(command, one):
            fields = [sorted(in_twos(it), key=repr) for it in (one, other)]
            return kind == other_kind and fields[0] == fields[1]
        is_unordered = name in (b"KEYS", b"SCAN") or any(it.upper() in UNORDERED for it in command)
        if is_unordered and all(it[0] == "$" for it in one + other):
            return kind == other_kind and sorted(one) == sorted(other)
        # In RESP3, a member and its value or score are an array.
        if is_unordered and any(it.upper() in (b"WITHVALUES", b"WITHSCORES") for it in command):
            one, other = sorted(one, key=repr), sorted(other, key=repr)
        if is_pending_entry(command, one) and is_pending_entry(command, other):
            return one[:2] + one[3:] == other[:2] + other[3:]
        return (kind, len(one)) == (other_kind, len(other)) and all(
            is_equivalent(command, *pair) for pair in zip(one, other, strict=True)
        )
    if kind == other_kind == ":" and isinstance(one, bytes) and isinstance(other, bytes):
        if name == b"MEMORY":
            return min(int(one), int(other)) > 0
        unit = next((TTL_COMMANDS[it.upper()] for it in command if it.upper() in TTL_COMMANDS), 0)
        if min(int(one), int(other)) > 0 and abs(int(one) - int(other)) <= TTL_TOLERANCE * unit:
            return True
    # A score of -0 is stored as 0.
    is_sorted_set = any(it.upper().startswith((b"Z", b"BZ")) for it in command)
    if is_sorted_set and kind == other_kind and (one, other) == (b"-0", b"0"):
        return True
    is_position = any(it.upper() in (b"GEOPOS", b"WITHCOORD") for it in command)
    if is_position and kind == other_kind and isinstance(one, bytes) and isinstance(other, bytes):
        # Valkey prints more digits than a 64-bit float has.
        if all(re.fullmatch(rb"[0-9]+\.[0-9]{6,}", it) for it in (one, other)) and float(one) == float(other):
            return True
    if kind == other_kind == "-" and isinstance(one, bytes) and isinstance(other, bytes):
        if normalize_error(one) == normalize_error(other):
            return True
    check_documented(command, expected, actual)
    return False


def in_twos(items: list[Reply]) -> list[list[Reply]]:
    return [items[place : place + 2] for place in range(0, len(items), 2)]


def normalize_info(reply: Reply, is_script: bool) -> Reply:
    """Removes the times and estimates from a reply of XINFO. Lua visits a map in any order."""
    kind, items = reply
    if not isinstance(items, list):
        return (kind, b"time") if kind == ":" and int(items) > TIMESTAMP_MIN else reply
    fields = in_twos([normalize_info(it, is_script) for it in items])
    if not any(it[0] in (("$", b"name"), ("$", b"length")) for it in fields):
        return kind, [it for field in fields for it in field]
    for field in fields:
        if field[0][1] in INEXACT_FIELDS and field[-1] != (":", b"-1"):
            field[-1] = (field[-1][0], b"inexact")
    return kind, [it for field in (sorted(fields, key=repr) if is_script else fields) for it in field]


def is_pending_entry(command: Command, reply: list[Reply]) -> bool:
    """Whether the reply is a row of XPENDING, whose third element is an idle time."""
    return b"XPENDING" in (it.upper() for it in command) and [it[0] for it in reply] == list("$$::")


def normalize_error(text: bytes) -> bytes:
    """Removes the parts of an error message whose wording is documented to differ."""
    text = text.decode(errors="replace").encode()
    text = re.sub(rb"^(ERR unknown command '[^']*').*", rb"\1", text, flags=re.DOTALL)
    text = re.sub(rb"^(ERR member .{128}).*( does not exist)", rb"\1\2", text)
    return re.sub(rb"^(ERR string exceeds maximum allowed size).*", rb"\1", text)


def pairs(
    commands: list[Command], expected: list[Reply], actual: list[Reply]
) -> Iterator[tuple[Command, Reply, Reply]]:
    """Each command with its two replies. A queued command has its element of EXEC's reply."""
    queued: list[Command] = []
    for command, one, other in zip(commands, expected, actual, strict=True):
        name = command[0].upper()
        is_list = isinstance(one[1], list) and isinstance(other[1], list)
        if name == b"EXEC" and is_list and len(one[1]) == len(other[1]) == len(queued):
            assert isinstance(one[1], list) and isinstance(other[1], list)
            yield from zip(queued, one[1], other[1], strict=True)
        elif name == b"EXEC" and other[0] == "-":
            # One queued command can be the reason that the whole transaction is refused.
            yield command + [word for it in queued for word in it], one, other
        else:
            yield command, one, other
        if one == ("+", b"QUEUED"):
            queued.append(command)
        elif name in (b"EXEC", b"DISCARD"):
            queued = []


def check(commands: list[Command], expected: list[Reply], actual: list[Reply]) -> None:
    """Raises Difference or Undefined for the first replies that do not agree."""
    for command, one, other in pairs(commands, expected, actual):
        if one != other:
            check_unequal(command, one, other)


def check_unequal(command: Command, one: Reply, other: Reply) -> None:
    if any(it.upper() == b"XINFO" for it in command):
        is_script = command[0].upper() != b"XINFO"
        one, other = normalize_info(one, is_script), normalize_info(other, is_script)
    if is_equivalent(command, one, other):
        return
    # A group has hundreds of keys.
    if command[0] == b"KEYS" and isinstance(one[1], list) and isinstance(other[1], list):
        shared = set(one[1]) & set(other[1])
        one, other = ((it[0], [key for key in it[1] if key not in shared]) for it in (one, other))
    raise Difference(f"{show(command)}\n    Valkey: {one}\n    Tandem: {other}")


def show(command: Command) -> str:
    return " ".join(repr(word)[1:] for word in command)
