"""Starts the store under test: a default Tandem cluster with a sidecar, or Valkey."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from keyspaces import SHARED, Keyspace, Kind
from launcher import Cluster, background, until
from upgrades import RollingUpgrade

CLUSTER_PORT = 14900
PORT = 14910
SENTINEL_PORTS = [14913, 14914, 14915]
VALKEY = ["valkey-server", "--bind", "127.0.0.1", "--save", ""]
VALKEY += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
KILL_INTERVAL_SECONDS = 5
# Matches the lines of an application's log that report an error of the store.
STORE_ERROR = re.compile(
    r"TRYAGAIN|UNCERTAIN|WRONGTYPE|\bERR |ResponseError|ReplyError|ConnectionError|TimeoutError"
    r"|RedisClient::|CannotConnectError|Error from server|application error"
)


@dataclass
class Store:
    # The processes that hold replicas.
    servers: Callable[[], list[int]]
    # Kills the server whose turn it is. It is restarted once its failure has been detected.
    kill: Callable[[int], None] | None = None
    # The port that accepts writes.
    port: Callable[[], int] = lambda: PORT
    # Variables for the applications.
    env: dict[str, str] = field(default_factory=dict)
    # Runs a `tandem` command.
    cli: Callable[..., str] | None = None
    # Starts another sidecar from the current binary, and returns its port.
    add_sidecar: Callable[[], int] | None = None
    # The directory with the logs of Tandem's processes. It is deleted with the cluster.
    folder: Path | None = None
    # The failed checks of `kill`.
    errors: list[str] = field(default_factory=list)
    keyspace: Keyspace = SHARED


def stop_on_sigterm() -> None:
    """An exception stops the processes, which the default action would leave running."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def ask(command: bytes, port: int = PORT, keyspace: Keyspace = SHARED) -> bytes:
    """Returns the start of the reply to an inline command, or nothing if nobody listens."""
    with suppress(ConnectionError), closing(keyspace.connect(port, 120)) as connection:
        connection.socket.sendall(command + b"\r\n")
        return connection.socket.recv(4096)
    return b""


@contextmanager
def tandem(
    build: Path,
    engine: str = "durable",
    port_offset: int = 0,
    upgrade: RollingUpgrade | None = None,
    kind: Kind = Kind.SHARED,
) -> Iterator[Store]:
    """Clusters that run at the same time need port offsets that are more than 10 apart."""
    port = PORT + port_offset
    sidecar_ports = count(port)
    with Cluster(build / "tandem") as cluster:

        def servers() -> list[int]:
            cluster.until_ready()
            return [it["process"] for it in json.loads(cluster.run("status", "-o", "json"))["servers"]]

        def kill(turn: int) -> None:
            pids = servers()
            os.kill(pids[turn % len(pids)], signal.SIGKILL)

        def add_sidecar() -> int:
            own = next(sidecar_ports)
            cluster.start_sidecar(own, *kind.sidecar_flags(), name=f"sidecar-{own}")
            return own

        if upgrade:
            upgrade.prepare(cluster)
        cluster.configure("redis-interop", CLUSTER_PORT + port_offset, [f'cluster.engine="{engine}"'])
        cluster.start()
        if upgrade:
            cluster.enter_context(upgrade.run(cluster, build))
        keyspace = Keyspace.create(cluster, kind)
        add_sidecar()
        yield Store(
            servers, kill, lambda: port,
            cli=cluster.run, add_sidecar=add_sidecar, folder=cluster.folder, keyspace=keyspace,
        )


def start_valkey(stack: ExitStack, folder: Path, port: int, primary: int) -> "subprocess.Popen[bytes]":
    (directory := folder / str(port)).mkdir(exist_ok=True)
    role = [] if port == primary else ["--replicaof", "127.0.0.1", str(primary)]
    command = [*VALKEY, "--port", str(port), *role]
    return stack.enter_context(background(command, directory / "log", directory))


def until_replicated(primary: Callable[[], int], replicas: int) -> None:
    until("replicas", 60, lambda: ask(b"INFO replication", primary()).count(b"=online") == replicas)


@contextmanager
def valkey() -> Iterator[Store]:
    """A primary and one replica, which both synchronize every write to disk."""
    with TemporaryDirectory() as name, ExitStack() as stack:
        pids = [start_valkey(stack, Path(name), port, PORT).pid for port in (PORT, PORT + 1)]
        until_replicated(lambda: PORT, 1)
        yield Store(lambda: pids)


@contextmanager
def sentinel() -> Iterator[Store]:
    """Three such servers, and three Sentinels that suspect a server after five seconds.

    With one second, Sentinel also deposes healthy primaries, which then lose many writes.
    """
    with TemporaryDirectory() as name, ExitStack() as stack:
        folder, ports = Path(name), [PORT, PORT + 1, PORT + 2]
        running = {port: start_valkey(stack, folder, port, PORT) for port in ports}
        until_replicated(lambda: PORT, 2)
        for port in SENTINEL_PORTS:
            (config := folder / f"{port}.conf").write_text(
                f"bind 127.0.0.1\nport {port}\nsentinel monitor queue 127.0.0.1 {PORT} 2\n"
                "sentinel down-after-milliseconds queue 5000\nsentinel failover-timeout queue 10000\n"
            )
            command = ["valkey-server", str(config), "--sentinel"]
            stack.enter_context(background(command, config.with_suffix(".log"), folder))

        def primary() -> int:
            return int(ask(b"SENTINEL GET-MASTER-ADDR-BY-NAME queue", SENTINEL_PORTS[0]).split()[-1])

        def is_healthy(sentinel: int) -> bool:
            state = f"status=ok,address=127.0.0.1:{primary()},slaves=2,sentinels=3".encode()
            flags = ask(b"SENTINEL MASTER queue", sentinel) + ask(b"SENTINEL REPLICAS queue", sentinel)
            is_settled = not re.search(rb"s_down|disconnected|failover_in_progress|\nerr\r", flags)
            return is_settled and state in ask(b"INFO sentinel", sentinel)

        def until_healthy() -> None:
            """As with Tandem, a failure never overlaps the recovery from the previous one."""
            until_replicated(primary, 2)
            until("the Sentinels", 60, lambda: all(map(is_healthy, SENTINEL_PORTS)))

        def kill(turn: int) -> None:
            until_healthy()
            port = ports[turn % len(ports)]
            running[port].kill()
            running[port].wait()
            until("a failover", 60, lambda: primary() != port)
            running[port] = start_valkey(stack, folder, port, primary())

        until("the Sentinels' ports", 60, lambda: all(ask(b"PING", it) for it in SENTINEL_PORTS))
        until_healthy()
        env = {"SENTINEL_PORTS": " ".join(map(str, SENTINEL_PORTS))}
        yield Store(lambda: [it.pid for it in running.values()], kill, primary, env)
