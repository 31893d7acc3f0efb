"""ListTransfers and ListAccounts: found by the read models, told as by their ids."""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.account_metadata import Beside, composed
from engine.core.cross_group.states import Step
from engine.core.kernel.u128 import FULL
from engine.core.ledger_state import Book
from engine.core.outcomes import EFFECT_MAX
from engine.core.records import ID, LAST, LEDGER, REFERENCE, TIMESTAMP, Kind, Words, codes_of, kinds_of, outcomes_of
from engine.rpc.faults import CallFailed, Fault, Reason, invalid, unavailable
from engine.rpc.message_codec import ID_BYTES, words_of_ids
from engine.rpc.page_tokens import arguments_of, make_token, not_ours, page_size_of, read_token
from engine.rpc.texts import settle_reference
from engine.service.reading.accounts import IDS_PER_JOB_MAX, get_accounts
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.reading.snapshot_reads import accounts_at, advance, transfers_at
from engine.service.reading.statements import Statements
from engine.service.reading.transfers import RELEASE, Known, read_transfers
from engine.service.replica import Replica
from engine.storage.journal.step_rows import steps_of_rows
from engine.storage.views.query_types import TIME_MAX
from engine.storage.views.transfer_search import AMOUNT_MAX, TRANSFER_KINDS, Found, Stretch, Wanted, is_any
from engine.storage.views.views import StillListing, Views
from postingengine.amounts import unsigned
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from postingengine.v1.statement_pb2 import EntrySide
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer
from postingengine.v1.types_pb2 import ReadPoint

CODES_MAX: Final = 1024
CODE_MAX: Final = 0xFFFF
NO_NAME: Final = "name an account, or a reference, whose transfers to find"
_SIDES: Final = frozenset(EntrySide.values())
NO_ACCOUNT: Final = "side and open_holds are an account's: name one"


async def list_transfers(
    replica: Replica, statements: Statements, request: ListTransfersRequest, deadline_s: float, moment_ns: int = 0
) -> ListTransfersResponse:
    """Read a page; raises `CallFailed`. One that goes until now, or until a moment that a router has just taken for
    now, tells its transfers as they stood then: nothing has followed them that a list until then lacks."""
    forms = settle_reference(request)
    wanted = wanted_of(request)._replace(reference_forms=forms)
    del request.in_place_of[:]  # other groups may be away when the next page is asked for
    arguments = arguments_of(request)
    stretch = Stretch(request.newest_first, page_size_of(request.page_size))
    if request.page_token:
        time_ns, position = place_in(read_token(request.page_token, arguments), 2)
        stretch = stretch._replace(behind=(time_ns, position))
    account = None if wanted.is_by_reference else wanted.account
    read = partial(_find, wanted=wanted, stretch=stretch)
    found, until_ns = await statements.read_views(account, wanted.to_ns - 1, request.consistency, deadline_s, read)
    covered = found.covered
    point = ReadPoint(group=replica.place.group, log_index=covered.log_index, as_of=covered.timestamp_ns)
    statements.tell_age(point, request.consistency)
    is_now = bool(moment_ns) or until_ns < wanted.to_ns - 1  # never of a stale read
    point.as_of = until_ns if is_now else point.as_of
    return ListTransfersResponse(
        transfers=await _stored(replica, found, wanted, until_ns if is_now else TIME_MAX, deadline_s),
        next_page_token="" if found.behind is None else make_token(arguments, found.behind),
        read_at=[point],
    )


def wanted_of(request: ListTransfersRequest) -> Wanted:
    """Read what to find; raises `CallFailed` (INVALID_ARGUMENT)."""
    fault = _fault_in(request)
    if fault is not None:
        raise CallFailed(fault)
    return Wanted(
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
    )


def codes_fault(codes: "list[int]") -> Fault | None:
    """Return what is wrong with the codes to find, if anything."""
    if len(codes) > CODES_MAX or any(code > CODE_MAX for code in codes):
        message = f"codes may name up to {CODES_MAX} codes, each from 0 to {CODE_MAX}"
        return invalid(Reason.VALUE_OUT_OF_RANGE, message, field="codes")
    return None


