"""Counts the serial round trips of a BullMQ job, from the time that a delay adds to it."""

import argparse
import re
import subprocess
import sys
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import installer
import keyspaces
import stores
from keyspaces import Keyspace, Kind
from launcher import Cluster, until
from link import FAR, DelayedLink
from namespaces import Namespace, enter_private_network, ip

ROUND_TRIP_SECONDS = 0.06
SIDECAR_PORTS = (6380, 6381, 6382)
SERVERS = (1, 2, 3)
METRICS_PORT = 9700
# If the keys span key sets, for a job of a stream.
CROSS_SHARD_ROUND_TRIPS_MAX = 8


class RoundTrips(NamedTuple):
    # From adding a job to an idle queue until its completion, with a concurrency of 1.
    lone: float
    # For each job of one producer that adds jobs one after the other, with a concurrency of 20.
    stream: float

    def __str__(self) -> str:
        return f"{self.lone:.1f} round trips for a lone job, {self.stream:.1f} for each job of a stream"


def start_tandem(cluster: Cluster, store: Namespace) -> None:
    cluster.configure("round-trips", 4700, [f'metrics.listen="{FAR}:{METRICS_PORT}"'])
    config = cluster.folder / "cluster.toml"
    config.write_text(config.read_text().replace("127.0.0.1", FAR))
    cluster.spawn("meta", [*store.enter, cluster.binary, "--role", "meta"])
    cluster.callback(cluster.run, "--timeout", "60s", "admin", "stop-cluster", "--accept-loss")
    cluster.until_ready()
    for port in SIDECAR_PORTS:
        cluster.start_sidecar(port, "--timeout", "60s", name=f"sidecar-{port}")


def start_valkey(cluster: Cluster, store: Namespace) -> None:
    options = ["--bind", FAR, "--protected-mode", "no", "--save", ""]
    cluster.spawn("valkey", [*store.enter, "valkey-server", *options])
    log = cluster.folder / "valkey.log"
    until("Valkey", 60, lambda: "Ready to accept" in log.read_text())


def conflicts() -> int:
    """The commits of all servers whose conditions have failed."""
    total = 0
    for server in SERVERS:
        connection = HTTPConnection(FAR, METRICS_PORT + server, timeout=60)
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
        counts = re.findall(r'(?m)^tandem_answers_total\{.*outcome="mismatch".*\} (\d+)$', metrics)
        if not counts:
            raise RuntimeError(f"server {server} reports no answers")
        total += sum(map(int, counts))
    return total


def count(link: DelayedLink, measure: Callable[[], str]) -> RoundTrips:
    seconds = []
    for delay in (ROUND_TRIP_SECONDS, 0):
        link.round_trip_seconds = delay
        seconds.append([float(word) for word in measure().split()])
    return RoundTrips(*((slow - fast) / ROUND_TRIP_SECONDS for slow, fast in zip(*seconds, strict=True)))


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop round-trips", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where BullMQ goes")
    parser.add_argument("--databases", type=int, nargs="+", help="0, and in the shared keyspace also 1")
    keyspaces.add_option(parser)
    options = parser.parse_args()
    keyspaces.choose(parser, options, Kind.NAMESPACE)
    kind: Kind = options.keyspace
    stores.stop_on_sigterm()
    sources = Path(__file__).with_name("apps")
    try:
        installer.install("npm", "bullmq@6 ioredis@6", options.packages, sources)
    except installer.Unavailable as error:
        print(f"skipped: {error}")
        return 3
    enter_private_network()
    ip("link set lo up")
    with Cluster(options.build / "tandem") as cluster:
        store = Namespace(cluster, "network")
        link = DelayedLink.to(store)
        start_valkey(cluster, store)
        start_tandem(cluster, store)
        keyspace = Keyspace.create(cluster, kind)

        def count_at(urls: list[str]) -> RoundTrips:
            command = ["node", str(options.packages / "measure.mjs"), *urls]
            return count(link, lambda: subprocess.check_output(command, text=True, timeout=600))

        valkey = count_at([f"redis://{FAR}:6379"] * len(SIDECAR_PORTS))
        print(f"Valkey: {valkey}", flush=True)
        failures = 0
        for database in options.databases or kind.databases()[::-1]:
            before = conflicts()
            tandem = count_at([keyspace.url(port, database) for port in SIDECAR_PORTS])
            conflicted = conflicts() - before
            if kind.spans_key_sets(database):
                has_passed = round(tandem.stream) <= CROSS_SHARD_ROUND_TRIPS_MAX
            else:
                pairs = zip(tandem, valkey, strict=True)
                has_passed = not conflicted and all(round(ours - theirs) <= 1 for ours, theirs in pairs)
            failures += not has_passed
            verdict = "passed" if has_passed else "FAILED"
            print(f"Tandem, {kind.title(database)}: {tandem}, {conflicted} conflicts: {verdict}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
