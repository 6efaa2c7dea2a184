"""Runs applications against a store, and checks that each job has run exactly once."""

import argparse
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import commits
import hosts
import keyspaces
import stores
from applications import APPLICATIONS, FAILOVER_APPLICATIONS, install
from installer import Unavailable
from namespaces import enter_private_network

# A run ends if no job has run for this long. Sidekiq retries a job after up to a minute.
STALL_SECONDS = 90


@dataclass
class Outcome:
    jobs: int
    kills: int = 0
    seconds: float = 0.0
    lost: int = 0
    duplicated: int = 0
    # Only Tandem counts them.
    two_phase_commits: int | None = None
    errors: list[str] = field(default_factory=list)

    def has_passed(self) -> bool:
        return not (self.lost or self.duplicated or self.errors)

    def __str__(self) -> str:
        verdict = "passed" if self.has_passed() else "FAILED"
        if self.jobs:
            verdict += f": {self.jobs} jobs, {self.jobs / max(self.seconds, 0.05):.0f} per second, "
            verdict += f"{self.kills} faults, {self.lost} not run, {self.duplicated} duplicated, "
            verdict += f"{len(self.errors)} errors"
        if self.two_phase_commits is not None:
            verdict += f", {self.two_phase_commits} two-phase commits"
        return "\n    ".join([verdict, *(it[:300] for it in self.errors[:3])])


