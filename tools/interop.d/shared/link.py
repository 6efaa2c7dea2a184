"""Network links that delay each packet. They need no netem."""

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from namespaces import Namespace, ip

NEAR, FAR = "10.0.0.2", "10.0.0.1"
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


def open_tun(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return descriptor


class DelayedLink:
    """Forwards the packets of TUN devices after half of a round trip."""

    def __init__(self, peers: dict[int, int]) -> None:
        self.round_trip_seconds = 0.0
        threading.Thread(target=self.forward, args=(peers,), daemon=True).start()

    @classmethod
    def to(cls, other: Namespace) -> "DelayedLink":
        """Connects this namespace, as NEAR, with another one, as FAR."""
        near, far = open_tun("near"), open_tun("far")
        ip(f"link set far netns {other.pid}")
        for name, address, prefix in (("near", NEAR, []), ("far", FAR, other.enter)):
            ip(f"address add {address}/24 dev {name}", *prefix)
            ip(f"link set {name} up", *prefix)
        return cls({near: far, far: near})

    @classmethod
    def loopback(cls) -> "DelayedLink":
        """Gives this namespace, which must be private, the address FAR. Every packet to it is delayed."""
        device = open_tun("loop")
        Path("/proc/sys/net/ipv4/conf/loop/accept_local").write_text("1")
        for name in ("all", "loop"):
            Path(f"/proc/sys/net/ipv4/conf/{name}/rp_filter").write_text("0")
        for command in (
            f"address add {FAR}/32 dev loop",
            "link set loop txqueuelen 10000 up",
            f"route add {FAR} dev loop table 100",
            "rule add pref 1 iif loop lookup local",
            f"rule add pref 2 to {FAR} lookup 100",
            "rule add pref 3 lookup local",
            "rule del pref 0",
        ):
            ip(command)
        return cls({device: device})

    def forward(self, peers: dict[int, int]) -> None:
        """Runs until a device is gone."""
        packets: deque[tuple[float, int, bytes]] = deque()
        with suppress(OSError):
            while True:
                timeout = max(0.0, packets[0][0] - time.monotonic()) if packets else None
                for source in select.select(list(peers), [], [], timeout)[0]:
                    due = time.monotonic() + self.round_trip_seconds / 2
                    packets.append((due, peers[source], os.read(source, 65536)))
                while packets and packets[0][0] <= time.monotonic():
                    _, target, packet = packets.popleft()
                    os.write(target, packet)
