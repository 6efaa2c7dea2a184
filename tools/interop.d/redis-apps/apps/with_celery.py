import jobs
from celery import Celery

url = ";".join(f"sentinel://{host}:{port}/{jobs.DATABASE}" for host, port in jobs.SENTINELS)
app = Celery("with_celery", broker=url or jobs.URL, backend=url or jobs.URL)
if jobs.SENTINELS:
    app.conf.broker_transport_options = {"master_name": "queue"}
    app.conf.result_backend_transport_options = {"master_name": "queue"}
work = app.task(name="work", autoretry_for=(ValueError,), default_retry_delay=1)(jobs.work)

if __name__ == "__main__":
    work.delay("retried")
    work.apply_async(["scheduled"], countdown=1)
    for name in jobs.PLAIN:
        jobs.retry(work.delay, name)
    assert work.delay("result").get() == "RESULT"
