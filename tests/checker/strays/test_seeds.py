"""Runs the checker with stray requests, and checks that seeds alone find each planted fault in the route checks."""

import pytest

from tests.checker.modes import MODES, plant
from tests.support.seeds import seeds

pytestmark = pytest.mark.long

GATE_SEEDS = 2
FINDINGS = [
    ("node-posts-without-route-check", "stray-retries", 1, "outcome changed"),
    ("node-reads-without-other-groups", "stray-retries", 1, "fits no serial order"),
    ("search-misses-new-group", "retries", 11, "FOLLOWED_MISSING"),
    ("retried-refund-misses-another-leg", "retries", 17, "outcome changed"),
    ("last-leg-counts-as-retry", "retries", 1, "one group responds ['refused']"),
    ("release-overtakes-capture", "retries", 1, "RESERVATION_ALREADY_RELEASED"),
    ("buckets-get-no-ranks", "retries", 12, "BUCKET_MISSING"),
]
"""Each planted fault with its mode, the first seed to try, and a part of the violation."""


def find_violation(mode, seed):
    return MODES[mode].check(MODES[mode].generate(seed), seed).violation


@pytest.mark.parametrize("mode", ["retries", "stray-retries", "stray-routes", "stray-contention", "stray-lifecycle"])
@pytest.mark.parametrize("seed", seeds(GATE_SEEDS, 20, first=1))
def test_each_id_has_one_outcome_whichever_process_receives_it(mode, seed):
    assert find_violation(mode, seed) is None


@pytest.mark.parametrize(("mode", "seed"), sorted({(mode, seed) for _, mode, seed, _ in FINDINGS if seed > GATE_SEEDS}))
def test_seed_that_finds_a_planted_fault_passes_without_the_fault(mode, seed):
    assert find_violation(mode, seed) is None


@pytest.mark.full_run
@pytest.mark.parametrize(("name", "mode", "first_seed", "symptom"), FINDINGS)
def test_seeds_find_a_planted_fault_in_the_routes(name, mode, first_seed, symptom):
    with plant(name):
        seed = next(seed for seed in range(first_seed, first_seed + 60) if symptom in str(find_violation(mode, seed)))
    assert find_violation(mode, seed) is None
