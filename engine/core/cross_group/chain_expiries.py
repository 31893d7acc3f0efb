"""Expires some reservations of a long chain in a participant, with work in proportion to their number.

A chain's reservations can all have different timeouts. If the recovery worker queried the whole chain at each timeout,
the total work would grow with the square of the chain's length.

1. The worker sends the coordinator a *reservation query*: an ASK with the attempt `RESERVATION_QUERY_ATTEMPT`, for a
   chain of only the overdue legs.
2. The coordinator reports the reservations with those ids.
3. The worker sends its own group an EXPIRE for each reservation that the coordinator has expired.

As for any other transaction, only the coordinator decides an expiry. The query logs nothing, so after a crash the next
leader starts again from the reservations that are still overdue.
"""

from collections.abc import Sequence
from typing import Final

from engine.core.cross_group.plan import PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.formats.records import LAST_WORD, LINKED_BIT, RECORD_BYTES, as_words

RESERVATION_QUERY_ATTEMPT: Final = 2
_ID_BYTES: Final = 16


def build_reservation_query(chain: PlannedTransaction, legs: Sequence[int]) -> StepCommand:
    """Return the step that makes a chain's coordinator report the reservations of some legs."""
    rows = as_words(chain.rows)[list(legs)]
    rows[:, LAST_WORD] |= LINKED_BIT
    rows[-1, LAST_WORD] &= ~LINKED_BIT
    plan = TransactionPlan(tuple(chain.plan.sides[leg] for leg in legs), chain.coordinator)
    query = build_transaction(rows.tobytes(), plan)
    return StepCommand(Step.ASK, chain.coordinator, query, attempt_ns=RESERVATION_QUERY_ATTEMPT)


def list_expiry_steps(
    chain: PlannedTransaction, legs: Sequence[int], group: int, reported: TransactionState
) -> list[StepCommand]:
    """Return an EXPIRE to `group` for each leg that the response to their reservation query shows as expired."""
    if reported.state is not State.HELD:
        return []
    expired_amounts = {
        _read_id(reported.transaction, leg): reservation.expired
        for leg, reservation in zip(reported.transaction.reservation_legs, reported.reservations, strict=True)
        if reservation.state is State.EXPIRED
    }
    return [
        StepCommand(Step.EXPIRE, group, chain, given_back=(amount,), leg=leg)
        for leg in legs
        if (amount := expired_amounts.get(_read_id(chain, leg))) is not None
    ]


def list_open_reservation_ids(reported: TransactionState) -> list[bytes]:
    """Return the ids of the reservations that a coordinator's response shows as open."""
    if reported.state is not State.HELD:
        return []
    return [
        _read_id(reported.transaction, leg)
        for leg, reservation in zip(reported.transaction.reservation_legs, reported.reservations, strict=True)
        if reservation.state is State.HELD
    ]


def _read_id(chain: PlannedTransaction, leg: int) -> bytes:
    return chain.rows[leg * RECORD_BYTES : leg * RECORD_BYTES + _ID_BYTES]
