"""Serves batches of ListTransfers requests for the transfers or open reservations of accounts (`view_batches`)."""

import asyncio
from functools import lru_cache, partial
from itertools import compress
from typing import Final, NamedTuple, cast

import numpy as np

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import TIMESTAMP
from engine.core.kernel.arrays import RESERVATION_HIGH_WATER
from engine.rpc.message_codec import ID_BYTES
from engine.rpc.page_tokens import make_token, token_arguments
from engine.rpc.reads.queue import Read
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.final_accounts import FinalAccounts
from engine.service.reading.listed_transfers import select_listed_messages
from engine.service.reading.search import list_transfers, parse_page_request, parse_transfer_criteria
from engine.service.reading.search_batches import SearchBatchReader, is_term_search
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import EncodedTransfers, encode_transfers_at
from engine.service.reading.view_batches import ViewBatchReader, plan_jobs
from engine.service.replica import Replica
from engine.storage.cold.cold_blocks import ChunksMissing
from engine.storage.views.account_pages import DEPTH_MAX, FIRST_DEPTH_MAX, AccountRanges, AccountRows, RowSource
from engine.storage.views.query_types import TIME_MAX
from engine.storage.views.transfer_search import SearchPageRequest, TransferSearchQuery
from engine.storage.views.views import Views
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.types_pb2 import Consistency

INLINE_RESERVATIONS_MAX: Final = 1 << 15
"""The largest reservation table that is scanned on the event loop."""
FILTER_BYTES_MAX: Final = 1024
"""The largest serialized filter that shares a batch, which bounds the memory of the cache of filters."""
_ANY_ACCOUNT: Final = ListTransfersRequest(account=b"\1" * ID_BYTES).SerializeToString()
"""A serialized account field, which comes first in a serialized request."""


class _ListQuery(NamedTuple):
    account: bytes
    until_ns: int
    from_ns: int
    page: SearchPageRequest
    criteria: TransferSearchQuery
    """The filter without its account and time range, so that the queries of a batch usually share it."""
    token_arguments: tuple[object, ...]
    has_snapshot: bool


class _PageKind(NamedTuple):
    """The properties that the pages of one job share."""

    criteria: TransferSearchQuery
    newest_first: bool
    moment_ns: int
    """The time as of which the transfers are reported, or `TIME_MAX` for their current state."""


