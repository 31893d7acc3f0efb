"""Finds a payment's coordinator, and reads the payment's state, history and terms. Functions raise `CallFailed`."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from engine.payments.caller_session import LedgerReads
from engine.payments.group_messages import PaymentState, ReadPayment
from engine.payments.history import ChangeSummary, Commit, CommitTotals, History, HistoryBuilder, summarize_change
from engine.payments.payment_call import PaymentCall
from engine.payments.stored_legs import Leg
from engine.payments.terms import Terms, decode_terms, derive_terms, name_stored_terms
from engine.rpc.faults import CallFailed, Reason, unavailable
from postingengine.transfers import Kind
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse

_ID_BYTES: Final = 16


def build_not_ready(problem: str) -> CallFailed:
    """Return the error of a request that has sent nothing, and that may succeed later."""
    return CallFailed(unavailable(Reason.NOT_READY, problem))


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


class _PublicDependents(NamedTuple):
    """A `DependentSource` that uses GetTransferHistory, which lists at most 1,000 events per transfer."""

    reads: LedgerReads
    unchanged_ids: frozenset[bytes]

    async def find_dependents(self, original_ids: bytes) -> list[bytes]:
        ids = dict[bytes, None]()
        for offset in range(0, len(original_ids), _ID_BYTES):
            if (id := original_ids[offset : offset + _ID_BYTES]) not in self.unchanged_ids:
                request = GetTransferHistoryRequest(id=id)
                history = await self.reads.call("GetTransferHistory", request, GetTransferHistoryResponse)
                if history.missing:
                    raise build_not_ready("a group of the payment did not respond")
                ids |= {event.transfer_id: None for event in history.events if event.transfer_id != id}
        return list(ids)

    async def look_up(self, ids: Sequence[bytes]) -> list[Leg]:
        legs = await self.reads.look_up(ids)
        if any(leg.reversed is None for leg in legs):
            raise build_not_ready("a group of the payment did not respond")
        return legs

    async def read_chain(self, id: bytes) -> list[Leg]:
        return await self.reads.read_legs(id)


async def read_public_state(reads: LedgerReads, operation: ReadPayment, legs: list[Leg] | None = None) -> PaymentState:
    """Do the work of `read_state` with the reads of PostingService. Pass `legs` if they were just read."""
    legs = await reads.read_legs_if_stored(operation.id) if legs is None else legs
    if any(leg.reversed is None for leg in legs) and (operation.commits_max or operation.changes_max):
        raise build_not_ready("a group of the payment did not respond")
    state = PaymentState(legs, has_request=bool(operation.request) and any(leg.has_changed for leg in legs))
    if operation.commits_max or operation.changes_max:
        builder = HistoryBuilder(legs, operation.changes_max, None)
        await builder.advance(_PublicDependents(reads, frozenset(leg.id for leg in legs if not leg.has_changed)))
        state.history = builder.summarize(operation.commits_max)
    return state


def list_commits(state: PaymentState) -> list[CommitTotals | None]:
    """Return the commits of each leg of a payment that was read with its history."""
    commits = [None] * len(state.legs) if state.history is None else state.history.commits
    for leg, totals in zip(state.legs, commits, strict=True):
        if leg.ledger == state.legs[0].ledger and leg.committed > (0 if totals is None else totals.moved):
            raise build_not_ready("not all commits of the reservation could be read: retry, or name a commit")
    return list(commits)
