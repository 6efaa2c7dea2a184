"""A migration must not lose the only copy, succeed with other data, or change an unrelated server."""

import signal
import subprocess
from contextlib import closing
from pathlib import Path

from faults import until_copied
from launcher import ENVIRONMENT, background, until
from resp import Connection, Reply
from stores import PORT

from migration import (
    SOURCE_PORT,
    SOURCE_URL,
    Migration,
    Process,
    SentinelService,
    ask,
    expect,
    expect_text,
    info,
    text_of,
)

REPLICA_PORT, OTHER_PORT = SOURCE_PORT + 1, SOURCE_PORT + 2
LIBRARY = b"#!lua name=shop\nredis.register_function('buy', function() return 1 end)"
# No key of Tandem can have this name, and no value this size.
LONG_NAME = "k" * 70_000
LONG_VALUE_END = 65 << 20
CLOCK_SOURCE = Path(__file__).resolve().parents[3] / "tests/cluster/harness/preload/clock.c"


def send(port: int, *commands: list[bytes]) -> Reply:
    with closing(Connection(port)) as connection:
        connection.send(commands)
        return [connection.read() for _ in commands][-1]


def read_checkpoint() -> bytes:
    _, stored = send(PORT, [b"SELECT", b"15"], [b"GET", b"tandem:import"])
    assert isinstance(stored, bytes)
    return stored


def follow(migration: Migration, *arguments: str) -> Process:
    count = migration.log.read_text().count("in sync")
    importer = migration.follow(*arguments)
    migration.until_logged("in sync", count + 1)
    return importer


def start_replica(migration: Migration, *settings: str) -> None:
    migration.server(REPLICA_PORT, f"replicaof 127.0.0.1 {SOURCE_PORT}", *settings)
    until("the replica", 60, lambda: info(REPLICA_PORT, "master_link_status") == "up")


def restart(migration: Migration, source: Process) -> Process:
    source.kill()
    source.wait()
    return migration.server()


def expect_stop(migration: Migration, importer: Process, keys: str) -> None:
    expect(importer.wait(60), 5, "the importer's exit code")
    expect_text(migration.log.read_text().splitlines()[-1], "may be the only copy")
    expect(text_of(PORT, "KEYS *"), keys, "the keys")


def a_restarted_source_deletes_nothing(migration: Migration) -> None:
    """The source restarts empty, and then from an old snapshot."""
    source = migration.server()
    ask(SOURCE_PORT, "SET first 1")
    importer = follow(migration)
    source = restart(migration, source)
    expect_stop(migration, importer, "first")
    expect_stop(migration, migration.follow(), "first")

    ask(SOURCE_PORT, "SET saved 1")
    importer = follow(migration, SOURCE_URL, "--replace")
    ask(SOURCE_PORT, "SAVE", "SET unsaved 1")
    until_copied("KEYS *", "saved unsaved")
    restart(migration, source)
    expect_stop(migration, importer, "saved unsaved")


def a_restart_before_a_new_snapshot_deletes_nothing(migration: Migration) -> None:
    source = migration.server(SOURCE_PORT, "repl-backlog-size 16384")
    ask(SOURCE_PORT, "SET first 1")
    importer = follow(migration)
    importer.kill()
    until("the importer's end", 60, lambda: info(SOURCE_PORT, "connected_slaves") == "0")
    ask(SOURCE_PORT, *[f"SET long {'x' * 50_000}"] * 100)
    ask(SOURCE_PORT, "CONFIG SET repl-diskless-sync yes", "CONFIG SET repl-diskless-sync-delay 1000")
    importer = migration.follow()
    until("the request for a snapshot", 60, lambda: "wait_bgsave" in text_of(SOURCE_PORT, "INFO replication"))
    restart(migration, source)
    expect_stop(migration, importer, "first")


