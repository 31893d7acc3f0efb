"""ListTransfers and ListAccounts: find matching ids in the read models, then read each item as a lookup by id would.

A request with `visible_ledgers` is served as if the other ledgers did not exist. Their items are dropped before a page
is cut, because a page's length and its token would otherwise reveal them.
"""

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial
from itertools import compress
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.account_metadata import FIRST_VERSION, AccountMetadata, normalize_account_name
from engine.core.formats.records import (
    ID,
    LAST_WORD,
    LEDGER,
    REFERENCE,
    TIMESTAMP,
    Kind,
    Words,
    extract_codes,
    extract_kinds,
)
from engine.core.kernel.accounts import LEDGER_WORD
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.core.name_pattern import NamePattern
from engine.rpc.faults import CallFailed, Fault, Reason, deadline_passed, invalid, unavailable
from engine.rpc.message_codec import ID_BYTES, ids_to_words
from engine.rpc.page_tokens import invalid_token_error, make_token, read_token, resolve_page_size, token_arguments
from engine.rpc.read_checks import require_search_filter, select_accounts_with_pairs
from engine.rpc.texts import parse_metadata_filter, resolve_search_reference
from engine.service.reading.account_encoding import placed_elsewhere_fault
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX, get_accounts
from engine.service.reading.atomic_reads import CURRENT_STATE, wait_for_expiry
from engine.service.reading.final_accounts import read_account_labels
from engine.service.reading.inherited_references import find_chains_with_own_originals, read_inherited_references
from engine.service.reading.listed_transfers import select_listed_messages
from engine.service.reading.snapshot_reads import accounts_at, advance_log_time
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import encode_transfers_at
from engine.service.replica import Replica
from engine.storage.state_machine import StateMachine
from engine.storage.views.query_types import TIME_MAX
from engine.storage.views.transfer_search import (
    AMOUNT_MAX,
    TRANSFER_KINDS,
    SearchPageRequest,
    TransferSearchPage,
    TransferSearchQuery,
    field_matches_any,
)
from engine.storage.views.views import SearchIndexNotReady, Views
from postingengine.amounts import unsigned
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from postingengine.v1.statement_pb2 import EntrySide

CODES_MAX: Final = 1024
CODE_MAX: Final = 0xFFFF
_SIDES: Final = frozenset(EntrySide.values())
NO_ACCOUNT_MESSAGE: Final = "side and open_holds require an account: name one"
_SEARCH_LATE: Final = deadline_passed("the search did not finish before the deadline; narrow it, or allow more time")


async def list_transfers(
    replica: Replica, statements: StatementReader, request: ListTransfersRequest, deadline_s: float, moment_ns: int = 0
) -> ListTransfersResponse:
    """Serve one page of ListTransfers. Raises `CallFailed`.

    If the time range extends to the present, or to the router's `moment_ns`, each transfer is reported as it stood at
    that time. A transfer therefore never shows the effect of a dependent transfer that is missing from the list.
    """
    reference_forms = resolve_search_reference(request)
    criteria = parse_transfer_criteria(request)._replace(reference_forms=reference_forms, with_dependents=True)
    # Exclude this field from the page token, because other groups may be unavailable when the next page is requested.
    del request.in_place_of[:]
    arguments = token_arguments(request)
    page_range = parse_page_request(request, arguments)
    account = None if criteria.is_by_reference else criteria.account
    find_page = partial(_find_transfer_page, replica, criteria, page_range, _to_monotonic(deadline_s))
    find_awaited = find_chains_with_own_originals if criteria.is_by_reference else None
    matches, until_ns = await statements.read_views(
        account,
        criteria.to_ns - 1,
        request.consistency,
        deadline_s,
        find_page,
        find_awaited=find_awaited,
        needs_save=False,
    )
    if matches.may_miss_undecided and request.consistency.WhichOneof("level") != "stale":
        # The coordinator may have booked and acknowledged such a transfer. One wait is enough, because a transaction
        # that is prepared after `until_ns` is also booked after it.
        matches, _ = await statements.read_views(
            account,
            until_ns,
            CURRENT_STATE,
            deadline_s,
            find_page,
            find_awaited=StateMachine.find_waiting,
            needs_save=False,
        )
    point = statements.build_read_point(matches.covered, request.consistency)
    is_now = bool(moment_ns) or until_ns < criteria.to_ns - 1  # This is never true for a stale read.
    point.as_of = until_ns if is_now else point.as_of
    response = ListTransfersResponse(
        next_page_token="" if matches.next_cursor is None else make_token(arguments, matches.next_cursor),
        read_at=[point],
        is_split=None if account is None else read_account_labels(replica.machine.book, account)[1],
    )
    await _add_transfers(replica, response, matches, criteria, until_ns if is_now else TIME_MAX, deadline_s)
    return response


