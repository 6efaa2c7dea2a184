"""Measures commands on small and large collections, for Tandem and for Valkey."""

import argparse
import csv
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import keyspaces
import stores

# The arguments that add one element. redis-benchmark replaces `#` by 12 random digits.
ELEMENTS = {"lpush": "item:#", "hset": "field:# value:#", "zadd": "# member:#", "xadd": "* f item:#"}
LENGTHS = {"lpush": "LLEN", "hset": "HLEN", "zadd": "ZCARD", "xadd": "XLEN"}
SMALL_KEYS = 5_000
CONNECTIONS = 50
ELEMENTS_PER_ROUND_TRIP = 500
REPLICAS = 2


def total(store: stores.Store, file: str, name: str) -> int:
    """The sum of a field in /proc over the servers."""
    texts = (Path(f"/proc/{pid}/{file}").read_text() for pid in store.servers())
    return sum(int(re.findall(rf"(?m)^{name}:\s*(\d+)", text)[0]) for text in texts)


def fill(store: stores.Store, command: str, count: int) -> None:
    """Adds distinct elements, in ascending order, to the key `large`."""
    with closing(store.keyspace.connect(stores.PORT, 120)) as connection:
        for first in range(0, count, ELEMENTS_PER_ROUND_TRIP):
            numbers = range(first, min(count, first + ELEMENTS_PER_ROUND_TRIP))
            elements = [ELEMENTS[command].replace("#", f"{it:012}") for it in numbers]
            lines = elements if command == "xadd" else [" ".join(elements)]
            connection.socket.sendall("".join(f"{command} large {it}\r\n" for it in lines).encode())
            for _ in range(len(lines) * (2 if command == "xadd" else 1)):
                if (reply := connection.file.readline())[:1] in b"-":
                    raise RuntimeError(f"{command} has failed: {reply!r}")
    length = stores.ask(f"{LENGTHS[command]} large".encode(), keyspace=store.keyspace)
    if length != b":%d\r\n" % count:
        raise RuntimeError(f"the collection has {length!r} elements instead of {count}")


def measure(store: stores.Store, command: str, key: str, numbers: int, requests: int) -> list[float]:
    """Returns the commands per second, and the bytes written per command and replica."""
    words = f"{command} {key} {ELEMENTS[command]}".replace("#", "__rand_int__").split()
    options = f"-p {stores.PORT} -c {CONNECTIONS} -n {requests} -r {numbers} --csv".split()
    options += store.keyspace.benchmark_flags()
    before = total(store, "io", "write_bytes")
    output = subprocess.check_output(["redis-benchmark", *options, *words], text=True)
    written = total(store, "io", "write_bytes") - before
    return [float(list(csv.reader(output.splitlines()))[-1][1]), written / requests / REPLICAS]


@contextmanager
def start(name: str, options: argparse.Namespace, engine: str) -> Iterator[stores.Store]:
    with stores.valkey() if name == "valkey" else stores.tandem(options.build, engine, kind=options.keyspace) as store:
        yield store


def figures(name: str, command: str, options: argparse.Namespace) -> list[float]:
    with start(name, options, "durable") as store:
        small = measure(store, command, "small:#", SMALL_KEYS, options.requests)
        fill(store, command, options.elements)
        # Half of the commands on a hash or a sorted set name an existing element.
        large = measure(store, command, "large", 2 * options.elements, options.requests)
    with start(name, options, "memory") as store:
        before = total(store, "status", "RssAnon")
        fill(store, command, options.elements)
        memory = (total(store, "status", "RssAnon") - before) * 1024 / options.elements / REPLICAS
    return [small[0], large[0], small[1], large[1], memory]


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-bench", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--elements", type=int, default=1_000_000, help="of the large collection")
    parser.add_argument("--requests", type=int, default=50_000, help="of each measurement")
    parser.add_argument("commands", nargs="*", metavar="COMMAND", default=list(ELEMENTS))
    keyspaces.add_option(parser)
    options = parser.parse_args()
    keyspaces.choose(parser, options, keyspaces.Kind.NAMESPACE)
    if unknown := set(options.commands) - set(ELEMENTS):
        parser.error(f"unknown command {min(unknown)}; choose from {', '.join(ELEMENTS)}")
    stores.stop_on_sigterm()
    labels = ["per second, small", "per second, large", "disk bytes, small", "disk bytes, large"]
    print(f"Tandem uses {options.keyspace.title(0)}.")
    print(f"{'':32}{'Tandem':>10}{'Valkey':>10}{'ratio':>8}")
    for command in options.commands:
        both = (figures(name, command, options) for name in ("tandem", "valkey"))
        for label, one, other in zip([*labels, "memory per element"], *both, strict=True):
            row = f"{command.upper()} {label}"
            print(f"{row:32}{one:10.0f}{other:10.0f}{one / max(other, 1):8.2f}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
