"""Checks the chart without running it: `helm lint`, the API server's validation, and Tandem's."""

import json
import subprocess
from pathlib import Path

from control_plane import run

CHART = Path(__file__).resolve().parents[2] / "packaging/helm"

VALID = {
    "default": {},
    "trial": {
        "cluster": {"replicas": 1, "engine": "memory"},
        "server": {"count": 1, "workers": 1},
        "spread": {"nodes": "none", "zones": "none"},
        "podDisruptionBudgets": False,
        "admin": {"enabled": False},
        "backup": {"enabled": True, "existingClaim": "nfs"},
        "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    },
    "a-long-release-name-with-all-options-of-the-chart-set": {
        "image": {"repository": "registry.example/tandem", "tag": "1", "pullSecrets": [{"name": "registry"}]},
        "ipFamily": "IPv6",
        "logFormat": "json",
        "cluster": {"replicas": 3, "key_sets": 4096, "replace_after": "5m"},
        "limits": {"value_bytes_max": 4000000},
        "clients": ["shop", "reports"],
        "access": {"shop": {"write": ['a "b" <c>\n'], "stored": "5GiB"}, "*": {"read": [""], "requests": 1000000}},
        "extraConfig": '[elastic]\nhigh = 50000\n\n[[keys]]\nprefix = "cache/"\nack = "primary"\n',
        "certificates": {
            "certManager": {"enabled": True, "issuerRef": {"name": "vault", "kind": "ClusterIssuer"}, "trustBundle": "cas"}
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
}


def check(kubelet, say):
    kubelet.api.add_namespace("chart")
    for release, values in VALID.items():
        directory = kubelet.scratch / "chart" / release
        directory.mkdir(parents=True)
        (directory / "values.json").write_text(json.dumps(values))
        options = [CHART, "--namespace=chart", f"--values={directory}/values.json"]
        run("helm", "lint", "--strict", *options)
        manifests = run("helm", "template", release, *options)
        create = ["kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors"]
        config = run(*create, "--filename=-", r"--output=jsonpath={.data.cluster\.toml}", input=manifests)
        (directory / "cluster.toml").write_text(config)
        run(kubelet.build / "tandem-certs", "init", cwd=directory)
    for setting, error in INVALID.items():
        done = subprocess.run(["helm", "template", CHART, "--set", setting], capture_output=True, text=True, check=False)
        assert done.returncode != 0 and error in done.stderr, f"{setting}: {done.stderr}"
    version = run(kubelet.build / "tandem", "--version").split()[1]
    assert f"\nappVersion: {version}\n" in (CHART / "Chart.yaml").read_text(), f"set appVersion to {version}"
    say(f"helm lint and the API server accept {len(VALID)} sets of values; {len(INVALID)} wrong ones are rejected")
