"""Configures and runs a Tandem cluster on loopback, for the tests with third-party software.

As a program, it writes cluster.toml and the certificates into the current directory. With --resp it
then starts the cluster and a sidecar, prints "ready", and runs until SIGTERM. A caller that stops
and pauses single processes starts them itself. `tandem demo` has fixed settings, so it is not used.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from resp import Connection

IN_MEMORY = 'cluster.engine="memory"'
# Inherited settings must not point a command at another cluster.
ENVIRONMENT = {k: v for k, v in os.environ.items() if k not in ("TANDEM_CONFIG", "TANDEM_ENDPOINTS")}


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


def with_setting(config: str, setting: str) -> str:
    """Applies TABLE.KEY=VALUE, where VALUE is TOML. The table `server:2` is only that server's."""
    path, value = setting.split("=", 1)
    table, key = path.split(".")
    name, _, number = table.partition(":")
    sections = re.split(r"(?m)^(?=\[)", config)
    found = [
        index for index, section in enumerate(sections)
        if re.match(rf"\[+{name}\]", section) and (not number or f"\nid = {number}\n" in section)
    ]
    for index in found:
        sections[index] = re.sub(rf"(?m)^{key} = .*\n", "", sections[index]) + f"{key} = {value}\n"
    return "".join(sections) if found else f"{config}\n[{name}]\n{key} = {value}\n"


class Cluster(ExitStack):
    """A cluster in `folder`, or in a temporary directory. Its processes end with the context."""

    def __init__(self, binary: Path, folder: Path | None = None) -> None:
        super().__init__()
        self.binary = str(binary.resolve())
        self.folder = folder or Path(self.enter_context(TemporaryDirectory()))

    def run(self, *arguments: str, program: str | None = None) -> str:
        """Returns the output of a `tandem` command."""
        command = [program or self.binary, *arguments]
        return subprocess.check_output(
            command, cwd=self.folder, env=ENVIRONMENT, text=True, stderr=subprocess.PIPE
        )

    def configure(self, name: str, port: int, settings: Sequence[str], servers: int = 3) -> None:
        """Writes the example configuration with `settings`, and any missing certificates."""
        config = self.run("example-config", f"--name={name}", f"--port={port}", f"--servers={servers}")
        for setting in settings:
            config = with_setting(config, setting)
        (self.folder / "cluster.toml").write_text(config)
        self.run("init", program=str(Path(self.binary).with_name("tandem-certs")))

    def spawn(self, name: str, command: list[str]) -> "subprocess.Popen[bytes]":
        log = self.folder / f"{name}.log"
        return self.enter_context(background(command, log, self.folder, ENVIRONMENT))

    def start(self) -> int:
        """Starts the metaserver, which starts the servers. Returns its PID when the cluster is ready."""
        metaserver = self.spawn("meta", [self.binary, "--role", "meta"])
        self.callback(self.run, "--timeout", "60s", "admin", "stop-cluster", "--accept-loss")
        self.until_ready()
        return metaserver.pid

    def until_ready(self) -> None:
        self.run("--timeout", "60s", "wait", "--ready")

    def serve(self, name: str, address: Path | int, command: list[str]) -> int:
        """Starts a Redis server, waits until it listens on `address`, and returns its PID."""
        process = self.spawn(name, command)

        def listens() -> bool:
            if process.poll() is not None:
                raise RuntimeError(f"{name} has exited: {(self.folder / f'{name}.log').read_text()}")
            with suppress(OSError):
                Connection(address).close()
                return True
            return False

        until(name, 60, listens)
        return process.pid

    def start_sidecar(self, address: Path | int, *flags: str, name: str = "sidecar") -> int:
        listen = f"unix:{address}" if isinstance(address, Path) else str(address)
        return self.serve(name, address, [self.binary, "--resp", listen, *flags])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="tandem, with tandem-certs beside it")
    parser.add_argument("name", help="the cluster's name")
    parser.add_argument("port", type=int, help="the first of the cluster's consecutive ports")
    parser.add_argument("settings", nargs="*", metavar="TABLE.KEY=VALUE", help=with_setting.__doc__)
    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--resp", type=int, metavar="PORT", help="the port of the sidecar")
    arguments = parser.parse_args()
    # An exception stops the cluster on its way out.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with Cluster(arguments.binary, Path.cwd()) as cluster:
        cluster.configure(arguments.name, arguments.port, arguments.settings, arguments.servers)
        if arguments.resp:
            cluster.start()
            cluster.start_sidecar(arguments.resp, "--resp-flush", "--timeout", "30s")
            print("ready", flush=True)
            signal.pause()


if __name__ == "__main__":
    main()
