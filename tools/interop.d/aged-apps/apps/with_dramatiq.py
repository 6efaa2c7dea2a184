import logging
import threading
import time

import dramatiq
import jobs
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits.backends import RedisBackend as BarrierBackend
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from jobs import LAPSE, PAYLOAD, SETTINGS

logging.basicConfig(level=logging.WARNING)
broker = RedisBroker(url=jobs.URL)
if jobs.IS_WORKER and "recovers" in SETTINGS and "hoard" not in SETTINGS:
    broker.heartbeat_timeout = LAPSE * 1000
    # Maintenance runs in one call of five, instead of one of 1,000.
    broker.maintenance_chance = 200_000
if "keep_age" in SETTINGS:
    broker.dead_message_ttl = LAPSE * 1000
    broker.maintenance_chance = 200_000
broker.add_middleware(Results(backend=RedisBackend(url=jobs.URL)))
broker.add_middleware(GroupCallbacks(BarrierBackend(url=jobs.URL)))
dramatiq.set_broker(broker)
added: list[dramatiq.Message] = []


class PlannedFailure(Exception):
    pass


@dramatiq.actor(store_results="results" in SETTINGS, throws=PlannedFailure)
def work(name: str, payload: str) -> str | None:
    jobs.work(name, payload)
    if "history" in SETTINGS:
        raise PlannedFailure
    return payload if "results" in SETTINGS else None


def add(names: list[str], due_at: float | None, **_: object) -> None:
    def send(name: str) -> dramatiq.Message:
        delay = max(round((due_at - time.time()) * 1000), 1) if due_at else None
        return work.send_with_options(args=(name, PAYLOAD), delay=delay)

    added.extend(jobs.concurrently(send, names))


def flow(names: list[str]) -> None:
    group = dramatiq.group(work.message(name, PAYLOAD) for name in names)
    group.add_completion_callback(work.message("parent", PAYLOAD))
    group.run()


def counts() -> dict[str, int]:
    """Dramatiq has no API for these."""
    reads = broker.client.pipeline()
    for key in ("dramatiq:default", "dramatiq:default.DQ"):
        reads.llen(key).hlen(f"{key}.msgs")
    ready, stored, delayed, stored_delayed, dead = reads.zcard("dramatiq:default.XQ").execute()
    waiting, failed = ready + delayed, 0 if "history" in SETTINGS else dead
    return {"waiting": waiting, "active": stored + stored_delayed - waiting, "failed": failed, "retained": dead}


if jobs.IS_WORKER:
    worker = dramatiq.Worker(broker)
    worker.queue_prefetch = SETTINGS.get("hoard", worker.queue_prefetch)
    broker.emit_after("process_boot")
    worker.start()
    threading.Event().wait()
else:
    jobs.serve(
        add=add,
        flow=flow,
        counts=counts,
        empty=broker.flush_all,
        results=lambda: sum(it.get_result() == PAYLOAD for it in added),
    )
