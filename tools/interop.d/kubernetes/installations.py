"""Installations of the chart, which Helm and the real controllers operate under load.

Goal: no request fails in a rolling update, a certificate renewal, a change of the server count, a
migration to the majority store, or the loss of a zone.
Method: the test changes values and waits for the StatefulSets. Only their probes and grace periods
decide when a pod stops. Metaserver 1 is slow to return, unless the state is in etcd.
"""

import json
import os
import re
import signal
import subprocess
import time
from datetime import datetime

import cert_manager
from chart import CHART, memory_limit
from control_plane import GATEWAY, NODES, run, until
from kubelet import http_get
from load import KEYS, Load

# Small files, and no false suspicions on a busy machine.
SETTINGS = [
    "cluster.key_sets=8,cluster.checkpoint_log=1MiB",
    "cluster.heartbeat=200ms,cluster.lease=600ms,cluster.grace=800ms,cluster.suspect=2s",
    "example.enabled=true",
]

# Longer than the 5 s after which a server gives up its handover.
IMAGE_PULL_SECONDS = 6


class Release:
    def __init__(self, kubelet, namespace, settings, overrides):
        self.kubelet, self.api, self.namespace = kubelet, kubelet.api, namespace
        self.settings, self.overrides = SETTINGS + settings, overrides
        self.api.add_namespace(namespace)

    def apply(self, *settings, chart=None):
        """Installs or upgrades the release, and returns its notes."""
        self.settings += settings
        options = [f"--set={it}" for it in self.settings + self.overrides]
        return run("helm", "upgrade", "--install", "tandem", chart or CHART, f"--namespace={self.namespace}", *options)

    def create_secret(self, notes):
        """Runs the commands of NOTES.txt."""
        directory = self.kubelet.scratch / "workstations" / self.namespace
        directory.mkdir(parents=True, exist_ok=True)
        commands = next(it for it in notes.split("\n\n") if "tandem-certs init" in it)
        run("bash", "-euc", commands, cwd=directory, env=os.environ | {"PATH": f"{self.kubelet.build}:{os.environ['PATH']}"})

    def start_load(self, timeout="5s"):
        """Sends requests from a copy of the example's pod, which no upgrade replaces."""
        deployment = self.api.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/deployments/tandem-example")
        spec = deployment["spec"]["template"]["spec"]
        spec["containers"][0]["command"] = ["sleep", "infinity"]
        spec["initContainers"][0]["args"].append(f"--timeout={timeout}")
        metadata = {"name": "application", "labels": {"app.kubernetes.io/component": "application"}}
        self.api.call("POST", f"/api/v1/namespaces/{self.namespace}/pods", {"metadata": metadata, "spec": spec})
        (pod,) = until("the application", lambda: [it for it in self.running("application") if it.is_ready])
        return Load(pod)

    def pods(self, *components):
        """The pods that have ever run, the oldest first."""
        pods = [it for it in list(self.kubelet.pods.values()) if it.namespace == self.namespace]
        return [it for it in pods if it.labels["app.kubernetes.io/component"] in components]

    def running(self, *components):
        return sorted((it for it in self.pods(*components) if it.address), key=lambda it: it.name)

    def tandem(self, *arguments):
        return self.running("admin")[0].execute("tandem", *arguments)

    def status(self):
        return json.loads(self.tandem("status", "-o", "json", "--timeout=30s"))

    def active_metaserver(self):
        (number,) = [it["metaserver"] for it in self.status()["metaservers"] if it["state"] == "active"]
        return next(it for it in self.running("meta") if it.name == f"tandem-meta-{number}")

    def until_voters(self, count):
        def is_complete():
            status = self.status()
            states = sorted(it["state"] for it in status["metaservers"])
            return status.get("voters") == list(range(1, count + 1)) and states == ["active"] + ["standby"] * (count - 1)

        until(f"{count} voters", is_complete)

    def replace_volumes(self, pods):
        """Deletes pods, and gives their successors empty volumes."""
        for pod in pods:
            self.api.call("DELETE", pod.path)
            self.kubelet.start_delays[self.namespace, pod.name] = IMAGE_PULL_SECONDS
        until("the pods to stop", lambda: not any(it.address for it in pods))
        for pod in pods:
            volume = self.kubelet.claim(self.namespace, f"data-{pod.name}")
            volume.rename(volume.with_name(f"lost-{pod.number}"))
        names = {it.name for it in pods}
        until("the new pods", lambda: names <= {it.name for it in self.running("meta", "server") if it.is_ready})

    def until_rolled_out(self):
        def is_done(workload):
            status, count = workload["status"], workload["spec"]["replicas"]
            counts = [status.get(it) for it in ("replicas", "readyReplicas", "updatedReplicas")]
            return status.get("observedGeneration") == workload["metadata"]["generation"] and counts == [count] * 3

        for kind in ("statefulsets", "deployments"):
            path = f"/apis/apps/v1/namespaces/{self.namespace}/{kind}"
            until(f"the {kind} in {self.namespace}", lambda path=path: all(map(is_done, self.api.items(path).values())))

    def may_evict(self, name):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/{self.namespace}/pods/{name}/eviction?dryRun=All"
        response, text = self.api.request("POST", path, eviction)
        assert response.status in (201, 429), text
        return response.status == 201

    def check_replaced(self, old, addresses):
        """Checks that each old pod has handed over its work, and has a successor at another address."""
        new = self.running("meta", "server")
        assert {it.name for it in new} >= {it.name for it in old}
        assert not addresses & {it.address for it in new}
        for pod in old:
            (container,) = pod.containers
            # A standby has nothing to hand over, and exits as if the signal had ended it.
            codes = (0, 128 + signal.SIGTERM) if pod.name.startswith("tandem-meta") else (0,)
            assert container.process.returncode in codes, f"{pod.name} exits with {container.process.returncode}"
            for warning in ("no other server can take over", "--stop-wait has elapsed"):
                assert warning not in container.log.read_text(), f"{pod.name} logs: {warning}"
        assert not any(it.restarts for it in new), "a new pod has crashed"

    def check_keys(self):
        """Checks that each pod has only the private keys of its role."""
        stems = {"meta": "meta", "server": r"server-\d+", "admin": "admin-ops", "example": "client-app"}
        stems |= dict.fromkeys(["backup", "archive", "settings"], "admin-ops")
        for component, stem in stems.items():
            for pod in self.pods(component):
                keys = [path for files in pod.projected.values() for path, text in files.items() if b"PRIVATE KEY" in text]
                assert keys and all(re.fullmatch(rf"certs/{stem}\.key", it) for it in keys), (pod.name, keys)

    def check_example(self):
        (pod,) = self.pods("example")
        visits = pod.containers[0].log.read_text().split()
        assert visits and visits == [str(it + 1) for it in range(len(visits))] and not pod.restarts, visits


