"""Upgrades a cluster step by step, while another test runs on it."""

import argparse
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from launcher import Cluster

# The cluster has servers of both versions from the first step until the last.
STEPS = ["restart 1", "restart 2", "restart --rolling"]


def install(build: Path, directory: Path) -> None:
    for name in ("tandem", "tandem-certs"):
        (directory / name).unlink(missing_ok=True)
        shutil.copy(build / name, directory)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--from", dest="old", type=Path, help="upgrade from these binaries during the test")
    parser.add_argument("--step-seconds", type=float, default=5, help="the pause after each step of the upgrade")


@dataclass
class RollingUpgrade:
    old: Path
    pause_seconds: float

    @classmethod
    def of(cls, options: argparse.Namespace) -> "RollingUpgrade | None":
        return cls(options.old, options.step_seconds) if options.old else None

    def prepare(self, cluster: Cluster) -> None:
        """Makes a cluster that has not been configured yet use the old binaries."""
        install(self.old, cluster.folder)
        cluster.binary = str(cluster.folder / "tandem")

    @contextmanager
    def run(self, cluster: Cluster, new: Path) -> Iterator[None]:
        """Installs the new binaries, and upgrades the running cluster. The context must outlast that."""
        install(new, cluster.folder)
        has_ended = threading.Event()

        def take_steps() -> None:
            for step in STEPS:
                if has_ended.is_set():
                    raise RuntimeError(f"the test has ended before `admin {step}`: lower --step-seconds")
                cluster.run("--timeout", "5m", "admin", *step.split())
                print(f"upgrade: admin {step}", flush=True)
                has_ended.wait(self.pause_seconds)

        with ThreadPoolExecutor() as pool:
            steps = pool.submit(take_steps)
            try:
                yield
            finally:
                has_ended.set()
            steps.result()
