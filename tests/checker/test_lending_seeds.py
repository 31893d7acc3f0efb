"""Runs the seeds that generate the features of lending together with the others."""

import pytest

from chaos.generator.features import FIRST_LENDING_SEED, FIRST_LOCK_SEED
from chaos.generator.operations import Lock, legs_of
from postingengine import Flag
from tests.checker.__main__ import main
from tests.checker.modes import MODES
from tests.support.seeds import seeds

LENDING_MODES = ("placements", "lifecycle", "interleavings")
LOCKING_MODES = ("contention", "disasters")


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


@pytest.mark.parametrize("mode", LOCKING_MODES)
def test_one_seed_generates_destinations_conditions_and_locks_together(mode: str) -> None:
    def has_all(seed: int) -> bool:
        commands = [step.command for step in MODES[mode].generate(seed).operations]
        flags = [leg.flags for command in commands for leg in legs_of(command)]
        pairs = Flag.BALANCING_DEBIT | Flag.KEEP_REST, Flag.BALANCING_CREDIT | Flag.REMAINDER
        has_legs = all(any(bits & pair == pair for bits in flags) for pair in pairs)
        return has_legs and any(isinstance(command, Lock) for command in commands)

    assert any(map(has_all, range(FIRST_LOCK_SEED, FIRST_LOCK_SEED + 20)))


@pytest.mark.long
@pytest.mark.parametrize("mode", LOCKING_MODES)
@pytest.mark.parametrize("seed", seeds(1, 30, first=FIRST_LOCK_SEED + 1))
def test_lending_and_locks_are_safe_under_contention_and_disasters(mode: str, seed: int) -> None:
    assert main([mode, "--seed", str(seed)]) == 0
