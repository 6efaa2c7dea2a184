"""Migrates running Redis servers to Tandem, and checks the result of each scenario."""

import argparse
import sys
import time
from collections.abc import Callable
from pathlib import Path

import faults
import guide
import integrity
import queues
import sources
import speed
import stores
import tenants
import workload
from installer import Unavailable

from migration import Migration

SCENARIOS: dict[str, list[Callable[[Migration], None]]] = {
    "guide": [guide.run],
    "faults": faults.SCENARIOS,
    "integrity": integrity.SCENARIOS,
    "sources": sources.SCENARIOS,
    "commands": [workload.random_commands],
    "namespaces": [tenants.two_servers_migrate_at_once],
    "queues": [queues.run],
    "speed": [speed.run],
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-migrate", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, help="where applications go")
    parser.add_argument("--server", default="valkey-server", metavar="PROGRAM")
    parser.add_argument("--commands", type=int, default=50_000)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first batch of commands")
    parser.add_argument("--keys", type=int, default=100_000, help="the other keys of `queues`")
    parser.add_argument("--faults", action="store_true")
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=f"of {', '.join(SCENARIOS)}")
    options = parser.parse_args()
    if unknown := set(options.names) - set(SCENARIOS):
        parser.error(f"unknown scenario {min(unknown)}; choose from {', '.join(SCENARIOS)}")
    stores.stop_on_sigterm()
    with stores.tandem(options.build) as store:
        for name in options.names or ["guide", "faults", "integrity", "sources", "commands", "namespaces"]:
            for scenario in SCENARIOS[name]:
                started = time.monotonic()
                try:
                    with Migration(store, options) as migration:
                        scenario(migration)
                except Unavailable as error:
                    print(f"skipped: {error}")
                    return 3
                print(f"{name}, {scenario.__name__}: passed in {time.monotonic() - started:.0f} s", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
