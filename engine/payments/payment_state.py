"""Finds a payment's coordinator, and reads the payment's state, history and terms. Functions raise `CallFailed`."""

from collections.abc import Sequence

from msgspec.structs import replace

from engine.payments.group_messages import PaymentState, ReadPayment
from engine.payments.history import ChangeSummary, Commit, CommitTotals, History, summarize_change
from engine.payments.payment_call import PaymentCall
from engine.payments.public_state import read_public_state
from engine.payments.stored_legs import Leg
from engine.payments.terms import Terms, decode_terms, derive_terms, name_stored_terms
from postingengine.common.rows import Kind


async def read_state(call: PaymentCall, group: int, operation: ReadPayment) -> PaymentState:
    """Return a payment's state from its coordinator, including the parts of its history that other groups have.

    The read checks no role. A leader of release 0.5.0 does not serve it, so the public reads take its place.
    """
    state = await call.groups.read(group, operation, call.deadline_s)
    if not isinstance(state, PaymentState):
        return await read_public_state(call.own_session, operation)
    if state.history is not None and state.history.foreign:
        await _add_foreign_transfers(call, state.history, replace(operation, request=b"", takes_turn=False))
    return state


async def _add_foreign_transfers(call: PaymentCall, history: History, operation: ReadPayment) -> None:
    waiting, changes = {item.id: item for item in history.foreign}, history.changes
    while waiting:
        first = next(iter(waiting.values()))
        state = await read_state(call, first.coordinator, replace(operation, id=first.id))
        matches = [(waiting.pop(leg.id).leg, leg) for leg in state.legs if leg.id in waiting and leg.is_posted]
        waiting.pop(first.id, None)
        if not matches:
            continue
        changes += [summarize_change(state.legs[0], [leg for _, leg in matches])]
        changes += [] if state.history is None else state.history.changes
        for index, leg in matches:
            if leg.kind == Kind.COMMIT:
                totals, commit = history.commits[index] or CommitTotals(0, 0, 0, []), Commit.from_leg(leg)
                latest = [item for item in (commit, *totals.latest) if item.left] or [commit]
                history.commits[index] = CommitTotals(
                    totals.moved + commit.moved, totals.reversed + commit.reversed, totals.count + 1, latest
                )
    merged = dict[bytes, ChangeSummary]()
    for change in sorted(changes, key=lambda change: change.timestamp):  # Each group has added up only its own legs.
        earlier = merged.get(change.id)
        merged[change.id] = change if earlier is None else replace(change, amount=earlier.amount + change.amount)
    history.changes, history.foreign = list(merged.values())[: operation.changes_max], []


async def read_terms(
    call: PaymentCall, legs: Sequence[Leg], stored: bytes | None = None, *, is_read: bool = False
) -> Terms:
    """Return the terms of a payment's legs. With `is_read`, they are derived unless they are `stored`."""
    if stored is None and not is_read:
        stored = await call.read_fact(legs[0].debit, legs[0].id, name_stored_terms(legs))
    return derive_terms(legs) if stored is None else decode_terms(stored)
