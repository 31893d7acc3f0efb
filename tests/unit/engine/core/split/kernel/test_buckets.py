"""Tests the behavior of a split account's bucket within one group, in both the model and the kernel."""

import hashlib
from random import Random
from typing import Any

import numpy as np
import pytest

from engine.core.cross_group.model.steps import StepModel
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.cross_group.step_responses import SHORT
from engine.core.formats.log_record import FORMAT_VERSION, MEASURED_STEP_RULES
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import AccountFlag, Flag, Kind
from engine.core.kernel.arrays import DEADLINE_COUNT
from engine.core.model.rules import LedgerRules
from engine.core.model.state import ModelAccount
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.split.buckets import (
    BUCKET_STATE,
    AccountPresence,
    bucket_request_id,
    build_bucket_row,
    is_internal_id,
    is_share_id,
    share_id,
)
from tests.support.core.buckets import LIMITED, SHOP, Buckets, group_of_share
from tests.support.core.histories import ELSEWHERE, RESERVED_ACCOUNT
from tests.support.core.model_and_kernel import Given, Twins, run_history
from tests.support.core.scenario import ALICE, BOB, CAROL
from tests.support.core.scenario import chain as linked
from tests.support.core.step_histories import run_step_history
from tests.support.core.steps import FAR, OURS
from tests.support.paths import TESTS

GOLDEN = TESTS / "golden"
CAPPED = AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
HUGE = 1 << 126


def test_internal_account_ids_encode_their_type_and_group() -> None:
    assert share_id(3, 70_000) == b"\xff" * 8 + bytes.fromhex("0200 0300 70110100")
    assert is_share_id(share_id(3, 70_000))
    assert group_of_share(share_id(1023, 1)) == 1023
    assert is_internal_id(RESERVED_ACCOUNT)
    assert not is_share_id(RESERVED_ACCOUNT)
    assert not is_internal_id(SHOP)


def test_account_split_record_carries_the_account_flags_and_a_version_specific_id() -> None:
    (event,) = unpack(
        build_bucket_row(SHOP, ledger=4, code=5, flags=LIMITED | AccountFlag.BUCKET | AccountFlag.FROZEN, version=6)
    )
    assert (event.debit, event.ledger, event.code, event.timeout_or_version) == (SHOP, 4, 5, 6)
    assert event.flags == LIMITED | AccountFlag.FROZEN
    assert event.id == bucket_request_id(SHOP, 6) != bucket_request_id(SHOP, 7)


def test_split_account_and_its_internal_rebalancing_account_reference_each_other() -> None:
    story = Buckets()
    for account in (ALICE, SHOP):
        head, share = story.model.accounts[account], story.share(account)
        assert head.flags == LIMITED | AccountFlag.BUCKET
        assert share.flags == LIMITED | AccountFlag.SHARE
        assert share.partner == account
        assert head.partner == share_id(OURS, list(story.model.accounts).index(head.partner))


def test_repeated_account_split_is_idempotent_unless_a_newer_version_updates_the_flags() -> None:
    story = Buckets()
    assert story.split(SHOP, LIMITED) == (Outcome.BUCKET_MADE, ResultFlag.REPLAYED)
    assert story.split(SHOP, LIMITED | AccountFlag.FROZEN, 3) == (Outcome.BUCKET_MADE, ResultFlag.NONE)
    assert story.split(SHOP, LIMITED, 2) == (Outcome.BUCKET_MADE, ResultFlag.REPLAYED)
    assert story.post(SHOP, BOB, 1) == Outcome.DEBIT_ACCOUNT_FROZEN
    assert story.split(ALICE, LIMITED | AccountFlag.FROZEN, 9) == (Outcome.BUCKET_MADE, ResultFlag.REPLAYED)
    assert not story.model.accounts[ALICE].flags & AccountFlag.FROZEN, "at home it is UPDATE_ACCOUNT that says so"


def test_client_transfer_cannot_block_an_account_split_by_using_its_request_id() -> None:
    story = Buckets()
    taken = story.event(Kind.POST, BOB, CAROL, 1, id=bucket_request_id(ELSEWHERE[1], 1))
    assert story.tell(taken) == [Outcome.POSTED]
    assert story.split(ELSEWHERE[1]) == (Outcome.BUCKET_MADE, ResultFlag.NONE)


def test_transfers_post_to_a_split_account_on_a_group_other_than_its_home() -> None:
    story = Buckets()
    assert story.post(BOB, ELSEWHERE[1], 5) == Outcome.ACCOUNT_IN_ANOTHER_GROUP
    assert story.post(BOB, SHOP, 5) == Outcome.POSTED
    assert story.post(SHOP, CAROL, 3) == Outcome.POSTED
    assert story.balances(SHOP) == (3, 5, 0, 0)


