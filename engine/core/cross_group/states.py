"""The state that one group logs for a cross-group transaction, and the effect of each protocol step on that state.

A group keeps one `TransactionState` per transaction, which advances through `NEXT_STATE`. After the decision, each leg
of kind RESERVE becomes a caller's reservation, which advances separately through `NEXT_RESERVATION_STATE`. Only a
prepared transaction can return to NONE (`engine.core.cross_group.withdrawal`).

=========  ===========================================================  =========================================
state      at a participant                                             at the coordinator
=========  ===========================================================  =========================================
NONE       nothing is on record                                         nothing is on record
RESERVED   prepared; waits for the decision                             never
HELD       decision applied; the caller's reservations were opened      decided, with the caller's reservations
POSTED     never                                                        decided and posted; final
COMMITTED  posted as decided; final                                     never
RELEASED   freed after a refusal or a decision for another plan; final  never
REFUSED    failed validation; a driver tells the coordinator; final     failed validation; final
TOMBSTONE  not known here before the refusal; ids are refused; final    aborted without validation; final
WITHDRAWN  NONE for its next attempt; RELEASED for other transactions   has a fence; otherwise acts as NONE
=========  ===========================================================  =========================================

A caller's reservation ends as COMMITTED, RELEASED or EXPIRED. That changes the reservation's own state, and the
transaction that opened it stays HELD.

If the tables have no entry for a step, the group logs nothing and responds with its state on record. That makes late,
repeated and reordered messages harmless. The rules below follow, each with the race that it prevents. The names in
parentheses are the switches of the model in `tests/model`, where `test_planted_bugs_are_found` turns each rule off.

1. The coordinator's first state is final (`first_state_final`). A router and a recovery worker both send DECIDE for 30.
   Without the rule, the payee would receive 60.
2. A participant commits once (`committed_once`). The response to COMMIT is lost and the driver repeats the step.
   Without the rule, the payer would be debited twice.
3. ABORT leaves a tombstone (`tombstone_logged`). A recovery worker aborts and releases 30 while a router's DECIDE is
   delayed. Without the tombstone, that DECIDE would credit 30 that no account pays.
4. RESERVE is accepted only if there is no state (`late_reserve_ignored`). A delayed copy of RESERVE arrives after
   RELEASE. Without the rule, it would reserve money again for a transfer that is already refused.
5. A state is bound to the digest of its rows and plan, and steps with another digest are ignored (`plan_checked`). Two
   routers post one id under different plans, and one of them releases the plan that lost. Without the rule, that
   RELEASE could free money that the winning plan has already credited elsewhere.
6. A participant reduces a caller's reservation by the coordinator's amounts (`rest_by_decider`). Of 100 reserved, the
   coordinator commits 30 and keeps the rest, then commits 50 and returns 20. If the second COMMIT arrived first and the
   participant returned all of its remaining 50, the payer could spend the 30 that the first COMMIT still needs.
"""

from collections.abc import Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:  # Importing the states must not load compiled code.
    from engine.core.cross_group.plan import PlannedTransaction


class State(IntEnum):
    """The state of a transaction or of a caller's reservation in one group.

    The values are replicated, so append new members and never renumber.
    """

    NONE = 0
    RESERVED = 1
    HELD = 2
    POSTED = 3
    COMMITTED = 4
    RELEASED = 5
    REFUSED = 6
    TOMBSTONE = 7
    EXPIRED = 8
    WITHDRAWN = 9


class Step(IntEnum):
    """A two-phase commit step, which a group logs for one cross-group transaction.

    RESERVE, COMMIT and RELEASE are distinct from the kinds of transfer with the same names (`Kind`). The values are
    replicated, so append new members and never renumber.
    """

    NONE = 0
    RESERVE = 1
    """Prepare: the participant validates its legs, reserves the amounts that they need and registers every leg's id."""
    DECIDE = 2
    """The coordinator posts its own legs and records the decided amounts, or refuses the transaction."""
    COMMIT = 3
    """The participant posts its prepared legs with the decided amounts."""
    RELEASE = 4
    """The participant frees the amounts that it prepared."""
    ABORT = 5
    """A group that has no state for the transaction records it as refused, without validating it.

    At the coordinator this step is the decision. At a participant it keeps the ids of a refused transaction from being
    used.
    """
    HOLD = 6
    """Replaces COMMIT if the transaction has RESERVE legs: those legs become reservations, and the others are
    posted.
    """
    EXPIRE = 7
    """Ends one reservation that has timed out.

    The coordinator uses the time of its own log record. A participant waits to be told the amount that the coordinator
    returned.
    """
    ASK = 8
    """The group responds with its state on record and logs nothing."""


