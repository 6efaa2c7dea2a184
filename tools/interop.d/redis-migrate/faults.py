"""Interruptions of a migration, commands that stop it, and cutovers that fail."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from threading import Event

from launcher import until
from resp import Connection
from stores import PORT

from migration import (
    SOURCE_PORT,
    SOURCE_URL,
    Migration,
    ask,
    expect,
    expect_text,
    info,
    text_of,
)


def until_copied(command: str, expected: str) -> None:
    until(f"{command} to be {expected!r}", 60, lambda: text_of(PORT, command) == expected)


def restarts_continue(migration: Migration) -> None:
    """No restart needs a snapshot or repeats a write, and a TTL that was extended meanwhile holds."""
    migration.server()
    ask(SOURCE_PORT, "SELECT 3", "INCR counter")
    first = migration.follow()
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "HSET session user alice", "PEXPIRE session 3000")
    until_copied("HGET session user", "alice")
    first.kill()
    ask(SOURCE_PORT, "HSET session page 2", "EXPIRE session 5000", "COPY session copy", "SELECT 3", "INCR counter")
    until_copied("EXISTS session", "0")
    second = migration.follow()
    until_copied("HGETALL copy", "user alice page 2")
    ask(SOURCE_PORT, "CLIENT KILL TYPE replica", "SELECT 3", "INCR counter")
    migration.until_logged("continuing from")
    third = migration.follow()
    expect(second.wait(60), 5, "the exit code of a replaced importer")
    ask(SOURCE_PORT, "SELECT 3", "INCR counter")
    migration.cut_over(third)
    expect(text_of(PORT, "SELECT 3", "GET counter"), "4", "the counter")
    expect(info(SOURCE_PORT, "sync_full"), "1", "the number of snapshots")


def lost_backlog_resynchronizes(migration: Migration) -> None:
    migration.server(SOURCE_PORT, "repl-backlog-size 16384")
    ask(SOURCE_PORT, "SET deleted 1", "RPUSH list a b", "SELECT 15", "SET deleted 1")
    importer = migration.follow()
    migration.until_logged("in sync")
    importer.kill()
    ask(SOURCE_PORT, "DEL deleted", "LPOP list", *[f"SET long {'x' * 50_000}"] * 100, "SELECT 15", "DEL deleted")
    importer = migration.follow()
    migration.until_logged("backlog no longer has")
    migration.cut_over(importer)
    expect(text_of(PORT, "KEYS *"), "list long", "the keys")


def flushes_are_applied(migration: Migration) -> None:
    migration.server()
    ask(SOURCE_PORT, "DEBUG POPULATE 10000", "SELECT 2", "SET old 1")
    importer = migration.follow()
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "FLUSHALL", "SET kept 1", "SELECT 15", "MULTI", "SET before 1", "FLUSHDB", "SET after 1", "EXEC")
    migration.cut_over(importer)
    expect(migration.tandem("count").strip(), "3", "the keys, with the record of the cutover")


def unsupported_commands_stop(migration: Migration) -> None:
    migration.server()
    importer = migration.follow()
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "SET before 1", "MULTI", "SET inside 1", "SWAPDB 5 6", "EXEC", "SET after 1")
    expect(importer.wait(60), 5, "the importer's exit code")
    expect_text(migration.log.read_text(), 'cannot apply SWAPDB "5" in database 0')
    expect(text_of(PORT, "KEYS *"), "before", "the keys")
    expect_text(migration.tandem("import", SOURCE_URL, "--dry-run", code=2), "SWAPDB has had 1 call")
    importer = migration.follow(SOURCE_URL, "--skip-unsupported")
    migration.until_logged('skipping SWAPDB "5"')
    until_copied("KEYS *", "after before inside")
    importer.kill()

    # A command that fails in Tandem stops the import too, and a restart repairs its key and the copy.
    importer = migration.follow()
    ask(PORT, "SET list string")
    ask(SOURCE_PORT, "MULTI", "RPUSH list a", "COPY list copy", "EXEC")
    expect(importer.wait(60), 5, "the importer's exit code")
    expect_text(migration.log.read_text(), 'cannot apply RPUSH "list"')
    importer = migration.follow()
    expect_text(migration.tandem("cutover", SOURCE_URL, code=5), "has skipped 1 unsupported item")
    migration.tandem("cutover", SOURCE_URL, "--accept-differences", "--max-pause", "20s")
    migration.cut_over(importer)


def failed_cutovers_change_nothing(migration: Migration) -> None:
    migration.server(SOURCE_PORT, "min-replicas-max-lag 7")

    def check_writable() -> None:
        with closing(Connection(SOURCE_PORT, 0.9)) as connection:
            expect(connection.ask(b"INCR", b"counter")[:1], b":", "a write")
        expect(text_of(SOURCE_PORT, "CONFIG GET min-replicas-to-write").split()[1], "0", "the setting")

    expect_text(migration.tandem("cutover", SOURCE_URL, code=2), "no import follows")
    importer = migration.follow()
    migration.until_logged("in sync")
    importer.send_signal(signal.SIGSTOP)
    check_writable()
    expect_text(migration.tandem("cutover", SOURCE_URL, "--timeout", "1s", code=3), "bytes behind")
    check_writable()
    importer.send_signal(signal.SIGCONT)

    # A cutover waits for a stale key.
    ask(SOURCE_PORT, "ACL SETUSER default -dump")
    importer.send_signal(signal.SIGSTOP)
    ask(SOURCE_PORT, "MULTI", "SET key 1 PX 500", "APPEND key 2", "PERSIST key", "SET clock 1 PX 500", "EXEC")
    until("the expiry", 60, lambda: text_of(SOURCE_PORT, "EXISTS clock") == "0")
    importer.send_signal(signal.SIGCONT)
    if not migration.is_redis_6:
        migration.until_logged("cannot read stale keys")
        expect_text(migration.tandem("cutover", SOURCE_URL, "--timeout", "2s", code=3), "1 stale key")
        check_writable()
    ask(SOURCE_PORT, "ACL SETUSER default +dump")
    expect_text(migration.tandem("export", "--to", SOURCE_URL, "--replace", code=5), "unfinished import")
    migration.cut_over(importer)

    for command in ([b"SET", b"late", b"1"], [b"EVAL", b"return redis.call('set', 'late', 1)", b"0"]):
        with closing(Connection(SOURCE_PORT, 1)) as connection:
            try:
                expect_text(connection.ask(*command).decode(), "NOREPLICAS")
            except TimeoutError:
                expect(migration.is_redis_6, True, "only Redis 6.2 stays paused")
    expect_text(migration.tandem("cutover", SOURCE_URL), "already cut over")
    expect_text(migration.tandem("import", SOURCE_URL, "--follow"), "the import has ended")
    migration.tandem("cutover", SOURCE_URL, "--undo")
    check_writable()
    expect_text(migration.tandem("cutover", SOURCE_URL, code=2), "no import follows")
    expect_text(migration.tandem("import", SOURCE_URL, "--follow", "--replace", code=5), "since a cutover")


def an_attempt_that_fails_late_is_undone(migration: Migration) -> None:
    """A write to an omitted database arrives while the cutover waits, and fails its last check."""
    migration.server()
    url = f"{SOURCE_URL}/0"
    importer = migration.follow(url)
    migration.until_logged("in sync")
    importer.send_signal(signal.SIGSTOP)
    ask(SOURCE_PORT, "SET key 1")
    cutover = migration.spawn("cutover", url)
    migration.until_logged("waiting")
    expect_text(migration.tandem("cutover", url, code=3), "another cutover is running")
    cutover.send_signal(signal.SIGHUP)
    ask(SOURCE_PORT, "SELECT 3", "SET omitted 1")
    importer.send_signal(signal.SIGCONT)
    expect(cutover.wait(60), 3, "the cutover's exit code")
    migration.until_logged("the source accepts writes")
    expect(text_of(SOURCE_PORT, "SELECT 3", "DEL omitted"), "1", "a write")
    migration.cut_over(importer, url)


def new_stale_keys_prevent_no_cutover(migration: Migration) -> None:
    """A rate limiter's counters expire during the lag, and the result of each `SORT` is stale."""
    migration.server()
    ask(SOURCE_PORT, "RPUSH list 2 1")
    importer = migration.follow()
    migration.until_logged("in sync")
    limiter = b"if redis.call('INCR', KEYS[1]) == 1 then redis.call('PEXPIRE', KEYS[1], 300) end"
    has_ended = Event()

    def write() -> None:
        # Each pipeline makes more keys stale than the importer repairs at a time.
        commands = [[b"SORT", b"list", b"STORE", b"sorted:%d" % number] for number in range(1_500)]
        commands += [[b"EVAL", limiter, b"1", b"rate:%d" % number] for number in range(20)]
        rounds = 0
        while not has_ended.wait(0.001):
            # The lag stays below two pipelines, however slow the importer is.
            if int(text_of(PORT, "GET round") or 0) < rounds - 1:
                continue
            rounds += 1
            # The cutover closes a connection that the source no longer serves after the pause.
            with closing(Connection(SOURCE_PORT)) as connection, suppress(ConnectionError):
                connection.send([[b"SET", b"round", b"%d" % rounds], *commands])
                for _ in range(len(commands) + 1):
                    connection.read()

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            until_copied("EXISTS sorted:99", "1")
            expect(migration.json("verify", SOURCE_URL, "--timeout", "3m")["different"], 0, "the different keys")
            migration.tandem("cutover", SOURCE_URL, "--max-pause", "20s", "--timeout", "3m")
        finally:
            has_ended.set()
        writer.result()
    until("the counters' expiry", 60, lambda: text_of(SOURCE_PORT, "KEYS rate:*") == "")
    migration.cut_over(importer)


