"""Installations with sidecars and declared namespaces.

Goal: an application needs only its Secret and the CA, and an upgrade keeps its password.
Method: connect to the sidecars' pods with TLS, and verify the names that applications would use.
"""

import base64
import socket
import ssl
import threading
from urllib.parse import urlsplit

import cert_manager
import dns
from control_plane import until
from installations import Release

SETTINGS = [
    "example.enabled=false,server.count=1,server.workers=1,cluster.replicas=1,meta.count=1",
    "sidecars.enabled=true,sidecars.count=2",
    "namespaces.shop.size=1GiB,namespaces.blog.cache_databases={2}",
]


class Application:
    def __init__(self, release, ca_secret, ca_key):
        self.release = release
        self.tls = ssl.create_default_context(cadata=secret(release, ca_secret)[ca_key])

    def send(self, host, port, *commands):
        """Returns the lines of the replies, without their lengths."""
        address = until(host, lambda: [it for name, it in dns.records(self.release.kubelet) if name == host])[0]
        with self.tls.wrap_socket(socket.create_connection((address, port), 30), server_hostname=host) as stream:
            stream.sendall("".join(f"{it}\r\n" for it in (*commands, "QUIT")).encode())
            replies = []
            for line in stream.makefile():
                replies += [] if line[0] in "*$" else [line.strip()]
            return replies[:-1]

    def at(self, url, *commands):
        """Returns the replies, or None if the password is refused."""
        parts = urlsplit(url)
        assert parts.scheme == "rediss", url
        login, *replies = self.send(parts.hostname, parts.port, f"AUTH {parts.username} {parts.password}", *commands)
        return replies if login == "+OK" else None


def secret(release, name):
    data = release.api.call("GET", f"/api/v1/namespaces/{release.namespace}/secrets/{name}")["data"]
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def check_access(application):
    release = application.release
    shop, blog = (secret(release, f"tandem-namespace-{it}")["url"] for it in ("shop", "blog"))
    until("the first write", lambda: application.at(shop, "SET owner shop") == ["+OK"])
    assert application.at(blog, "EXISTS owner") == [":0"]
    service = urlsplit(shop).hostname
    assert application.send(service, 6378, "GET owner")[0].startswith("-NOAUTH")
    password = secret(release, "tandem-sidecar")["password"]
    assert application.send(service, 6378, f"AUTH {password}", "EXISTS owner") == ["+OK", ":0"]
    host, port = application.send(service, 26379, "SENTINEL get-master-addr-by-name mymaster")
    assert host.startswith("tandem-sidecar-") and port == "6378", host
    assert application.at(shop.replace(service, host), "GET owner") == ["shop"]
    for pod in release.running("sidecar"):
        keys = [path for path, text in pod.projected["credentials"].items() if b"PRIVATE KEY" in text]
        assert sorted(keys) == ["certs/client-node-sidecar.key", "certs/redis.key"], keys


def with_secret(kubelet, say, overrides):
    release = Release(kubelet, "namespaces", SETTINGS, overrides)
    notes = release.apply()
    assert "repeat the helm command" in notes, notes
    release.create_secret(notes)
    names = ["tandem-namespace-shop", "tandem-namespace-blog", "tandem-sidecar"]
    before = [secret(release, it) for it in names]
    release.apply()
    release.until_rolled_out()
    application = Application(release, "tandem-certs", "ca.pem")
    check_access(application)
    wiki = release.tandem("namespace", "create", "wiki").strip()
    until("the new namespace", lambda: application.at(wiki, "PING") == ["+PONG"])
    say("applications reach their namespaces with TLS, through the Service and through Sentinel")

    pods = release.running("meta", "server", "sidecar")
    release.apply("namespaces.shop.size=2GiB")
    assert [secret(release, it) for it in names] == before, "an upgrade has changed a password"
    old = before[0]["url"]
    until("the new size", lambda: application.at(old, "CONFIG GET maxmemory") == ["maxmemory", str(2 << 30)])
    release.api.call("DELETE", f"/api/v1/namespaces/{release.namespace}/secrets/{names[0]}")
    release.apply()
    new = secret(release, names[0])["url"]
    until("the new password", lambda: application.at(new, "GET owner") == ["shop"])
    assert new != old and application.at(old, "GET owner") == ["shop"]
    assert release.running("meta", "server", "sidecar") == pods, "a change of a namespace has restarted a pod"
    say("upgrades keep the passwords, change a size, and rotate the password of a deleted Secret")


def with_cert_manager(kubelet, say, overrides):
    release = Release(kubelet, "issued", [*SETTINGS, "certificates.certManager.enabled=true"], overrides)
    # Helm waits for the hook, which needs the certificates.
    installation = threading.Thread(target=release.apply)
    installation.start()
    until("the hook", lambda: release.pods("namespaces"))
    cert_manager.issue(release.api, release.namespace, kubelet.scratch / "issued-for-sidecars")
    installation.join()
    release.until_rolled_out()
    check_access(Application(release, "tandem-redis-tls", "ca.crt"))
    say("with cert-manager, one installation creates the namespaces")


def check(kubelet, say, overrides):
    with_secret(kubelet, say, overrides)
    with_cert_manager(kubelet, say, overrides)
