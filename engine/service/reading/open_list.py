"""ListOpen: pages through a group's open cross-group transactions and then its open reservations, oldest first."""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.conditions import is_condition
from engine.core.cross_group.plan import LegGroups
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import LEDGER, OPEN, RECORD_WORDS, Words, as_words
from engine.core.formats.words import LOW_32_MASK
from engine.core.kernel.arrays import RESERVATION_HIGH_WATER
from engine.core.kernel.reservations import POSITION
from engine.core.kernel.u128 import TOP_BIT
from engine.core.ledger_state import LedgerState
from engine.messages.message_codec import id_or_empty
from engine.reading.page_tokens import (
    PAGE_SIZE_MAX,
    make_token,
    read_token,
    resolve_page_size,
)
from engine.service.reading.accounts import IDS_PER_JOB_MAX
from engine.service.reading.annotations import update_open_items
from engine.service.reading.atomic_reads import CURRENT_STATE, fill_in_texts, wait_for_expiry
from engine.service.reading.search import parse_integer_cursor
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenReferences, OpenTransaction, list_reservations_after
from postingengine.common.amounts import uint128
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse, OpenLeg, OpenReservation
from postingengine.v1.admin_service_pb2 import OpenChain as OpenChainMessage
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Consistency, ReadPoint

TRANSACTIONS: Final = 0
RESERVATIONS: Final = 1
_TIMESTAMP: Final = 11
_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)
LINEARIZABLE: Final = Consistency(linearizable=Consistency.Linearizable())
ROWS_PER_JOB_MAX: Final = 1 << 17
"""Maximum rows of the reservation table that one job scans.

A larger table is scanned in several jobs, because posts wait while a job runs.
"""
_RESERVATION_LEDGER: Final = 14
EXPIRY_DELAY_NS_MAX: Final = 3 * 10**9
"""A healthy coordinator reports an expiry to the other groups within this time."""


BlockingGroupsLookup = Callable[[bytes], frozenset[int]]
"""A function that maps a transaction id to the groups that did not respond to the recovery worker's latest attempt."""


class _OpenItemsPage(NamedTuple):
    """One page of open transactions and reservations, as copied on the apply thread."""

    transactions: list[OpenTransaction]
    reservations: Words
    next_cursor: tuple[int, int] | None
    """Where the next page starts, or None on the last page.

    The pair holds the list to continue (`TRANSACTIONS` or `RESERVATIONS`) and the last journal position returned.
    """
    read_at: ReadPoint
    pending_scan: tuple[int, int] | None = None
    """The scan of the reservation table that must still run to fill this page, or None if no scan is needed.

    The pair holds the journal position to start after and the number of reservations to find.
    """


async def list_open(
    replica: Replica, waits_for: BlockingGroupsLookup, request: ListOpenRequest, deadline_s: float
) -> ListOpenResponse:
    """Serve one page of ListOpen. Raises `CallFailed` if the page token belongs to other arguments."""
    group, arguments = replica.identity.group, tuple(sorted(request.groups))
    size = resolve_page_size(request.page_size)
    start = RESERVATIONS if request.only_reservations else TRANSACTIONS, -1
    list_kind, after = (
        parse_integer_cursor(read_token(request.page_token, arguments), 2) if request.page_token else start
    )
    if request.groups and group not in request.groups:
        return ListOpenResponse()
    await wait_for_expiry(
        replica, await replica.read(LINEARIZABLE, deadline_s, partial(_find_just_expired, replica)), deadline_s
    )
    if ledgers := list(request.visible_ledgers):
        page = await _list_visible_transactions(replica, list_kind, after, size, ledgers, deadline_s)
    else:
        page = await replica.read(CURRENT_STATE, deadline_s, lambda: _copy_page(replica, list_kind, after, size))
    if page.pending_scan is not None:
        page = await _with_reservations(replica, page, *page.pending_scan, ledgers, deadline_s)
    reserve_events = await _read_reserve_events(replica, page.reservations[:, POSITION], deadline_s)
    now_ns = time.time_ns()
    response = ListOpenResponse(
        reservations=[
            _build_reservation_message(row, reserve_event, group, now_ns)
            for row, reserve_event in zip(page.reservations, reserve_events, strict=True)
        ],
        chains=[_build_transaction_message(transaction, group, waits_for, now_ns) for transaction in page.transactions],
        next_page_token="" if page.next_cursor is None else make_token(arguments, page.next_cursor),
        read_at=[page.read_at],
        placement_epoch=replica.placement_epoch,
    )
    legs = (leg for open_transaction in response.chains for leg in open_transaction.legs)
    items: list[OpenReservation | OpenLeg] = [*response.reservations, *legs]
    await fill_in_texts(replica, items, deadline_s)
    if replica.machine.store.annotations.has_states:
        await replica.read(CURRENT_STATE, deadline_s, lambda: update_open_items(items, replica.machine.store))
    return response


