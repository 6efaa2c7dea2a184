from bench_jobs import URL, due_jobs, record_time
from celery import Celery

app = Celery("bench_celery", broker=URL, backend=URL)
work = app.task(name="work")(record_time)

if __name__ == "__main__":
    # The first call loads the transport and the backend.
    app.connection_for_write().ensure_connection()
    for number in due_jobs():
        work.delay(number)
