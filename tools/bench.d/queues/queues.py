"""Measures the jobs per second of a queue library.

A producer appends the time of its start to TIMES_FILE. If RATE is set, job N is due N / RATE seconds
later. A worker appends the time and the number of each job.
"""

import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import quantiles

import installer
from launcher import background, until
from peers import APPS, Measurement, Target

PRODUCER_TIMEOUT_SECONDS = 600
# A measurement fails if no job has run for this long.
STALL_SECONDS = 60
WARMUP_JOBS = 50
# The producers that fill a backlog.
BACKLOG_PRODUCERS = 16


@dataclass
class Library:
    name: str
    registry: str
    packages: str
    producer: str
    worker: str
    concurrency: int
    # A slow library runs this fraction of the jobs.
    share: float = 1

    def install(self, packages: Path) -> dict[str, str]:
        return installer.install(self.registry, self.packages, packages / self.name, APPS)


BULLMQ = Library("BullMQ", "npm", "bullmq@6 ioredis@6", "node bench_bullmq.mjs", "node bench_bullmq.mjs worker", 20)
SIDEKIQ = Library("Sidekiq", "system", "sidekiq", "ruby bench_sidekiq.rb", "sidekiq -r ./bench_sidekiq.rb -c 10", 10)
CELERY = Library(
    "Celery",
    "pip",
    "celery[redis]==5.* packaging",
    "python bench_celery.py",
    "celery -A bench_celery worker -c 4",
    4,
    0.2,
)
RQ = Library("RQ", "pip", "rq==3.*", "python bench_rq.py", "python bench_rq.py worker", 1, 0.2)


@dataclass
class QueueLoad:
    library: Library
    # With none, the workers drain a backlog.
    producers: int
    jobs: int
    packages: Path

    def __str__(self) -> str:
        kinds = {0: "draining a backlog", 1: "1 producer"}
        return f"{self.library.name}, {kinds.get(self.producers, f'{self.producers} producers')}"

    def runs_on(self, target: Target) -> bool:
        """On Kvrocks 2.14, commands of BullMQ and RQ fail, and the workers of Celery run no job."""
        return self.library is SIDEKIQ or target.name != "Kvrocks"

    def measure(self, target: Target) -> Measurement:
        return self.run(target, 0)[0]

    def p99_seconds(self, target: Target, per_second: float) -> float | None:
        """From the time at which a job is due until it has run."""
        return quantiles(self.run(target, per_second)[1], n=100, method="inclusive")[-1] if self.producers else None

    def run(self, target: Target, rate: float) -> tuple[Measurement, list[float]]:
        """The producer uses the first host. Each other host has a worker, or else the first one.

        With a `rate`, it also returns the latency of each job.
        """
        library, home = self.library, self.packages / self.library.name
        environment = library.install(self.packages)
        log, produced, done = (home / name for name in ("log", "produced", "done"))
        for path in (log, produced, done):
            path.write_text("")
        target.run([b"FLUSHALL"])

        def start(command: str, port: int, times: Path, jobs: int, concurrency: int) -> subprocess.Popen[bytes]:
            settings = {"REDIS_URL": target.keyspace.url(port, target.database), "TIMES_FILE": str(times)}
            settings |= {"JOBS": str(jobs), "CONCURRENCY": str(concurrency), "RATE": str(rate)}
            return stack.enter_context(background(command.split(), log, home, environment | settings))

        def produce(jobs: int, producers: int) -> None:
            if start(library.producer, target.ports[0], produced, jobs, producers).wait(PRODUCER_TIMEOUT_SECONDS):
                raise RuntimeError(f"the producer has failed; see {log}")

        def times_of(jobs: int) -> list[tuple[float, int]]:
            def has_grown() -> bool:
                if any(worker.poll() is not None for worker in workers):
                    raise RuntimeError(f"a worker has exited; see {log}")
                return done.stat().st_size > len(text)

            while (text := done.read_text()).count("\n") < jobs:
                until(f"a job on {target.name}; see {log}", STALL_SECONDS, has_grown)
            return [(float(time), int(number)) for time, number in map(str.split, text.splitlines())]

        with ExitStack() as stack:
            if not self.producers:
                produce(self.jobs, BACKLOG_PRODUCERS)
            before = target.cpu_time()
            ports = target.ports[1:] or target.ports
            workers = [start(library.worker, port, done, 0, library.concurrency) for port in ports]
            if not self.producers:
                times = times_of(self.jobs)
                return target.measurement(self.jobs - 1, max(times)[0] - min(times)[0], before), []
            produce(WARMUP_JOBS, 1)
            times_of(WARMUP_JOBS)
            before = target.cpu_time()
            produce(self.jobs, self.producers)
            times = times_of(WARMUP_JOBS + self.jobs)[WARMUP_JOBS:]
            started = float(produced.read_text().split()[-1])
            latencies = [time - started - number / rate for time, number in times if rate]
            return target.measurement(self.jobs, max(times)[0] - started, before), latencies
