"""Runs each mode with tiny capacities on fixed seeds, and checks that seeds alone find each planted fault."""

import re

import pytest

from tests.checker.__main__ import main
from tests.checker.capacity.operator import Operator
from tests.checker.capacity.planted_faults import PLANTED_FAULTS
from tests.checker.modes import MODES, plant
from tests.support.seeds import seeds

FINDINGS = {
    "full-table-stops-group": ("tiny-contention", 2, "reached its limit of open reservations"),
    "full-group-refuses-retry": ("tiny-lifecycle", 1, "full group refuses a retry"),
}
"""For each planted fault, a mode, the first seed to try, and a regular expression for the violation."""
TRIED_SEEDS_MAX = 60
GATE_MODES_WITH_GENERATED_IDS = ("tiny-generated-contention", "tiny-generated-lifecycle")
TINY_MODES = [
    pytest.param(name, marks=[pytest.mark.long, pytest.mark.extra_seed])
    if name.startswith("tiny-generated-") and name not in GATE_MODES_WITH_GENERATED_IDS
    else name
    for name in MODES
    if name.startswith("tiny-")
]
"""The other modes with generated ids repeat a scenario that the gate has, so only the search runs them."""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("mode", TINY_MODES)
@pytest.mark.parametrize("seed", seeds(1, 5, first=1))
def test_full_groups_give_the_outcomes_of_one_unlimited_group(mode: str, seed: int) -> None:
    earlier_count = Operator.refusal_count
    assert main([mode, "--seed", str(seed)]) == 0
    assert Operator.refusal_count > earlier_count


@pytest.mark.long
def test_seed_that_fills_the_table_of_reservations_passes() -> None:
    mode, seed, _ = FINDINGS["full-table-stops-group"]
    assert main([mode, "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_seeds_find_a_fault_of_full_groups_only_if_its_fix_is_reverted(name: str) -> None:
    mode_name, first_seed, pattern = FINDINGS[name]
    mode = MODES[mode_name]
    for seed in range(first_seed, first_seed + TRIED_SEEDS_MAX):
        with plant(name):
            history = mode.check(mode.generate(seed), seed)
        if re.search(pattern, str(history.violation)):
            assert mode.check(mode.generate(seed), seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")
