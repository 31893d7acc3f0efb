"""Interrupts the scripts of past faults at each call."""

from pathlib import Path

import pytest

from tests.checker.runner import sweep
from tests.checker.scenario import parse_script

REGRESSIONS = Path(__file__).parent / "regressions"


@pytest.mark.long
@pytest.mark.parametrize("path", sorted(REGRESSIONS.iterdir()), ids=lambda path: path.stem)
def test_fixed_deviations_from_single_group_behavior_do_not_regress(path: Path) -> None:
    for history in sweep(parse_script(path.read_text()), seed=1):
        assert not (history.violation or history.known), f"{history.violation}\n{history.format()}"
