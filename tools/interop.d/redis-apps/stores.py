"""Starts the store under test: a default Tandem cluster with a sidecar, or Valkey."""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

PORT = 14910


def until(what: str, seconds: float, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds:.0f} s for {what}")
        time.sleep(0.05)


@contextmanager
def background(
    command: list[str], log: Path, cwd: Path, env: Mapping[str, str] | None = None
) -> Iterator["subprocess.Popen[bytes]"]:
    """Runs a command until the context ends, and then kills it with its children."""
    with log.open("ab") as file:
        process = subprocess.Popen(
            command, cwd=cwd, env=env, stdout=file, stderr=file, start_new_session=True
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def ask(command: bytes) -> bytes:
    """Returns the start of the reply to an inline command, or nothing if nobody listens."""
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", PORT), 120) as connection:
        connection.sendall(command + b"\r\n")
        return connection.recv(4096)
    return b""


@contextmanager
def tandem(build: Path, folder: Path) -> Iterator[Callable[[int], None]]:
    """Yields a function that kills the server whose turn it is. The metaserver restarts it."""
    binary = str(build / "tandem")

    def run(*command: str) -> str:
        return subprocess.check_output(command, cwd=folder, text=True, stderr=subprocess.PIPE)

    def kill(turn: int) -> None:
        run(binary, "--timeout", "60s", "wait", "--ready")
        servers = json.loads(run(binary, "status", "-o", "json"))["servers"]
        os.kill(servers[turn % len(servers)]["process"], signal.SIGKILL)

    config = run(binary, "example-config", "--name", "redis-apps", "--port", "14900")
    (folder / "cluster.toml").write_text(config)
    run(str(build / "tandem-certs"), "init")
    with ExitStack() as stack:
        stack.enter_context(background([binary, "--role", "meta"], folder / "meta.log", folder))
        stack.callback(run, binary, "--timeout", "60s", "admin", "stop-cluster", "--accept-loss")
        run(binary, "--timeout", "60s", "wait", "--ready")
        sidecar = [binary, "--resp", str(PORT), "--resp-flush"]
        stack.enter_context(background(sidecar, folder / "sidecar.log", folder))
        until("the sidecar", 60, lambda: ask(b"PING"))
        yield kill


@contextmanager
def valkey(folder: Path) -> Iterator[None]:
    server = ["valkey-server", "--bind", "127.0.0.1", "--save", ""]
    server += ["--appendonly", "yes", "--appendfsync", "always"]
    with ExitStack() as stack:
        for port, options in ((PORT, []), (PORT + 1, ["--replicaof", "127.0.0.1", str(PORT)])):
            (directory := folder / str(port)).mkdir()
            command = [*server, "--port", str(port), *options]
            stack.enter_context(background(command, directory / "log", directory))
        until("the replica", 60, lambda: b"state=online" in ask(b"INFO replication"))
        yield
