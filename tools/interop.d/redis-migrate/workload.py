"""Sends the differential test's random commands to a source that is being followed.

The generator's TTLs are far away, so other commands add TTLs that end during the lag, and pops that
block. The importer and a Tandem server are killed in turn. Besides `verify`, the source's own
DEBUG DIGEST is compared with that of an export.
"""

import random
import signal
import sys
import time
from contextlib import closing
from pathlib import Path

from launcher import until
from resp import Command, Connection, Reply

from migration import SOURCE_PORT, Migration, ask, expect, info, text_of

sys.path.append(str(Path(__file__).resolve().parents[1] / "redis-diff"))
from generate import Generator  # noqa: E402

FAULTS = 6
SHORT_LIVED_KEYS = 200
# With some arguments, these crash Redis 6.2, overflow unnoticed, or leave an empty key.
BROKEN_IN_REDIS_6 = {b"ZRANGESTORE", b"DECRBY", b"HINCRBYFLOAT"}
# Redis 6.2 rounds a timeout of 1 ms to none. A BITFIELD that fails still extends its string, which
# no version sends to its replicas.
REPLACED_WORDS = {b"0.001": b"0.002", b".001": b"0.002", b"1E-3": b"0.002", b"FAIL": b"WRAP"}
# It stays until the end, and `verify` must not take it for a key.
LIBRARY = b"#!lua name=kept\nredis.register_function('kept', function() return 1 end)"
BLOCKED = ["BLMOVE jobs taken LEFT RIGHT 0", "BZPOPMIN ranked 0", "XREADGROUP GROUP g c BLOCK 0 STREAMS events >"]
UNBLOCKING = ["RPUSH jobs a b", "ZADD ranked 1 a 2 b", "XADD events MAXLEN ~ 150 * a b"]


def words(lines: list[str]) -> list[Command]:
    return [line.encode().split() for line in lines]


def short_lived(rng: random.Random) -> list[Command]:
    key, other = (f"short:{rng.randrange(SHORT_LIVED_KEYS)}" for _ in range(2))
    then = [f"PERSIST {key}", f"RENAME {key} {other}", f"SUNIONSTORE {other} {other} {key}", f"SPOP {key}"]
    then += [f"COPY {key} kept:{rng.random()}\nPERSIST {key}", f"PEXPIRE {key} {rng.choice([2, 30, 300, 1500])}"]
    if rng.random() < 0.05:
        # Which members this finds depends on the order in which a server visits them.
        places = " ".join(f"{rng.uniform(-5, 5)} {rng.uniform(-5, 5)} {name}" for name in range(20))
        search = "FROMLONLAT 0 0 BYRADIUS 900 km COUNT 3 ANY"
        return words([f"GEOADD places {places}", f"GEOSEARCHSTORE near:{key} places {search}"])
    return words([f"SADD {key} {rng.randrange(30)}", *rng.choices(then, [1, 1, 1, 1, 1, 10])[0].split("\n")])


def batch_of(seed: int) -> list[Command]:
    steps = Generator(seed).batch(int(time.time()))
    commands = [it for step in steps if step.client == 0 for it in step.commands]
    # A failed AUTH can end a pipeline on Redis 8.
    commands = [it for it in commands if it[0].upper() not in (b"AUTH", b"KEYS", b"SCAN")]
    return [[REPLACED_WORDS.get(word.upper(), word) for word in it] for it in commands]


def first_difference() -> str:
    with closing(Connection(SOURCE_PORT)) as source, closing(Connection(SOURCE_PORT + 1)) as copy:

        def both(*command: bytes) -> list[Reply]:
            for connection in (source, copy):
                connection.send([command])
            return [source.read(), copy.read()]

        for _, key in both(b"KEYS", b"*")[0][1]:
            if len({str(it) for it in both(b"DEBUG", b"DIGEST-VALUE", key)}) > 1:
                return f"{key!r}: {both(b'DUMP', key)}"
    return "no key"


def random_commands(migration: Migration) -> None:
    migration.server()
    rng, total = random.Random(migration.options.seed), migration.options.commands
    ask(SOURCE_PORT, "XGROUP CREATE events g $ MKSTREAM")
    importer, sent, faults, seed = None, 0, 0, migration.options.seed
    with closing(Connection(SOURCE_PORT)) as client, closing(Connection(SOURCE_PORT)) as blocked:
        if not migration.is_redis_6:
            client.send([[b"FUNCTION", b"LOAD", LIBRARY]])
            client.read()
        while sent < total:
            commands = [*batch_of(seed), [b"RESET"], *short_lived(rng)]
            if migration.is_redis_6:
                commands = [it for it in commands if BROKEN_IN_REDIS_6.isdisjoint(map(bytes.upper, it))]
            seed += 1
            if seed % 10 == 0:
                kind = rng.randrange(len(BLOCKED))
                blocked.send(words([BLOCKED[kind]]))
                commands += words([UNBLOCKING[kind]])
            client.send(commands)
            for _ in commands:
                client.read()
            if seed % 10 == 0:
                blocked.read()
            sent += len(commands)
            if sent > total * (faults + 1) // (FAULTS + 2):
                faults += 1
                if importer is None:
                    importer = migration.follow()
                    migration.until_logged("in sync")
                elif faults % 3 == 2:
                    importer.kill()
                    importer = migration.follow()
                elif faults % 3 == 0 and migration.store.kill:
                    migration.store.kill(faults)
                else:
                    importer.send_signal(signal.SIGSTOP)
            if importer and seed % 500 == 0:
                importer.send_signal(signal.SIGCONT)
    assert importer
    importer.send_signal(signal.SIGCONT)
    # No key may expire between the two digests.
    names = [f"short:{it}" for it in range(SHORT_LIVED_KEYS)] + text_of(SOURCE_PORT, "KEYS kept:*").split()
    ask(SOURCE_PORT, *(f"PERSIST {name}" for name in names))
    # A scan deletes the expired keys, which the digest would include. Redis 6.2 stays paused later.
    ask(SOURCE_PORT, *(line for number in (0, 1) for line in (f"SELECT {number}", "SCAN 0 COUNT 100000000")))
    migration.cut_over(importer)
    expect(info(SOURCE_PORT, "sync_full"), "1", "the number of snapshots")

    (target := migration.folder / str(SOURCE_PORT + 1)).mkdir()
    version = migration.rdb_version()
    keys = migration.json("export", "--rdb", str(target / "dump.rdb"), "--rdb-version", version)["keys"]
    migration.server(SOURCE_PORT + 1)
    until("the end of loading", 300, lambda: info(SOURCE_PORT + 1, "loading") == "0")
    if text_of(SOURCE_PORT + 1, "DEBUG DIGEST") != text_of(SOURCE_PORT, "DEBUG DIGEST"):
        raise RuntimeError(f"the digests differ; in database 0: {first_difference()}")
    print(f"{sent} commands, {keys} keys, equal digests")
