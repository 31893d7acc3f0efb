"""Tests that the cross-group transaction driver chooses the right steps and outcome for each known state."""

from engine.core.cross_group.driver import (
    ROUTER_CONTEXT,
    DriverContext,
    leg_outcomes,
    next_steps,
    reportable_decision,
)
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import ReservationState, State, Step, StepCommand, TransactionState
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from tests.support.core.protocol_rows import laid_out, row

A, B, C = 0, 1, 2
PLAIN = laid_out(row(), sides=((A, B),))
WIDE = laid_out(row("t"), row("t.1"), sides=((A, B), (C, B)))
HOLD = laid_out(row(kind=Kind.RESERVE), sides=((A, B),))
LOCAL = laid_out(row(), sides=((B, B),))


def logged(state: State, chain: PlannedTransaction = PLAIN, amount: int = 30) -> TransactionState:
    holds = tuple(ReservationState(State.HELD, amount) for _ in chain.reservation_legs)
    return TransactionState(chain, state, (amount,) * chain.leg_count, reservations=holds)


def refused(
    chain: PlannedTransaction, state: State = State.REFUSED, reason: int = Outcome.INSUFFICIENT_FUNDS, leg: int = 0
) -> TransactionState:
    return TransactionState(chain, state, reason=reason, leg=leg)


def steps(
    own: PlannedTransaction, states: dict[int, TransactionState], facts: DriverContext = ROUTER_CONTEXT
) -> list[tuple[Step, int]]:
    return [(order.step, order.group) for order in next_steps(own, states, facts)]


def test_a_chain_that_spends_in_several_groups_prepares_them_in_ascending_order() -> None:
    assert steps(WIDE, {}) == steps(WIDE, {C: logged(State.RESERVED, WIDE)}) == [(Step.RESERVE, A)]
    assert steps(WIDE, {A: logged(State.RESERVED, WIDE)}) == [(Step.RESERVE, C)]


def test_a_chain_that_spends_in_one_group_prepares_all_participants_at_once() -> None:
    chain = laid_out(row("a"), row("b"), sides=((A, C), (A, B)))
    assert steps(chain, {}) == [(Step.RESERVE, A), (Step.RESERVE, C)]


def test_linked_transfers_within_one_group_are_decided_without_a_prepare_phase() -> None:
    assert next_steps(LOCAL, {}) == (StepCommand(Step.DECIDE, B, LOCAL),)


def test_two_phase_commit_does_not_resend_a_prepare_to_an_already_prepared_group() -> None:
    assert steps(WIDE, {A: logged(State.RESERVED, WIDE)}) == [(Step.RESERVE, C)]


def test_decision_uses_the_smallest_prepared_amount_for_each_leg() -> None:
    states = {A: TransactionState(WIDE, State.RESERVED, (20, 30)), C: TransactionState(WIDE, State.RESERVED, (30, 10))}
    assert next_steps(WIDE, states) == (StepCommand(Step.DECIDE, B, WIDE, (20, 10)),)


def test_participant_refusal_sends_an_abort_to_the_coordinator() -> None:
    states = {A: refused(WIDE, leg=1), C: logged(State.RESERVED, WIDE)}
    assert next_steps(WIDE, states) == (StepCommand(Step.ABORT, B, WIDE, reason=Outcome.INSUFFICIENT_FUNDS, leg=1),)


def test_participant_is_sent_a_commit_with_the_amount_that_the_coordinator_decided() -> None:
    states = {A: logged(State.RESERVED), B: TransactionState(PLAIN, State.POSTED, (20,))}
    assert next_steps(PLAIN, states) == (StepCommand(Step.COMMIT, A, PLAIN, (20,)),)


def test_participant_keeps_funds_reserved_after_the_coordinator_accepts_a_reservation() -> None:
    assert steps(HOLD, {A: logged(State.RESERVED, HOLD), B: logged(State.HELD, HOLD)}) == [(Step.HOLD, A)]


