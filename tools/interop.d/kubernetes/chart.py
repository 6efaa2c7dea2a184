"""Checks the chart without running it: `helm lint`, the API server's validation, and Tandem's."""

import json
import re
import shutil
import subprocess
from pathlib import Path

from control_plane import run, until

CHART = Path(__file__).resolve().parents[2] / "packaging/helm"
DIGEST = "sha256:" + "0123456789abcdef" * 4
NODE_AFFINITY = {
    "requiredDuringSchedulingIgnoredDuringExecution": {
        "nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "Exists"}]}]
    }
}
ANTI_AFFINITY = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "other"}}}
COMPONENTS = ["server", "meta", "admin", "backup", "archive"]
POD_VALUES = {
    "affinity": {
        "nodeAffinity": NODE_AFFINITY,
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [ANTI_AFFINITY]},
    },
    "podAnnotations": {"mesh": "off"},
    "podLabels": {"tier": "data"},
    "env": [{"name": "TANDEM_ZONE", "value": "west"}],
    "extraVolumes": [{"name": "extra", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
}

VALID = {
    "default": {},
    "trial": {
        # YAML reads `slow_request: off` as false.
        "cluster": {"replicas": "all", "engine": "memory", "slow_request": False},
        "meta": {"rebuild": {"enabled": True, "without": [1]}},
        "server": {"count": 1, "workers": 1, "memoryCapacity": "2GiB"},
        "spread": {"nodes": "none", "zones": "none"},
        "podDisruptionBudgets": False,
        "admin": {"enabled": False},
        "backup": {"enabled": True, "existingClaim": "nfs"},
        "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    },
    "integrated": {
        "global": {"imageRegistry": "mirror.example:5000", "imagePullSecrets": ["mirror"]},
        "image": {"repository": "registry.example/team/tandem", "digest": DIGEST},
        "commonLabels": {"team": "storage", "app.kubernetes.io/name": "ignored"},
        "serviceAccount": {"create": True, "annotations": {"role": "backups"}},
        "networkPolicy": {"enabled": True, "clients": [{"ipBlock": {"cidr": "10.1.0.0/16"}}], "monitoring": []},
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}, "interval": "15s"},
        "example": {"enabled": True},
        **dict.fromkeys(["server", "meta", "admin"], POD_VALUES),
        "backup": POD_VALUES | {"enabled": True},
        "archive": POD_VALUES | {"enabled": True, "maxSize": "40GiB"},
        "sidecars": POD_VALUES | {"enabled": True, "existingSecret": "shared", "extraArgs": ["--timeout=15s"]},
        "namespaces": {"shop": {"existingSecret": "shop"}, "blog": {}},
    },
    # Its cluster.toml exceeds Linux's limit of 128 KiB for a variable.
    "large": {"server": {"count": 48, "workers": 32}},
    "a-long-release-name-with-all-options-of-the-chart-set": {
        "image": {"repository": "registry.example/tandem", "tag": "1", "pullSecrets": [{"name": "registry"}, "mirror"]},
        "ipFamily": "IPv6",
        "logFormat": "json",
        "cluster": {"replicas": 3, "key_sets": 4096, "replace_after": "5m"},
        "limits": {"value_bytes_max": 4000000},
        "clients": ["shop", "reports"],
        "access": {"shop": {"write": ['a "b" <c>\n'], "stored": "5GiB"}, "*": {"read": [""], "requests": 1000000}},
        "extraConfig": '[elastic]\nhigh = 50000\n\n[[keys]]\nprefix = "cache/"\nack = "primary"\n',
        "certificates": {
            "certManager": {
                "enabled": True,
                "issuerRef": {"name": "vault", "kind": "ClusterIssuer"},
                "trustBundle": "cas",
                "duration": "90d",
            }
        },
        "spread": {"nodes": "preferred", "zones": "required"},
        "server": {
            "count": 17,
            "workers": 12,
            "zones": ["a", "", "c"],
            "storage": {"size": "1Ti", "storageClassName": "ssd"},
            "nodeSelector": {"pool": "data"},
            "tolerations": [{"key": "data", "operator": "Exists"}],
            "priorityClassName": "high",
            "podAnnotations": {"prometheus.io/scrape": "false"},
            "podLabels": {"team": "storage"},
            "env": [{"name": "TANDEM_LOG", "value": "debug"}],
        },
        "meta": {
            "count": 3,
            "etcd": {
                "endpoints": ["https://etcd.example:2379"],
                "user": "tandem",
                "secretName": "etcd",
                "secretKeys": {"ca": "ca.crt", "certificate": "tls.crt", "key": "tls.key", "password_file": "password"},
            },
        },
        "sidecars": {"enabled": True, "extraHosts": ["redis.example"]},
        "namespaces": {"shop": {"size": "20GiB", "databases": 32, "cache_databases": [2], "flush": False, "sharded": True}},
        "admin": {"mountBackups": True},
        "backup": {"enabled": True},
        "example": {"enabled": True},
    },
}