def _find_just_expired(replica: Replica) -> OpenReferences:
    """Return the reservations that have just expired and that another group coordinates. Runs on the apply thread.

    The result is empty if some have been overdue for longer, because a group is then unavailable and waiting would not
    help.
    """
    machine, now_ns = replica.machine, replica.now_ns()
    return machine.open_queries.find_overdue(
        0 if machine.ledger_state.has_overdue_remote_reservation(now_ns - EXPIRY_DELAY_NS_MAX) else now_ns
    )


def _copy_page(replica: Replica, list_kind: int, after: int, size: int) -> _OpenItemsPage:
    """Copy the `size` oldest open cross-group transactions and reservations after a page cursor.

    Runs on the apply thread.
    """
    transactions: list[OpenTransaction] = []
    if list_kind == TRANSACTIONS:
        transactions = _limit_by_legs(replica.machine.open_queries.list_open_transactions(after, size + 1), size)
        if transactions and replica.machine.open_queries.list_open_transactions(
            transactions[-1].stored_state.position, 1
        ):
            return _OpenItemsPage(
                transactions, _NO_ROWS, (TRANSACTIONS, transactions[-1].stored_state.position), replica.read_point()
            )
        after = -1
    room = size - len(transactions)
    if int(replica.machine.ledger_state.tables.counters[RESERVATION_HIGH_WATER]) > ROWS_PER_JOB_MAX:
        return _OpenItemsPage(transactions, _NO_ROWS, None, replica.read_point(), (after, room))
    rows = list_reservations_after(replica.machine.ledger_state, after, room + 1)
    page_rows = rows[:room]
    next_cursor = (RESERVATIONS, int(page_rows[-1, POSITION]) if room else -1) if len(rows) > room else None
    return _OpenItemsPage(transactions, page_rows, next_cursor, replica.read_point())


async def _list_visible_transactions(
    replica: Replica, list_kind: int, after: int, size: int, ledgers: Sequence[int], deadline_s: float
) -> _OpenItemsPage:
    """Start a page with the open transactions after a page cursor whose legs are all in `ledgers`.

    Other transactions are skipped before the page is cut, because short pages would reveal them.
    """
    transactions = list[OpenTransaction]()
    while list_kind == TRANSACTIONS and len(transactions) <= size:
        job = partial(_list_next_transactions, replica, after)
        candidates = await replica.read(CURRENT_STATE, deadline_s, job)
        for candidate in candidates:
            after = candidate.stored_state.position
            if np.isin(as_words(candidate.stored_state.transaction.rows)[:, LEDGER] & LOW_32_MASK, ledgers).all():
                transactions.append(candidate)
        if len(candidates) < IDS_PER_JOB_MAX:
            list_kind, after = RESERVATIONS, -1
    listed = _limit_by_legs(transactions, size)
    read_at = await replica.read(CURRENT_STATE, deadline_s, replica.read_point)
    if len(listed) < len(transactions):
        return _OpenItemsPage(listed, _NO_ROWS, (TRANSACTIONS, listed[-1].stored_state.position), read_at)
    return _OpenItemsPage(listed, _NO_ROWS, None, read_at, (after, size - len(listed)))


async def _with_reservations(
    replica: Replica, page: _OpenItemsPage, after: int, count: int, ledgers: Sequence[int], deadline_s: float
) -> _OpenItemsPage:
    """Add the `count` oldest reservations after a journal position to the page, scanning the table in several jobs.

    Reservations that end during the scan are omitted. `ledgers` lists the ledgers to include, or is empty for all.
    """
    oldest_reservations, start_row = np.empty((2, 0), np.int64), 0
    while True:
        job = partial(_scan_oldest_reservations, replica.machine.ledger_state, start_row, after, count + 1, ledgers)
        chunk_oldest, is_last = await replica.read(CURRENT_STATE, deadline_s, job)
        oldest_reservations = np.concatenate((oldest_reservations, chunk_oldest), axis=1)
        oldest_reservations = oldest_reservations[:, np.argsort(oldest_reservations[0], kind="stable")[: count + 1]]
        start_row += ROWS_PER_JOB_MAX
        if is_last:
            break
    page_candidates = oldest_reservations[:, :count]
    rows = await replica.read(
        CURRENT_STATE, deadline_s, partial(_copy_if_open, replica.machine.ledger_state, page_candidates)
    )
    next_cursor = (
        (RESERVATIONS, int(page_candidates[0, -1]) if count else -1) if oldest_reservations.shape[1] > count else None
    )
    return page._replace(reservations=rows, next_cursor=next_cursor, pending_scan=None)


