"""A job queue of strings while a server is killed: every job is done once.

A producer numbers its jobs with INCR. A worker draws the next number, and takes that job with GETDEL.
Arguments: the sidecar's port, a file that appears when the server is dead.
"""

import pathlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis

port, killed = int(sys.argv[1]), pathlib.Path(sys.argv[2])
client = redis.Redis(port=port, socket_timeout=60, retry=None)
WORKERS = 4
deadline = time.monotonic() + 120


def add(job):
    client.set(f"job:{client.incr('jobs:added')}", job)


def work():
    done = []
    while True:
        key = f"job:{client.incr('jobs:drawn')}"
        while (job := client.getdel(key)) is None:
            assert time.monotonic() < deadline, f"{key} does not come"
        if job == b"stop":
            return done
        done.append(int(job))


with ThreadPoolExecutor(WORKERS) as pool:
    workers = [pool.submit(work) for _ in range(WORKERS)]
    added, left = 0, 100
    while left > 0:
        add(added)
        added += 1
        left -= killed.exists()
    for _ in workers:
        add("stop")
    done = sorted(job for worker in workers for job in worker.result())
assert done == list(range(added)), f"{added} jobs were added, {len(done)} done"
print(f"{added} jobs by {WORKERS} workers, each done once")