def test_split_account_is_created_and_updated_only_in_its_home_group() -> None:
    story = Buckets()
    assert story.update(SHOP) == Outcome.ACCOUNT_IN_ANOTHER_GROUP
    assert story.create(SHOP) == [Outcome.ACCOUNT_IN_ANOTHER_GROUP]
    assert story.update(ALICE, flags=AccountFlag.FROZEN) == Outcome.ACCOUNT_UPDATED


def test_newly_split_account_is_usable_by_later_transfers_in_the_same_log_record() -> None:
    story = Buckets()
    (event,) = unpack(build_bucket_row(ELSEWHERE[1], ledger=1, code=0, flags=0, version=1))
    post = story.event(Kind.POST, BOB, ELSEWHERE[1], 1)
    assert story.tell(event, post) == [Outcome.BUCKET_MADE, Outcome.POSTED]


@pytest.mark.parametrize(
    ("flags", "reason"), [(LIMITED, Outcome.INSUFFICIENT_FUNDS), (CAPPED, Outcome.CREDIT_LIMIT_EXCEEDED)]
)
def test_transfer_exceeding_a_split_accounts_local_funds_stores_nothing_and_is_retryable(
    flags: int, reason: Outcome
) -> None:
    story = Buckets(flags)
    sides = (SHOP, BOB) if flags == LIMITED else (BOB, SHOP)
    event, before = story.event(Kind.POST, *sides, 5), story.model.next_position
    assert story.short(event) == (0, reason)
    assert story.model.next_position == before
    story.bring(SHOP, 5) if flags == LIMITED else story.take(SHOP, 5)
    assert story.tell(event) == [Outcome.POSTED], "its id was free"


def test_chain_exceeding_a_split_accounts_local_funds_is_fully_rolled_back() -> None:
    story = Buckets()
    story.give(BOB, 9)
    first = story.event(Kind.RESERVE, BOB, CAROL, 4, timeout_or_version=1)
    legs = linked(first, story.event(Kind.POST, BOB, CAROL, 1), story.event(Kind.POST, SHOP, BOB, 5))
    before = story.balances(BOB), story.model.next_position
    assert story.short(*legs) == (2, Outcome.INSUFFICIENT_FUNDS)
    assert (story.balances(BOB), story.model.next_position) == before
    alone = first._replace(flags=0, timeout_or_version=0)
    assert story.tell(alone) == [Outcome.POSTED], "the same row, position and reservation, but without a deadline"
    story.wait(2)
    assert story.tell(story.event(Kind.COMMIT, BOB, CAROL, 4, followed=first.id)) == [Outcome.POSTED]


@pytest.mark.long
def test_expiry_heap_rebuild_drops_entries_left_by_rolled_back_reservations() -> None:
    """They stood at its position, in its row: the heap has an entry of each, and would be full before it is made
    anew."""
    story, times, many = Buckets(), 4, 2_000
    hold = {"timeout_or_version": 1_000}
    for _ in range(times):
        events = []
        for _ in range(many):
            reserve = story.event(Kind.RESERVE, BOB, CAROL, 1, **hold)
            events += linked(reserve, story.event(Kind.POST, SHOP, BOB, 5))
        story.tell(*events, story.event(Kind.RESERVE, BOB, CAROL, 1, **hold))
    ledger_state = story.twins.ledger_state
    assert (ledger_state.open_reservation_count, int(ledger_state.tables.counters[DEADLINE_COUNT])) == (
        times,
        times * (many + 1),
    )
    ledger_state.ensure_capacity(0, many)
    assert int(ledger_state.tables.counters[DEADLINE_COUNT]) == times


def test_transfer_deferred_for_lack_of_local_funds_posts_if_repeated_after_a_credit_in_its_batch() -> None:
    story = Buckets()
    event, other = story.event(Kind.POST, SHOP, BOB, 5), story.event(Kind.POST, BOB, SHOP, 5)
    results = story.twins.apply([event, event, other, event], story.now).results
    assert [result.flags for result in results] == [ResultFlag.SHORT, ResultFlag.SHORT, 0, 0]
    assert [result.outcome for result in results] == [0, 0, Outcome.POSTED, Outcome.POSTED]


