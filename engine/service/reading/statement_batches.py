"""Serves batches of GetBalanceAt and ListEntries requests by booking time (`view_batches`)."""

import struct
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import TIMESTAMP, Words
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.rpc.message_codec import ID_BYTES, ids_to_words
from engine.rpc.page_tokens import make_token, resolve_page_size, statement_token_arguments
from engine.service.reading.entry_encoding import encode_entries
from engine.service.reading.final_accounts import FinalAccounts, read_account_labels
from engine.service.reading.packed_entries import list_packed
from engine.service.reading.past_balances import PointState, compute_short_totals, read_past_balances
from engine.service.reading.statements import StatementReader, parse_basis, parse_statement_cursor, require_account_id
from engine.service.reading.view_batches import ViewBatchReader, plan_jobs
from engine.service.replica import Replica
from engine.storage.views.account_pages import DEPTH_MAX, FIRST_DEPTH_MAX, AccountRanges, RowSource
from engine.storage.views.dependents import is_dependent
from engine.storage.views.past_totals import BalancePoints, subtract_amounts
from engine.storage.views.query_types import (
    TIME_MAX,
    StatementBasis,
    StatementCursor,
    StatementPage,
    ViewsProgress,
    decode_side_totals,
    encode_side_totals,
)
from engine.storage.views.statements import fill_running_totals
from engine.storage.views.views import Views
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.types_pb2 import Consistency

_BALANCE: Final = struct.Struct("<5sQcQ 3sQcQ 3sQcQ")
"""GetBalanceAtResponse.balance with its first three amounts, each as tags and two words."""


class _BalanceQuery(NamedTuple):
    account: bytes
    until_ns: int
    transfer_id: bytes


