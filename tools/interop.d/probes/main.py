"""Replays the probes of Redis software on Valkey, in the shared keyspace and in a namespace.

Valkey tests the probes themselves: a check that fails there describes the software wrongly.
"""

import argparse
import shlex
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from checks import Check, RefusesValkey
from keyspaces import SHARED, Keyspace, Kind
from launcher import IN_MEMORY, Cluster
from resp import Connection, Reply
from software import APPLICATIONS, LIBRARIES, LOGIN, Probe
from stores import stop_on_sigterm

CLUSTER_PORT = 14960
PROBES = LIBRARIES + APPLICATIONS


@dataclass(frozen=True)
class Target:
    name: str
    socket: Path
    keyspace: Keyspace = SHARED
    is_valkey: bool = False

    def problem(self, check: Check, reply: Reply) -> str | None:
        if self.is_valkey and isinstance(check, RefusesValkey):
            return None if check(reply) else "passes a check that is marked as refusing Valkey"
        return check(reply)

    def run(self, probe: Probe) -> list[str]:
        """Returns the problems. A failed check does not end the probe, so one run shows all."""
        problems, command = [], "connecting"
        # The command AUTH has the same words as HELLO's option.
        login = shlex.join(it.decode() for it in self.keyspace.login() or [])
        keyspace = SHARED if LOGIN in probe.steps[0][0] else self.keyspace
        try:
            with closing(keyspace.connect(self.socket)) as connection:
                for command, *checks in probe.steps:
                    reply = ask(connection, command.replace(LOGIN, login))
                    found = filter(None, (self.problem(it, reply) for it in checks))
                    problems += [f"{command}: {it}" for it in found]
        except OSError as error:
            problems.append(f"{command}: {error}")
        return problems

    def verdict(self, probe: Probe, problems: list[str]) -> str:
        if problems:
            return "FAILED"
        is_marked = any(isinstance(it, RefusesValkey) for step in probe.steps for it in step)
        return "by design" if self.is_valkey and is_marked else "ok"


def ask(connection: Connection, command: str) -> Reply:
    connection.send([[word.encode() for word in shlex.split(command)]])
    return connection.read()


def start(cluster: Cluster) -> list[Target]:
    """The sidecar has its default options, as for a user who has only changed the address."""
    valkey, sidecar = cluster.folder / "valkey.sock", cluster.folder / "sidecar.sock"
    cluster.configure("probes", CLUSTER_PORT, [IN_MEMORY, "cluster.key_sets=4"])
    cluster.start()
    command = ["valkey-server", "--port", "0", "--unixsocket", str(valkey), "--save", ""]
    cluster.serve("valkey", valkey, command)
    cluster.start_sidecar(sidecar, "--timeout", "30s")
    return [
        Target("Valkey", valkey, is_valkey=True),
        Target("shared", sidecar),
        Target("namespace", sidecar, Keyspace.create(cluster, Kind.NAMESPACE)),
    ]


def print_row(title: str, cells: list[str]) -> None:
    print(f"{title:32}{''.join(f'{it:11}' for it in cells)}".rstrip(), flush=True)


def print_problems(probe: Probe, problems: dict[Target, list[str]]) -> None:
    print(f"\n{probe.software} ({probe.repository}: {probe.files})")
    for problem in dict.fromkeys(it for found in problems.values() for it in found):
        names = [target.name for target, found in problems.items() if problem in found]
        print(f"  {', '.join(names)}: {problem}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop probes", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    options = parser.parse_args()
    stop_on_sigterm()
    failures: list[tuple[Probe, dict[Target, list[str]]]] = []
    with Cluster(options.build / "tandem") as cluster:
        targets = start(cluster)
        print_row("", [it.name for it in targets])
        for probe in PROBES:
            problems = {target: target.run(probe) for target in targets}
            print_row(probe.software, [it.verdict(probe, problems[it]) for it in targets])
            if any(problems.values()):
                failures.append((probe, problems))
    counts = [sum(bool(problems[it]) for _, problems in failures) for it in targets]
    print_row(f"failures in {len(PROBES)} probes", list(map(str, counts)))
    print("by design: the software refuses Valkey's name or version, and the other checks pass")
    for probe, problems in failures:
        print_problems(probe, problems)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
