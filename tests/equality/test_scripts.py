"""Tests short scripted histories against their expected responses under different account placements."""

import pytest

from tests.checker.known_differences import KNOWN_DIFFERENCES
from tests.equality.acts import read_lines
from tests.equality.scripts import FOLDER, script, wrong_answers

STILL_OPEN = {known.name for known in KNOWN_DIFFERENCES if not known.needs_race}
SCRIPTS = [
    pytest.param(path.stem, marks=[pytest.mark.xfail(strict=True)] if path.stem in STILL_OPEN else [])
    for path in sorted(FOLDER.glob("*.txt"))
]


@pytest.mark.long
@pytest.mark.parametrize("name", SCRIPTS)
def test_scripts_get_the_expected_responses_under_every_account_placement(name):
    wrong = list(wrong_answers(script(name)))
    assert not wrong, "\n".join(map(str, wrong))


def test_script_checker_detects_an_unexpected_response():
    lines = read_lines("account a\naccount b\npost a b 5 id=t1 => INSUFFICIENT_FUNDS")
    assert next(one.answer for one in wrong_answers(lines)) == "POSTED"


def test_script_lines_round_trip_through_format_and_parse():
    for path in FOLDER.glob("*.txt"):
        lines = read_lines(path.read_text())
        assert read_lines("\n".join(map(str, lines))) == lines
