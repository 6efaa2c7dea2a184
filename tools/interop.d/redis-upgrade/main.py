"""Compares the current build with an older one."""

import argparse
import sys
from pathlib import Path

import older_clients
import stores
import throughput
import upgrade


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-upgrade", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--from", dest="old", type=Path, required=True, help="the older binaries")
    parser.add_argument("--clients", action="store_true")
    parser.add_argument("--throughput", action="store_true")
    parser.add_argument("--rounds", type=int, default=5, help="of --throughput")
    options = parser.parse_args()
    if not (options.old / "tandem").is_file():
        parser.error(f"{options.old} is not a directory that contains `tandem`")
    stores.stop_on_sigterm()
    if options.throughput:
        throughput.compare(options.old, options.build, options.rounds)
    elif options.clients:
        older_clients.run(options.old, options.build)
    else:
        upgrade.run(options.old, options.build)
    return 0


if __name__ == "__main__":
    sys.exit(main())
