"""A one-server cluster on loopback with a sidecar, and a minimal RESP2 client."""

import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

PATIENCE_SECONDS = 30

CONFIG = """
[cluster]
name = "script-fuzz"
key_sets = 1
replicas = 1
engine = "memory"
[certs]
dir = "certs"
[meta]
listen = "127.0.0.1:{}"
client_listen = "127.0.0.1:{}"
state = "meta"
[[server]]
id = 1
workers = ["127.0.0.1:{}"]
spawn = false
state = "server"
[[client]]
name = "app"
[[admin]]
name = "ops"
"""


class Connection:
    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(PATIENCE_SECONDS)
        self.socket.connect(str(path))
        self.file = self.socket.makefile("rb")

    def send(self, *words: bytes) -> None:
        parts = [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(parts))

    def wait(self) -> None:
        """Waits for the start of a reply."""
        self.file.peek(1)

    def receive(self) -> bytes:
        """Reads a whole reply, and returns its first line."""
        first, pending = b"", 1
        while pending:
            line = self.file.readline()
            if not line:
                raise ConnectionError("the sidecar closed the connection")
            if line[:1] not in b"+-:$*":
                raise ConnectionError(f"malformed reply: {line[:80]!r}")
            first = first or line.rstrip(b"\r\n")
            pending -= 1
            if line.startswith(b"*"):
                pending += max(int(line[1:]), 0)
            elif line.startswith(b"$") and int(line[1:]) >= 0:
                self.file.read(int(line[1:]) + 2)
        return first

    def ask(self, *words: bytes) -> bytes:
        self.send(*words)
        return self.receive()


@dataclass
class Sidecar:
    pid: int
    socket: Path
    log: Path

    def peak_bytes(self) -> int:
        """The highest resident memory so far."""
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
        raise ConnectionError("the sidecar has exited")

    def seconds_without_processor(self) -> float:
        """How long the main thread has waited for a processor; 0 if the kernel does not count."""
        path = Path(f"/proc/{self.pid}/schedstat")
        return int(path.read_text().split()[1]) / 1e9 if path.exists() else 0


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


@contextmanager
def running(binary: Path) -> Iterator[Sidecar]:
    """Starts the cluster and the sidecar, and kills them afterwards."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="script-fuzz-")))
        config = folder / "cluster.toml"
        config.write_text(CONFIG.format(*free_ports(3)))
        tandem = [str(binary), "--config", str(config)]

        def start(name: str, *arguments: str) -> int:
            with (folder / f"{name}.log").open("wb") as log:
                process = subprocess.Popen([*tandem, *arguments], stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process.pid

        certs = [str(binary.with_name("tandem-certs")), "init", "--config", str(config)]
        subprocess.run(certs, check=True, stdout=subprocess.DEVNULL)
        start("meta", "--role", "meta")
        start("server", "--role", "server", "--id", "1")
        ready = [*tandem, "--timeout", f"{PATIENCE_SECONDS}s", "wait", "--ready"]
        subprocess.run(ready, check=True, stdout=subprocess.DEVNULL)
        path = folder / "resp.sock"
        sidecar = Sidecar(start("sidecar", "--resp", f"unix:{path}"), path, folder / "sidecar.log")
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            with socket.socket(socket.AF_UNIX) as probe:
                if probe.connect_ex(str(path)) == 0:
                    break
            if time.monotonic() > deadline:
                raise TimeoutError(f"the sidecar does not listen: {sidecar.log.read_text()}")
            time.sleep(0.05)
        yield sidecar
