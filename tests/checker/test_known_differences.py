"""Checks that every known difference still occurs, so that the entry of a fixed difference gets deleted."""

from pathlib import Path

import pytest

from tests.checker.known_differences import KNOWN_DIFFERENCES
from tests.checker.modes import MODES
from tests.checker.scenario import parse_script
from tests.equality.scripts import FOLDER

SCRIPTS = sorted((Path(__file__).parent / "known").iterdir())


def test_every_known_difference_has_a_script() -> None:
    assert {known.name for known in KNOWN_DIFFERENCES} <= {path.stem for path in (*SCRIPTS, *FOLDER.iterdir())}


@pytest.mark.long
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_known_difference_still_occurs(path: Path) -> None:
    histories = (MODES["interleavings"].check(parse_script(path.read_text()), seed) for seed in range(1, 6))
    history = next((history for history in histories if history.known or history.violation), None)
    assert history is not None, "delete the entry, and move the script to interleavings/regressions"
    assert (history.violation, history.known) == (None, {path.stem})