def _scan_oldest_reservations(
    ledger_state: LedgerState, first: int, after: int, count: int, ledgers: Sequence[int]
) -> tuple[npt.NDArray[np.int64], bool]:
    """Scan one chunk of the reservation table for the `count` oldest reservations after a journal position.

    Returns their positions and row indexes, shape (2, n), and whether this chunk was the last. Runs on the apply
    thread.
    """
    high = int(ledger_state.tables.counters[RESERVATION_HIGH_WATER])
    table = ledger_state.tables.reservations[first : min(first + ROWS_PER_JOB_MAX, high)]
    matches = np.flatnonzero((table[:, POSITION] >= np.uint64(after + 1)) & (table[:, OPEN] != 0))
    if ledgers:
        matches = matches[np.isin(table[matches, _RESERVATION_LEDGER] & LOW_32_MASK, ledgers)]
    positions = table[matches, POSITION].astype(np.int64)
    oldest_indexes = np.argsort(positions, kind="stable")[:count]
    return np.stack((positions[oldest_indexes], matches[oldest_indexes] + first)), first + ROWS_PER_JOB_MAX >= high


def _copy_if_open(ledger_state: LedgerState, candidates: npt.NDArray[np.int64]) -> Words:
    """Copy the rows of the reservations in `candidates` that are still open.

    `candidates` holds their journal positions and their indexes in the reservation table. Runs on the apply thread.
    """
    rows: Words = ledger_state.tables.reservations[candidates[1] % len(ledger_state.tables.reservations)]
    open_rows: Words = rows[(rows[:, POSITION].astype(np.int64) == candidates[0]) & (rows[:, OPEN] != 0)]
    return open_rows


async def _read_reserve_events(replica: Replica, positions: Words, deadline_s: float) -> Iterator[Event]:
    """Read the RESERVE events at ascending journal positions.

    This takes several jobs, so that log records can be applied in between.
    """
    rows = [_NO_ROWS]
    for start_index in range(0, len(positions), IDS_PER_JOB_MAX):
        position_slice = positions[start_index : start_index + IDS_PER_JOB_MAX]
        job = partial(replica.machine.loader.stored_rows_at, position_slice)
        rows.append((await replica.read(CURRENT_STATE, deadline_s, job)).rows)
    return unpack(np.concatenate(rows).tobytes())


def _limit_by_legs(transactions: list[OpenTransaction], size: int) -> list[OpenTransaction]:
    """Truncate a page of open cross-group transactions to `size` transactions and `PAGE_SIZE_MAX` transfers in total.

    The first transaction is kept even if it has more transfers.
    """
    legs = np.cumsum([transaction.stored_state.transaction.leg_count for transaction in transactions])
    return transactions[: max(1, int(np.searchsorted(legs, PAGE_SIZE_MAX, "right")))][:size]


def _build_transaction_message(
    transaction: OpenTransaction, group: int, waits_for: BlockingGroupsLookup, now_ns: int
) -> OpenChainMessage:
    stored_state, planned = transaction.stored_state, transaction.stored_state.transaction
    return OpenChainMessage(
        id=planned.transaction_id,
        group=group,
        decider=planned.coordinator,
        groups=planned.groups,
        waits_for=sorted(waits_for(planned.transaction_id)) or [planned.coordinator],
        timestamp=stored_state.timestamp_ns,
        deadline=transaction.deadline_ns,
        age_ns=max(0, now_ns - stored_state.timestamp_ns),
        position=stored_state.position,
        legs=map(_build_leg_message, unpack(planned.rows), planned.plan.sides, stored_state.amounts, strict=True),
    )


def _build_leg_message(event: Event, side: LegGroups, amount: int) -> OpenLeg:
    return OpenLeg(
        id=event.id,
        kind=TransferKind.Name(event.kind),
        debit_account=event.debit,
        credit_account=event.credit,
        ledger=event.ledger,
        amount=uint128(amount),
        debit_group=side.debit,
        credit_group=side.credit,
        code=event.code,
        reference=id_or_empty(event.reference),
        is_condition=is_condition(event),
    )


def _build_reservation_message(row: Words, reserve_event: Event, group: int, now_ns: int) -> OpenReservation:
    identities = row[0:6].tobytes()
    coordinator = int(row[14]) >> 32 & 0xFFFF
    return OpenReservation(
        id=identities[0:16],
        debit_account=identities[16:32],
        credit_account=identities[32:48],
        ledger=int(row[14]) & 0xFFFFFFFF,
        amount=uint128(int(row[8]) | int(row[9] & ~TOP_BIT) << 64),  # The top bit marks a prepared adjustment.
        remaining=uint128(int(row[6]) | int(row[7]) << 64),
        timestamp=int(row[_TIMESTAMP]),
        deadline=int(row[10] & ~TOP_BIT),  # The top bit is the reservation's lock.
        age_ns=max(0, now_ns - int(row[_TIMESTAMP])),
        group=group,
        position=int(row[POSITION]),
        decider=coordinator - 1 if coordinator else group,
        code=reserve_event.code,
        reference=id_or_empty(reserve_event.reference),
    )


def _list_next_transactions(replica: Replica, after_position: int) -> list[OpenTransaction]:
    return replica.machine.open_queries.list_open_transactions(after_position, IDS_PER_JOB_MAX)
