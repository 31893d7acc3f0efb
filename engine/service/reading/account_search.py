"""ListAccounts: finds the ids of the matching accounts, and then reads the accounts as GetAccounts does.

A search by reference uses the read models, and a search by name or by metadata uses its own index. Any other search
scans the account table, which only grows. Accounts outside `visible_ledgers` or `owners` are dropped before a page is
cut, because the page's length and its token would otherwise reveal them.

A filter by status or balance is applied to the accounts that were read. A scan also applies it in advance
(`engine.service.reading.state_scan`), so that a few matches among a million accounts fit on one page.
"""

import asyncio
import contextlib
import time
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.metadata import NO_METADATA, AccountMetadata, normalize_account_name
from engine.core.accounts.name_pattern import NamePattern
from engine.core.bounds import ID_BYTES
from engine.core.formats.records import (
    CREATION_POSITION,
    FLAGS_WORD,
    ID,
    LAST_WORD,
    LEDGER,
    LEDGER_WORD,
    REFERENCE,
    Kind,
    Words,
    extract_codes,
    extract_kinds,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.messages.message_codec import ids_to_words
from engine.messages.texts import parse_metadata_filter, resolve_search_reference
from engine.reading.page_tokens import (
    invalid_token_error,
    make_token,
    read_token,
    resolve_page_size,
    token_arguments,
)
from engine.reading.read_checks import find_owners_fault, select_accounts_with_pairs
from engine.reading.state_filter import StateFilter, is_split, parse_state_filter
from engine.rpc.faults import CallFailed, deadline_passed
from engine.rpc.read_batches.queue import Read
from engine.service.reading import state_scan
from engine.service.reading.accounts import BATCH_IDS_MAX, get_accounts
from engine.service.reading.atomic_reads import CURRENT_STATE, relax_after_barrier
from engine.service.reading.batches import get_snapshot_ns, parse_batches, serve_together
from engine.service.reading.search import (
    codes_fault,
    is_in_ledgers,
    optional_id_fault,
    parse_integer_cursor,
    to_monotonic,
)
from engine.service.reading.snapshot_reads import accounts_at, advance_log_time
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.storage.cold.cold_blocks import limit_fetching
from engine.storage.sums.account_copy import get_account_rows
from engine.storage.views.queries.query_types import TIME_MAX
from engine.storage.views.queries.transfer_search import (
    field_matches_any,
)
from engine.storage.views.views import Views
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
)
from postingengine.v1.posting_service_pb2 import GetAccountsRequest

_SEARCH_LATE: Final = deadline_passed("the search did not finish before the deadline; narrow it, or allow more time")
SCAN_ROWS_MAX: Final = 1 << 20
"""Maximum rows of the account table that are scanned for one page."""
OWNER_SCAN_ROWS_MAX: Final = 1 << 16
"""Replaces `SCAN_ROWS_MAX` in a search by owner, which reads the owner of each row from the store."""
SCAN_CHUNK_ROWS: Final = 1 << 14
INDEX_KEY_BYTES_MAX: Final = 480
"""The longest key in a page token. With the index's own prefix or suffix, it stays within LMDB's limit of 511 bytes."""


class _AccountMatches(NamedTuple):
    """One page of an account search: the journal positions at which the matching accounts were created.

    If there may be more matches, it also holds the journal position or account table index to resume after.
    """

    positions: npt.NDArray[np.uint64]
    resume_after: int | None


class _NameCursor(NamedTuple):
    """The state in the page token of a search by name or by metadata."""

    key: bytes = b""
    """The key of the index at which the search continues; empty on the first page."""
    log_index: int | None = None
    """The log index at which the search began, so that every page sorts accounts by the names that they had then.

    None on the first page.
    """


_IdPage = tuple[list[bytes], int | _NameCursor | None]
"""The ids on one page, and the cursor of the next page."""


class _AccountSearch(NamedTuple):
    request: ListAccountsRequest
    token_arguments: tuple[object, ...]
    reference_forms: tuple[bytes, ...]
    cursor: int | _NameCursor
    snapshot_ns: int
    """If set, the page covers all accounts that existed at that time, with their balances at that time."""
    state_filter: StateFilter | None
    candidates: _AccountMatches | None = None
    """The result of the scan, if it has already run on the apply thread."""


