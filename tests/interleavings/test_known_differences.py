"""Checks that every known difference still occurs, so that the entry of a fixed difference gets deleted."""

from pathlib import Path

import pytest

from tests.interleavings.checker import sweep
from tests.interleavings.known_differences import KNOWN_DIFFERENCES, KnownDifference
from tests.interleavings.scenario import parse_script

EXAMPLES = Path(__file__).parent / "examples"
REGRESSIONS = Path(__file__).parent / "regressions"


def test_each_documented_deviation_from_single_group_behavior_is_still_reproducible() -> None:
    assert {path.stem for path in EXAMPLES.glob("*.txt")} == {known.name for known in KNOWN_DIFFERENCES}
    for known in KNOWN_DIFFERENCES:
        require_occurrence(known)


def require_occurrence(known: KnownDifference) -> None:
    for verdict in sweep(parse_script((EXAMPLES / f"{known.name}.txt").read_text()), seed=1):
        assert verdict.violation is None, verdict.history.format()
        if known in verdict.known:
            return
    pytest.fail(f"{known.name} no longer occurs; delete its example and its entry in known_differences.py")


@pytest.mark.long
@pytest.mark.parametrize("path", sorted(REGRESSIONS.iterdir()), ids=lambda path: path.stem)
def test_fixed_deviations_from_single_group_behavior_do_not_regress(path: Path) -> None:
    for verdict in sweep(parse_script(path.read_text()), seed=1, allowed=()):
        assert verdict.violation is None, f"{verdict.violation}\n{verdict.history.format()}"