def test_prepared_participants_are_rolled_back_after_the_coordinator_records_an_abort() -> None:
    states = {A: logged(State.RESERVED, WIDE), B: refused(WIDE, State.TOMBSTONE), C: logged(State.COMMITTED, WIDE)}
    assert steps(WIDE, states) == [(Step.RELEASE, A)]


def test_finished_transaction_needs_no_further_steps() -> None:
    assert steps(PLAIN, {A: logged(State.COMMITTED), B: logged(State.POSTED)}) == []
    assert steps(HOLD, {A: logged(State.HELD, HOLD), B: logged(State.HELD, HOLD)}) == []


def test_expiry_sends_the_released_amount_to_the_participants() -> None:
    expired = TransactionState(HOLD, State.HELD, (30,), reservations=(ReservationState(State.EXPIRED, 0, 25),))
    states = {A: logged(State.HELD, HOLD), B: expired}
    assert next_steps(HOLD, states) == (StepCommand(Step.EXPIRE, A, HOLD, given_back=(25,)),)


def test_router_queries_the_coordinator_if_a_participant_already_committed() -> None:
    assert steps(PLAIN, {A: logged(State.COMMITTED)}) == [(Step.ASK, B)]


def test_transaction_rolled_back_by_a_participant_is_also_aborted_on_the_coordinator() -> None:
    abort = StepCommand(Step.ABORT, B, WIDE, reason=Outcome.CHAIN_ABORTED)
    assert next_steps(WIDE, {A: logged(State.RELEASED, WIDE), C: logged(State.RESERVED, WIDE)}) == (abort,)
    tombstone = TransactionState(WIDE, State.TOMBSTONE, reason=Outcome.INSUFFICIENT_FUNDS, leg=1)
    assert next_steps(WIDE, {A: tombstone}) == (abort._replace(reason=Outcome.INSUFFICIENT_FUNDS, leg=1),)


# ---- deadlines ----


def test_only_recovery_on_a_prepared_group_aborts_a_timed_out_cross_group_transaction() -> None:
    states = {A: logged(State.RESERVED, WIDE)}
    assert steps(WIDE, states, DriverContext(A, is_overdue=True)) == [(Step.ABORT, B)]
    assert steps(WIDE, states, DriverContext(A)) == [(Step.RESERVE, C)]
    assert steps(WIDE, states, DriverContext(None, is_overdue=True)) == [(Step.RESERVE, C)]
    assert steps(WIDE, states | {C: refused(WIDE)}, DriverContext(C, is_overdue=True)) == [(Step.ABORT, B)]
    assert steps(WIDE, {A: logged(State.RESERVED, WIDE)}, DriverContext(C, is_overdue=True)) == [(Step.RESERVE, C)]


def test_overdue_two_group_transaction_is_decided_not_aborted() -> None:
    assert steps(PLAIN, {A: logged(State.RESERVED)}, DriverContext(A, is_overdue=True)) == [(Step.DECIDE, B)]


def test_fully_prepared_chain_is_decided_even_if_overdue() -> None:
    states = {A: logged(State.RESERVED, WIDE), C: logged(State.RESERVED, WIDE)}
    assert steps(WIDE, states, DriverContext(A, is_overdue=True)) == [(Step.DECIDE, B)]


def test_recovery_queries_the_coordinator_about_a_reservation_only_after_its_deadline() -> None:
    states = {A: logged(State.HELD, HOLD)}
    assert steps(HOLD, states, DriverContext(A)) == []
    assert steps(HOLD, states, DriverContext(A, is_overdue=True)) == [(Step.ASK, B)]


# ---- other plans and other bodies ----

OTHER_PLAN = laid_out(row(), sides=((C, B),))
OTHER_BODY = laid_out(row(amount=31), sides=((A, B),))


