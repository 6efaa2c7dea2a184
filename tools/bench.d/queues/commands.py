"""Measures the commands per second of 48 connections, with valkey-benchmark."""

import csv
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from peers import Measurement, Target
from resp import Command

# Divisible among up to four hosts.
CONNECTIONS = 48
SMALL_COLLECTIONS, LARGE_ELEMENTS, STRINGS = 5_000, 100_000, 20_000
PIPELINE_DEPTH = 16
# The arguments that add one element. valkey-benchmark replaces `#` by a number of 12 digits.
ELEMENTS = {"LPUSH": "item:#", "HSET": "field:# value:#", "ZADD": "# member:#"}
STRING = f"key:# {'x' * 100}"


def fill(prefix: str, element: str, count: int) -> list[Command]:
    elements = (element.replace("#", f"{number:012}") for number in range(count))
    chunks = iter(lambda: list(islice(elements, 500)), [])
    return [" ".join([prefix, *chunk]).encode().split() for chunk in chunks]


@dataclass
class CommandLoad:
    label: str
    command: str
    # The range of the random numbers.
    numbers: int
    seconds: int
    preparation: Callable[[], list[Command]] = list
    depth: int = 1

    def __str__(self) -> str:
        return self.label

    def runs_on(self, _: Target) -> bool:
        return True

    def measure(self, target: Target) -> Measurement:
        target.run([b"FLUSHALL"], *self.preparation())
        before = target.cpu_time()
        per_second, _ = self.run(target, "")
        return target.measurement(per_second * self.seconds, self.seconds, before)

    def p99_seconds(self, target: Target, per_second: float) -> float | None:
        # valkey-benchmark times only the first reply to a batch, which does not include the `WAIT`.
        if target.waiting_options:
            return None
        target.run([b"FLUSHALL"], *self.preparation())
        return self.run(target, f" --rps {per_second / len(target.ports):.0f}")[1]

    def run(self, target: Target, limit: str) -> tuple[float, float]:
        """Returns the commands per second, and the highest p99 latency of a host in seconds."""
        words, requests, repetitions = self.command.replace("#", "__rand_int__").split(), self.depth, self.depth
        if target.waiting_options and words[0] != "GET":
            words, requests = [str(self.depth), *words, ";", "WAIT", "1", "0"], self.depth + 1
            repetitions = 1
        options = f"-c {CONNECTIONS // len(target.ports)} -P {repetitions} -r {self.numbers} --csv"
        options += f" --duration {self.seconds}{limit}" + f" --dbnum {target.database}" * bool(target.database)
        program = Path(shutil.which("valkey-server") or "").resolve().with_name("valkey-benchmark")
        start = ["timeout", str(self.seconds + 120), str(program), *options.split()]
        login = target.keyspace.benchmark_flags()
        connections = (target.waiting_options or ["-p", str(port), *login] for port in target.ports)
        runs = [
            subprocess.Popen([*start, *to, "--", *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            for to in connections
        ]
        outputs = [run.communicate() for run in runs]
        if any(run.returncode for run in runs):
            raise RuntimeError(f"valkey-benchmark has failed: {[errors for _, errors in outputs]}")
        rows = [next(csv.DictReader(output.splitlines())) for output, _ in outputs]
        # The rate includes the `WAIT`s.
        per_second = sum(float(row["rps"]) for row in rows) * self.depth / requests
        return per_second, max(float(row["p99_latency_ms"]) for row in rows) / 1000


def command_loads(seconds: int) -> list[CommandLoad]:
    def small(name: str) -> CommandLoad:
        return CommandLoad(f"`{name}`, small", f"{name} small:# {ELEMENTS[name]}", SMALL_COLLECTIONS, seconds)

    def large(name: str) -> CommandLoad:
        label, prefix = f"`{name}`, {LARGE_ELEMENTS:,} elements", f"{name} large"
        command = f"{prefix} {ELEMENTS[name]}"
        return CommandLoad(
            label, command, 2 * LARGE_ELEMENTS, seconds, lambda: fill(prefix, ELEMENTS[name], LARGE_ELEMENTS)
        )

    def pipeline(name: str, arguments: str) -> CommandLoad:
        label, command = f"`{name}`, pipelines of {PIPELINE_DEPTH}", f"{name} {arguments}"
        return CommandLoad(label, command, STRINGS, seconds, lambda: fill("MSET", STRING, STRINGS), PIPELINE_DEPTH)

    return [*map(small, ELEMENTS), *map(large, ELEMENTS), pipeline("SET", STRING), pipeline("GET", "key:#")]
