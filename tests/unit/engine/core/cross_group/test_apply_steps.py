"""Tests the effect of cross-group transaction steps on one group, in both the model and the kernel."""

import numpy as np
import pytest

from engine.core.apply.batch import apply_settings
from engine.core.apply.batch_io import NO_POSITION, StepBatchResult, build_empty_preload
from engine.core.apply.replay import replay_rows, replay_steps
from engine.core.cross_group.apply_steps import apply_staged_steps, stage_steps
from engine.core.cross_group.joined_steps import decode_joined_steps
from engine.core.cross_group.model.legs import build_transit_id
from engine.core.cross_group.plan import TransactionPlan, build_transaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import StepsDecodeError, build_steps
from engine.core.formats.log_record import FORMAT_VERSION
from engine.core.formats.records import Flag, Kind, as_words
from engine.core.kernel.arrays import TRANSACTION_HIGH_WATER
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome, ResultFlag
from engine.exit_codes import EngineStopped
from tests.support.core.histories import SECOND, settings
from tests.support.core.scenario import ALICE, BEGIN, BOB
from tests.support.core.steps import FAR, OURS, STRANGER, FarStory


def test_outgoing_transfer_reserves_then_commits_through_the_transit_account() -> None:
    story = FarStory()
    chain = story.out(7)
    assert story.states(StepCommand(Step.RESERVE, OURS, chain)) == [State.RESERVED]
    assert story.balances(ALICE) == (0, 10, 7, 0)
    assert story.transit() == (0, 0, 0, 7)
    assert story.states(StepCommand(Step.COMMIT, OURS, chain, (7,))) == [State.COMMITTED]
    assert story.balances(ALICE) == (7, 10, 0, 0)
    assert story.transit() == (0, 7, 0, 0)


def test_incoming_cross_group_transfer_posts_on_the_coordinator_without_a_prepare_phase() -> None:
    story = FarStory()
    chain = story.incoming(7)
    assert story.states(StepCommand(Step.DECIDE, OURS, chain, (7,))) == [State.POSTED]
    assert story.balances(BOB) == (0, 7, 0, 0)
    assert story.transit() == (7, 0, 0, 0)


def test_underfunded_prepare_is_refused_and_cannot_be_committed() -> None:
    story = FarStory()
    chain = story.out(11)
    (answer,) = story.run(StepCommand(Step.RESERVE, OURS, chain)).responses
    assert answer.logged is not None
    assert (answer.logged.state, answer.logged.reason) == (State.REFUSED, Outcome.INSUFFICIENT_FUNDS)
    assert story.states(StepCommand(Step.COMMIT, OURS, chain, (11,))) == [None]
    assert story.balances(ALICE) == (0, 10, 0, 0)


def test_abort_tombstone_blocks_a_late_commit_decision() -> None:
    story = FarStory()
    chain = story.incoming(7)
    abort = StepCommand(Step.ABORT, OURS, chain, reason=Outcome.CHAIN_ABORTED)
    answered = story.run(abort, StepCommand(Step.DECIDE, OURS, chain, (7,)))
    assert [one.logged and one.logged.state for one in answered.responses] == [State.TOMBSTONE, None]
    assert answered.positions[1] == answered.responses[0].logged.position if answered.responses[0].logged else False
    assert story.balances(BOB) == (0, 0, 0, 0)


def test_duplicate_and_late_two_phase_commit_messages_change_no_balance() -> None:
    story = FarStory()
    chain = story.out(7)
    reserve, commit = StepCommand(Step.RESERVE, OURS, chain), StepCommand(Step.COMMIT, OURS, chain, (7,))
    release = StepCommand(Step.RELEASE, OURS, chain)
    answered = [State.RESERVED, State.COMMITTED]
    assert story.states(commit, reserve, reserve, commit, commit, release, reserve) == [
        *(None, answered[0], None, answered[1], None, None, None)
    ]
    assert story.balances(ALICE) == (7, 10, 0, 0)


