"""Measures the cost of idle namespaces, and the effect of a busy one on another."""

import argparse
import re
import resource
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from urllib.parse import urlsplit

import stores
from launcher import Cluster, until
from resp import Command, Connection

CLUSTER_PORT, SIDECAR_PORT, METRICS_PORT = 14950, 14960, 14965
SERVERS = (1, 2, 3)
COUNTS = (100, 1000)
CREATION_SECONDS_MAX = 1
IDLE_KIB_MAX = 200
IDLE_SECONDS = 10
LOAD_SECONDS = 20
P99_SECONDS_MAX = 0.1
# Twice the default number of a worker's executors.
SLOW_CLIENTS = 8
# Each call is another script, so that the sidecar keeps offering it to the primary.
SLOW_SCRIPT = b"local n = redis.call('strlen', KEYS[1]) for i = 1, 3e7 do n = n + %d end return 1"
QUICK_COMMANDS: list[Command] = [
    [b"SET", b"key", b"value"],
    [b"GET", b"key"],
    [b"EVAL", b"return redis.call('incr', KEYS[1])", b"1", b"counter"],
]


def start(cluster: Cluster, *settings: str) -> int:
    """Returns the PID of the sidecar."""
    cluster.configure("namespaces", CLUSTER_PORT, [f'metrics.listen="127.0.0.1:{METRICS_PORT}"', *settings])
    cluster.start()
    return cluster.start_sidecar(SIDECAR_PORT)


def create(cluster: Cluster, *arguments: str) -> bytes:
    """Returns the password."""
    return (urlsplit(cluster.run("namespace", "create", *arguments).strip()).password or "").encode()


def log_in(cluster: Cluster, password: bytes) -> Connection:
    connection = cluster.enter_context(closing(Connection(SIDECAR_PORT)))
    if (reply := connection.ask(b"AUTH", password)) != b"+OK":
        raise RuntimeError(f"AUTH has failed: {reply!r}")
    return connection


def resident_kib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()[0])


def requests() -> int:
    total = 0
    for server in SERVERS:
        with closing(HTTPConnection("127.0.0.1", METRICS_PORT + server, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            counts = re.findall(r"(?m)^tandem_requests_total\{.*\} (\d+)$", connection.getresponse().read().decode())
        if not counts:
            raise RuntimeError(f"server {server} reports no requests")
        total += sum(map(int, counts))
    return total


def idle_requests() -> int:
    before = requests()
    time.sleep(IDLE_SECONDS)
    return requests() - before


def idle(cluster: Cluster) -> bool:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    sidecar = start(cluster)
    durations: list[float] = []

    def add() -> None:
        started = time.monotonic()
        password = create(cluster, f"app-{len(durations)}")
        durations.append(time.monotonic() - started)
        connection = log_in(cluster, password)
        if any(connection.ask(*command).startswith(b"-") for command in QUICK_COMMANDS):
            raise RuntimeError(f"a command has failed in namespace {len(durations)}")

    # The first one also starts what all namespaces of a sidecar share.
    add()
    base_requests, base_kib, has_passed = idle_requests(), resident_kib(sidecar), True
    for total in COUNTS:
        while len(durations) < total:
            add()
        added_requests = idle_requests() - base_requests
        kib = (resident_kib(sidecar) - base_kib) / (total - 1)
        print(
            f"{total} namespaces: the slowest creation took {max(durations):.2f} s; an idle one takes {kib:.0f} KiB; "
            f"{added_requests} more requests in {IDLE_SECONDS} s than with one",
            flush=True,
        )
        has_passed &= max(durations) < CREATION_SECONDS_MAX and kib < IDLE_KIB_MAX and added_requests <= 0
    return has_passed


def neighbour(cluster: Cluster) -> bool:
    start(cluster, "cluster.key_sets=1")
    busy, quiet = create(cluster, "busy", "--size", "1MiB"), log_in(cluster, create(cluster, "quiet"))
    filler, numbers = log_in(cluster, busy), count()

    def fill() -> bool:
        return filler.ask(b"SET", b"%d" % next(numbers), b"x" * 100_000).startswith(b"-OOM")

    def run_scripts(number: int) -> int:
        connection, calls = slow_clients[number], 0
        while time.monotonic() < end:
            reply = connection.ask(b"EVAL", SLOW_SCRIPT % next(numbers), b"1", b"slow:%d" % number)
            calls += reply == b":1"
        return calls

    until("a full namespace", 60, fill)
    slow_clients = [log_in(cluster, busy) for _ in range(SLOW_CLIENTS)]
    latencies: list[list[float]] = [[] for _ in QUICK_COMMANDS]
    errors, end = 0, time.monotonic() + LOAD_SECONDS
    with ThreadPoolExecutor(SLOW_CLIENTS) as pool:
        slow_calls = pool.map(run_scripts, range(SLOW_CLIENTS))
        while time.monotonic() < end:
            for command, own in zip(QUICK_COMMANDS, latencies, strict=True):
                started = time.monotonic()
                errors += quiet.ask(*command).startswith(b"-")
                own.append(time.monotonic() - started)
        scripts = sum(slow_calls)
    p99 = [sorted(own)[len(own) * 99 // 100] for own in latencies]
    figures = ", ".join(f"{it[0].decode()} {1000 * seconds:.0f} ms" for it, seconds in zip(QUICK_COMMANDS, p99, strict=True))
    print(f"beside {scripts} slow scripts: {len(latencies[0])} rounds, {errors} errors, p99 of {figures}")
    return scripts > 0 and not errors and max(p99) < P99_SECONDS_MAX


MEASUREMENTS: dict[str, Callable[[Cluster], bool]] = {"idle": idle, "neighbour": neighbour}


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop namespaces", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("name", nargs="?", choices=MEASUREMENTS)
    options = parser.parse_args()
    stores.stop_on_sigterm()
    failures = 0
    for name in [options.name] if options.name else MEASUREMENTS:
        with Cluster(options.build / "tandem") as cluster:
            has_passed = MEASUREMENTS[name](cluster)
        print(f"{name}: {'passed' if has_passed else 'FAILED'}", flush=True)
        failures += not has_passed
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
