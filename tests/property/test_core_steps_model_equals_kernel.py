"""Tests that the compiled step loop matches the model on random histories of EVENTS and STEPS records."""

from collections import Counter
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from engine.core.formats.records import CALLER_TRANSFER_KINDS, Kind
from engine.core.outcomes import Outcome
from tests.support.core.step_histories import HistoryOfLives, run_step_history
from tests.support.seeds import at_length, extra_seed_ranges, play, require_all

SEEDS = (33, 58, 68, 114, 123, 127, 385, 469, 499, 647, 651, 919)
"""Few whose histories together come upon all `HAPPENINGS`."""
RECORDS = 24
SEEDS_OF_LIVES = (0, 72, 170)
"""Likewise of `ENTRY_WORDS`."""
RECORDS_OF_LIVES = 8
WORDS = (
    *("RESERVE {} RESERVED", "RESERVE {} REFUSED", "DECIDE {} POSTED", "DECIDE {} HELD", "DECIDE {} REFUSED"),
    *("ABORT {} TOMBSTONE", "COMMIT {} COMMITTED", "HOLD {} HELD", "RELEASE {} RELEASED", "EXPIRE {} HELD"),
)
STEPS = ("RESERVE", "DECIDE", "COMMIT", "RELEASE", "ABORT", "HOLD", "EXPIRE", "ASK")
REFUSALS = (
    *(Outcome.DAY_CLOSED, Outcome.LEDGER_UNKNOWN, Outcome.ACCOUNT_IN_ANOTHER_GROUP, Outcome.ACCOUNT_ID_RESERVED),
    *(Outcome.DEBIT_ACCOUNT_UNKNOWN, Outcome.CREDIT_ACCOUNT_UNKNOWN, Outcome.DEBIT_ACCOUNT_FROZEN),
    *(Outcome.DEBIT_ACCOUNT_OVERFLOW, Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED),
    *(Outcome.FOLLOWED_MISSING, Outcome.FOLLOWED_OF_WRONG_KIND, Outcome.FOLLOWED_DEBIT_ACCOUNT_DIFFERS),
    *(Outcome.RESERVATION_EXPIRED, Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN),
)
DECIDED = (
    *(Outcome.AMOUNT_EXCEEDS_RESERVATION, Outcome.AMOUNT_EXCEEDS_ORIGINAL),
    *(Outcome.RESERVATION_ALREADY_COMMITTED, Outcome.RESERVATION_ALREADY_RELEASED),
)
DOUBTFUL = (
    *(Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED),
    *(Outcome.DEBIT_ACCOUNT_OVERFLOW, Outcome.ACCOUNT_NOT_EMPTY),
)
KINDS = CALLER_TRANSFER_KINDS - {Kind.ADJUST}
"""Adjustments have their own histories in `test_core_adjustments_model_equals_kernel.py`."""
HAPPENINGS = (
    *(word.format(size) for word in WORDS for size in ("plain", "chain")),
    *(f"{step} ignored" for step in STEPS),
    *(f"{step} said {reason.name}" for step in ("RESERVE", "DECIDE") for reason in REFUSALS),
    *(f"DECIDE said {reason.name}" for reason in DECIDED),
    *(f"{Kind(kind).name} by {step}" for kind in KINDS for step in ("RESERVE", "DECIDE")),
    *("POST by COMMIT", "REVERSE by COMMIT", "COMMIT by COMMIT", "RELEASE by COMMIT"),
    *("RESERVE short", "DECIDE short", "RESERVE in doubt", "DECIDE in doubt"),
    *(f"in doubt of {reason.name}" for reason in DOUBTFUL),
    *("POST by HOLD", "RESERVE by HOLD", "EXPIRE by EXPIRE", "decided elsewhere"),
)


WORDS_OF_LIVES = [word.format(size) for word in WORDS for size in ("plain", "chain")]


def history(random: Random) -> Counter[str]:
    """Play one on both sides, and tell what it came upon."""
    return run_step_history(random, RECORDS).events


def lives(random: Random) -> Counter[str]:
    """Likewise, where chains live within one record: what a step makes (transit accounts, holds, words) is there for
    the next one, though all was looked up before."""
    return run_step_history(random, RECORDS_OF_LIVES, HistoryOfLives).events


def test_kernel_matches_the_model_on_every_two_phase_commit_status_and_refusal() -> None:
    require_all(HAPPENINGS, play(SEEDS, history))


def test_kernel_matches_the_model_on_transactions_within_one_log_record() -> None:
    require_all(WORDS_OF_LIVES, play(SEEDS_OF_LIVES, lives))


@pytest.mark.long
def test_kernel_matches_the_model_on_many_cross_group_step_histories() -> None:
    at_length(HAPPENINGS, history, SEEDS)
    at_length(WORDS_OF_LIVES, lives, SEEDS_OF_LIVES)


@pytest.mark.parametrize("seeds", extra_seed_ranges())
def test_kernel_matches_the_model_on_cross_group_step_histories_from_extra_seeds(seeds: range) -> None:
    assert any(play(seeds, history).values())
    assert any(play(seeds, lives).values())


# A chain that no router lays out: a leg moves between share accounts, the next one spends from the head.
@example(115612154, 9)
@given(st.integers(0, (1 << 32) - 1), st.integers(1, 9))
def test_kernel_matches_the_model_on_short_cross_group_step_histories(seed: int, records: int) -> None:
    run_step_history(Random(seed), records)