def name_fault(name: bytes, field: str) -> Fault | None:
    """Return what is wrong with an id that may be left out, if anything."""
    if name and (len(name) != ID_BYTES or not any(name)):
        message = f"{field} has {len(name)} bytes, or is all zeros; it has {ID_BYTES}, or is left out"
        return invalid(Reason.ID_LENGTH_INVALID, message, field=field)
    return None


def place_in(state: list[object], words: int) -> list[int]:
    """Return the place that a page token of ours holds in so many numbers; raises `CallFailed`."""
    numbers = [one for one in state if isinstance(one, int) and one < 1 << 64]
    if len(numbers) == len(state) == words:
        return numbers
    raise not_ours()


def still_listing(error: StillListing) -> CallFailed:
    """Return what a caller is told while an older engine's transfers are being indexed."""
    return CallFailed(unavailable(Reason.NOT_READY, str(error)))


def _fault_in(request: ListTransfersRequest) -> Fault | None:
    if not request.account and not request.reference:
        return invalid(Reason.REQUEST_INVALID, NO_NAME, field="account")
    if not request.account and (request.side or request.open_holds):
        return invalid(Reason.REQUEST_INVALID, NO_ACCOUNT, field="account")
    if request.side not in _SIDES:
        return invalid(Reason.VALUE_OUT_OF_RANGE, f"side {request.side} is unknown", field="side")
    if not TRANSFER_KINDS.issuperset(request.kinds):
        return invalid(Reason.VALUE_OUT_OF_RANGE, "kinds names one that no transfer has", field="kinds")
    return (
        name_fault(request.account, "account")
        or name_fault(request.reference, "reference")
        or codes_fault(list(request.codes))
    )


def _find(views: Views, moment_ns: int, wanted: Wanted, stretch: Stretch) -> tuple[Found, int] | None:
    """Find a page of what is final, and say until when that is: nothing is booked before it any more, which the next
    page would lack."""
    try:
        found = views.find(wanted._replace(to_ns=min(wanted.to_ns, moment_ns + 1)), stretch)
        return None if found is None else (found, moment_ns)
    except StillListing as error:
        raise still_listing(error) from error


