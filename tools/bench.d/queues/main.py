"""Compares job queues, collections, pipelines and bulk operations on Tandem, on two setups of Valkey, and on Kvrocks."""

import argparse
import re
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import keyspaces
import peers
import stores
from bulk import BulkCommands, BulkJobs, bulk_loads
from commands import CommandLoad, command_loads
from installer import Unavailable
from launcher import Cluster
from link import FAR, DelayedLink
from namespaces import enter_private_network, ip
from peers import Measurement, Target
from queues import BULLMQ, CELERY, RQ, SIDEKIQ, QueueLoad

Load = QueueLoad | CommandLoad | BulkCommands | BulkJobs
# Each library, and its numbers of producers.
QUEUES = [(BULLMQ, [1, 16, 0]), (SIDEKIQ, [1, 10]), (CELERY, [1]), (RQ, [1])]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/bench queues", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--also", type=Path, metavar="DIRECTORY", help="another build, for the same rounds")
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
    parser.add_argument("--no-latency", action="store_true", help="omits the runs at half of the peak rate")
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


def rounded(value: float) -> str:
    """Two significant digits."""
    return f"{float(f'{value:.2g}'):,.10g}"


def compare(load: Load, ours: list[Target], others: list[Target], options: argparse.Namespace) -> None:
    """Prints medians: of Tandem's rates, of its ratios within a round, and of the CPU times."""
    targets = [target for target in ours + others if load.runs_on(target)]
    rounds: dict[str, list[Measurement]] = {target.name: [] for target in targets}
    for number in range(options.rounds):
        for target in targets[:: -1 if number % 2 else 1]:
            rounds[target.name].append(load.measure(target))
    rates = {name: [it.per_second for it in measurements] for name, measurements in rounds.items()}

    def ratio(own: Target, other: Target) -> str:
        return f"{median(a / b for a, b in zip(rates[own.name], rates[other.name], strict=True)):.2f}"

    def cpu(target: Target) -> str:
        store, proxy = (median(it) * 1e6 for it in zip(*(it.cpu for it in rounds[target.name]), strict=True))
        # valkey-benchmark does not use the proxy.
        return rounded(store) + (f" + {rounded(proxy)}" if proxy > store / 100 else "")

    def p99(target: Target) -> str:
        seconds = None if options.no_latency else load.p99_seconds(target, median(rates[target.name]) / 2)
        return "" if seconds is None else rounded(seconds * 1000)

    cells = [" / ".join(rounded(median(rates[own.name])) for own in ours)]
    cells += [" / ".join(ratio(own, other) for own in ours) if other in targets else "" for other in others]
    cells += [" / ".join(map(cpu, ours)), *(cpu(other) if other in targets else "" for other in others)]
    cells += [" / ".join(filter(None, map(p99, ours))), p99(others[0])]
    print_row(load, *cells, f"{max(max(all) / min(all) for all in rates.values()):.1f}")


def main() -> int:
    options = parse_options()
    stores.stop_on_sigterm()
    queues = [
        QueueLoad(library, count, max(round(options.jobs * library.share), 2), options.packages)
        for library, counts in QUEUES
        for count in counts
    ]
    commands = [] if options.delay else [*command_loads(options.seconds), *bulk_loads(options.packages)]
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
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(options.build / "tandem"))
        ours = peers.start_tandem(cluster, hosts, address, options.keyspace)
        if options.also:
            second = stack.enter_context(Cluster(options.also / "tandem"))
            ours += peers.start_tandem(second, hosts, address, options.keyspace, peers.BUILD_PORT_OFFSET)
        others = [peers.start_fair_peer(cluster, hosts, address)]
        if not options.delay:
            others += [peers.start_plain_peer(cluster, hosts), *peers.start_kvrocks(cluster, hosts)]
        names = ", then ".join(own.name for own in ours)
        print(f"Sidecars: {hosts}. Rounds: {options.rounds}. Each cell has {names}.")
        print("CPU is the time of a store's processes for each operation, in µs; after a +, that of the proxy for WAIT.")
        print("p99 is the latency in ms, in one run at half of the store's own peak rate.")
        print("The spread is the largest factor between two rounds of one store.\n")
        header = ["Load", "Per second", *(f"Ratio to {other.name}" for other in others)]
        header += ["CPU", *(f"CPU of {other.name}" for other in others), "p99", f"p99 of {others[0].name}", "Spread"]
        print_row(*header)
        print_row(*["---"] * len(header))
        for load in loads:
            compare(load, ours, others, options)
    return 0


if __name__ == "__main__":
    sys.exit(main())
