"""Runs one unit of Valkey's suite on a cluster of its own, and parses the output."""

import os
import re
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event

import stores
from checkout import INTERNAL_TAGS, copy_tests
from keyspaces import Kind
from reasons import reason_of, reason_of_skip

# A test that sends no command for this long is made to fail by closing its connections.
SILENCE_SECONDS = 20
# The longest tests make 80,000 round trips.
TEST_SECONDS_MAX = 3_600
# The suite's own listener takes one of the 32 ports below this one.
BASE_PORT = 14950


@dataclass
class Failure:
    test: str
    message: str
    reason: str


@dataclass
class UnitResult:
    unit: str
    kind: Kind
    passed: int
    failures: list[Failure]
    # The tests and blocks of tests that the suite has not run, by reason.
    skipped: Counter[str]
    # Errors outside a test, each of which has skipped an unknown number of tests.
    aborts: list[str]


def commands_processed(store: stores.Store) -> int:
    """Returns -1 if the sidecar does not respond."""
    found = re.search(rb"total_commands_processed:(\d+)", stores.ask(b"INFO stats", store.port(), store.keyspace))
    return int(found[1]) if found else -1


def run_suite(unit: str, suite: Path, store: stores.Store, port_offset: int, stopping: Event) -> str:
    """Returns the suite's output."""
    port, keyspace = store.port(), store.keyspace
    env = os.environ | {"KEYSPACE_USER": keyspace.user, "KEYSPACE_PASSWORD": keyspace.password}
    command = ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(port)]
    command += ["--ignore-encoding", "--ignore-digest", "--durable", "--single", f"unit/{unit}"]
    command += ["--baseport", str(BASE_PORT + port_offset), "--timeout", str(TEST_SECONDS_MAX)]
    command += ["--tags", " ".join(f"-{tag}" for tag in INTERNAL_TAGS)]
    before, checked_at = commands_processed(store), time.monotonic()
    with stores.background(command, suite / "log", suite, env) as process:
        while process.poll() is None and not stopping.wait(0.1):
            if time.monotonic() - checked_at >= SILENCE_SECONDS:
                # INFO counts as a command, the login does not, and CONFIG RESETSTAT lowers the count.
                if (now := commands_processed(store)) == before + 1:
                    stores.ask(f"CLIENT KILL USER {keyspace.user}".encode(), port, keyspace)
                    now += 1
                before, checked_at = now, time.monotonic()
    return re.sub(r"\x1b\[[0-9;]*m", "", (suite / "log").read_text(errors="replace"))


def parse(unit: str, kind: Kind, output: str) -> UnitResult:
    failures, aborts = [], []
    for heading, message in re.findall(r"(?m)^\[err\]: (.*)\n(?=(.*))", output):
        test, is_test, _ = heading.partition(" in tests/")
        if is_test:
            failures.append(Failure(test, message, reason_of(f"{test}\n{message}")))
        else:
            aborts.append(f"{heading:.200}: {message:.200}")
    if "The End" not in output or "[TIMEOUT]" in output:
        aborts.append(output[-600:])
    passed = len(re.findall(r"(?m)^\[ok\]: ", output))
    skipped = Counter(map(reason_of_skip, re.findall(r"(?m)^\[ignore\]: (.*)", output)))
    return UnitResult(unit, kind, passed, failures, skipped, aborts)


def run_unit(unit: str, kind: Kind, checkout: Path, build: Path, port_offset: int, stopping: Event) -> UnitResult:
    with TemporaryDirectory() as name, stores.tandem(build, port_offset=port_offset, kind=kind) as store:
        copy_tests(checkout, Path(name))
        return parse(unit, kind, run_suite(unit, Path(name), store, port_offset, stopping))
