"""Tests that the kernel, the model and a restarted store agree on account controls, and that the controls hold."""

from collections.abc import Iterator
from copy import copy
from random import Random

import pytest

from engine.core.accounts.controls import decode_control_changes
from engine.core.formats.log_record import CONTROL_RULES, ISOLATION_RULES
from engine.core.formats.records import Flag, Kind
from engine.core.model.state import ModelAccount, StoredRecord
from engine.core.outcomes import Outcome, took_effect
from engine.storage.verify.verify import verify
from tests.support.core.control_histories import (
    AdjustingControlHistory,
    BucketBlockHistory,
    ChainControlHistory,
    ControlHistory,
    ResolvedControlHistory,
    RunControlHistory,
)
from tests.support.core.cutover_histories import run_cut_history
from tests.support.core.histories import settings
from tests.support.core.model_and_kernel import Twins
from tests.support.core.run_histories import play_run_history
from tests.support.core.step_histories import run_step_history
from tests.support.seeds import few_of, play, require_all, seeds
from tests.support.storage.histories import TINY, scratch_folder
from tests.support.storage.stored_twins import StoredTwins

SEEDS = (21, 35, 50, 71, 90, 95)
"""These seeds together reach every situation below."""
RECORDS = 30
HISTORY_TYPES = (ControlHistory, AdjustingControlHistory, ChainControlHistory, ResolvedControlHistory)
TRANSFER_REFUSALS = ("DEBITS_BLOCKED", "CREDITS_BLOCKED", "above the maximum")
SITUATIONS = (
    *(f"{place} transfer: {refusal}" for place in ("local", "cross-group") for refusal in TRANSFER_REFUSALS),
    *(f"{kind}: {refusal}" for kind in ("POST", "RESERVE", "REVERSE") for refusal in TRANSFER_REFUSALS),
    *(f"added limit: {name}" for name in ("ACCOUNT_UPDATED", "LIMIT_BELOW_USE", "ACCOUNT_LIMITS_CONFLICT")),
    "ADJUST: CREDITS_BLOCKED",
    *("added limit: ACCOUNT_IS_SPLIT", "redaction: ACCOUNT_UPDATED", "redaction: ACCOUNT_CLOSED"),
)


def describe_record(record: StoredRecord, accounts: dict[bytes, ModelAccount]) -> Iterator[str]:
    """Yield the situations that a stored record shows."""
    event, refusal = record.event, record.outcome.name
    if event.kind == Kind.UPDATE_ACCOUNT:
        changes = decode_control_changes(event)
        yield f"{'redaction' if changes.redacts else 'added limit' if changes.added_limit else 'update'}: {refusal}"
        return
    credited_account = accounts.get(event.debit if event.kind == Kind.REVERSE else event.credit)
    has_max = credited_account is not None and credited_account.controls.balance_max is not None
    if record.outcome == Outcome.CREDIT_LIMIT_EXCEEDED and has_max:
        refusal = "above the maximum"
    yield f"{Kind(event.kind).name}: {refusal}"
    yield f"{'local' if record.placement is None else 'cross-group'} transfer: {refusal}"


def run_history(random: Random) -> Iterator[str]:
    model = run_step_history(random, RECORDS, random.choice(HISTORY_TYPES), CONTROL_RULES).model
    for record in model.history.values():
        yield from describe_record(record, model.accounts)


def test_kernel_matches_the_model_on_every_outcome_of_account_controls() -> None:
    require_all(SITUATIONS, play(SEEDS, run_history))


@pytest.mark.long
def test_kernel_matches_the_model_on_blocked_split_accounts() -> None:
    outcomes, blocking_outcomes = set(), set()
    for seed in range(20):
        for record in run_step_history(
            Random(seed), RECORDS, BucketBlockHistory, ISOLATION_RULES
        ).model.history.values():
            is_block = record.event.is_account_command and True in decode_control_changes(record.event).blocks
            (blocking_outcomes if is_block else outcomes).add(record.outcome)
    assert {Outcome.DEBITS_BLOCKED, Outcome.CREDITS_BLOCKED} <= outcomes
    assert Outcome.ACCOUNT_UPDATED in blocking_outcomes


@pytest.mark.long
@pytest.mark.full_run
def test_kernel_matches_the_model_on_many_histories_with_account_controls() -> None:
    assert few_of(SITUATIONS, play(range(100), run_history))


@pytest.mark.parametrize("seed", seeds(1, 30))
def test_restarted_store_keeps_controls_and_passes_verification(seed: int) -> None:
    random = Random(seed)
    with scratch_folder() as scratch:
        twins = StoredTwins(scratch / "data", TINY, copy(random))
        try:
            play_run_history(random, RECORDS, twins, RunControlHistory)
            twins.machine.close()
        finally:
            twins.release()
        assert twins.model.control_rows()
        assert verify(scratch / "data").head.hash == twins.machine.state_hash


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_controls_move_with_their_accounts_to_a_new_group(seed: int) -> None:
    run_cut_history(Random(seed), 10, ControlHistory)


def measure_holdings(account: ModelAccount) -> int:
    """Return the amount that a maximum balance bounds."""
    return account.credits.used - account.debits.posted


@pytest.mark.parametrize("seed", seeds(2, 40))
def test_only_forced_transfers_exceed_a_maximum_and_only_commits_also_pass_a_block(seed: int) -> None:
    twins = Twins()
    history, accounts = AdjustingControlHistory(Random(seed), twins.model), twins.model.accounts
    twins.rules = CONTROL_RULES
    twins.settings(settings(), history.next_time())
    twins.apply(history.opening(), history.next_time())
    for _ in range(100):
        events, before = history.unit(), {account_id: account.copy() for account_id, account in accounts.items()}
        results = twins.apply(events, history.next_time()).results
        if any(event.is_account_command or event.flags & Flag.FORCE for event in events):
            continue
        has_commit = any(event.kind == Kind.COMMIT for event in events)
        for account_id, old in before.items():
            new, (blocks, balance_max) = accounts[account_id], old.controls
            assert balance_max is None or measure_holdings(new) <= max(balance_max, measure_holdings(old))
            for bit, old_side, new_side in ((1, old.debits, new.debits), (2, old.credits, new.credits)):
                if blocks & bit:
                    assert new_side.used <= old_side.used
                    assert new_side.posted == old_side.posted or (has_commit and took_effect(results[0].outcome))
