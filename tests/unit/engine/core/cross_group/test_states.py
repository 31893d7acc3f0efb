"""Tests which steps change each logged state of a cross-group transaction, and which steps are ignored."""

from itertools import product

import numpy as np
import pytest

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import (
    NEXT_RESERVATION_STATE,
    NEXT_STATE,
    LegValidation,
    ReservationState,
    State,
    Step,
    StepCommand,
    TransactionState,
    build_transition_table,
    get_reservation,
    is_accepted,
    is_open,
    next_state,
    reduce_reservation,
    took_effect,
)
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from tests.model.judge import ENDED_RESERVATION_OUTCOMES
from tests.support.core.protocol_rows import laid_out, row

A, B = 0, 1
POST = laid_out(row(), sides=((A, B),))
HOLD = laid_out(row(kind=Kind.RESERVE), sides=((A, B),))
MIXED = laid_out(row("a"), row("b", kind=Kind.RESERVE), row("c", kind=Kind.RESERVE), sides=((A, B), (A, B), (2, B)))


def logged(state: State, chain: PlannedTransaction = POST) -> TransactionState | None:
    holds = tuple(ReservationState(State.HELD, 30) for _ in chain.reservation_legs) if state is State.HELD else ()
    return TransactionState(chain, state, (30,) * chain.leg_count, reservations=holds) if state else None


@pytest.mark.parametrize(("state", "step"), list(product(State, Step)), ids=lambda each: each.name)
def test_two_phase_commit_ignores_a_message_with_no_transition_from_the_current_state(state: State, step: Step) -> None:
    order = StepCommand(step, A, HOLD, (30,), (0,))
    assert is_accepted(logged(state, HOLD), order) == ((state, step) in NEXT_STATE)


def test_kernel_transition_table_matches_the_python_table() -> None:
    table = build_transition_table()
    found = {(State(state), Step(step)): State(table[state, step]) for state, step in np.argwhere(table)}
    assert found == dict(NEXT_STATE)


def test_final_states_have_no_outgoing_transitions() -> None:
    going_on = {state for state, _ in NEXT_STATE}
    assert set(State) - going_on == {
        State.POSTED,
        State.COMMITTED,
        State.RELEASED,
        State.REFUSED,
        State.TOMBSTONE,
        State.EXPIRED,
        State.WITHDRAWN,  # It is only reported. A group treats a withdrawn chain as unknown.
    }


def test_every_reservation_end_state_has_a_refusal_outcome() -> None:
    assert set(NEXT_RESERVATION_STATE.values()) == set(ENDED_RESERVATION_OUTCOMES)


@pytest.mark.parametrize("step", [Step.COMMIT, Step.RELEASE, Step.HOLD])
def test_prepared_transaction_ignores_a_message_with_a_different_group_routing(step: Step) -> None:
    other = laid_out(row(kind=Kind.RESERVE), sides=((A, 2),))
    assert not is_accepted(logged(State.RESERVED, HOLD), StepCommand(step, A, other, (30,)))


def test_commit_replaces_the_prepared_amount_with_the_decided_amount() -> None:
    reserved = next_state(None, StepCommand(Step.RESERVE, A, POST), LegValidation(amounts=(30,)))
    assert (reserved.state, reserved.amounts) == (State.RESERVED, (30,))
    committed = next_state(reserved, StepCommand(Step.COMMIT, A, POST, (20,)), LegValidation())
    assert (committed.state, committed.amounts) == (State.COMMITTED, (20,))


@pytest.mark.parametrize("step", [Step.RESERVE, Step.DECIDE])
def test_refused_state_records_the_reason_and_the_failing_leg(step: Step) -> None:
    refused = next_state(None, StepCommand(step, B, MIXED), LegValidation(Outcome.INSUFFICIENT_FUNDS, 2))
    assert (refused.state, refused.reason, refused.leg) == (State.REFUSED, Outcome.INSUFFICIENT_FUNDS, 2)


def test_tombstone_records_the_reason_and_leg_of_the_abort() -> None:
    order = StepCommand(Step.ABORT, B, MIXED, reason=Outcome.CHAIN_ABORTED, leg=1)
    tombstone = next_state(None, order, LegValidation())
    assert (tombstone.state, tombstone.reason, tombstone.leg) == (State.TOMBSTONE, Outcome.CHAIN_ABORTED, 1)


def test_accepted_cross_group_chain_keeps_each_of_its_reservations_open() -> None:
    decided = next_state(None, StepCommand(Step.DECIDE, B, MIXED), LegValidation(amounts=(1, 2, 3)))
    assert decided.state is State.HELD
    assert decided.reservations == (ReservationState(State.HELD, 2), ReservationState(State.HELD, 3))
    assert took_effect(decided)


def test_group_tracks_reservations_only_for_its_own_legs() -> None:
    reserved = TransactionState(MIXED, State.RESERVED, (1, 2, 3))
    held = next_state(reserved, StepCommand(Step.HOLD, A, MIXED, (1, 2, 3)), LegValidation())
    assert held.reservations == (ReservationState(State.HELD, 2), ReservationState(State.NONE, 0))
    assert get_reservation(held, 0) == ReservationState(State.NONE, 0)
    assert get_reservation(held, 1) == ReservationState(State.HELD, 2)


def test_duplicate_expiry_message_for_a_cross_group_reservation_is_ignored() -> None:
    held = TransactionState(HOLD, State.HELD, (30,), reservations=(ReservationState(State.HELD, 30),))
    order = StepCommand(Step.EXPIRE, B, HOLD, given_back=(30,))
    expired = next_state(held, order, LegValidation())
    assert expired.reservations == (ReservationState(State.EXPIRED, 0, 30),)
    assert not is_accepted(expired, order)


def test_multi_capture_reservation_stays_open_until_fully_captured() -> None:
    held = TransactionState(HOLD, State.HELD, (30,), reservations=(ReservationState(State.HELD, 30),))
    part = reduce_reservation(held, 0, Step.COMMIT, moved=10, keeps_rest=True)
    assert part.reservations == (ReservationState(State.HELD, 20),)
    assert reduce_reservation(part, 0, Step.COMMIT, moved=20, keeps_rest=True).reservations == (
        ReservationState(State.COMMITTED, 0),
    )


def test_release_can_arrive_before_an_earlier_partial_commit() -> None:
    held = TransactionState(HOLD, State.HELD, (30,), reservations=(ReservationState(State.HELD, 30),))
    last = reduce_reservation(held, 0, Step.RELEASE, given_back=20)
    assert last.reservations == (ReservationState(State.RELEASED, 10),)
    assert is_open(last)
    first = reduce_reservation(last, 0, Step.COMMIT, moved=10, keeps_rest=True)
    assert first.reservations == (ReservationState(State.RELEASED, 0),)
    assert not is_open(first)
