"""A one-server cluster on loopback with a sidecar."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from launcher import IN_MEMORY, Cluster

# Small limits, so that a script that is not stopped shows within a second.
LIMITS = ["--resp-script-time=400ms", "--resp-script-memory=64MiB", "--resp-transaction-size=256KiB"]


@dataclass
class Sidecar:
    pid: int
    socket: Path
    log: Path

    def peak_bytes(self) -> int:
        """The highest resident memory so far."""
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
        raise ConnectionError("the sidecar has exited")

    def seconds_without_processor(self) -> float:
        """How long the main thread has waited for a processor; 0 if the kernel does not count."""
        path = Path(f"/proc/{self.pid}/schedstat")
        return int(path.read_text().split()[1]) / 1e9 if path.exists() else 0


def free_ports(count: int) -> int:
    """The first of `count` consecutive UDP ports that are free."""
    for _ in range(100):
        with suppress(OSError, OverflowError), ExitStack() as stack:
            sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(count)]
            sockets[0].bind(("127.0.0.1", 0))
            first: int = sockets[0].getsockname()[1]
            for offset in range(1, count):
                sockets[offset].bind(("127.0.0.1", first + offset))
            return first
    raise OSError(f"there are no {count} consecutive free ports")


@contextmanager
def running(binary: Path) -> Iterator[Sidecar]:
    """Starts the cluster and the sidecar, and stops them afterwards."""
    with Cluster(binary) as cluster:
        settings = [IN_MEMORY, "cluster.key_sets=1", "cluster.replicas=1"]
        cluster.configure("script-fuzz", free_ports(3), settings, servers=1)
        cluster.start()
        path = cluster.folder / "resp.sock"
        yield Sidecar(cluster.start_sidecar(path, *LIMITS), path, cluster.folder / "sidecar.log")