# Each setting, with a part of its error.
INVALID = {
    "server.replicas=5": "replicas",
    "server.count=1": "exceeds server.count",
    "meta.count=2": "odd meta.count",
    "meta.store=etcd": "needs meta.etcd.endpoints",
    "meta.store=file": "needs meta.count=1",
    "server.memoryCapacity=1GiB": "needs cluster.engine=memory",
    "image.digest=latest": "digest",
    "admin.mountArchive=true,archive.enabled=true": "needs the volume for itself",
    "networkPolicy.enabled=true,networkPolicy.clients=null": "--reset-then-reuse-values",
    "archive.maxSize=40Gi": "maxSize",
    "meta.etcd.secretName=etcd": "secretKeys",
    "server.stopWaitSeconds=150": "terminationGracePeriodSeconds",
    "admin.mountBackups=true": "needs a volume",
    "access.other.requests=5": "add that name to clients",
    "namespaces.Shop_1.flush=true": "Shop_1",
    "namespaces.default.flush=true": "shared keyspace",
    "namespaces.shop.size=20Gi": "size",
    "sidecars.enabled=true,sidecars.count=null": "--reset-then-reuse-values",
    "clients={Shop_1}": "clients",
    "cluster.replicas=many": "replicas",
    "meta.rebuild.without={4}": "lists server 4",
    "meta.rebuild.enabled=true,meta.count=2,meta.etcd.endpoints={http://etcd}": "no other metaserver",
    "certificates.certManager.issuerRef.name=vault": "certManager.enabled",
    "certificates.certManager.enabled=true,certificates.certManager.duration=30d": "shorter than duration",
    "certificates.certManager.enabled=true,certificates.certManager.duration=1y": "write a duration",
}

# The servers' memory limit with each setting.
MEMORY_LIMITS = {
    "server.count=3": "4Gi",
    "server.resources.requests.memory=1.5Gi": "6Gi",
    "server.resources.requests.memory=2147483648": "8Gi",
    "server.workers=8": "8Gi",
    "cluster.memory_budget=8GiB": "32Gi",
    "server.resources.limits.memory=3Gi": "3Gi",
    "server.autoMemoryLimit=false": None,
    "cluster.engine=memory": None,
    "cluster.engine=memory,server.memoryCapacity=3GiB": "12Gi",
}

# Each is valid for an installation, but not for an upgrade from the default values.
IMMUTABLE = [
    "fullnameOverride=other",
    "cluster.name=other",
    "cluster.key_sets=16",
    "cluster.hash_tags=false",
    "cluster.engine=memory",
    "server.workers=1",
    "server.storage.size=40Gi",
    "meta.storage.storageClassName=ssd",
]