class AccountSearchReader:
    """Serves batches of ListAccounts with one search job and one lookup. Use it only on the event loop."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        self._replica, self._statements = replica, statements
        self.handler = parse_batches(ListAccountsRequest, lambda _: None, self._serve)

    async def _serve(self, reads: list[Read], requests: list[ListAccountsRequest]) -> None:
        batch = list[tuple[Read, _AccountSearch]]()
        for read, request in zip(reads, requests, strict=True):
            try:
                search = _parse_search(request, get_snapshot_ns(read))
            except CallFailed as error:
                read.finish(error.fault)
                continue
            is_scan = not (request.reference or request.metadata or request.name) or "*" in request.name
            if is_scan or request.page_token or len(reads) == 1:
                read.continue_with(self._read_slowly(search, read.deadline_s))
            else:
                batch.append((read, search))
        if batch:
            await serve_together(batch, self._read, self._read_slowly)

    async def _read_slowly(self, search: _AccountSearch, deadline_s: float) -> bytes:
        request = search.request
        if search.state_filter is not None and isinstance(search.cursor, int) and not request.reference:
            candidates = await self._scan_by_state(request, search.state_filter, search.cursor, deadline_s)
            search = search._replace(candidates=candidates)
        return (await self._read([search], deadline_s))[0]

    async def _scan_by_state(
        self, request: ListAccountsRequest, wanted: StateFilter, after: int, deadline_s: float
    ) -> _AccountMatches:
        """Scan the account table from the row that follows `after`, in short jobs. Raises `CallFailed`."""
        replica, consistency, limit = self._replica, request.consistency, request.page_size

        def scan(first: int) -> tuple[Words, bool]:
            """Return the row and the creation position of each candidate, and whether the table ends in this part."""
            ledger_state = replica.machine.ledger_state
            part = slice(first, min(first + state_scan.ROWS_PER_JOB, max(first, ledger_state.account_count)))
            (items,) = state_scan.match_states(ledger_state, part, wanted).nonzero()
            rows = ledger_state.account_rows()[first + items]
            is_match = (rows[:, ID] != ALL_ONES) & _match_table_rows(rows, request)
            columns = (first + items[is_match]).astype(np.uint64), rows[is_match, CREATION_POSITION]
            return np.column_stack(columns), part.stop >= ledger_state.account_count

        matches, first, is_last = np.empty((0, 2), np.uint64), after + 1, False
        while len(matches) <= limit and not is_last and first <= after + _choose_scan_rows_max(request):
            part_matches, is_last = await replica.read(consistency, deadline_s, partial(scan, first))
            if request.owners:
                rows = replica.machine.ledger_state.tables.accounts[part_matches[:, 0]]
                part_matches = part_matches[await asyncio.to_thread(_match_owners, replica, rows, request)]
            matches, first = np.concatenate((matches, part_matches)), first + state_scan.ROWS_PER_JOB
            consistency = relax_after_barrier(consistency)
        if len(matches) > limit:
            return _AccountMatches(matches[:limit, 1].copy(), int(matches[limit - 1, 0]))
        return _AccountMatches(matches[:, 1].copy(), None if is_last else first - 1)

    async def _read(self, searches: list[_AccountSearch], deadline_s: float) -> dict[int, bytes]:
        """Return the responses of the first searches by index, and always the first one. Raises `CallFailed`."""
        replica, consistency, snapshot_ns = self._replica, searches[0].request.consistency, searches[0].snapshot_ns
        await advance_log_time(replica, snapshot_ns, deadline_s)
        follow_up, needs_save = relax_after_barrier(consistency), False
        if follow_up is CURRENT_STATE and any(isinstance(search.cursor, _NameCursor) for search in searches):
            needs_save = await replica.read(consistency, deadline_s, self._has_unsaved_changes, is_short=True)
            consistency = follow_up
        job = partial(self._find_pages, searches, to_monotonic(deadline_s))
        pages = await self._statements.read_views(TIME_MAX - 1, consistency, deadline_s, job, needs_save=needs_save)
        accounts, responses = dict[bytes, AccountAnswer](), dict[int, bytes]()
        if ids := list(dict.fromkeys(account for page_ids, _ in pages for account in page_ids)):
            lookup = GetAccountsRequest(ids=ids, consistency=follow_up)
            result = await (
                accounts_at(replica, lookup, snapshot_ns, deadline_s)
                if snapshot_ns
                else get_accounts(replica, lookup, deadline_s)
            )
            accounts = dict(zip(ids, result.accounts, strict=True))
        for item, (page_ids, cursor) in enumerate(pages):
            # An update may have changed an account's metadata since the index was read.
            listed = select_accounts_with_pairs(map(accounts.__getitem__, page_ids), searches[item].request.metadata)
            if searches[item].request.name:
                listed = [account for account in listed if not account.state.redacted]
            is_filtered = False
            if (state_filter := searches[item].state_filter) is not None:
                has_all_buckets = replica.settings().only_group == replica.identity.group
                listed = state_filter.select(listed, keeps_buckets=not has_all_buckets)
                is_filtered = has_all_buckets or not any(map(is_split, listed))
            response = ListAccountsResponse(accounts=listed, is_filtered_by_state=is_filtered)
            if cursor is not None:
                state = (cursor,) if isinstance(cursor, int) else (*cursor,)
                response.next_page_token = make_token(searches[item].token_arguments, state)
            responses[item] = response.SerializeToString()
        return responses

    def _has_unsaved_changes(self) -> bool:
        """Return whether the indexes of names and metadata, which only a save updates, are missing a change."""
        store = self._replica.machine.store.account_metadata
        return store.has_unsaved or store.texts.has_unsaved

    def _find_pages(self, searches: list[_AccountSearch], until_s: float, views: Views, _: int) -> list[_IdPage]:
        """Return the pages of as many searches as one lookup can hold. Runs on a reader thread."""
        pages, id_count = list[_IdPage](), 0
        with limit_fetching({}) if len(searches) > 1 else contextlib.nullcontext():
            for search in searches:
                page: _IdPage = (
                    _find_in_index(self._replica, search.request, search.cursor, until_s)
                    if isinstance(search.cursor, _NameCursor)
                    else _find_accounts(self._replica, search, search.cursor, until_s, views)
                )
                id_count += len(page[0])
                if pages and id_count > BATCH_IDS_MAX:
                    break
                pages.append(page)
        return pages


def _parse_search(request: ListAccountsRequest, snapshot_ns: int) -> _AccountSearch:
    """Validate a request, and normalize it in place. Raises `CallFailed`."""
    reference_forms = resolve_search_reference(request)
    fault = optional_id_fault(request.reference, "reference") or codes_fault(list(request.codes))
    fault = fault or find_owners_fault(request.owners)
    if fault is not None:
        raise CallFailed(fault)
    arguments = token_arguments(request)
    request.name = normalize_account_name(request.name)
    state = read_token(request.page_token, arguments) if request.page_token else []
    parse_metadata_filter(request.metadata)
    request.page_size, state_filter = resolve_page_size(request.page_size), parse_state_filter(request)
    if (request.name or request.metadata) and not request.reference:
        return _AccountSearch(request, arguments, (), _name_cursor(state), snapshot_ns, state_filter)
    (cursor,) = parse_integer_cursor(state, 1) if state else (-1,)
    return _AccountSearch(request, arguments, reference_forms, cursor, snapshot_ns, state_filter)


def _find_accounts(
    replica: Replica, search: _AccountSearch, after: int, until_s: float, views: Views
) -> tuple[list[bytes], int | None]:
    """Return one page of account ids from a search by reference or a scan of the account table, and the cursor to
    resume after.

    Runs on a reader thread.
    """
    request, forms = search.request, search.reference_forms
    if search.candidates is not None:
        matches = search.candidates
    elif request.reference:
        matches = _find_by_reference(replica, views, request, forms, after, until_s)
    else:
        # Read the journal's end before the scan, so that accounts created from now on lie after it.
        end = replica.machine.store.journal.recent.end
        matches = _scan_account_table(replica, request, after, request.page_size, end)
    rows = replica.machine.store.rows_at(matches.positions)
    rows = np.ascontiguousarray(rows[_match_creation_rows(rows, request, forms)][:, ID : ID + 2])
    packed_ids = rows[_are_at_home(replica.machine.ledger_state, rows)].tobytes()
    ids = [packed_ids[offset : offset + ID_BYTES] for offset in range(0, len(packed_ids), ID_BYTES)]
    return _filter_by_metadata(replica, ids, request), matches.resume_after


def _find_by_reference(
    replica: Replica, views: Views, request: ListAccountsRequest, forms: tuple[bytes, ...], after: int, until_s: float
) -> _AccountMatches:
    """Return one page of the visible accounts that the index lists under the request's reference."""
    limit, positions = request.page_size, np.empty(0, np.uint64)
    count = limit + 1
    while True:
        candidates, cursor, _ = views.find_accounts((request.reference, *forms), after, count)
        if request.visible_ledgers:
            ledgers = replica.machine.store.rows_at(candidates)[:, LEDGER] & LOW_32_MASK
            candidates = candidates[np.isin(ledgers, list(request.visible_ledgers))]
        if request.owners:
            candidates = candidates[_match_owners(replica, replica.machine.store.rows_at(candidates), request)]
        positions = np.concatenate((positions, candidates))
        if len(positions) > limit:
            return _AccountMatches(positions[:limit], int(positions[limit - 1]))
        if cursor is None:
            return _AccountMatches(positions, None)
        if time.monotonic() >= until_s:
            raise CallFailed(_SEARCH_LATE)
        after, count = cursor, min(4 * count, SCAN_CHUNK_ROWS)


