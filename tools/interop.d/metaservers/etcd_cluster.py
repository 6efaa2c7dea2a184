"""Three etcd members with TLS, client certificates, users and a small quota."""

import json
import re
import shutil

from harness import Harness, Pending, Stuck, replace, wait_until
from links import Network

MEMBERS = ("etcd-1", "etcd-2", "etcd-3")
QUOTA_BYTES = 4 << 20
JWT_TTL_SECONDS = 3
NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
OPENSSL_CA = """\
[ca]
default_ca = own
[own]
certificate = etcd-ca.pem
private_key = etcd-ca.key
database = etcd-ca.index
new_certs_dir = .
rand_serial = yes
unique_subject = no
default_md = sha256
default_days = 7
default_crl_days = 7
policy = names
x509_extensions = leaf
[names]
organizationName = supplied
[leaf]
subjectAltName = IP:127.0.0.1
extendedKeyUsage = serverAuth, clientAuth
"""


class Etcd:
    def __init__(self, harness: Harness, network: Network, tokens: str) -> None:
        """`tokens` is "simple" or "jwt". The two kinds fail in different ways."""
        self.harness, self.network, self.tokens = harness, network, tokens
        self.client_ports = {name: next(harness.ports) for name in MEMBERS}
        self.peer_ports = {name: next(harness.ports) for name in MEMBERS}
        self.peer_urls = {}
        for name in MEMBERS:
            proxy = next(harness.ports)
            network.add(proxy, name, self.peer_ports[name])
            self.peer_urls[name] = f"http://127.0.0.1:{proxy}"
        self.passwords = 0

    def create(self) -> None:
        self.create_certificates()
        self.start()
        self.apply_once("already exists", "user", "add", "root:root")
        self.insist("user", "grant-role", "root", "root")
        self.apply_once("already exists", "user", "add", f"tandem:{self.password()}")
        self.apply_once("already exists", "role", "add", "tandem")
        self.insist("role", "grant-permission", "tandem", "--prefix", "readwrite", "/tandem/")
        self.insist("user", "grant-role", "tandem", "tandem")
        self.insist("auth", "enable")
        self.publish_password()

    def section(self, metaserver: str) -> str:
        """The [etcd] section of a metaserver, which gets links of its own."""
        urls = []
        for name in MEMBERS:
            proxy = next(self.harness.ports)
            self.network.add(proxy, name, self.client_ports[name], source=metaserver)
            urls.append(f"https://127.0.0.1:{proxy}")
        return (
            f'[etcd]\nendpoints = {json.dumps(urls)}\nuser = "tandem"\npassword_file = "password"\n'
            'ca = "etcd-ca.pem"\ncertificate = "etcd-client.pem"\nkey = "etcd-client.key"\n'
        )

    def identity(self, name: str) -> list[str]:
        cluster = ",".join(f"{member}={url}" for member, url in self.peer_urls.items())
        return [
            f"--name={name}", f"--data-dir={name}", f"--initial-cluster={cluster}",
            f"--initial-advertise-peer-urls={self.peer_urls[name]}",
        ]

    def start(self) -> None:
        jwt = f"jwt,pub-key=jwt.pub,priv-key=jwt.key,sign-method=ES256,ttl={JWT_TTL_SECONDS}s"
        for name in MEMBERS:
            url = f"https://127.0.0.1:{self.client_ports[name]}"
            self.harness.start(
                name, "etcd", *self.identity(name),
                f"--listen-client-urls={url}", f"--advertise-client-urls={url}",
                f"--listen-peer-urls=http://127.0.0.1:{self.peer_ports[name]}",
                "--cert-file=etcd-member.pem", "--key-file=etcd-member.key", "--client-cert-auth",
                "--trusted-ca-file=etcd-ca.pem", "--client-crl-file=etcd-ca.crl",
                f"--auth-token={jwt if self.tokens == 'jwt' else 'simple'}", "--bcrypt-cost=4",
                f"--quota-backend-bytes={QUOTA_BYTES}",
            )
        self.wait_until_healthy()

    def control(self, *arguments: str, at: tuple[str, ...] = MEMBERS, stdin: str = "") -> str:
        """Runs etcdctl as root, bypassing the proxies."""
        endpoints = ",".join(f"https://127.0.0.1:{self.client_ports[name]}" for name in at)
        return self.harness.run(
            "etcdctl", f"--endpoints={endpoints}", "--user=root:root", "--cacert=etcd-ca.pem",
            "--cert=etcd-member.pem", "--key=etcd-member.key", *arguments, stdin=stdin,
        )

    def insist(self, *arguments: str, at: tuple[str, ...] = MEMBERS, stdin: str = "") -> str:
        """Retries an idempotent command, which may meet a leader election."""
        outputs = []
        wait_until(
            f"etcdctl {arguments[0]}",
            lambda: outputs.append(self.control(*arguments, at=at, stdin=stdin)),
        )
        return outputs[0]

    def apply_once(self, duplicate_error: str, *arguments: str) -> None:
        """Retries a command that fails with `duplicate_error` if an earlier attempt was applied."""

        def attempt() -> None:
            try:
                self.control(*arguments)
            except Pending as error:
                if duplicate_error not in str(error):
                    raise

        wait_until(f"etcdctl {arguments[0]}", attempt)

    def wait_until_healthy(self) -> None:
        for name in MEMBERS:
            self.insist("put", "/health", name, at=(name,))

    def statuses(self) -> dict[str, dict[str, int]]:
        found = json.loads(self.insist("endpoint", "status", "-w", "json"))
        names = {f"https://127.0.0.1:{port}": name for name, port in self.client_ports.items()}
        return {names[it["Endpoint"]]: it["Status"] | it["Status"]["header"] for it in found}

    def leader(self) -> str:
        statuses = self.statuses()
        return max(MEMBERS, key=lambda it: statuses[it].get("leader") == statuses[it]["member_id"])

    def active_process(self) -> int:
        """The process ID of the metaserver that holds the term."""
        found = re.search(r"process (\d+)", self.control("get", "/tandem/faults/active"))
        if not found:
            raise Pending("no metaserver is active")
        return int(found[1])

    def fill(self) -> None:
        """Writes until etcd raises its NOSPACE alarm."""
        for _ in range(40):
            try:
                self.control("put", "/ballast", stdin="x" * (QUOTA_BYTES // 5))
            except Pending as error:
                if "space exceeded" in str(error):
                    return
        raise Stuck("etcd did not reach its quota")

    def free_space(self) -> None:
        self.insist("del", "/ballast")
        revision = max(it["revision"] for it in self.statuses().values())
        self.apply_once("has been compacted", "compact", "--physical", str(revision))
        wait_until("etcd to shrink", self.defragment)
        self.insist("alarm", "disarm")

    def defragment(self) -> None:
        """Frees nothing on a member that is still compacting: `compact` waits for only one."""
        for name in MEMBERS:
            self.control("defrag", at=(name,))
        sizes = [it["dbSize"] for it in self.statuses().values()]
        if max(sizes) > QUOTA_BYTES // 2:
            raise Pending(f"its members have {sizes} bytes")

    def save_snapshot(self) -> None:
        self.insist("snapshot", "save", "snapshot.db", at=(self.leader(),))

    def destroy(self) -> None:
        for name in MEMBERS:
            self.harness.kill(name)
        for name in MEMBERS:
            shutil.rmtree(self.harness.directory / name)

    def restore_snapshot(self) -> None:
        # Since etcd 3.6, only etcdutl has this command.
        tool = shutil.which("etcdutl") or "etcdctl"
        for name in MEMBERS:
            self.harness.run(tool, "snapshot", "restore", "snapshot.db", *self.identity(name))
        self.start()

    def password(self) -> str:
        return f"password-{self.passwords}"

    def change_password(self) -> None:
        """Invalidates all tokens of the metaservers."""
        self.passwords += 1
        self.insist("user", "passwd", "tandem", "--interactive=false", stdin=self.password() + "\n")

    def publish_password(self) -> None:
        replace(self.harness.directory / "password", self.password())

    def create_certificates(self) -> None:
        run, directory = self.harness.run, self.harness.directory
        (directory / "etcd-ca.cnf").write_text(OPENSSL_CA)
        (directory / "etcd-ca.index").touch()
        run("openssl", "req", "-x509", *NEW_KEY, "-days", "7", "-subj", "/CN=etcd-ca",
            "-keyout", "etcd-ca.key", "-out", "etcd-ca.pem")
        run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", "jwt.key")
        run("openssl", "ec", "-in", "jwt.key", "-pubout", "-out", "jwt.pub")
        for name in ("etcd-member", "etcd-client"):
            self.issue(name)
            self.install(f"{name}.pem")
            self.install(f"{name}.key")
        self.publish_revocations()

    def authority(self, *arguments: str) -> None:
        self.harness.run("openssl", "ca", "-batch", "-config", "etcd-ca.cnf", *arguments)

    def issue(self, name: str) -> None:
        """Stages a new certificate and key for `install`."""
        self.harness.run("openssl", "req", "-new", *NEW_KEY, "-subj", f"/O={name}",
                         "-keyout", f"{name}.key.new", "-out", f"{name}.csr")
        self.authority("-notext", "-in", f"{name}.csr", "-out", f"{name}.pem.new")

    def install(self, file: str) -> None:
        (self.harness.directory / f"{file}.new").replace(self.harness.directory / file)

    def publish_revocations(self) -> None:
        """etcd reads the revocation list at each handshake."""
        self.authority("-gencrl", "-out", "etcd-ca.crl.pem")
        self.harness.run("openssl", "crl", "-in", "etcd-ca.crl.pem", "-outform", "DER",
                         "-out", "etcd-ca.crl.new")
        self.install("etcd-ca.crl")
