"""Starts the stores that the benchmark compares."""

import shutil
import subprocess
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import stores
from keyspaces import SHARED, Keyspace, Kind
from launcher import Cluster
from processes import cpu_seconds
from resp import Command

APPS = Path(__file__).resolve().with_name("apps")
LOOPBACK = "127.0.0.1"
PLAIN_PORT, FAIR_PORT, FAIR_TLS_PORT, PROXY_PORT, KVROCKS_PORT = 14920, 14922, 14924, 14926, 14927
# The ports of a second build of Tandem are higher by this.
BUILD_PORT_OFFSET = 100


class CpuTime(NamedTuple):
    """In seconds."""

    store: float
    proxy: float


class Measurement(NamedTuple):
    per_second: float
    # For each operation.
    cpu: CpuTime


@dataclass
class Target:
    name: str
    # One for each application host.
    ports: list[int]
    # The store's processes are these and their descendants.
    pids: list[int]
    proxy_pids: list[int] = field(default_factory=list)
    database: int = 0
    # If set, valkey-benchmark connects with these options instead, and sends its own `WAIT`.
    waiting_options: list[str] = field(default_factory=list)
    keyspace: Keyspace = SHARED

    def cpu_time(self) -> CpuTime:
        return CpuTime(cpu_seconds(self.pids), cpu_seconds(self.proxy_pids))

    def measurement(self, operations: float, seconds: float, before: CpuTime) -> Measurement:
        used = ((now - earlier) / operations for now, earlier in zip(self.cpu_time(), before, strict=True))
        return Measurement(operations / seconds, CpuTime(*used))

    def run(self, *commands: Command) -> None:
        with closing(self.keyspace.connect(self.ports[0], timeout=180)) as connection:
            for command in ([b"SELECT", b"%d" % self.database], *commands):
                if (reply := connection.ask(*command)).startswith(b"-"):
                    raise RuntimeError(f"{self.name}: {command[0]!r} has failed: {reply!r}")


def start_tandem(cluster: Cluster, hosts: int, address: str, kind: Kind, offset: int = 0) -> list[Target]:
    cluster.configure("queue-bench", stores.CLUSTER_PORT + offset, [])
    config = cluster.folder / "cluster.toml"
    config.write_text(config.read_text().replace(LOOPBACK, address))
    metaserver = cluster.start()

    def start_sidecars(first_port: int, *flags: str) -> tuple[list[int], list[int]]:
        ports = [first_port + offset + host for host in range(hosts)]
        return ports, [metaserver, *(cluster.start_sidecar(it, *flags, name=f"sidecar-{it}") for it in ports)]

    def name(database: str) -> str:
        return f"{database} with the build in {Path(cluster.binary).parent}" if offset else database

    ports, pids = start_sidecars(stores.PORT, *kind.sidecar_flags())
    if kind is not Kind.SHARED:
        return [Target(name(kind.title(0)), ports, pids, keyspace=Keyspace.create(cluster, kind))]
    # An application on database 1 has its channels there too.
    own = start_sidecars(stores.PORT + hosts, "--resp-flush", "--resp-channel-database", "1")
    return [Target(name("database 0"), ports, pids), Target(name("database 1"), *own, database=1)]


def start_valkey(cluster: Cluster, port: int, primary: list[str], replica: list[str]) -> list[int]:
    """Starts a primary on `port`, and its replica on the next port. Returns their PIDs."""
    pids = []
    for own, options in ((port, primary), (port + 1, replica)):
        (directory := cluster.folder / f"valkey-{own}").mkdir()
        command = [*stores.VALKEY, "--port", str(own), "--dir", str(directory), *options]
        pids.append(cluster.serve(directory.name, own, command))
    stores.until_replicated(lambda: port, 1)
    return pids


def start_plain_peer(cluster: Cluster, hosts: int) -> Target:
    pids = start_valkey(cluster, PLAIN_PORT, [], ["--replicaof", LOOPBACK, str(PLAIN_PORT)])
    return Target("plain Valkey", [PLAIN_PORT] * hosts, pids)


def start_fair_peer(cluster: Cluster, hosts: int, address: str) -> Target:
    cert, key = str(cluster.folder / "valkey.pem"), str(cluster.folder / "valkey.key")
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=bench"
    request += f" -addext subjectAltName=IP:{address}"
    subprocess.run(["openssl", *request.split(), "-keyout", key, "-out", cert], check=True, capture_output=True)
    tls = ["--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", cert]
    tls += ["--bind", *{LOOPBACK, address}, "--protected-mode", "no"]
    tls += ["--tls-replication", "yes", "--tls-port"]
    replica = [*tls, str(FAIR_TLS_PORT + 1), "--replicaof", address, str(FAIR_TLS_PORT)]
    pids = start_valkey(cluster, FAIR_PORT, [*tls, str(FAIR_TLS_PORT)], replica)
    proxy = ["node", str(APPS / "wait_proxy.mjs"), str(PROXY_PORT), address, str(FAIR_TLS_PORT), cert, key]
    proxy_pid = cluster.serve("proxy", PROXY_PORT, proxy)
    direct = ["-p", str(FAIR_TLS_PORT), "--tls", "--cert", cert, "--key", key, "--cacert", cert]
    return Target("fair Valkey", [PROXY_PORT] * hosts, pids, [proxy_pid], waiting_options=direct)


def start_kvrocks(cluster: Cluster, hosts: int) -> list[Target]:
    """One server that syncs every write, if Kvrocks is installed."""
    if not shutil.which("kvrocks"):
        return []
    options = f"--bind 127.0.0.1 --port {KVROCKS_PORT} --dir kvrocks --log-dir stdout --resp3-enabled yes"
    options += " --rocksdb.write_options.sync yes --lua-strict-key-accessing no"
    pid = cluster.serve("kvrocks", KVROCKS_PORT, ["kvrocks", *options.split()])
    return [Target("Kvrocks", [KVROCKS_PORT] * hosts, [pid])]