def run(
    name: str, database: int, options: argparse.Namespace, store: stores.Store, other_ports: list[int]
) -> Outcome:
    application = APPLICATIONS[name]
    home, env = install(name, options.packages)
    log, done = home / "log", home / "done"
    for path in (log, done):
        path.write_text("")
    keyspace, ports = store.keyspace, [store.port(), *other_ports]
    urls = [keyspace.url(port, database) for port in ports]
    env |= store.env | {"JOBS": str(options.jobs), "DONE_FILE": str(done)}
    env |= {"JOB_BYTES": str(options.job_bytes)}
    login = " ".join(keyspace.benchmark_flags())
    values = {"port": store.port(), "login": login, "database": database, "jobs": options.jobs}
    plain = {str(it) for it in range(options.jobs)} if application.worker else set()
    missing = plain | {"failed", "retried", "scheduled", "result"} if plain else set()
    outcome, expected = Outcome(len(plain)), Counter(missing)
    if stores.ask(b"FLUSHALL", store.port(), keyspace) != b"+OK\r\n":
        raise RuntimeError("FLUSHALL failed")
    with ExitStack() as stack:
        is_tandem = options.against == "tandem"
        counter = stack.enter_context(commits.TwoPhaseCommits(keyspace, ports)) if is_tandem else None

        def start(command: str, index: int = 0) -> "subprocess.Popen[bytes]":
            words, url = command.format(**values).split(), urls[index % len(urls)]
            return stack.enter_context(stores.background(words, log, home, env | {"REDIS_URL": url}))

        def start_worker(index: int) -> "subprocess.Popen[bytes]":
            if not options.consumers:
                return start(application.worker or "", index)
            share = len(range(index, options.consumers, processes))
            return start(f"{application.worker} {application.concurrency_option} {share}", index)

        processes = max(application.processes, len(urls)) if application.worker else 0
        names = stack.enter_context(done.open())
        workers = [start_worker(index) for index in range(processes)]
        client = start(application.client)
        first_at, killed_at, changed_at = 0.0, 0.0, time.monotonic()
        while (client.poll() is None or missing) and time.monotonic() - changed_at < STALL_SECONDS:
            time.sleep(0.05)
            # Each job appends its line with one write.
            now, ran = time.monotonic(), set(names.read().split())
            changed_at = now if ran else changed_at
            missing -= ran
            if ran & plain:
                first_at = first_at or now
                outcome.seconds = now - first_at
            is_due = first_at and now - killed_at >= stores.KILL_INTERVAL_SECONDS
            if options.kill and store.kill and is_due and ran and len(missing) > 4:
                store.kill(outcome.kills)
                outcome.kills, killed_at = outcome.kills + 1, now
            if client.poll():
                break
            # A process supervisor would restart a worker.
            for index in (index for index, it in enumerate(workers) if it.poll() is not None):
                outcome.errors.append(f"a worker has exited with {workers[index].returncode}")
                workers[index] = start_worker(index)
        if client.poll() != 0:
            outcome.errors.append(f"the client has not succeeded: see {log}")
        if counter is not None:
            outcome.two_phase_commits = counter.count()
            outcome.errors += commits.errors(outcome.two_phase_commits, name, keyspace.kind, database)
    ran_in_total = Counter(done.read_text().split())
    outcome.lost = (expected - ran_in_total).total()
    outcome.duplicated = (ran_in_total - expected).total()
    outcome.errors += store.errors
    store.errors.clear()
    if options.hosts and outcome.kills < len(hosts.FAULTS):
        outcome.errors.append("the jobs ended before each kind of fault had occurred")
    outcome.errors += [it for it in log.read_text().splitlines() if stores.STORE_ERROR.search(it)]
    return outcome


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/interop redis-apps", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where applications go")
    parser.add_argument("--jobs", type=int, help="100, or 10,000 with --kill")
    parser.add_argument("--databases", type=int, nargs="+", help="0, and in the shared keyspace also 1")
    keyspaces.add_option(parser)
    parser.add_argument("--against", choices=["tandem", "valkey", "sentinel"], default="tandem")
    parser.add_argument("--kill", action="store_true")
    parser.add_argument("--hosts", action="store_true", help="like --kill, but whole hosts fail")
    parser.add_argument("--sidecars", type=int, choices=range(1, 4), default=1, help="each has a worker")
    parser.add_argument("--job-bytes", type=int, default=0, help="pads Celery's and Sidekiq's jobs")
    parser.add_argument("--consumers", type=int, help="of all of Celery's or Sidekiq's workers")
    parser.add_argument("names", nargs="*", metavar="APPLICATION")
    options = parser.parse_args()
    keyspaces.choose(parser, options, keyspaces.Kind.NAMESPACE)
    options.databases = options.databases or options.keyspace.databases()
    options.kill |= options.hosts
    known = FAILOVER_APPLICATIONS if options.against == "sentinel" else list(APPLICATIONS)
    options.names = options.names or (FAILOVER_APPLICATIONS if options.kill else known)
    options.jobs = options.jobs or (10_000 if options.kill else 100)
    if unknown := set(options.names) - set(known):
        parser.error(f"unknown application {min(unknown)}; choose from {', '.join(known)}")
    if options.kill and options.against == "valkey":
        parser.error("Valkey has no failover without Sentinel: use --against sentinel")
    if options.sidecars > 1 and options.against != "tandem":
        parser.error("only Tandem has sidecars")
    if options.hosts and (options.sidecars > 1 or options.against != "tandem"):
        parser.error("--hosts runs Tandem with one sidecar")
    is_scalable = all(APPLICATIONS[it].concurrency_option for it in options.names)
    if (options.job_bytes or options.consumers) and not is_scalable:
        parser.error("--job-bytes and --consumers apply only to celery and sidekiq")
    return options


def main() -> int:
    options = parse_options()
    stores.stop_on_sigterm()
    try:
        for name in options.names:
            install(name, options.packages)
    except Unavailable as error:
        print(f"skipped: {error}")
        return 3
    if options.hosts:
        enter_private_network()
    start = {"valkey": stores.valkey, "sentinel": stores.sentinel}.get(options.against)
    start_tandem = hosts.three_hosts if options.hosts else stores.tandem
    failures = 0
    with start() if start else start_tandem(options.build, kind=options.keyspace) as store:
        other_ports = [store.add_sidecar() for _ in range(1, options.sidecars)]
        for name, database in ((a, b) for a in options.names for b in options.databases):
            outcome = run(name, database, options, store, other_ports)
            failures += not outcome.has_passed()
            print(f"{name} on {options.keyspace.title(database)}: {outcome}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
