"""The scenarios. Each is written once, for all libraries that have the feature."""

import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from urllib.parse import urlsplit

from deployment import LAPSE_SECONDS, WORKERS, Deployment, check
from keyspaces import Keyspace

BATCH = 1000
# The keys that a library may keep for an empty queue: its settings, counters, events and workers.
QUEUE_KEYS_MAX = 20


def batches(names: list[str], size: int = BATCH) -> list[list[str]]:
    return [names[first : first + size] for first in range(0, len(names), size)]


@dataclass
class Run:
    app: Deployment
    keyspace: Keyspace
    size: int
    # A scenario ends once this many of its jobs have run.
    sample: int | None
    # Qualifies the verdict.
    note: str = ""

    def names(self) -> list[str]:
        return [str(it) for it in range(self.size)]

    def pad(self, size: int) -> None:
        """Gives every job a random argument, because RQ compresses arguments."""
        self.app.payload.write_text(random.randbytes(size // 2).hex())

    def add(self, names: list[str], batch: int = BATCH, due_at: float | None = None) -> None:
        for part in batches(names, batch):
            self.app.ask("add", names=part, due_at=due_at)

    def fill(self) -> None:
        self.add(self.names())
        self.expect("waiting", self.size)

    def expect(self, state: str, expected: int) -> None:
        found = self.app.count(state)
        check(found == expected, f"{found:,} jobs are {state} instead of {expected:,}")

    def finish(self, names: list[str], is_exact: bool = True, can_sample: bool = True) -> None:
        """Waits until these jobs and no others have run, none has failed, and the queue is empty."""
        app = self.app
        spared = max(len(names) - self.sample, 0) if self.sample and can_sample else 0
        app.until_at_most(spared, "jobs have not run", lambda: len(names) - len(app.ran))
        if spared:
            self.note = f"sampled {len(app.ran):,} jobs"
        else:
            app.until_at_most(0, "jobs are still queued", lambda: app.count("waiting", "active"))
        self.expect("failed", 0)
        strangers = sorted(app.ran.keys() - set(names))
        check(not strangers, f"{len(strangers):,} unexpected jobs ran: {strangers[:3]}")
        if repeats := app.ran.total() - len(app.ran):
            check(not is_exact, f"{repeats:,} jobs ran again")
            self.note = f"{self.note} {repeats:,} repeated".strip()

    def expect_no_job_keys(self) -> None:
        url = urlsplit(self.app.urls[-1])
        connection = self.keyspace.connect(url.port or 0, self.app.patience)
        self.app.callback(connection.close)
        connection.ask(b"SELECT", url.path[1:].encode())
        reply = connection.ask(b"DBSIZE")
        check(reply[:1] == b":" and int(reply[1:]) <= QUEUE_KEYS_MAX, f"DBSIZE is {reply.decode()}")


def lapse() -> None:
    """Lets locks and finished jobs become too old. Some libraries round times to seconds."""
    time.sleep(LAPSE_SECONDS + 1)


def backlog(run: Run) -> None:
    run.fill()
    with run.app.workers():
        run.finish(run.names())


def due(run: Run) -> None:
    """The jobs become due while no worker runs, unless it is the workers that hold delayed jobs."""
    run.pad(300)
    if run.app.library.prefetches_delayed:
        with run.app.workers():
            due_at = time.time() + 5 + run.size / 200
            run.add(run.names(), due_at=due_at)
            time.sleep(max(due_at - time.time(), 0))
            run.finish(run.names())
        return
    for batch in batches(run.names()):
        # Libraries enqueue a job at once if its time has passed.
        run.add(batch, due_at=time.time() + LAPSE_SECONDS)
    run.expect("waiting", run.size)
    lapse()
    with run.app.workers():
        run.finish(run.names())


def build_history(run: Run) -> None:
    run.app.settings["history"] = True
    run.fill()
    with run.app.workers():
        run.finish(run.names(), can_sample=False)
        if not run.app.library.expires_history:
            run.app.until_at_most(0, "jobs are not retained", lambda: run.size - run.app.count("retained"))
    lapse()


def retention(run: Run, by_age: bool) -> None:
    """Retention starts after a burst, so that the next jobs find all of the burst expired."""
    build_history(run)
    # BullMQ deletes at most one batch for each job that completes.
    later = [f"later-{it}" for it in range(math.ceil(run.size / BATCH) + 2)]
    kept = len(later) if by_age else max(run.size // 100, 2)
    settings = {"keep_age": True} if by_age else {"keep_count": kept}
    run.app.ask("add", names=later, due_at=None, **settings)
    with run.app.workers(**settings):
        run.finish(run.names() + later, can_sample=False)
        run.app.until_at_most(kept, "jobs are retained", lambda: run.app.count("retained"))
    # Sidekiq keeps one job less than its limit.
    check(by_age or run.app.count("retained") >= kept - 1, f"fewer than {kept:,} jobs are retained")


def clean(run: Run) -> None:
    build_history(run)
    run.app.ask("clean")
    run.expect("retained", 0)
    run.expect_no_job_keys()


def dead_workers(run: Run) -> None:
    """The short timeouts can also expire for a live worker, so a job may run more than once."""
    run.app.settings["recovers"] = True
    run.fill()
    with run.app.workers(hoard=math.ceil(run.size / WORKERS)):
        run.app.until_at_most(0, "jobs are not taken", lambda: run.size - run.app.count("active"))
    check(not run.app.ran, "the workers that were to die have finished jobs")
    lapse()
    with run.app.workers():
        run.finish(run.names(), is_exact=False)


def large(run: Run) -> None:
    run.app.settings["results"] = True
    run.pad(run.size)
    names = ["0", "1", "2"]
    run.add(names, batch=1)
    with run.app.workers():
        run.finish(names, can_sample=False)
        if run.app.library.has_results:
            intact = run.app.ask("results")
            check(intact == len(names), f"{intact} of {len(names)} results are intact")


def bulk(run: Run, job_bytes: int) -> None:
    run.pad(job_bytes)
    run.add(run.names(), batch=run.size)
    run.expect("waiting", run.size)
    with run.app.workers():
        run.finish(run.names())


def flow(run: Run) -> None:
    run.app.settings["results"] = True
    run.pad(300)
    run.app.ask("flow", names=run.names())
    with run.app.workers():
        run.finish([*run.names(), "parent"])
    order = list(run.app.ran)
    if "parent" in order or run.app.library.fans_out:
        expected = 0 if run.app.library.fans_out else run.size
        check(order[expected : expected + 1] == ["parent"], "the parent has run out of order")


def pause(run: Run) -> None:
    """`backlog` runs all jobs of such a queue, so a sample shows that the queue has resumed."""
    run.fill()
    run.app.ask("pause")
    with run.app.workers():
        lapse()
        run.expect("waiting", run.size)
        check(not run.app.ran, f"{len(run.app.ran):,} jobs ran in a paused queue")
        run.app.ask("resume")
        run.sample = run.sample or BATCH
        run.finish(run.names())


def empty(run: Run, verb: str) -> None:
    run.fill()
    run.app.ask(verb)
    run.expect("waiting", 0)
    run.expect_no_job_keys()
    run.add(["later"])
    with run.app.workers():
        run.finish(["later"])


def invalidate(run: Run) -> None:
    """One host caches and reads the entries, and another invalidates them."""
    parts = batches(run.names())
    for batch in parts:
        run.app.ask("store", names=batch)
    cached = sum(run.app.ask("hits", names=batch) for batch in parts)
    check(cached == run.size, f"only {cached:,} entries were cached")
    run.app.ask("invalidate", host=1)
    stale = sum(run.app.ask("hits", names=batch) for batch in parts)
    check(stale == 0, f"{stale:,} entries are stale")


@dataclass
class Scenario:
    play: Callable[[Run], None]
    size: int
    # Follows the size in reports.
    unit: str


SCENARIOS = {
    "backlog": Scenario(backlog, 100_000, "waiting jobs"),
    "due": Scenario(due, 20_000, "jobs due at once"),
    "retention-age": Scenario(partial(retention, by_age=True), 10_000, "finished jobs"),
    "retention-count": Scenario(partial(retention, by_age=False), 10_000, "finished jobs"),
    "clean": Scenario(clean, 10_000, "finished jobs"),
    "dead-workers": Scenario(dead_workers, 2_000, "jobs of dead workers"),
    "large": Scenario(large, 10_000_000, "bytes in each argument and result"),
    "bulk": Scenario(partial(bulk, job_bytes=5_000), 1_000, "jobs of 5 KB in one call"),
    "bulk-small": Scenario(partial(bulk, job_bytes=300), 10_000, "jobs of 300 bytes in one call"),
    "flow": Scenario(flow, 10_000, "children"),
    "pause": Scenario(pause, 100_000, "waiting jobs"),
    "empty": Scenario(partial(empty, verb="empty"), 100_000, "waiting jobs"),
    "obliterate": Scenario(partial(empty, verb="obliterate"), 100_000, "waiting jobs"),
    "invalidate": Scenario(invalidate, 20_000, "entries"),
}

# Each of these needs a script with KEYS or more than 1,024 undeclared keys, or a write above 4 MiB.
QUICK = {
    ("bullmq", "retention-age"): 200,
    ("bullmq", "dead-workers"): 600,
    ("bullmq", "empty"): 400,
    ("rq", "empty"): 400,
    ("dramatiq", "dead-workers"): 20,
    ("sidekiq", "bulk"): 1_000,
    ("cacheops", "invalidate"): 1_100,
}
# In the shared keyspace. These run many small scripts, which take several times as long when they span key sets.
QUICK_DATABASES = {("bullmq", "dead-workers"): [1], ("cacheops", "invalidate"): [1]}
