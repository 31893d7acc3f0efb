"""Serves batches of ListTransfers requests for accounts that are not split.

1. Each account's home group returns its page, and says that the account is not split.
2. If the home group's record of a transfer is incomplete (`home_records`), its coordinator's record replaces it.

Each stage sends one frame per group for the whole batch. Any other search leaves the batch for `router.reading.search`,
and so does the second stage of a page whose records need the evidence of further groups.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from engine.core.outcomes import Outcome
from engine.reading.home_records import (
    build_home_request,
    denies_split,
    is_known_at_home,
    list_incomplete,
    list_remote,
    replace_page_token,
)
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.groups.outages import is_outage
from engine.rpc.read_batches.queue import Read, ReadResult
from postingengine.common.amounts import unsigned
from postingengine.v1 import transfer_pb2
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.reading.fan_out import MOVED_REASONS, UNAVAILABLE_CODES, CallerContext
from router.reading.read_batches import GroupRequest
from router.reading.reads import ReadHandlers

_OPEN: Final = transfer_pb2.RESERVATION_STATE_OPEN
_EXPIRED: Final = transfer_pb2.RESERVATION_STATE_EXPIRED
_POSTED: Final = int(Outcome.POSTED)


class GeneralSearch(Protocol):
    """The part of `router.reading.search.SearchHandlers` that serves the reads that leave a batch."""

    async def list_transfers(
        self, request: ListTransfersRequest, caller: CallerContext, *, is_split: bool = False
    ) -> ListTransfersResponse:
        """Merge the pages of all relevant groups into one page of transfers."""

    async def list_by_owner(self, request: ListTransfersRequest, caller: CallerContext) -> ListTransfersResponse:
        """Return a page of a search with a filter by owner."""

    async def apply_coordinator_records(
        self, transfers: list[StoredTransfer], query: ListTransfersRequest, caller: CallerContext, snapshot_ns: int
    ) -> tuple[list[StoredTransfer], set[int]]:
        """Replace each transfer with the record on which all groups agree."""


@dataclass(slots=True)
class _Page:
    """A home group's page that waits for the records of coordinators."""

    query: ListTransfersRequest
    response: ListTransfersResponse
    snapshot_ns: int
    """The time after which commits, releases and reversals must be hidden, or 0."""
    awaited_count: int
    replacements: list[tuple[StoredTransfer, StoredTransfer]] = field(default_factory=list)


