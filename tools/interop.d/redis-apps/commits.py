"""Checks the number of two-phase commits that an application has caused."""

import re
from contextlib import ExitStack, closing

from applications import FAILOVER_APPLICATIONS
from keyspaces import Keyspace, Kind


class TwoPhaseCommits(ExitStack):
    """Counts from its creation. It stays connected, so that no sidecar drops the namespace's counters."""

    def __init__(self, keyspace: Keyspace, ports: list[int]) -> None:
        super().__init__()
        self._sidecars = [self.enter_context(closing(keyspace.connect(port))) for port in ports]
        self._before = self._total()

    def _total(self) -> int:
        total = 0
        for sidecar in self._sidecars:
            sidecar.send([[b"INFO", b"stats"]])
            _, text = sidecar.read()
            if not isinstance(text, bytes) or not (found := re.search(rb"two_phase_commits:(\d+)", text)):
                raise RuntimeError(f"INFO has no two_phase_commits: {text!r}")
            total += int(found[1])
        return total

    def count(self) -> int:
        return self._total() - self._before


def errors(count: int, name: str, kind: Kind, database: int) -> list[str]:
    """A queue that spans key sets is the control: it shows that the counter works."""
    if kind is Kind.NAMESPACE and count:
        return ["a namespace must need no two-phase commit"]
    if kind.spans_key_sets(database) and name in FAILOVER_APPLICATIONS and not count:
        return ["the queue spans key sets, but INFO has counted no two-phase commit"]
    return []
