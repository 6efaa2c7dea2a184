"""Starts Valkey and a Tandem cluster with a sidecar, each on a Unix socket."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from launcher import IN_MEMORY, Cluster
from resp import Command, Connection
from upgrades import RollingUpgrade


@dataclass(frozen=True)
class Servers:
    # The sockets of Valkey and of the sidecar.
    paths: tuple[Path, Path]
    # The command that logs in to the namespace, and to a user of Valkey with the same password.
    login: Command | None


def create_namespace(cluster: Cluster, valkey: Path, is_sharded: bool) -> Command:
    url = urlsplit(cluster.run("namespace", "create", "shop", *["--sharded"] * is_sharded).strip())
    password = (url.password or "").encode()
    with closing(Connection(valkey)) as connection:
        connection.ask(b"ACL", b"SETUSER", b"shop", b"on", b">" + password, b"~*", b"&*", b"+@all")
    return [b"AUTH", b"shop", password]


@contextmanager
def servers(build: Path, upgrade: RollingUpgrade | None, keyspace: str) -> Iterator[Servers]:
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
        is_shared = keyspace == "shared"
        cluster.start_sidecar(sidecar, *["--resp-flush"] * is_shared, "--timeout", "30s")
        login = None if is_shared else create_namespace(cluster, valkey, keyspace == "sharded")
        yield Servers((valkey, sidecar), login)
