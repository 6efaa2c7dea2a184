"""Starts Valkey and a Tandem cluster with a sidecar, each on a Unix socket."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from launcher import IN_MEMORY, Cluster


@contextmanager
def servers(build: Path) -> Iterator[tuple[Path, Path]]:
    """Yields the sockets of Valkey and of the sidecar."""
    with Cluster(build / "tandem") as cluster:
        cluster.configure("redis-diff", 14800, [IN_MEMORY, "cluster.key_sets=4"])
        cluster.start()
        valkey = cluster.folder / "valkey.sock"
        sidecar = cluster.folder / "sidecar.sock"
        command = ["valkey-server", "--port", "0", "--unixsocket", str(valkey), "--save", ""]
        # Valkey notices the timeout of a blocking command only `hz` times per second.
        cluster.serve("valkey", valkey, [*command, "--databases", "16", "--hz", "200"])
        cluster.start_sidecar(sidecar, "--resp-flush", "--timeout", "30s")
        yield valkey, sidecar
