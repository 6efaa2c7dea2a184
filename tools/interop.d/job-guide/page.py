"""Reads the code blocks of a Markdown page.

| Language   | Meaning                                                              |
|------------|----------------------------------------------------------------------|
| `sh`       | Commands without documented output.                                  |
| `console`  | Commands after `$ `, each with its output. `...` matches any lines.  |
| all others | A file, which is named by a comment in its first line.               |
"""

import re
from dataclasses import dataclass, field

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass
class Example:
    command: str
    output: list[str] = field(default_factory=list)

    def matches(self, text: str) -> bool:
        """Compares the output, without its empty lines."""
        pattern = "".join(r"(.*\n)*" if line == "..." else re.escape(line) + "\n" for line in self.output)
        return bool(re.fullmatch(pattern, "".join(f"{line}\n" for line in text.splitlines() if line)))


@dataclass
class Page:
    scripts: list[str] = field(default_factory=list)
    examples: list[Example] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)


def parse(text: str) -> Page:
    """Fails on a block that would not be tested."""
    page = Page()
    for language, body in BLOCK.findall(text):
        if language == "sh":
            page.scripts.append(body)
        elif language == "console":
            page.examples += parse_session(body)
        elif name := re.match(r"(?:#|//) (\w+\.\w+)\n", body):
            page.files[name[1]] = body
        else:
            raise ValueError(f"this block does not start with the name of its file:\n{body}")
    return page


def parse_session(body: str) -> list[Example]:
    examples = []
    for line in filter(None, body.splitlines()):
        if line.startswith("$ "):
            examples.append(Example(line.removeprefix("$ ")))
        else:
            examples[-1].output.append(line)
    return examples


def section(text: str, heading: str) -> str:
    """The text between a second-level heading and the next one."""
    _, found, rest = text.partition(f"\n## {heading}\n")
    if not found:
        raise ValueError(f"the page has no section '{heading}'")
    return rest.partition("\n## ")[0]