def _find_in_index(
    replica: Replica, request: ListAccountsRequest, cursor: _NameCursor, until_s: float
) -> tuple[list[bytes], _NameCursor | None]:
    """Return one page of account ids from a search by name or by metadata, and the next cursor.

    A search by name returns an account if its name matched when the search began and still matches now. Runs on a
    reader thread.
    """
    ledger_state, metadata_store = replica.machine.ledger_state, replica.machine.store.account_metadata
    limit, visible_ledgers, owners = request.page_size, frozenset(request.visible_ledgers), frozenset(request.owners)

    def is_visible(account: bytes) -> bool:
        if time.monotonic() >= until_s:  # Only the deadline limits the number of skipped accounts.
            raise CallFailed(_SEARCH_LATE)
        if owners and metadata_store.read_sealed([account]).get(account, NO_METADATA).owner not in owners:
            return False
        return not visible_ledgers or is_in_ledgers(ledger_state, account, visible_ledgers)

    # Every acknowledged update has been saved, unless the read is stale.
    log_index = replica.machine.synced_log_index if cursor.log_index is None else cursor.log_index
    if request.name:
        ids, next_key = metadata_store.find(
            NamePattern(request.name), cursor=cursor.key, count=limit, log_index=log_index, is_visible=is_visible
        )
    else:
        pairs = parse_metadata_filter(request.metadata)
        ids, next_key = metadata_store.texts.find(pairs, cursor=cursor.key, count=limit, is_visible=is_visible)
    id_words = ids_to_words(ids)
    row_indexes = ledger_state.locate_accounts(id_words)
    is_match = (row_indexes >= 0) & _are_at_home(
        ledger_state, id_words
    )  # This also drops accounts whose creation was refused.
    is_match &= _match_table_rows(ledger_state.account_rows()[row_indexes], request)
    matches = [ids[match_index] for match_index in np.flatnonzero(is_match).tolist()]
    next_cursor = _NameCursor(next_key, log_index) if next_key else None
    return _filter_by_metadata(replica, matches, request), next_cursor