async def _stored(
    replica: Replica, listed: Found, wanted: Wanted, moment_ns: int, deadline_s: float
) -> list[StoredTransfer]:
    """Return transfers as they stood at a moment, or stand now, each with the time at which it is booked; without
    refusals under ids that were on record before, and were sent again in another chain."""
    rows = listed.rows
    if not len(rows):
        return []
    steps = steps_of_rows(rows)
    known = Known(np.where(steps == Step.NONE, listed.positions.astype(np.int64), -1), listed.stored)
    ids = np.ascontiguousarray(rows[:, ID : ID + 2])
    told, points = await read_transfers(replica, ids, AS_IT_IS, deadline_s, known)
    read = [(one, points[at // IDS_PER_JOB_MAX].as_of) for at, one in enumerate(told) if one is not None]
    await transfers_at(replica, read, moment_ns, deadline_s)
    found, tells = list[StoredTransfer](), {replica.place.group, *wanted.in_place_of}
    refused_at = np.where((outcomes_of(rows[:, LAST]) > EFFECT_MAX) & (steps != Step.RELEASE), listed.positions, 0)
    for one, booked_ns, position in zip(told, rows[:, TIMESTAMP].tolist(), refused_at.tolist(), strict=True):
        if one is None or position > one.position:
            continue
        if wanted.open_holds and one.reservation_state != ReservationState.RESERVATION_STATE_OPEN:
            continue
        if one.transfer.kind == RELEASE and not wanted.amount_min <= unsigned(one.moved) <= wanted.amount_max:
            continue
        one.timestamp = booked_ns
        if not wanted.in_place_of or one.coordinator in tells:
            found.append(one)
    return found


# ListAccounts: by reference from the read models, else from the book's table, which only grows.
#
# The accounts found are then told as GetAccounts tells them.

ROWS_MAX: Final = 1 << 20
"""Of the table, looked at for one page."""
ROWS_PER_LOOK: Final = 1 << 14
ANY: Final = "*"
"""At the end of a name: whatever follows."""
_LOWER: Final = np.uint64(0xFFFFFFFF)
_SIXTEEN_BITS: Final = np.uint64(0xFFFF)


class _Found(NamedTuple):
    """Where accounts were created, and behind which position or row to go on, if there may be more."""

    positions: npt.NDArray[np.uint64]
    behind: int | None


class _NameCursor(NamedTuple):
    """The state in the page token of a search by name."""

    key: bytes = b""
    """The last key of the name index that was read; empty on the first page."""
    log_index: int | None = None
    """Every page sorts by the names as of this log index. None on the first page and in an earlier release's token."""


async def list_accounts(
    replica: Replica, statements: Statements, request: ListAccountsRequest, deadline_s: float, moment_ns: int = 0
) -> ListAccountsResponse:
    """Read a page; with a moment, of all accounts that there were by then, with the balances that they had. Raises
    `CallFailed`."""
    forms = settle_reference(request)
    fault = name_fault(request.reference, "reference") or codes_fault(list(request.codes))
    if fault is not None:
        raise CallFailed(fault)
    arguments = arguments_of(request)
    request.name = composed(request.name)
    state = read_token(request.page_token, arguments) if request.page_token else []
    job: Callable[[Views, int], tuple[list[bytes], int | _NameCursor | None]]
    if request.name and not request.reference:
        job = partial(_find_by_name, replica, request, _name_cursor(state), page_size_of(request.page_size))
    else:
        (behind,) = place_in(state, 1) if state else (-1,)
        job = partial(_find_accounts, replica, request, forms, behind, page_size_of(request.page_size))
    await advance(replica, moment_ns, deadline_s)
    ids, following = await statements.read_views(None, TIME_MAX - 1, request.consistency, deadline_s, job)
    response = ListAccountsResponse()
    if following is not None:
        response.next_page_token = make_token(arguments, (following,) if isinstance(following, int) else (*following,))
    if ids:
        is_stale = request.consistency.WhichOneof("level") == "stale"
        consistency = request.consistency if is_stale else AS_IT_IS
        asked = GetAccountsRequest(ids=ids, consistency=consistency)
        told = (
            accounts_at(replica, asked, moment_ns, deadline_s)
            if moment_ns
            else get_accounts(replica, asked, deadline_s)
        )
        response.accounts.extend((await told).accounts)
    return response


def _find_accounts(
    replica: Replica,
    request: ListAccountsRequest,
    forms: tuple[bytes, ...],
    behind: int,
    limit: int,
    views: Views,
    _: int,
) -> tuple[list[bytes], int | None]:
    """Return the ids of some accounts, and behind which place to go on. On a thread of the statements'."""
    if request.reference:
        try:
            found = _Found(*views.find_accounts((request.reference, *forms), behind, limit)[:2])
        except StillListing as error:
            raise still_listing(error) from error
    else:
        end = replica.machine.store.journal.recent.end  # first: what is made from now on is behind it
        found = _scan(replica.machine.book, request, behind, limit, end)
    rows = replica.machine.store.rows_at(found.positions)
    rows = np.ascontiguousarray(rows[_passes(rows, request, forms)][:, ID : ID + 2])
    packed = rows[_are_at_home(replica.machine.book, rows)].tobytes()
    ids = [packed[at : at + ID_BYTES] for at in range(0, len(packed), ID_BYTES)]
    beside = replica.machine.store.beside.of(ids)
    return [one for one in ids if _fits(beside.get(one), request)], found.behind


def _find_by_name(
    replica: Replica, request: ListAccountsRequest, cursor: _NameCursor, limit: int, _: Views, __: int
) -> tuple[list[bytes], _NameCursor | None]:
    """Return the ids on one page of a search by name, and the next cursor. Runs on a statement thread.

    An account is returned if its name matched when the search began and still matches now.
    """
    book, beside = replica.machine.book, replica.machine.store.beside
    name, begins = request.name.removesuffix(ANY), request.name.endswith(ANY)
    # `read_views` has saved every acknowledged rename, unless the read is stale.
    log_index = replica.machine.synced_log_index if cursor.log_index is None else cursor.log_index
    ids, following = beside.find(name, begins=begins, behind=cursor.key, count=limit, log_index=log_index)
    words, known = words_of_ids(ids), beside.of(ids)
    placed = book.place_accounts(words)
    here = (placed >= 0) & _are_at_home(book, words)  # none whose creation was refused
    rows = book.account_rows()[placed]
    if request.ledger:
        here &= rows[:, 13] & _LOWER == request.ledger
    if request.codes:
        here &= np.isin(rows[:, 14] & _SIXTEEN_BITS, list(request.codes))
    found = [ids[number] for number in np.flatnonzero(here).tolist()]
    next_cursor = _NameCursor(following, log_index) if following else None
    return [account for account in found if _fits(known.get(account), request)], next_cursor


def _are_at_home(book: Book, ids: Words) -> npt.NDArray[np.bool_]:
    """Tell which of the accounts that a journal has created are this group's: others went to a new group, or never came
    to this one, though it may have buckets of them."""
    return np.ones(len(ids), np.bool_) if book.relaid is None else book.tables.slot_is_ours[book.slots_of(ids)]


def _fits(beside: Beside | None, request: ListAccountsRequest) -> bool:
    """Whether an account is wanted, by what stands beside it."""
    name = "" if beside is None else beside.name
    if request.name.endswith(ANY):
        is_named = name.startswith(request.name.removesuffix(ANY))
    else:
        is_named = not request.name or name == request.name
    return is_named and (beside is None or not beside.kept_by or request.with_kept or bool(request.reference))


def _name_cursor(state: list[object]) -> _NameCursor:
    """Return the cursor in a page token's state; raises `CallFailed` if the state has another shape."""
    match state:
        case []:
            return _NameCursor()
        case [bytes(key)]:
            return _NameCursor(key)
        case [bytes(key), int(log_index)]:
            return _NameCursor(key, log_index)
    raise not_ours()


def _scan(book: Book, request: ListAccountsRequest, behind: int, limit: int, end_position: int) -> _Found:
    """Look through the table from the row after `behind` on: what is there never changes its ledger or code.
    end_position: where the journal ends; the newest accounts may be behind that for a moment."""
    count, tables = book.account_count, book.tables  # in this order: the table grows meanwhile, and has them all
    found, at, end = list[npt.NDArray[np.uint64]](), behind + 1, min(count, behind + 1 + ROWS_MAX)
    while at < end:
        rows = tables.accounts[at : min(at + ROWS_PER_LOOK, end)]
        chosen = (rows[:, 0] != FULL) & (rows[:, 15] < np.uint64(end_position))  # not the engine's own
        if request.ledger:
            chosen &= rows[:, 13] & _LOWER == request.ledger
        if request.codes:
            chosen &= np.isin(rows[:, 14] & _SIXTEEN_BITS, list(request.codes))
        numbers = np.flatnonzero(chosen)[:limit]
        found.append(rows[numbers, 15])
        limit -= len(numbers)
        if not limit:
            at += int(numbers[-1]) + 1
            break
        at += len(rows)
    return _Found(np.concatenate(found) if found else np.empty(0, np.uint64), at - 1 if at < count else None)


def _passes(rows: Words, request: ListAccountsRequest, forms: tuple[bytes, ...]) -> npt.NDArray[np.bool_]:
    """Tell which rows created accounts that are wanted: a split one's buckets in other groups were made otherwise."""
    passes: npt.NDArray[np.bool_] = kinds_of(rows[:, LAST]) == Kind.CREATE_ACCOUNT
    if request.ledger:
        passes &= rows[:, LEDGER] & _LOWER == request.ledger
    if request.codes:
        passes &= np.isin(codes_of(rows[:, LAST]), list(request.codes))
    if request.reference:
        passes &= is_any(rows, REFERENCE, (request.reference, *forms))
    return passes
