"""Measures operations on many elements, keys or functions, from one connection. Rates are per element."""

import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from peers import Measurement, Target
from queues import BULLMQ
from resp import Command

ELEMENTS, JOBS, FUNCTIONS, CALLS = 100_000, 20_000, 200, 1_000


class BulkLoad:
    def runs_on(self, target: Target) -> bool:
        return target.name != "Kvrocks"

    def p99_seconds(self, _target: Target, _per_second: float) -> None:
        return None


@dataclass
class BulkCommands(BulkLoad):
    label: str
    operations: int
    # Prepares the store, and returns the commands to measure.
    prepare: Callable[[Target], list[Command]]

    def __str__(self) -> str:
        return self.label

    def measure(self, target: Target) -> Measurement:
        target.run([b"FLUSHALL"])
        commands = self.prepare(target)
        before, started = target.cpu_time(), time.monotonic()
        target.run(*commands)
        return target.measurement(self.operations, time.monotonic() - started, before)


@dataclass
class BulkJobs(BulkLoad):
    operation: str
    packages: Path

    def __str__(self) -> str:
        return f"Bulk: BullMQ's `{self.operation}` of {JOBS:,} jobs"

    def measure(self, target: Target) -> Measurement:
        def seconds_of(operation: str) -> float:
            url = target.keyspace.url(target.ports[0], target.database)
            command = ["node", "bench_bulk.mjs", url, str(JOBS), operation]
            return float(subprocess.check_output(command, cwd=self.packages / BULLMQ.name, timeout=600))

        BULLMQ.install(self.packages)
        target.run([b"FLUSHALL"])
        if self.operation != "addBulk":
            seconds_of("addBulk")
        before = target.cpu_time()
        return target.measurement(JOBS, seconds_of(self.operation), before)


def add_members(_: Target) -> list[Command]:
    return [[b"SADD", b"bulk", *(b"member:%d" % number for number in range(ELEMENTS))]]


def add_scores(_: Target) -> list[Command]:
    pairs = ((b"%d" % (number * 7_919 % ELEMENTS), b"member:%d" % number) for number in range(ELEMENTS))
    return [[b"ZADD", b"bulk", *(word for pair in pairs for word in pair)]]


def restore_scores(target: Target) -> list[Command]:
    target.run(*add_scores(target))
    with closing(target.keyspace.connect(target.ports[0])) as connection:
        connection.ask(b"SELECT", b"%d" % target.database)
        connection.send([[b"DUMP", b"bulk"]])
        _, payload = connection.read()
    assert isinstance(payload, bytes)
    return [[b"RESTORE", b"copy", b"0", payload]]


def call_function(target: Target) -> list[Command]:
    function = b"redis.register_function('f%d', function(keys) return redis.call('incr', keys[1]) end)\n"
    library = b"#!lua name=bench\n" + b"".join(function % number for number in range(FUNCTIONS))
    target.run([b"FUNCTION", b"LOAD", b"REPLACE", library])
    return [[b"FCALL", b"f0", b"1", b"counter"]] * CALLS


def bulk_loads(packages: Path) -> list[BulkCommands | BulkJobs]:
    return [
        BulkCommands(f"Bulk: `SADD` of {ELEMENTS:,} members", ELEMENTS, add_members),
        BulkCommands(f"Bulk: `ZADD` of {ELEMENTS:,} members", ELEMENTS, add_scores),
        BulkCommands("Bulk: `RESTORE` of that sorted set", ELEMENTS, restore_scores),
        BulkCommands(f"Bulk: `FCALL` in a library of {FUNCTIONS} functions", CALLS, call_function),
        *(BulkJobs(operation, packages) for operation in ("addBulk", "drain", "clean", "obliterate")),
    ]
