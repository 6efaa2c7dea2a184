"""Runs the programs in `clients`, and evaluates the events that they record.

A producer writes the numbers from 0, ten per second, until the file `STOP` exists. It never repeats a
number, so each duplicate comes from the library or the store. It appends `TIME acknowledged NUMBER` or
`TIME error TEXT` to the file `EVENTS`. `TIME done NUMBER` comes from a worker that has run the job, or
from a producer without a worker, which reads its list at the end.
"""

from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import installer
from launcher import background

SOURCES = Path(__file__).with_name("clients")


@dataclass(frozen=True)
class Library:
    registry: str
    packages: str
    producer: str
    worker: str | None = None
    # The worker's connections that fetch jobs with BRPOP. With any store, a job is lost if the host
    # fails between the removal of the job and the reply, or if the worker discards the connection.
    fetchers: int = 0

    def install(self, packages: Path) -> tuple[Path, dict[str, str]]:
        """Returns the directory and the environment of the programs."""
        home = packages / self.registry
        return home, installer.install(self.registry, self.packages, home, SOURCES)


PYTHON_PACKAGES = "celery[redis]==5.* packaging"
NODE_PACKAGES = "ioredis@6 @redis/client@6"
LIBRARIES = {
    "redis-py": Library("pip", PYTHON_PACKAGES, "python with_redis_py.py"),
    "ioredis": Library("npm", NODE_PACKAGES, "node with_ioredis.mjs"),
    "node-redis": Library("npm", NODE_PACKAGES, "node with_node_redis.mjs"),
    "sidekiq": Library("system", "sidekiq", "ruby with_sidekiq.rb", "sidekiq -r ./with_sidekiq.rb -c 1", 1),
    "celery": Library("pip", PYTHON_PACKAGES, "python with_celery.py", "celery -A with_celery worker -c 1", 1),
}


@dataclass(frozen=True)
class Event:
    time: float
    text: str


class Application:
    """A producer and its worker. They end when `stack` is closed."""

    def __init__(self, name: str, stack: ExitStack, packages: Path, folder: Path, settings: dict[str, str]) -> None:
        self.name, self.library = name, LIBRARIES[name]
        self.file, self.stop_file = folder / f"{name}.events", folder / f"{name}.stop"
        self.file.touch()
        home, env = self.library.install(packages)
        env |= settings | {"EVENTS": str(self.file), "STOP": str(self.stop_file)}
        commands = {"producer": self.library.producer, "worker": self.library.worker}
        self.producer, *self.workers = (
            stack.enter_context(background(command.split(), folder / f"{name}-{role}.log", home, env))
            for role, command in commands.items()
            if command
        )

    def events(self, kind: str) -> list[Event]:
        # The last line is empty or incomplete.
        lines = (line.split(" ", 2) for line in self.file.read_text().split("\n")[:-1])
        return [Event(float(time), text) for time, found, text in lines if found == kind]

    def works_since(self, time: float) -> bool:
        """Whether ten writes have succeeded since `time`, and a worker has caught up with them."""
        # The first of them may have been sent earlier.
        numbers = [event.text for event in self.events("acknowledged") if event.time > time][1:]
        has_run = not self.workers or any(event.text in numbers[-3:] for event in self.events("done"))
        return len(numbers) >= 10 and has_run

    def stop_producing(self) -> None:
        self.stop_file.touch()

    def has_finished(self) -> bool:
        """Both queues are FIFO, so the last job runs last."""
        last = {event.text for event in self.events("acknowledged")[-1:]}
        return self.producer.poll() is not None and last <= {event.text for event in self.events("done")}

    def longest_pause(self, kind: str, start: float, end: float) -> float:
        times = [event.time for event in self.events(kind) if start < event.time < end]
        return max(later - earlier for earlier, later in pairwise([start, *times, end]))

    def lost(self) -> int:
        acknowledged = {event.text for event in self.events("acknowledged")}
        return len(acknowledged - {event.text for event in self.events("done")})

    def duplicated(self) -> int:
        runs = Counter(event.text for event in self.events("done"))
        return runs.total() - len(runs)
