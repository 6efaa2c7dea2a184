"""Follows the deployment guide, while two applications write.

Goal: a migration loses no acknowledged write, and a restore of one namespace does not affect the other.
Method: each application increments a counter, and must always get the successor of its last reply.
"""

import re
import socket
import ssl
import sys
import threading
import time
from pathlib import Path
from urllib.parse import urlsplit

from session import Shell, examples, until

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/deploy.md").read_text()
DIRECTORY = Path(sys.argv[1])
CA_FILE = DIRECTORY / "work/certs/ca.pem"

# Each verifies the chain and the host name of node-2, as the Redis libraries do.
HANDSHAKES = [
    """node -e 'require("tls").connect(6378, "node-2", {ca: require("fs").readFileSync("certs/ca.pem")},
        () => process.exit(0))'""",
    """ruby -ropenssl -rsocket -e 'context = OpenSSL::SSL::SSLContext.new
        context.set_params(ca_file: "certs/ca.pem")
        stream = OpenSSL::SSL::SSLSocket.new(TCPSocket.new("node-2", 6378), context)
        stream.hostname = "node-2"
        stream.connect.post_connection_check("node-2")'""",
]


class Connection:
    def __init__(self, url):
        parts = urlsplit(url)
        stream = socket.create_connection((parts.hostname, parts.port), 30)
        if parts.scheme == "rediss":
            context = ssl.create_default_context(cafile=CA_FILE)
            # The default from Python 3.13 on.
            context.verify_flags |= ssl.VERIFY_X509_STRICT
            stream = context.wrap_socket(stream, server_hostname=parts.hostname)
        self.stream, self.replies = stream, stream.makefile()
        if parts.password:
            assert self.send(f"AUTH {parts.username} {parts.password}") == "+OK"

    def send(self, command):
        self.stream.sendall(f"{command}\r\n".encode())
        reply = self.replies.readline().strip()
        return self.replies.readline().strip() if re.fullmatch(r"\$\d+", reply) else reply


class Application:
    """Increments a counter 50 times a second, until it is stopped or gets an unexpected reply."""

    def __init__(self):
        self.count, self.failure = 0, None

    def start(self, url):
        self.failure, self.is_stopping = None, False
        self.thread = threading.Thread(target=self.write, args=[Connection(url)], daemon=True)
        self.thread.start()

    def write(self, connection):
        while not self.is_stopping:
            try:
                reply = connection.send("INCR visits")
            except OSError as error:
                reply = repr(error)
            if reply != f":{self.count + 1}":
                self.failure = f"{reply} after {self.count}"
                return
            self.count += 1
            time.sleep(0.02)

    def stop(self):
        self.is_stopping = True
        self.thread.join()
        assert not self.failure, self.failure


def start_valkey(shell, name):
    """Returns the URL of a new server on the application's old host."""
    file = DIRECTORY / f"{name}.conf"
    file.write_text(f'protected-mode no\nsave ""\nrepl-diskless-sync-delay 0\ndbfilename {name}.rdb\n')
    shell.run(f"ip netns exec old-{name} valkey-server '{file}' &>../{name}.log &")
    until("Valkey", lambda: shell.run(f"redis-cli -h old-{name} set greeting hello || true") == "OK")
    return f"redis://old-{name}:6379"


def check_sidecars(shell):
    for command in HANDSHAKES:
        shell.run(command)
    password = (CA_FILE.parent / "node-sidecar.password").read_text().strip()
    for host in ("node-2", "node-3", "node-4"):
        connection = Connection(f"rediss://{host}:6378")
        assert connection.send("GET greeting").startswith("-NOAUTH")
        assert connection.send(f"AUTH {password}") == "+OK"
        assert Connection(shell.run("echo $shop").replace("node-1", host)).send("GET greeting") == "hello"


def rotate_ca(shell):
    bundles = {it: it for it in ("node-2", "node-3", "node-4")} | {"app-1": "sidecar-app", "backup-1": "archiver"}
    for step in ("add-ca", "init --force", "retire-ca"):
        shell.run(f"tandem-certs {step} && tandem setup")
        for host, bundle in bundles.items():
            shell.run(f"ssh root@{host} sh < bundles/{bundle}.sh")
        shell.run("tandem wait --certificates --timeout 60s")
        check_sidecars(shell)
    shell.run("tandem-certs check")


def main():
    headings = "Migrate from Valkey or Redis|Restore one application|The Redis sidecar"
    setup, migration, restore, rest = re.split(rf"^## (?:{headings})$", PAGE, flags=re.MULTILINE)
    assert not any("--resp" in command for command, _ in examples(PAGE))
    shell = Shell(DIRECTORY)
    shell.run(f"ip link set lo up && source '{ROOT}/tests/cluster/cli/hosts/network.sh'")
    applications = {"shop": Application(), "blog": Application()}
    shop, blog = applications.values()
    for name, application in applications.items():
        application.start(start_valkey(shell, name))
    commands = shell.follow(setup + migration)
    for name, application in applications.items():
        application.thread.join(30)
        assert str(application.failure).startswith("-NOREPLICAS") and application.count, application.failure
        application.start(shell.run(f"echo ${name}"))

    earliest = shop.count
    # The page restores to a minute ago, which must be after the cutover.
    time.sleep(65)
    shop.stop()
    commands += shell.follow(restore)
    restored = int(Connection(shell.run("echo $shop")).send("GET visits"))
    assert earliest < restored < shop.count, (earliest, restored, shop.count)
    count = blog.count
    until("the blog's next write", lambda: blog.count > count or blog.failure)
    blog.stop()
    print(f"after {commands} commands, the shop is back from {shop.count} at {restored}; the blog kept all {blog.count}")

    shell.follow(rest)
    local = shell.run("echo $shop").replace("rediss:", "redis:").replace("node-1:6378", "127.0.0.1:6379")
    assert shell.run(f"ip netns exec app-1 redis-cli -u {local} --no-auth-warning get greeting") == "hello"
    check_sidecars(shell)
    rotate_ca(shell)
    print("Python, Node and Ruby accept the sidecars' certificates, before, during and after a CA rotation")


main()
