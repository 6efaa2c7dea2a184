"""The option --keyspace: runs a test in the shared keyspace, in a namespace, or in a sharded one.

A namespace has the default options, and its sidecars get no `--resp-*` option. Other stores, such as
Valkey, are accessed like the shared keyspace.
"""

import argparse
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from urllib.parse import urlsplit

from launcher import Cluster
from resp import Command, Connection

NAMESPACE = "shop"


class Kind(Enum):
    SHARED = "shared"
    NAMESPACE = "namespace"
    SHARDED = "sharded"

    def __str__(self) -> str:
        return self.value

    def sidecar_flags(self) -> list[str]:
        """The tests use FLUSHALL, which a namespace allows by default."""
        return ["--resp-flush"] if self is Kind.SHARED else []

    def creation_flags(self) -> list[str]:
        return ["--sharded"] if self is Kind.SHARDED else []

    def databases(self) -> list[int]:
        """One database of each layout. In a namespace, all have the same."""
        return [0, 1] if self is Kind.SHARED else [0]

    def spans_key_sets(self, database: int) -> bool:
        return self is Kind.SHARDED or (self is Kind.SHARED and database == 0)

    def title(self, database: int) -> str:
        suffixes = {Kind.SHARED: "", Kind.NAMESPACE: " of a namespace", Kind.SHARDED: " of a sharded namespace"}
        return f"database {database}{suffixes[self]}"


@dataclass(frozen=True)
class Keyspace:
    kind: Kind = Kind.SHARED
    user: str = "default"
    password: str = ""

    @classmethod
    def create(cls, cluster: Cluster, kind: Kind) -> "Keyspace":
        if kind is Kind.SHARED:
            return cls()
        url = urlsplit(cluster.run("namespace", "create", NAMESPACE, *kind.creation_flags()).strip())
        assert url.username and url.password
        return cls(kind, url.username, url.password)

    def url(self, port: int, database: int) -> str:
        credentials = f"{self.user}:{self.password}@" if self.password else ""
        return f"redis://{credentials}127.0.0.1:{port}/{database}"

    def login(self) -> Command | None:
        return [b"AUTH", self.user.encode(), self.password.encode()] if self.password else None

    def benchmark_flags(self) -> list[str]:
        """The login of redis-benchmark."""
        return ["--user", self.user, "-a", self.password] if self.password else []

    def connect(self, to: Path | int, timeout: float = 60) -> Connection:
        connection = Connection(to, timeout)
        if (login := self.login()) and (reply := connection.ask(*login)) != b"+OK":
            connection.close()
            raise RuntimeError(f"AUTH has failed: {reply!r}")
        return connection


SHARED = Keyspace()


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--keyspace",
        type=Kind,
        choices=list(Kind),
        help="the shared keyspace, a namespace in one key set, or a sharded namespace",
    )


def choose(parser: argparse.ArgumentParser, options: argparse.Namespace, default: Kind) -> None:
    """Completes `options.keyspace`.

    Without --keyspace, --databases names databases of the shared keyspace, where they differ in layout.
    """
    given = vars(options)
    if given.get("old") or given.get("against", "tandem") != "tandem":
        if options.keyspace not in (None, Kind.SHARED):
            parser.error("a namespace needs Tandem, with the current version on all servers")
        options.keyspace = Kind.SHARED
    options.keyspace = options.keyspace or (Kind.SHARED if given.get("databases") else default)
