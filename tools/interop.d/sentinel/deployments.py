"""Tandem and Valkey on three hosts, with the same ports, certificate and user name."""

import json
import re
import secrets
import socket
import ssl
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from keyspaces import NAMESPACE, Keyspace, Kind
from launcher import Cluster
from network import Host

START_SECONDS = 90


@dataclass(frozen=True)
class Deployment:
    # The password of the user `shop`.
    password: str
    # The host with the primary of the applications' keys.
    primary: Host
    # Whether all three hosts have their roles, so that any of them may fail.
    is_healthy: Callable[[], bool]


def holds_within(seconds: float, condition: Callable[[], bool]) -> bool:
    """Polls rarely, because the conditions make TLS connections and would disturb the measurement."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
    return True


def issue_certificate(folder: Path, hosts: list[Host]) -> None:
    """Writes redis-ca.pem, and redis.pem for all hosts."""
    names = ",".join(f"IP:{host.address}" for host in hosts)
    request = "openssl req -x509 -days 1 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for arguments in (
        "-subj /CN=ca -keyout redis-ca.key -out redis-ca.pem -addext keyUsage=keyCertSign",
        "-subj /CN=redis -keyout redis.key -out redis.pem -CA redis-ca.pem -CAkey redis-ca.key "
        f"-addext basicConstraints=CA:FALSE -addext subjectAltName={names}",
    ):
        subprocess.run(f"{request} {arguments}".split(), cwd=folder, check=True, capture_output=True)


def ask_sentinel(host: Host, command: str) -> str:
    """Returns the encoded reply to an inline command, or nothing if the host does not answer."""
    context = ssl.create_default_context(cafile=host.folder / "redis-ca.pem")
    with (
        suppress(OSError),
        socket.create_connection((host.address, 26379), timeout=5) as plain,
        context.wrap_socket(plain, server_hostname=host.address) as connection,
    ):
        connection.sendall(f"{command}\r\nECHO end-of-reply\r\n".encode())
        reply = b""
        while b"end-of-reply" not in reply and b"-ERR" not in reply and (part := connection.recv(1 << 16)):
            reply += part
        return reply.decode()
    return ""


def counts_all_sentinels(host: Host) -> bool:
    """A Sentinel also counts its failed peers. The option `min_other_sentinels` of redis-py relies on that."""
    return "num-other-sentinels\r\n$1\r\n2\r\n" in ask_sentinel(host, "SENTINEL MASTERS")


def tandem_configuration(hosts: list[Host]) -> str:
    text = '[cluster]\nname = "sentinel"\n[certs]\ndir = "certs"\n[[client]]\nname = "app"\n'
    text += '[[admin]]\nname = "ops"\n'
    for host in hosts:
        text += '[meta]\nstore = "majority"\n' if host.number == 1 else f"[[standby]]\nid = {host.number}\n"
        text += f'listen = "{host.address}:4700"\nclient_listen = "{host.address}:4701"\n'
        text += f'state = "host-{host.number}/meta"\n'
    for host in hosts:
        text += f'[[server]]\nid = {host.number}\nworkers = ["{host.address}:4710"]\nspawn = false\n'
        text += f'state = "host-{host.number}/server"\n'
    return text


def tandem(cluster: Cluster, hosts: list[Host]) -> Deployment:
    """A server, a metaserver and a sidecar on each host, with the default settings."""
    (cluster.folder / "cluster.toml").write_text(tandem_configuration(hosts))
    (password_file := cluster.folder / "password").touch(0o600)
    password_file.write_text(secrets.token_hex())
    cluster.run("init", program=str(Path(cluster.binary).with_name("tandem-certs")))
    for host in hosts:
        for role in ("meta", "server"):
            flags = f"--role {role} --id {host.number} --host-name host-{host.number}"
            host.services[role] = [cluster.binary, *flags.split()]
        flags = f"--resp {host.address}:6379 --resp-sentinel {host.address}:26379 --resp-password-file password"
        flags += " --resp-tls-cert redis.pem --resp-tls-key redis.key"
        host.services["sidecar"] = [cluster.binary, *flags.split()]
        host.power_on()

    def is_healthy() -> bool:
        if not all(re.search("status=ok.*sentinels=3", ask_sentinel(host, "INFO")) for host in hosts):
            return False
        status = json.loads(cluster.run("--timeout", "60s", "status", "-o", "json"))
        return bool(status["tolerated_failures"] and status["tolerated_failures"]["hosts"] == 1)

    cluster.until_ready()
    if not holds_within(START_SECONDS, is_healthy):
        raise TimeoutError("the hosts have not become healthy")
    password = Keyspace.create(cluster, Kind.NAMESPACE).password
    status = json.loads(cluster.run("status", "--sets", "-o", "json"))
    primary = status["sets"][status["namespaces"][0]["key_set"]]["configuration"]["primary"]["server"]
    return Deployment(password, hosts[primary - 1], is_healthy)


def valkey(cluster: Cluster, hosts: list[Host]) -> Deployment:
    """A server with `appendfsync always` and a Sentinel on each host."""
    password, own_password, primary = secrets.token_hex(), secrets.token_hex(), hosts[0]
    for host in hosts:
        (directory := cluster.folder / f"host-{host.number}").mkdir()
        common = [f"bind {host.address}", f"dir {directory}", "port 0", "tls-replication yes", "tls-auth-clients no"]
        common += [f"tls-cert-file {cluster.folder}/redis.pem", f"tls-key-file {cluster.folder}/redis.key"]
        common += [f"tls-ca-cert-file {cluster.folder}/redis-ca.pem"]
        server = ["tls-port 6379", 'save ""', "appendonly yes", "appendfsync always", "repl-diskless-sync-delay 0"]
        server += [f"requirepass {own_password}", f"masterauth {own_password}"]
        server += [f"user {NAMESPACE} on >{password} ~* &* +@all"]
        server += [] if host is primary else [f"replicaof {primary.address} 6379"]
        sentinel = ["tls-port 26379", "protected-mode no", f"sentinel monitor mymaster {primary.address} 6379 2"]
        sentinel += [f"sentinel auth-pass mymaster {own_password}"]
        sentinel += ["sentinel down-after-milliseconds mymaster 5000", "sentinel failover-timeout mymaster 10000"]
        for name, lines, flags in (("server", server, []), ("sentinel", sentinel, ["--sentinel"])):
            (config := directory / f"{name}.conf").write_text("\n".join([*common, *lines, ""]))
            host.services[name] = ["valkey-server", str(config), *flags]
        host.power_on()

    def agreed_primary(host: Host) -> str | None:
        """The primary, if this Sentinel knows both other Sentinels and two connected replicas."""
        state = re.search("status=ok,address=(.*),slaves=2,sentinels=3", ask_sentinel(host, "INFO sentinel"))
        replicas = ask_sentinel(host, "SENTINEL REPLICAS mymaster")
        is_replicated = replicas.count("\nok\r") == 2 and not re.search("s_down|disconnected", replicas)
        return state[1] if state and is_replicated else None

    def is_healthy() -> bool:
        first = agreed_primary(hosts[0])
        return first is not None and all(agreed_primary(host) == first for host in hosts[1:])

    if not holds_within(START_SECONDS, is_healthy):
        raise TimeoutError("the hosts have not become healthy")
    return Deployment(password, primary, is_healthy)


STORES = {"tandem": tandem, "valkey": valkey}
