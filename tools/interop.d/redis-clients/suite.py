"""The test suite of Valkey or Redis: counts the tests that pass, and says why the others fail.

Arguments: the sidecar's port, the checkout. A test that fails is tried again by itself, because the
one before it may have left its transaction open.
"""

import re
import subprocess
import sys

port, checkout = sys.argv[1:]
UNITS = "type/string type/incr expire keyspace scan protocol quit multi".split()


def run(unit, *only):
    command = ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", port, "--singledb"]
    command += ["--ignore-encoding", "--ignore-digest", "--durable", "--single", f"unit/{unit}", *only]
    ended = subprocess.run(
        command, cwd=checkout, capture_output=True, text=True, errors="replace", timeout=300, check=False
    )
    text = re.sub(r"\x1b\[[0-9;]*m", "", ended.stdout)
    failed = re.findall(r"^\*\*\* \[err\]: (.*) in tests/.*\n(.*)", text, re.M)
    return len(re.findall(r"^\[ok\]", text, re.M)), dict(failed)


passed, left = 0, []
for unit in UNITS:
    done, failed = run(unit)
    for name in failed:
        again, reasons = run(unit, "--only", name)
        if again and not reasons:
            done += 1
        else:
            left.append((unit, name, " ".join(reasons.values())[:100]))
    passed += done
for unit, name, reason in left:
    print(f"  {unit}: {name}: {reason}")
print(f"the suite: {passed} tests pass, {len(left)} fail")