def a_snapshot_outlives_its_source(migration: Migration) -> None:
    """The source is lost while its snapshot is being loaded, and a later write waits."""
    source = migration.server(SOURCE_PORT, "repl-diskless-sync no")
    ask(SOURCE_PORT, "DEBUG POPULATE 10000")
    importer = migration.follow()
    until("the first keys", 60, lambda: text_of(PORT, "DBSIZE") != "0")
    ask(SOURCE_PORT, "SET later 1")
    # The server sends a write to its replicas before it reads another request.
    ask(SOURCE_PORT, "PING")
    restart(migration, source)
    expect(importer.wait(120), 5, "the importer's exit code")
    expect(text_of(PORT, "DBSIZE"), "10001", "the keys")
    ask(SOURCE_PORT, "FLUSHALL")
    follow(migration, SOURCE_URL, "--replace")
    expect(text_of(PORT, "DBSIZE"), "0", "the keys after --replace")


def only_lost_writes_stop_a_failover(migration: Migration) -> None:
    """The new primary lacks a message, and then a write."""
    migration.server(SOURCE_PORT, "repl-diskless-sync no")
    start_replica(migration, "repl-diskless-sync no")
    importer = follow(migration)
    for old, new, lost in ((SOURCE_PORT, REPLICA_PORT, "PUBLISH a b"), (REPLICA_PORT, SOURCE_PORT, "SET lost 1")):
        ask(old, "INCR counter", "WAIT 1 0")
        ask(new, "REPLICAOF NO ONE")
        ask(old, lost)
        migration.tandem("verify", f"redis://127.0.0.1:{old}")
        importer.kill()
        ask(old, f"REPLICAOF 127.0.0.1 {new}")
        until("the replica", 60, lambda port=old: info(port, "master_link_status") == "up")
        importer = migration.follow() if lost.startswith("SET") else follow(migration)
    expect_stop(migration, importer, "counter lost")


def evicted_keys_return_whole(migration: Migration) -> None:
    """A delete in Tandem stands for an eviction. The importer restarts from both checkpoint versions."""
    migration.server()
    ask(SOURCE_PORT, "HSET user name alice", "EXPIRE user 600", "SET counter 500", "SADD tags a")
    importer = follow(migration)
    ask(SOURCE_PORT, "RPUSH list a b", "LPOP list")
    until_copied("LLEN list", "1")
    for version in (None, 2, 1):
        if version:
            importer.kill()
            importer.wait()
        if version == 1:
            # Version 1 ends before the details: no omitted key, a full index, no snapshot, one shard.
            stored = read_checkpoint()
            record = b"\1" + stored[1 : stored.rindex(b"\0\1\0\1")]
            send(PORT, [b"SELECT", b"15"], [b"SET", b"tandem:import", record], [b"DEL", b"tandem:import:ttls"])
            importer = follow(migration)
        expect(text_of(PORT, "DEL user counter list tags"), "4", "the deleted keys")
        ask(SOURCE_PORT, "HINCRBY user visits 1", "INCR counter", "RPUSH list c", "SUNIONSTORE all tags")
        if version == 2:
            importer = follow(migration)
        migration.tandem("verify", SOURCE_URL)

    # Keys that the source has deleted itself need no repair.
    ask(SOURCE_PORT, "CONFIG RESETSTAT")
    for commands in (["RPUSH jobs a"], ["RENAME jobs taken"], ["RPUSH jobs b", "LPOP taken"], ["RPUSH taken c"]):
        ask(SOURCE_PORT, *commands)
        until_copied("EXISTS jobs taken taken", text_of(SOURCE_PORT, "EXISTS jobs taken taken"))
    expect("cmdstat_dump" in text_of(SOURCE_PORT, "INFO commandstats"), False, "a repair")
    migration.cut_over(importer)


