"""Starts Valkey and a Tandem cluster with a sidecar, each on a Unix socket."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from launcher import IN_MEMORY, Cluster
from upgrades import RollingUpgrade


@contextmanager
def servers(build: Path, upgrade: RollingUpgrade | None) -> Iterator[tuple[Path, Path]]:
    """Yields the sockets of Valkey and of the sidecar."""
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
        cluster.start_sidecar(sidecar, "--resp-flush", "--timeout", "30s")
        yield valkey, sidecar
