"""Checks the chart without running it: `helm lint`, the API server's validation, and Tandem's."""

import json
import subprocess
from pathlib import Path

from control_plane import run

CHART = Path(__file__).resolve().parents[2] / "packaging/helm"

VALID = {
    "default": {},
    "trial": {
        # YAML reads `slow_request: off` as false.
        "cluster": {"replicas": "all", "engine": "memory", "slow_request": False},
        "meta": {"rebuild": {"enabled": True, "without": [1]}},
        "server": {"count": 1, "workers": 1},
        "spread": {"nodes": "none", "zones": "none"},
        "podDisruptionBudgets": False,
        "admin": {"enabled": False},
        "backup": {"enabled": True, "existingClaim": "nfs"},
        "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    },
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
        "admin": {"mountBackups": True},
        "backup": {"enabled": True},
        "example": {"enabled": True},
    },
}

# Each setting, with a part of its error.
INVALID = {
    "server.replicas=5": "replicas",
    "server.count=1": "exceeds server.count",
    "meta.count=2": "need etcd",
    "meta.etcd.secretName=etcd": "secretKeys",
    "server.stopWaitSeconds=150": "terminationGracePeriodSeconds",
    "admin.mountBackups=true": "needs a volume",
    "access.other.requests=5": "add that name to clients",
    "clients={Shop_1}": "clients",
    "cluster.replicas=many": "replicas",
    "meta.rebuild.without={4}": "lists server 4",
    "meta.rebuild.enabled=true,meta.count=2,meta.etcd.endpoints={http://etcd}": "no other metaserver",
    "certificates.certManager.issuerRef.name=vault": "certManager.enabled",
    "certificates.certManager.enabled=true,certificates.certManager.duration=30d": "shorter than duration",
    "certificates.certManager.enabled=true,certificates.certManager.duration=1y": "write a duration",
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


def check_upgrades():
    """Uses a release whose claims match no volume, so that no pod starts."""
    options = ["tandem", CHART, "--namespace=chart", "--no-hooks", "--set=backup.enabled=true,admin.enabled=false"]
    options += [f"--set={it}.storage.storageClassName=none" for it in ("meta", "server", "backup")]
    run("helm", "install", *options)
    error = rejection("upgrade", *options, *(f"--set={it}" for it in IMMUTABLE))
    assert all(f"{it.partition('=')[0]} from" in error for it in IMMUTABLE), error
    assert "cannot shrink" in rejection("upgrade", *options, "--set=backup.storage.size=50G")
    error = rejection("upgrade", *options, "--set=backup.storage.size=0.5Ti,backup.storage.storageClassName=ssd")
    assert 'cannot change backup.storage.storageClassName from "none" to "ssd":' in error, error


def check(kubelet, say):
    kubelet.api.add_namespace("chart")
    for release, values in VALID.items():
        directory = kubelet.scratch / "chart" / release
        directory.mkdir(parents=True)
        (directory / "values.json").write_text(json.dumps(values))
        options = [CHART, "--namespace=chart", f"--values={directory}/values.json"]
        run("helm", "lint", "--strict", *options)
        manifests = run("helm", "template", release, *options)
        assert 'duration: "90d"' not in manifests, "cert-manager accepts no days"
        create = ["kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors"]
        config = run(*create, "--filename=-", r"--output=jsonpath={.data.cluster\.toml}", input=manifests)
        (directory / "cluster.toml").write_text(config)
        run(kubelet.build / "tandem-certs", "init", cwd=directory)
    for setting, error in INVALID.items():
        assert error in (found := rejection("template", CHART, "--set", setting)), f"{setting}: {found}"
    version = run(kubelet.build / "tandem", "--version").split()[1]
    assert f"\nappVersion: {version}\n" in (CHART / "Chart.yaml").read_text(), f"set appVersion to {version}"
    say(f"helm lint and the API server accept {len(VALID)} sets of values; {len(INVALID)} wrong ones are rejected")
    check_upgrades()
    say("upgrades that change immutable values are rejected")
