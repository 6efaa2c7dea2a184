"""Copies Valkey's tests, and adapts the copy to Tandem."""

import re
import shutil
from pathlib import Path

# The suite's own marks for tests that use DEBUG, the replication stream or RDB files.
INTERNAL_TAGS = ["needs:debug", "needs:repl", "needs:save"]

# The files, a pattern, and its replacement.
EDITS = [
    # The suite's database is 9, which is one key set. Its option --singledb would select database 0,
    # but skip the tests of MOVE and SELECT.
    ("**/*.tcl", rb"\b(select|set db) 9\b", rb"\1 0"),
    # The first block of this unit needs no server of its own.
    ("unit/pubsubshard.tcl", rb"\A(start_server .*) external:skip", rb"\1"),
    # Tandem has no lazy expiry of fields to select, and its replies are the same without it.
    ("unit/hashexpire.tcl", rb"(?i)r DEBUG SET-ACTIVE-EXPIRE \w+", rb"set _ OK"),
    ("unit/hashexpire.tcl", rb"needs:debug", rb""),
    # INFO lacks these counters. The rest of each test still runs.
    ("unit/hashexpire.tcl", rb"(?m)^ *assert_equal \d+ \[(get_keys_with_volatile|info_field .* expired_fields).*", rb""),
    # The suite starts no server of its own.
    ("support/set_executable_path.tcl", rb'error "Binary not found.*', rb""),
    # A connection that this misses uses the shared keyspace, where the sidecar of a namespace's test
    # refuses the FLUSHALL that starts each block.
    ("support/valkey.tcl", rb"\[socket ", rb"[authenticated_socket "),
    ("unit/protocol.tcl", rb"\[socket ", rb"[authenticated_socket "),
]


def copy_tests(checkout: Path, suite: Path) -> None:
    tests = shutil.copytree(checkout / "tests", suite / "tests")
    with (tests / "support/test.tcl").open("a") as file:
        file.write(Path(__file__).with_name("isolate.tcl").read_text())
    for files, pattern, replacement in EDITS:
        for path in tests.glob(files):
            path.write_bytes(re.sub(pattern, replacement, path.read_bytes()))
    client = tests / "support/valkey.tcl"
    client.write_bytes(Path(__file__).with_name("login.tcl").read_bytes() + client.read_bytes())