def a_wrong_clock_changes_no_ttl(migration: Migration) -> None:
    """The importer's clock is an hour ahead, and then steps to ten minutes behind."""
    library, offsets = migration.folder / "clock.so", migration.folder / "offsets"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, CLOCK_SOURCE, "-ldl"], check=True)
    environment = {**ENVIRONMENT, "LD_PRELOAD": str(library), "CLOCK_FILE": str(offsets)}

    def spawn(*arguments: str) -> Process:
        command = [migration.binary, "import", SOURCE_URL, *arguments]
        return migration.enter_context(background(command, migration.log, migration.cluster_folder, environment))

    migration.server()
    offsets.write_text("3600 3600")
    ask(SOURCE_PORT, "SET session 1 EX 1800", "HSET user name alice", "EXPIRE user 7200")
    for method in ([], ["--scan"]):
        expect(spawn(*method).wait(60), 0, "the exit code of the import")
        migration.tandem("verify", SOURCE_URL)
        export = [migration.binary, "export", "--to", SOURCE_URL, "--replace"]
        with background(export, migration.log, migration.cluster_folder, environment) as process:
            expect(process.wait(60), 0, "the exit code of the export")
        migration.tandem("verify", SOURCE_URL)
        ask(PORT, "FLUSHALL")

    importer = spawn("--follow")
    migration.until_logged("in sync")
    _, payload = ask(SOURCE_PORT, "SET early 1 EX 1800", "EXPIRE user 900", "DUMP user")
    assert isinstance(payload, bytes)
    send(SOURCE_PORT, [b"RESTORE", b"copy", b"900000", payload])
    migration.tandem("verify", SOURCE_URL)
    (stepped := migration.folder / "stepped").write_text("-600 -600")
    stepped.replace(offsets)
    ask(SOURCE_PORT, "SET late 1 EX 1800", "HSET user visits 1")
    migration.cut_over(importer)


def skipped_data_refuses_a_cutover(migration: Migration) -> None:
    migration.server()
    ask(SOURCE_PORT, f"SETRANGE long {LONG_VALUE_END} x", f"SETRANGE flushed {LONG_VALUE_END} x", "MOVE flushed 1")
    importer = follow(migration, SOURCE_URL, "--skip-unsupported")
    importer.kill()
    importer = follow(migration, SOURCE_URL, "--skip-unsupported")
    ask(SOURCE_PORT, "APPEND long y")
    expect_text(migration.tandem("cutover", SOURCE_URL, code=5), "omits 2 unsupported keys")
    expect(text_of(PORT, "EXISTS long"), "0", "the fragments")
    ask(SOURCE_PORT, "SET long short", "SELECT 1", "FLUSHDB", f"SET {LONG_NAME} 1")
    refusal = migration.tandem("cutover", SOURCE_URL, code=5)
    expect(("omits" in refusal, "skipped 1 unsupported item" in refusal), (False, True), refusal)
    expect_text(migration.tandem("cutover", SOURCE_URL, "--accept-differences", "--max-pause", "20s"), "has skipped")
    expect((importer.wait(60), text_of(PORT, "GET long")), (0, "short"), "the exit code and the replaced key")


def fields_keep_their_ttls(migration: Migration) -> None:
    """Fields expire in the snapshot, in the stream, and before a command that needs them arrives."""
    migration.server()
    if text_of(SOURCE_PORT, "HSET old a 1 b 2 c 3", "HEXPIRE old 600 FIELDS 1 a") != "1":
        print("  this source has no TTLs of fields")
        return
    ask(SOURCE_PORT, *(f"HSET large {it} 1" for it in range(3000)))
    ask(SOURCE_PORT, *(f"HPEXPIRE large {it * 1000} FIELDS 1 {it}" for it in range(600, 3000)))
    importer = follow(migration)
    for key in range(200):
        ask(SOURCE_PORT, f"HSET {key} brief 1 long 1 plain 1", f"HPEXPIRE {key} {1 + key % 20} FIELDS 1 brief")
        ask(SOURCE_PORT, f"HEXPIRE {key} 600 FIELDS 2 long plain", f"HPERSIST {key} FIELDS 1 plain")
    until_copied("EXISTS 199", "1")

    ask(SOURCE_PORT, "HSET late a 1 b 1", "HPEXPIRE late 3000 FIELDS 2 a b")
    until_copied("HLEN late", "2")
    importer.send_signal(signal.SIGSTOP)
    kept = text_of(SOURCE_PORT, "HINCRBY late b 1", "HPERSIST late FIELDS 1 a")
    ask(SOURCE_PORT, "HSETEX emptied PX 500 FIELDS 1 a 1", "EXPIRE emptied 600", "HSET emptied b 1")
    until("the expiry in Tandem", 60, lambda: text_of(PORT, "EXISTS late") == "0")
    importer.send_signal(signal.SIGCONT)

    migration.cut_over(importer)
    expect(text_of(PORT, "HEXISTS late a"), "1" if kept == "1" else "0", "the field that lost its TTL")
    for key, field in (("old", "a"), ("large", "600"), ("7", "long")):
        times = [int(text_of(port, f"HEXPIRETIME {key} FIELDS 1 {field}")) for port in (SOURCE_PORT, PORT)]
        expect(times[0] > 0 and abs(times[0] - times[1]) <= 1, True, f"the times {times} of {key}")


