"""Prints the number of each job that is accepted. Servers measure a namespace at intervals."""

import itertools
import os
import time

from redis.exceptions import OutOfMemoryError
from rq import Queue

from redis import Redis


def work(number: int, _data: bytes) -> None:
    with open(os.environ["DONE_FILE"], "a") as file:
        file.write(f"{number}\n")


if __name__ == "__main__":
    queue = Queue(connection=Redis.from_url(os.environ["REDIS_URL"]))
    job_bytes = int(os.environ["JOB_BYTES"])
    for number in itertools.count():
        try:
            queue.enqueue("with_rq.work", number, os.urandom(job_bytes))
        except OutOfMemoryError:
            break
        print(number)
        time.sleep(job_bytes / 250_000)
