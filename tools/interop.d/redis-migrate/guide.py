"""Runs the commands of docs/migration.md, and compares their output, apart from its numbers.

A command that ends in `&` keeps running, and must print the lines that the guide shows. Each command
has its own shell, so the test passes on the variables that the guide assigns.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from launcher import ENVIRONMENT, background, until
from stores import PORT

from migration import SOURCE_PORT, Migration, expect, text_of, valkey_tools

sys.path.append(str(Path(__file__).resolve().parents[1] / "job-guide"))
import page  # noqa: E402

ASSIGNMENT = re.compile(r"(\w+)=\$\((.*)\)")
GUIDE = Path(__file__).resolve().parents[3] / "docs/migration.md"


def without_numbers(text: str) -> str:
    return re.sub(r"\d[\d.]*( [KMG]iB| B)?", "0", text)


def run(migration: Migration) -> None:
    migration.server(SOURCE_PORT, "repl-backlog-size 1mb")
    text = GUIDE.read_text().replace("6380", str(SOURCE_PORT)).replace("6379", str(PORT))
    env = ENVIRONMENT | {"PATH": f"{Path(migration.binary).parent}:{valkey_tools()}:{os.environ['PATH']}"}
    examples, folder = page.parse(text).examples, migration.cluster_folder
    for example in examples:
        if assignment := ASSIGNMENT.fullmatch(example.command):
            value = subprocess.check_output(["bash", "-ec", assignment[2]], cwd=folder, env=env, text=True)
            # A namespace's URL has the default port of a sidecar.
            env[assignment[1]] = value.strip().replace(":6379", f":{PORT}")
            continue
        command = ["bash", "-ec", example.command.removesuffix("&").replace("redis-cli", "valkey-cli")]
        expected = page.Example("", [it if it == "..." else without_numbers(it) for it in example.output])
        if example.command.endswith("&"):
            migration.enter_context(background(command, migration.log, folder, env))
            until(example.command, 60, lambda it=expected: it.matches(without_numbers(migration.log.read_text())))
            continue
        output = subprocess.run(
            command, cwd=folder, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
        )
        is_expected = expected.matches(without_numbers(output.stdout))
        expect((output.returncode, is_expected), (0, True), f"{example.command} printed\n{output.stdout}")
    expect(len(examples) > 5, True, "the guide has commands")
    expect(text_of(PORT, "DBSIZE"), "0", "the keys of the shared keyspace")
    migration.tandem("namespace", "delete", "shop", "--confirm", "shop")
