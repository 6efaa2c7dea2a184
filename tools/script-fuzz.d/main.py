"""Checks that no Lua script escapes the sidecar's limits.

Starts a cluster and a sidecar on loopback, runs every known escape, and then random scripts.
Exits with 1 if an escape does not end in an error, a script takes over a second, the sidecar's
resident memory exceeds 512 MiB, the sidecar dies, or a second connection gets a wrong or late reply.
Time in which the sidecar waits for a processor is not counted. The time limit is meant for a
release build.
"""

import argparse
import signal
import sys
import time
from collections import Counter
from pathlib import Path

from cluster import Sidecar, running
from escapes import ESCAPES
from generator import Generator
from resp import Connection

SECONDS_MAX = 1.0
REPLY_SECONDS_MAX = 30
COMPILER_SECONDS_MAX = 120
RESIDENT_BYTES_MAX = 512 << 20

# Returns a counter, unless an earlier script has left something behind in the interpreter.
CANARY = b"""
for _, library in ipairs({_G, coroutine, math, os, redis, string, table, getmetatable('')}) do
    assert(next(library) == nil)
end
assert(#KEYS == 1 and #ARGV == 0 and ('ab'):len() == 2 and redis.call('get', KEYS[1]) ~= nil)
return redis.call('incr', KEYS[1])
"""


class Finding(Exception):
    pass


class Checker:
    def __init__(self, sidecar: Sidecar) -> None:
        self.sidecar = sidecar
        self.client = Connection(sidecar.socket, REPLY_SECONDS_MAX)
        self.bystander = Connection(sidecar.socket, REPLY_SECONDS_MAX)
        self.count = 0
        self.slowest = 0.0

    def run(self, script: bytes) -> tuple[bytes, float]:
        """The first line of the script's reply, and the seconds that it took."""
        self.count += 1
        started = time.monotonic() - self.sidecar.seconds_without_processor()
        self.client.send([[b"EVAL", script, b"2", b"one", b"two", b"argument"]])
        if (pong := self.bystander.ask(b"PING")) != b"+PONG":
            raise Finding(f"the second connection got {pong!r} for PING")
        # The time ends with the first byte of the reply.
        self.client.file.peek(1)
        seconds = time.monotonic() - self.sidecar.seconds_without_processor() - started
        reply = self.client.read_first_line()
        self.slowest = max(self.slowest, seconds)
        if seconds > SECONDS_MAX:
            raise Finding(f"took {seconds:.2f} s: {reply[:200]!r}")
        if (peak := self.sidecar.peak_bytes()) > RESIDENT_BYTES_MAX:
            raise Finding(f"the sidecar's resident memory reached {peak >> 20} MiB")
        if (counter := self.bystander.ask(b"EVAL", CANARY, b"1", b"canary")) != b":%d" % self.count:
            raise Finding(f"the second connection got {counter!r} instead of {self.count}")
        return reply, seconds

    def run_when_compiler_is_idle(self, script: bytes) -> tuple[bytes, float]:
        """After a compilation has timed out, long scripts are refused until it has ended."""
        deadline = time.monotonic() + COMPILER_SECONDS_MAX
        while time.monotonic() < deadline:
            reply, seconds = self.run(script)
            if b"the compiler is still busy" not in reply:
                return reply, seconds
            time.sleep(0.2)
        raise Finding(f"the compiler was busy for over {COMPILER_SECONDS_MAX} s")


def outcome(reply: bytes) -> str:
    if reply.startswith(b"-ERR the script "):
        return "exceeded a limit"
    if reply.startswith(b"-ERR Error compiling"):
        return "did not compile"
    return "failed" if reply.startswith(b"-") else "succeeded"


def check(sidecar: Sidecar, seconds: float, seed: int) -> bool:
    checker = Checker(sidecar)
    outcomes: Counter[str] = Counter()
    name, script = "", b""
    try:
        for name, text in ESCAPES.items():
            script = text.encode()
            reply, took = checker.run_when_compiler_is_idle(script)
            print(f"{took:5.2f} s  {name}: {reply[:90].decode('ascii', 'replace')}", flush=True)
            if not reply.startswith(b"-"):
                raise Finding("did not end in an error")
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            name = f"script {outcomes.total()} of seed {seed}"
            script = Generator(name).script()
            outcomes[outcome(checker.run(script)[0])] += 1
    except (Finding, OSError) as finding:
        print(f"FAILED: {name}: {finding}\n{script[:4000]!r}\n{sidecar.log.read_text()[-4000:]}")
        return False
    kinds = ", ".join(f"{count} {kind}" for kind, count in outcomes.most_common())
    print(f"passed: {len(ESCAPES)} escapes and {outcomes.total()} random scripts ({kinds})")
    print(f"slowest {checker.slowest:.2f} s, peak resident memory {sidecar.peak_bytes() >> 20} MiB")
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/script-fuzz", description=__doc__)
    release = Path(__file__).resolve().parents[2] / "target/release/tandem"
    parser.add_argument("--binary", type=Path, default=release, help="tandem, with tandem-certs beside it")
    parser.add_argument("--seconds", type=float, default=60, help="time for random scripts (default: 60)")
    parser.add_argument("--seed", type=int, default=1, help="selects the random scripts (default: 1)")
    arguments = parser.parse_args()
    binary = arguments.binary.resolve()
    for needed in [binary, binary.with_name("tandem-certs")]:
        if not needed.is_file():
            parser.error(f"{needed} is missing: cargo build --release -p tandem -p tandem-certs")
    # An exception stops the cluster on its way out.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with running(binary) as sidecar:
        return 0 if check(sidecar, arguments.seconds, arguments.seed) else 1


if __name__ == "__main__":
    sys.exit(main())
