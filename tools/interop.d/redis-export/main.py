"""Moves keys of every type from Valkey to Tandem and back, and compares the two ends."""

import argparse
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import stores
from launcher import Cluster, until
from resp import Connection, Reply

SOURCE_PORT, TARGET_PORT = 14920, 14921
DATABASES = [b"0", b"3"]
DEADLINE_MS = 4_102_444_800_000
# Each conversion between an expiry time and a TTL adds the latency of a request.
TOLERANCE_MS = 1_000

FILL = b"""
for n = 1, tonumber(ARGV[1]) do
    redis.call('rpush', 'list', n % 3 == 0 and n or 'element ' .. n)
    redis.call('sadd', 'set', 'member ' .. n)
    redis.call('hset', 'hash', 'field ' .. n, n)
    redis.call('zadd', 'zset', n / 7, 'member ' .. n)
    redis.call('xadd', 'stream', math.floor(n / 3) .. '-' .. n % 3, n % 50 == 0 and 'b' or 'a', n)
end
for _, bytes in ipairs({0, 63, 64, 125, 126, 4095, 4096, 16377, 16379, tonumber(ARGV[3]), 3000000}) do
    redis.call('xadd', 'long entries', '*', 'a', string.rep('x', bytes))
    redis.call('set', 'string ' .. bytes, string.rep('\\255', bytes))
end
redis.call('set', '', 'the empty key')
redis.call('zadd', 'infinities', '-inf', 'a', 'inf', 'b')
redis.call('xgroup', 'create', 'no entries', 'group', '$', 'mkstream')
redis.call('xgroup', 'create', 'stream', 'group', '0')
redis.call('xreadgroup', 'group', 'group', 'second', 'count', 3, 'streams', 'stream', '>')
redis.call('xreadgroup', 'group', 'group', 'first', 'count', 2, 'streams', 'stream', '>')
redis.call('xdel', 'stream', '0-2')
redis.call('pexpireat', 'hash', ARGV[2])
redis.call('pexpireat', 'string 63', ARGV[2])
"""


def call(connection: Connection, *words: bytes) -> Reply:
    connection.send([words])
    reply = connection.read()
    if reply[0] == "-":
        raise RuntimeError(f"{words[0]!r} failed: {reply[1]!r}")
    return reply


def keys_of(connection: Connection) -> list[bytes]:
    _, found = call(connection, b"KEYS", b"*")
    return [key[1] for key in found if isinstance(key, tuple) and isinstance(key[1], bytes)]