class ListBatchReader(ViewBatchReader[ListTransfersRequest, _ListQuery]):
    """Reads short pages of many accounts' transfers together."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        super().__init__(replica, statements, ListTransfersRequest)
        self._searches = SearchBatchReader(replica, statements)

    async def _serve(self, reads: list[Read], requests: list[ListTransfersRequest]) -> None:
        is_list = [request.only_refusals or not is_term_search(request) for request in requests]
        if all(is_list):
            await super()._serve(reads, requests)
            return
        parts = [
            self._searches.serve([(reads[item], requests[item]) for item in range(len(reads)) if not is_list[item]])
        ]
        if any(is_list):
            parts.append(super()._serve([*compress(reads, is_list)], [*compress(requests, is_list)]))
        await asyncio.gather(*parts)

    def _parse(self, request: ListTransfersRequest, snapshot_ns: int) -> _ListQuery | None:
        account = request.account
        if len(account) != ID_BYTES or account == NO_ID or request.ByteSize() > FILTER_BYTES_MAX:
            return None
        arguments = token_arguments(request)
        criteria = _parse_filter(cast(bytes, arguments[0])[len(_ANY_ACCOUNT) :], *request.visible_ledgers[:])
        if criteria is None or ((page := parse_page_request(request, arguments)).cursor and page.limit >= DEPTH_MAX):
            return None
        until_ns = (request.to_time or TIME_MAX) - 1
        return _ListQuery(account, until_ns, request.from_time, page, criteria, arguments, bool(snapshot_ns))

    async def _read_together(
        self, queries: list[_ListQuery], accounts: FinalAccounts, consistency: Consistency, deadline_s: float
    ) -> dict[int, bytes]:
        remaining, responses, ledgers = (
            list[tuple[int, int, _PageKind]](),
            dict[int, bytes](),
            accounts.ledgers.tolist(),
        )
        for item, (query, final_ns) in enumerate(zip(queries, accounts.times_ns.tolist(), strict=True)):
            if not query.criteria.visible_ledgers or ledgers[item] in query.criteria.visible_ledgers:
                moment_ns = final_ns if query.has_snapshot or final_ns < query.until_ns else TIME_MAX
                kind = _PageKind(query.criteria, query.page.newest_first, moment_ns)
                remaining.append((item, min(query.page.limit + 1, FIRST_DEPTH_MAX), kind))
        while remaining:
            for items, depth, kind in plan_jobs(remaining):
                selected = accounts if len(items) == len(queries) else accounts.select(np.array(items))
                job = [queries[item] for item in items], selected, depth, kind
                pages = await self._read_pages(*job, consistency, deadline_s)
                responses |= {items[index]: page for index, page in pages.items()}
            remaining = [
                (item, FIRST_DEPTH_MAX if depth < FIRST_DEPTH_MAX else DEPTH_MAX, kind)
                for item, depth, kind in remaining
                if item not in responses and depth < DEPTH_MAX
            ]
        return responses

    async def _read_pages(
        self,
        queries: list[_ListQuery],
        accounts: FinalAccounts,
        depth: int,
        kind: _PageKind,
        consistency: Consistency,
        deadline_s: float,
    ) -> dict[int, bytes]:
        if (found := await self._find_rows(queries, accounts, depth, kind)) is None:
            return {}
        if found.covered.log_index < accounts.log_index:  # The views were reopened after they had caught up.
            return {}
        pages, listed = found.filter(kind.criteria, accounts.ids).cut_pages([query.page.limit for query in queries])
        messages, columns = list[bytes](), (listed.rows, listed.positions)
        if len(listed.rows):
            encoded = await self._replica.read(CURRENT_STATE, deadline_s, partial(self._encode, listed), is_short=True)
            if encoded is None or encoded.may_be_outdated:
                return {}
            messages = await select_listed_messages(
                self._replica, encoded, columns, kind.criteria, kind.moment_ns, deadline_s
            )
        point, responses = self._statements.build_read_point(listed.covered, consistency), {}
        point.as_of = point.as_of if kind.moment_ns == TIME_MAX else kind.moment_ns
        ending = ListTransfersResponse(read_at=[point])
        for item, (page, has_more) in pages.items():
            ending.is_split, ending.next_page_token = accounts.is_bucket.item(item), ""
            if has_more:
                cursor = listed.rows.item(page.stop - 1, TIMESTAMP), listed.positions.item(page.stop - 1)
                ending.next_page_token = make_token(queries[item].token_arguments, cursor)
            responses[item] = b"".join(messages[page]) + ending.SerializeToString()
        return responses

    async def _find_rows(
        self, queries: list[_ListQuery], accounts: FinalAccounts, depth: int, kind: _PageKind
    ) -> AccountRows | None:
        bounds, source, is_long = list[int](), RowSource.TRANSFERS, False
        for query, final_ns in zip(queries, accounts.times_ns.tolist(), strict=True):
            start, end = query.page.clip(query.from_ns, final_ns + 1)
            bounds += start[0], max(0, start[1]), end[0], max(0, end[1])
        if kind.criteria.only_open_reservations:
            source = RowSource.OPEN_RESERVATIONS
            is_long = (
                self._replica.machine.ledger_state.tables.counters[RESERVATION_HIGH_WATER] > INLINE_RESERVATIONS_MAX
            )
        ranges = AccountRanges(accounts.ids, accounts.known.rows, np.array(bounds, np.uint64).reshape(-1, 4))
        job = partial(
            Views.read_account_rows, ranges=ranges, depth=depth, source=source, newest_first=kind.newest_first
        )
        return await self._statements.run_short(job, on_thread=is_long)

    def _encode(self, listed: AccountRows) -> EncodedTransfers | None:
        """Encode the transfers, or return None if that needs cold storage. Runs on the apply thread."""
        try:
            return encode_transfers_at(self._replica, listed.positions, listed.rows[:, TIMESTAMP])
        except ChunksMissing:
            return None

    async def _read_alone(
        self, request: ListTransfersRequest, deadline_s: float, snapshot_ns: int
    ) -> ListTransfersResponse:
        return await list_transfers(self._replica, self._statements, request, deadline_s, snapshot_ns)


@lru_cache(256)
def _parse_filter(fields: bytes, *visible_ledgers: int) -> TransferSearchQuery | None:
    """Validate a request's serialized filters, apart from its account. Returns None if they need the search index."""
    request = ListTransfersRequest.FromString(_ANY_ACCOUNT + fields)
    if request.reference or request.reference_text or request.metadata or request.in_place_of or request.only_refusals:
        return None
    criteria = parse_transfer_criteria(request)
    return criteria._replace(account=None, from_ns=0, to_ns=TIME_MAX, visible_ledgers=frozenset(visible_ledgers))