NEXT_STATE: Final[Mapping[tuple[State, Step], State]] = MappingProxyType(
    {
        (State.NONE, Step.RESERVE): State.RESERVED,
        (State.NONE, Step.DECIDE): State.POSTED,  # HELD instead if the transaction has RESERVE legs.
        (State.NONE, Step.ABORT): State.TOMBSTONE,
        (State.RESERVED, Step.COMMIT): State.COMMITTED,
        (State.RESERVED, Step.HOLD): State.HELD,
        (State.RESERVED, Step.RELEASE): State.RELEASED,
        (State.HELD, Step.EXPIRE): State.HELD,  # Only one of its reservations ends.
    }
)
"""Maps a cross-group transaction's state in one group, and a two-phase commit step, to the next state.

A RESERVE or DECIDE that fails validation leads to REFUSED instead.
"""

NEXT_RESERVATION_STATE: Final[Mapping[tuple[State, Step], State]] = MappingProxyType(
    {
        (State.HELD, Step.COMMIT): State.COMMITTED,  # Stays HELD after a partial commit that keeps the rest.
        (State.HELD, Step.RELEASE): State.RELEASED,
        (State.HELD, Step.EXPIRE): State.EXPIRED,
    }
)
"""The transitions of a caller's reservation, which the coordinator's log puts in order.

COMMIT and RELEASE here stand for the dependent transfer that commits or releases the reservation.
"""


REFUSED_STATES: Final = frozenset({State.REFUSED, State.TOMBSTONE})
VALIDATED_STEPS: Final = frozenset({Step.RESERVE, Step.DECIDE})
STEPS_WITH_ALL_LEGS: Final = frozenset({Step.RESERVE, Step.DECIDE, Step.ABORT, Step.ASK})
"""The two-phase commit steps that carry all legs, because each may be a group's first message about the transaction."""


class ReservationState(NamedTuple):
    """One group's record of a caller's reservation that a cross-group transaction opened."""

    state: State
    """HELD, COMMITTED, RELEASED or EXPIRED; NONE if the leg does not run in this group."""
    remaining: int
    """The amount that is still reserved.

    At a participant it can stay above zero after the reservation has ended, because a commit that was decided earlier
    may still be in transit.
    """
    expired: int = 0
    """The amount that was returned when the reservation expired."""


class TransactionState(NamedTuple):
    """The state of one cross-group transaction as one group has logged it."""

    transaction: PlannedTransaction
    state: State
    amounts: tuple[int, ...] = ()
    """The amount of each leg: as prepared before the decision, and as moved after it. Empty for a refusal."""
    given_back: tuple[int, ...] = ()
    """For each leg, the amount that a commit or release returns from its reservation; empty if nothing is returned.

    In the states RESERVED and RELEASED, these are the returned amounts that the participant relied on to fund later
    legs. Bounded legs use this field too (`engine.core.cross_group.bounded_legs`).
    """
    reason: int = 0
    """For a refusal, the `Outcome` of the leg that failed."""
    leg: int = 0
    """For a refusal, the index of the leg that failed."""
    reservations: tuple[ReservationState, ...] = ()
    """In the state HELD, the state of each reservation that the transaction opened, in the order of
    `reservation_legs`.
    """
    position: int = 0
    """Journal position of the record that made this state final for the caller; 0 if it is not needed."""
    timestamp_ns: int = 0
    """The time of the state's first journal row. In the state WITHDRAWN, it is the coordinator's fence.

    In a response with the state RESERVED, it is the attempt time (`engine.core.cross_group.withdrawal`).
    """


class StepCommand(NamedTuple):
    """One two-phase commit step addressed to one group, as a router or recovery worker sends it."""

    step: Step
    group: int
    transaction: PlannedTransaction
    amounts: tuple[int, ...] = ()
    """The amount of each leg.

    DECIDE carries the amounts that the participants prepared (empty without participants). COMMIT and HOLD carry the
    decided amounts. RESERVE carries an amount only if the router has measured it across the buckets of a split account.
    """
    given_back: tuple[int, ...] = ()
    """For each leg, the amount that is returned from a reservation.

    DECIDE carries the amounts that the participants rely on. COMMIT carries the amounts that the coordinator returned.
    EXPIRE carries a single amount, for `leg`.
    """
    reason: int = 0
    """For ABORT, the `Outcome` of the refusal.

    The field is also set if the router computed a balancing transfer's amount from all buckets of a split account. It
    then holds the `Outcome` to report if this group's bucket is underfunded.
    """
    leg: int = 0
    """For ABORT, the index of the leg that failed. For EXPIRE, the index of the leg whose reservation expired."""
    attempt_ns: int = 0
    """For DECIDE, the time of the earliest prepare that it relies on. A single transfer usually names none.

    An ABORT or RELEASE with a nonzero value only withdraws the prepares up to that time. A RESERVE with a nonzero
    value, which must be even, makes the prepare count as at least that late.
    """
    is_tentative: bool = False
    """For RESERVE, whether the participant must report a refusal that depends on amounts instead of storing it."""


class LegValidation(NamedTuple):
    """The result of validating a group's legs: either a refusal (`reason` and `leg`) or the accepted amounts."""

    reason: int = 0
    leg: int = 0
    amounts: tuple[int, ...] = ()
    given_back: tuple[int, ...] = ()


