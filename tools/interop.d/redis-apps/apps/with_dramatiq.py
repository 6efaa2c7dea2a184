import dramatiq
import jobs
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=jobs.URL)
broker.add_middleware(Results(backend=RedisBackend(url=jobs.URL)))
dramatiq.set_broker(broker)
work = dramatiq.actor(jobs.work, store_results=True, min_backoff=500)

if __name__ == "__main__":
    work.send("retried")
    work.send_with_options(args=("scheduled",), delay=1000)
    for name in jobs.PLAIN:
        work.send(name)
    assert work.send("result").get_result(block=True, timeout=600_000) == "RESULT"
