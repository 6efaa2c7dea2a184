"""Sidekiq and BullMQ produce and consume jobs throughout a migration.

They connect through a proxy, which the cutover switches to the sidecar. Each job appends its name
to a file, so the check does not depend on either store.
"""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import installer
from launcher import background, until
from stores import PORT

from migration import (
    SOURCE_PORT,
    SOURCE_URL,
    Migration,
    SentinelService,
    ask,
    expect,
    info,
    text_of,
)

PROXY_PORT = 14945
SOURCES = Path(__file__).resolve().parent / "apps"
# The registry, the packages, the database, the producer and the worker.
QUEUES = {
    "sidekiq": ("system", "sidekiq", 0, "ruby queue.rb", "sidekiq -r ./queue.rb"),
    "bullmq": ("npm", "bullmq@6 ioredis@6", 1, "node queue.mjs", "node queue.mjs worker"),
}
PAUSE_SECONDS_MAX = 2


class Proxy:
    """Forwards each new connection to the port that `target` returns."""

    def __init__(self, target: Callable[[], int]) -> None:
        self.target, self.loop = target, asyncio.new_event_loop()
        self.writers: set[asyncio.StreamWriter] = set()
        self.server = self.loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", PROXY_PORT))
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def forward(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                while data := await source.read(65536):
                    sink.write(data)
            sink.close()

        self.writers.add(writer)
        with suppress(OSError):
            replies, requests = await asyncio.open_connection("127.0.0.1", self.target())
            await asyncio.gather(forward(reader, requests), forward(replies, writer))
        writer.close()
        self.writers.discard(writer)

    def switch(self, port: int) -> None:
        self.target = lambda: port
        self.loop.call_soon_threadsafe(lambda: [writer.close() for writer in list(self.writers)])


def run(migration: Migration) -> None:
    options, homes = migration.options, []
    first = migration.server()
    ask(SOURCE_PORT, f"DEBUG POPULATE {options.keys} other 64")
    service = SentinelService(migration, first) if options.faults else None
    url, primary = (service.URL, service.primary) if service else (SOURCE_URL, lambda: SOURCE_PORT)
    expect(text_of(primary(), "DBSIZE"), str(options.keys), "the other keys")
    proxy = Proxy(primary)
    for name, (registry, packages, database, *commands) in QUEUES.items():
        env = installer.install(registry, packages, home := options.packages / name, SOURCES)
        for file in ("done", "sent", "log"):
            (home / file).write_text("")
        (home / "stop").unlink(missing_ok=True)
        env["REDIS_URL"] = f"redis://127.0.0.1:{PROXY_PORT}/{database}"
        producer, _ = [migration.enter_context(background(it.split(), home / "log", home, env)) for it in commands]
        homes.append((home, producer))

    def lines(home: Path, file: str) -> list[str]:
        return (home / file).read_text().splitlines()

    def until_more_jobs() -> None:
        before = {home: len(lines(home, "done")) for home, _ in homes}
        until("jobs", 120, lambda: all(len(lines(home, "done")) > count + 200 for home, count in before.items()))

    until_more_jobs()
    started, importer = time.monotonic(), migration.follow(url)
    if service and migration.store.kill:
        migration.until_logged("loading")
        importer.kill()
        importer = migration.follow(url)
        migration.until_logged("loading", migration.log.read_text().count("loading") + 1)
        migration.store.kill(0)
    migration.until_logged("in sync", seconds=900)
    print(f"in sync after {time.monotonic() - started:.0f} s", flush=True)
    until_more_jobs()
    if service and migration.store.kill:
        importer.kill()
        importer = migration.follow(url)
        migration.store.kill(1)
        until_more_jobs()
        service.fail_over()
        until_more_jobs()
        print(f"snapshots of the new primary: {info(primary(), 'sync_full')}")
    started = time.monotonic()
    print(migration.tandem("verify", url).splitlines()[-1], f"in {time.monotonic() - started:.0f} s", flush=True)
    until_more_jobs()

    cutover_at = time.time()
    paused_ms = migration.json("cutover", url, "--hold")["paused_ms"]
    proxy.switch(PORT)
    until_more_jobs()
    migration.tandem("cutover", url)
    expect(importer.wait(60), 0, "the importer's exit code")
    for home, producer in homes:
        (home / "stop").touch()
        expect(producer.wait(60), 0, "the producer's exit code")
        names, times = zip(*(line.split() for line in lines(home, "sent")), strict=True)
        with suppress(TimeoutError):
            until("the last job", 90, lambda home=home, names=names: set(lines(home, "done")) >= set(names))
        sent, done = Counter(names), Counter(lines(home, "done"))
        lost, duplicated = (sent - done).total(), (done - sent).total()
        gap = max(float(b) - float(a) for a, b in zip(times, times[1:], strict=False) if float(b) > cutover_at)
        print(f"{home.name}: {len(names)} jobs, {lost} lost, {duplicated} duplicated; the cutover paused "
              f"{paused_ms} ms, and the producer waited {gap * 1000:.0f} ms")
        expect((lost, duplicated), (0, 0), "lost and duplicated jobs")
        expect(gap < PAUSE_SECONDS_MAX, True, f"a pause below {PAUSE_SECONDS_MAX} s")
