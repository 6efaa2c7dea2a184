from datetime import UTC, datetime

import jobs
from celery import Celery, chord, signals
from celery.result import AsyncResult
from jobs import LAPSE, PAYLOAD, SETTINGS

app = Celery("with_celery", broker=jobs.URL, backend=jobs.URL)
app.conf.task_ignore_result = not ("results" in SETTINGS or "history" in SETTINGS)
if "history" in SETTINGS:
    app.conf.result_expires = LAPSE
if "recovers" in SETTINGS:
    app.conf.task_acks_late = True
if "hoard" in SETTINGS:
    app.conf.worker_prefetch_multiplier = SETTINGS["hoard"]
elif "recovers" in SETTINGS:
    app.conf.broker_transport_options = {"visibility_timeout": LAPSE}
work = app.task(name="work")(jobs.work)
added: list[AsyncResult] = []


@app.task(name="parent")
def parent(results: list[str], children: int) -> None:
    jobs.work("parent", PAYLOAD if results == [PAYLOAD] * children else "wrong results")


@signals.task_failure.connect
def report(exception: Exception, **_: object) -> None:
    print(f"application error: {exception!r}", flush=True)


def add(names: list[str], due_at: float | None, **_: object) -> None:
    eta = datetime.fromtimestamp(due_at, UTC) if due_at else None
    # The result backend's subscription is not thread-safe.
    if app.conf.task_ignore_result:
        jobs.concurrently(lambda name: work.apply_async((name, PAYLOAD), eta=eta).id, names)
    else:
        added.extend(work.delay(name, PAYLOAD) for name in names)


def flow(names: list[str]) -> None:
    chord(work.s(name, PAYLOAD) for name in names)(parent.s(len(names)))


def counts() -> dict[str, int]:
    """Celery has no API for these, and no list of failed tasks: `report` logs those."""
    client = app.backend.client
    retained = len(client.keys("celery-task-meta-*")) if "history" in SETTINGS else 0
    waiting, active = client.pipeline().llen("celery").hlen("unacked").execute()
    return {"waiting": waiting, "active": active, "failed": 0, "retained": retained}


if __name__ == "__main__":
    jobs.serve(
        add=add,
        flow=flow,
        counts=counts,
        empty=app.control.purge,
        results=lambda: sum(it.get() == PAYLOAD for it in added),
    )
