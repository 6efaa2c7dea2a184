"""The job of the Python queues."""

import os
import time
from collections.abc import Iterator

URL = os.environ["REDIS_URL"]
JOBS = int(os.environ["JOBS"])
RATE = float(os.environ["RATE"])
TIMES = os.open(os.environ["TIMES_FILE"], os.O_WRONLY | os.O_APPEND)


def record_time(number: int) -> str:
    os.write(TIMES, b"%f %d\n" % (time.time(), number))
    return "ok"


def due_jobs() -> Iterator[int]:
    started = time.time()
    os.write(TIMES, b"%f\n" % started)
    for number in range(JOBS):
        if RATE:
            time.sleep(max(started + number / RATE - time.time(), 0))
        yield number
