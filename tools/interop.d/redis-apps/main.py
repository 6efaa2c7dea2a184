"""Runs applications against a store, and checks that each job has run exactly once."""

import argparse
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import stores
from applications import APPLICATIONS, install

KILL_INTERVAL_SECONDS = 5
# A run fails if no job has run for this long. Sidekiq retries a job after up to a minute.
STALL_SECONDS = 120
STORE_ERROR = re.compile(
    r"TRYAGAIN|UNCERTAIN|WRONGTYPE|\bERR |ResponseError|ReplyError|ConnectionError|TimeoutError"
    r"|RedisClient::|Error from server|application error"
)


def run(
    name: str, database: int, options: argparse.Namespace, kill: Callable[[int], None] | None
) -> str:
    """Returns a summary of a run that has passed."""
    application = APPLICATIONS[name]
    home, env = install(name, options.packages)
    log, done = home / "log", home / "done"
    for path in (log, done):
        path.write_text("")
    url = f"redis://127.0.0.1:{stores.PORT}/{database}"
    env |= {"REDIS_URL": url, "JOBS": str(options.jobs), "DONE_FILE": str(done)}
    values = {"url": url, "port": stores.PORT, "database": database, "jobs": options.jobs}
    plain = [str(it) for it in range(options.jobs)] if application.worker else []
    expected = Counter([*plain, "failed", "retried", "scheduled", "result"] if plain else [])
    if stores.ask(b"FLUSHALL") != b"+OK\r\n":
        raise RuntimeError("FLUSHALL failed")
    with ExitStack() as stack:

        def start(command: str) -> "subprocess.Popen[bytes]":
            words = command.format(**values).split()
            return stack.enter_context(stores.background(words, log, home, env))

        workers = [start(application.worker) for _ in range(application.processes) if application.worker]
        client = start(application.client)
        ran: Counter[str] = Counter()
        kills, changed_at = 0, time.monotonic()
        first_at = last_at = 0.0
        while client.poll() is None or expected - ran:
            time.sleep(0.05)
            now, before, ran = time.monotonic(), ran, Counter(done.read_text().split())
            if ran != before:
                changed_at = now
            if any(it.isdigit() for it in ran - before):
                first_at, last_at = first_at or now, now
            is_due = first_at and now - first_at >= KILL_INTERVAL_SECONDS * kills
            if kill is not None and is_due and any(it not in ran for it in plain):
                kill(kills)
                kills += 1
            if client.poll() or any(it.poll() is not None for it in workers):
                raise RuntimeError("a process has failed")
            if now - changed_at > STALL_SECONDS:
                raise RuntimeError(f"stalled without the jobs {list(expected - ran)[:10]}")
    if duplicates := Counter(done.read_text().split()) - expected:
        raise RuntimeError(f"{duplicates.total()} jobs ran again: {list(duplicates)[:10]}")
    if errors := [it for it in log.read_text().splitlines() if STORE_ERROR.search(it)]:
        raise RuntimeError(f"{len(errors)} errors, first: {errors[0]}")
    if not plain:
        return "passed"
    rate = len(plain) / max(last_at - first_at, 0.05)
    return f"passed: {len(plain)} jobs, {rate:.0f} per second, {kills} servers killed"


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-apps", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where applications go")
    parser.add_argument("--jobs", type=int, default=100)
    parser.add_argument("--databases", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--against", choices=["tandem", "valkey"], default="tandem")
    parser.add_argument("--kill", action="store_true")
    parser.add_argument("names", nargs="*", metavar="APPLICATION", default=list(APPLICATIONS))
    options = parser.parse_args()
    if unknown := set(options.names) - set(APPLICATIONS):
        parser.error(f"unknown application {min(unknown)}; choose from {', '.join(APPLICATIONS)}")
    if options.kill and options.against != "tandem":
        parser.error("--kill needs --against tandem")
    # An exception stops the processes, which the default action would leave running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for name in options.names:
            install(name, options.packages)
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"skipped: an application cannot be installed: {error}")
        return 3
    failures = 0
    with tempfile.TemporaryDirectory() as temporary:
        folder, is_tandem = Path(temporary), options.against == "tandem"
        with stores.tandem(options.build, folder) if is_tandem else stores.valkey(folder) as kill:
            for name, database in ((a, b) for a in options.names for b in options.databases):
                try:
                    summary = run(name, database, options, kill if options.kill else None)
                except RuntimeError as error:
                    failures += 1
                    lines = (options.packages / name / "log").read_text().splitlines()
                    summary = "\n    ".join([f"FAILED: {error}", *lines[-15:]])
                print(f"{name} on database {database}: {summary}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
