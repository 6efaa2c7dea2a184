"""What the scenarios share: source servers, importers, and the commands of a migration."""

import argparse
import json
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any

import stores
from launcher import ENVIRONMENT, background, until
from resp import Connection, Reply

SOURCE_PORT = 14930
SENTINEL_PORT = 14940
SOURCE_URL = f"redis://127.0.0.1:{SOURCE_PORT}"

Process = subprocess.Popen[bytes]


def valkey_tools() -> Path:
    """The directory of Valkey's programs, of which only the server may be on the PATH."""
    return Path(shutil.which("valkey-server") or "").resolve().parent


def expect(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise RuntimeError(f"{what}: expected {expected!r}, but got {actual!r}")


def expect_text(text: str, part: str) -> None:
    if part not in text:
        raise RuntimeError(f"expected {part!r} in:\n{text}")


def ask(port: int, *lines: str) -> Reply:
    """Sends commands whose words have no spaces, and returns the last reply."""
    with closing(Connection(port, 300)) as connection:
        connection.send([line.encode().split() for line in lines])
        return [connection.read() for _ in lines][-1]


def text_of(port: int, *lines: str) -> str:
    _, text = ask(port, *lines)
    if isinstance(text, bytes):
        return text.decode(errors="replace")
    return " ".join(it.decode() for _, it in text if isinstance(it, bytes))


def info(port: int, name: str) -> str:
    found = re.search(rf"(?m)^{name}:(.*)\r", text_of(port, "INFO"))
    return found[1] if found else ""


class Migration(ExitStack):
    """One scenario, on an empty cluster. Its processes end with the context."""

    def __init__(self, store: stores.Store, options: argparse.Namespace) -> None:
        super().__init__()
        assert store.folder
        self.store, self.options, self.cluster_folder = store, options, store.folder
        self.binary = str((options.build / "tandem").resolve())
        self.folder = Path(self.enter_context(TemporaryDirectory()))
        self.log = self.folder / "importer.log"
        self.log.touch()
        version = subprocess.check_output([options.server, "--version"], text=True)
        self.is_redis_6 = " v=6." in version
        expect(text_of(stores.PORT, "FLUSHALL"), "OK", "FLUSHALL")
        expect(text_of(stores.PORT, "FUNCTION FLUSH"), "OK", "FUNCTION FLUSH")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        if error:
            print("The importers' last output:", self.log.read_text()[-3000:], sep="\n", file=sys.stderr)
        return super().__exit__(kind, error, trace)

    def server(self, port: int = SOURCE_PORT, *settings: str, is_sentinel: bool = False) -> Process:
        """Starts a source in a directory of its own, and waits until it has loaded its data."""
        (directory := self.folder / str(port)).mkdir(exist_ok=True)
        lines = [f"port {port}", "bind 127.0.0.1"]
        if not is_sentinel:
            lines += ['save ""', "repl-diskless-sync-delay 0", "repl-backlog-size 256mb"]
            lines += [] if self.is_redis_6 else ["enable-debug-command local"]
        (directory / "server.conf").write_text("\n".join([*lines, *settings, ""]))
        command = [self.options.server, "server.conf", *["--sentinel"] * is_sentinel]
        process = self.enter_context(background(command, directory / "log", directory))
        until(f"port {port}", 120, lambda: stores.ask(b"PING", port)[:5] in (b"+PONG", b"-NOAU"))
        return process

    def rdb_version(self) -> str:
        """The version of an export that has all data of the source, and that its program loads."""
        if ask(SOURCE_PORT, "HTTL absent FIELDS 1 field")[0] == "-":
            return "9" if self.is_redis_6 else "10"
        return "80" if info(SOURCE_PORT, "valkey_version") else "12"

    def follow(self, *arguments: str) -> Process:
        return self.spawn("import", "--follow", *(arguments or [SOURCE_URL]))

    def spawn(self, *arguments: str) -> Process:
        command = [self.binary, *arguments]
        return self.enter_context(background(command, self.log, self.cluster_folder, ENVIRONMENT))

    def until_logged(self, text: str, count: int = 1, seconds: float = 120) -> None:
        until(f"the importer's {text!r}", seconds, lambda: self.log.read_text().count(text) >= count)

    def tandem(self, *arguments: str, code: int = 0) -> str:
        """Runs a command that must exit with `code`, and returns all of its output."""
        result = subprocess.run(
            [self.binary, *arguments], cwd=self.cluster_folder, env=ENVIRONMENT, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False, timeout=900,
        )
        expect(result.returncode, code, f"the exit code of {arguments} after\n{result.stdout}")
        return result.stdout

    def json(self, *arguments: str) -> dict[str, Any]:
        result: dict[str, Any] = json.loads(self.tandem(*arguments, "-o", "json").splitlines()[-1])
        return result

    def cut_over(self, importer: Process, *arguments: str) -> None:
        """Also requires equal data, and an importer that exits and leaves only the record."""
        arguments = arguments or (SOURCE_URL,)
        self.tandem("cutover", *arguments, "--max-pause", "20s", "--timeout", "3m")
        expect(importer.wait(60), 0, "the importer's exit code")
        result = self.json("verify", *arguments)
        expect((result["different"], result["changing"]), (0, 0), "different and changing keys")
        expect(text_of(stores.PORT, "SELECT 15", "KEYS tandem:*"), "tandem:import", "the importer's keys")


class SentinelService:
    """A primary, a replica and a Sentinel."""

    URL = f"redis+sentinel://127.0.0.1:{SENTINEL_PORT + 1},127.0.0.1:{SENTINEL_PORT}/main"

    def __init__(self, migration: Migration, first: Process) -> None:
        self.first = first
        migration.server(SOURCE_PORT + 1, f"replicaof 127.0.0.1 {SOURCE_PORT}")
        until("the replica", 60, lambda: info(SOURCE_PORT + 1, "master_link_status") == "up")
        settings = [f"sentinel monitor main 127.0.0.1 {SOURCE_PORT} 1", "sentinel down-after-milliseconds main 3000"]
        migration.server(SENTINEL_PORT, *settings, is_sentinel=True)
        until("Sentinel", 60, lambda: b"$2\r\nok\r\n" in stores.ask(b"SENTINEL REPLICAS main", SENTINEL_PORT))

    def primary(self) -> int:
        return int(text_of(SENTINEL_PORT, "SENTINEL GET-MASTER-ADDR-BY-NAME main").split()[1])

    def fail_over(self) -> None:
        """Kills the primary once its replica has every write, so that Redis itself loses none."""
        ask(SOURCE_PORT, "CLIENT PAUSE 60000 WRITE")
        offset = int(info(SOURCE_PORT, "master_repl_offset"))
        until("the replica", 60, lambda: int(info(SOURCE_PORT + 1, "master_repl_offset")) >= offset)
        self.first.kill()
        until("the failover", 120, lambda: "flags master " in text_of(SENTINEL_PORT, "SENTINEL MASTER main")
              and self.primary() != SOURCE_PORT)
