"""The job that every Python queue runs. It is recorded in a file, independently of the store."""

import os
from pathlib import Path

URL = os.environ["REDIS_URL"]
PLAIN = [str(it) for it in range(int(os.environ["JOBS"]))]
DONE = Path(os.environ["DONE_FILE"])


def work(name: str) -> str:
    fails = name == "retried" and "failed" not in DONE.read_text()
    with DONE.open("a") as file:
        file.write("failed\n" if fails else f"{name}\n")
    if fails:
        raise ValueError("planned failure")
    return name.upper()
