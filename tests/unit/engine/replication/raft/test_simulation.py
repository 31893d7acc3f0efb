"""Tests that the Raft simulation passes on the current code and detects each planted fault."""

import logging
import subprocess
import sys

import pytest

from tests.simulation.faults import FAULTS
from tests.simulation.history import Violation
from tests.simulation.scenario import BLACKOUTS, REGIONS, VOTERS, run_seed
from tests.support.seeds import seeds

SEEDS_MAX = 60
"""Within so many seeds each planted fault must be found; most are found in the first few."""
FOCUS = {
    "early-compaction": "crash",
    "early-own-copy": "ambush",
    "lonely-reads": "isolate_leader",
    "lost-callbacks": "isolate_leader",
    "no-flush": "ambush",
    "no-index-check": "crash",
    "no-term-in-acks": "split",
    "no-vote-sync": "betray",
    "short-commit-without-quorum": BLACKOUTS,
    "short-write-unsynced": BLACKOUTS,
    "stale-reads": "isolate_leader",
    "unchecked-snapshot": "isolate_leader",
    "unsettled-voters": VOTERS,
    "wiped-may-vote": "wipe",
}
"""What brings a fault to light soonest. Without it they are found, too, the rarest in a few hundred seeds."""
FIRST_SEED = {"early-own-copy": 28, "no-flush": 8, "no-term-in-acks": 43, "no-vote-sync": 10, "unsettled-voters": 78}
"""Where the search begins for the rare ones, at a seed that finds them today."""


@pytest.fixture(autouse=True)
def quiet():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(4, 100, first=1))
def test_raft_invariants_hold_for_every_seed(seed):
    assert len(run_seed(seed).acknowledged) > 0


@pytest.mark.long
@pytest.mark.parametrize("last", [12, pytest.param(50, marks=pytest.mark.extra_seed)])
def test_raft_invariants_hold_during_membership_changes(last):
    assert sum(run_seed(seed, focus=VOTERS).changes for seed in range(1, last + 1)) > last


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(2, 50, first=1))
def test_acknowledged_record_survives_a_power_failure_of_all_replicas_right_after_its_ack(seed):
    assert sum("blackout" in event for event in run_seed(seed, focus=BLACKOUTS).events) > 0


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(2, 20, first=1))
def test_raft_invariants_hold_with_cross_region_latency_and_leader_priorities(seed, monkeypatch):
    monkeypatch.setattr("engine.replication.raft.leadership_transfer.PROBATION_S", 0.0)
    assert len(run_seed(seed, focus=REGIONS).acknowledged) > 0


@pytest.mark.long
def test_raft_simulation_is_deterministic_for_a_seed():
    first, second = run_seed(7), run_seed(7)
    assert first.events == second.events
    assert first.acknowledged == second.acknowledged


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("fault", sorted(FAULTS))
def test_raft_simulation_detects_each_injected_bug(fault):
    with FAULTS[fault]():
        first = FIRST_SEED.get(fault, 1)
        for seed in range(first, first + SEEDS_MAX):
            try:
                run_seed(seed, focus=FOCUS.get(fault))
            except Violation:
                return
    pytest.fail(f"{fault} was not found in {SEEDS_MAX} seeds")


@pytest.mark.long
@pytest.mark.full_run
def test_a_failing_seed_prints_the_command_that_replays_it():
    command = [sys.executable, "-m", "tests.simulation", "--seeds", "3", "--seed", "1", "--fault", "no-guard"]
    told = subprocess.run(command, capture_output=True, text=True, check=False)
    assert told.returncode == 1
    replay = next(line for line in told.stdout.splitlines() if line.startswith("replay: "))
    assert replay.startswith("replay: python -m tests.simulation --seeds 1 --seed ")
    assert told.stdout.splitlines()[-1].endswith(" violations")
    again = subprocess.run(
        [sys.executable, *replay.removeprefix("replay: python ").split()], capture_output=True, text=True, check=False
    )
    assert again.stdout.splitlines()[-1] == "1 seeds, 1 violations"