def _are_at_home(ledger_state: LedgerState, ids: Words) -> npt.NDArray[np.bool_]:
    """Return a mask of the account ids that hash to this group, which makes it their home group.

    After resharding, the journal also holds the creation of accounts that another group owns. This group may still have
    buckets of those accounts.
    """
    return np.ones(len(ids), np.bool_) if ledger_state.reshard_view is None else ledger_state.mask_home_accounts(ids)


def _filter_by_metadata(replica: Replica, accounts: list[bytes], request: ListAccountsRequest) -> list[bytes]:
    """Return the accounts that pass the request's filters by name and for system-owned accounts (`with_kept`)."""
    metadata, pattern = replica.machine.store.account_metadata.read(accounts), NamePattern(request.name)

    def passes(account_metadata: AccountMetadata) -> bool:
        is_visible = not account_metadata.kept_by or request.with_kept or bool(request.reference)
        return is_visible and (not request.name or pattern.matches(account_metadata.name))

    return [account for account in accounts if passes(metadata.get(account, NO_METADATA))]


def _name_cursor(state: list[object]) -> _NameCursor:
    """Return the cursor of an account search by name from a decoded page token.

    Raises `CallFailed` if the token is malformed.
    """
    match state:
        case []:
            return _NameCursor()
        case [bytes(key), int(log_index)] if len(key) <= INDEX_KEY_BYTES_MAX:
            return _NameCursor(key, log_index)
    raise invalid_token_error()


