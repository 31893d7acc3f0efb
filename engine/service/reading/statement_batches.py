"""Serves ListEntries (`view_batches`): pages of accounts' statements, with running balances."""

from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import LAST_WORD, LEDGER, REFERENCE, Words
from engine.core.formats.texts import ResolvedReference, list_text_keys, may_have_texts
from engine.core.formats.words import LOW_32_MASK
from engine.reading.page_tokens import (
    invalid_token_error,
    make_token,
    read_token,
    resolve_page_size,
    statement_token_arguments,
)
from engine.rpc.wire.entries import encode_entries
from engine.service.reading.atomic_reads import fill_in_texts, read_texts_by_key
from engine.service.reading.finality import Attempt, FinalAccounts
from engine.service.reading.inherited_references import fill_in_inherited_references
from engine.service.reading.past_balances import compute_short_totals
from engine.service.reading.payment_ids import read_payment_ids
from engine.service.reading.statements import StatementReader, parse_basis, require_account_id, require_found
from engine.service.reading.view_batches import HistoryQuery, ViewBatchReader, plan_jobs
from engine.service.replica import Replica
from engine.storage.views.queries.account_pages import DEPTH_MAX, FIRST_DEPTH_MAX, AccountRanges, RowSource
from engine.storage.views.queries.dependents import is_dependent
from engine.storage.views.queries.past_totals import BalancePoints
from engine.storage.views.queries.query_types import (
    TIME_MAX,
    StatementBasis,
    StatementCursor,
    StatementPage,
    decode_side_totals,
    encode_side_totals,
)
from engine.storage.views.queries.statements import fill_page_totals
from engine.storage.views.views import Views
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse
from postingengine.v1.transfer_pb2 import PackedText

_Pages: TypeAlias = dict[int, tuple[slice, StatementCursor | None]]
"""The lines and the next cursor of each query that has a page, by index."""
_DEPTH_STEPS: Final = ((1, FIRST_DEPTH_MAX), (1, DEPTH_MAX), (4, DEPTH_MAX))
"""The multiple of a page's length and the greatest depth of each attempt. The last one makes up for conditions."""
_CODE_AND_KIND_MASK: Final = np.uint64(0xFFFFFF)


class _StatementQuery(HistoryQuery, kw_only=True):
    from_ns: int
    limit: int
    cursor: StatementCursor | None
    newest_first: bool
    is_packed: bool
    with_payments: bool
    token_arguments: tuple[object, ...]

    def clip(self, final_ns: int) -> tuple[int, int, int, int]:
        """Return the range in `AccountRanges.bounds` of the entries that lie beyond the cursor."""
        if (cursor := self.cursor) is None:
            return self.from_ns, 0, final_ns + 1, 0
        if self.newest_first:
            return self.from_ns, 0, cursor.time_ns, cursor.position
        return cursor.time_ns, min(cursor.position + 1, TIME_MAX), final_ns + 1, 0


class _StatementPages(NamedTuple):
    """The lines of several queries' pages, one page after another."""

    lines: StatementPage
    pages: _Pages
    encoded: ListEntriesResponse | None
    """The lines as entries without texts, or None if the pages are packed."""