def rejection(*arguments):
    """The error of a Helm command that must fail."""
    done = subprocess.run(["helm", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode != 0, f"{arguments} succeeds"
    return done.stderr


def check_out(binaries, scratch):
    """Returns the version of an older build, and its chart."""
    version, commit = re.fullmatch(r"tandem (\S+) \((\w+)\)\n", run(binaries / "tandem", "--version")).groups()
    tree = f"{commit}:tools/packaging/helm"
    run("git", "archive", "--prefix=old-chart/", f"--output={scratch}/old-chart.tar", tree, cwd=CHART.parents[2])
    run("tar", "--extract", "--no-same-owner", "--file=old-chart.tar", cwd=scratch)
    return version, scratch / "old-chart"


def render(release, *options):
    """The objects of a release by kind and name, as the API server would store them."""
    manifests = run("helm", "template", release, "--namespace=chart", *options)
    create = ["kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors"]
    output = run(*create, "--filename=-", r"--output=jsonpath={@}{'\n'}", input=manifests)
    objects = [json.loads(it) for it in output.splitlines()]
    return {(it["kind"], it["metadata"]["name"].removeprefix(f"{release}-tandem-")): it for it in objects}


def pod_templates(objects):
    """The pod template of each workload, by its component."""
    specs = [it.get("spec", {}) for it in objects.values()]
    specs = [it["jobTemplate"]["spec"] if "jobTemplate" in it else it for it in specs]
    templates = [it["template"] for it in specs if "template" in it]
    return {it["metadata"]["labels"]["app.kubernetes.io/component"]: it for it in templates}


def memory_limit(stateful_set):
    return stateful_set["spec"]["template"]["spec"]["containers"][0]["resources"].get("limits", {}).get("memory")


def config(objects, name="cluster"):
    return objects["ConfigMap", name]["data"]["cluster.toml"]


def check_defaults(objects):
    assert objects["StatefulSet", "meta"]["spec"]["replicas"] == 3 and 'store = "majority"' in config(objects)
    assert objects["PodDisruptionBudget", "meta"]["spec"]["maxUnavailable"] == 1
    pod = pod_templates(objects)["meta"]["spec"]
    (rule,) = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule["labelSelector"]["matchLabels"]["app.kubernetes.io/component"] == "meta"
    # Three metaservers must not prevent a single server from starting on a single node.
    small = pod_templates(render("small", CHART, "--set=server.count=1,cluster.replicas=1"))["meta"]["spec"]
    assert "requiredDuringSchedulingIgnoredDuringExecution" not in small["affinity"]["podAntiAffinity"]
    for setting, limit in MEMORY_LIMITS.items():
        found = memory_limit(render("memory", CHART, f"--set={setting}")["StatefulSet", "server"])
        assert found == limit, f"{setting}: {found}"


def check_integration(objects):
    """Checks that the values of the release `integrated` reach every object and pod."""
    pods = pod_templates(objects)
    for it in [*objects.values(), *pods.values()]:
        assert it["metadata"]["labels"].items() >= {"team": "storage", "app.kubernetes.io/name": "tandem"}.items(), it
    for component, pod in pods.items():
        spec = pod["spec"]
        image = [*spec.get("initContainers", []), *spec["containers"]][0]["image"]
        assert image == f"mirror.example:5000/team/tandem@{DIGEST}" and spec["imagePullSecrets"] == [{"name": "mirror"}]
        assert spec.get("serviceAccountName") == (None if component == "check" else "integrated-tandem"), component
    assert objects["ServiceAccount", "integrated-tandem"]["metadata"]["annotations"] == {"role": "backups"}
    assert [name for kind, name in objects if kind == "Secret"] == ["namespace-blog"]
    redis, _ = objects["NetworkPolicy", "sidecar"]["spec"]["ingress"]
    assert [it["port"] for it in redis["ports"]] == [6378, 26379] and "ipBlock" in redis["from"][1]
    for component in [*COMPONENTS, "sidecar"]:
        metadata, spec = pods[component]["metadata"], pods[component]["spec"]
        (container,) = spec["containers"]
        assert metadata["annotations"]["mesh"] == "off" and metadata["labels"]["tier"] == "data", component
        rules = spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert rules[0] == ANTI_AFFINITY and len(rules) == 1 + (component in ("meta", "server")), component
        assert spec["affinity"]["nodeAffinity"] == NODE_AFFINITY, component
        assert [it for it in container["env"] if it["name"] == "TANDEM_ZONE"] == POD_VALUES["env"], component
        assert spec["volumes"][-1]["name"] == container["volumeMounts"][-1]["name"] == "extra", component
    example = pods["example"]["spec"]
    assert example["containers"][0]["image"] == "mirror.example:5000/library/redis:7.2"
    assert example["terminationGracePeriodSeconds"] == 30 and example["initContainers"][0]["resources"]["requests"]
    clients = [pods[it]["spec"]["containers"][0] for it in ("backup", "archive", "settings")]
    for container in clients + example["initContainers"]:
        (endpoints,) = [it["value"] for it in container["env"] if it["name"] == "TANDEM_ENDPOINTS"]
        assert re.findall(r"meta-(\d)\.", endpoints) == ["1", "2", "3"], endpoints
    assert pods["archive"]["spec"]["containers"][0]["args"][-2:] == ["--max-size=40GiB", "--metrics=0.0.0.0:9700"]

    monitor = objects["ServiceMonitor", "integrated-tandem"]
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    assert monitor["spec"]["endpoints"] == [{"port": "http", "interval": "15s"}]
    for role, client_ports in {"meta": {4701}, "server": {4702, 4703}, "archive": set()}.items():
        assert monitor["spec"]["selector"]["matchLabels"].items() <= objects["Service", role]["metadata"]["labels"].items()
        own, outside = set(), set()
        for rule in objects["NetworkPolicy", role]["spec"]["ingress"]:
            ports = {(it["port"], it["protocol"]) for it in rule["ports"]}
            release, *others = rule["from"]
            selector = release["podSelector"]["matchLabels"]
            assert all(selector.items() <= it["metadata"]["labels"].items() for it in pods.values())
            own |= ports
            outside |= ports if others else set()
        assert own == {(it["containerPort"], it["protocol"]) for it in pods[role]["spec"]["containers"][0]["ports"]}
        assert outside == {(it, "UDP") for it in client_ports}, outside


def check_subchart(directory):
    shutil.copytree(CHART, directory / "charts/tandem")
    dependency = {"name": "tandem", "version": "*", "condition": "tandem.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (directory / "Chart.yaml").write_text(json.dumps(parent))
    objects = render("shop", directory, "--set=tandem.enabled=true,global.imageRegistry=mirror.example,global.other=1")
    assert pod_templates(objects)["server"]["spec"]["containers"][0]["image"].startswith("mirror.example/tandem:")
    assert not run("helm", "template", directory, "--set=tandem.enabled=false").strip()


def install_without_pods(api, release, chart, *settings):
    """Installs a release whose claims match no volume, so that no pod starts. Returns the options of an upgrade."""
    options = ["--namespace=chart", "--no-hooks", "--set=backup.enabled=true,admin.enabled=false"]
    options += [f"--set={it}.storage.storageClassName=none" for it in ("meta", "server", "backup")]
    run("helm", "install", release, chart, *options, *(f"--set={it}" for it in settings))
    path = f"/api/v1/namespaces/chart/pods/{release}-tandem-meta-1"
    until("the metaserver's pod", lambda: api.request("GET", path)[0].status == 200)
    return [release, CHART, *options]


def check_upgrades(api):
    options = install_without_pods(api, "fixed", CHART)
    error = rejection("upgrade", *options, *(f"--set={it}" for it in IMMUTABLE))
    assert all(f"{it.partition('=')[0]} from" in error for it in IMMUTABLE), error
    assert "cannot shrink" in rejection("upgrade", *options, "--set=backup.storage.size=50G")
    error = rejection("upgrade", *options, "--set=backup.storage.size=0.5Ti,backup.storage.storageClassName=ssd")
    assert 'cannot change backup.storage.storageClassName from "none" to "ssd":' in error, error
    assert "no quorum" in rejection("upgrade", *options, "--set=meta.count=1")
    assert "cannot leave" in rejection("upgrade", *options, "--set=meta.etcd.endpoints={http://etcd}")
    options = install_without_pods(api, "etcd", CHART, "meta.etcd.endpoints={http://etcd}")
    assert "state is in etcd" in rejection("upgrade", *options)


def check_existing_release(api, old_chart):
    """Upgrades a release that has one metaserver and no memory limit."""
    settings = ["meta.count=1", "server.autoMemoryLimit=false"]
    options = install_without_pods(api, "old", old_chart or CHART, *settings)

    def upgrade(*arguments):
        """Returns the number of metaservers."""
        run("helm", "upgrade", *options, *arguments)
        workloads = api.items("/apis/apps/v1/namespaces/chart/statefulsets")
        assert memory_limit(workloads["chart", "old-tandem-server"]) is None
        return workloads["chart", "old-tandem-meta"]["spec"]["replicas"]

    # Without these, the values are those that --reuse-values provides after an older chart.
    absent = ["global", "commonLabels", "serviceAccount", "networkPolicy", "serviceMonitor", "archive", "meta.store"]
    absent += ["sidecars", "namespaces"]
    absent += [f"{component}.{key}" for component in COMPONENTS[:-1] for key in POD_VALUES]
    render("absent", CHART, "--set=backup.enabled=true,example.enabled=true", *(f"--set={it}=null" for it in absent))
    assert upgrade("--reuse-values") == 1
    assert upgrade("--reuse-values", "--set=meta.count=3") == 3
    assert upgrade() == 3
    # The new metaservers have not started, so the migration can be cancelled.
    assert upgrade("--set=meta.count=1") == 1


def check(kubelet, say, old_chart):
    kubelet.api.add_namespace("chart")
    releases = {}
    for release, values in VALID.items():
        directory = kubelet.scratch / "chart" / release
        directory.mkdir(parents=True)
        (directory / "values.json").write_text(json.dumps(values))
        options = [CHART, f"--values={directory}/values.json"]
        run("helm", "lint", "--strict", "--namespace=chart", *options)
        objects = releases[release] = render(release, *options)
        assert '"duration": "90d"' not in json.dumps(list(objects.values())), "cert-manager accepts no days"
        (text,) = {it["data"]["cluster.toml"] for it in objects.values() if it["kind"] == "ConfigMap"}
        (directory / "cluster.toml").write_text(text)
        run(kubelet.build / "tandem-certs", "init", cwd=directory)
    for setting, error in INVALID.items():
        assert error in (found := rejection("template", CHART, "--set", setting)), f"{setting}: {found}"
    version = run(kubelet.build / "tandem", "--version").split()[1]
    assert f"\nappVersion: {version}\n" in (CHART / "Chart.yaml").read_text(), f"set appVersion to {version}"
    say(f"helm lint and the API server accept {len(VALID)} sets of values; {len(INVALID)} wrong ones are rejected")
    check_defaults(releases["default"])
    check_integration(releases["integrated"])
    assert 'memory_capacity = "2GiB"' in config(releases["trial"])
    assert len(config(releases["large"], "check")) > 128 * 1024 > len(json.dumps(pod_templates(releases["large"])["check"]))
    check_subchart(kubelet.scratch / "parent")
    say("the defaults, the memory limits, the pods' values and the use as a subchart are correct")
    check_upgrades(kubelet.api)
    check_existing_release(kubelet.api, old_chart)
    say("upgrades that change immutable values or lose the metaservers' state are rejected")
