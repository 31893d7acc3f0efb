"""Extracts the examples from a page of the manual, runs them and compares their output with the page.

A page is run from top to bottom against one cluster. The language of a fenced block says what happens to it:

- `console`: each `$ ` line is a command. The lines below it are its expected standard output. The command must exit
  with 0, unless it ends in a comment such as `# exit code 76`.
- `python`: the blocks of a page run in one namespace. A `text` block directly below is the expected output; without
  one, the block must print nothing.
- `ts`: extracted like `python`, for a test that has Node.js.
- Blocks in other languages, such as `sh`, are not run.

In expected output, `...` matches any text within a line, and a line of only `...` matches any number of lines. Runs of
blanks count as one blank. The comment `<!-- clock: 2026-11-30T09:00Z -->` restarts the cluster at that time.
"""

import io
import re
import sqlite3
from collections.abc import Mapping
from contextlib import redirect_stdout
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from postingengine import Client
from tests.support.manual.example_cluster import COMMAND_S_MAX, ExampleCluster
from tests.support.manual.shell import run_line

PRINTED_ADDRESS: Final = "127.0.0.1:7000"
PRINTED_HTTP_ADDRESS: Final = "localhost:8080"
_PARTS: Final = re.compile(
    r"^<!-- clock: (?P<clock>\S+) -->$"
    r"|^```(?P<language>\w+)\n(?P<code>.*?)^```$(?:\n\n```text\n(?P<output>.*?)^```$)?",
    re.MULTILINE | re.DOTALL,
)
_COMMAND: Final = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
_EXIT_CODE: Final = re.compile(r"# exit code (\d+)$")


class Example(NamedTuple):
    """One command, program or change of the clock, with the output that the page prints for it."""

    language: str
    code: str
    output: str = ""


def read_examples(page: Path) -> list[Example]:
    """Return the runnable examples of a page, in order."""
    examples = []
    for part in _PARTS.finditer(page.read_text()):
        if part["clock"]:
            examples.append(Example("clock", part["clock"]))
        elif part["language"] == "console":
            examples += [Example("console", command, output) for command, output in _COMMAND.findall(part["code"])]
        elif part["language"] in ("python", "ts"):
            examples.append(Example(part["language"], part["code"], part["output"] or ""))
    return examples


def output_matches(expected: str, actual: str) -> bool:
    """Return whether the actual output is what the page prints, allowing for `...` and for blanks."""
    pattern = "".join(
        r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + "\n"
        for line in _normalize_lines(expected)
    )
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in _normalize_lines(actual))) is not None


def run_examples(examples: list[Example], cluster: ExampleCluster, environment: Mapping[str, str]) -> list[str]:
    """Run the commands and Python programs, and return a description of each output that differs from the page.

    An exception in a program or an unexpected exit code fails the test at once.
    """
    namespace: dict[str, Any] = {"__name__": "__main__"}
    differences = []
    try:
        for example in examples:
            if example.language == "clock":
                cluster.restart_at(datetime.fromisoformat(example.code))
                continue
            if example.language == "console":
                actual = _run_command(example.code, cluster, environment)
            else:
                with redirect_stdout(io.StringIO()) as printed:
                    exec(example.code.replace(PRINTED_ADDRESS, cluster.address), namespace)
                actual = printed.getvalue()
            if not output_matches(example.output, actual):
                differences.append(f"{example.code}\nThe page shows:\n{example.output}\nThe output is:\n{actual}")
    finally:
        for value in namespace.values():
            if isinstance(value, Client | sqlite3.Connection):
                value.close()
    return differences


def _run_command(command: str, cluster: ExampleCluster, environment: Mapping[str, str]) -> str:
    line = command.replace(PRINTED_HTTP_ADDRESS, f"localhost:{cluster.http_port}")
    process = run_line(line, cluster.working_directory, {**cluster.environment, **environment}, COMMAND_S_MAX)
    exit_code = _EXIT_CODE.search(command)
    assert process.returncode == (int(exit_code[1]) if exit_code else 0), f"{command}\n{process.stdout}{process.stderr}"
    return process.stdout


def _normalize_lines(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]
