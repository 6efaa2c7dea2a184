from datetime import UTC, datetime

import jobs
from jobs import LAPSE, PAYLOAD, SETTINGS
from rq import Queue, Retry, SimpleWorker, suspension
from rq.job import Job

from redis import Redis

connection = Redis.from_url(jobs.URL)
queue = Queue(connection=connection)
# One script empties the queue, which can take longer than redis-py's default timeout of 5 s.
patient_queue = Queue(connection=Redis.from_url(jobs.URL, socket_timeout=300))
options = {
    "result_ttl": LAPSE if "history" in SETTINGS else None,
    "retry": Retry(max=1) if "recovers" in SETTINGS else None,
}
added: list[Job] = []


class Hoarder(SimpleWorker):
    """A worker holds one job. This one stands for many: it starts each job and then abandons it."""

    def get_heartbeat_ttl(self, job: Job, working_time: float = 0.0) -> int:
        return LAPSE

    def execute_job(self, job: Job, queue: Queue) -> None:
        self.prepare_execution(job)
        self.prepare_job_execution(job, remove_from_intermediate_queue=True)


def enqueue(names: list[str], parent: Job | None = None) -> list[Job]:
    data = [Queue.prepare_data(jobs.work, (it, PAYLOAD), depends_on=parent, **options) for it in names]
    return queue.enqueue_many(data)


def add(names: list[str], due_at: float | None, **_: object) -> None:
    if due_at:
        time = datetime.fromtimestamp(due_at, UTC)
        jobs.concurrently(lambda name: queue.enqueue_at(time, jobs.work, name, PAYLOAD), names)
    elif "results" in SETTINGS:
        added.extend(enqueue(names))
    else:
        enqueue(names)


def flow(names: list[str]) -> None:
    enqueue(names, queue.enqueue(jobs.work, "parent", PAYLOAD))


def counts() -> dict[str, int]:
    return {
        "waiting": queue.count + queue.scheduled_job_registry.count,
        # The cleanup would recover abandoned jobs, which is left to the workers.
        "active": queue.started_job_registry.get_job_count(cleanup=False),
        "failed": queue.failed_job_registry.count,
        "retained": queue.finished_job_registry.count,
    }


if jobs.IS_WORKER:
    worker = (Hoarder if "hoard" in SETTINGS else SimpleWorker)([queue], connection=connection)
    if "hoard" in SETTINGS:
        # Otherwise a worker that starts late recovers the jobs of the other.
        worker.last_cleaned_at = datetime.now(UTC)
    worker.work(with_scheduler=True, logging_level="WARNING")
else:
    jobs.serve(
        add=add,
        flow=flow,
        counts=counts,
        empty=patient_queue.empty,
        pause=lambda: suspension.suspend(connection),
        resume=lambda: suspension.resume(connection),
        results=lambda: sum(it.return_value(refresh=True) == PAYLOAD for it in added),
    )
