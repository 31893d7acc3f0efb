"""Checks that the multi-group simulation passes on the real code and detects every injected bug."""

import logging

import pytest

from tests.simulation.groups.faults import GROUP_FAULTS
from tests.simulation.groups.scenario import Shape, run_seed
from tests.simulation.history import Violation
from tests.support.seeds import seeds

SEEDS_OF_FAULTS = ((109, 1), (143, 1), (197, 1), (1, 2), (3, 2), (11, 2))
"""Regression (seed, groups added) pairs in which a group's outdated placement permanently refused payments."""
SEEDS_MAX = 20
"""The number of seeds within which each injected bug must be found. Most are found by the first seed."""
FOCUS = {
    "plan-not-checked": "bodies",
    "tombstone-skipped": "refusals",
    "accounts-move-at-once": "growth",
    "old-places-kept": "growth",
}
FIRST_SEED = {"worker-does-not-ask": 3, "old-places-kept": 2}
"""The first seed that detects each bug, for the bugs that seed 1 misses."""


@pytest.fixture(autouse=True)
def quiet():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("seed", seeds(2, 30, first=2))
def test_no_invariant_is_broken_at_any_index(seed):
    story = run_seed(seed, 1.5)
    assert story.told and story.steps


def test_no_invariant_is_broken_where_the_groups_stand_on_real_replicated_logs():
    story = run_seed(1, 1.0, Shape(raft=True))
    assert story.told and story.steps and story.raft


@pytest.mark.parametrize("seed", seeds(2, 5, first=2))
def test_no_invariant_is_broken_while_groups_are_split_and_processes_fall(seed):
    story = run_seed(seed, 1.5, Shape(grows=1))
    assert story.told and story.steps


@pytest.mark.long
@pytest.mark.parametrize(("seed", "grows"), SEEDS_OF_FAULTS)
def test_no_fault_of_growing_groups_is_back(seed, grows):
    story = run_seed(seed, 1.5, Shape(grows=grows))
    assert story.told and story.steps


def test_a_seed_tells_the_same_story_again():
    first, second = run_seed(5, 1.0), run_seed(5, 1.0)
    assert first == second


@pytest.mark.parametrize("fault", sorted(GROUP_FAULTS))
def test_the_planted_fault_is_found(fault):
    focus, first = FOCUS.get(fault), FIRST_SEED.get(fault, 1)
    with GROUP_FAULTS[fault]():
        for seed in range(first, first + SEEDS_MAX):
            try:
                run_seed(seed, 1.0, Shape(focus=focus, grows=focus == "growth"))
            except Violation:
                return
    pytest.fail(f"{fault} was not found in {SEEDS_MAX} seeds")
