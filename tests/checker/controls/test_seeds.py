"""Runs controls against prepared transfers on fixed seeds, and checks that seeds alone find each planted fault."""

import pytest

from tests.checker.__main__ import main
from tests.checker.controls.planted_faults import PLANTED_FAULTS
from tests.checker.modes import MODES, plant
from tests.support.seeds import seeds

FIRST_SEEDS = {"new-maximum-refuses-several-sources": 4, "update-shows-a-pending-freeze": 11}
"""The first seed to try for the faults that few seeds find."""
TRIED_SEEDS_MAX = 60


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(4, 40, first=1))
def test_controls_and_prepared_transfers_fit_one_serial_order(seed: int) -> None:
    assert main(["controls", "--seed", str(seed)]) == 0


def test_block_with_a_short_deadline_does_not_overtake_a_slow_bucket() -> None:
    assert main(["controls", "--seed", "50006"]) == 0


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_seeds_find_a_past_fault_of_controls_only_if_its_fix_is_reverted(name: str) -> None:
    mode = MODES["controls"]
    for seed in range(FIRST_SEEDS.get(name, 1), TRIED_SEEDS_MAX):
        with plant(name):
            history = mode.check(mode.generate(seed), seed)
        if "fits no serial order" in str(history.violation):
            assert mode.check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")
