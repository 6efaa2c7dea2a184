"""Runs units of Valkey's test suite, and counts the failures by reason."""

import argparse
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from threading import Event

import keyspaces
import stores
from keyspaces import Kind
from reasons import INTERNALS, UNEXPLAINED
from units import UnitResult, run_unit

# The slowest units start first.
UNITS = """
hyperloglog type/list-3 type/zset scan geo sort type/set type/list-2 type/stream type/hash type/list type/string bitops
tracking scripting functions dump type/stream-cgroups expire keyspace multi pubsub pubsubshard bitfield
type/incr protocol quit
""".split()
PASSED_SHARE_MIN = 0.95
PORTS_PER_JOB = 50


def run_units(options: argparse.Namespace) -> Generator[UnitResult, None, None]:
    """Yields the results as the units finish."""
    offsets: SimpleQueue[int] = SimpleQueue()
    for job in range(options.jobs):
        offsets.put(job * PORTS_PER_JOB)
    stopping = Event()

    def run(unit: str, kind: Kind) -> UnitResult:
        offset = offsets.get()
        try:
            return run_unit(unit, kind, options.checkout, options.build, offset, stopping)
        except Exception as error:
            cause = getattr(error, "stderr", None) or ""
            return UnitResult(unit, kind, 0, [], Counter(), [f"{error!r} {cause}"])
        finally:
            offsets.put(offset)

    kinds = [options.keyspace, Kind.SHARED] if options.compare else [options.keyspace]
    pool = ThreadPoolExecutor(options.jobs)
    try:
        for future in as_completed([pool.submit(run, unit, kind) for unit in options.units for kind in kinds]):
            yield future.result()
    finally:
        # After a signal, each thread stops its cluster.
        stopping.set()
        pool.shutdown(cancel_futures=True)


def report(result: UnitResult, seconds: float) -> None:
    title = result.unit if result.kind is Kind.SHARED else f"{result.unit} ({result.kind})"
    print(f"{title}: {result.passed} passed, {len(result.failures)} failed (at {seconds:.0f} s)")
    for it in result.failures:
        if it.reason == UNEXPLAINED:
            print(f"  {UNEXPLAINED}: {it.test:.200}: {it.message:.200}")
    for abort in result.aborts:
        print(f"  ABORTED: {abort}")
    sys.stdout.flush()


def summarize(results: list[UnitResult], is_verbose: bool) -> bool:
    """Returns whether the suite has passed."""
    by_reason = defaultdict(list)
    for result in results:
        for it in result.failures:
            message = f": {it.message:.200}" if is_verbose else ""
            by_reason[it.reason].append(f"{result.unit}: {it.test:.200}{message}")
    print("\nFailed tests:")
    for reason, tests in sorted(by_reason.items(), key=lambda it: -len(it[1])):
        print(f"{len(tests):5}  {reason}", *sorted(tests), sep="\n         ")
    print("\nTests and blocks of tests that were not run:")
    for reason, count in sum((it.skipped for it in results), Counter()).most_common():
        print(f"{count:5}  {reason}")
    passed, aborts = sum(it.passed for it in results), sum(len(it.aborts) for it in results)
    total = passed + sum(len(it.failures) for it in results)
    skipped = sum(it.skipped.total() for it in results)
    applicable = total - len(by_reason[INTERNALS])
    print()
    for count, which in [
        (applicable, "tests that run and do not inspect Valkey's internals"),
        (total, "tests that run"),
        (total + skipped, "tests, with each skipped test or block as one"),
    ]:
        print(f"{passed} of {count} {which} pass ({100 * passed / max(count, 1):.1f} %)")
    if aborts:
        print(f"The result is incomplete: {aborts} blocks of tests were aborted")
    return passed > 0 and passed >= PASSED_SHARE_MIN * applicable and not aborts


def compare(results: list[UnitResult], shared: list[UnitResult]) -> bool:
    """Returns whether every test that passes in the shared keyspace also passes in the namespace."""
    ours, theirs = (
        Counter(f"{result.unit}: {it.test:.200}" for result in side for it in result.failures)
        for side in (results, shared)
    )
    passed, passed_shared = (sum(it.passed for it in side) for side in (results, shared))
    print(f"\n{passed} tests pass in the namespace, and {passed_shared} in the shared keyspace")
    for where, tests in (("the shared keyspace", theirs - ours), ("the namespace", ours - theirs)):
        print(f"{tests.total():5}  fail only in {where}", *sorted(tests.elements()), sep="\n         ")
    is_complete = not any(it.aborts for it in results + shared)
    return is_complete and passed >= passed_shared > 0 and not ours - theirs


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop redis-suite", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--jobs", type=int, choices=range(1, 17), metavar="N", default=3)
    parser.add_argument("--verbose", action="store_true")
    keyspaces.add_option(parser)
    parser.add_argument("--compare", action="store_true", help="compare a namespace with the shared keyspace")
    parser.add_argument("checkout", type=Path)
    parser.add_argument("units", nargs="*", metavar="UNIT", default=UNITS)
    options = parser.parse_intermixed_args()
    keyspaces.choose(parser, options, Kind.NAMESPACE if options.compare else Kind.SHARED)
    if options.compare and options.keyspace is Kind.SHARED:
        parser.error("--compare needs a namespace")
    for name in ["test_helper", *(f"unit/{unit}" for unit in options.units)]:
        if not (options.checkout / f"tests/{name}.tcl").exists():
            parser.error(f"{options.checkout} has no tests/{name}.tcl")
    stores.stop_on_sigterm()
    results, started_at = [], time.monotonic()
    with closing(run_units(options)) as finished:
        for result in finished:
            results.append(result)
            report(result, time.monotonic() - started_at)
    chosen = [it for it in results if it.kind is options.keyspace]
    has_passed = summarize(chosen, options.verbose)
    if options.compare:
        has_passed = compare(chosen, [it for it in results if it.kind is Kind.SHARED])
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