@contextmanager
def server(program: str, port: int, directory: Path) -> Iterator[Connection]:
    """Loads the directory's dump.rdb, with all integrity checks."""
    with Cluster(Path(program), directory) as processes:
        command = [program, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
        command += ["--enable-debug-command", "local", "--sanitize-dump-payload", "yes"]
        processes.serve("server", port, [*command, "--repl-diskless-sync-delay", "0"])
        until("the end of loading", 300, lambda: stores.ask(b"PING", port) == b"+PONG\r\n")
        with closing(Connection(port, 600)) as connection:
            yield connection


def state_of(connection: Connection) -> list[Reply]:
    """What must be equal. The digest omits expiry times and groups."""
    state = [call(connection, b"DEBUG", b"DIGEST")]
    for database in DATABASES:
        call(connection, b"SELECT", database)
        for key in (b"hash", b"string 63"):
            _, deadline = call(connection, b"PEXPIRETIME", key)
            if not isinstance(deadline, bytes) or abs(int(deadline) - DEADLINE_MS) > TOLERANCE_MS:
                raise RuntimeError(f"{key!r} expires at {deadline!r} instead of {DEADLINE_MS}")
        state += [call(connection, b"XPENDING", b"stream", b"group")]
        state += [call(connection, b"XINFO", b"GROUPS", b"no entries")]
        state += [call(connection, b"XREVRANGE", b"long entries", b"+", b"-")]
    return state


def copy_keys(source: Connection, tandem: Connection, target: Connection) -> None:
    """Copies each key to Tandem with MIGRATE, and from there with DUMP and RESTORE."""
    for connection in (tandem, target):
        call(connection, b"FLUSHALL")
    for database in DATABASES:
        for connection in (source, tandem, target):
            call(connection, b"SELECT", database)
        for key in keys_of(source):
            address = [b"127.0.0.1", b"%d" % stores.PORT]
            call(source, b"MIGRATE", *address, b"", database, b"600000", b"COPY", b"KEYS", key)
            (_, payload), (_, deadline) = (call(tandem, it, key) for it in (b"DUMP", b"PEXPIRETIME"))
            assert isinstance(payload, bytes) and isinstance(deadline, bytes)
            call(target, b"RESTORE", key, b"%d" % max(int(deadline), 0), payload, b"ABSTTL")
            if key in (b"hash", b"string 63"):
                # A relative TTL starts late by the duration of a large transfer.
                call(target, b"PEXPIREAT", key, b"%d" % DEADLINE_MS)


def check_exports(store: stores.Store, source: Connection, program: str) -> bool:
    assert store.cli and store.folder
    cli, directory, verdicts = store.cli, store.folder / "target", []
    directory.mkdir(exist_ok=True)
    file, expected = directory / "dump.rdb", state_of(source)
    tools = Path(shutil.which("valkey-server") or "").resolve().parent

    def compare(way: str, target: Connection) -> None:
        verdicts.append(state_of(target) == expected)
        print(f"{Path(program).name}, {way}: {'equal' if verdicts[-1] else 'DIFFERENT'}", flush=True)

    def check_file(way: str) -> None:
        subprocess.run([tools / "redis-check-rdb", file], check=True, stdout=subprocess.DEVNULL)
        with server(program, TARGET_PORT, directory) as target:
            compare(way, target)
        file.unlink()

    started = time.monotonic()
    print(cli("export", "--rdb", str(file)).strip(), f"in {time.monotonic() - started:.1f} s")
    check_file("export --rdb")
    sync = [str(tools / "valkey-cli"), "-p", str(stores.PORT), "--rdb", str(file)]
    subprocess.run(sync, check=True, capture_output=True)
    check_file("valkey-cli --rdb")
    with server(program, TARGET_PORT, directory) as target:
        call(target, b"SET", b"stale", b"1")
        url = f"redis://127.0.0.1:{TARGET_PORT}"
        try:
            cli("export", "--to", url)
            raise RuntimeError("the export has written to a server with keys")
        except subprocess.CalledProcessError:
            cli("export", "--to", url, "--replace")
        compare("export --to", target)
        with closing(Connection(stores.PORT, 600)) as tandem:
            copy_keys(source, tandem, target)
        compare("MIGRATE, DUMP and RESTORE", target)
    return all(verdicts)


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-export", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--elements", type=int, default=20_000)
    parser.add_argument("--server", default="valkey-server", metavar="PROGRAM")
    options = parser.parse_args()
    stores.stop_on_sigterm()
    with stores.tandem(options.build) as store:
        assert store.cli and store.folder
        # The digest of a score depends on the version, so both ends run the same program.
        with server(options.server, SOURCE_PORT, store.folder) as source:
            # Redis 7 has another encoding for a stream value of 16,378 bytes (docs/import.md).
            info = stores.ask(b"INFO server", SOURCE_PORT)
            length = b"1" if b"redis_version:7." in info and b"valkey_version" not in info else b"16378"
            for database, elements in zip(DATABASES, (options.elements, 10), strict=True):
                call(source, b"SELECT", database)
                call(source, b"EVAL", FILL, b"0", b"%d" % elements, b"%d" % DEADLINE_MS, length)
            store.cli("import", f"redis://127.0.0.1:{SOURCE_PORT}")
            return 0 if check_exports(store, source, options.server) else 1


if __name__ == "__main__":
    sys.exit(main())
