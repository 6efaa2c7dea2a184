from bench_jobs import JOBS, URL, record_time
from celery import Celery

app = Celery("bench_celery", broker=URL, backend=URL)
work = app.task(name="work")(record_time)

if __name__ == "__main__":
    record_time()
    for _ in range(JOBS):
        work.delay()