def held_writes_wait(migration: Migration) -> None:
    """Also: an importer whose snapshot arrives after the cutover deletes nothing."""
    migration.server()
    importer = migration.follow()
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "CONFIG SET repl-diskless-sync yes", "CONFIG SET repl-diskless-sync-delay 1000")
    late = migration.follow(SOURCE_URL, "--replace")
    until("the second importer", 60, lambda: "wait_bgsave" in text_of(SOURCE_PORT, "INFO replication"))
    migration.tandem("cutover", SOURCE_URL, "--hold")
    ask(PORT, "SET production 1")
    with closing(Connection(SOURCE_PORT)) as connection:
        connection.send([[b"SET", b"held", b"1"]])
        until("the write to wait", 60, lambda: info(SOURCE_PORT, "blocked_clients") == "1")
        expect_text(migration.tandem("cutover", SOURCE_URL), "already cut over: the source refuses")
        if not migration.is_redis_6:
            expect_text(connection.read_first_line().decode(), "NOREPLICAS")
    ask(SOURCE_PORT, "CONFIG SET repl-diskless-sync-delay 0")
    expect((importer.wait(60), late.wait(60)), (0, 5), "the importers' exit codes")
    expect(text_of(PORT, "GET production"), "1", "the write after the cutover")


def no_paused_pipeline_hangs(migration: Migration) -> None:
    """After a pause, Valkey 9.1 answers only the commands of a pipeline that it had already parsed."""
    migration.server()
    importer = migration.follow()
    migration.until_logged("in sync")
    migration.tandem("cutover", SOURCE_URL, "--hold")
    expect(importer.wait(60), 0, "the importer's exit code")
    # Redis 6.2 stays paused until the cutover is undone.
    for options in [["--undo"]] if migration.is_redis_6 else [[], ["--undo"]]:
        if options:
            ask(SOURCE_PORT, "CONFIG SET min-replicas-to-write 0", "CLIENT PAUSE 600000 WRITE")
        with closing(Connection(SOURCE_PORT)) as connection, closing(Connection(SOURCE_PORT)) as idle:
            connection.send([[b"SET", b"held", b"1"]] * 2_000)
            until("the pipeline to wait", 60, lambda: info(SOURCE_PORT, "blocked_clients") == "1")
            migration.tandem("cutover", SOURCE_URL, *options)
            # Each command gets a reply, or the connection is closed. A timeout fails the test.
            with suppress(ConnectionError):
                for _ in range(2_000):
                    connection.read()
            expect(idle.ask(b"PING"), b"+PONG", "the reply to another client")