def parse_page_request(request: ListTransfersRequest, arguments: tuple[object, ...]) -> SearchPageRequest:
    """Return the direction, size and cursor of a page, given the request's token arguments. Raises `CallFailed`."""
    limit = resolve_page_size(request.page_size)
    if not request.page_token:
        return SearchPageRequest(request.newest_first, limit)
    time_ns, position = parse_integer_cursor(read_token(request.page_token, arguments), 2)
    return SearchPageRequest(request.newest_first, limit, (max(0, time_ns), position))


def parse_transfer_criteria(request: ListTransfersRequest) -> TransferSearchQuery:
    """Validate a ListTransfers request and return its search criteria. Raises `CallFailed` (INVALID_ARGUMENT)."""
    require_search_filter(request)
    fault = _find_request_fault(request)
    if fault is not None:
        raise CallFailed(fault)
    return TransferSearchQuery(
        request.account or None,
        request.reference or None,
        request.ledger,
        None if not request.side else request.side == EntrySide.ENTRY_SIDE_DEBIT,
        frozenset((Kind.RESERVE,)) if request.open_holds else frozenset(request.kinds) or TRANSFER_KINDS,
        frozenset(request.codes),
        request.from_time,
        min(request.to_time or TIME_MAX, TIME_MAX),
        unsigned(request.amount_min),
        unsigned(request.amount_max) if request.HasField("amount_max") else AMOUNT_MAX,
        request.with_refusals,
        request.open_holds,
        frozenset(request.in_place_of),
        metadata=parse_metadata_filter(request.metadata),
        visible_ledgers=frozenset(request.visible_ledgers),
    )


def codes_fault(codes: "list[int]") -> Fault | None:
    """Return the fault for an invalid `codes` filter, or None if it is valid."""
    if len(codes) > CODES_MAX or any(code > CODE_MAX for code in codes):
        message = f"codes may name up to {CODES_MAX} codes, each from 0 to {CODE_MAX}"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="codes")
    return None


def optional_id_fault(value: bytes, field: str) -> Fault | None:
    """Return the fault for an invalid optional id, or None if the id is valid or absent."""
    if value and (len(value) != ID_BYTES or not any(value)):
        message = f"{field} must be omitted, or be {ID_BYTES} bytes and not all zeros; got {len(value)} bytes"
        return invalid(Reason.ID_LENGTH_INVALID, message, field=field)
    return None


def parse_integer_cursor(state: list[object], length: int) -> list[int]:
    """Return the cursor in a page token's state, which must consist of `length` integers. Raises `CallFailed`."""
    numbers = [value for value in state if isinstance(value, int)]
    if len(numbers) == len(state) == length:
        return numbers
    raise invalid_token_error()


def still_indexing_error(error: SearchIndexNotReady) -> CallFailed:
    """Return the error for a search that arrives while transfers stored by an earlier release are still being
    indexed.
    """
    return CallFailed(unavailable(Reason.NOT_READY, str(error)))


def _find_request_fault(request: ListTransfersRequest) -> Fault | None:
    if not request.account and (request.side or request.open_holds):
        return invalid(Reason.REQUEST_INVALID, NO_ACCOUNT_MESSAGE, field="account")
    if request.side not in _SIDES:
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"side {request.side} is unknown", field="side")
    if not TRANSFER_KINDS.issuperset(request.kinds):
        return invalid(Reason.VALUE_OUT_OF_RANGE, "kinds contains a value that is not a transfer kind", field="kinds")
    return (
        optional_id_fault(request.account, "account")
        or optional_id_fault(request.reference, "reference")
        or codes_fault(list(request.codes))
    )