def test_retry_commits_on_the_groups_the_coordinator_logged_instead_of_its_own_routing() -> None:
    orders = next_steps(OTHER_PLAN, {B: logged(State.POSTED)})
    assert [(order.step, order.group, order.transaction) for order in orders] == [(Step.ASK, A, PLAIN)]
    orders = next_steps(OTHER_PLAN, {B: logged(State.POSTED)} | {A: logged(State.RESERVED, PLAIN)})
    assert [(order.step, order.group, order.transaction) for order in orders] == [(Step.COMMIT, A, PLAIN)]


def test_prepare_is_rolled_back_if_the_coordinator_committed_the_transfer_on_other_groups() -> None:
    states = {B: logged(State.POSTED), C: logged(State.RESERVED, OTHER_PLAN), A: logged(State.COMMITTED)}
    orders = next_steps(OTHER_PLAN, states)
    assert [(order.step, order.group, order.transaction) for order in orders] == [(Step.RELEASE, C, OTHER_PLAN)]


def test_id_conflict_in_a_participant_sends_an_abort_to_the_coordinator() -> None:
    elsewhere = laid_out(row(amount=31, credit="carol"), sides=((A, C),))
    orders = next_steps(elsewhere, {A: logged(State.COMMITTED)})
    abort = StepCommand(Step.ABORT, C, elsewhere, reason=Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT)
    assert abort in orders


def test_transfer_with_a_conflicting_id_first_finishes_the_transaction_that_uses_the_id() -> None:
    late = laid_out(row(amount=31), sides=((A, B),))
    on_record = {A: logged(State.RESERVED)}
    assert [(order.step, order.transaction) for order in next_steps(late, on_record)] == [(Step.DECIDE, PLAIN)]
    assert reportable_decision(late, on_record) is None
    turned_down = {A: refused(PLAIN)}
    assert [(order.step, order.transaction) for order in next_steps(late, turned_down)] == [(Step.ABORT, PLAIN)]


def test_deadlocked_conflicting_transfers_are_both_aborted() -> None:
    one, other = (laid_out(row(amount=amount), row("t2"), sides=((A, C), (B, C))) for amount in (30, 31))
    states = {A: logged(State.RESERVED, one), B: logged(State.RESERVED, other)}
    assert [(order.step, order.transaction) for order in next_steps(one, states)] == [
        (Step.ABORT, one),
        (Step.ABORT, other),
    ]


def test_new_transfer_is_aborted_instead_of_the_prepared_chain_that_already_uses_its_id() -> None:
    whole = laid_out(row("first"), row("t1"), sides=((A, B), (A, B)))
    orders = next_steps(PLAIN, {A: logged(State.RESERVED, whole)})
    assert [(order.step, order.group, order.transaction) for order in orders] == [(Step.ABORT, B, PLAIN)]


# ---- what callers are told ----


def test_participant_refusal_is_reported_only_after_the_coordinator_aborts() -> None:
    assert reportable_decision(PLAIN, {A: refused(PLAIN)}) is None
    told = reportable_decision(PLAIN, {A: refused(PLAIN), B: refused(PLAIN, State.TOMBSTONE)})
    assert told is not None
    assert leg_outcomes(PLAIN, told) == (Outcome.INSUFFICIENT_FUNDS,)


def test_posted_transfer_is_reported_before_its_debit_is_committed() -> None:
    posted = logged(State.POSTED)
    assert reportable_decision(PLAIN, {A: logged(State.RESERVED), B: posted}) == posted
    assert reportable_decision(PLAIN, {A: logged(State.COMMITTED), B: posted}) == posted


def test_chain_is_reported_only_after_every_credit_is_posted() -> None:
    both = laid_out(row("t"), row("t.1"), sides=((A, C), (A, B)))
    decided = {A: logged(State.RESERVED, both), B: logged(State.POSTED, both)}
    assert reportable_decision(both, decided | {C: logged(State.RESERVED, both)}) is None
    assert reportable_decision(both, decided | {C: logged(State.COMMITTED, both)}) is not None


