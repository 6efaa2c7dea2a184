import jobs
from celery import Celery

url = ";".join(f"sentinel://{host}:{port}/{jobs.DATABASE}" for host, port in jobs.SENTINELS)
app = Celery("with_celery", broker=url or jobs.URL, backend=url or jobs.URL)
if jobs.SENTINELS:
    app.conf.broker_transport_options = {"master_name": "queue"}
    app.conf.result_backend_transport_options = {"master_name": "queue"}


@app.task(name="work", autoretry_for=(ValueError,), default_retry_delay=1)
def work(name: str, _padding: str = "") -> str:
    return jobs.work(name)


if __name__ == "__main__":
    work.delay("retried")
    work.apply_async(["scheduled"], countdown=1)
    for name in jobs.PLAIN:
        jobs.retry(work.delay, name, jobs.PADDING)
    assert work.delay("result").get() == "RESULT"
