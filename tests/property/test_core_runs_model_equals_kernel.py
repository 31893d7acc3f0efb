"""Tests that the kernel and a real state machine match the model on random histories with runs and settlements."""

from copy import copy
from random import Random

import pytest

from engine.core.cross_group.model.runs import SkipReason
from engine.storage.verify.verify import verify
from tests.support.core.run_histories import play_run_history
from tests.support.seeds import AT_LENGTH, at_length, extra_seed_ranges, play, require_all
from tests.support.storage.histories import ROOMY, TINY, scratch_folder
from tests.support.storage.stored_twins import StoredTwins

RECORDS = 30
SEEDS = (1, 12, 19, 62, 136, 191, 384)
"""A few seeds whose histories together cover all `SITUATIONS`."""
STORAGE_SEEDS = (8, 25)
"""The same for `STORAGE_SITUATIONS`."""
SETTLEMENT_SKIPS = (SkipReason.NOT_OPEN, SkipReason.NOT_FROM_RUN, SkipReason.OTHER_TIME, SkipReason.OTHER_COORDINATOR)
RUN_RESULTS = (
    *("accepted", "FORCE", "LATE", "LIMIT_EXEMPT", "BUCKET"),
    *("DAY_CLOSED", "ACCOUNT_ID_RESERVED", "ACCOUNT_IN_ANOTHER_GROUP"),
    *(reason.name for reason in SkipReason if reason not in (*SETTLEMENT_SKIPS, SkipReason.ID_CLAIMED)),
)
ACCOUNT_REFUSALS = (
    *(f"ACCOUNT_{reason}" for reason in ("UNKNOWN", "OF_ANOTHER_LEDGER", "FROZEN", "CLOSED", "OVERFLOW")),
    *(f"{period}_MAX_EXCEEDED" for period in ("PAYMENT", "DAY", "MONTH")),
)
DECISIONS = (
    *("the right transaction", "another reference", "another amount", "another coordinator", "another credit group"),
    *(f"{fields} fields and {digest} digest" for fields in ("right", "wrong") for digest in ("its", "no", "a wrong")),
)
SITUATIONS = (
    *(f"{step} run: {result}" for step in ("RESERVE", "DECIDE") for result in RUN_RESULTS),
    *(f"{prefix}_{reason}" for prefix in ("RESERVE run: DEBIT", "DECIDE run: CREDIT") for reason in ACCOUNT_REFUSALS),
    *("RESERVE run: INSUFFICIENT_FUNDS", "DECIDE run: CREDIT_LIMIT_EXCEEDED"),
    *("settlement: committed", "rows after expiries"),
    *(f"settlement: {reason.name}" for reason in SETTLEMENT_SKIPS),
    *(f"{step} of a run's transfer with {decision}" for step in ("COMMIT", "RELEASE") for decision in DECISIONS),
)
STORAGE_SITUATIONS = ("settled rows that are not cached", "settled past the end of the journal", "many settlements")


def play_in_memory(random: Random) -> set[str]:
    return play_run_history(random, RECORDS)


def play_in_storage(random: Random) -> set[str]:
    """Play a history on a store that crashes and restarts, and finally verify the store from its first block."""
    with scratch_folder() as scratch:
        storage_random = copy(random)  # Drawing from `random` would change the history.
        twins = StoredTwins(scratch / "data", storage_random.choice((TINY, TINY, ROOMY)), storage_random)
        try:
            play_run_history(random, RECORDS, twins)
            twins.compare_stored_responses()
            twins.compare_callers()
            twins.machine.close()
        finally:
            twins.release()
        assert verify(scratch / "data").head.hash == twins.machine.state_hash
    return twins.covered


def test_kernel_matches_the_model_on_every_accept_or_skip_reason_in_cross_group_batches() -> None:
    require_all(SITUATIONS, play(SEEDS, play_in_memory))


@pytest.mark.long
def test_restarted_store_matches_the_reference_model_on_cross_group_batch_histories() -> None:
    require_all(STORAGE_SITUATIONS, play(STORAGE_SEEDS, play_in_storage))


@pytest.mark.long
def test_kernel_matches_the_model_on_many_histories_of_batched_cross_group_transfers() -> None:
    at_length(SITUATIONS, play_in_memory, SEEDS)


@pytest.mark.parametrize("seeds", extra_seed_ranges())
def test_kernel_matches_the_model_on_cross_group_batch_histories_from_extra_seeds(seeds: range) -> None:
    assert any(play(seeds, play_in_memory).values())


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("seeds", [pytest.param(AT_LENGTH, id="first"), *extra_seed_ranges()])
def test_on_disk_store_matches_the_model_on_many_cross_group_batch_histories(seeds: range) -> None:
    assert any(play(seeds, play_in_storage).values())
