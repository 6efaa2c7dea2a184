"""A rolling upgrade, while clients of an old and of a new sidecar check every reply."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import stores
from resp import Connection, Reply
from upgrades import install

CLIENTS_PER_SIDECAR = 2
# Every client completes this many rounds before the upgrade, and as many after it.
ROUNDS_MIN = 20
# Every fourth job is large, so that its reply is released explicitly.
JOB_BYTES = [100, 100, 100, 100_000]
SCRIPT = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])"


def flatten(reply: Reply) -> list[bytes]:
    kind, content = reply
    if kind == "-":
        raise RuntimeError(f"a command has failed: {content!r}")
    return [it for part in content for it in flatten(part)] if isinstance(content, list) else [content]


class Client:
    """Has keys of its own, so that it can predict every reply."""

    def __init__(self, name: str, port: int) -> None:
        self.name, self.connection, self.rounds = name, Connection(port), 0

    def expect(self, *pairs: tuple[list[object], list[object]]) -> None:
        self.connection.send([[str(it).encode() for it in command] for command, _ in pairs])
        for command, expected in pairs:
            if (reply := flatten(self.connection.read())) != [str(it).encode() for it in expected]:
                raise RuntimeError(f"{self.name}: {command[0]} returned {str(reply)[:200]}")

    def run(self, stop: threading.Event) -> None:
        queue, stream, one, other, hot = (f"{self.name}:{it}" for it in "abcde")
        self.expect((["xgroup", "create", stream, "group", 0, "mkstream"], ["OK"]))
        while not stop.is_set():
            n = self.rounds + 1
            job = str(n).ljust(JOB_BYTES[n % len(JOB_BYTES)])
            self.expect((["lpush", queue, job], [1]), (["brpop", queue, 0], [queue, job]))
            self.expect(*((["incr", f"{self.name}:{it}"], [n]) for it in range(8)))
            self.expect(*((["incr", hot], [4 * n - it]) for it in (3, 2, 1, 0)))
            self.expect(
                (["multi"], ["OK"]),
                (["incr", one], ["QUEUED"]),
                (["incr", other], ["QUEUED"]),
                (["exec"], [2 * n - 1] * 2),
                (["eval", SCRIPT, 2, one, other], [2 * n]),
            )
            read = ["xreadgroup", "group", "group", "me", "block", 0, "streams", stream, ">"]
            self.expect(
                (["xadd", stream, f"{n}-0", "n", n], [f"{n}-0"]),
                (read, [stream, f"{n}-0", "n", n]),
                (["xack", stream, "group", f"{n}-0"], [1]),
            )
            self.rounds = n


def run(old: Path, new: Path) -> None:
    with TemporaryDirectory() as name:
        install(old, Path(name))
        with stores.tandem(Path(name)) as store:
            install(new, Path(name))
            ports = {"old": store.port(), "new": store.add_sidecar()}
            clients = [
                Client(f"{version}{it}", port)
                for version, port in ports.items()
                for it in range(CLIENTS_PER_SIDECAR)
            ]
            restart_under_load(store, clients)
            for pid in store.servers():
                if not Path(f"/proc/{pid}/exe").samefile(Path(name) / "tandem"):
                    raise RuntimeError(f"process {pid} still runs the old binary")
    print(f"passed: {sum(it.rounds for it in clients)} rounds of 22 commands, and none failed")


def restart_under_load(store: stores.Store, clients: list[Client]) -> None:
    stop = threading.Event()
    with ThreadPoolExecutor(len(clients)) as pool:
        results = [pool.submit(it.run, stop) for it in clients]

        def until_progress() -> None:
            goals = [(it, it.rounds + ROUNDS_MIN) for it in clients]
            stores.until(
                "the clients",
                120,
                lambda: all(it.rounds >= goal for it, goal in goals) or any(it.done() for it in results),
            )

        try:
            until_progress()
            print(store.cli("--timeout", "5m", "admin", "restart", "--rolling").strip())
            until_progress()
        finally:
            stop.set()
        for result in results:
            result.result()