def with_secret(kubelet, say, overrides):
    settings = ["backup.enabled=true", "backup.keep=2", "archive.enabled=true", "spread.zones=required"]
    release = Release(kubelet, "secret", settings, overrides)
    release.create_secret(release.apply())
    assert release.pods("check"), "the installation has not checked its configuration"
    release.until_rolled_out()
    release.until_voters(3)
    for role in ("meta", "server"):
        variables = [(it.containers[0].variables(), it.spec["nodeName"]) for it in release.running(role)]
        assert all((it["TANDEM_HOST"], it["TANDEM_ZONE"]) == (node, NODES[node]) for it, node in variables), variables
        assert len({it["TANDEM_ZONE"] for it, _ in variables}) == 3
    # With the slow timing of SETTINGS, a takeover and a failover take about 4 s together.
    load = release.start_load(timeout="10s")
    say("installed with the commands of NOTES.txt; the servers and the metaservers are in three zones")

    old = release.running("meta", "server")
    addresses = {it.address for it in old}
    mistyped = ["helm", "upgrade", "tandem", CHART, "--namespace=secret", "--reuse-values", "--set=cluster.leese=1s"]
    assert subprocess.run(mistyped, capture_output=True, check=False).returncode != 0
    assert "leese" in release.pods("check")[-1].containers[0].log.read_text()
    assert all(it.grace_period is None for it in old), "an invalid configuration has stopped a pod"
    say("an upgrade with a mistyped setting changes nothing")

    kubelet.start_delays["secret", "tandem-meta-1"] = IMAGE_PULL_SECONDS
    release.apply("cluster.replace_after=2m", "meta.rebuild.enabled=true")
    for name in ("tandem-meta-1", "tandem-server-1"):
        until("the disruption budget to block an eviction", lambda name=name: not release.may_evict(name))
    release.until_rolled_out()
    release.check_replaced(old, addresses)
    backup = check_backup(release)
    # Kubernetes would reduce "$$" in a variable. With `meta.rebuild`, the hook would not run.
    release.apply("admin.mountBackups=true", "meta.rebuild.enabled=false", "access.app.write={,a$$b}")
    release.until_rolled_out()
    assert '"a$$b"' in release.tandem("admin", "config", "show")
    crashed = release.running("server")[0]
    crashed.containers[0].send(signal.SIGKILL)
    until("the container's restart", lambda: crashed.restarts and not crashed.is_ready)
    until("the restarted server", lambda: crashed.is_ready)
    until("the disruption budget to allow an eviction", lambda: release.may_evict("tandem-server-1"))
    release.replace_volumes([release.active_metaserver()])
    release.until_voters(3)
    check_zone_loss(release, load)
    say(f"rolling updates, a backup, a crash, a lost volume and a lost zone: {load.stop()}")
    assert f"{KEYS} keys restored" in release.tandem("admin", "restore", backup, "--prefix=load:", "--over")
    release.check_keys()
    release.check_example()
    check_archive(release)
    say("restored a backup, and a point in time")
    check_rebuild(release)
    say("rebuilt the state on empty metaserver volumes")


