"""Two servers migrate at once, each into its own namespace, while the shared keyspace is in use.

Both get the differential test's random commands on the same keys, in different orders.
"""

import random
from contextlib import ExitStack, closing
from dataclasses import dataclass
from urllib.parse import urlsplit

from launcher import until
from resp import Connection
from stores import PORT
from workload import LIBRARY, batch_of

from migration import SOURCE_PORT, Migration, Process, ask, expect, info, text_of

BATCHES = 300


@dataclass
class Tenant:
    name: str
    port: int
    login: str
    client: Connection
    importer: Process | None = None

    @property
    def arguments(self) -> list[str]:
        return [f"redis://127.0.0.1:{self.port}", "--namespace", self.name]

    def run(self, seeds: list[int]) -> None:
        for seed in seeds:
            commands = [*batch_of(seed), [b"RESET"]]
            self.client.send(commands)
            for _ in commands:
                self.client.read()


def start(migration: Migration, stack: ExitStack, name: str, port: int, *options: str) -> Tenant:
    migration.server(port)
    lines = migration.tandem("namespace", "create", name, *options).splitlines()
    url = urlsplit(next(line for line in lines if line.startswith("redis://")))
    client = stack.enter_context(closing(Connection(port)))
    client.ask(b"SET", b"owner", name.encode())
    if not migration.is_redis_6:
        client.ask(b"FUNCTION", b"LOAD", LIBRARY.replace(b"kept", name.encode()))
    return Tenant(name, port, f"AUTH {url.password}", client)


def expect_equal_digests(migration: Migration, tenant: Tenant) -> None:
    port = tenant.port + 1
    (target := migration.folder / str(port)).mkdir()
    version = migration.rdb_version()
    file = str(target / "dump.rdb")
    migration.tandem("export", "--rdb", file, "--rdb-version", version, "--namespace", tenant.name)
    migration.server(port)
    until("the end of loading", 300, lambda: info(port, "loading") == "0")
    expect(text_of(port, "DEBUG DIGEST"), text_of(tenant.port, "DEBUG DIGEST"), f"the digest of {tenant.name}")


def two_servers_migrate_at_once(migration: Migration) -> None:
    rng = random.Random(migration.options.seed)
    seeds = range(migration.options.seed, migration.options.seed + 2 * BATCHES)
    ask(PORT, "SET owner shared")
    with ExitStack() as stack:
        tenants = [
            start(migration, stack, "shop", SOURCE_PORT),
            start(migration, stack, "blog", SOURCE_PORT + 2, "--sharded"),
        ]
        for tenant in tenants:
            tenant.run(rng.sample(seeds, BATCHES))
            migration.tandem("import", "--dry-run", *tenant.arguments)
            tenant.importer = migration.follow(*tenant.arguments)
        migration.until_logged("in sync", len(tenants))
        for turn in range(10):
            for tenant in tenants:
                tenant.run(rng.sample(seeds, BATCHES // 10))
                if turn == 5 and tenant.importer:
                    tenant.importer.kill()
                    tenant.importer = migration.follow(*tenant.arguments)

    for tenant in tenants:
        assert tenant.importer
        # A scan deletes the expired keys, which the digest would include.
        ask(tenant.port, *(line for it in (0, 1) for line in (f"SELECT {it}", "SCAN 0 COUNT 100000000")))
        migration.tandem("cutover", *tenant.arguments, "--max-pause", "20s", "--timeout", "3m")
        expect(tenant.importer.wait(60), 0, "the importer's exit code")
        result = migration.json("verify", *tenant.arguments)
        expect((result["different"], result["changing"]), (0, 0), "different and changing keys")
        expect(info(tenant.port, "sync_full"), "2", "the snapshots of the dry run and of the import")
    for tenant in tenants:
        expect(text_of(PORT, tenant.login, "GET owner"), tenant.name, "the owner")
        if not migration.is_redis_6:
            expect(text_of(PORT, tenant.login, f"FCALL {tenant.name} 0"), "1", "the function's reply")
        expect_equal_digests(migration, tenant)
        migration.tandem("namespace", "delete", tenant.name, "--confirm", tenant.name)
    expect(text_of(PORT, "KEYS *"), "owner", "the keys of the shared keyspace")
    expect(text_of(PORT, "SELECT 15", "KEYS *"), "", "the importer's keys in the shared keyspace")
    expect(text_of(PORT, "GET owner"), "shared", "the owner")
