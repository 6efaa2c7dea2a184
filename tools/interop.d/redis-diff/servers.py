"""Starts Valkey and a Tandem cluster with a sidecar, each on a Unix socket."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from keyspaces import Keyspace, Kind
from launcher import IN_MEMORY, Cluster
from resp import Command, Connection
from upgrades import RollingUpgrade


@dataclass(frozen=True)
class Servers:
    # The sockets of Valkey and of the sidecar.
    paths: tuple[Path, Path]
    # The command that logs in to the namespace, and to a user of Valkey with the same password.
    login: Command | None


def add_user(valkey: Path, keyspace: Keyspace) -> None:
    user, password = keyspace.user.encode(), keyspace.password.encode()
    with closing(Connection(valkey)) as connection:
        connection.ask(b"ACL", b"SETUSER", user, b"on", b">" + password, b"~*", b"&*", b"+@all")


@contextmanager
def servers(build: Path, upgrade: RollingUpgrade | None, kind: Kind) -> Iterator[Servers]:
    with Cluster(build / "tandem") as cluster:
        settings = [IN_MEMORY, "cluster.key_sets=4", "limits.inline_bytes_max=1024"]
        if upgrade:
            upgrade.prepare(cluster)
            settings.pop()
        cluster.configure("redis-diff", 14800, settings)
        cluster.start()
        if upgrade:
            cluster.enter_context(upgrade.run(cluster, build))
        valkey = cluster.folder / "valkey.sock"
        sidecar = cluster.folder / "sidecar.sock"
        command = ["valkey-server", "--port", "0", "--unixsocket", str(valkey), "--save", ""]
        # Valkey notices the timeout of a blocking command only `hz` times per second.
        cluster.serve("valkey", valkey, [*command, "--databases", "16", "--hz", "200"])
        cluster.start_sidecar(sidecar, *kind.sidecar_flags(), "--timeout", "30s")
        keyspace = Keyspace.create(cluster, kind)
        if keyspace.password:
            add_user(valkey, keyspace)
        yield Servers((valkey, sidecar), keyspace.login())