def test_open_transaction_table_reuses_its_rows_after_all_transactions_finish() -> None:
    """Whoever looks for what is open goes through all rows that were in use: after an outage these may be millions."""
    story = FarStory()
    chains = [story.out(1) for _ in range(5)]
    story.run(*(StepCommand(Step.RESERVE, OURS, chain) for chain in chains))
    counters = story.twins.ledger_state.tables.counters
    assert counters[TRANSACTION_HIGH_WATER] == len(chains)
    story.run(*(StepCommand(Step.RELEASE, OURS, chain) for chain in chains))
    more = [story.out(1) for _ in range(2)]
    story.run(*(StepCommand(Step.RESERVE, OURS, chain) for chain in more))
    assert counters[TRANSACTION_HIGH_WATER] == len(more)
    assert story.states(*(StepCommand(Step.COMMIT, OURS, chain, (1,)) for chain in more)) == [State.COMMITTED] * 2


def test_prepare_and_release_in_one_record_leave_nothing_reserved() -> None:
    story = FarStory()
    legs = [story.event(Kind.POST, ALICE, STRANGER, 7), story.event(Kind.POST, ALICE, STRANGER, 2)]
    chain = story.chain(*legs, sides=((OURS, FAR), (OURS, FAR)), decider=2)
    answered = story.states(StepCommand(Step.RESERVE, OURS, chain), StepCommand(Step.RELEASE, OURS, chain))
    assert answered == [State.RESERVED, State.RELEASED]
    assert story.balances(ALICE) == (0, 10, 0, 0)
    assert story.transit() == (0, 0, 0, 0)


def test_two_phase_commit_message_with_a_mismatched_transaction_plan_is_ignored() -> None:
    story = FarStory()
    chain = story.out(7)
    other = build_transaction(chain.rows, TransactionPlan(chain.plan.sides, 3))
    story.run(StepCommand(Step.RESERVE, OURS, chain))
    answered = story.run(StepCommand(Step.COMMIT, OURS, other, (7,)), StepCommand(Step.RELEASE, OURS, other))
    assert [one.logged for one in answered.responses] == [None, None]
    assert story.states(StepCommand(Step.RELEASE, OURS, chain)) == [State.RELEASED]
    assert story.balances(ALICE) == (0, 10, 0, 0)


def test_release_or_query_of_an_unknown_transaction_stores_nothing() -> None:
    story = FarStory()
    chain = story.out(7)
    answered = story.run(StepCommand(Step.RELEASE, OURS, chain), StepCommand(Step.ASK, OURS, chain))
    assert answered.positions == [NO_POSITION, NO_POSITION]
    assert answered.rows == []


def test_reservation_expiry_keeps_the_amount_of_a_pending_partial_commit() -> None:
    story = FarStory()
    hold = story.out(8, Kind.RESERVE, timeout_or_version=9)
    story.run(StepCommand(Step.RESERVE, OURS, hold), StepCommand(Step.HOLD, OURS, hold, (8,)), time_ns=BEGIN)
    part = story.out(3, Kind.COMMIT, followed=hold.transaction_id, flags=Flag.KEEP_REST)
    story.run(StepCommand(Step.RESERVE, OURS, part))
    story.run(StepCommand(Step.EXPIRE, OURS, hold, given_back=(5,)))
    assert story.balances(ALICE) == (0, 10, 3, 0)
    late = story.out(3, Kind.COMMIT, followed=hold.transaction_id)
    (answer,) = story.run(StepCommand(Step.RESERVE, OURS, late)).responses
    assert answer.logged is not None
    assert answer.logged.reason == Outcome.RESERVATION_EXPIRED
    assert story.states(StepCommand(Step.COMMIT, OURS, part, (3,))) == [State.COMMITTED]
    assert story.balances(ALICE) == (3, 10, 0, 0)


def test_only_the_coordinator_expires_a_cross_group_reservation() -> None:
    story = FarStory()
    elsewhere = story.out(8, Kind.RESERVE, timeout_or_version=1)
    here = story.incoming(5, Kind.RESERVE, timeout_or_version=1)
    story.run(StepCommand(Step.RESERVE, OURS, elsewhere), StepCommand(Step.HOLD, OURS, elsewhere, (8,)), time_ns=BEGIN)
    story.run(StepCommand(Step.DECIDE, OURS, here, (5,)))
    assert story.balances(BOB) == (0, 0, 0, 5)
    story.wait(2)
    story.tell()
    assert story.balances(BOB) == (0, 0, 0, 0)
    assert story.balances(ALICE) == (0, 10, 8, 0)