def undo_names_missing_servers(migration: Migration) -> None:
    migration.server()
    replica = migration.server(SOURCE_PORT + 1, f"replicaof 127.0.0.1 {SOURCE_PORT}")
    until("the replica", 60, lambda: info(SOURCE_PORT + 1, "master_link_status") == "up")
    importer = migration.follow()
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "SET key 1")
    until_copied("GET key", "1")
    expect(text_of(SOURCE_PORT, "SET key 2", "WAIT 2 1500"), "1", "the replicas that count")
    migration.cut_over(importer)
    expect_text(text_of(SOURCE_PORT + 1, "CONFIG GET min-replicas-to-write"), "1000000")
    replica.kill()
    replica.wait()
    expect_text(migration.tandem("cutover", SOURCE_URL, "--undo", code=3), f"127.0.0.1:{SOURCE_PORT + 1}")
    expect(text_of(SOURCE_PORT, "SET key 3"), "OK", "a write")


def verify_evicts_nothing(migration: Migration) -> None:
    migration.server(SOURCE_PORT, "rdbcompression no")
    ask(SOURCE_PORT, *(f"SETRANGE key{number} 200000 x" for number in range(200)))
    migration.tandem("import", SOURCE_URL)
    limit = int(info(SOURCE_PORT, "used_memory")) + (12 << 20)
    ask(SOURCE_PORT, "CONFIG SET maxmemory-policy allkeys-lru", f"CONFIG SET maxmemory {limit}")
    migration.tandem("verify", SOURCE_URL)
    expect(info(SOURCE_PORT, "evicted_keys"), "0", "the evicted keys")