def _to_monotonic(deadline_s: float) -> float:
    """Convert a deadline from event loop time to the monotonic clock, which reader threads use."""
    return time.monotonic() + deadline_s - asyncio.get_running_loop().time()


def _is_in_ledgers(book: LedgerState, account: bytes, ledgers: Collection[int]) -> bool:
    """Return whether this group has the account, and the account is in one of `ledgers`."""
    row_index = book.locate_accounts(ids_to_words([account]))[0]
    return bool(row_index >= 0) and int(book.tables.accounts[row_index, LEDGER_WORD] & _LOWER) in ledgers


def _find_transfer_page(
    replica: Replica,
    criteria: TransferSearchQuery,
    page_range: SearchPageRequest,
    until_s: float,
    views: Views,
    final_ns: int,
) -> tuple[TransferSearchPage, int] | None:
    """Find one page of transfers booked up to `final_ns`, and return the page together with `final_ns`.

    No more transfers can be booked before that time, so paging cannot skip a transfer. Returns None if the account is
    unknown or not visible. `until_s` is the deadline on the monotonic clock.
    """
    account, ledgers = None if criteria.is_by_reference else criteria.account, criteria.visible_ledgers
    book = replica.machine.book
    if ledgers and account and not _is_in_ledgers(book, account, ledgers):
        if book.tables.slot_is_ours[book.compute_slots(ids_to_words([account]))[0]]:
            return None
        raise CallFailed(placed_elsewhere_fault(book.group, "account"))  # As if this group had no bucket of it.
    find_page = partial(views.find_transfers, criteria._replace(to_ns=min(criteria.to_ns, final_ns + 1)))
    try:
        if ledgers and (criteria.is_by_reference or criteria.metadata):
            matches = _find_full_page(find_page, page_range, (time.monotonic() + until_s) / 2)
        else:
            matches = find_page(page_range)
    except SearchIndexNotReady as error:
        raise still_indexing_error(error) from error
    return None if matches is None else (matches, final_ns)


def _find_full_page(
    find_page: Callable[[SearchPageRequest], TransferSearchPage | None], page_range: SearchPageRequest, until_s: float
) -> TransferSearchPage | None:
    """Join short pages until the page is full or the search ends, or until `until_s` on the monotonic clock.

    All ledgers share the index of references and metadata. A page that ended at the limit on examined rows would
    therefore reveal that many transfers of other ledgers have the reference or pair.
    """
    limit = page_range.limit
    page = find_page(page_range._replace(limit=limit + 1))
    while page is not None and len(page.rows) <= limit and page.next_cursor is not None and time.monotonic() < until_s:
        next_page = find_page(page_range._replace(limit=limit + 1 - len(page.rows), cursor=page.next_cursor))
        if next_page is None:
            return None
        page = page._replace(
            rows=np.concatenate((page.rows, next_page.rows)),
            positions=np.concatenate((page.positions, next_page.positions)),
            next_cursor=next_page.next_cursor,
        )
    if page is None or len(page.rows) <= limit:
        return page
    return page._replace(
        rows=page.rows[:limit],
        positions=page.positions[:limit],
        next_cursor=(int(page.rows[limit - 1, TIMESTAMP]), int(page.positions[limit - 1])),
    )


async def _confirm_inherited_references(
    replica: Replica, matches: TransferSearchPage, criteria: TransferSearchQuery, deadline_s: float
) -> tuple[TransferSearchPage, npt.NDArray[np.bool_]]:
    """Drop the dependent transfers that do not inherit the reference, and return which remaining ones do inherit it."""
    if not criteria.is_by_reference:
        return matches, np.zeros(len(matches.rows), np.bool_)
    has_reference = field_matches_any(matches.rows, REFERENCE, criteria.references)
    indexes, is_match = np.flatnonzero(~has_reference), has_reference.copy()
    inherited = await read_inherited_references(replica, matches.rows[indexes], matches.positions[indexes], deadline_s)
    is_match[indexes[[index for index, reference in inherited.items() if reference in criteria.references]]] = True
    confirmed_matches = matches._replace(
        rows=matches.rows[is_match],
        positions=matches.positions[is_match],
    )
    return confirmed_matches, ~has_reference[is_match]


