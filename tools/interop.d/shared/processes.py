"""Reads the CPU time and the children of processes from /proc."""

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def children(pid: int) -> list[int]:
    found = []
    for task in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            found += map(int, (task / "children").read_text().split())
    return found


def descendants(pid: int) -> list[int]:
    return [it for child in children(pid) for it in (child, *descendants(child))]


def cpu_seconds(roots: Iterable[int]) -> float:
    """The CPU time so far of the running processes among `roots` and their descendants."""
    total = 0.0
    for pid in (it for root in roots for it in (root, *descendants(root))):
        with suppress(OSError):
            # The clock that clock_getcpuclockid(3) returns on Linux.
            total += time.clock_gettime((~pid << 3) | 2)
    return total
