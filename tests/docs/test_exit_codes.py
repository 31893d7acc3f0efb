"""The table of exit codes in the runbook agrees with the code."""

import re
from typing import Final, NamedTuple

from cli.cluster.children import FATAL_EXIT_CODES
from engine.exit_codes import ExitCode
from tests.support.paths import ROOT

PAGE: Final = ROOT / "docs" / "reference" / "runbook.md"
ROW: Final = re.compile(r"\| (\d+) \| (\w+) \| (.+?) \|")
DOWN: Final = re.compile(r"leaves a process down after ([\d,\s]+ and \d+);")


class Row(NamedTuple):
    number: int
    name: str
    what_to_do: str


def rows() -> list[Row]:
    return [Row(int(found[1]), *found.groups()[1:]) for found in ROW.finditer(PAGE.read_text())]


def test_documented_exit_codes_match_the_exit_code_enum() -> None:
    assert [(row.number, row.name) for row in rows()] == [(int(code), code.name) for code in ExitCode]


def test_runbook_lists_exactly_the_fatal_exit_codes() -> None:
    found = DOWN.search(PAGE.read_text())
    assert found
    assert set(map(int, re.findall(r"\d+", found[1]))) == set(map(int, FATAL_EXIT_CODES))
