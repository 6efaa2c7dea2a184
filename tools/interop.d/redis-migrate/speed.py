"""Measures how fast the importer applies small writes, and how fast the source accepts them."""

import signal
import subprocess
import time

from launcher import until
from stores import PORT

from migration import SOURCE_PORT, Migration, ask, text_of, valkey_tools

WRITES = 400_000
WORKLOADS = {
    "SET": "SET key:__rand_int__ 0123456789abcdef",
    "SET with a TTL": "SET expiring:__rand_int__ 0123456789abcdef EX 3600",
    "INCR": "INCR counter:__rand_int__",
    "HSET": "HSET hash:__rand_int__ field value",
    "RPUSH to one list": "RPUSH list __rand_int__",
    "LMOVE between two lists": "LMOVE list other LEFT RIGHT",
}


def run(migration: Migration) -> None:
    """The importer is stopped while the source is loaded, so that they do not share the cores."""
    migration.server()
    importer = migration.follow()
    migration.until_logged("in sync")
    for name, command in WORKLOADS.items():
        importer.send_signal(signal.SIGSTOP)
        load = [str(valkey_tools() / "valkey-benchmark"), "-p", str(SOURCE_PORT), "-q", "-n", str(WRITES), "-r", "1000000"]
        started = time.monotonic()
        subprocess.run([*load, *command.split()], check=True, capture_output=True)
        marker = str(loaded := time.monotonic())
        ask(SOURCE_PORT, f"SET marker {marker}")
        importer.send_signal(signal.SIGCONT)
        until("the importer", 600, lambda marker=marker: text_of(PORT, "GET marker") == marker)
        source, own = WRITES / (loaded - started), WRITES / (time.monotonic() - loaded)
        print(f"{name}: {own:.0f} per second, {own / source:.2f} times the source's {source:.0f}", flush=True)
