"""Runs a group of batches on both servers in lockstep, and then compares all keys.

A round trip to a cluster takes much longer than its commands. Each batch therefore has its own keys
and connections, and all batches send their next step before any of them reads its replies.
"""

from collections import Counter
from dataclasses import dataclass, field

from generate import Generator, Step
from replies import Difference, Undefined, check
from resp import Command, Connection, Reply
from servers import Servers

# The commands that read all of a key, by its type.
CONTENTS = {
    b"string": [b"GET k"],
    b"list": [b"LRANGE k 0 -1"],
    b"hash": [b"HGETALL k"],
    b"set": [b"SMEMBERS k"],
    b"zset": [b"ZRANGE k 0 -1 WITHSCORES"],
    b"stream": [b"XRANGE k - +", b"XINFO GROUPS k", b"XPENDING k g - + 100"],
}
# Each database, and the command that empties it after the comparison.
DATABASES = {b"0": b"FLUSHDB", b"1": b"FLUSHALL"}


class Clients:
    """The two clients of a batch, each with a connection to Valkey and one to the sidecar."""

    def __init__(self, servers: Servers) -> None:
        self.paths, self.login = servers.paths, servers.login
        self.connections: list[list[Connection]] = []
        self.reconnect()

    def reconnect(self) -> None:
        for client in self.connections:
            for connection in client:
                connection.close()
        self.connections = [[Connection(path) for path in self.paths] for _ in range(2)]
        if self.login:
            # A login follows each RESET.
            for client in range(2):
                self.send(step := Step(client, [[b"RESET"]]))
                self.receive(step)

    def commands_of(self, step: Step) -> list[Command]:
        """Keeps the client in its namespace, which does not list the users of the server."""
        if not self.login:
            return step.commands
        commands: list[Command] = []
        for command in step.commands:
            name = command[0].upper()
            is_replaced = name == b"AUTH" or (name == b"ACL" and command[-1].upper() == b"USERS")
            commands.append([b"ACL", b"WHOAMI"] if is_replaced else command)
            commands += [self.login] * (name == b"RESET")
        return commands

    def send(self, step: Step) -> None:
        for connection in self.connections[step.client]:
            connection.send(self.commands_of(step))

    def receive(self, step: Step) -> list[Reply]:
        """Compares the replies, and returns Valkey's."""
        commands: list[Command] = [*[[b"(a message)"]] * step.messages, *self.commands_of(step)]
        expected, actual = ([it.read() for _ in commands] for it in self.connections[step.client])
        check(commands, expected, actual)
        return expected

    def run(self, commands: list[Command]) -> list[Reply]:
        self.send(step := Step(0, commands))
        return self.receive(step)

    def discard(self, commands: list[Command]) -> None:
        """Runs commands on new connections, and ignores their replies."""
        self.reconnect()
        for connection in self.connections[0]:
            connection.send(commands)
            for _ in commands:
                connection.read()


@dataclass
class Batch:
    seed: int
    clients: Clients
    keys: list[bytes]
    # The steps that have not run.
    steps: list[Step]


@dataclass
class Findings:
    batches: int = 0
    # The generated commands whose replies have agreed, by name.
    commands: Counter[bytes] = field(default_factory=Counter)
    documented: Counter[str] = field(default_factory=Counter)
    differences: list[str] = field(default_factory=list)


def run_group(seeds: range, clients: list[Clients], now: int, findings: Findings) -> None:
    batches = []
    for seed, own in zip(seeds, clients, strict=False):
        generator = Generator(seed)
        batches.append(Batch(seed, own, generator.all_keys + generator.sketch_keys, generator.batch(now)))
    findings.batches += len(batches)
    while batches := [it for it in batches if it.steps]:
        alone = [[it] for it in batches if it.steps[0].is_alone]
        for together in [[it for it in batches if not it.steps[0].is_alone], *alone]:
            run_next_steps(together, findings)
    try:
        compare_keys(clients[0])
    except (Difference, Undefined) as difference:
        findings.differences.append(f"the keys after seeds {seeds[0]} to {seeds[-1]}: {difference}")
        clients[0].discard([[b"FLUSHALL"]])


def run_next_steps(batches: list[Batch], findings: Findings) -> None:
    for batch in batches:
        batch.clients.send(batch.steps[0])
    for batch in batches:
        step = batch.steps.pop(0)
        try:
            batch.clients.receive(step)
        except Undefined as reason:
            findings.documented[str(reason)] += 1
            abandon(batch)
        except Difference as difference:
            findings.differences.append(f"seed {batch.seed}: {difference}")
            abandon(batch)
        except OSError as error:
            raise RuntimeError(f"seed {batch.seed} has no replies to {step}") from error
        else:
            findings.commands.update(it[0].upper() for it in step.commands)


def abandon(batch: Batch) -> None:
    """Deletes the keys of a batch, which may differ between the servers."""
    batch.steps.clear()
    batch.clients.discard([it for name in DATABASES for it in ([b"SELECT", name], [b"DEL", *batch.keys])])


def compare_keys(clients: Clients) -> None:
    for database, flush in DATABASES.items():
        _, found = clients.run([[b"RESET"], [b"SELECT", database], [b"KEYS", b"*"], [b"DBSIZE"]])[-2]
        keys = [key for _, key in found]
        contents: list[Command] = []
        for key, (_, kind) in zip(keys, clients.run([[b"TYPE", key] for key in keys]), strict=True):
            lines = [*CONTENTS[kind], b"TTL k"]
            contents += [[key if it == b"k" else it for it in line.split()] for line in lines]
        clients.run([*contents, [flush]])
