"""Three metaservers and three servers. Each metaserver has a cluster.toml of its own.

The settings are numbered by *generation*: in generation N, the client `guest` may write only the
keys under `generation-N/`. So each change withdraws the access that the previous one granted.
The client `former` is listed only in generation 0.
"""

import json
from pathlib import Path
from typing import Any

from etcd_cluster import Etcd
from harness import Harness, Pending, replace

METASERVERS = ("meta-1", "meta-2", "meta-3")
SERVERS = ("server-1", "server-2", "server-3")

# The timeouts are longer than the defaults, because a dozen processes share a small machine.
HEAD = """\
[cluster]
name = "faults"
key_sets = 8
checkpoint_log = "4MiB"
heartbeat = "200ms"
lease = "600ms"
grace = "800ms"
suspect = "1500ms"
[[client]]
name = "app"
[[client]]
name = "guest"
[[admin]]
name = "ops"
"""


class Tandem:
    def __init__(self, harness: Harness, etcd: Etcd, build: Path) -> None:
        self.harness, self.etcd, self.build = harness, etcd, build
        self.binary = str(build / "tandem")
        self.etcd_sections = {name: etcd.section(name) for name in METASERVERS}
        self.common = HEAD
        for header in ('[meta]\nstore = "etcd"', "[[standby]]\nid = 2", "[[standby]]\nid = 3"):
            self.common += f"{header}\nlisten = {self.address()}\n"
            self.common += f"client_listen = {self.address()}\n"
        for number in (1, 2, 3):
            self.common += f"[[server]]\nid = {number}\nworkers = [{self.address()}]\n"

    def address(self) -> str:
        return f'"127.0.0.1:{next(self.harness.ports)}"'

    def write_file(self, name: str, *generations: int) -> str:
        """Writes a configuration with the access of `generations`, and returns its file name."""
        etcd = self.etcd_sections.get(name, self.etcd_sections["meta-1"])
        access = '[access]\napp = { write = [""] }\n'
        prefixes = json.dumps([f"generation-{it}/" for it in generations])
        access += f"guest = {{ write = {prefixes} }}\n"
        access += '"*" = { write = ["public/"] }\n'
        former = '[[client]]\nname = "former"\n' if 0 in generations else ""
        replace(self.harness.directory / f"{name}.toml", self.common + former + etcd + access)
        return f"{name}.toml"

    def start(self) -> None:
        self.write_file("cluster", 0)
        self.harness.run(str(self.build / "tandem-certs"), "init")
        for name in METASERVERS:
            arguments = ["--role", "meta", "--id", name[-1], "--config", self.write_file(name, 0)]
            self.harness.start(name, self.binary, *arguments)
        for name in SERVERS:
            self.harness.start(name, self.binary, "--role", "server", "--id", name[-1])

    def start_sidecar(self, client: str) -> int:
        """Returns its port."""
        port = next(self.harness.ports)
        arguments = ["--as", client, "--timeout", "2s", "--resp", str(port)]
        self.harness.start(f"sidecar-{client}", self.binary, "--role", "client", *arguments)
        return port

    def admin(self, *arguments: str) -> Any:
        options = ["--as", "ops", "--timeout", "3s", "-o", "json"]
        return json.loads(self.harness.run(self.binary, *options, *arguments))

    def active(self) -> str:
        process = self.etcd.active_process()
        for name, running in self.harness.processes.items():
            if running.pid == process:
                return name
        raise Pending("a dead metaserver still holds the term")

    def check_ready(self) -> None:
        """Every key set has all its replicas, and no recovery is in progress."""
        self.harness.check_processes()
        status = self.admin("status")
        states = [it["state"] for it in status["servers"]]
        steps = [it["step"] for it in status["recoveries"] if it["step"] != "done"]
        if not status["ready"] or steps or states != ["up"] * len(SERVERS):
            raise Pending(f"ready: {status['ready']}, servers: {states}, recoveries: {steps}")

    def check_standbys(self) -> None:
        self.harness.check_processes()
        found = self.admin("status").get("metaservers", [])
        states = sorted(it["state"] for it in found)
        processes = [self.harness.processes[name].pid for name in METASERVERS]
        shown = [it["process"] for it in found]
        if states != ["active", "standby", "standby"] or shown != processes:
            raise Pending(f"status shows the metaservers {found}")
