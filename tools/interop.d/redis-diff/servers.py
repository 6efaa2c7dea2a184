"""Starts Valkey and a Tandem cluster with a sidecar, each on a Unix socket."""

import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from resp import Connection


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
