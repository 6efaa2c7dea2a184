"""Runs the `console` blocks of a page in one shell.

Numbers may differ from the documented output, and `...` matches any lines, or the rest of a line.
"""

import re
import subprocess
import time

SEPARATOR = "@@ exit code "


def until(subject, condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {subject}"
        time.sleep(0.1)


def examples(text):
    """Each command with the lines of its output."""
    blocks = re.findall(r"^```console\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    parts = [part.splitlines() for block in blocks for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]]
    return [(command, output) for command, *output in parts]


def matches(expected, text):
    def normalize(line):
        return " ".join(re.sub(r"\d+", "0", line).split())

    def pattern(line):
        if line == "...":
            return r"(.*\n)*"
        return re.escape(normalize(line.removesuffix(" ..."))) + (".*\n" if line.endswith(" ...") else "\n")

    # On a busy machine, any command may warn that it is still waiting.
    lines = [it for it in text.splitlines() if it.strip() and not it.startswith("tandem: no response yet")]
    return re.fullmatch("".join(map(pattern, expected)), "".join(normalize(it) + "\n" for it in lines))


class Shell:
    def __init__(self, directory):
        self.directory, self.jobs = directory, 0
        self.process = subprocess.Popen(["bash"], cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(self, command):
        """Returns the output of a command, which must succeed."""
        print(f'{{ {command}\n}} </dev/null 2>&1; echo "\n{SEPARATOR}$?"', file=self.process.stdin, flush=True)
        output = ""
        for line in self.process.stdout:
            if line.startswith(SEPARATOR):
                assert line == f"{SEPARATOR}0\n", f"`{command}`: {line}{output}"
                return output.strip()
            output += line
        raise AssertionError(f"the shell has exited: {output}")

    def follow(self, text):
        """Runs the examples in `text`, and returns their number."""
        for command, expected in examples(text):
            started = time.monotonic()
            self.check(command, expected)
            print(f"{time.monotonic() - started:4.1f} s  {command}", flush=True)
        return len(examples(text))

    def check(self, command, expected):
        if command.endswith("&"):
            self.jobs += 1
            log = self.directory / f"job-{self.jobs}.log"
            log.touch()
            self.run(f"{command.removesuffix('&')} &>'{log}' &")
            until(f"the output of `{command}` in {log}", lambda: matches(expected, log.read_text()))
        elif command == "tandem status":
            until(f"{expected} in the status", lambda: matches(expected, self.run(command)))
        else:
            output = self.run(command)
            assert matches(expected, output), f"`{command}` prints:\n{output}"
