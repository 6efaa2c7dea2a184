import sys

from bench_jobs import JOBS, URL, record_time
from rq import Queue, SimpleWorker

from redis import Redis

queue = Queue(connection=Redis.from_url(URL))
if sys.argv[1:] == ["worker"]:
    SimpleWorker([queue], connection=queue.connection).work(logging_level="WARNING")
else:
    record_time()
    for _ in range(JOBS):
        queue.enqueue(record_time)