def _scan_account_table(
    replica: Replica, request: ListAccountsRequest, after: int, limit: int, end_position: int
) -> _AccountMatches:
    """Scan the account table from the row that follows `after`. This is safe off the apply thread, because a row's
    ledger and code never change.

    Accounts created at or after `end_position`, the journal's end, are skipped, because their rows may not be in the
    journal yet.
    """
    accounts = get_account_rows(replica.machine.ledger_state)
    count = len(accounts)
    matches, end = np.empty(0, np.int64), min(count, after + 1 + _choose_scan_rows_max(request))
    for start in range(after + 1, end, SCAN_CHUNK_ROWS):
        rows = accounts[start : min(start + SCAN_CHUNK_ROWS, end)]
        is_match = (rows[:, ID] != ALL_ONES) & (
            rows[:, CREATION_POSITION] < np.uint64(end_position)
        )  # Skip system accounts.
        items = np.flatnonzero(is_match & _match_table_rows(rows, request))
        if request.owners:
            items = items[_match_owners(replica, rows[items], request)]
        matches = np.concatenate((matches, start + items))
        if len(matches) > limit:
            return _AccountMatches(accounts[matches[:limit], CREATION_POSITION], int(matches[limit - 1]))
    return _AccountMatches(accounts[matches, CREATION_POSITION], end - 1 if end < count else None)


def _choose_scan_rows_max(request: ListAccountsRequest) -> int:
    return OWNER_SCAN_ROWS_MAX if request.owners else SCAN_ROWS_MAX


def _match_owners(replica: Replica, rows: Words, request: ListAccountsRequest) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows of accounts or of their creations, shape (n, 16), that pass the filter by owner."""
    return replica.machine.store.account_metadata.match_owners(rows[:, ID : ID + 2], frozenset(request.owners))


def _match_table_rows(rows: Words, request: ListAccountsRequest) -> npt.NDArray[np.bool_]:
    """Return a mask of the account table's rows, shape (n, 16), that pass the filters by ledger and code."""
    is_match = np.ones(len(rows), np.bool_)
    if request.ledger:
        is_match &= rows[:, LEDGER_WORD] & LOW_32_MASK == request.ledger
    if request.visible_ledgers:
        is_match &= np.isin(rows[:, LEDGER_WORD] & LOW_32_MASK, list(request.visible_ledgers))
    if request.codes:
        is_match &= np.isin(rows[:, FLAGS_WORD] & LOW_16_MASK, list(request.codes))
    return is_match


def _match_creation_rows(rows: Words, request: ListAccountsRequest, forms: tuple[bytes, ...]) -> npt.NDArray[np.bool_]:
    """Return a mask of the journal rows that create an account matching the request.

    Buckets of split accounts never match, because other row kinds create them.
    """
    is_match: npt.NDArray[np.bool_] = extract_kinds(rows[:, LAST_WORD]) == Kind.CREATE_ACCOUNT
    if request.ledger:
        is_match &= rows[:, LEDGER] & LOW_32_MASK == request.ledger
    if request.codes:
        is_match &= np.isin(extract_codes(rows[:, LAST_WORD]), list(request.codes))
    if request.reference:
        is_match &= field_matches_any(rows, REFERENCE, (request.reference, *forms))
    return is_match