def check_zone_loss(release, load):
    """Freezes the active metaserver and the server in its zone, until every key was written twice."""
    zone = NODES[release.active_metaserver().spec["nodeName"]]
    lost = [it for it in release.running("meta", "server") if NODES[it.spec["nodeName"]] == zone]
    assert len(lost) == 2
    for pod in lost:
        pod.containers[0].send(signal.SIGSTOP)
    requests = load.requests
    until("writes without the zone", lambda: load.requests > requests + 2 * KEYS, timeout=40)
    assert release.active_metaserver() not in lost
    for pod in lost:
        pod.containers[0].send(signal.SIGCONT)
    release.tandem("wait", "--ready", "--timeout=60s")
    release.until_voters(3)


def check_archive(release):
    """Restores an overwritten key from the archive, in the admin pod."""
    release.tandem("put", "archived", "before")
    # A write's timestamp can be 50 ms late.
    time.sleep(0.5)
    moment = time.time()
    time.sleep(0.5)
    release.tandem("put", "archived", "after")
    (archiver,) = release.running("archive")

    def latest_restorable_time():
        segments = archiver.execute("tandem", "admin", "verify-backup", "/archive/data", "-o", "json").splitlines()
        return datetime.fromisoformat(json.loads(segments[-1])["to"]).timestamp()

    until("a checkpoint", lambda: latest_restorable_time() > moment)
    restore = ["admin", "restore", "/archive/data", "--prefix=archived", f"--at=@{moment:.3f}", "--over"]
    archiver.execute("tandem", *restore, "--dry-run")
    release.apply("archive.enabled=false", "archive.existingClaim=tandem-archive", "admin.mountArchive=true")
    until("the archiver to stop", lambda: not archiver.address)
    assert archiver.containers[0].process.returncode == 0
    release.until_rolled_out()
    release.tandem(*restore)
    assert release.tandem("get", "archived").strip() == "before"


def check_rebuild(release):
    """Replaces the volumes of all metaservers, which have started with `meta.rebuild` and an intact state."""
    release.kubelet.start_delays.clear()
    release.apply("meta.rebuild.enabled=true")
    release.until_rolled_out()
    pods = release.running("meta")
    logs = [it.init_containers[0].log for it in pods]
    assert all(it.read_text().endswith("nothing was rebuilt\n") for it in logs)
    release.replace_volumes(pods)
    assert "rebuilt the metaserver's state" in logs[0].read_text(), logs[0].read_text()
    assert int(release.tandem("get", "load:0", "--timeout=60s")) > 0
    release.until_voters(3)


def check_backup(release):
    """Runs the CronJob on a volume with older backups and other files, and returns the backup's path."""
    volume = release.kubelet.claim(release.namespace, "tandem-backup")
    abandoned = "tandem-20200103T000000Z.partial"
    kept = ["lost+found", "tandem-2-20200101T000000Z", "tandem-20200102T000000Z"]
    surplus = "tandem-20190101T000000Z"
    for name in [*kept, surplus, "tandem-20200101T000000Z", abandoned]:
        (volume / name).mkdir(parents=True)
    os.utime(volume / abandoned, (0, 0))
    run("kubectl", f"--namespace={release.namespace}", "create", "job", "now", "--from=cronjob/tandem-backup")
    job = f"/apis/batch/v1/namespaces/{release.namespace}/jobs/now"
    until("the backup job", lambda: {"succeeded", "failed"} & release.api.call("GET", job)["status"].keys())
    log = release.pods("backup")[0].containers[0].log.read_text()
    # The load's keys, and the example's counter.
    assert f"verified: {KEYS + 1} keys" in log, log
    assert log.index(surplus) < log.index("verified") < log.index("tandem-20200101T000000Z"), log
    stored = re.search("stored (/backup/(.*))", log)
    assert sorted(os.listdir(volume)) == [*kept, stored[2]], os.listdir(volume)
    assert "\ntandem_last_backup_seconds" in http_get(release.active_metaserver().address, 9700, "/metrics")[1]
    return stored[1]


