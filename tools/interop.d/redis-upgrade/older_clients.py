"""The sidecar and the command line of an older release, against the current servers."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import stores
from launcher import Cluster
from upgrade import ROUNDS_MIN, Client

HOT_SCRIPT = "return redis.call('incr', KEYS[1]) - redis.call('incr', KEYS[2])"
HOT_SCRIPTS = 50


def check_sidecars(old_port: int, new_port: int) -> None:
    old, new = Client("old", old_port), Client("new", new_port)
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        result = pool.submit(old.run, stop)
        try:
            stores.until("the client", 120, lambda: old.rounds >= ROUNDS_MIN or result.done())
        finally:
            stop.set()
        result.result()
        # Scripts of both versions contend for two keys, and neither starves.
        list(pool.map(contend, [old, new]))
    for writer, reader in ((old, new), (new, old)):
        name = writer.name
        writer.expect(
            (["hset", f"{name}:hash", "field", "value"], [1]),
            (["sadd", f"{name}:set", "member"], [1]),
            (["zadd", f"{name}:sorted", 1, "member"], [1]),
        )
        reader.expect(
            (["hgetall", f"{name}:hash"], ["field", "value"]),
            (["smembers", f"{name}:set"], ["member"]),
            (["zrange", f"{name}:sorted", 0, -1], ["member"]),
            (["mget", "hot", "other"], [2 * HOT_SCRIPTS] * 2),
        )


def contend(client: Client) -> None:
    for _ in range(HOT_SCRIPTS):
        client.expect((["eval", HOT_SCRIPT, 2, "hot", "other"], [0]))


def check_command_line(cluster: Cluster, binary: str) -> None:
    old = partial(cluster.run, program=binary)
    old("put", "cli/counter", "1", "--ttl", "1h")
    old("txn", "expect cli/counter 1", "put cli/a 2", "put cli/b 3")
    old("lease", "grant", "worker", "--ttl", "1m")
    cluster.run("put", "cli/leased", "4", "--lease", "worker")
    old("lock", "cli-lock", "--", "true")
    for command in (["get", "cli/b"], ["scan", "cli/"], ["count", "cli/"]):
        if (printed := old(*command)) != (expected := cluster.run(*command)):
            raise RuntimeError(f"{command} printed {printed!r} instead of {expected!r}")
    old("lease", "revoke", "worker")
    stores.until("the end of the lease", 60, lambda: old("count", "cli/").strip() == "3")
    if len(json.loads(old("status", "-o", "json"))["servers"]) != 3:
        raise RuntimeError("the status lacks a server")
    old("admin", "config", "show")
    old("--timeout", "5m", "admin", "restart", "--rolling")


def run(old: Path, new: Path) -> None:
    binary = str((old / "tandem").resolve())
    old_port, new_port = stores.PORT, stores.PORT + 1
    with Cluster(new / "tandem") as cluster:
        cluster.configure("redis-interop", stores.CLUSTER_PORT, [])
        # Older programs reject the keys that were added since.
        example = ["example-config", "--name=redis-interop", f"--port={stores.CLUSTER_PORT}"]
        (cluster.folder / "cluster.toml").write_text(cluster.run(*example, program=binary))
        cluster.start()
        cluster.serve("old-sidecar", old_port, [binary, "--resp", str(old_port), "--timeout", "30s"])
        cluster.start_sidecar(new_port, "--timeout", "30s")
        check_sidecars(old_port, new_port)
        check_command_line(cluster, binary)
        print(f"passed: the sidecar and the command line of {cluster.run('--version', program=binary).strip()}")
