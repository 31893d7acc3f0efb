"""Checks that the multi-group simulation passes on the real code and detects every injected bug."""

import logging

import pytest

from engine.service.api.step_requests import StepsPart
from tests.simulation.groups.faults import GROUP_FAULTS
from tests.simulation.groups.scenario import Shape, run_seed
from tests.simulation.groups.truth import RUN_EVENTS
from tests.simulation.history import Violation
from tests.support.load import force_load
from tests.support.seeds import seeds

SEEDS_OF_FAULTS = ((109, 1), (143, 1), (197, 1), (1, 2), (3, 2), (11, 2))
"""Regression (seed, groups added) pairs in which a group's outdated placement permanently refused payments."""
SEEDS_MAX = 20
"""The number of seeds within which each injected bug must be found. Most are found by the first seed."""
RUNS_SEED = 7
"""A seed in which every event in `RUN_EVENTS` occurs."""
REUSED_LEG_SEED = 24
"""A seed in which a group reports the unused ids of a chain's first attempt to its retry."""
FOCUS = {
    "plan-not-checked": "bodies",
    "tombstone-skipped": "refusals",
    "accounts-move-at-once": "growth",
    "old-places-kept": "growth",
    "decide-run-not-logged": "runs",
    "skipped-transfer-settled": "runs",
    "skipped-transfer-decided": "runs",
}
FIRST_SEED = {"accounts-move-at-once": 8}
"""The first seed that detects each bug, for the bugs that seed 1 misses."""


@pytest.fixture(autouse=True)
def quiet():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def run_with_steps(seed):
    """Run a seed, and run it again for longer if its faults have kept all cross-group transactions from starting."""
    story = run_seed(seed, 1.5)
    return story if story.steps else run_seed(seed, 4.0)


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(2, 30, first=2))
def test_multi_group_invariants_hold_at_every_log_index(seed):
    story = run_with_steps(seed)
    assert story.told and story.steps


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(2, 30, first=2))
def test_multi_group_invariants_hold_with_loaded_leaders(seed):
    with force_load(seed):
        story = run_with_steps(seed)
    assert story.told and story.steps


@pytest.mark.long
def test_multi_group_invariants_hold_with_real_raft_logs():
    story = run_seed(1, 1.0, Shape(raft=True))
    assert story.told and story.steps and story.raft


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(2, 5, first=2))
def test_invariants_hold_during_resharding_with_process_crashes(seed):
    story = run_seed(seed, 1.5, Shape(grows=1))
    assert story.told and story.steps


@pytest.mark.long
@pytest.mark.parametrize(("seed", "grows"), SEEDS_OF_FAULTS)
def test_resharding_simulation_passes_on_seeds_where_a_stale_placement_once_refused_payments(seed, grows):
    story = run_seed(seed, 1.5, Shape(grows=grows))
    assert story.told and story.steps


@pytest.mark.long
def test_retry_of_a_chain_with_a_reused_id_names_the_conflict_of_its_first_attempt():
    assert run_seed(REUSED_LEG_SEED, 1.5).steps


@pytest.mark.long
def test_simulation_covers_every_phase_of_batched_cross_group_transfers_and_invariants_hold():
    story = run_seed(RUNS_SEED, 1.0, Shape(focus="runs"))
    assert [event for event in RUN_EVENTS if not story.run_counts[event]] == []


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 10, first=2))
def test_invariants_hold_while_one_group_does_not_yet_support_batched_cross_group_records(seed):
    story = run_seed(seed, 1.0, Shape(focus="runs", is_upgrading=True))
    assert story.told and story.run_counts["records of runs"]


@pytest.mark.long
def test_simulation_exercises_the_fallback_of_step_requests_to_a_task(monkeypatch):
    calls, resolve_flags = [], StepsPart._resolve_flags
    monkeypatch.setattr(StepsPart, "_resolve_flags", lambda *arguments: (calls.append(1), resolve_flags(*arguments))[1])
    for seed in range(1, SEEDS_MAX):
        run_seed(seed, 1.0, Shape())
        if calls:
            return
    pytest.fail(f"no step had a flag in {SEEDS_MAX} seeds")


@pytest.mark.long
def test_simulation_is_deterministic_for_a_seed():
    first, second = run_seed(5, 1.0), run_seed(5, 1.0)
    assert first == second


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("fault", sorted(GROUP_FAULTS))
def test_simulation_detects_each_injected_bug(fault):
    focus, first = FOCUS.get(fault), FIRST_SEED.get(fault, 1)
    with GROUP_FAULTS[fault]():
        for seed in range(first, first + SEEDS_MAX):
            try:
                run_seed(seed, 1.0, Shape(focus=focus, grows=focus == "growth"))
            except Violation as violation:
                assert not isinstance(violation.__cause__, AttributeError | TypeError), "the injected code is outdated"
                return
    pytest.fail(f"{fault} was not found in {SEEDS_MAX} seeds")