def test_refusal_unrelated_to_funds_is_final_even_if_the_split_account_lacks_local_funds() -> None:
    story = Buckets()
    assert story.tell(*linked(story.event(Kind.POST, BOB, ELSEWHERE[1], 1), story.event(Kind.POST, SHOP, BOB, 5))) == [
        Outcome.ACCOUNT_IN_ANOTHER_GROUP,
        Outcome.CHAIN_FAILED,
    ]
    assert story.post(SHOP, BOB, 5, flags=Flag.FORCE) == Outcome.POSTED


def test_split_account_can_spend_its_overdraft_limit_on_its_home_group() -> None:
    story = Buckets()
    assert story.update(ALICE, amount=10) == Outcome.ACCOUNT_UPDATED
    assert story.post(ALICE, BOB, 10) == Outcome.POSTED
    assert story.short(story.event(Kind.POST, ALICE, BOB, 1)) == (0, Outcome.INSUFFICIENT_FUNDS)
    assert story.update(ALICE, amount=9) == Outcome.LIMIT_BELOW_USE
    story.bring(ALICE, 1)
    assert story.update(ALICE, amount=9) == Outcome.ACCOUNT_UPDATED


def test_balancing_transfer_on_a_split_account_moves_in_full_or_reports_a_local_shortfall() -> None:
    story = Buckets()
    story.give(SHOP, 7)
    assert story.post(SHOP, BOB, 6, flags=Flag.BALANCING_DEBIT) == Outcome.POSTED
    over = story.event(Kind.POST, SHOP, BOB, 2, flags=Flag.BALANCING_DEBIT)
    assert story.short(over) == (0, Outcome.INSUFFICIENT_FUNDS)
    alone = story.chain(over, sides=((OURS, OURS),))
    assert story.states(StepCommand(Step.DECIDE, OURS, alone, (1,))) == [State.POSTED], (
        "what all buckets were proven to have"
    )
    assert story.balances(SHOP) == (7, 7, 0, 0)


def test_payments_and_rebalancing_of_a_split_account_draw_on_the_same_local_funds() -> None:
    story = Buckets()
    story.bring(SHOP, 10)
    assert story.post(SHOP, BOB, 8) == Outcome.POSTED
    assert story.states(StepCommand(Step.RESERVE, OURS, story.move(3, out_of=SHOP))) == [State.REFUSED]
    out = story.move(2, out_of=SHOP)
    assert story.states(StepCommand(Step.RESERVE, OURS, out)) == [State.RESERVED]
    assert story.short(story.event(Kind.POST, SHOP, BOB, 1)) == (0, Outcome.INSUFFICIENT_FUNDS), "what moves is gone"
    assert story.balances(SHOP) == (8, 0, 0, 0)


def test_local_funds_of_a_split_account_stay_exact_after_huge_two_way_turnover() -> None:
    story = Buckets()
    story.bring(SHOP, HUGE)
    assert story.post(SHOP, BOB, HUGE) == Outcome.POSTED
    assert story.post(BOB, SHOP, HUGE) == Outcome.POSTED
    out = story.move(HUGE, out_of=SHOP)
    assert story.states(StepCommand(Step.RESERVE, OURS, out)) == [State.RESERVED]
    assert story.short(story.event(Kind.POST, SHOP, BOB, 1)) == (0, Outcome.INSUFFICIENT_FUNDS)


def test_internal_rebalancing_accounts_reject_ordinary_transfers() -> None:
    story = Buckets()
    story.bring(SHOP, 10)
    own = story.model.accounts[SHOP].partner
    assert story.post(own, BOB, 1) == Outcome.ACCOUNT_ID_RESERVED
    assert story.post(BOB, own, 1) == Outcome.ACCOUNT_ID_RESERVED
    assert story.post(own, story.model.accounts[ALICE].partner, 1) == Outcome.ACCOUNT_ID_RESERVED
    assert story.split(own) == (Outcome.ACCOUNT_IS_INTERNAL, ResultFlag.NONE)
    wrong = [
        story.chain(story.event(Kind.POST, own, b"somebody far off", 1), sides=((OURS, FAR),)),
        story.chain(story.event(Kind.POST, own, RESERVED_ACCOUNT, 1), sides=((OURS, FAR),)),
        story.chain(story.event(Kind.POST, own, share_id(2, 7), 1), sides=((OURS, FAR),)),
        story.chain(story.event(Kind.POST, share_id(2, 7), own, 1), sides=((OURS, FAR),)),
    ]
    for chain in wrong:
        (answered,) = story.run(StepCommand(Step.RESERVE, OURS, chain)).responses
        assert answered.logged is not None
        assert answered.logged.reason == Outcome.ACCOUNT_ID_RESERVED


