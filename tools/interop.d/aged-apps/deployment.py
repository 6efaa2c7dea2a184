"""Runs one library's clients and workers for one scenario, and observes them.

A client reads one request per line, such as ["add", {"names": ["0"]}], and prints one JSON reply.
Every job appends its name to DONE_FILE, so the record of what has run is independent of the store.
All processes get the scenario's settings as JSON in SETTINGS:

    lapse         the seconds after which a lock, a heartbeat or a finished job is too old
    payload       the file with the argument of every job
    results       store the results of jobs
    history       keep finished jobs; Sidekiq and Dramatiq keep only failed ones, so their jobs fail
    keep_age      delete finished jobs after `lapse`
    keep_count    delete all finished jobs except this many
    recovers      recover the jobs of a worker that has been silent for `lapse`
    hoard         take at least this many jobs, if there are as many, and finish none
"""

import json
import select
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from launcher import background
from libraries import Library
from stores import STORE_ERROR

WORKERS = 2
LAPSE_SECONDS = 2


class Failure(Exception):
    """The outcome of a scenario is wrong."""


def check(condition: object, complaint: str) -> None:
    if not condition:
        raise Failure(complaint)


class Deployment(ExitStack):
    """Its processes take turns at `urls`, write their files to `folder`, and end with the context."""

    def __init__(
        self, library: Library, home: Path, env: dict[str, str], urls: list[str], folder: Path, patience: float
    ) -> None:
        super().__init__()
        self.library, self.home, self.urls, self.patience = library, home, urls, patience
        self.log, self.payload = folder / "applications.log", folder / "payload"
        done = folder / "done"
        for path in (self.log, self.payload, done):
            path.write_text("")
        self.env = env | {"DONE_FILE": str(done)}
        # A client gets the settings at its first request.
        self.settings: dict[str, object] = {"lapse": LAPSE_SECONDS, "payload": str(self.payload)}
        # The names of the jobs that have run, in the order of their first run.
        self.ran: Counter[str] = Counter()
        # The seconds spent on each kind of request, and with running workers.
        self.seconds: dict[str, float] = {}
        self._done = self.enter_context(done.open())
        self._log = self.enter_context(self.log.open(errors="replace"))
        self._clients: dict[int, subprocess.Popen[bytes]] = {}
        self._workers: list[subprocess.Popen[bytes]] = []
        self.callback(self.payload.unlink)

    def _environment(self, index: int, settings: dict[str, object]) -> dict[str, str]:
        url = self.urls[index % len(self.urls)]
        return self.env | {"REDIS_URL": url, "SETTINGS": json.dumps(self.settings | settings)}

    @contextmanager
    def _timed(self, step: str) -> Iterator[None]:
        started_at = time.monotonic()
        try:
            yield
        finally:
            self.seconds[step] = self.seconds.get(step, 0) + time.monotonic() - started_at

    def ask(self, verb: str, host: int = 0, **arguments: object) -> Any:
        """Returns the reply of the client on the application host `host`."""
        if host not in self._clients:
            with self.log.open("ab") as log:
                self._clients[host] = self.enter_context(subprocess.Popen(
                    self.library.client.split(), cwd=self.home, env=self._environment(host, {}),
                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                ))
            self.callback(self._clients[host].kill)
            self._reply(host, "its start")
        requests = self._clients[host].stdin
        assert requests
        with self._timed(verb):
            requests.write(json.dumps([verb, arguments]).encode() + b"\n")
            requests.flush()
            return self._reply(host, verb)

    def _reply(self, host: int, what: str) -> Any:
        replies = self._clients[host].stdout
        assert replies
        is_ready = select.select([replies], [], [], self.patience)[0]
        self.observe()
        check(is_ready, f"the client has not finished {what} after {self.patience:.0f} s")
        check(line := replies.readline(), f"the client has exited during {what}")
        return json.loads(line)

    @contextmanager
    def workers(self, **settings: object) -> Iterator[None]:
        """Runs the workers until the context ends, and then kills them with SIGKILL."""
        with self._timed("hoard" if "hoard" in settings else "work"), ExitStack() as stack:
            stack.callback(self._workers.clear)
            for index in range(max(WORKERS, len(self.urls))):
                env = self._environment(index, settings)
                process = background(self.library.worker.split(), self.log, self.home, env)
                self._workers.append(stack.enter_context(process))
            yield
            self.observe()

    def observe(self) -> None:
        """Notes the jobs that have run, and fails if a process has logged an error or has exited."""
        # Each job appends its line with one write.
        self.ran.update(self._done.read().split())
        for line in self._log.readlines():
            check(not STORE_ERROR.search(line), line.strip()[:400])
        for worker in self._workers:
            check(worker.poll() is None, f"a worker has exited with {worker.returncode}")

    def until_at_most(self, limit: int, what: str, remaining: Callable[[], int]) -> None:
        """Waits until `remaining` is at most `limit`, for as long as it keeps falling."""
        lowest, fell_at = None, 0.0
        while (left := remaining()) > limit:
            if lowest is None or left < lowest:
                lowest, fell_at = left, time.monotonic()
            is_patient = time.monotonic() - fell_at < self.patience
            check(is_patient, f"{left:,} {what} after {self.patience:.0f} s without progress")
            time.sleep(0.2)
            self.observe()

    def count(self, *states: str) -> int:
        """Returns the number of jobs that are `waiting` (or delayed), `active`, `failed` or `retained`."""
        counts = self.ask("counts")
        return sum(int(counts[state]) for state in states)
