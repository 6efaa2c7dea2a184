"""The settings and the load of the Python clients. `applications.py` describes both."""

import os
import time
import traceback
from collections.abc import Callable
from itertools import count

HOSTS = os.environ["HOSTS"].split()
PASSWORD, CA = os.environ["PASSWORD"], os.environ["CA"]
HAS_TIMEOUTS = os.environ["TIMEOUTS"] == "on"


def record(kind: str, text: object) -> None:
    with open(os.environ["EVENTS"], "a") as file:
        file.write(f"{time.time()} {kind} {' '.join(str(text).split())}\n")


def produce(write: Callable[[int], object]) -> None:
    for number in count():
        if os.path.exists(os.environ["STOP"]):
            return
        try:
            write(number)
            record("acknowledged", number)
        except Exception as error:
            record("error", f"{type(error).__name__}: {error}")
            traceback.print_exc()
        time.sleep(0.1)
