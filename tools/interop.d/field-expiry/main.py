"""Lets many fields expire at once, and measures the latency of another key meanwhile."""

import argparse
import statistics
import sys
import time
from contextlib import closing
from pathlib import Path

from keyspaces import Keyspace, Kind
from launcher import Cluster
from resp import Connection
from stores import stop_on_sigterm

CLUSTER_PORT = 14960
PIPELINE_FIELDS = 1_000
P99_SECONDS_MAX = 0.05
SECONDS_MAX = 600


def load(redis: Connection, fields: int, per_hash: int, deadline: int) -> None:
    """Each hash also has a field without a TTL, so that its expiry is no deletion of the key."""
    per_command = min(per_hash, PIPELINE_FIELDS)
    for start in range(0, fields, PIPELINE_FIELDS):
        commands = []
        for first in range(start, start + PIPELINE_FIELDS, per_command):
            key = b"hash:%d" % (first // per_hash)
            pairs = [word for it in range(first, first + per_command) for word in (b"field:%d" % it, b"value")]
            commands.append([b"HSETEX", key, b"EXAT", b"%d" % deadline, b"FIELDS", b"%d" % per_command, *pairs])
            commands.append([b"HSET", key, b"kept", b"1"])
        redis.send(commands)
        if errors := {reply for _ in commands if (reply := redis.read_first_line()).startswith(b"-")}:
            raise RuntimeError(f"a write has failed: {errors}")


def used_bytes(redis: Connection) -> int:
    redis.send([[b"INFO", b"memory"]])
    _, text = redis.read()
    assert isinstance(text, bytes)
    return int(text.partition(b"used_memory:")[2].split()[0])


def measure(redis: Connection, fields: int, per_hash: int) -> bool:
    """A load of a tenth of the fields predicts how long the whole one takes."""
    started = time.monotonic()
    load(redis, fields // 10, per_hash, int(time.time()) + 3_600)
    deadline = int(time.time() + 3 + 20 * (time.monotonic() - started))
    redis.ask(b"FLUSHALL")
    load(redis, fields, per_hash, deadline)
    if time.time() > deadline - 1:
        raise RuntimeError("the load has outlasted the TTLs")
    time.sleep(deadline - time.time() - 0.2)
    full, latencies = used_bytes(redis), []
    while time.time() < deadline or used_bytes(redis) > full // 8:
        if time.time() > deadline + SECONDS_MAX:
            raise TimeoutError("the fields still take space")
        for command in [[b"SET", b"other", b"1"], [b"GET", b"other"]] * 20:
            sent = time.monotonic()
            redis.ask(*command)
            latencies.append(time.monotonic() - sent)
            time.sleep(0.002)
    if (left := redis.ask(b"HLEN", b"hash:0")) != b":1":
        raise RuntimeError(f"the hash has {left!r} fields")
    p99 = statistics.quantiles(latencies, n=100)[98]
    print(
        f"{fields:,} fields in hashes of {per_hash:,}: space free after {time.time() - deadline:.1f} s, "
        f"p99 {p99 * 1e3:.1f} ms, maximum {max(latencies) * 1e3:.0f} ms",
        flush=True,
    )
    redis.ask(b"FLUSHALL")
    return p99 < P99_SECONDS_MAX


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop field-expiry", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--fields", type=int, default=1_000_000)
    options = parser.parse_args()
    stop_on_sigterm()
    with Cluster(options.build / "tandem") as cluster:
        sidecar = cluster.folder / "sidecar.sock"
        cluster.configure("field-expiry", CLUSTER_PORT, [])
        cluster.start()
        cluster.start_sidecar(sidecar, "--timeout", "60s")
        with closing(Keyspace.create(cluster, Kind.NAMESPACE).connect(sidecar)) as redis:
            results = [measure(redis, options.fields, per_hash) for per_hash in (options.fields, 10)]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
