"""Runs the seeds that generate the features of lending together with the others."""

import pytest

from chaos.generator.features import FIRST_LENDING_SEED
from chaos.generator.operations import legs_of
from postingengine import Flag
from tests.checker.__main__ import main
from tests.checker.modes import MODES
from tests.support.seeds import seeds

LENDING_MODES = ("placements", "lifecycle", "interleavings")


@pytest.mark.parametrize("mode", LENDING_MODES)
def test_seeds_generate_destinations_and_conditions(mode: str) -> None:
    scenarios = (MODES[mode].generate(FIRST_LENDING_SEED + offset) for offset in range(0, 30, 3))
    legs = [leg for scenario in scenarios for step in scenario.operations for leg in legs_of(step.command)]
    assert any(leg.flags & Flag.BALANCING_DEBIT and leg.flags & Flag.KEEP_REST for leg in legs)
    assert any(leg.flags & Flag.BALANCING_CREDIT and leg.flags & Flag.REMAINDER for leg in legs)


@pytest.mark.long
@pytest.mark.parametrize("mode", LENDING_MODES)
@pytest.mark.parametrize("seed", seeds(4, 30, first=FIRST_LENDING_SEED))
def test_histories_with_lending_have_the_results_of_one_group(mode: str, seed: int) -> None:
    assert main([mode, "--seed", str(seed)]) == 0