class AccountListRouter:
    """Routes batches of ListTransfers without a task per read. Use it only on the event loop."""

    def __init__(self, reading: ReadHandlers, search: GeneralSearch) -> None:
        self._reading, self._batches, self._search = reading, reading.batches, search

    def route(self, reads: list[Read], queries: list[ListTransfersRequest]) -> None:
        """Request the pages of a batch from the accounts' home groups."""
        requests = list[tuple[bytes, GroupRequest]]()
        for read, query in zip(reads, queries, strict=True):
            is_general = query.owners or self._reading.is_in_split_map(query.account)
            request = None if is_general else build_home_request(query, read.request)
            if request is None:
                search = self._search.list_by_owner if query.owners else self._search.list_transfers
                self._batches.continue_alone(read, partial(search, query))
            else:
                requests.append((query.account, (read, request, query)))
        self._batches.send_to_homes("ListTransfers", requests, self._receive_page)

    def _receive_page(self, read: Read, query: ListTransfersRequest, result: ReadResult) -> None:
        if isinstance(result, Fault) and result.reason not in MOVED_REASONS:
            read.finish(result)
            return
        data = b"" if isinstance(result, Fault) else result
        response = ListTransfersResponse.FromString(data)
        if not denies_split(response):
            self._batches.continue_alone(read, partial(self._search.list_transfers, query, is_split=response.is_split))
            return
        data += replace_page_token(query, response)
        if not (remote := list_remote(response)):
            read.finish(data)
            return
        if query.consistency.HasField("stale"):  # A stale read does not wait for an unavailable coordinator.
            self._batches.continue_alone(read, partial(self._consult_all_groups, _Page(query, response, 0, 0)))
            return
        incomplete, snapshot_ns = list_incomplete(query, response, remote)
        listed_by_coordinator = defaultdict[int, list[StoredTransfer]](list)
        for transfer in incomplete:
            listed_by_coordinator[transfer.coordinator].append(transfer)
        if not listed_by_coordinator:
            read.finish(response.SerializeToString())
        else:
            page = _Page(query, response, snapshot_ns, len(listed_by_coordinator))
            for group, listed in listed_by_coordinator.items():
                lookup = GetTransfersRequest(ids=[item.transfer.id for item in listed], consistency=query.consistency)
                request = read, lookup.SerializeToString(), (page, group, listed)
                self._batches.send("GetTransfers", group, [request], self._receive_records)

    def _receive_records(self, read: Read, state: tuple[_Page, int, list[StoredTransfer]], result: ReadResult) -> None:
        page, group, listed = state
        if not isinstance(result, Fault):
            records = [item.stored for item in GetTransfersResponse.FromString(result).transfers[:]]
            pairs = list(zip(listed, records, strict=True))
            page.replacements += pairs
            is_resolved = _are_conclusive(page, group, pairs)
        else:
            is_resolved = result.code in UNAVAILABLE_CODES and result.reason not in MOVED_REASONS
            if is_resolved and not all(is_known_at_home(item, page.query, page.snapshot_ns) for item in listed):
                if not is_outage(result):  # No time is left for the other groups.
                    raise CallFailed(result)
                is_resolved = False
        page.awaited_count -= 1
        if not is_resolved:
            self._batches.continue_alone(read, partial(self._consult_all_groups, page))
        elif not page.awaited_count:
            for transfer, record in page.replacements:
                if transfer.reservation_state and page.snapshot_ns:
                    rewind_reservation(transfer, record)
                record.request_id, record.payment_id = transfer.request_id, transfer.payment_id
                transfer.CopyFrom(record)
            read.finish(page.response.SerializeToString())

    async def _consult_all_groups(self, page: _Page, caller: CallerContext) -> ListTransfersResponse:
        response, query = page.response, page.query
        transfers, _ = await self._search.apply_coordinator_records(
            response.transfers[:], query, caller, page.snapshot_ns
        )
        return ListTransfersResponse(
            transfers=transfers, next_page_token=response.next_page_token, read_at=response.read_at
        )


def _are_conclusive(page: _Page, group: int, pairs: list[tuple[StoredTransfer, StoredTransfer]]) -> bool:
    """Return whether a coordinator's records of listed transfers are final without the record of any other group."""
    for listed, record in pairs:
        if not (record.outcome == listed.outcome == _POSTED and record.coordinator == group):
            return False
        if record.reservation_state == _EXPIRED or record.transfer != listed.transfer:
            return False
        # A reversal that is not on the page may be later than the page's snapshot.
        amount = record.reversed
        if (amount.low or amount.high) and page.snapshot_ns and unsigned(amount) != _sum_reversals(page, record):
            return False
    return True


def _sum_reversals(page: _Page, original: StoredTransfer) -> int:
    original_id = original.transfer.id
    dependents = [item for item in page.response.transfers[:] if item.transfer.followed == original_id]
    return sum(unsigned(item.moved) for item in dependents if item.outcome == _POSTED)


def rewind_reservation(listed: StoredTransfer, record: StoredTransfer) -> None:
    """Give a coordinator's record of a reservation the open state that the list shows, unless it has expired."""
    if listed.reservation_state == _OPEN and record.reservation_state not in (0, _EXPIRED):
        record.reservation_state = _OPEN
        record.remaining.CopyFrom(listed.remaining)
        record.committed.CopyFrom(listed.committed)
        record.ClearField("given_back")
        record.ClearField("adjusted_amount")
        if listed.HasField("adjusted_amount"):
            record.adjusted_amount.CopyFrom(listed.adjusted_amount)
        record.adjusted_deadline = listed.adjusted_deadline
