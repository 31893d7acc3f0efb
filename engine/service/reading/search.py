"""ListTransfers: finds matching ids in the read models, and then reads each transfer as a lookup by id would.

A request with `visible_ledgers` is served as if the other ledgers did not exist. Their items are dropped before a page
is cut, because a page's length and its token would otherwise reveal them.
"""

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial
from itertools import compress
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import (
    LEDGER_WORD,
    REFERENCE,
    TIMESTAMP,
    Kind,
)
from engine.core.formats.words import LOW_32_MASK
from engine.core.ledger_state import LedgerState
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, unavailable
from engine.rpc.message_codec import ID_BYTES, ids_to_words
from engine.rpc.page_tokens import invalid_token_error, make_token, read_token, resolve_page_size, token_arguments
from engine.rpc.read_checks import require_search_filter
from engine.rpc.texts import parse_metadata_filter, resolve_search_reference
from engine.service.reading.account_encoding import placed_elsewhere_fault
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE, relax_after_barrier
from engine.service.reading.final_accounts import read_account_labels
from engine.service.reading.inherited_references import find_chains_with_own_originals, read_inherited_references
from engine.service.reading.listed_transfers import select_listed_messages
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import encode_current_transfers, encode_transfers_at
from engine.service.replica import Replica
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
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.statement_pb2 import EntrySide
from postingengine.v1.types_pb2 import Consistency

CODES_MAX: Final = 1024
CODE_MAX: Final = 0xFFFF
_SIDES: Final = frozenset(EntrySide.values())
NO_ACCOUNT_MESSAGE: Final = "the search filters side and open_holds require an account: name one"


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
    find_page = partial(_find_transfer_page, replica, criteria, page_range, to_monotonic(deadline_s))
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
            find_awaited=lambda machine, time_ns: machine.open_queries.find_waiting(time_ns),
            needs_save=False,
        )
    point = statements.build_read_point(matches.covered, request.consistency)
    is_now = bool(moment_ns) or until_ns < criteria.to_ns - 1  # This is never true for a stale read.
    point.as_of = until_ns if is_now else point.as_of
    response = ListTransfersResponse(
        next_page_token="" if matches.next_cursor is None else make_token(arguments, matches.next_cursor),
        read_at=[point],
        is_split=None if account is None else read_account_labels(replica.machine.ledger_state, account)[1],
        has_only_refusals=request.only_refusals,
    )
    consistency = relax_after_barrier(request.consistency)
    await _add_transfers(
        replica, response, matches, criteria, until_ns if is_now else TIME_MAX, consistency, deadline_s
    )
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
        request.with_refusals or request.only_refusals,
        request.open_holds,
        frozenset(request.in_place_of),
        metadata=parse_metadata_filter(request.metadata),
        visible_ledgers=frozenset(request.visible_ledgers),
        only_refusals=request.only_refusals,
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
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"side {request.side} is unknown: use debit or credit", field="side")
    if not TRANSFER_KINDS.issuperset(request.kinds):
        message = (
            f"kinds contains a value that is not a transfer kind: remove {min(set(request.kinds) - TRANSFER_KINDS)}"
        )
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="kinds")
    return (
        optional_id_fault(request.account, "account")
        or optional_id_fault(request.reference, "reference")
        or codes_fault(list(request.codes))
    )


def to_monotonic(deadline_s: float) -> float:
    """Convert a deadline from event loop time to the monotonic clock, which reader threads use."""
    return time.monotonic() + deadline_s - asyncio.get_running_loop().time()


def is_in_ledgers(ledger_state: LedgerState, account: bytes, ledgers: Collection[int]) -> bool:
    """Return whether this group has the account, and the account is in one of `ledgers`."""
    row_index = ledger_state.locate_accounts(ids_to_words([account]))[0]
    return bool(row_index >= 0) and int(ledger_state.tables.accounts[row_index, LEDGER_WORD] & LOW_32_MASK) in ledgers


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
    ledger_state = replica.machine.ledger_state
    if ledgers and account and not is_in_ledgers(ledger_state, account, ledgers):
        if ledger_state.tables.slot_is_ours[ledger_state.compute_slots(ids_to_words([account]))[0]]:
            return None
        raise CallFailed(placed_elsewhere_fault(ledger_state.group, "account"))  # As if this group had no bucket of it.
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
    consistency: Consistency,
    deadline_s: float,
) -> None:
    """Add the transfers that a search found to `response`, as they stood at `moment_ns`, with their booking times."""
    matches, is_inherited = await _confirm_inherited_references(replica, matches, criteria, deadline_s)
    for first in range(0, len(matches.rows), IDS_PER_JOB_MAX):
        part = slice(first, first + IDS_PER_JOB_MAX)
        rows, positions = matches.rows[part], matches.positions[part]
        job = partial(encode_transfers_at, replica, positions, rows[:, TIMESTAMP])
        is_short = len(rows) <= SHORT_IDS_MAX
        encoded = await encode_current_transfers(replica, job, consistency, deadline_s, is_short=is_short)
        messages = await select_listed_messages(replica, encoded, (rows, positions), criteria, moment_ns, deadline_s)
        if criteria.substituted_groups:
            is_reported = np.isin(encoded.coordinators, [replica.identity.group, *criteria.substituted_groups])
            messages = list(compress(messages, is_reported | is_inherited[part]))
        response.MergeFromString(b"".join(messages))
