"""Starts Valkey and a Tandem cluster with a sidecar, and talks RESP2 and RESP3 to them."""

import re
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

Command = Sequence[bytes]
# The type byte, and the text or the elements.
Reply = tuple[str, "bytes | list[Reply]"]


class Connection:
    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(60)
        try:
            self.socket.connect(str(path))
        except OSError:
            self.socket.close()
            raise
        self.file = self.socket.makefile("rb")

    def close(self) -> None:
        self.file.close()
        self.socket.close()

    def send(self, commands: Sequence[Command]) -> None:
        parts = []
        for command in commands:
            parts.append(b"*%d\r\n" % len(command))
            parts += [b"$%d\r\n%s\r\n" % (len(word), word) for word in command]
        self.socket.sendall(b"".join(parts))

    def read(self) -> Reply:
        line = self.file.readline()
        if not line:
            raise ConnectionError("the server closed the connection")
        kind, text = chr(line[0]), line[1:-2]
        if kind in "$=" and int(text) >= 0:
            return kind, self.file.read(int(text) + 2)[:-2]
        if kind in "*~>%" and int(text) >= 0:
            return kind, [self.read() for _ in range(int(text) * (2 if kind == "%" else 1))]
        return ("null" + kind, b"") if kind in "$*" else (kind, text)


@contextmanager
def running(command: list[str], folder: Path, name: str) -> Iterator[Path]:
    """Runs a server until the context ends, and yields its socket."""
    path = folder / f"{name}.sock"
    with open(folder / f"{name}.log", "wb") as log:
        process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 60
        while True:
            try:
                Connection(path).close()
                break
            except OSError:
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError((folder / f"{name}.log").read_text()) from None
                time.sleep(0.02)
        yield path
    finally:
        process.terminate()
        process.wait()


@contextmanager
def servers(build: Path) -> Iterator[tuple[Path, Path]]:
    """Yields the sockets of Valkey and of the sidecar."""
    tandem = str(build / "tandem")
    with TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)

        def run(*command: str) -> str:
            return subprocess.check_output(command, cwd=folder, text=True)

        config = run(tandem, "example-config", "--name", "redis-diff", "--port", "14800")
        config = re.sub(r"(?m)^key_sets = .*", "key_sets = 4", config)
        (folder / "cluster.toml").write_text(config.replace('"durable"', '"memory"'))
        run(str(build / "tandem-certs"), "init")
        log = stack.enter_context(open(folder / "meta.log", "wb"))
        meta = subprocess.Popen([tandem, "--role", "meta"], cwd=folder, stderr=log)
        stack.callback(meta.wait)
        stack.callback(meta.terminate)
        stack.callback(run, tandem, "admin", "stop-cluster", "--accept-loss")
        run(tandem, "wait", "--ready")
        sidecar = [tandem, "--resp", "unix:sidecar.sock", "--resp-flush", "--timeout", "30s"]
        valkey = ["valkey-server", "--port", "0", "--unixsocket", "valkey.sock", "--save", ""]
        # Valkey notices the timeout of a blocking command only `hz` times per second.
        valkey += ["--databases", "16", "--hz", "200"]
        yield (
            stack.enter_context(running(valkey, folder, "valkey")),
            stack.enter_context(running(sidecar, folder, "sidecar")),
        )
