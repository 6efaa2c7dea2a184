"""Two installations of the chart, which Helm and the real controllers operate under load.

Goal: no request fails in a rolling update, a certificate renewal or a change of the server count.
Method: the test changes values and waits for the StatefulSets. Only their probes and grace periods
decide when a pod stops. The metaserver of the first installation is slow to return.
"""

import json
import os
import re
import signal
import subprocess

import cert_manager
from chart import CHART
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

    def apply(self, *settings):
        """Installs or upgrades the release, and returns its notes."""
        self.settings += settings
        options = [f"--set={it}" for it in self.settings + self.overrides]
        return run("helm", "upgrade", "--install", "tandem", CHART, f"--namespace={self.namespace}", *options)

    def pods(self, *components):
        """The pods that have ever run, the oldest first."""
        pods = [it for it in list(self.kubelet.pods.values()) if it.namespace == self.namespace]
        return [it for it in pods if it.labels["app.kubernetes.io/component"] in components]

    def running(self, *components):
        return sorted((it for it in self.pods(*components) if it.address), key=lambda it: it.name)

    def tandem(self, *arguments):
        return self.running("admin")[0].execute("tandem", *arguments)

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
        assert [it.name for it in new] == [it.name for it in old]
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
        stems = {"meta": "meta", "server": r"server-\d+", "admin": "admin-ops", "backup": "admin-ops", "example": "client-app"}
        for component, stem in stems.items():
            for pod in self.pods(component):
                keys = [path for files in pod.projected.values() for path, text in files.items() if b"PRIVATE KEY" in text]
                assert keys and all(re.fullmatch(rf"certs/{stem}\.key", it) for it in keys), (pod.name, keys)

    def check_example(self):
        (pod,) = self.pods("example")
        visits = pod.containers[0].log.read_text().split()
        assert visits and visits == [str(it + 1) for it in range(len(visits))] and not pod.restarts, visits


def with_secret(kubelet, say, overrides):
    release = Release(kubelet, "secret", ["backup.enabled=true", "backup.keep=2", "spread.zones=required"], overrides)
    notes = release.apply()
    assert release.pods("check"), "the installation has not checked its configuration"
    directory = kubelet.scratch / "workstation"
    directory.mkdir()
    commands = next(it for it in notes.split("\n\n") if "tandem-certs init" in it)
    run("bash", "-euc", commands, cwd=directory, env=os.environ | {"PATH": f"{kubelet.build}:{os.environ['PATH']}"})
    release.until_rolled_out()
    assert len({NODES[it.spec["nodeName"]] for it in release.running("server")}) == 3
    load = Load(release.running("example")[0])
    say("installed with the commands of NOTES.txt; the servers are in three zones")

    old = release.running("meta", "server")
    addresses = {it.address for it in old}
    mistyped = ["helm", "upgrade", "tandem", CHART, "--namespace=secret", "--reuse-values", "--set=cluster.leese=1s"]
    assert subprocess.run(mistyped, capture_output=True, check=False).returncode != 0
    assert "leese" in release.pods("check")[-1].containers[0].log.read_text()
    assert all(it.grace_period is None for it in old), "an invalid configuration has stopped a pod"
    say("an upgrade with a mistyped setting changes nothing")

    kubelet.start_delays["secret", "tandem-meta-1"] = IMAGE_PULL_SECONDS
    release.apply("cluster.replace_after=2m", "meta.rebuild.enabled=true")
    until("the disruption budget to block an eviction", lambda: not release.may_evict("tandem-server-1"))
    release.until_rolled_out()
    release.check_replaced(old, addresses)
    backup = check_backup(release)
    release.apply("admin.mountBackups=true")
    crashed = release.running("server")[0]
    crashed.containers[0].send(signal.SIGKILL)
    until("the container's restart", lambda: crashed.restarts and not crashed.is_ready)
    until("the restarted server", lambda: crashed.is_ready)
    until("the disruption budget to allow an eviction", lambda: release.may_evict("tandem-server-1"))
    say(f"rolling update of all pods, a backup and a crash: {load.stop()}")
    release.until_rolled_out()
    assert f"{KEYS} keys restored" in release.tandem("admin", "restore", backup, "--prefix=load:", "--over")
    release.check_keys()
    release.check_example()
    check_rebuild(release)
    say("rebuilt the state on an empty metaserver volume")


def check_rebuild(release):
    """Replaces the volume of a metaserver that has started with `meta.rebuild` and an intact state."""
    (pod,) = release.running("meta")
    log = pod.init_containers[0].log
    assert "nothing was rebuilt" in log.read_text(), log.read_text()
    volume = release.kubelet.claim(release.namespace, "data-tandem-meta-1")
    volume.rename(volume.with_name("lost"))
    release.kubelet.start_delays.clear()
    release.api.call("DELETE", pod.path)
    until("a new metaserver", lambda: any(it is not pod and it.is_ready for it in release.running("meta")))
    assert "rebuilt the metaserver's state" in log.read_text(), log.read_text()
    assert int(release.tandem("get", "load:0", "--timeout=60s")) > 0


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
    assert "\ntandem_last_backup_seconds" in http_get(release.running("meta")[0].address, 9700, "/metrics")[1]
    return stored[1]


def with_cert_manager(kubelet, say, overrides):
    settings = ["certificates.certManager.enabled=true", "server.workers=1", "clients={app,old}"]
    settings += ["meta.count=2", f"meta.etcd.endpoints={{http://{GATEWAY}:2379}}"]
    release = Release(kubelet, "cert-manager", settings, overrides)
    issued = kubelet.scratch / "issued"
    release.apply()
    cert_manager.issue(release.api, release.namespace, issued)
    release.until_rolled_out()
    load = Load(release.running("example")[0])
    say("installed with a standby metaserver")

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
        servers = json.loads(release.tandem("status", "-o", "json"))["servers"]
        return [it["primary_of"] + it["secondary_of"] for it in servers if it["server"] == 4]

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
    say(f"new certificates, zones, and a server added and removed without restarts: {load.stop()}")
    release.check_keys()
    release.check_example()