async def _add_transfers(
    replica: Replica,
    response: ListTransfersResponse,
    matches: TransferSearchPage,
    criteria: TransferSearchQuery,
    moment_ns: int,
    deadline_s: float,
) -> None:
    """Add the transfers that a search found to `response`, as they stood at `moment_ns`, with their booking times."""
    matches, is_inherited = await _confirm_inherited_references(replica, matches, criteria, deadline_s)
    for first in range(0, len(matches.rows), IDS_PER_JOB_MAX):
        part = slice(first, first + IDS_PER_JOB_MAX)
        rows, positions = matches.rows[part], matches.positions[part]
        job = partial(encode_transfers_at, replica, positions, rows[:, TIMESTAMP])
        encoded = await replica.read(CURRENT_STATE, deadline_s, job, is_short=len(rows) <= SHORT_IDS_MAX)
        if len(encoded.overdue):
            await wait_for_expiry(replica, encoded.overdue, deadline_s)
            encoded = await replica.read(CURRENT_STATE, deadline_s, job)
        messages = await select_listed_messages(replica, encoded, (rows, positions), criteria, moment_ns, deadline_s)
        if criteria.substituted_groups:
            is_reported = np.isin(encoded.coordinators, [replica.identity.group, *criteria.substituted_groups])
            messages = list(compress(messages, is_reported | is_inherited[part]))
        response.MergeFromString(b"".join(messages))


# ListAccounts. A search by reference uses the read models, and a search by name or by metadata uses its own index.
# Any other search scans the account table, which only grows.
#
# The matching accounts are then read as GetAccounts reads them.

