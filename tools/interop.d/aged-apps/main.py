"""Runs the chosen scenarios on a store, and prints the verdict and the duration of each."""

import argparse
import shutil
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from threading import Event

import keyspaces
import stores
import upgrades
from deployment import Deployment, Failure, check
from installer import Unavailable, install
from keyspaces import Keyspace, Kind
from libraries import LIBRARIES
from scenarios import QUICK, QUICK_DATABASES, SCENARIOS, Run

SOURCES = Path(__file__).resolve().parent / "apps"


@contextmanager
def supervised(store: stores.Store, kills: list[int] | None) -> Iterator[None]:
    """Kills the servers in turn and adds to `kills`. Without `kills`, checks that none restarts."""
    if kills is None:
        before = store.servers()
        yield
        check(store.servers() == before, "a server has restarted")
        return
    ended = Event()

    def kill_in_turn() -> None:
        assert store.kill
        while not ended.wait(stores.KILL_INTERVAL_SECONDS):
            store.kill(len(kills))
            kills.append(len(kills))

    with ThreadPoolExecutor() as pool:
        killer = pool.submit(kill_in_turn)
        try:
            yield
        finally:
            ended.set()
            killer.result()


def play(scenario: str, run: Run, store: stores.Store, kills: list[int] | None) -> tuple[bool, str]:
    """Returns whether the scenario has passed, and the report."""
    failure, started_at, kills_before = None, time.monotonic(), len(kills or [])
    try:
        with supervised(store, kills), run.app:
            SCENARIOS[scenario].play(run)
    except (Failure, OSError) as error:
        failure = error
    details = [f"{verb} {took:.1f} s" for verb, took in run.app.seconds.items() if verb != "counts"]
    details += [run.note] if run.note else []
    details += [] if kills is None else [f"{len(kills) - kills_before} servers killed"]
    report = f"in {time.monotonic() - started_at:.1f} s ({', '.join(details)})"
    if failure is None:
        return True, f"passed {report}"
    for log in store.folder.glob("*.log") if store.folder else []:
        shutil.copy(log, run.app.log.parent)
    return False, f"FAILED {report}\n    {failure}\n    logs: {run.app.log.parent}"


def flush(keyspace: Keyspace, ports: list[int], patience: float) -> None:
    """First waits for the commands of the previous scenario, which outlast their killed clients."""
    deadline = time.monotonic() + patience
    while not all(b"connected_clients:1\r\n" in stores.ask(b"INFO clients", port, keyspace) for port in ports):
        if time.monotonic() > deadline:
            raise RuntimeError("clients of the previous scenario are still connected")
        time.sleep(0.1)
    if (reply := stores.ask(b"FLUSHALL", ports[0], keyspace)) != b"+OK\r\n":
        raise RuntimeError(f"FLUSHALL failed: {reply!r}")


def parse_options() -> tuple[argparse.Namespace, dict[tuple[str, str], int]]:
    """Returns the options, and the size for each chosen library and scenario."""
    parser = argparse.ArgumentParser(prog="tools/interop aged-apps", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where libraries and logs go")
    parser.add_argument("--against", choices=["tandem", "valkey"], default="tandem")
    parser.add_argument("--databases", type=int, nargs="+", help="0; in the shared keyspace also 1, or one of them with --quick")
    keyspaces.add_option(parser)
    parser.add_argument("--sidecars", type=int, choices=range(1, 4), default=2)
    parser.add_argument("--scale", type=float, default=1)
    parser.add_argument("--sample", type=int, metavar="JOBS")
    parser.add_argument("--patience", type=float, default=120, metavar="SECONDS")
    for flag in ("--kill", "--quick", "--list"):
        parser.add_argument(flag, action="store_true")
    upgrades.add_options(parser)
    parser.add_argument("names", nargs="*", metavar="LIBRARY|SCENARIO")
    options = parser.parse_intermixed_args()
    keyspaces.choose(parser, options, Kind.NAMESPACE)
    names = set(options.names)
    if unknown := names - {*LIBRARIES, *SCENARIOS}:
        parser.error(f"unknown name {min(unknown)}; choose from {', '.join([*LIBRARIES, *SCENARIOS])}")
    if options.kill and options.against == "valkey":
        parser.error("Valkey has no failover, so --kill applies only to Tandem")
    if options.old and (options.kill or options.against == "valkey"):
        parser.error("--from cannot be combined with --kill or --against valkey")
    if min(options.scale, options.patience, 1 if options.sample is None else options.sample) <= 0:
        parser.error("--scale, --patience and --sample must be positive")
    everything = {
        (library, name): scenario.size
        for (library, features), (name, scenario) in product(LIBRARIES.items(), SCENARIOS.items())
        if name in features.scenarios.split()
    }
    libraries, scenarios = names & set(LIBRARIES) or LIBRARIES, names & set(SCENARIOS) or SCENARIOS
    sizes = {
        (library, scenario): max(round(size * options.scale), 2)
        for (library, scenario), size in (QUICK if options.quick else everything).items()
        if library in libraries and scenario in scenarios
    }
    if idle := names - {name for pair in sizes for name in pair}:
        parser.error(f"this selection runs nothing for {min(idle)}: see --list")
    return options, sizes


def databases(options: argparse.Namespace, pair: tuple[str, str]) -> list[int]:
    kind: Kind = options.keyspace
    is_reduced = options.quick and kind is Kind.SHARED
    return options.databases or (QUICK_DATABASES.get(pair, [0]) if is_reduced else kind.databases())


def main() -> int:
    options, sizes = parse_options()
    titles = {pair: f"{' '.join(pair)}, {size:,} {SCENARIOS[pair[1]].unit}" for pair, size in sizes.items()}
    if options.list:
        print("\n".join(titles.values()))
        return 0
    stores.stop_on_sigterm()
    packages, is_tandem = options.packages.resolve(), options.against == "tandem"
    try:
        if not is_tandem and not shutil.which("valkey-server"):
            raise Unavailable("valkey-server is missing: run .ci/install valkey")
        environments = {
            name: install(library.registry, library.packages, packages / name, SOURCES)
            for name, library in LIBRARIES.items() if any(name in pair for pair in sizes)
        }
    except Unavailable as error:
        print(f"skipped: {error}")
        return 3
    verdicts: list[bool] = []
    kills: list[int] | None = [] if options.kill else None
    upgrade = upgrades.RollingUpgrade.of(options)
    kind: Kind = options.keyspace
    with stores.tandem(options.build, upgrade=upgrade, kind=kind) if is_tandem else stores.valkey() as store:
        ports = [store.port()]
        ports += [store.add_sidecar() for _ in range(1, options.sidecars)] if store.add_sidecar else []
        for (name, scenario), database in ((pair, it) for pair in sizes for it in databases(options, pair)):
            flush(store.keyspace, ports, options.patience)
            folder = packages / "logs" / f"{options.against}-{kind}-{name}-{scenario}-{database}"
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            urls = [store.keyspace.url(port, database) for port in ports]
            app = Deployment(LIBRARIES[name], packages / name, environments[name], urls, folder, options.patience)
            run = Run(app, store.keyspace, sizes[name, scenario], options.sample)
            has_passed, report = play(scenario, run, store, kills)
            verdicts.append(has_passed)
            print(f"{titles[name, scenario]}, {kind.title(database)}: {report}", flush=True)
    print(f"{sum(verdicts)} of {len(verdicts)} scenarios passed")
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
