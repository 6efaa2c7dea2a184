"""The job and the request loop of the Python applications. deployment.py describes the protocol."""

import json
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

URL = os.environ["REDIS_URL"]
SETTINGS = json.loads(os.environ["SETTINGS"])
LAPSE: int = SETTINGS["lapse"]
PAYLOAD = Path(SETTINGS["payload"]).read_text()
IS_WORKER = sys.argv[1:] == ["worker"]
T = TypeVar("T")


def work(name: str, payload: str) -> str:
    if "hoard" in SETTINGS:
        threading.Event().wait()
    with open(os.environ["DONE_FILE"], "a") as file:
        file.write(f"{name}\n" if payload == PAYLOAD else f"corrupt-{name}\n")
    return payload


def concurrently(action: Callable[[str], T], names: list[str]) -> list[T]:
    """Makes one call for each name, as the threads of a web server would."""
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(action, names))


def serve(**verbs: Callable[..., Any]) -> None:
    print("null", flush=True)
    for line in sys.stdin:
        verb, arguments = json.loads(line)
        try:
            reply = verbs[verb](**arguments)
        except Exception as error:
            print(f"application error: {verb}: {error!r}", file=sys.stderr, flush=True)
            raise
        print(json.dumps(reply), flush=True)