def is_accepted(logged: TransactionState | None, command: StepCommand) -> bool:
    """Return whether a two-phase commit step changes the group's logged state.

    If it does not, the group logs nothing.
    """
    if logged is None:
        return (State.NONE, command.step) in NEXT_STATE
    if (logged.state, command.step) not in NEXT_STATE or logged.transaction.digest != command.transaction.digest:
        return False
    return command.step is not Step.EXPIRE or get_reservation(logged, command.leg).state is State.HELD


def next_state(logged: TransactionState | None, command: StepCommand, validation: LegValidation) -> TransactionState:
    """Return a transaction's state after a two-phase commit step for which `is_accepted` is true.

    `validation` is used only for RESERVE and DECIDE.
    """
    if command.step in VALIDATED_STEPS and validation.reason:
        return TransactionState(command.transaction, State.REFUSED, reason=validation.reason, leg=validation.leg)
    state = NEXT_STATE[State.NONE if logged is None else logged.state, command.step]
    if logged is None:
        return _first_state(command, state, validation)
    if command.step is Step.EXPIRE:
        return reduce_reservation(logged, command.leg, Step.EXPIRE, given_back=command.given_back[0])
    if command.step is Step.RELEASE:
        return logged._replace(state=state)
    reservations = (
        initial_reservations(command.transaction, command.amounts, command.group) if state is State.HELD else ()
    )
    return logged._replace(
        state=state, amounts=command.amounts, given_back=command.given_back, reservations=reservations
    )


def _first_state(command: StepCommand, state: State, validation: LegValidation) -> TransactionState:
    transaction = command.transaction
    if state is State.TOMBSTONE:
        return TransactionState(transaction, state, reason=command.reason, leg=command.leg)
    if state is State.POSTED and transaction.reservation_legs:
        reservations = initial_reservations(transaction, validation.amounts, None)
        return TransactionState(
            transaction, State.HELD, validation.amounts, validation.given_back, reservations=reservations
        )
    return TransactionState(transaction, state, validation.amounts, validation.given_back)


def initial_reservations(
    transaction: PlannedTransaction, amounts: tuple[int, ...], group: int | None
) -> tuple[ReservationState, ...]:
    """Return the reservations that a transaction opens, as they are right after its DECIDE or HOLD step.

    The coordinator (`group` is None) tracks all of them. A participant tracks only those of its own legs.
    """
    is_tracked = (group is None or group in transaction.plan.sides[leg] for leg in transaction.reservation_legs)
    return tuple(
        ReservationState(State.HELD, amounts[leg]) if is_leg_tracked else ReservationState(State.NONE, 0)
        for leg, is_leg_tracked in zip(transaction.reservation_legs, is_tracked, strict=True)
    )


def get_reservation(logged: TransactionState, leg: int) -> ReservationState:
    """Return the reservation that a leg opened, or a reservation in the state NONE if the leg opened none."""
    if logged.state is not State.HELD or leg not in logged.transaction.reservation_legs:
        return ReservationState(State.NONE, 0)
    return logged.reservations[logged.transaction.reservation_legs.index(leg)]


def reduce_reservation(
    logged: TransactionState, leg: int, step: Step, *, moved: int = 0, given_back: int = 0, keeps_rest: bool = False
) -> TransactionState:
    """Return a transaction's state after a COMMIT, RELEASE or EXPIRE took `moved + given_back` from a leg's
    reservation.

    The coordinator decides these amounts, and its decisions may reach a participant in any order. The reservation is
    empty after the last decision has arrived.
    """
    reservation = get_reservation(logged, leg)
    remaining_amount = reservation.remaining - moved - given_back
    ends_reservation = reservation.state is State.HELD and not (keeps_rest and remaining_amount)
    state = NEXT_RESERVATION_STATE[reservation.state, step] if ends_reservation else reservation.state
    updated_reservation = ReservationState(
        state, remaining_amount, reservation.expired + (given_back if step is Step.EXPIRE else 0)
    )
    index = logged.transaction.reservation_legs.index(leg)
    return logged._replace(
        reservations=(*logged.reservations[:index], updated_reservation, *logged.reservations[index + 1 :])
    )


def is_open(logged: TransactionState) -> bool:
    """Return whether the group still waits for the decision, or still holds money for one of the caller's
    reservations.
    """
    return logged.state is State.RESERVED or any(
        reservation.remaining or reservation.state is State.HELD for reservation in logged.reservations
    )


def took_effect(logged: TransactionState) -> bool:
    """Return whether the coordinator's state says that the transaction was posted or its reservations were opened."""
    return logged.state in (State.POSTED, State.HELD)


def build_transition_table() -> npt.NDArray[np.uint8]:
    """Return `NEXT_STATE` as an array for compiled code, indexed by [`State`, `Step`], with 0 where a step is
    ignored.
    """
    table = np.zeros((len(State), len(Step)), np.uint8)
    for (state, step), new_state in NEXT_STATE.items():
        table[state, step] = new_state
    return table
