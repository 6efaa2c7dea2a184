import sys

from bench_jobs import URL, due_jobs, record_time
from rq import Queue, SimpleWorker

from redis import Redis

queue = Queue(connection=Redis.from_url(URL))
if sys.argv[1:] == ["worker"]:
    SimpleWorker([queue], connection=queue.connection).work(logging_level="WARNING")
else:
    for number in due_jobs():
        queue.enqueue(record_time, number)
