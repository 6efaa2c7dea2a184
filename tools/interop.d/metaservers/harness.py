"""Processes, ports, bounded waits, and the list of violations of one run."""

import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

# Inherited settings must not point a command at another cluster.
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith(("TANDEM_", "ETCD"))}
STARTED = time.monotonic()


class Pending(Exception):
    """A command failed, or a condition does not hold yet."""


class Stuck(Exception):
    """A condition did not hold in time, so the run cannot continue."""


def log(message: str) -> None:
    now = time.strftime("%H:%M:%S", time.gmtime())
    print(f"{now} {time.monotonic() - STARTED:6.1f} s  {message}", flush=True)


def wait_until(what: str, check: Callable[[], object], timeout: float = 60) -> None:
    """Calls `check` until it does not raise `Pending`."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            check()
            return
        except Pending as last:
            if time.monotonic() > deadline:
                raise Stuck(f"waited {timeout:.0f} s for {what}: {last}") from None
        time.sleep(0.2)


def free_ports() -> Iterator[int]:
    """Loopback ports that are free for TCP and UDP, below the range of ephemeral ports."""
    for port in range(12_000 + os.getpid() % 190 * 100, 32_000):
        try:
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(socket.AF_INET, kind) as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        yield port


def replace(path: Path, text: str) -> None:
    """Replaces a file atomically."""
    staged = path.with_name(path.name + ".new")
    staged.write_text(text)
    staged.replace(path)


class Harness:
    """Owns the directory and all processes of a run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ports = free_ports()
        self.violations: dict[str, str] = {}
        self.commands: dict[str, Sequence[str]] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.threads: list[threading.Thread] = []
        self.stopping = threading.Event()

    def violation(self, kind: str, detail: str) -> None:
        """Records the first violation of each kind. The run continues."""
        if kind not in self.violations:
            self.violations[kind] = detail
            log(f"VIOLATION: {kind}: {detail}")

    def demand(self, kind: str, what: str, check: Callable[[], object]) -> None:
        """Waits for a condition that the run can continue without, unless it has failed before."""
        if kind not in self.violations:
            try:
                wait_until(what, check)
            except Stuck as error:
                self.violation(kind, str(error))

    def run(self, *command: str, stdin: str = "") -> str:
        """Returns the output of a command, or raises `Pending` with its error."""
        try:
            done = subprocess.run(
                command, input=stdin, cwd=self.directory, env=ENVIRONMENT, text=True,
                capture_output=True, timeout=30, check=False,
            )
        except subprocess.TimeoutExpired:
            raise Pending(f"{command[0]} timed out") from None
        if done.returncode != 0:
            raise Pending((done.stderr or done.stdout).strip()[-600:])
        return done.stdout

    def start(self, name: str, *command: str) -> None:
        """Starts a process. Without a command, repeats the last one of that name."""
        assert name not in self.processes, f"{name} is running"
        self.commands[name] = command or self.commands[name]
        with open(self.directory / f"{name}.log", "ab") as output:
            self.processes[name] = subprocess.Popen(
                self.commands[name], cwd=self.directory, env=ENVIRONMENT,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )

    def kill(self, name: str) -> None:
        self.check_processes()
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def check_processes(self) -> None:
        """Reports and restarts the processes that have exited by themselves."""
        for name, process in list(self.processes.items()):
            if process.poll() is not None:
                lines = (self.directory / f"{name}.log").read_text(errors="replace").splitlines()
                self.violation(f"{name} exited", f"code {process.returncode}: {lines[-1:]}")
                del self.processes[name]
                self.start(name)

    def repeat(self, interval: float, step: Callable[[], object]) -> None:
        """Calls `step` on a thread of its own until the run ends."""

        def loop() -> None:
            try:
                while not self.stopping.wait(interval):
                    try:
                        step()
                    except Pending:
                        continue
            except Exception as error:
                self.violation("a checker crashed", repr(error))

        self.threads.append(threading.Thread(target=loop, daemon=True))
        self.threads[-1].start()

    def stop_threads(self) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def close(self) -> None:
        self.stopping.set()
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()
        self.stop_threads()