def a_skipped_command_leaves_no_old_value(migration: Migration) -> None:
    """MSETEX does not start with its key. A source without that command keeps the old values."""
    migration.server()
    ask(SOURCE_PORT, "MSET first 1 second 2")
    follow(migration, SOURCE_URL, "--skip-unsupported")
    ask(SOURCE_PORT, "MSETEX 2 first 10 second 20 EX 600", "INCR second")
    migration.tandem("verify", SOURCE_URL)


def a_cutover_waits_for_the_errors_of_a_batch(migration: Migration) -> None:
    """The checkpoint is set to what it is between a batch and the record of its errors."""
    migration.server(SOURCE_PORT, "repl-ping-replica-period 3600")
    importer = follow(migration)
    importer.kill()
    importer.wait()
    stored = read_checkpoint()
    # The record ends with `is_unconfirmed`, and with `stale_since`, which is still one byte.
    expect(stored[-2], 0, "is_unconfirmed")
    send(PORT, [b"SELECT", b"15"], [b"SET", b"tandem:import", stored[:-2] + b"\1" + stored[-1:]])
    migration.tandem("cutover", SOURCE_URL, "--timeout", "2s", code=3)
    migration.cut_over(follow(migration))


def functions_are_compared(migration: Migration) -> None:
    migration.server()
    if migration.is_redis_6:
        expect_text(migration.tandem("verify", SOURCE_URL), "0 different")
        return
    url = f"{SOURCE_URL}/0"
    send(SOURCE_PORT, [b"FUNCTION", b"LOAD", LIBRARY])
    importer = follow(migration, url)
    expect_text(migration.tandem("cutover", url, code=5), 'library "shop" is missing')
    expect_text(migration.log.read_text(), "functions are omitted")
    expect_text(migration.tandem("verify", url, code=1), 'library "shop" is missing')
    send(PORT, [b"FUNCTION", b"LOAD", LIBRARY.replace(b"1", b"2")])
    expect_text(migration.tandem("verify", url, code=1), 'library "shop" has other code')
    send(PORT, [b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY])
    send(PORT, [b"FUNCTION", b"LOAD", LIBRARY.replace(b"shop", b"blog").replace(b"buy", b"post")])
    migration.cut_over(importer, url)
    expect_text(migration.tandem("verify", SOURCE_URL, code=1), 'library "blog" exists only in Tandem')
    ask(SOURCE_PORT, "ACL SETUSER default -function")
    expect_text(migration.tandem("verify", url, code=1), "refuses FUNCTION DUMP")


def stored_geo_searches_keep_their_members(migration: Migration) -> None:
    """All members are equally far away, so the source's unstable sort selects among them."""
    migration.server()
    ask(SOURCE_PORT, "GEOADD places " + " ".join(f"1 1 member{number}" for number in range(120)))
    importer = follow(migration)
    ask(SOURCE_PORT, "GEOSEARCHSTORE near places FROMLONLAT 0 0 BYRADIUS 900 km ASC COUNT 5")
    ask(SOURCE_PORT, "GEORADIUS places 0 0 900 km COUNT 70 DESC STORE far")
    ask(SOURCE_PORT, "GEORADIUSBYMEMBER places member7 900 km COUNT 9 STOREDIST distances")
    migration.cut_over(importer)


def a_replicas_address_is_checked(migration: Migration) -> None:
    """The replica announces the port of another server, as it does behind a port mapping."""
    migration.server()
    migration.server(OTHER_PORT, "min-replicas-to-write 1000000")
    start_replica(migration, f"replica-announce-port {OTHER_PORT}")
    importer = follow(migration)
    expect_text(migration.tandem("cutover", SOURCE_URL, "--undo"), "left unchanged")
    expect_text(text_of(OTHER_PORT, "SET key 1"), "NOREPLICAS")
    ask(OTHER_PORT, "CONFIG SET min-replicas-to-write 0")
    migration.cut_over(importer)
    expect(text_of(OTHER_PORT, "SET key 1"), "OK", "a write to the other server")


