"""Runs generated batches on Valkey and on the sidecar, and compares replies and final state."""

import argparse
import os
import signal
import sys
import time
from pathlib import Path

import keyspaces
import upgrades
from generate import Generator
from groups import Clients, Findings, run_group
from replies import show
from resp import Connection
from servers import Servers, servers

# Enough to send every command.
DEFAULT_COMMANDS = 30_000
# The sidecar's commands whose replies describe the server, are random, or are documented to differ.
NOT_COMPARED = b"COMMAND DELEX FUNCTION INFO MODULE MONITOR OBJECT QUIT RANDOMKEY TIME WAIT".split()
# Payloads and snapshots have other encodings. `tools/interop redis-export` compares their contents.
NOT_COMPARED += b"DUMP PSYNC REPLCONF RESTORE SYNC".split()
# Their replies depend on the server's persistence. `tools/interop probes` has them.
NOT_COMPARED += b"BGREWRITEAOF BGSAVE LASTSAVE SAVE WAITAOF".split()
# These run after each group, and are not counted.
NOT_GENERATED = [b"FLUSHALL", b"FLUSHDB"]
PAGE_VARIABLE = "TANDEM_PAGE_ENTRIES"
STAGING_VARIABLE = "TANDEM_STAGED_OPERATIONS"
PRODUCTION_PAGE_ENTRIES = 32
FAILURES_SHOWN_MAX = 20
PROGRESS_COMMANDS = 100_000


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/interop redis-diff", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--commands", type=int, default=DEFAULT_COMMANDS, help="at least this many")
    size.add_argument("--batches", type=int, help="a batch has about 15 commands")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first batch")
    parser.add_argument("--concurrency", type=int, default=64, help="the batches in a group")
    parser.add_argument("--page-entries", type=int, default=4, help="32 in production")
    parser.add_argument(
        "--staged-above",
        type=int,
        default=6,
        help="stage the commits that the sidecar evaluates if they have more conditions and steps",
    )
    keyspaces.add_option(parser)
    upgrades.add_options(parser)
    options = parser.parse_args()
    keyspaces.choose(parser, options, keyspaces.Kind.SHARED)
    if not 1 <= options.concurrency <= 100:
        parser.error("--concurrency must be 1 to 100, so that one SCAN returns the keys of a group")
    has_hooks = PAGE_VARIABLE.encode() in (options.build / "tandem").read_bytes()
    if options.page_entries != PRODUCTION_PAGE_ENTRIES and not has_hooks:
        parser.error("small pages need a build with the feature `hooks`; add --page-entries 32")
    return options


def run_groups(running: Servers, options: argparse.Namespace) -> Findings:
    findings = Findings()
    clients = [Clients(running) for _ in range(options.concurrency)]
    while True:
        commands, shown = findings.commands.total(), len(findings.differences)
        if options.batches is None:
            # Differences end their batches, so many of them could prevent any progress.
            is_done = commands >= options.commands or findings.batches >= options.commands
            count = 0 if is_done else len(clients)
        else:
            count = min(len(clients), options.batches - findings.batches)
        if count <= 0:
            return findings
        first = options.seed + findings.batches
        run_group(range(first, first + count), clients, int(time.time()), findings)
        for difference in findings.differences[shown:FAILURES_SHOWN_MAX]:
            print(difference, flush=True)
        if findings.commands.total() // PROGRESS_COMMANDS > commands // PROGRESS_COMMANDS:
            print(f"{findings.commands.total()} commands so far", flush=True)


def supported_commands(sidecar: Path) -> set[bytes]:
    connection = Connection(sidecar)
    connection.send([[b"COMMAND", b"LIST"]])
    _, names = connection.read()
    connection.close()
    return {name.upper() for _, name in names}


def main() -> int:
    options = parse_options()
    os.environ[PAGE_VARIABLE] = str(options.page_entries)
    os.environ[STAGING_VARIABLE] = str(options.staged_above)
    # An exception stops the servers, which the default action would leave running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with servers(options.build.resolve(), upgrades.RollingUpgrade.of(options), options.keyspace) as running:
        supported, started_at = supported_commands(running.paths[1]), time.monotonic()
        findings = run_groups(running, options)
        seconds = time.monotonic() - started_at
    if options.batches == 1 and findings.differences:
        steps = Generator(options.seed).batch(int(time.time()))
        print(*(f"{it.client}: {show(command)}" for it in steps for command in it.commands), sep="\n")
    commands = findings.commands.total()
    untested = supported - {*findings.commands, *NOT_COMPARED, *NOT_GENERATED}
    is_incomplete = commands >= DEFAULT_COMMANDS and bool(untested)
    if is_incomplete:
        print(f"no batch has tested these commands: {b' '.join(sorted(untested)).decode()}")
    for name, count in findings.documented.items():
        print(f"documented difference in {count} batches: {name}")
    print(
        f"{findings.batches} batches, {commands} commands ({commands / seconds:.0f} per second), "
        f"{len(findings.differences)} undocumented differences"
    )
    return 1 if findings.differences or is_incomplete or not commands else 0


if __name__ == "__main__":
    sys.exit(main())
