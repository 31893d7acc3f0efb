"""Validates the requests of searches, and finds the page of a slow search for transfers."""

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

import numpy as np

from engine.core.bounds import CODE_MAX, ID_BYTES, IDENTITY_BYTES_MAX
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import (
    LEDGER_WORD,
    TIMESTAMP,
    Kind,
)
from engine.core.formats.words import LOW_32_MASK
from engine.core.ledger_state import LedgerState
from engine.messages.message_codec import ids_to_words
from engine.messages.texts import parse_metadata_filter
from engine.reading.page_tokens import invalid_token_error, read_token, resolve_page_size
from engine.reading.read_checks import require_search_filter
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, unavailable
from engine.service.reading.statements import require_found
from engine.storage.views.queries.query_types import TIME_MAX
from engine.storage.views.queries.transfer_search import (
    AMOUNT_MAX,
    TRANSFER_KINDS,
    SearchPageRequest,
    TransferSearchPage,
    TransferSearchQuery,
)
from engine.storage.views.views import Views
from postingengine.common.amounts import unsigned
from postingengine.v1.finding_pb2 import (
    ListTransfersRequest,
)
from postingengine.v1.statement_pb2 import EntrySide
from postingengine.v1.transfer_pb2 import TransferFlag

CODES_MAX: Final = 1024
_SIDES: Final = frozenset(EntrySide.values())
_FLAGS: Final = frozenset(TransferFlag.values()) - {TransferFlag.TRANSFER_FLAG_UNSPECIFIED}
NO_ACCOUNT_MESSAGE: Final = "the search filters side and open_holds require an account: name one"


def parse_page_request(request: ListTransfersRequest, arguments: tuple[object, ...]) -> SearchPageRequest:
    """Return the direction, size and cursor of a page, given the request's token arguments. Raises `CallFailed`."""
    limit = resolve_page_size(request.page_size)
    if not request.page_token:
        return SearchPageRequest(request.newest_first, limit)
    time_ns, position = parse_integer_cursor(read_token(request.page_token, arguments), 2)
    return SearchPageRequest(request.newest_first, limit, (max(0, time_ns), position))


def parse_transfer_criteria(request: ListTransfersRequest) -> TransferSearchQuery:
    """Validate a ListTransfers request and return its search criteria. Raises `CallFailed` (INVALID_ARGUMENT)."""
    if request.owners:
        message = "a node cannot search for transfers by owner: send the request to a router"
        raise CallFailed(unavailable(Reason.ROUTER_REQUIRED, message))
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
        flags=sum(set(request.flags)),
        caller=request.caller,
        annotations=parse_metadata_filter(request.annotations, "annotations"),
    )


def codes_fault(codes: list[int]) -> Fault | None:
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
    if unknown_flags := set(request.flags) - _FLAGS:
        message = f"flags contains a value that is not a transfer flag: remove {min(unknown_flags)}"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="flags")
    if (size := len(request.caller.encode())) > IDENTITY_BYTES_MAX:
        message = f"caller must have at most {IDENTITY_BYTES_MAX} bytes; got {size}: give the name that events show"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="caller")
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


def find_transfer_page(
    criteria: TransferSearchQuery, page_range: SearchPageRequest, until_s: float, views: Views
) -> TransferSearchPage:
    """Find one page of transfers by a deadline on the monotonic clock. Runs on a reader thread. Raises `CallFailed`."""
    find_page = partial(views.find_transfers, criteria)
    if criteria.visible_ledgers and (criteria.is_by_reference or criteria.metadata or criteria.annotations):
        matches = _find_full_page(find_page, page_range, (time.monotonic() + until_s) / 2)
    else:
        matches = find_page(page_range)
    return require_found(matches, criteria.account or NO_ID)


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
