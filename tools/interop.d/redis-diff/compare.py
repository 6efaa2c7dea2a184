"""Runs generated batches on Valkey and on the sidecar, and compares replies and final state."""

import argparse
import os
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from collection_commands import UNORDERED
from generate import KEYS, Generator, Step
from servers import Command, Connection, Reply, servers

# How far a remaining TTL may differ, in seconds. TTLs of one batch differ by 1,000 s or more.
TTL_TOLERANCE = 60
TTL_COMMANDS = {b"TTL": 1, b"EXPIRETIME": 1, b"PTTL": 1_000, b"PEXPIRETIME": 1_000}
DATABASES = [b"0", b"1"]
# The commands that read all of a key, by its type.
CONTENTS = {
    b"string": [b"GET k"],
    b"list": [b"LRANGE k 0 -1"],
    b"hash": [b"HGETALL k"],
    b"set": [b"SMEMBERS k"],
    b"zset": [b"ZRANGE k 0 -1 WITHSCORES"],
    b"stream": [b"XRANGE k - +", b"XINFO GROUPS k", b"XPENDING k g - + 100"],
}
FAILURES_SHOWN_MAX = 20


class Undefined(Exception):
    """The batch has reached a documented difference, after which the states may diverge."""


def check_documented(command: Command, expected: Reply, actual: Reply) -> None:
    words = [it.upper() for it in command]
    if actual[0] == "-" and b"exceeds maximum allowed size" in actual[1] and expected[0] != "-":
        raise Undefined("size limit of a value")
    if actual[0] == "-" and b"the key is empty" in actual[1] and b"" in words:
        raise Undefined("empty key")
    if (b"INCRBYFLOAT" in words or b"HINCRBYFLOAT" in words) and expected[0] == actual[0] == "$":
        one, other = expected[1], actual[1]
        assert isinstance(one, bytes) and isinstance(other, bytes)
        if len(one) > 17 and abs(float(one) - float(other)) <= abs(float(one)) * 1e-15:
            raise Undefined("digits of INCRBYFLOAT")


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    if expected == actual:
        return True
    (kind, one), (other_kind, other) = expected, actual
    name = command[0].upper()
    if isinstance(one, list) and isinstance(other, list):
        if name == b"HELLO":
            return kind == other_kind
        is_unordered = name in (b"KEYS", b"SCAN") or any(it.upper() in UNORDERED for it in command)
        if is_unordered and all(it[0] == "$" for it in one + other):
            return kind == other_kind and sorted(one) == sorted(other)
        if is_pending_entry(command, one) and is_pending_entry(command, other):
            return one[:2] + one[3:] == other[:2] + other[3:]
        return (kind, len(one)) == (other_kind, len(other)) and all(
            is_equivalent(command, *pair) for pair in zip(one, other, strict=True)
        )
    if kind == other_kind == ":" and isinstance(one, bytes) and isinstance(other, bytes):
        unit = next((TTL_COMMANDS[it.upper()] for it in command if it.upper() in TTL_COMMANDS), 0)
        if min(int(one), int(other)) > 0 and abs(int(one) - int(other)) <= TTL_TOLERANCE * unit:
            return True
    if kind == other_kind == "-" and isinstance(one, bytes) and isinstance(other, bytes):
        if normalize_error(one) == normalize_error(other):
            return True
    check_documented(command, expected, actual)
    return False


def is_pending_entry(command: Command, reply: list[Reply]) -> bool:
    """Whether the reply is a row of XPENDING, whose third element is an idle time."""
    return b"XPENDING" in (it.upper() for it in command) and [it[0] for it in reply] == list("$$::")


def normalize_error(text: bytes) -> bytes:
    """Removes the parts of an error message whose wording is documented to differ."""
    text = text.decode(errors="replace").encode()
    text = re.sub(rb"^(ERR unknown command '[^']*').*", rb"\1", text, flags=re.DOTALL)
    return re.sub(rb"^(ERR string exceeds maximum allowed size).*", rb"\1", text)


