"""Compares job queues, collections and pipelines on Tandem, on two setups of Valkey, and on Kvrocks."""

import argparse
import re
import sys
from pathlib import Path
from statistics import median

import keyspaces
import peers
import stores
from commands import CommandLoad, command_loads
from installer import Unavailable
from launcher import Cluster
from link import FAR, DelayedLink
from namespaces import enter_private_network, ip
from peers import Target
from queues import BULLMQ, CELERY, RQ, SIDEKIQ, QueueLoad

# Each library, and its numbers of producers.
QUEUES = [(BULLMQ, [1, 16, 0]), (SIDEKIQ, [1, 10]), (CELERY, [1]), (RQ, [1])]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/bench queues", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where the libraries go")
    parser.add_argument("--sidecars", type=int, choices=range(1, 5), default=1)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--jobs", type=int, default=2_000)
    parser.add_argument("--seconds", type=int, default=2, help="of each measurement of a command")
    parser.add_argument(
        "--delay",
        type=float,
        default=0,
        metavar="MILLISECONDS",
        help="adds this round-trip time to every link between hosts, and compares only queues, with the fair Valkey",
    )
    parser.add_argument("--only", default="", metavar="REGEX", help="selects rows, such as 'bullmq|zadd'")
    keyspaces.add_option(parser)
    options = parser.parse_args()
    keyspaces.choose(parser, options, keyspaces.Kind.NAMESPACE)
    if min(options.rounds, options.jobs - 1, options.seconds) < 1:
        parser.error("it needs at least one round, one second and two jobs")
    if not 0 <= options.delay <= 20:
        parser.error("--delay must be between 0 and 20")
    return options


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def compare(load: QueueLoad | CommandLoad, ours: list[Target], others: list[Target], rounds: int) -> None:
    """Prints the median rates of Tandem, and the medians of its ratios within a round."""
    targets = [target for target in ours + others if load.runs_on(target)]
    rates: dict[str, list[float]] = {target.name: [] for target in targets}
    for number in range(rounds):
        for target in targets[:: -1 if number % 2 else 1]:
            rates[target.name].append(load.measure(target))

    def ratio(own: Target, other: Target) -> str:
        return f"{median(a / b for a, b in zip(rates[own.name], rates[other.name], strict=True)):.2f}"

    cells = [", ".join(f"{median(rates[own.name]):.0f}" for own in ours)]
    cells += [", ".join(ratio(own, other) for own in ours) if other in targets else "" for other in others]
    print_row(load, *cells, f"{max(max(all) / min(all) for all in rates.values()):.1f}")


def main() -> int:
    options = parse_options()
    stores.stop_on_sigterm()
    queues = [QueueLoad(it, count, options.jobs, options.packages) for it, counts in QUEUES for count in counts]
    commands = [] if options.delay else command_loads(options.seconds)
    loads = [it for it in [*queues, *commands] if re.search(options.only, str(it), re.I)]
    if not loads:
        print(f"no row matches {options.only!r}", file=sys.stderr)
        return 2
    try:
        for load in (it for it in queues if it in loads):
            load.library.install(options.packages)
    except Unavailable as error:
        print(f"skipped: {error}")
        return 3
    hosts, address = options.sidecars, peers.LOOPBACK
    if options.delay:
        enter_private_network()
        ip("link set lo up")
        DelayedLink.loopback().round_trip_seconds, address = options.delay / 1000, FAR
    with Cluster(options.build / "tandem") as cluster:
        ours = peers.start_tandem(cluster, hosts, address, options.keyspace)
        others = [peers.start_fair_peer(cluster, hosts, address)]
        if not options.delay:
            others += [peers.start_plain_peer(cluster, hosts), *peers.start_kvrocks(cluster, hosts)]
        names = ", then ".join(own.name for own in ours)
        print(f"Sidecars: {hosts}. Rounds: {options.rounds}. Each cell has {names}.")
        print("The spread is the largest factor between two rounds of one store.\n")
        print_row("Load", "Per second", *(f"Ratio to {other.name}" for other in others), "Spread")
        print_row(*["---"] * (len(others) + 3))
        for load in loads:
            compare(load, ours, others, options.rounds)
    return 0


if __name__ == "__main__":
    sys.exit(main())
