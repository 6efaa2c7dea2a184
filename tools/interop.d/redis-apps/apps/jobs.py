"""The job that every Python queue runs. It is recorded in a file, independently of the store."""

import os
import time
from collections.abc import Callable
from pathlib import Path

URL = os.environ["REDIS_URL"]
DATABASE = int(URL.rpartition("/")[2])
SENTINELS = [("127.0.0.1", int(it)) for it in os.environ.get("SENTINEL_PORTS", "").split()]
PLAIN = [str(it) for it in range(int(os.environ["JOBS"]))]
PADDING = "x" * int(os.environ["JOB_BYTES"])
DONE = Path(os.environ["DONE_FILE"])


def retry(action: Callable[..., object], *arguments: object) -> object:
    """Repeats a call until it succeeds, so that a job is lost only after its acknowledgement."""
    while True:
        try:
            return action(*arguments)
        except Exception as error:
            print(f"application error: {error!r}", flush=True)
            time.sleep(0.5)


def work(name: str) -> str:
    fails = name == "retried" and "failed" not in DONE.read_text()
    with DONE.open("a") as file:
        file.write("failed\n" if fails else f"{name}\n")
    if fails:
        raise ValueError("planned failure")
    return name.upper()
