"""Clients that run throughout the schedule, and check writes and settings."""

import itertools
from collections.abc import Iterable
from contextlib import closing

from harness import Harness, Pending, Stuck, wait_until
from resp import Connection
from tandem_cluster import Tandem

# Enough keys to reach each of the 8 key sets, and so each primary.
SPREAD = range(40)


def send(port: int, commands: Iterable[str]) -> list[str]:
    """Pipelines commands to a sidecar. Returns each reply's value, or its first line."""
    requests = [command.encode().split() for command in commands]
    try:
        with closing(Connection(port, timeout=10)) as connection:
            connection.send(requests)
            replies = [connection.read() for _ in requests]
            prefixes = {"$": "", "null$": "$-1"}
            return [prefixes.get(kind, kind) + bytes(text).decode() for kind, text in replies]
    except OSError as error:
        raise Pending(f"the sidecar does not answer: {error!r}") from None


def expect(port: int, commands: Iterable[str], prefix: str) -> None:
    for reply in send(port, commands):
        if not reply.startswith(prefix):
            raise Pending(f"expected {prefix}, got {reply}")


class Writes:
    """Each write has a key of its own, so that no later write can hide its loss."""

    def __init__(self, harness: Harness, tandem: Tandem) -> None:
        self.harness, self.port = harness, tandem.start_sidecar("app")
        self.numbers = itertools.count()
        self.acknowledged: list[int] = []
        self.verified = 0
        for _ in range(4):
            harness.repeat(0.1, self.write)

    def write(self) -> None:
        number = next(self.numbers)
        expect(self.port, [f"SET write-{number} {number}"], "+OK")
        self.acknowledged.append(number)

    def check_all_key_sets_accept_writes(self) -> None:
        expect(self.port, (f"SET probe-{it} x" for it in SPREAD), "+OK")

    def verify(self, start: int) -> None:
        """Reads back the acknowledged writes from position `start` on."""
        self.verified, end = start, len(self.acknowledged)

        def read_rest() -> None:
            while batch := self.acknowledged[self.verified : min(end, self.verified + 200)]:
                replies = send(self.port, (f"GET write-{it}" for it in batch))
                for number, reply in zip(batch, replies, strict=True):
                    if reply.startswith("-"):
                        raise Pending(reply)
                    if reply != str(number):
                        detail = f"write-{number} reads as {reply}"
                        self.harness.violation("an acknowledged write was lost", detail)
                self.verified += len(batch)

        wait_until("the acknowledged writes to be read back", read_rest)


class Settings:
    """Changes the settings, and checks that neither their version nor their content goes back."""

    def __init__(self, harness: Harness, tandem: Tandem) -> None:
        self.harness, self.tandem, self.port = harness, tandem, tandem.start_sidecar("guest")
        # The newest generation that was submitted, and the newest one that all primaries enforced.
        self.submitted = self.enforced = 0
        self.version = self.versions_read = self.denials = 0
        self.turns = itertools.count()
        wait_until("a write of the client `former`", self.write_as_former)
        harness.repeat(0.5, self.read_version)
        harness.repeat(1, self.try_deleted_client)
        harness.repeat(0.05, self.try_withdrawn_access)

    def submit(self, method: str) -> None:
        """Submits the next generation. The files of the standbys stay stale."""
        self.submitted += 1
        if method == "apply":
            file = self.tandem.write_file("applied", self.submitted)
            self.tandem.admin("admin", "config", "apply", file)
        else:
            # An edit can only remove entries that the file has, so a stale file first gets all
            # those that may be in effect.
            self.tandem.write_file(self.tandem.active(), *range(self.enforced, self.submitted + 1))

    def change(self, method: str) -> None:
        """Changes the settings, and waits until all primaries enforce the change."""
        before = self.version
        for attempts_left in (2, 1, 0):
            wait_until(f"a settings change by {method}", lambda: self.submit(method))
            # An edit is lost if its metaserver steps down before reading it.
            may_retry = method == "edit" and attempts_left > 0
            timeout = 10 if may_retry else 60
            try:
                wait_until("the new access", self.check_granted, timeout)
                if method == "edit":
                    wait_until("the second edit", self.withdraw_by_edit)
                wait_until("the old access to end", self.check_withdrawn, timeout)
                break
            except Stuck:
                if not may_retry:
                    raise
        self.enforced = self.submitted
        self.harness.demand("no new settings version", "it", lambda: self.check_newer(before))

    def withdraw_by_edit(self) -> None:
        self.tandem.write_file(self.tandem.active(), self.submitted)

    def check_granted(self) -> None:
        expect(self.port, (f"SET generation-{self.submitted}/{it} x" for it in SPREAD), "+OK")

    def check_withdrawn(self) -> None:
        for generation in range(self.enforced, self.submitted):
            for key in SPREAD:
                expect(self.port, [f"SET generation-{generation}/{key} x"], "-NOPERM")

    def check_newer(self, before: int) -> None:
        if self.read_version() <= before:
            raise Pending(f"it is still {before}")

    def read_version(self) -> int:
        floor = self.version
        version = int(self.tandem.admin("admin", "config", "show")["version"])
        if version < floor:
            self.harness.violation("the settings version went back", f"from {floor} to {version}")
        self.version = max(self.version, version)
        self.versions_read += 1
        return version

    def try_withdrawn_access(self) -> None:
        """Tries the last withdrawn generation, and all earlier ones in turn."""
        enforced, turn = self.enforced, next(self.turns)
        if enforced == 0:
            return
        generations = {enforced - 1, turn % enforced}
        keys = [f"generation-{it}/{turn % len(SPREAD)}" for it in generations]
        for key, reply in zip(keys, send(self.port, (f"SET {it} x" for it in keys)), strict=True):
            self.denials += reply.startswith("-NOPERM")
            if reply == "+OK":
                detail = f"guest wrote {key} after generation {enforced} was enforced"
                self.harness.violation("withdrawn access came back", detail)

    def write_as_former(self) -> None:
        options = ["--as", "former", "--timeout", "1s"]
        self.harness.run(self.tandem.binary, *options, "put", f"public/{next(self.turns)}", "x")

    def try_deleted_client(self) -> None:
        if enforced := self.enforced:
            self.write_as_former()
            detail = f"former wrote after generation {enforced} was enforced"
            self.harness.violation("a deleted client has access", detail)
