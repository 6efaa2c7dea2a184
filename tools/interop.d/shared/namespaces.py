"""Network namespaces, for the tests that need several hosts."""

import os
import subprocess
import sys

from launcher import Cluster, until

IS_ISOLATED = "TANDEM_INTEROP_ISOLATED"


def enter_private_network() -> None:
    """Restarts this program in a network namespace of its own, unless it already has one."""
    if IS_ISOLATED not in os.environ:
        command = ["unshare", "--map-root-user", "--net", sys.executable, "-B", *sys.argv]
        os.execvpe(command[0], command, os.environ | {IS_ISOLATED: "1"})


def ip(arguments: str, *prefix: str) -> None:
    subprocess.run([*prefix, "ip", *arguments.split()], check=True)


class Namespace:
    """A further network namespace, which lasts as long as the cluster."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.pid = cluster.spawn(name, ["unshare", "--net", "sleep", "infinity"]).pid
        path = f"/proc/{self.pid}/ns/net"
        until("a namespace", 30, lambda: os.readlink(path) != os.readlink("/proc/self/ns/net"))
        # The prefix of a command that runs in it.
        self.enter = ["nsenter", f"--net={path}"]
        ip("link set lo up", *self.enter)