def pairs(step: Step, expected: list[Reply], actual: list[Reply]) -> Iterator[tuple[Command, Reply, Reply]]:
    """Each command with its two replies. A queued command has its element of EXEC's reply."""
    queued: list[Command] = []
    for command, one, other in zip(step.commands, expected, actual, strict=True):
        name = command[0].upper()
        is_list = isinstance(one[1], list) and isinstance(other[1], list)
        if name == b"EXEC" and is_list and len(one[1]) == len(other[1]) == len(queued):
            assert isinstance(one[1], list) and isinstance(other[1], list)
            yield from zip(queued, one[1], other[1], strict=True)
        else:
            yield command, one, other
        if one == ("+", b"QUEUED"):
            queued.append(command)
        elif name in (b"EXEC", b"DISCARD"):
            queued = []


class Difference(Exception):
    """The two servers have given different replies."""


def run_step(step: Step, valkey: list[Connection], sidecar: list[Connection]) -> list[Reply]:
    """Returns Valkey's replies."""
    clients = valkey[step.client], sidecar[step.client]
    for client in clients:
        client.send(step.commands)
    expected, actual = ([client.read() for _ in step.commands] for client in clients)
    for command, one, other in pairs(step, expected, actual):
        if not is_equivalent(command, one, other):
            raise Difference(f"{show(command)}\n    Valkey: {one}\n    Tandem: {other}")
    return expected


def run_batch(steps: list[Step], valkey: list[Connection], sidecar: list[Connection]) -> None:
    """Every batch ends with the state of all keys."""
    clear: list[Command] = [it for name in DATABASES for it in ([b"SELECT", name], [b"DEL", *KEYS])]
    for server in (valkey, sidecar):
        for client, commands in ((server[0], [[b"RESET"], *clear, [b"RESET"]]), (server[1], [[b"RESET"]])):
            client.send(commands)
            for _ in commands:
                client.read()
    for step in steps:
        run_step(step, valkey, sidecar)
    for database in DATABASES:
        types = Step(1, [[b"SELECT", database], *([b"TYPE", key] for key in KEYS)])
        contents: list[Command] = [[b"DBSIZE"]]
        for key, (_, kind) in zip(KEYS, run_step(types, valkey, sidecar)[1:], strict=True):
            if isinstance(kind, bytes) and kind in CONTENTS:
                lines = [*CONTENTS[kind], b"TTL k"]
                contents += [[key if it == b"k" else it for it in line.split()] for line in lines]
        run_step(Step(1, contents), valkey, sidecar)


def show(command: Command) -> str:
    return " ".join(repr(word)[1:] for word in command)


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-diff", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--batches", type=int, default=5_000)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first batch")
    parser.add_argument("--page-entries", type=int, default=4, help="32 in production")
    options = parser.parse_args()
    os.environ["TANDEM_PAGE_ENTRIES"] = str(options.page_entries)
    # An exception stops the servers, which the default action would leave running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    commands, failures = 0, 0
    documented: Counter[str] = Counter()
    with servers(options.build.resolve()) as paths:
        valkey, sidecar = ([Connection(path) for _ in range(2)] for path in paths)
        for seed in range(options.seed, options.seed + options.batches):
            steps = Generator(seed).batch(int(time.time()))
            commands += sum(len(step.commands) for step in steps)
            try:
                run_batch(steps, valkey, sidecar)
            except Undefined as reason:
                documented[str(reason)] += 1
            except Difference as difference:
                failures += 1
                if failures <= FAILURES_SHOWN_MAX:
                    print(f"seed {seed}: {difference}", flush=True)
                if options.batches == 1:
                    print(*(f"{it.client}: {show(c)}" for it in steps for c in it.commands), sep="\n")
    for name, count in documented.items():
        print(f"documented difference in {count} batches: {name}")
    print(f"{options.batches} batches, {commands} commands, {failures} undocumented differences")
    return 1 if failures or not commands else 0


if __name__ == "__main__":
    sys.exit(main())
