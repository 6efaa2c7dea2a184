"""Runs one Zipf load on a namespace's cache, and on a Valkey that holds as many keys."""

import argparse
import json
import os
import random
import signal
import statistics
import sys
from contextlib import closing
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from urllib.parse import urlsplit

from keyspaces import SHARED, Keyspace, Kind
from launcher import Cluster
from resp import Connection
from stores import stop_on_sigterm

CLUSTER_PORT = 14960
VALUE = b"v" * 1_000
TTLS = [[b"EX", b"600"], [b"EX", b"3600"], [b"EX", b"86400"], []]
ZIPF_EXPONENT = 0.9
PIPELINE = 50
RATIO_MIN = 0.95


@dataclass
class Phase:
    hit_rate: float
    keys: float


def integer(connection: Connection, *words: bytes) -> int:
    return int(connection.ask(*words)[1:])


def used_memory(connection: Connection) -> int:
    connection.send([[b"INFO", b"memory"]])
    _, text = connection.read()
    assert isinstance(text, bytes)
    return int(text.partition(b"used_memory:")[2].split()[0])


def store(connection: Connection, keys: set[int]) -> None:
    connection.send([[b"SET", b"page:%08d" % key, VALUE, *TTLS[key % len(TTLS)]] for key in keys])
    if errors := {reply for _ in keys if (reply := connection.read_first_line()) != b"+OK"}:
        raise RuntimeError(f"SET has failed: {errors}")


def run(connection: Connection, requests: list[int]) -> Phase:
    """Reads each key, and stores it after a miss."""
    hits, sizes = 0, []
    for index, start in enumerate(range(0, len(requests), PIPELINE)):
        keys = requests[start : start + PIPELINE]
        connection.send([[b"GET", b"page:%08d" % key] for key in keys])
        missed = [key for key in keys if connection.read()[0] != "$"]
        hits += len(keys) - len(missed)
        store(connection, set(missed))
        if index % 20 == 0:
            sizes.append(integer(connection, b"DBSIZE"))
    return Phase(hits / len(requests), statistics.mean(sizes))


def kill_primary(cluster: Cluster) -> None:
    """Kills each server in turn, so that the namespace's primary is among them."""
    for index in range(3):
        os.kill(json.loads(cluster.run("status", "-o", "json"))["servers"][index]["process"], signal.SIGKILL)
        cluster.until_ready()


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop eviction", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--keys", type=int, default=100_000)
    options = parser.parse_args()
    stop_on_sigterm()
    generator = random.Random(1)
    keys = generator.sample(range(options.keys), options.keys)
    weights = list(accumulate(rank**-ZIPF_EXPONENT for rank in range(1, options.keys + 1)))
    lengths = {"warm-up": options.keys, "steady": options.keys, "after a failover": options.keys // 4}
    loads = {name: generator.choices(keys, cum_weights=weights, k=count) for name, count in lengths.items()}
    with Cluster(options.build / "tandem") as cluster:
        sidecar, valkey = cluster.folder / "sidecar.sock", cluster.folder / "valkey.sock"
        cluster.configure("eviction", CLUSTER_PORT, [])
        cluster.start()
        cluster.start_sidecar(sidecar, "--timeout", "30s")
        size = f"{options.keys // 10 * len(VALUE) >> 10}KiB"
        url = urlsplit(cluster.run("namespace", "create", "pages", "--size", size, "--cache-databases", "0").strip())
        ours = {}
        with closing(Keyspace(Kind.NAMESPACE, url.username or "", url.password or "").connect(sidecar)) as redis:
            for name, requests in loads.items():
                if name == "after a failover":
                    kill_primary(cluster)
                ours[name] = run(redis, requests)

        cluster.serve("valkey", valkey, ["valkey-server", "--port", "0", "--unixsocket", str(valkey), "--save", ""])
        with closing(SHARED.connect(valkey)) as redis:
            for start in range(0, count := round(ours["steady"].keys), PIPELINE):
                store(redis, set(keys[:count][start : start + PIPELINE]))
            limit = b"%d" % used_memory(redis)
            redis.ask(b"FLUSHALL")
            redis.ask(b"CONFIG", b"SET", b"maxmemory", limit, b"maxmemory-policy", b"allkeys-lru")
            theirs = {name: run(redis, requests) for name, requests in loads.items()}

    has_passed = True
    for name in list(loads)[1:]:
        ratio = ours[name].hit_rate / theirs[name].hit_rate
        has_passed &= ratio >= RATIO_MIN
        figures = [f"{it.hit_rate:.3f} with {it.keys:,.0f} keys" for it in (ours[name], theirs[name])]
        print(f"{name}: Tandem {figures[0]}, Valkey {figures[1]}, ratio {ratio:.2f}")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
