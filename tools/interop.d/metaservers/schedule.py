"""The rounds that a seed stands for. A longer run starts with the rounds of a shorter one."""

import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass

from tandem_cluster import SERVERS

VARIANTS = {
    "slow": ("client links", "peer links"),
    "partitioned": ("active metaserver", "leader", "no quorum"),
    "full": ("quota",),
    "restored": ("older settings", "older settings and failover"),
    "token": ("password rotated", "password file late"),
    "certificate": ("renewed at once", "key late"),
}


@dataclass(frozen=True)
class Round:
    fault: str
    variant: str
    # How long the fault lasts after the server is killed.
    seconds: float
    # The round-trip latency of a slow etcd.
    latency: float
    server: str
    kills_metaserver: bool
    # How the settings are changed: "apply" or "edit".
    method: str

    def __str__(self) -> str:
        latency = f", {self.latency:.1f} s round trip" if self.fault == "slow" else ""
        victims = self.server + (" and the active metaserver" if self.kills_metaserver else "")
        return (
            f"{self.fault} ({self.variant}{latency}) for {self.seconds:.1f} s, "
            f"kills {victims}, settings by {self.method}"
        )


def rounds(seed: int, faults: list[str]) -> Iterator[Round]:
    """Yields passes with each fault once. After the first pass, some faults outlast the 10 s after
    which a metaserver steps down."""
    draw, long_share = random.Random(seed), 0.0
    # One of every three rounds also kills the active metaserver.
    takeovers = (it for _ in itertools.count() for it in draw.sample((True, False, False), 3))
    while True:
        for fault in draw.sample(faults, len(faults)):
            yield Round(
                fault=fault,
                variant=draw.choice(VARIANTS[fault]),
                seconds=draw.uniform(12, 16) if draw.random() < long_share else draw.uniform(2, 4),
                latency=draw.uniform(0.5, 1.8),
                server=draw.choice(SERVERS),
                kills_metaserver=next(takeovers),
                method=draw.choice(("apply", "edit")),
            )
        long_share = 0.4
