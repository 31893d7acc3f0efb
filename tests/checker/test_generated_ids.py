"""Runs the checker with time-ordered, keyed and named ids, which groups check alone, and with reuses of those ids."""

import pytest

from tests.checker.generated_ids import PLANTED_FAULTS
from tests.checker.modes import MODES, plant
from tests.support.seeds import seeds

pytestmark = pytest.mark.long

FINDING_SEEDS = {"claim-ignores-stored-transfers": 16, "transfer-ignores-claims": 10}
"""For each planted fault, the first seed to try."""


def find_violation(mode, seed):
    return MODES[mode].check(MODES[mode].generate(seed), seed).violation


@pytest.mark.parametrize("mode", ["contention", "direct-routes", "retries", "stray-lifecycle"])
@pytest.mark.parametrize("seed", seeds(1, 8, first=1))
def test_generated_and_reused_ids_respond_like_one_group(mode, seed):
    assert find_violation(f"generated-{mode}", seed) is None


@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_seed_that_finds_a_planted_fault_passes_without_the_fault(name):
    assert find_violation("generated-contention", FINDING_SEEDS[name]) is None


@pytest.mark.full_run
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_checker_finds_a_claim_and_a_transfer_that_miss_each_other(name):
    for seed in range(FINDING_SEEDS[name], FINDING_SEEDS[name] + 60):
        with plant(name):
            is_found = find_violation("generated-contention", seed) is not None
        if is_found:
            assert find_violation("generated-contention", seed) is None
            return
    pytest.fail(f"no seed finds {name}")
