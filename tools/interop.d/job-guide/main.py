"""Goal: the job queue guide and the README's Sidekiq example work as they are written.

Method: `install` runs the guide's `sh` blocks, which need the network. `run` starts the guide's first
command, `tandem demo`, and types the other commands into one shell, as a user does in a second
terminal. `run` relies on its PID namespace to end the processes that remain.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import keyspaces
import page
from keyspaces import Kind

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 120
# What the guide's `sh` blocks create. It is kept between runs.
INSTALLED = {"installed", "venv", "node_modules", "package.json", "package-lock.json"}
README_SECTION = "Run Sidekiq"
DEMO_URL = re.compile(r"redis://demo:\w+@[\d.:]+")
CREATION = re.compile(r"tandem namespace create \w+")


class Failure(Exception):
    pass


class Terminal:
    """A shell whose output is in a file."""

    def __init__(self, log: Path, *arguments: str):
        self.log = log
        with log.open("w") as output:
            self.process = subprocess.Popen(
                ["bash", *arguments], stdin=subprocess.PIPE, stdout=output, stderr=output, text=True
            )

    def wait_for(self, subject: str, find: Callable[[str], object], start: int = 0):
        """Returns the first true result of `find` on the output from `start` on."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            has_exited = self.process.poll() is not None
            output = self.log.read_text()[start:]
            if found := find(output):
                return found
            if has_exited or time.monotonic() > deadline:
                raise Failure(f"{subject} {'exited' if has_exited else 'timed out'}:\n{output}")
            time.sleep(0.05)

    def type(self, example: page.Example):
        start = len(self.log.read_text())
        print(f'{{ {example.command}\n}} </dev/null; echo "@@ $?"', file=self.process.stdin, flush=True)
        finished = re.compile(r"(.*)@@ (\d+)\n", re.DOTALL)
        output, code = self.wait_for("the command", finished.match, start).groups()
        if code != "0":
            raise Failure(f"exit code {code}:\n{output}")
        if not example.matches(output):
            raise Failure(f"expected {example.output}, but the output is:\n{output}")


def install(guide: page.Page, directory: Path):
    """Installs the queues, unless the same commands have already done so."""
    script = "".join(guide.scripts)
    stamp = directory / "installed"
    if stamp.exists() and stamp.read_text() == script:
        return
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    if subprocess.call(["bash", "-ec", script], cwd=directory, stdout=subprocess.DEVNULL):
        print("skipped: a job queue cannot be installed", file=sys.stderr)
        sys.exit(3)
    stamp.write_text(script)


def prepare(guide: page.Page, directory: Path, binary: Path):
    """Enters the directory, in which only the installed queues and the guide's files remain."""
    os.chdir(directory)
    for path in directory.iterdir():
        if path.name not in INSTALLED:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    for name, text in guide.files.items():
        Path(name).write_text(text)
    Path("bin").mkdir()
    Path("bin/tandem").symlink_to(binary)
    os.environ["PATH"] = f"{directory / 'bin'}:{os.environ['PATH']}"
    # The pages set the URL themselves, and no program may see this test's modules.
    for name in ("REDIS_URL", "REDIS_PROVIDER", "PYTHONPATH"):
        os.environ.pop(name, None)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def run_readme(url: str):
    """The example ends with a worker in the foreground, and a comment that quotes its output."""
    [script] = page.parse(page.section((ROOT / "README.md").read_text(), README_SECTION)).scripts
    expected = re.search(r'# prints "(.+)"', script)[1]
    print(f"README.md: {README_SECTION}", flush=True)
    terminal = Terminal(Path("readme.log"), "-ec", DEMO_URL.sub(url, script))
    terminal.wait_for("the README's example", lambda output: expected in output.splitlines())


def use_keyspace(guide: page.Page, kind: Kind) -> None:
    """Changes the command that prints the applications' URL. In a namespace, it stays as it is written."""
    found = [example for example in guide.examples if CREATION.search(example.command)]
    if len(found) != 1:
        raise Failure("the guide must create one namespace")
    creation = " ".join([r"\g<0>", *kind.creation_flags()])
    found[0].command = CREATION.sub("echo redis://127.0.0.1:6379" if kind is Kind.SHARED else creation, found[0].command)


def run(guide: page.Page):
    start, *examples = guide.examples
    if not start.command.startswith("tandem demo") or not examples:
        raise Failure("the guide must start with `tandem demo`, and continue with other commands")
    print(f"$ {start.command}", flush=True)
    demo = Terminal(Path("first-terminal.log"), "-c", f"exec {start.command}")
    demo.wait_for("the demo", start.matches)

    shell = Terminal(Path("second-terminal.log"))
    for example in examples:
        print(f"$ {example.command}", flush=True)
        shell.type(example)
    # The guide's Sidekiq worker must not take the README's job.
    shell.type(page.Example("wait"))
    run_readme(DEMO_URL.search(Path("first-terminal.log").read_text())[0])

    demo.process.send_signal(signal.SIGINT)
    if code := demo.process.wait(TIMEOUT_SECONDS):
        raise Failure(f"the demo exited with {code} after Ctrl-C")
    print(f"passed: {len(guide.examples)} commands, {len(guide.files)} programs and the README's example")


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--directory", type=Path, required=True)
    keyspaces.add_option(parser)
    steps = parser.add_subparsers(dest="step", required=True)
    steps.add_parser("install")
    steps.add_parser("run").add_argument("binary", type=Path)
    options = parser.parse_args()
    keyspaces.choose(parser, options, Kind.NAMESPACE)
    guide = page.parse((ROOT / "docs/job-queues.md").read_text())
    if options.step == "install":
        install(guide, options.directory)
        return 0
    prepare(guide, options.directory, options.binary)
    try:
        use_keyspace(guide, options.keyspace)
        run(guide)
    except Failure as failure:
        print(f"FAILED: {failure}\nThe logs are in {options.directory}.", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
