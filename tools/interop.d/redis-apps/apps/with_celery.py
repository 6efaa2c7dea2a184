import jobs
from celery import Celery

app = Celery("with_celery", broker=jobs.URL, backend=jobs.URL)
work = app.task(name="work", autoretry_for=(ValueError,), default_retry_delay=1)(jobs.work)

if __name__ == "__main__":
    work.delay("retried")
    work.apply_async(["scheduled"], countdown=1)
    for name in jobs.PLAIN:
        work.delay(name)
    assert work.delay("result").get() == "RESULT"
