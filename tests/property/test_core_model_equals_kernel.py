"""Tests that the compiled kernel matches the model on random histories with many collisions (I11)."""

from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from engine.core.checks.validation import Fault
from engine.core.formats.records import CALLER_TRANSFER_KINDS, Kind
from engine.core.outcomes import Outcome
from tests.support.core.histories import CONTROL_OUTCOMES, OF_LIMITS
from tests.support.core.model_and_kernel import run_history
from tests.support.seeds import at_length, extra_seed_ranges, play, require_all

SEEDS = (9, 10, 50, 54, 103, 202, 203, 232, 329, 431, 685, 752, 953)
"""Few whose histories together come upon everything below."""
RECORDS = 14
NEVER = {Fault.NONE, Fault.BALANCING_BOTH, Fault.BALANCING_IN_CHAIN, Fault.ADJUST_IN_CHAIN, Fault.CONDITION_INVALID}
"""Conditions have their own cases in `test_balance_locks.py` and `test_variable_legs.py`."""
KINDS = CALLER_TRANSFER_KINDS - {Kind.ADJUST}
"""Adjustments have their own histories in `test_core_adjustments_model_equals_kernel.py`."""
NOT_YET = {
    Outcome.UNSPECIFIED,
    Outcome.CHAIN_ABORTED,
    Outcome.SECURED,
    Outcome.WITHDRAWN,
    Outcome.AMOUNT_ALREADY_COMMITTED,
    *OF_LIMITS,
    *CONTROL_OUTCOMES,
    *(Outcome.CONDITION_FAILED, Outcome.CONDITION_ON_SPLIT_ACCOUNT),
}
EFFECTIVE = (*KINDS, Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT, Kind.BUCKET, Kind.EXPIRE)
HAPPENINGS = (
    *(f"{Kind(kind).name} took effect" for kind in EFFECTIVE),
    *(f"{Kind(kind).name} taken back" for kind in KINDS),
    *("chain took effect", "chain burned", "balancing moved nothing", "balancing moved something"),
    *(f"{name} replayed" for name in ("POSTED", "ACCOUNT_CREATED", "ACCOUNT_UPDATED", "CHAIN_FAILED", "BUCKET_MADE")),
    *("short of INSUFFICIENT_FUNDS", "short of CREDIT_LIMIT_EXCEEDED"),
)


EVERYTHING = (
    *(f"outcome {outcome.name}" for outcome in Outcome if outcome not in NOT_YET),
    *(f"fault {fault.name}" for fault in Fault if fault not in NEVER),
    *HAPPENINGS,
)


def history(random: Random) -> list[str]:
    """Play one on both sides, and tell what it came upon."""
    twins = run_history(random, RECORDS, with_locks=True)
    outcomes = (f"outcome {Outcome(one).name}" for one in twins.outcomes)
    return [*outcomes, *(f"fault {Fault(one).name}" for one in twins.faults), *twins.events]


def test_kernel_matches_the_model_on_every_outcome_fault_and_event() -> None:
    require_all(EVERYTHING, play(SEEDS, history))


@pytest.mark.long
def test_kernel_matches_the_model_on_many_random_histories() -> None:
    at_length(EVERYTHING, history, SEEDS)


@pytest.mark.parametrize("seeds", extra_seed_ranges())
def test_kernel_matches_the_model_on_random_histories_from_extra_seeds(seeds: range) -> None:
    assert any(play(seeds, history).values())


# What a unit that was short had held is forgotten; another hold takes its position, and the same deadline.
@example(22650, 4)
@given(st.integers(0, (1 << 32) - 1), st.integers(1, 6))
def test_kernel_matches_the_model_on_short_random_histories(seed: int, records: int) -> None:
    run_history(Random(seed), records)
