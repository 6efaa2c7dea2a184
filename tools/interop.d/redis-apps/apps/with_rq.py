import time
from datetime import timedelta

import jobs
from rq import Queue, Retry

from redis import Redis, Sentinel

if jobs.SENTINELS:
    queue = Queue(connection=Sentinel(jobs.SENTINELS).master_for("queue", db=jobs.DATABASE))
else:
    queue = Queue(connection=Redis.from_url(jobs.URL))
queue.enqueue(jobs.work, "retried", retry=Retry(max=1))
queue.enqueue_in(timedelta(seconds=1), jobs.work, "scheduled")
for name in jobs.PLAIN:
    jobs.retry(queue.enqueue, jobs.work, name)
job = queue.enqueue(jobs.work, "result")
while (result := jobs.retry(job.return_value, True)) is None:
    time.sleep(0.1)
assert result == "RESULT"
