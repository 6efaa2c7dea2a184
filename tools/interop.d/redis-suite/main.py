"""Runs units of Valkey's test suite, and counts the failures by reason."""

import argparse
import re
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import stores
from reasons import INTERNALS, UNEXPLAINED, reason_of

UNITS = """
type/string type/incr type/list type/list-2 type/list-3 type/hash type/set type/zset type/stream
type/stream-cgroups pubsub multi keyspace expire scan bitops bitfield scripting protocol quit
""".split()
# The suite's own marks for tests of Valkey's internals.
INTERNAL_TAGS = "-needs:debug -needs:repl -needs:save -needs:config-maxmemory -needs:other-server"
PASSED_SHARE_MIN = 0.9
# A test that sends no command for this long is made to fail by closing its connections.
SILENCE_SECONDS = 20


def commands_processed() -> int:
    return int(re.findall(rb"total_commands_processed:(\d+)", stores.ask(b"INFO stats"))[0])


def prepare(checkout: Path, suite: Path) -> None:
    """Copies the tests."""
    shutil.copytree(checkout / "tests", suite / "tests")
    with (suite / "tests/support/test.tcl").open("a") as file:
        file.write(Path(__file__).with_name("isolate.tcl").read_text())
    # This unit runs most tests twice: with FCALL, which Tandem does not have, and with EVAL.
    scripting = suite / "tests/unit/scripting.tcl"
    scripting.write_bytes(scripting.read_bytes().replace(b"is_eval {0 1}", b"is_eval {1}"))


def run_unit(unit: str, suite: Path) -> str:
    """Returns the suite's output."""
    command = ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(stores.PORT)]
    command += ["--singledb", "--ignore-encoding", "--ignore-digest", "--durable", "--baseport", "14950"]
    command += ["--tags", INTERNAL_TAGS, "--single", f"unit/{unit}"]
    (log := suite / "log").write_text("")
    with stores.background(command, log, suite) as process:
        while process.poll() is None:
            before = commands_processed()
            with suppress(subprocess.TimeoutExpired):
                process.wait(SILENCE_SECONDS)
            # INFO counts as a command.
            if process.poll() is None and commands_processed() <= before + 1:
                stores.ask(b"CLIENT KILL USER default")
    return re.sub(r"\x1b\[[0-9;]*m", "", log.read_text(errors="replace"))


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-suite", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--verbose", action="store_true")
    parser.add_argument("checkout", type=Path)
    parser.add_argument("units", nargs="*", metavar="UNIT", default=UNITS)
    options = parser.parse_intermixed_args()
    if not (options.checkout / "tests/test_helper.tcl").exists():
        parser.error(f"{options.checkout} has no tests/test_helper.tcl")
    stores.stop_on_sigterm()
    passed, aborted = 0, 0
    reasons: Counter[str] = Counter()
    with TemporaryDirectory() as name, stores.tandem(options.build):
        suite = Path(name)
        prepare(options.checkout, suite)
        for unit in options.units:
            output = run_unit(unit, suite)
            unit_passed = len(re.findall(r"(?m)^\[ok\]: ", output))
            failures = re.findall(r"(?m)^\[err\]: (.*)\n(.*)", output)
            print(f"{unit}: {unit_passed} passed, {len(failures)} failed", flush=True)
            passed += unit_passed
            for test, message in failures:
                test_name, is_test, _ = test.partition(" in tests/")
                reason = reason_of(f"{test_name}\n{message}")
                reasons[reason] += 1
                # An error between two tests skips the rest of their block.
                aborted += not is_test
                if options.verbose or reason == UNEXPLAINED or not is_test:
                    kind = reason if is_test else "ABORTED"
                    print(f"  {kind}: {test_name:.200}: {message:.200}", flush=True)
            if "The End" not in output:
                aborted += 1
                print(f"  ABORTED: {output[-600:]}")
    internal = reasons.pop(INTERNALS, 0)
    for reason, count in reasons.most_common():
        print(f"{count:5}  {reason}")
    applicable = passed + reasons.total()
    print(f"{passed} of {applicable} tests pass ({100 * passed / max(applicable, 1):.1f} %)")
    print(f"{internal} more inspect Valkey's internals; {aborted} blocks of tests were aborted")
    return 0 if passed and passed >= PASSED_SHARE_MIN * applicable and not aborted else 1


if __name__ == "__main__":
    sys.exit(main())