def test_misrouted_capture_stores_nothing_and_returns_the_reservations_journal_position() -> None:
    story = FarStory()
    hold = story.out(8, Kind.RESERVE)
    story.run(StepCommand(Step.RESERVE, OURS, hold), StepCommand(Step.HOLD, OURS, hold, (8,)))
    event = story.event(Kind.COMMIT, ALICE, STRANGER, 8, followed=hold.transaction_id)
    guessed = story.chain(event, sides=((OURS, FAR),), decider=3)
    answered = story.run(StepCommand(Step.RESERVE, OURS, guessed))
    assert (answered.rows, answered.responses[0].logged) == ([], None)
    assert answered.positions == [story.model.history[hold.transaction_id].position]


def test_local_transfer_reusing_or_referencing_a_cross_group_id_is_redirected_to_its_coordinator() -> None:
    story = FarStory()
    hold = story.out(8, Kind.RESERVE)
    story.run(StepCommand(Step.RESERVE, OURS, hold), StepCommand(Step.HOLD, OURS, hold, (8,)))
    again = story.event(Kind.POST, ALICE, BOB, 1, id=hold.transaction_id)
    follower = story.event(Kind.RELEASE, ALICE, STRANGER, followed=hold.transaction_id)
    for event in (again, follower):
        (result,) = story.twins.apply([event], story.now).results
        assert (result.outcome, result.flags, result.group) == (0, ResultFlag.DECIDED_ELSEWHERE, FAR)
    assert follower.id not in story.model.history


def test_coordinator_replays_its_decision_for_a_single_group_retry() -> None:
    story = FarStory()
    chain = story.incoming(7)
    story.run(StepCommand(Step.DECIDE, OURS, chain, (7,)))
    event = story.model.history[chain.transaction_id].event
    (result,) = story.twins.apply([event], story.now).results
    assert (result.outcome, result.flags) == (Outcome.POSTED, ResultFlag.REPLAYED)


def test_later_legs_can_spend_money_credited_by_earlier_legs() -> None:
    story = FarStory()
    legs = (story.event(Kind.POST, STRANGER, BOB, 5), story.event(Kind.POST, BOB, STRANGER, 5))
    chain = story.chain(*legs, sides=((FAR, OURS), (OURS, 2)))
    assert story.states(StepCommand(Step.RESERVE, OURS, chain)) == [State.RESERVED]
    assert story.balances(BOB) == (0, 0, 0, 5)
    assert story.states(StepCommand(Step.COMMIT, OURS, chain, (5, 5))) == [State.COMMITTED]
    assert story.balances(BOB) == (5, 5, 0, 0)


def test_client_transfer_to_a_transit_account_is_refused() -> None:
    story = FarStory()
    story.run(StepCommand(Step.RESERVE, OURS, story.out(7)))
    assert story.post(ALICE, build_transit_id(FAR, 1), 1) in (
        Outcome.ACCOUNT_ID_RESERVED,
        Outcome.ACCOUNT_IN_ANOTHER_GROUP,
    )


def applied_alone() -> tuple[LedgerState, StepBatchResult]:
    ledger_state = LedgerState(OURS)
    apply_settings(ledger_state, settings(), SECOND)
    story = FarStory()
    steps = build_steps([StepCommand(Step.RESERVE, OURS, story.out(7))])
    applied = apply_staged_steps(
        ledger_state, stage_steps(steps._replace(rows=steps.rows.copy()), build_empty_preload(1)), BEGIN
    )
    return ledger_state, applied


def test_replaying_a_corrupt_cross_group_journal_block_stops_the_engine() -> None:
    _, applied = applied_alone()
    fresh = LedgerState(OURS)
    apply_settings(fresh, settings(), SECOND)
    wrong = applied.rows.copy()
    wrong[0, 15] ^= np.uint64(1 << 61)
    with pytest.raises(EngineStopped):
        replay_steps(fresh, decode_joined_steps(wrong, [applied.extra], np.array([1])), BEGIN, FORMAT_VERSION)
    with pytest.raises(EngineStopped):
        replay_rows(fresh, applied.rows, BEGIN)
    with pytest.raises(StepsDecodeError):
        decode_joined_steps(applied.rows, [applied.extra[:-1]], np.array([1]))


def test_journal_row_records_the_two_phase_commit_step_that_wrote_it() -> None:
    _, applied = applied_alone()
    assert (as_words(applied.rows.tobytes())[:, 15] >> np.uint64(61)).tolist() == [Step.RESERVE]
