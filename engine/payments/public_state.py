"""Reads the state of a payment with the reads of PostingService, which need no payment log and no kernel."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from engine.payments.caller_session import LedgerReads
from engine.payments.group_messages import PaymentState, ReadPayment
from engine.payments.history import CommitTotals, HistoryBuilder
from engine.payments.stored_legs import Leg
from engine.rpc.faults import CallFailed, Reason, unavailable
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse

_ID_BYTES: Final = 16


def build_not_ready(problem: str) -> CallFailed:
    """Return the error of a request that has sent nothing, and that may succeed later."""
    return CallFailed(unavailable(Reason.NOT_READY, problem))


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