def test_underfunded_prepare_stores_nothing_and_reports_the_leg() -> None:
    story = Buckets()
    out = story.chain(story.event(Kind.POST, SHOP, b"somebody far off", 5), sides=((OURS, FAR),))
    accounts = list(story.model.accounts)
    (answered,) = story.run(StepCommand(Step.RESERVE, OURS, out)).responses
    assert (answered.logged, answered.flags, answered.reason, answered.leg) == (
        None,
        SHORT,
        Outcome.INSUFFICIENT_FUNDS,
        0,
    )
    assert list(story.model.accounts) == accounts, "no transit account that rolling forward would not make"
    story.bring(SHOP, 5)
    assert story.states(StepCommand(Step.RESERVE, OURS, out)) == [State.RESERVED]


def test_split_accounts_released_funds_counter_includes_releases_but_not_captures() -> None:
    story = Buckets()
    story.give(SHOP, 100)

    def hold(amount: int, timeout_s: int = 0) -> Event:
        event = story.event(Kind.RESERVE, SHOP, BOB, amount, timeout_or_version=timeout_s)
        assert story.tell(event) == [Outcome.POSTED]
        return event

    def follow(kind: Kind, held: Event, amount: int = 0, **fields: Any) -> int:
        assert story.tell(story.event(kind, SHOP, BOB, amount, followed=held.id, **fields)) == [Outcome.POSTED]
        return story.share(SHOP).returned_total

    assert follow(Kind.COMMIT, hold(10), 10) == 0
    assert follow(Kind.COMMIT, hold(10), 7) == 3
    kept = hold(10)
    assert follow(Kind.COMMIT, kept, 6, flags=Flag.KEEP_REST) == 3
    assert follow(Kind.RELEASE, kept) == 3 + 4
    hold(10, timeout_s=1)
    story.wait(2)
    story.tell()
    assert story.share(SHOP).returned_total == 3 + 4 + 10
    again = hold(10)
    failing = linked(
        story.event(Kind.RELEASE, SHOP, BOB, followed=again.id), story.event(Kind.POST, BOB, ELSEWHERE[1], 1)
    )
    assert story.tell(*failing) == [Outcome.CHAIN_FAILED, Outcome.ACCOUNT_IN_ANOTHER_GROUP]
    assert story.share(SHOP).returned_total == 17, "a chain that failed gave nothing back"


def test_split_accounts_released_funds_counter_includes_prepared_amounts_never_posted() -> None:
    story = Buckets()
    story.give(ALICE, 100)

    def secure(amount: int, **fields: Any) -> PlannedTransaction:
        chain = story.out(amount, **fields)
        assert story.states(StepCommand(Step.RESERVE, OURS, chain)) == [State.RESERVED]
        return chain

    story.states(StepCommand(Step.COMMIT, OURS, secure(10), (10,)))
    assert story.share(ALICE).returned_total == 0
    story.states(StepCommand(Step.COMMIT, OURS, secure(10, flags=Flag.BALANCING_CREDIT), (4,)))
    assert story.share(ALICE).returned_total == 6
    story.states(StepCommand(Step.RELEASE, OURS, secure(10)))
    assert story.share(ALICE).returned_total == 16


def test_split_account_can_be_closed_only_after_its_local_sub_balance_is_zero() -> None:
    story = Buckets()
    story.bring(ALICE, 5)
    assert story.update(ALICE, flags=AccountFlag.CLOSED) == Outcome.ACCOUNT_NOT_EMPTY
    assert story.post(ALICE, BOB, 5) == Outcome.POSTED
    assert story.balances(ALICE) == (5, 0, 0, 0)
    assert story.update(ALICE, flags=AccountFlag.CLOSED) == Outcome.ACCOUNT_UPDATED
    assert story.split(ALICE, LIMITED) == (Outcome.BUCKET_MADE, ResultFlag.REPLAYED)


# ---- planted faults ----


def nothing_is_given_back(self: LedgerRules, names: object, amount: int) -> None:
    """Forgets the counter."""


def heads_alone(self: LedgerRules, account: ModelAccount) -> list[ModelAccount]:
    """Forgets what moved."""
    return [account]


def posted_alone(self: ModelAccount) -> int:
    """Forgets what is reserved."""
    limited = self.flags & LIMITED
    return self.credits.posted + (self.overdraft if limited else 0) - self.debits.posted


def refused_at_once(rules: LedgerRules, account_id: bytes, side: int) -> int:
    """Takes the local bucket for the whole account."""
    return rules.local_available(rules.accounts[account_id], side)