def differences_are_found(migration: Migration) -> None:
    migration.server()
    keys = ["missing", "type", "value", "ttl"]
    ask(SOURCE_PORT, *(f"SET {key} 1" for key in keys), "RPUSH order a b", "ZADD score 1 a", "XADD group 1 a b")
    ask(SOURCE_PORT, "XGROUP CREATE group g 0", "XREADGROUP GROUP g alice STREAMS group >", "SADD same a b")
    migration.tandem("import", SOURCE_URL)
    expect(migration.json("verify", SOURCE_URL)["compared"], 8, "the compared keys")
    ask(PORT, "DEL missing type", "SADD type 1", "SET value 2", "EXPIRE ttl 500", "LMOVE order order LEFT RIGHT")
    ask(PORT, "ZADD score 2 a", "XCLAIM group g bob 0 1", "SELECT 4", "SET extra 1")
    ask(SOURCE_PORT, "SET expiring 1 PX 4900")
    output = migration.tandem("verify", SOURCE_URL, code=1)
    for key in [*keys, "order", "score", "group", "extra", "expiring"]:
        expect_text(output, f'the key "{key}"')
    expect_text(output, "9 different")


SCENARIOS = [
    restarts_continue,
    lost_backlog_resynchronizes,
    flushes_are_applied,
    unsupported_commands_stop,
    failed_cutovers_change_nothing,
    an_attempt_that_fails_late_is_undone,
    new_stale_keys_prevent_no_cutover,
    held_writes_wait,
    no_paused_pipeline_hangs,
    undo_names_missing_servers,
    verify_evicts_nothing,
    differences_are_found,
]