def replicas_with_one_address_are_reported(migration: Migration) -> None:
    migration.server()
    start_replica(migration)
    migration.server(OTHER_PORT, f"replicaof 127.0.0.1 {SOURCE_PORT}", f"replica-announce-port {REPLICA_PORT}")
    until("the other replica", 60, lambda: info(OTHER_PORT, "master_link_status") == "up")
    follow(migration)
    expect_text(migration.tandem("cutover", SOURCE_URL, "--max-pause", "20s"), "addresses of two replicas")


def a_cluster_nodes_address_is_checked(migration: Migration) -> None:
    migration.server(SOURCE_PORT, "cluster-enabled yes")
    announced = [f"cluster-announce-port {OTHER_PORT}", f"cluster-announce-bus-port {REPLICA_PORT + 10_000}"]
    migration.server(REPLICA_PORT, "cluster-enabled yes", *announced)
    migration.server(OTHER_PORT)
    ask(SOURCE_PORT, f"CLUSTER ADDSLOTS {' '.join(map(str, range(16384)))}")
    ask(REPLICA_PORT, f"CLUSTER MEET 127.0.0.1 {SOURCE_PORT}")
    primary = text_of(SOURCE_PORT, "CLUSTER MYID")
    until("the replica", 60, lambda: text_of(REPLICA_PORT, f"CLUSTER REPLICATE {primary}") == "OK")
    until("the cluster", 60, lambda: " slave " in text_of(SOURCE_PORT, "CLUSTER NODES"))
    follow(migration)
    expect_text(migration.tandem("cutover", SOURCE_URL, code=2), "cluster-announce-port")
    expect(text_of(OTHER_PORT, "SET key 1"), "OK", "a write to the other server")


def a_primarys_address_is_checked(migration: Migration) -> None:
    """The primary moves to another port and keeps its connections, and another server takes its port."""
    service = SentinelService(migration, migration.server())
    replica_url = f"redis://127.0.0.1:{REPLICA_PORT}"
    expect_text(migration.tandem("verify", replica_url), "0 different")
    expect(text_of(SOURCE_PORT, f"CONFIG SET port {OTHER_PORT}"), "OK", "the new port")
    migration.server()
    ask(SOURCE_PORT, "SET other 1")
    for url, cause in ((replica_url, "another server responds"), (service.URL, "not the one that Sentinel monitors")):
        for command in (["verify"], ["import", "--follow"], ["cutover"], ["cutover", "--undo"]):
            expect_text(migration.tandem(*command, url, code=2), cause)
    migration.tandem("import", service.URL, code=2)
    migration.tandem("export", "--replace", "--to", service.URL, code=2)
    expect((text_of(SOURCE_PORT, "INCR other"), text_of(PORT, "DBSIZE")), ("2", "0"), "the keys")


def undo_reports_a_saved_fence(migration: Migration) -> None:
    migration.server()
    migration.cut_over(follow(migration))
    directory = migration.folder / str(SOURCE_PORT)
    moved = directory.rename(migration.folder / "moved")
    for _ in range(2):
        expect_text(migration.tandem("cutover", SOURCE_URL, "--undo", code=3), "CONFIG REWRITE")
    moved.rename(directory)
    migration.tandem("cutover", SOURCE_URL, "--undo")
    expect("1000000" in (directory / "server.conf").read_text(), False, "the saved fence")


SCENARIOS = [
    a_restarted_source_deletes_nothing,
    a_restart_before_a_new_snapshot_deletes_nothing,
    a_snapshot_outlives_its_source,
    only_lost_writes_stop_a_failover,
    evicted_keys_return_whole,
    a_wrong_clock_changes_no_ttl,
    skipped_data_refuses_a_cutover,
    fields_keep_their_ttls,
    a_skipped_command_leaves_no_old_value,
    a_cutover_waits_for_the_errors_of_a_batch,
    functions_are_compared,
    stored_geo_searches_keep_their_members,
    a_replicas_address_is_checked,
    replicas_with_one_address_are_reported,
    a_cluster_nodes_address_is_checked,
    a_primarys_address_is_checked,
    undo_reports_a_saved_fence,
]
