"""Runs existing modes on seeds with owners and limited callers, and checks that seeds alone find each planted fault."""

import pytest

from tests.checker.__main__ import main
from tests.checker.modes import MODES, plant
from tests.checker.owners.callers import COUNTS, FIRST_OWNER_SEED, INTRUDER, SERVICE
from tests.checker.owners.planted_faults import PLANTED_FAULTS

pytestmark = pytest.mark.long

EXTRA_MODES = ("shared", "routes", "pins", "generated-contention", "stray-lifecycle", "direct-contention", "controls")
FIRST_SEEDS = {"request-is-not-checked": 30_001, "reversal-is-checked-forwards": 30_005}
"""The first seed to try for the faults that the first seed with owners does not find."""
TRIED_SEEDS_MAX = 20


@pytest.mark.parametrize(
    "mode", ["lifecycle", "contention", *(pytest.param(mode, marks=pytest.mark.extra_seed) for mode in EXTRA_MODES)]
)
def test_limited_callers_get_the_models_responses_and_an_intruder_gets_only_denials(mode):
    COUNTS.clear()
    assert main([mode, "--seed", str(FIRST_OWNER_SEED)]) == 0
    assert COUNTS[SERVICE, "PostTransfers"] and COUNTS[INTRUDER, "PostTransfers"]


@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_a_seed_finds_a_planted_fault_in_the_checks_of_owners(name):
    mode, first_seed = MODES["contention"], FIRST_SEEDS.get(name, FIRST_OWNER_SEED)
    for seed in range(first_seed, first_seed + TRIED_SEEDS_MAX):
        with plant(name):
            history = mode.check(mode.generate(seed), seed)
        if "forbidden request is served" in str(history.violation):
            assert mode.check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")