def test_reservation_is_reported_to_the_caller_only_after_every_group_confirms_it() -> None:
    held = logged(State.HELD, HOLD)
    assert reportable_decision(HOLD, {A: logged(State.RESERVED, HOLD), B: held}) is None
    assert reportable_decision(HOLD, {A: held, B: held}) == held


def test_retry_routed_to_other_groups_reports_the_outcome_of_the_original_attempt() -> None:
    told = reportable_decision(OTHER_PLAN, {A: logged(State.COMMITTED), B: logged(State.POSTED)})
    assert told is not None
    assert leg_outcomes(OTHER_PLAN, told) == (Outcome.POSTED,)


def test_id_conflict_is_reported_only_from_the_coordinator_record() -> None:
    assert reportable_decision(OTHER_BODY, {A: logged(State.RESERVED)}) is None
    told = reportable_decision(OTHER_BODY, {B: logged(State.POSTED)})
    assert told is not None
    assert leg_outcomes(OTHER_BODY, told) == (Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT,)


def test_transfer_reports_its_own_refusal_if_another_chain_was_aborted_for_reusing_its_id() -> None:
    single = laid_out(row("t.1", kind=Kind.RELEASE, followed="t"), sides=((A, B),))
    chain = laid_out(row("t"), row("t.1", kind=Kind.RELEASE, followed="t"), sides=((A, B), (A, B)))
    conflict = refused(chain, State.TOMBSTONE, Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, leg=1)
    own = refused(single, reason=Outcome.FOLLOWED_MISSING)
    assert reportable_decision(single, {A: own, B: conflict}) == own
    assert reportable_decision(single, {A: logged(State.RELEASED, single), B: conflict}) == conflict
    assert reportable_decision(single, {A: own, B: conflict._replace(reason=Outcome.INSUFFICIENT_FUNDS)}) != own


def test_failing_leg_gets_the_reason_and_other_legs_get_chain_failed() -> None:
    told = reportable_decision(
        WIDE, {A: logged(State.RELEASED, WIDE), B: refused(WIDE, leg=1), C: refused(WIDE, State.TOMBSTONE)}
    )
    assert told is not None
    assert leg_outcomes(WIDE, told) == (Outcome.CHAIN_FAILED, Outcome.INSUFFICIENT_FUNDS)


def test_chain_refusal_is_recorded_in_every_group_before_it_is_reported() -> None:
    known = {A: refused(WIDE, leg=0), B: refused(WIDE, State.TOMBSTONE)}
    assert next_steps(WIDE, known) == (StepCommand(Step.ABORT, C, WIDE, reason=Outcome.INSUFFICIENT_FUNDS),)
    assert reportable_decision(WIDE, known) is None
    told = reportable_decision(WIDE, known | {C: refused(WIDE, State.TOMBSTONE)})
    assert told is not None
    assert leg_outcomes(WIDE, told) == (Outcome.INSUFFICIENT_FUNDS, Outcome.CHAIN_FAILED)


def test_earliest_failing_leg_gives_the_reason_if_two_groups_refuse() -> None:
    states = {A: refused(WIDE, leg=1), C: refused(WIDE, leg=0, reason=Outcome.DEBIT_ACCOUNT_FROZEN)}
    assert next_steps(WIDE, states) == (StepCommand(Step.ABORT, B, WIDE, reason=Outcome.DEBIT_ACCOUNT_FROZEN),)


TURNED = laid_out(row(), sides=((A, B),), decider=A)
"""The body of `PLAIN`, which A decides."""


def test_two_conflicting_routings_of_one_transfer_both_report_the_stored_refusal() -> None:
    states = {A: logged(State.RELEASED), B: refused(TURNED, reason=Outcome.FOLLOWED_MISSING)}
    for own in (PLAIN, TURNED):
        told = reportable_decision(own, states)
        assert told == states[B]
        assert leg_outcomes(own, told) == (Outcome.FOLLOWED_MISSING,)
        assert steps(own, states) == []


