"""A link between two network namespaces that delays each packet. It needs no netem."""

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from contextlib import suppress

from namespaces import Namespace, ip

NEAR, FAR = "10.0.0.2", "10.0.0.1"
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


def open_tun(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return descriptor


class DelayedLink:
    """Connects this namespace, as NEAR, with another one, as FAR."""

    def __init__(self, other: Namespace) -> None:
        self.round_trip_seconds = 0.0
        near, far = open_tun("near"), open_tun("far")
        ip(f"link set far netns {other.pid}")
        for name, address, prefix in (("near", NEAR, []), ("far", FAR, other.enter)):
            ip(f"address add {address}/24 dev {name}", *prefix)
            ip(f"link set {name} up", *prefix)
        threading.Thread(target=self.forward, args=({near: far, far: near},), daemon=True).start()

    def forward(self, peers: dict[int, int]) -> None:
        """Runs until the other namespace has ended."""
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
