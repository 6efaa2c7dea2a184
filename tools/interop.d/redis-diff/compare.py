"""Runs generated batches on Valkey and on the sidecar, and compares replies and final state."""

import argparse
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from generate import KEYS, Generator, Step
from servers import Command, Connection, Reply, servers

# How far a remaining TTL may differ, in seconds. TTLs of one batch differ by 1,000 s or more.
TTL_TOLERANCE = 60
TTL_COMMANDS = {b"TTL": 1, b"EXPIRETIME": 1, b"PTTL": 1_000, b"PEXPIRETIME": 1_000}
STATE: list[Command] = [[name, key] for key in KEYS for name in (b"GET", b"TTL")]
FAILURES_SHOWN_MAX = 20


class Undefined(Exception):
    """The batch has reached a documented difference, after which the states may diverge."""


def check_documented(command: Command, expected: Reply, actual: Reply) -> None:
    words = [it.upper() for it in command]
    if actual[0] == "-" and b"exceeds maximum allowed size" in actual[1] and expected[0] != "-":
        raise Undefined("size limit of a value")
    if b"INCRBYFLOAT" in words and expected[0] == actual[0] == "$":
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
        if name in (b"KEYS", b"SCAN") and all(it[0] == "$" for it in one + other):
            return sorted(one) == sorted(other)
        return (kind, len(one)) == (other_kind, len(other)) and all(
            is_equivalent(command, *pair) for pair in zip(one, other, strict=True)
        )
    if kind == other_kind == ":" and isinstance(one, bytes) and isinstance(other, bytes):
        unit = next((TTL_COMMANDS[it.upper()] for it in command if it.upper() in TTL_COMMANDS), 0)
        if min(int(one), int(other)) > 0 and abs(int(one) - int(other)) <= TTL_TOLERANCE * unit:
            return True
    if kind == other_kind == "-" and isinstance(one, bytes) and isinstance(other, bytes):
        return normalize_error(one) == normalize_error(other)
    check_documented(command, expected, actual)
    return False


def normalize_error(text: bytes) -> bytes:
    """Removes the parts of an error message whose wording is documented to differ."""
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


def run_batch(steps: list[Step], valkey: list[Connection], sidecar: list[Connection]) -> str | None:
    """Returns the first difference. Every batch ends with the state of all keys."""
    reset = Step(0, [[b"RESET"], [b"DEL", *KEYS]])
    for server in (valkey, sidecar):
        server[0].send(reset.commands)
        for _ in reset.commands:
            server[0].read()
    for step in [*steps, Step(1, [*STATE, [b"DBSIZE"]])]:
        clients = valkey[step.client], sidecar[step.client]
        for client in clients:
            client.send(step.commands)
        expected, actual = ([client.read() for _ in step.commands] for client in clients)
        for command, one, other in pairs(step, expected, actual):
            if not is_equivalent(command, one, other):
                return f"{show(command)}\n    Valkey: {one}\n    Tandem: {other}"
    return None


def show(command: Command) -> str:
    return " ".join(repr(word)[1:] for word in command)


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-diff", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--batches", type=int, default=5_000)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first batch")
    options = parser.parse_args()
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
                difference = run_batch(steps, valkey, sidecar)
            except Undefined as reason:
                documented[str(reason)] += 1
                continue
            if difference is not None:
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
