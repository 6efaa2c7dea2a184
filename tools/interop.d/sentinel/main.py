"""Runs Sentinel clients on Tandem and on Valkey, while the host that they are connected to fails."""

import argparse
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from applications import LIBRARIES, Application
from deployments import (
    START_SECONDS,
    STORES,
    counts_all_sentinels,
    holds_within,
    issue_certificate,
)
from installer import Unavailable
from launcher import Cluster
from namespaces import enter_private_network
from network import FAULTS, connected_addresses, three_hosts
from stores import stop_on_sigterm

# A fault lasts at least this long, which exceeds the failover of either store.
FAULT_SECONDS = 20
# The clients must work within this time after FAULT_SECONDS, and again after the repair.
RECOVERY_SECONDS = 60
COLUMNS = "{:<11} {:<7} {:<10} {:>11} {:>12} {:>6} {:>12} {:>5} {:>10}"
HEADINGS = ["fault", "store", "client", "write pause", "worker pause", "errors", "acknowledged", "lost", "duplicated"]


def failing(applications: list[Application], seconds: float, check: Callable[[Application], bool]) -> list[Application]:
    """Waits until all applications pass the check, and returns those that do not."""
    holds_within(seconds, lambda: all(map(check, applications)))
    return [application for application in applications if not check(application)]


def not_working(applications: list[Application], seconds: float) -> list[Application]:
    now = time.time()
    return failing(applications, seconds, lambda application: application.works_since(now))


def report(fault: str, store: str, application: Application, start: float, end: float) -> None:
    write_pause = f"{application.longest_pause('acknowledged', start, end):.1f} s"
    worker_pause = f"{application.longest_pause('done', start, end):.1f} s" if application.workers else "-"
    errors = Counter(event.text.split(": ")[0] for event in application.events("error"))
    counts = [errors.total(), len(application.events("acknowledged")), application.lost(), application.duplicated()]
    row = COLUMNS.format(fault, store, application.name, write_pause, worker_pause, *counts)
    print(f"{row}  {', '.join(errors)}".rstrip(), flush=True)


def run(fault: str, store: str, options: argparse.Namespace) -> list[str]:
    """Prints a row for each client, and returns the failed checks."""
    shutil.rmtree(folder := options.logs / f"{fault}-{store}", ignore_errors=True)
    folder.mkdir(parents=True)
    with Cluster(options.build / "tandem", folder) as cluster, three_hosts(cluster) as hosts, ExitStack() as stack:
        issue_certificate(folder, hosts)
        deployment = STORES[store](cluster, hosts)
        victim, others = deployment.primary, [host for host in hosts if host is not deployment.primary]
        sentinels = [victim, *others] if FAULTS[fault].hits_first_sentinel else [*others, victim]
        settings = {
            "HOSTS": " ".join(host.address for host in sentinels),
            "PASSWORD": deployment.password,
            "CA": str(folder / "redis-ca.pem"),
            "TIMEOUTS": "off" if options.default_timeouts else "on",
        }
        applications = [Application(name, stack, options.packages, folder, settings) for name in options.names]
        if stuck := not_working(applications, START_SECONDS):
            return [f"{application.name} has not started" for application in stuck]
        expected = sentinels[0] if store == "tandem" else victim
        if (connected := connected_addresses()) != {expected.address}:
            return [f"the clients are connected to {sorted(connected)}, not only to {expected.address}"]

        start = time.time()
        with FAULTS[fault].apply(victim, others):
            time.sleep(FAULT_SECONDS)
            stuck = not_working(applications, RECOVERY_SECONDS)
            failures = [f"{application.name} has not recovered during the fault" for application in stuck]
            if not all(map(counts_all_sentinels, others)):
                failures.append("num-other-sentinels has dropped, so min_other_sentinels=2 would reject every Sentinel")
        if not holds_within(START_SECONDS, deployment.is_healthy):
            failures.append("the host has not rejoined")
        stuck = not_working(applications, RECOVERY_SECONDS)
        failures += [f"{application.name} does not work after the repair" for application in stuck]
        end = time.time()

        for application in applications:
            application.stop_producing()
        stuck = failing(applications, RECOVERY_SECONDS, Application.has_finished)
        failures += [f"{application.name} has not finished" for application in stuck]
        for application in applications:
            report(fault, store, application, start, end)
            if application.producer.poll() or any(worker.poll() is not None for worker in application.workers):
                failures.append(f"a process of {application.name} has failed")
            if store == "tandem" and application.lost() > application.library.fetchers:
                failures.append(f"{application.name} has lost {application.lost()} acknowledged writes")
        return failures


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/interop sentinel", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where the libraries go")
    parser.add_argument("--logs", type=Path, required=True, help="gets a directory for each fault and store")
    parser.add_argument("--against", choices=list(STORES), help="only this store")
    parser.add_argument("--fault", choices=list(FAULTS), help="only this fault")
    parser.add_argument("--default-timeouts", action="store_true", help="configure no timeout in the clients")
    parser.add_argument("names", nargs="*", metavar="CLIENT")
    options = parser.parse_args()
    options.packages, options.logs = options.packages.resolve(), options.logs.resolve()
    options.names = list(dict.fromkeys(options.names or LIBRARIES))
    options.stores = [options.against] if options.against else list(STORES)
    options.faults = [options.fault] if options.fault else list(FAULTS)
    if unknown := set(options.names) - set(LIBRARIES):
        parser.error(f"unknown client {min(unknown)}; choose from {', '.join(LIBRARIES)}")
    return options


def main() -> int:
    options = parse_options()
    stop_on_sigterm()
    try:
        for program in ["ip", "ss", "openssl", *(["valkey-server"] if "valkey" in options.stores else [])]:
            if not shutil.which(program):
                raise Unavailable(f"{program} is missing")
        for name in options.names:
            LIBRARIES[name].install(options.packages)
    except Unavailable as error:
        print(f"skipped: {error}")
        return 3
    enter_private_network()
    print(COLUMNS.format(*HEADINGS), flush=True)
    failures = [
        f"FAILED: {fault} on {store}: {failure}"
        for fault, store in product(options.faults, options.stores)
        for failure in run(fault, store, options)
    ]
    print("\n".join([*failures, f"the logs are in {options.logs}"]) if failures else "passed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