class BalanceBatchReader(ViewBatchReader[GetBalanceAtRequest, _BalanceQuery]):
    """Reads the past balances of many requests together."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        super().__init__(replica, statements, GetBalanceAtRequest)

    def _parse(self, request: GetBalanceAtRequest, snapshot_ns: int) -> _BalanceQuery | None:
        account, transfer_id = require_account_id(request.account), request.after_transfer
        is_by_value = parse_basis(request.basis) is StatementBasis.VALUE
        if transfer_id and (is_by_value or len(transfer_id) != ID_BYTES):
            message = (
                f"after_transfer works only in a statement by booking time, and must be a transfer id of {ID_BYTES} "
                f"bytes; got {len(transfer_id)} bytes"
            )
            raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="after_transfer"))
        if is_by_value or request.with_reserved or snapshot_ns not in (0, request.time):
            return None
        return _BalanceQuery(account, min(request.time, TIME_MAX - 1), transfer_id or NO_ID)

    async def _read_together(
        self, queries: list[_BalanceQuery], accounts: FinalAccounts, consistency: Consistency, deadline_s: float
    ) -> dict[int, bytes]:
        points = BalancePoints(accounts.ids, accounts.times_ns, ids_to_words([query.transfer_id for query in queries]))
        result = await compute_short_totals(self._statements, points, accounts.known)
        progress = ViewsProgress(accounts.log_index, accounts.known.end_position, accounts.now_ns)
        read_at, has_entry = (
            self._statements.build_read_point(progress, consistency),
            result.has_entry & ~accounts.is_bucket,
        )
        labels = list(zip(has_entry.tolist(), accounts.ledgers.tolist(), accounts.is_bucket.tolist(), strict=True))
        endings = {
            label: GetBalanceAtResponse(
                read_at=read_at, has_entry=label[0], ledger=label[1], is_split=label[2]
            ).SerializeToString()
            for label in set(labels)
        }
        balances = _encode_balances(result.totals)
        return {item: balances[item] + endings[labels[item]] for item in result.is_computed.nonzero()[0].tolist()}

    async def _read_alone(
        self, request: GetBalanceAtRequest, deadline_s: float, snapshot_ns: int
    ) -> GetBalanceAtResponse:
        response = await self._statements.balance_at(request, deadline_s, snapshot_ns)
        if request.after_transfer and not (response.is_split or request.consistency.HasField("stale")):
            ids = ids_to_words([request.account, request.after_transfer])
            points = BalancePoints(ids[:1], np.array([min(request.time, response.read_at.as_of)], np.uint64), ids[1:])
            result = await read_past_balances(self._replica, self._statements, points, deadline_s, may_wait=True)
            response.has_entry = bool(result.states[0] == PointState.FOUND and result.has_entry[0])
            if response.has_entry:
                response.MergeFromString(_encode_balances(result.totals)[0])
        return response


def _encode_balances(totals: Words) -> list[bytes]:
    """Return a serialized GetBalanceAtResponse with only a balance for each row of `totals`, shape (n, 4)."""
    return [
        _BALANCE.pack(
            b"\x0a\x3c\x0a\x12\x09", words[0], b"\x11", words[1],
            b"\x12\x12\x09", words[2], b"\x11", words[3],
            b"\x1a\x12\x09", words[4], b"\x11", words[5],
        )
        for words in np.hstack((totals, subtract_amounts(totals[:, 2:], totals[:, :2]))).tolist()
    ]  # fmt: skip


class _StatementQuery(NamedTuple):
    account: bytes
    until_ns: int
    start: tuple[int, int]
    """The booking time and the journal position from which the page has entries."""
    limit: int
    cursor: StatementCursor | None
    token_arguments: tuple[object, ...]


class StatementBatchReader(ViewBatchReader[ListEntriesRequest, _StatementQuery]):
    """Reads short statement pages of many requests together."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        super().__init__(replica, statements, ListEntriesRequest)

    def _parse(self, request: ListEntriesRequest, snapshot_ns: int) -> _StatementQuery | None:
        account, basis = require_account_id(request.account), parse_basis(request.basis)
        arguments = statement_token_arguments(request, basis)
        cursor, limit = parse_statement_cursor(request.page_token, arguments), resolve_page_size(request.page_size)
        if request.packed or request.newest_first or basis is StatementBasis.VALUE or (cursor and limit >= DEPTH_MAX):
            return None
        start = (cursor.time_ns, min(cursor.position + 1, TIME_MAX)) if cursor else (request.from_time, 0)
        return _StatementQuery(account, (request.to_time or TIME_MAX) - 1, start, limit, cursor, arguments)

    async def _read_together(
        self, queries: list[_StatementQuery], accounts: FinalAccounts, consistency: Consistency, deadline_s: float
    ) -> dict[int, bytes]:
        openings, remaining = await self._read_opening_totals(queries, accounts)
        responses = dict[int, bytes]()
        for depth_max in (FIRST_DEPTH_MAX, DEPTH_MAX):
            for items, depth, _ in plan_jobs(
                (item, min(queries[item].limit + 1, depth_max), None) for item in remaining
            ):
                job = [queries[item] for item in items], accounts.select(np.array(items)), openings[items], depth
                pages = await self._read_pages(*job, consistency, deadline_s)
                responses |= {items[index]: page for index, page in pages.items()}
            remaining = [item for item in remaining if item not in responses and queries[item].limit >= depth_max]
        return responses

    async def _read_opening_totals(
        self, queries: list[_StatementQuery], accounts: FinalAccounts
    ) -> tuple[Words, list[int]]:
        """Return the totals before each page, shape (n, 4), and the indexes of the queries whose totals are known."""
        openings, is_known = np.zeros((len(queries), 4), np.uint64), np.ones(len(queries), np.bool_)
        for item, query in enumerate(queries):
            if query.cursor:
                openings[item] = encode_side_totals(query.cursor.posted)
        if items := [item for item, query in enumerate(queries) if query.start[0] and not query.cursor]:
            times_ns, selected = [queries[item].start[0] - 1 for item in items], accounts.select(np.array(items))
            points = BalancePoints(selected.ids, np.array(times_ns, np.uint64), np.zeros_like(selected.ids))
            openings[items], _, is_known[items] = await compute_short_totals(self._statements, points, selected.known)
        return openings, is_known.nonzero()[0].tolist()

    async def _read_pages(
        self,
        queries: list[_StatementQuery],
        accounts: FinalAccounts,
        openings: Words,
        depth: int,
        consistency: Consistency,
        deadline_s: float,
    ) -> dict[int, bytes]:
        bounds = np.array([(*query.start, 0, 0) for query in queries], np.uint64)
        bounds[:, 2] = accounts.times_ns + 1
        ranges = AccountRanges(accounts.ids, accounts.known.rows, bounds)
        found = await self._statements.run_short(
            partial(Views.read_account_rows, ranges=ranges, depth=depth, source=RowSource.MOVEMENTS)
        )
        if found is None or found.covered.log_index < accounts.log_index:  # The views may have been reopened.
            return {}
        # The original from which an entry inherits its reference may be in cold storage.
        if self._replica.machine.store.journal.hot_start.position and is_dependent(found.rows).any():
            return {}
        pages, lines = found.cut_pages([query.limit for query in queries])
        is_debit, posted = lines.mask_debits(accounts.ids), np.empty((len(lines.rows), 4), np.uint64)
        for item, (page, _) in pages.items():
            fill_running_totals(openings[item], lines.rows[page], is_debit[page], posted[page])
        all_lines = StatementPage(lines.rows, lines.positions, is_debit, posted, None, lines.covered)
        encoded = encode_entries(all_lines, self._replica.machine.ledger_state.group_at)
        await self._statements.fill_in_references(encoded, all_lines, deadline_s)
        read_at, responses = self._statements.build_read_point(lines.covered, consistency), {}
        for item, (page, has_more) in pages.items():
            response = ListEntriesResponse(
                entries=encoded.entries[page], read_at=read_at, is_split=accounts.is_bucket.item(item)
            )
            if has_more:
                last_key = lines.rows.item(page.stop - 1, TIMESTAMP), lines.positions.item(page.stop - 1)
                cursor = StatementCursor(*last_key, lines.covered.position, decode_side_totals(posted[page.stop - 1]))
                response.next_page_token = make_token(queries[item].token_arguments, (cursor.pack(),))
            responses[item] = response.SerializeToString()
        return responses

    async def _read_alone(
        self, request: ListEntriesRequest, deadline_s: float, snapshot_ns: int
    ) -> ListEntriesResponse:
        if request.packed and not request.newest_first and parse_basis(request.basis) is StatementBasis.BOOKED:
            response = await list_packed(self._replica, self._statements, request, deadline_s)
        else:
            response = await self._statements.list_entries(request, deadline_s)
        _, response.is_split = read_account_labels(self._replica.machine.ledger_state, request.account)
        return response
