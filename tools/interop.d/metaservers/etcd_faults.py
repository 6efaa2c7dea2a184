"""Three metaservers on a real etcd under a seeded schedule of faults, while servers are killed.

Each round changes the settings, injects one fault, kills a server, repairs etcd, and waits for the
failover while the server is still down. The seed fixes the schedule, but not the processes' timing.
"""

import argparse
import itertools
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from checkers import Settings, Writes
from etcd_cluster import MEMBERS, Etcd
from harness import Harness, Pending, Stuck, log, wait_until
from links import Network
from schedule import VARIANTS, Round, rounds
from tandem_cluster import METASERVERS, SERVERS, Tandem

ROUND_SECONDS_MAX = 240


class Run:
    def __init__(self, harness: Harness, build: Path, tokens: str) -> None:
        self.harness, self.network = harness, Network()
        self.etcd = Etcd(harness, self.network, tokens)
        self.tandem = Tandem(harness, self.etcd, build)
        self.etcd.create()
        self.tandem.start()
        wait_until("the cluster to start", self.tandem.check_ready)
        self.writes, self.settings = Writes(harness, self.tandem), Settings(harness, self.tandem)
        self.failover_seconds: list[float] = []

    def play(self, number: int, plan: Round) -> None:
        log(f"round {number}: {plan}")
        self.settings.change(plan.method)
        with self.fault(plan) as active:
            if plan.server in self.harness.processes:
                self.harness.kill(plan.server)
            if plan.kills_metaserver:
                self.harness.kill(active)
            end = time.monotonic() + plan.seconds
            # This change may fail, or take effect although it reports an error.
            with suppress(Pending):
                self.settings.submit(plan.method)
            time.sleep(max(0, end - time.monotonic()))
        self.etcd.wait_until_healthy()
        healthy = time.monotonic()
        wait_until("the failover", lambda: self.check_failover(plan))
        self.failover_seconds.append(time.monotonic() - healthy)
        log(f"  the failover was complete {self.failover_seconds[-1]:.1f} s after etcd was healthy")
        for name in (*METASERVERS, *SERVERS):
            if name not in self.harness.processes:
                self.harness.start(name)
        wait_until("all replicas", self.tandem.check_ready)
        self.harness.demand("a standby is missing", "two standbys", self.tandem.check_standbys)
        self.writes.verify(self.writes.verified)

    def check_failover(self, plan: Round) -> None:
        self.harness.check_processes()
        try:
            status = self.tandem.admin("status")
        except Pending as error:
            # A metaserver that has lost decisions needs every server to catch up (rule 17).
            is_outdated = plan.fault == "restored" and "older than the cluster" in str(error)
            if is_outdated and plan.server not in self.harness.processes:
                log(f"  the restored state lacks a decision: restarting {plan.server}")
                self.harness.start(plan.server)
            raise
        if unserved := [it["set"] for it in status["sets"] if not it["open"]]:
            raise Pending(f"the key sets {unserved} are not served")
        # A write needs every member, so it succeeds only after the dead server has been removed.
        self.writes.check_all_key_sets_accept_writes()

    @contextmanager
    def fault(self, plan: Round) -> Iterator[str]:
        """Keeps the fault in place, and yields the metaserver that was active before it."""
        etcd, network = self.etcd, self.network
        if plan.fault == "restored":
            etcd.save_snapshot()
            self.settings.change(plan.method)
        # A false suspicion may have left a key set with only the server that is killed next.
        wait_until("all replicas", self.tandem.check_ready)
        found: list[str] = []
        wait_until("an active metaserver", lambda: found.append(self.tandem.active()))
        active = found[0]
        match plan.fault, plan.variant:
            case "slow", variant:
                network.delays = {"peer" if variant == "peer links" else "client": plan.latency / 2}
                yield active
                network.delays = {}
            case "partitioned", variant:
                cut = {"active metaserver": [active], "leader": [etcd.leader()]}
                network.isolated = frozenset(cut.get(variant, MEMBERS))
                yield active
                network.isolated = frozenset()
            case "full", _:
                etcd.fill()
                yield active
                etcd.free_space()
            case "restored", variant:
                if variant == "older settings and failover":
                    self.harness.kill(plan.server)
                    wait_until("the failover", self.writes.check_all_key_sets_accept_writes)
                etcd.destroy()
                yield active
                etcd.restore_snapshot()
            case "token", variant:
                etcd.change_password()
                if variant == "password rotated":
                    etcd.publish_password()
                yield active
                etcd.publish_password()
            case "certificate", variant:
                etcd.authority("-revoke", "etcd-client.pem")
                for name in ("etcd-member", "etcd-client"):
                    etcd.issue(name)
                for file in ("etcd-member.pem", "etcd-member.key", "etcd-client.pem"):
                    etcd.install(file)
                if variant == "renewed at once":
                    etcd.install("etcd-client.key")
                etcd.publish_revocations()
                network.reset_client_connections()
                yield active
                if variant == "key late":
                    etcd.install("etcd-client.key")

    def finish(self) -> None:
        self.settings.change("edit")
        self.harness.stop_threads()
        self.writes.verify(0)
        self.harness.check_processes()
        counts = {
            "acknowledged writes read back": self.writes.verified,
            "reads of the settings version": self.settings.versions_read,
            "denials of withdrawn access": self.settings.denials,
        }
        for name, count in counts.items():
            log(f"{name}: {count}")
            if count == 0:
                self.harness.violation(f"no {name}", "the check was not exercised")
        log(f"last settings version: {self.settings.version}")
        log(f"slowest failover after etcd was healthy: {max(self.failover_seconds):.1f} s")


def interrupt(number: int, _frame: object) -> None:
    is_timeout = number == signal.SIGALRM
    raise Stuck(f"a round took over {ROUND_SECONDS_MAX} s" if is_timeout else "interrupted")


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop metaservers --faults", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="directory of the binaries")
    parser.add_argument("--scratch", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--seed", type=int, default=1, help="odd: simple tokens; even: JWT")
    parser.add_argument("--rounds", type=int, default=len(VARIANTS), help="6: each fault once")
    parser.add_argument("--only", choices=VARIANTS, action="append", help="inject only this fault")
    parser.add_argument("--edits-only", action="store_true", help="do not use `admin config apply`")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    for kind in (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(kind, interrupt)

    directory = Path(tempfile.mkdtemp(prefix="etcd-faults-", dir=options.scratch.resolve()))
    harness, tokens = Harness(directory), "simple" if options.seed % 2 else "jwt"
    try:
        signal.alarm(ROUND_SECONDS_MAX)
        version = harness.run("etcd", "--version").splitlines()[0]
        log(f"seed {options.seed}, {version}, {tokens} tokens")
        run = Run(harness, options.build.resolve(), tokens)
        plans = rounds(options.seed, options.only or list(VARIANTS))
        for number, plan in enumerate(itertools.islice(plans, options.rounds), start=1):
            signal.alarm(ROUND_SECONDS_MAX)
            run.play(number, replace(plan, method="edit") if options.edits_only else plan)
        signal.alarm(ROUND_SECONDS_MAX)
        run.finish()
    except (Pending, Stuck) as error:
        harness.violation("the run did not finish", str(error))
    finally:
        signal.alarm(0)
        harness.close()
        for name in MEMBERS:
            shutil.rmtree(directory / name, ignore_errors=True)
    if harness.violations:
        print(f"FAILED with seed {options.seed}: {'; '.join(harness.violations)}")
        print(f"logs: {directory}")
        return 1
    shutil.rmtree(directory)
    print(f"passed: {options.rounds} rounds with seed {options.seed}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