def secured_is_not_counted(self: StepModel, received: object, word: object) -> None:
    """Forgets what chains had secured."""


FAULTS = {
    "add_returned_amount": (LedgerRules, nothing_is_given_back),
    "_list_pooled_accounts": (LedgerRules, heads_alone),
    "available_to_debit": (ModelAccount, posted_alone),
    "whole_available": (LedgerRules, refused_at_once),
    "_refund_unused_amounts": (StepModel, secured_is_not_counted),
}
SEEDS = 60


def is_found() -> bool:
    """Whether histories tell a model with a fault from the kernel, or it breaks an invariant."""
    try:
        for seed in range(SEEDS):
            run_history(Random(seed), 10)
            run_step_history(Random(seed), 16)
    except AssertionError:
        return True
    return False


@pytest.mark.long
@pytest.mark.parametrize("name", FAULTS)
def test_random_histories_detect_injected_bugs_in_split_account_balances(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    where, fault = FAULTS[name]
    monkeypatch.setattr(where, name, fault)
    assert is_found()


@pytest.mark.parametrize("name", ["add_returned_amount", "_refund_unused_amounts"])
def test_counter_monotonicity_check_detects_an_injected_bug_that_miscounts_released_funds(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Twins, "_compare_rows", lambda *_: None)  # or the kernel would tell first
    given_back_twice()
    monkeypatch.setattr(*FAULTS[name][:1], name, FAULTS[name][1])
    with pytest.raises(AssertionError, match="only grows"):
        given_back_twice()


def given_back_twice() -> None:
    """A hold is released, and a chain that had secured something."""
    story, given = Buckets(), Given()
    story.give(ALICE, 20)
    held, chain = story.event(Kind.RESERVE, ALICE, BOB, 10), story.out(10)
    assert story.tell(held) == [Outcome.POSTED]
    assert story.states(StepCommand(Step.RESERVE, OURS, chain)) == [State.RESERVED]
    given.check(story.model)
    assert story.tell(story.event(Kind.RELEASE, ALICE, BOB, followed=held.id)) == [Outcome.POSTED]
    given.check(story.model)
    assert story.states(StepCommand(Step.RELEASE, OURS, chain)) == [State.RELEASED]
    given.check(story.model)


def test_account_split_record_and_state_formats_match_their_golden_bytes() -> None:
    """A BUCKET record and what ReadBuckets tells of a bucket, as their first version had them."""
    record, state = (GOLDEN / "bucket_1.hex").read_text().split()
    account, flags = bytes(range(16)), LIMITED | AccountFlag.CLOSED
    assert build_bucket_row(account, ledger=0x01020304, code=0x0506, flags=flags, version=0x0708090A).hex() == record
    fields = np.arange(1, BUCKET_STATE.itemsize // 8 + 1, dtype=np.uint64).view(BUCKET_STATE)[0]
    told = " ".join(f"{name}={fields[name].tobytes().hex()}" for name in BUCKET_STATE.names or ())
    assert hashlib.sha256(told.encode()).hexdigest() == state
    assert (Kind.BUCKET, AccountFlag.BUCKET, AccountFlag.SHARE, ResultFlag.SHORT, SHORT) == (66, 32, 64, 8, 4)
    assert (Outcome.BUCKET_MADE, Outcome.ACCOUNT_IS_INTERNAL) == (5, 156)
    assert [presence.value for presence in AccountPresence] == [0, 1, 2, 3]


@pytest.mark.parametrize("step", [Step.RESERVE, Step.DECIDE])
@pytest.mark.parametrize(
    ("rules", "keeps", "flags"), [(MEASURED_STEP_RULES, 6, 0), (MEASURED_STEP_RULES, 7, SHORT), (FORMAT_VERSION, 7, 0)]
)
def test_balancing_transfer_leaves_funds_to_cover_the_accounts_overdrafts_on_other_groups(
    step: Step, rules: int, keeps: int, flags: int
) -> None:
    story = Buckets()
    story.bring(ALICE, 10)
    event = story.event(Kind.POST, ALICE, SHOP, 4, flags=Flag.BALANCING_DEBIT)
    chain = story.chain(event, sides=((OURS, FAR),), decider=FAR if step is Step.RESERVE else OURS)
    record = build_steps([StepCommand(step, OURS, chain, (4,), (keeps,), Outcome.INSUFFICIENT_FUNDS)], [0])
    assert story.twins.apply_steps(record, story.now, rules=rules).responses[0].flags == flags
    story.twins.restore()