SCAN_ROWS_MAX: Final = 1 << 20
"""Maximum rows of the account table that are scanned for one page."""
SCAN_CHUNK_ROWS: Final = 1 << 14
INDEX_KEY_BYTES_MAX: Final = 480
"""The longest key in a page token. With the index's own prefix or suffix, it stays within LMDB's limit of 511 bytes."""
_NO_METADATA: Final = AccountMetadata(FIRST_VERSION)
_LOWER: Final = np.uint64(0xFFFFFFFF)
_SIXTEEN_BITS: Final = np.uint64(0xFFFF)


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

    None on the first page and in an earlier release's page token.
    """


async def list_accounts(
    replica: Replica, statements: StatementReader, request: ListAccountsRequest, deadline_s: float, moment_ns: int = 0
) -> ListAccountsResponse:
    """Serve one page of ListAccounts. Raises `CallFailed`.

    If `moment_ns` is set, the page covers all accounts that existed at that time, with their balances at that time.
    """
    reference_forms = resolve_search_reference(request)
    fault = optional_id_fault(request.reference, "reference") or codes_fault(list(request.codes))
    if fault is not None:
        raise CallFailed(fault)
    arguments = token_arguments(request)
    request.name = normalize_account_name(request.name)
    state = read_token(request.page_token, arguments) if request.page_token else []
    job: Callable[[Views, int], tuple[list[bytes], int | _NameCursor | None]]
    parse_metadata_filter(request.metadata)
    request.page_size = resolve_page_size(request.page_size)
    if is_indexed_in_store := bool(request.name or request.metadata) and not request.reference:
        job = partial(_find_in_index, replica, request, _name_cursor(state), _to_monotonic(deadline_s))
    else:
        (cursor,) = parse_integer_cursor(state, 1) if state else (-1,)
        job = partial(_find_accounts, replica, request, reference_forms, cursor, _to_monotonic(deadline_s))
    await advance_log_time(replica, moment_ns, deadline_s)
    ids, next_cursor = await statements.read_views(
        None, TIME_MAX - 1, request.consistency, deadline_s, job, needs_save=is_indexed_in_store
    )
    response = ListAccountsResponse()
    if next_cursor is not None:
        response.next_page_token = make_token(
            arguments, (next_cursor,) if isinstance(next_cursor, int) else (*next_cursor,)
        )
    if ids:
        is_stale = request.consistency.WhichOneof("level") == "stale"
        consistency = request.consistency if is_stale else CURRENT_STATE
        lookup = GetAccountsRequest(ids=ids, consistency=consistency)
        pending_response = (
            accounts_at(replica, lookup, moment_ns, deadline_s)
            if moment_ns
            else get_accounts(replica, lookup, deadline_s)
        )
        # An update may have changed an account's metadata since the index was read.
        response.accounts.extend(select_accounts_with_pairs((await pending_response).accounts, request.metadata))
    return response


def _find_accounts(
    replica: Replica,
    request: ListAccountsRequest,
    forms: tuple[bytes, ...],
    after: int,
    until_s: float,
    views: Views,
    _: int,
) -> tuple[list[bytes], int | None]:
    """Return one page of account ids from a search by reference or a scan of the account table, and the cursor to
    resume after.

    Runs on a reader thread.
    """
    if request.reference:
        try:
            matches = _find_by_reference(replica, views, request, forms, after, until_s)
        except SearchIndexNotReady as error:
            raise still_indexing_error(error) from error
    else:
        # Read the journal's end before the scan, so that accounts created from now on lie after it.
        end = replica.machine.store.journal.recent.end
        matches = _scan_account_table(replica.machine.book, request, after, request.page_size, end)
    rows = replica.machine.store.rows_at(matches.positions)
    rows = np.ascontiguousarray(rows[_match_creation_rows(rows, request, forms)][:, ID : ID + 2])
    packed_ids = rows[_are_at_home(replica.machine.book, rows)].tobytes()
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
            ledgers = replica.machine.store.rows_at(candidates)[:, LEDGER] & _LOWER
            candidates = candidates[np.isin(ledgers, list(request.visible_ledgers))]
        positions = np.concatenate((positions, candidates))
        if len(positions) > limit:
            return _AccountMatches(positions[:limit], int(positions[limit - 1]))
        if cursor is None:
            return _AccountMatches(positions, None)
        if time.monotonic() >= until_s:
            raise CallFailed(_SEARCH_LATE)
        after, count = cursor, min(4 * count, SCAN_CHUNK_ROWS)


def _find_in_index(
    replica: Replica, request: ListAccountsRequest, cursor: _NameCursor, until_s: float, _: Views, __: int
) -> tuple[list[bytes], _NameCursor | None]:
    """Return one page of account ids from a search by name or by metadata, and the next cursor.

    A search by name returns an account if its name matched when the search began and still matches now. Runs on a
    reader thread.
    """
    book, metadata_store = replica.machine.book, replica.machine.store.account_metadata
    limit, visible_ledgers = request.page_size, frozenset(request.visible_ledgers)

    def is_visible(account: bytes) -> bool:
        if not visible_ledgers or _is_in_ledgers(book, account, visible_ledgers):
            return True
        if time.monotonic() >= until_s:  # Only the deadline limits the number of skipped accounts.
            raise CallFailed(_SEARCH_LATE)
        return False

    # `read_views` has saved every acknowledged update, unless the read is stale.
    log_index = replica.machine.synced_log_index if cursor.log_index is None else cursor.log_index
    if request.name:
        ids, next_key = metadata_store.find(
            NamePattern(request.name), cursor=cursor.key, count=limit, log_index=log_index, is_visible=is_visible
        )
    else:
        pairs = parse_metadata_filter(request.metadata)
        ids, next_key = metadata_store.texts.find(pairs, cursor=cursor.key, count=limit, is_visible=is_visible)
    id_words = ids_to_words(ids)
    row_indexes = book.locate_accounts(id_words)
    is_match = (row_indexes >= 0) & _are_at_home(book, id_words)  # This also drops accounts whose creation was refused.
    is_match &= _match_table_rows(book.account_rows()[row_indexes], request)
    matches = [ids[match_index] for match_index in np.flatnonzero(is_match).tolist()]
    next_cursor = _NameCursor(next_key, log_index) if next_key else None
    return _filter_by_metadata(replica, matches, request), next_cursor


def _are_at_home(book: LedgerState, ids: Words) -> npt.NDArray[np.bool_]:
    """Return a mask of the account ids that hash to this group, which makes it their home group.

    After resharding, the journal also holds the creation of accounts that another group owns. This group may still have
    buckets of those accounts.
    """
    return (
        np.ones(len(ids), np.bool_) if book.reshard_view is None else book.tables.slot_is_ours[book.compute_slots(ids)]
    )


def _filter_by_metadata(replica: Replica, accounts: list[bytes], request: ListAccountsRequest) -> list[bytes]:
    """Return the accounts that pass the request's filters by name and for system-owned accounts (`with_kept`)."""
    metadata, pattern = replica.machine.store.account_metadata.read(accounts), NamePattern(request.name)

    def passes(account_metadata: AccountMetadata) -> bool:
        is_visible = not account_metadata.kept_by or request.with_kept or bool(request.reference)
        return is_visible and (not request.name or pattern.matches(account_metadata.name))

    return [account for account in accounts if passes(metadata.get(account, _NO_METADATA))]


