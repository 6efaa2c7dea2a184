import time
from datetime import timedelta

import jobs
from rq import Queue, Retry

from redis import Redis

queue = Queue(connection=Redis.from_url(jobs.URL))
queue.enqueue(jobs.work, "retried", retry=Retry(max=1))
queue.enqueue_in(timedelta(seconds=1), jobs.work, "scheduled")
for name in jobs.PLAIN:
    queue.enqueue(jobs.work, name)
job = queue.enqueue(jobs.work, "result")
while (result := job.return_value(refresh=True)) is None:
    time.sleep(0.1)
assert result == "RESULT"
