"""Three hosts with a server and a metaserver each, of which one at a time fails.

Each host is a network namespace on a bridge, inside a private network namespace that also has the
applications and their sidecar. All settings are the defaults.
"""

import json
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import chain
from pathlib import Path

from keyspaces import SHARED, Keyspace, Kind
from launcher import ENVIRONMENT, Cluster, background, until
from namespaces import Namespace, ip
from stores import PORT, Store

HOSTS = (1, 2, 3)
FAULTS = ("killed", "frozen", "cut off")
# A client that starts after the fault must have written and read all keys within this time.
RECOVERY_SECONDS = 3
# Enough keys to reach all key sets.
PROBE_KEYS = [b"probe:%d" % number for number in range(1000)]


def configuration() -> str:
    text = '[cluster]\nname = "hosts"\n[certs]\ndir = "certs"\n[[client]]\nname = "app"\n'
    text += '[[admin]]\nname = "ops"\n'
    for host in HOSTS:
        text += '[meta]\nstore = "majority"\n' if host == 1 else f"[[standby]]\nid = {host}\n"
        text += f'listen = "10.0.0.{host}:4700"\nclient_listen = "10.0.0.{host}:4701"\n'
        text += f'state = "host-{host}/meta"\n'
    for host in HOSTS:
        text += f'[[server]]\nid = {host}\nworkers = ["10.0.0.{host}:4710"]\nspawn = false\n'
        text += f'state = "host-{host}/server"\n'
    return text


class Host(ExitStack):
    """A network namespace. The host's processes end when the stack is closed."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__()
        self.cluster, self.number = cluster, number
        self.processes: list[subprocess.Popen[bytes]] = []
        namespace = Namespace(cluster, f"network-{number}")
        self.enter = namespace.enter
        ip(f"link add port{number} type veth peer name eth0 netns {namespace.pid}")
        ip(f"link set port{number} master switch up")
        for step in ("link set eth0 up", f"address add 10.0.0.{number}/24 dev eth0"):
            ip(step, *self.enter)

    def start(self) -> None:
        folder = self.cluster.folder
        self.processes = []
        for role in ("meta", "server"):
            command = [*self.enter, self.cluster.binary, "--role", role, "--id", str(self.number)]
            command += ["--host-name", f"host-{self.number}"]
            log = folder / f"{role}-{self.number}.log"
            self.processes.append(self.enter_context(background(command, log, folder, ENVIRONMENT)))

    def signal(self, number: int) -> None:
        for process in self.processes:
            process.send_signal(number)

    @contextmanager
    def failed(self, fault: str) -> Iterator[None]:
        """A killed host is silent, and is replaced by a host with empty disks."""
        if fault != "frozen":
            ip(f"link set port{self.number} nomaster")
        if fault != "cut off":
            self.signal(signal.SIGSTOP if fault == "frozen" else signal.SIGKILL)
        yield
        ip(f"link set port{self.number} master switch")
        if fault == "frozen":
            self.signal(signal.SIGCONT)
        elif fault == "killed":
            self.close()
            shutil.rmtree(self.cluster.folder / f"host-{self.number}")
            self.start()


def probe(keyspace: Keyspace, value: bytes) -> tuple[float, list[str]]:
    """Writes and reads keys through the new sidecar. Returns the time of the replies, and the errors."""
    with closing(keyspace.connect(PORT + 1)) as connection:
        writes = [word for key in PROBE_KEYS for word in (key, value)]
        connection.send([[b"MSET", *writes], [b"MGET", *PROBE_KEYS]])
        replies = [connection.read(), connection.read()]
        replied_at = time.monotonic()
    expected = [("+", b"OK"), ("*", [("$", value)] * len(PROBE_KEYS))]
    return replied_at, [] if replies == expected else [f"a new client got {replies}"]


def use_all_keys(cluster: Cluster, keyspace: Keyspace, value: bytes) -> tuple[float, list[str]]:
    """Probes the shared keyspace, which reaches all key sets, and at the same time a namespace, which needs a login."""
    with Cluster(Path(cluster.binary), cluster.folder) as client, ThreadPoolExecutor() as pool:
        client.start_sidecar(PORT + 1, name="new-sidecar")
        times, errors = zip(*pool.map(partial(probe, value=value), {SHARED, keyspace}), strict=True)
    return max(times), list(chain(*errors))


@contextmanager
def three_hosts(build: Path, kind: Kind) -> Iterator[Store]:
    for step in ("link set lo up", "link add switch up type bridge", "address add 10.0.0.9/24 dev switch"):
        ip(step)
    errors: list[str] = []
    with Cluster(build / "tandem") as cluster:
        (cluster.folder / "cluster.toml").write_text(configuration())
        cluster.run("init", program=str(build / "tandem-certs"))
        hosts = {number: cluster.enter_context(Host(cluster, number)) for number in HOSTS}

        def status() -> dict[str, object]:
            result: dict[str, object] = json.loads(cluster.run("--timeout", "60s", "status", "-o", "json"))
            return result

        def is_redundant() -> bool:
            tolerated = status()["tolerated_failures"]
            return isinstance(tolerated, dict) and tolerated["hosts"] == 1

        def fail_host(turn: int) -> None:
            """Each fault hits the active metaserver's host first, and in the next round another."""
            cluster.until_ready()
            until("the cluster to tolerate a failure", 60, is_redundant)
            metaservers = status()["metaservers"]
            assert isinstance(metaservers, list)
            is_active, fault = turn // len(FAULTS) % 2 == 0, FAULTS[turn % len(FAULTS)]
            number = next(it["metaserver"] for it in metaservers if (it["state"] == "active") == is_active)
            started = time.monotonic()
            with hosts[number].failed(fault):
                replied_at, wrong = use_all_keys(cluster, keyspace, b"%d" % turn)
                errors.extend(wrong)
                seconds = replied_at - started
                role = "the active" if is_active else "a standby"
                report = f"the host of {role} metaserver was {fault}: all keys work after {seconds:.1f} s"
                print(f"    {report}", flush=True)
                if seconds > RECOVERY_SECONDS:
                    errors.append(report)

        for host in hosts.values():
            host.start()
        cluster.until_ready()
        keyspace = Keyspace.create(cluster, kind)
        cluster.start_sidecar(PORT, *kind.sidecar_flags())
        yield Store(list, fail_host, errors=errors, keyspace=keyspace)