def _name_cursor(state: list[object]) -> _NameCursor:
    """Return the cursor of an account search by name from a decoded page token.

    Raises `CallFailed` if the token is malformed.
    """
    match state:
        case []:
            return _NameCursor()
        case [bytes(key)] if len(key) <= INDEX_KEY_BYTES_MAX:
            return _NameCursor(key)
        case [bytes(key), int(log_index)] if len(key) <= INDEX_KEY_BYTES_MAX:
            return _NameCursor(key, log_index)
    raise invalid_token_error()


def _scan_account_table(
    book: LedgerState, request: ListAccountsRequest, after: int, limit: int, end_position: int
) -> _AccountMatches:
    """Scan the account table from the row that follows `after`. This is safe off the apply thread, because a row's
    ledger and code never change.

    Accounts created at or after `end_position`, the journal's end, are skipped, because their rows may not be in the
    journal yet.
    """
    # Read the count first. The table may grow concurrently, and the later table contains at least that many rows.
    count, tables = book.account_count, book.tables
    matches, end = np.empty(0, np.int64), min(count, after + 1 + SCAN_ROWS_MAX)
    for start in range(after + 1, end, SCAN_CHUNK_ROWS):
        rows = tables.accounts[start : min(start + SCAN_CHUNK_ROWS, end)]
        is_match = (rows[:, 0] != ALL_ONES) & (rows[:, 15] < np.uint64(end_position))  # Skip system accounts.
        matches = np.concatenate((matches, start + np.flatnonzero(is_match & _match_table_rows(rows, request))))
        if len(matches) > limit:
            return _AccountMatches(tables.accounts[matches[:limit], 15], int(matches[limit - 1]))
    return _AccountMatches(tables.accounts[matches, 15], end - 1 if end < count else None)


def _match_table_rows(rows: Words, request: ListAccountsRequest) -> npt.NDArray[np.bool_]:
    """Return a mask of the account table's rows, shape (n, 16), that pass the filters by ledger and code."""
    is_match = np.ones(len(rows), np.bool_)
    if request.ledger:
        is_match &= rows[:, LEDGER_WORD] & _LOWER == request.ledger
    if request.visible_ledgers:
        is_match &= np.isin(rows[:, LEDGER_WORD] & _LOWER, list(request.visible_ledgers))
    if request.codes:
        is_match &= np.isin(rows[:, 14] & _SIXTEEN_BITS, list(request.codes))
    return is_match


def _match_creation_rows(rows: Words, request: ListAccountsRequest, forms: tuple[bytes, ...]) -> npt.NDArray[np.bool_]:
    """Return a mask of the journal rows that create an account matching the request.

    Buckets of split accounts never match, because other row kinds create them.
    """
    is_match: npt.NDArray[np.bool_] = extract_kinds(rows[:, LAST_WORD]) == Kind.CREATE_ACCOUNT
    if request.ledger:
        is_match &= rows[:, LEDGER] & _LOWER == request.ledger
    if request.codes:
        is_match &= np.isin(extract_codes(rows[:, LAST_WORD]), list(request.codes))
    if request.reference:
        is_match &= field_matches_any(rows, REFERENCE, (request.reference, *forms))
    return is_match
