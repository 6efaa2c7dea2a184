"""Reads the same keys in turn as a cache and as an ordinary database."""

import argparse
import statistics
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

from launcher import Cluster
from stores import stop_on_sigterm

CLUSTER_PORT, PORT = 14960, 14971
KEYS = 100_000
RATIO_MIN = 0.95


def rate(password: str, command: str, requests: int, depth: int) -> float:
    options = f"-p {PORT} -a {password} -t {command} -r {KEYS} -d 100 -n {requests} -P {depth} --csv"
    output = subprocess.check_output(["redis-benchmark", *options.split()], text=True, timeout=300)
    return float(output.splitlines()[-1].split(",")[1].strip('"'))


def ratio(cluster: Cluster, password: str, depth: int, is_cache_first: bool) -> float:
    rates = {}
    for is_cache in (is_cache_first, not is_cache_first):
        cluster.run("namespace", "set", "pages", "--cache-databases", "0" if is_cache else "none")
        rates[is_cache] = rate(password, "get", 40_000 if depth == 1 else 150_000, depth)
    return rates[True] / rates[False]


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop cache-reads", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    stop_on_sigterm()
    has_passed = True
    with Cluster(options.build / "tandem") as cluster:
        cluster.configure("cache-reads", CLUSTER_PORT, [])
        cluster.start()
        cluster.start_sidecar(PORT, "--timeout", "30s")
        password = urlsplit(cluster.run("namespace", "create", "pages", "--size", "1GiB").strip()).password or ""
        rate(password, "set", 4 * KEYS, 64)
        for depth in (1, 16):
            ratios = [ratio(cluster, password, depth, number % 2 == 0) for number in range(options.rounds)]
            low, median, high = statistics.quantiles(ratios, n=4)
            print(f"pipelined {depth} deep: ratio {median:.2f}, quartiles {low:.2f} and {high:.2f}", flush=True)
            has_passed &= median >= RATIO_MIN
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