class StatementBatchReader(ViewBatchReader[ListEntriesRequest, _StatementQuery]):
    """Reads statement pages by booking time or by value date, in either direction."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        super().__init__(replica, statements, ListEntriesRequest)

    def _parse(self, request: ListEntriesRequest, snapshot_ns: int) -> _StatementQuery:
        account, basis = require_account_id(request.account), parse_basis(request.basis)
        arguments, is_by_value = statement_token_arguments(request, basis), basis is StatementBasis.VALUE
        cursor, limit = _parse_cursor(request.page_token, arguments), resolve_page_size(request.page_size)
        return _StatementQuery(
            account,
            (request.to_time or TIME_MAX) - 1,
            is_by_value,
            is_slow=is_by_value or (cursor is not None and limit >= DEPTH_MAX),
            from_ns=request.from_time,
            limit=limit,
            cursor=cursor,
            newest_first=request.newest_first,
            is_packed=request.packed and not (request.newest_first or is_by_value),
            with_payments=request.with_payments,
            token_arguments=arguments,
        )

    async def _read(
        self, queries: list[_StatementQuery], accounts: FinalAccounts, attempt: Attempt
    ) -> dict[int, bytes]:
        if attempt.is_slow:
            find = partial(self._find_slow_page, queries[0], accounts.times_ns.item(0))
            page = await self._statements.run_on_thread(find, accounts, attempt)
            return await self._build_responses(queries, accounts, page, attempt)
        totals, remaining = await self._read_starting_totals(queries, accounts)
        responses, kinds = {}, [(query.newest_first, query.is_packed, query.with_payments) for query in queries]
        depths = dict.fromkeys(remaining, 0)
        for factor, depth_max in _DEPTH_STEPS:
            wanted_depths = {item: min(factor * (queries[item].limit + 1), depth_max) for item in remaining}
            deeper = {item: depth for item, depth in wanted_depths.items() if depth > depths[item]}
            for items, depth, _ in plan_jobs((item, depth, kinds[item]) for item, depth in deeper.items()):
                job = [queries[item] for item in items], accounts.select(items)
                if found := await self._statements.run_short(partial(self._find_pages, *job, totals[items], depth)):
                    for index, response in (await self._build_responses(*job, found, attempt)).items():
                        responses[items[index]] = response
            if not (remaining := [item for item in remaining if item not in responses]):
                break
            depths |= deeper
        return responses

    async def _build_responses(
        self, queries: list[_StatementQuery], accounts: FinalAccounts, found: _StatementPages, attempt: Attempt
    ) -> dict[int, bytes]:
        replica, (lines, pages, encoded), responses = self._replica, found, {}
        if encoded is not None:
            (with_texts,) = may_have_texts(lines.rows[:, REFERENCE : REFERENCE + 2]).nonzero()
            await fill_in_texts(replica, [encoded.entries[line] for line in with_texts.tolist()], attempt.deadline_s)
            await fill_in_inherited_references(replica, encoded, lines.rows, lines.positions, attempt.deadline_s)
            if queries[0].with_payments:
                ids = await read_payment_ids(replica, lines.rows, lines.positions, attempt.deadline_s)
                for entry, (request_id, payment_id) in zip(encoded.entries[:], ids, strict=True):
                    entry.request_id, entry.payment_id = request_id, payment_id
        read_at = self._statements.build_read_point(lines.covered, attempt.consistency)
        is_split = accounts.mask_split().tolist()
        for item, (page, cursor) in pages.items():
            if encoded is None:
                response = await _pack_entries(replica, lines.rows[page], attempt.deadline_s)
            else:
                response = encoded if len(pages) == 1 else ListEntriesResponse(entries=encoded.entries[page])
            response.read_at.CopyFrom(read_at)
            response.is_split, response.is_newest_first = is_split[item], queries[item].newest_first
            if cursor is not None:
                response.next_page_token = make_token(queries[item].token_arguments, (cursor.pack(),))
            responses[item] = response.SerializeToString()
        return responses

    async def _read_starting_totals(
        self, queries: list[_StatementQuery], accounts: FinalAccounts
    ) -> tuple[Words, list[int]]:
        """Return the totals at which each page starts, shape (n, 4), and the indexes of those that are known."""
        totals, is_known, times_ns = np.zeros((len(queries), 4), np.uint64), np.ones(len(queries), np.bool_), {}
        for item, query in enumerate(queries):
            if query.cursor:
                totals[item] = encode_side_totals(query.cursor.posted)
            elif query.newest_first or query.from_ns:
                times_ns[item] = accounts.times_ns.item(item) if query.newest_first else query.from_ns - 1
        if items := [*times_ns]:
            selected = accounts.select(items)
            points = BalancePoints(selected.ids, np.array([*times_ns.values()], np.uint64), np.zeros_like(selected.ids))
            totals[items], _, is_known[items] = await compute_short_totals(self._statements, points, selected.known)
        return totals, is_known.nonzero()[0].tolist()

    def _find_pages(
        self, queries: list[_StatementQuery], accounts: FinalAccounts, totals: Words, depth: int, views: Views
    ) -> _StatementPages | None:
        """Find the pages that lie within the first `depth` entries of their ranges, given their starting `totals`."""
        newest_first = queries[0].newest_first
        ends = [TIME_MAX] * len(queries)
        if newest_first:  # A stale read can find rows that the closing totals of the first page do not include.
            ends = [query.cursor.end_position if query.cursor else accounts.applied.position for query in queries]
        bounds = [
            (*query.clip(final_ns), query.limit, end)
            for query, final_ns, end in zip(queries, accounts.times_ns.tolist(), ends, strict=True)
        ]
        ranges = AccountRanges(accounts.ids, accounts.rows, np.array(bounds, np.uint64))
        lines = views.read_account_pages(ranges, depth, RowSource.MOVEMENTS, newest_first=newest_first)
        if lines.covered.log_index < accounts.applied.log_index:  # The views were reopened after they had caught up.
            return None
        # The original from which an entry inherits its reference may be in cold storage.
        if self._replica.machine.store.journal.hot_start.position and is_dependent(lines.rows).any():
            return None
        if not newest_first:
            ends = [lines.covered.position] * len(queries)
        is_debit, posted, pages = lines.mask_debits(accounts.ids), np.empty((len(lines.rows), 4), np.uint64), {}
        for item, (page, key) in lines.pages.items():
            fill_page_totals(totals[item], lines.rows[page], is_debit[page], posted[page], newest_first=newest_first)
            pages[item] = page, StatementCursor(*key, ends[item], decode_side_totals(totals[item])) if key else None
        all_lines = StatementPage(lines.rows, lines.positions, is_debit, posted, None, lines.covered)
        return self._encode(queries[0], all_lines, pages)

    def _find_slow_page(self, query: _StatementQuery, final_ns: int, views: Views) -> _StatementPages:
        basis = StatementBasis.VALUE if query.is_by_value else StatementBasis.BOOKED
        to_ns = (query.until_ns if query.is_by_value else final_ns) + 1
        page = views.list_entries(
            query.account, basis, query.from_ns, to_ns, query.limit, query.cursor, newest_first=query.newest_first
        )
        lines = require_found(page, query.account)
        return self._encode(query, lines, {0: (slice(None), lines.next_cursor)})

    def _encode(self, query: _StatementQuery, lines: StatementPage, pages: _Pages) -> _StatementPages:
        group_at = self._replica.machine.ledger_state.group_at
        lines = lines._replace(rows=self._replica.machine.store.texts.hide_redacted(lines.rows))
        if query.is_packed:
            return _StatementPages(lines, pages, None)
        entries = encode_entries(lines.rows, lines.positions, lines.debited, lines.posted, group_at)
        return _StatementPages(lines, pages, entries)


def _parse_cursor(token: str, arguments: tuple[object, ...]) -> StatementCursor | None:
    """Return the statement cursor in a page token, or None for the first page. Raises `CallFailed`."""
    if not token:
        return None
    match read_token(token, arguments):
        case [bytes(packed), *_]:
            with suppress(ValueError, IndexError):
                return StatementCursor.unpack(packed)
    raise invalid_token_error()


async def _pack_entries(replica: Replica, rows: Words, deadline_s: float) -> ListEntriesResponse:
    """Return a response with a page's journal rows, shape (n, 16), and their texts. Raises `CallFailed`."""
    keys = list_text_keys(rows)
    texts_by_key = await read_texts_by_key(replica, keys, deadline_s)
    return ListEntriesResponse(
        packed=_mask_internal_fields(rows).tobytes(),
        texts=[_build_packed_text(key, texts_by_key[key]) for key in keys if key in texts_by_key],
    )


def _mask_internal_fields(rows: Words) -> Words:
    """Return a copy of journal rows, shape (n, 16), in which every field that a statement entry does not show
    is zero.
    """
    entries = rows.copy()
    entries[:, LEDGER] &= LOW_32_MASK
    entries[:, LAST_WORD] &= _CODE_AND_KIND_MASK
    return entries


def _build_packed_text(key: bytes, texts: ResolvedReference) -> PackedText:
    raw_reference = b"" if texts.reference_text or texts.reference == NO_ID else texts.reference
    return PackedText(
        key=key,
        reference=raw_reference,
        reference_text=texts.reference_text,
        description=texts.description,
        metadata=dict(texts.metadata),
    )