def test_refusal_of_the_lowest_numbered_group_is_reported_if_several_groups_refuse() -> None:
    states = {A: refused(PLAIN, reason=Outcome.FOLLOWED_MISSING), B: refused(TURNED)}
    assert [reportable_decision(own, states) for own in (PLAIN, TURNED)] == [states[A]] * 2


def test_two_deadlocked_routings_of_one_transfer_are_rolled_back_and_reported_as_aborted() -> None:
    states = {A: logged(State.RESERVED), B: logged(State.RESERVED, TURNED)}
    assert steps(PLAIN, states) == [(Step.RELEASE, A), (Step.RELEASE, B)]
    for own in (PLAIN, TURNED):
        told = reportable_decision(own, states)
        assert told is not None
        assert leg_outcomes(own, told) == (Outcome.CHAIN_ABORTED,)


def test_posted_attempt_wins_over_a_not_found_refusal_of_a_differently_routed_attempt() -> None:
    missed = refused(TURNED, State.TOMBSTONE, Outcome.FOLLOWED_MISSING)
    states = {A: missed, B: logged(State.POSTED, LOCAL)}
    assert [reportable_decision(own, states) for own in (TURNED, LOCAL)] == [states[B]] * 2


def test_no_outcome_is_reported_while_a_coordinator_can_still_decide() -> None:
    assert reportable_decision(PLAIN, {B: refused(TURNED)}) is None
    assert reportable_decision(TURNED, {B: refused(TURNED)}) is None


def test_rerouted_retry_blocked_by_a_refused_attempt_is_refused_for_the_same_reason() -> None:
    """What it follows was found late, and names a third group as its coordinator."""
    own = laid_out(row(), sides=((A, B),), decider=C)
    states = {A: refused(PLAIN, reason=Outcome.FOLLOWED_MISSING), B: logged(State.RESERVED, own)}
    assert next_steps(own, states) == (StepCommand(Step.ABORT, C, own, reason=Outcome.FOLLOWED_MISSING),)
    states |= {C: refused(own, State.TOMBSTONE, Outcome.FOLLOWED_MISSING)}
    assert steps(own, states) == [(Step.RELEASE, B)]
    told = reportable_decision(own, states)
    assert told is not None and leg_outcomes(own, told) == (Outcome.FOLLOWED_MISSING,)


MOVED = 3
"""A group that has taken over accounts."""


def test_decided_chain_is_committed_after_resharding_changes_its_plan() -> None:
    """The third group has not heard of that: what it reserved was counted, and must not be given back."""
    reread = laid_out(row("t"), row("t.1"), sides=((MOVED, B), (C, B)))
    states = {
        A: logged(State.COMMITTED, WIDE),
        B: TransactionState(reread, State.POSTED, (20, 10)),
        C: logged(State.RESERVED, WIDE),
        MOVED: logged(State.COMMITTED, reread),
    }
    assert next_steps(WIDE, states) == (StepCommand(Step.COMMIT, C, WIDE, (20, 10)),)
    states[B] = refused(reread)
    assert next_steps(WIDE, states) == (StepCommand(Step.RELEASE, C, WIDE),)


def test_transaction_is_not_reported_aborted_while_only_one_group_has_applied_a_resharding() -> None:
    own, reread = (laid_out(row("t"), row("t.1"), sides=((B, home), (A, B))) for home in (A, MOVED))
    assert reportable_decision(own, {A: logged(State.COMMITTED, reread), B: logged(State.POSTED, own)}) is None
    both = dict.fromkeys((A, MOVED), logged(State.COMMITTED, reread)) | {B: logged(State.POSTED, reread)}
    assert reportable_decision(own, both) == both[B]
