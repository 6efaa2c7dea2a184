"""The job of the Python queues."""

import os
import time

URL = os.environ["REDIS_URL"]
JOBS = int(os.environ["JOBS"])
TIMES = os.open(os.environ["TIMES_FILE"], os.O_WRONLY | os.O_APPEND)


def record_time() -> str:
    os.write(TIMES, b"%f\n" % time.time())
    return "ok"
