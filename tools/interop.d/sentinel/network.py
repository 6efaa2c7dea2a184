"""Three hosts on a bridge. The applications run in the private network namespace that has the bridge."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass

from launcher import ENVIRONMENT, Cluster, background
from namespaces import Namespace, ip

# No interface has this address, so the frames for it are dropped without an error.
UNUSED_MAC = "02:00:00:00:00:99"


class Host(ExitStack):
    """A network namespace. Its processes are killed when the stack is closed."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__()
        self.number, self.address, self.folder = number, f"10.0.0.{number}", cluster.folder
        # The commands that run at boot, by the name of their log.
        self.services: dict[str, list[str]] = {}
        self.cluster = cluster
        self.enter: list[str] = []

    def power_on(self) -> None:
        """Each boot has a new namespace, because the kernel must forget the previous connections."""
        namespace = Namespace(self.cluster, f"network-{self.number}")
        self.enter = namespace.enter
        mac = f"02:00:00:00:00:0{self.number}"
        ip(f"link add port{self.number} type veth peer name eth0 address {mac} netns {namespace.pid}")
        self.callback(ip, f"link delete port{self.number}")
        ip(f"link set port{self.number} master switch up")
        for step in ("link set eth0 up", f"address add {self.address}/24 dev eth0"):
            ip(step, *self.enter)
        for name, command in self.services.items():
            log = self.folder / f"{name}-{self.number}.log"
            self.enter_context(background([*self.enter, *command], log, self.folder, ENVIRONMENT))


@contextmanager
def three_hosts(cluster: Cluster) -> Iterator[list[Host]]:
    """The hosts are not yet powered on."""
    with ExitStack() as stack:
        for step in ("link set lo up", "link add switch up address 02:00:00:00:00:09 type bridge"):
            ip(step)
        stack.callback(ip, "link delete switch")
        ip("address add 10.0.0.9/24 dev switch")
        yield [stack.enter_context(Host(cluster, number)) for number in (1, 2, 3)]


@contextmanager
def power_loss(host: Host, _others: list[Host]) -> Iterator[None]:
    """The link goes down first, so that no connection is reset. The host returns with its disks."""
    ip(f"link set port{host.number} down")
    host.close()
    yield
    host.power_on()


@contextmanager
def partition(host: Host, others: list[Host]) -> Iterator[None]:
    """The host cannot exchange packets with the others, but the applications reach all three."""
    directions = [pair for other in others for pair in ((host, other), (other, host))]
    for source, target in directions:
        ip(f"neighbour replace {target.address} lladdr {UNUSED_MAC} dev eth0", *source.enter)
    yield
    for source, target in directions:
        ip(f"neighbour delete {target.address} dev eth0", *source.enter)


@dataclass(frozen=True)
class Fault:
    """It always hits the host with the primary of the applications' keys."""

    apply: Callable[[Host, list[Host]], AbstractContextManager[None]]
    # Whether that host is the clients' first Sentinel. Tandem's clients are then connected to it.
    hits_first_sentinel: bool = True


FAULTS = {
    "power-loss": Fault(power_loss),
    "partition": Fault(partition),
    "other-host": Fault(power_loss, hits_first_sentinel=False),
}


def connected_addresses() -> set[str]:
    """The hosts to whose Redis port the applications are connected."""
    command = ["ss", "--no-header", "--numeric", "--tcp", "state", "established", "dport", "6379"]
    lines = subprocess.check_output(command, text=True).splitlines()
    return {line.split()[3].removesuffix(":6379") for line in lines}