def with_cert_manager(kubelet, say, overrides, old_chart):
    settings = ["certificates.certManager.enabled=true", "server.workers=1", "clients={app,old}"]
    settings += ["meta.count=2", f"meta.etcd.endpoints={{http://{GATEWAY}:2379}}"]
    release = Release(kubelet, "cert-manager", settings, overrides)
    issued = kubelet.scratch / "issued"
    release.apply(chart=old_chart)
    cert_manager.issue(release.api, release.namespace, issued)
    release.until_rolled_out()
    load = release.start_load()
    say("installed with a standby metaserver on etcd")

    old = release.running("meta", "server")
    addresses = {it.address for it in old}
    # A kubelet can take longer to update a file than the rolling update takes.
    for pod in old:
        pod.update_volumes = lambda: True
    release.apply("logFormat=json", "clients={app}")
    release.until_rolled_out()
    release.check_replaced(old, addresses)
    assert "client.old" not in release.tandem("admin", "config", "show"), "the upgrade has lost its settings"
    say("rolling update of all pods, which also removes a client")

    def expiry_times():
        pages = [http_get(it.address, 9700, "/metrics")[1] for it in release.running("server")]
        return {int(float(re.search(r"^tandem_certificate_ends_seconds\S* (.*)", it, re.M)[1])) for it in pages}

    def roles_of_server_4():
        return [it["primary_of"] + it["secondary_of"] for it in release.status()["servers"] if it["server"] == 4]

    before, expiry = release.running("meta", "server"), max(expiry_times())
    release.apply("server.count=4", "server.zones={a,b,c,a}")
    cert_manager.issue(release.api, release.namespace, issued, renew=True)
    release.until_rolled_out()
    until("the renewed certificates", lambda: min(expiry_times()) > expiry)
    until("the zones", lambda: release.tandem("admin", "config", "show").count("zone =") == 4)
    until("replicas on the new server", lambda: any(roles_of_server_4()))
    release.tandem("admin", "drain", "4")
    release.apply("server.count=3")
    release.until_rolled_out()
    until("the removal of the server", lambda: not roles_of_server_4())
    assert release.running("meta", "server") == before, "scaling has restarted a pod"
    say("new certificates, zones, and a server added and removed without restarts")

    release.apply("meta.store=majority", "meta.count=3")
    release.until_rolled_out()
    release.until_voters(3)
    release.settings = [it for it in release.settings if not it.startswith("meta.etcd")]
    release.apply()
    release.until_rolled_out()
    release.until_voters(3)
    assert all(b"[etcd]" not in it.projected["config"]["cluster.toml"] for it in release.running("meta"))
    say(f"migrated from etcd to the majority store: {load.stop()}")
    release.check_keys()


def with_migration(kubelet, say, overrides, old_chart):
    """Upgrades a release that has one metaserver with a journal to the default values."""
    release = Release(kubelet, "migration", [], overrides)
    release.create_secret(release.apply("meta.count=1", chart=old_chart))
    release.until_rolled_out()
    load = release.start_load()
    until("a write of every key", lambda: load.requests > KEYS)
    old = release.running("meta", "server")
    addresses = {it.address for it in old}
    kubelet.start_delays["migration", "tandem-meta-1"] = IMAGE_PULL_SECONDS
    release.apply("cluster.replace_after=2m", chart=old_chart)
    release.until_rolled_out()
    release.check_replaced(old, addresses)
    say("installed with one metaserver, and updated all pods")

    def servers_limit():
        return memory_limit(release.api.call("GET", "/apis/apps/v1/namespaces/migration/statefulsets/tandem-server"))

    old, limit = release.running("meta", "server"), servers_limit()
    addresses = {it.address for it in old}
    release.settings.remove("meta.count=1")
    # The setting restarts the servers even if the image is the same.
    release.apply("logFormat=json")
    until("the replacement of metaserver 1", lambda: old[0].grace_period is not None)
    assert not any(it.address for it in old[1:]), "the only metaserver stops during the servers' update"
    release.until_rolled_out()
    release.until_voters(3)
    release.check_replaced(old, addresses)
    assert servers_limit() == limit
    # The application, which knows only the earlier endpoints, must work with another active metaserver.
    release.replace_volumes([release.active_metaserver()])
    release.until_voters(3)
    say("migrated to three metaservers, and replaced the active one's volume")
    for count in (5, 3):
        release.apply(f"meta.count={count}")
        release.until_rolled_out()
        release.until_voters(count)
    say(f"added two metaservers and removed them: {load.stop()}")
