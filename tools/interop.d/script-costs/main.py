"""Counts the exchanges of a BullMQ job with its executor, and the system calls of a script's command."""

import argparse
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import installer
import stores
from keyspaces import Keyspace, Kind
from launcher import Cluster
from processes import descendants
from resp import Connection

METRICS_PORT, SERVERS = 14940, (1, 2, 3)
JOBS, EXCHANGES_MAX = 300, 12
SCRIPTS, COMMANDS, SYSTEM_CALLS_MAX = 20, 30, 6
# A busy machine adds timers and retries to a count, so the lowest of several counts decides.
ATTEMPTS = 5
# Each command names the key of the next one, so none can be sent or answered in advance.
CHAIN = b"local key = KEYS[1] for _ = 1, ARGV[1] do key = redis.call('get', key) end return key"
# A worker sets its CPU affinity in each time slice of a script, not for each command. So the number
# of these calls shows only the speed of the machine and of the build.
AFFINITY_CALLS = {"x86_64": (203, 204), "aarch64": (122, 123)}.get(platform.machine(), ())
FILTER = " && ".join(f"id != {number}" for number in AFFINITY_CALLS) or "id >= 0"
PERF = ["perf", "stat", "-x,", "-e", "raw_syscalls:sys_enter", "--filter", FILTER]


def counter(name: str) -> float:
    """The sum over all servers."""
    values = []
    for server in SERVERS:
        with closing(HTTPConnection("127.0.0.1", METRICS_PORT + server, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            values += re.findall(rf"(?m)^{name}\b.* (\S+)$", connection.getresponse().read().decode())
    if not values:
        raise RuntimeError(f"no server reports {name}")
    return sum(map(float, values))


def exchanges_per_job(url: str, packages: Path) -> float:
    before = counter("tandem_script_exchanges_total")
    subprocess.run(["node", "jobs.mjs", url, str(JOBS)], cwd=packages, check=True, timeout=300)
    return (counter("tandem_script_exchanges_total") - before) / JOBS


def system_calls_per_command(connection: Connection, metaserver: int) -> float:
    def count(commands: int) -> int:
        # The counters run from the start of the shell to its end.
        pids = ",".join(map(str, descendants(metaserver)))
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen([*PERF, "-p", pids, "--", "sh", "-c", "echo; read _"], text=True, **pipes) as perf:
            perf.stdout.readline()
            for _ in range(SCRIPTS):
                connection.send([[b"EVAL", CHAIN, b"1", b"0", b"%d" % commands]])
                if (reply := connection.read()) != ("$", b"%d" % commands):
                    raise RuntimeError(f"the script has replied {reply!r}")
            return int(perf.communicate("\n")[1].split(",")[0])

    connection.ask(b"MSET", *(b"%d" % it for key in range(COMMANDS + 1) for it in (key, key + 1)))
    return (count(COMMANDS + 1) - count(1)) / COMMANDS / SCRIPTS


def is_within(name: str, least: float, most: float, measure: Callable[[], float]) -> bool:
    """A count below `least` means that the scripts have not run in an executor."""
    for _ in range(ATTEMPTS):
        print(f"{name}: {(value := measure()):.1f} (at most {most})", flush=True)
        if least <= value <= most:
            return True
    return False


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop script-costs", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where BullMQ goes")
    options = parser.parse_args()
    stores.stop_on_sigterm()
    try:
        installer.install("npm", "bullmq@6 ioredis@6", options.packages, Path(__file__).with_name("apps"))
    except installer.Unavailable as error:
        print(f"skipped: {error}")
        return 3
    can_count = shutil.which("perf") and not subprocess.run([*PERF, "true"], capture_output=True, check=False).returncode
    with Cluster(options.build / "tandem") as cluster:
        cluster.configure("script-costs", stores.CLUSTER_PORT, [f'metrics.listen="127.0.0.1:{METRICS_PORT}"'])
        metaserver = cluster.start()
        cluster.start_sidecar(stores.PORT, "--timeout", "60s")
        keyspace = Keyspace.create(cluster, Kind.NAMESPACE)
        url = keyspace.url(stores.PORT, 0)
        results = [is_within("exchanges per job", 2, EXCHANGES_MAX, lambda: exchanges_per_job(url, options.packages))]
        print(f"mispredictions: {(mispredictions := counter('tandem_script_mispredictions_total')):.0f} (at most 0)")
        results.append(not mispredictions)
        if can_count:
            connection = cluster.enter_context(closing(keyspace.connect(stores.PORT)))
            name = "system calls per command"
            results.append(is_within(name, 2, SYSTEM_CALLS_MAX, lambda: system_calls_per_command(connection, metaserver)))
    if not all(results):
        print("FAILED")
        return 1
    print("passed" if can_count else "skipped: the exchanges have passed, but perf cannot count system calls")
    return 0 if can_count else 3


if __name__ == "__main__":
    sys.exit(main())
