"""Runs redis-py's tests, and counts those that pass."""

import argparse
import re
import subprocess
import sys
from pathlib import Path

import stores

MODULES = ["commands", "pipeline", "pubsub", "scripting", "lock"]
# These tests need Redis Cluster, modules, a replica or TLS on fixed ports.
MARKERS = "not onlycluster and not redismod and not replica and not ssl and not cp_integration"
# These tests ignore the given address, and would connect to default ports.
SELECTION = "not test_client_setinfo and not rejects_regular_command_after_ssubscribe"
FAILED_MAX = 33


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-py-suite", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--valkey", action="store_true")
    parser.add_argument("python", type=Path)
    parser.add_argument("source", type=Path)
    options = parser.parse_args()
    stores.stop_on_sigterm()
    with stores.valkey() if options.valkey else stores.tandem(options.build) as store:
        url = f"redis://127.0.0.1:{store.port()}/0"
        command = [str(options.python), "-m", "pytest", "-q", "--tb=no", "-rfE", "-m", MARKERS]
        command += ["-k", SELECTION, "--disable-warnings", "--redis-url", url, "--redis-mod-url", url]
        command += [f"tests/test_{module}.py" for module in MODULES]
        tests = subprocess.run(
            command, cwd=options.source, env={"COLUMNS": "220"}, capture_output=True, text=True, check=False
        )
    print(tests.stdout[tests.stdout.find("short test summary") :], tests.stderr, sep="")
    # A test whose cleanup fails is listed twice, or as passed and as an error.
    failed, errors = (set(re.findall(rf"(?m)^{it} (\S+)", tests.stdout)) for it in ("FAILED", "ERROR"))
    counted = re.search(r"(\d+) passed", tests.stdout)
    passed, failures = int(counted[1] if counted else 0) - len(errors - failed), len(failed | errors)
    print(f"{passed} of {passed + failures} tests pass")
    return 0 if passed > 0 and failures <= FAILED_MAX else 1


if __name__ == "__main__":
    sys.exit(main())
