"""The kinds of sources: Sentinel, Redis Cluster, TLS with an ACL user, and a single database."""

import re
import subprocess
from pathlib import Path

from launcher import until
from stores import PORT

from migration import (
    SOURCE_PORT,
    SOURCE_URL,
    Migration,
    SentinelService,
    ask,
    expect,
    expect_text,
    info,
    text_of,
)

GUIDE = Path(__file__).resolve().parents[3] / "docs/migration.md"


def sentinel(migration: Migration) -> None:
    service = SentinelService(migration, migration.server())
    importer = migration.follow(service.URL)
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "SELECT 1", "INCR counter")
    service.fail_over()
    ask(service.primary(), "SELECT 1", "INCR counter")
    migration.cut_over(importer, service.URL)
    expect(text_of(PORT, "SELECT 1", "GET counter"), "2", "the counter")
    expect(info(service.primary(), "sync_full"), "0", "the new primary's snapshots")


def cluster(migration: Migration) -> None:
    """A slot moves, the primary that the URL names is lost, and one shard is flushed."""
    one, other, replica = ports = [SOURCE_PORT, SOURCE_PORT + 1, SOURCE_PORT + 2]
    processes = [migration.server(port, "cluster-enabled yes", "cluster-node-timeout 2000") for port in ports]
    ids = {port: text_of(port, "CLUSTER MYID") for port in ports}
    for port, slots in ((one, range(8192)), (other, range(8192, 16384))):
        ask(port, f"CLUSTER ADDSLOTS {' '.join(map(str, slots))}", f"CLUSTER MEET 127.0.0.1 {replica}")
    until("the replica", 60, lambda: text_of(replica, f"CLUSTER REPLICATE {ids[one]}") == "OK")
    until("the cluster", 60, lambda: all("cluster_state:ok" in text_of(it, "CLUSTER INFO") for it in ports))
    until("the replica", 60, lambda: info(replica, "master_link_status") == "up")

    def increment_all(primaries: list[int]) -> None:
        for port in primaries:
            ask(port, *(f"INCR key{number}" for number in range(100)), "INCR b")

    increment_all([one, other])
    importer = migration.follow()
    migration.until_logged("in sync")
    increment_all([one, other])
    slot = text_of(one, "CLUSTER KEYSLOT b")
    ask(other, f"CLUSTER SETSLOT {slot} IMPORTING {ids[one]}")
    ask(one, f"CLUSTER SETSLOT {slot} MIGRATING {ids[other]}", f"MIGRATE 127.0.0.1 {other} b 0 5000")
    for port in (other, one):
        ask(port, f"CLUSTER SETSLOT {slot} NODE {ids[other]}")
    migration.until_logged("slots have moved")
    increment_all([one, other])
    until("the new snapshots", 60, lambda: text_of(PORT, "GET b") == "3")

    until("the replica", 60, lambda: info(replica, "master_repl_offset") == info(one, "master_repl_offset"))
    processes[0].kill()
    ask(replica, "CLUSTER FAILOVER TAKEOVER")
    migration.until_logged(f"continuing from 127.0.0.1:{replica}")
    until("the cluster", 60, lambda: all("cluster_state:ok" in text_of(it, "CLUSTER INFO") for it in ports[1:]))
    increment_all([replica, other])
    ask(replica, "FLUSHALL")
    migration.cut_over(importer, f"redis://127.0.0.1:{other}")
    expect(set(text_of(PORT, "MGET b " + " ".join(f"key{it}" for it in range(100))).split()), {"4"}, "the counters")


def tls_and_acl(migration: Migration) -> None:
    """The user has exactly the permissions that the guide lists."""
    folder, port = migration.folder, SOURCE_PORT + 5
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    leaf = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    leaf += ["-addext", "subjectAltName=IP:127.0.0.1"]
    for name, options in (("ca", []), ("node", leaf)):
        files = ["-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem"]
        subprocess.run([*new, *files, *options], cwd=folder, check=True, capture_output=True)
    settings = [f"tls-port {port}", f"tls-ca-cert-file {folder}/ca.pem", f"tls-cert-file {folder}/node.pem"]
    migration.server(SOURCE_PORT, *settings, f"tls-key-file {folder}/node.key")
    [rules] = re.findall(r"ACL SETUSER migration on >PASSWORD ([^`]+)`", GUIDE.read_text())
    expect(text_of(SOURCE_PORT, f"ACL SETUSER migration on >secret {rules} -psync"), "OK", "the ACL rules")
    arguments = [f"rediss://migration:secret@127.0.0.1:{port}", f"--source-cacert={folder}/ca.pem"]
    arguments += [f"--source-cert={folder}/node.pem", f"--source-key={folder}/node.key"]
    refusal = migration.tandem("import", "--follow", *arguments, code=2)
    expect_text(refusal, "import with --scan")
    expect(("secret" in refusal, migration.tandem("count").strip()), (False, "0"), "the password and the keys")
    ask(SOURCE_PORT, "ACL SETUSER migration +psync", "SELECT 1", "SET key 1")
    migration.tandem("import", "--dry-run", *arguments)
    importer = migration.follow(*arguments)
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "SELECT 1", "MULTI", "PEXPIRE key 1", "APPEND key 2", "PERSIST key", "EXEC")
    ask(PORT, "SET extra 1")
    expect_text(migration.tandem("verify", *arguments, code=1), "1 different")
    ask(PORT, "DEL extra")
    migration.cut_over(importer, *arguments)
    expect(text_of(PORT, "SELECT 1", "GET key"), "12", "the key")

    migration.tandem("cutover", "--undo", *arguments)
    ask(SOURCE_PORT, "ACL SETUSER migration +@all")
    ask(PORT, "SET new 1")
    target = [it.replace("--source", "--target") for it in arguments]
    migration.tandem("export", "--replace", "--rdb-version=9", "--to", *target)
    migration.tandem("verify", *arguments)


def one_database(migration: Migration) -> None:
    migration.server()
    ask(PORT, "SET own 1")
    ask(SOURCE_PORT, "SET other 1", "SET arriving 1", "SELECT 2", "SET leaving 1")
    url = f"{SOURCE_URL}/2"
    importer = migration.follow(url)
    migration.until_logged("in sync")
    ask(SOURCE_PORT, "SET own 2", "MOVE arriving 2", "SELECT 2", "MOVE leaving 0")
    expect_text(migration.tandem("cutover", url, code=2), "omits database 0")
    ask(SOURCE_PORT, "FLUSHDB")
    migration.cut_over(importer, url)
    expect(text_of(PORT, "MGET own leaving other"), "1  ", "database 0")
    expect(text_of(PORT, "SELECT 2", "KEYS *"), "arriving", "database 2")


SCENARIOS = [sentinel, cluster, tls_and_acl, one_database]
