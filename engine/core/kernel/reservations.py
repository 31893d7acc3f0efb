"""Kernel functions that open, commit, release and expire reservations."""

from typing import Final

import numpy as np

from engine.core.batch_io import Ended
from engine.core.jit import entry, helper, outlined
from engine.core.kernel.accounts import (
    CHUNK_SHIFT,
    CREDITS_POSTED,
    CREDITS_RESERVED,
    DEBITS_POSTED,
    DEBITS_RESERVED,
    M16,
    M32,
    SHIFT_32,
    count_given_back,
    lower_counter,
    raise_counter,
    touch_account,
    uncount,
)
from engine.core.kernel.arrays import (
    DEADLINE_COUNT,
    FAR_DEADLINE_COUNT,
    FREE_COUNT,
    GROUP,
    HASH_SEED,
    I64_NUMBER,
    RESERVATION_COUNT,
    RESERVATION_HIGH,
    TABLES_TYPE,
    U64_NUMBER,
    WORDS_TYPE,
    Tables,
    U64Array,
    Work,
)
from engine.core.kernel.tables import delete, insert, prefetch_row
from engine.core.kernel.u128 import FULL, I64, ONE, U64, ZERO, add, subtract
from engine.core.outcomes import Outcome
from engine.core.placement import hash_id
from engine.core.records import AMOUNT, EFFECTIVE_AT, FOLLOWED, LAST, LEDGER, REFERENCE, TIMESTAMP, Kind, Words

# Binary min-heaps of (deadline, position, reservation row), which give all replicas the same expiry order.
#
# `deadlines` holds the reservations that this group expires. `remote_deadlines` holds those that another group expires,
# whose remaining amount is in doubt from the deadline until that group reports it.
#
# An entry stays in its heap after its reservation ends early, until it reaches the top or the heaps are rebuilt. Such a
# stale entry points at a row that is free or holds a different reservation.

_POSITION_WORD: Final = 12
_DEADLINE_WORD: Final = 10
_GROUPS_WORD: Final = 14
_OPEN_WORD: Final = 15
_SHIFT_32: Final = np.uint64(32)
_M16: Final = np.uint64(0xFFFF)


@helper
def _before(heap: U64Array, a: I64, b: I64) -> bool:
    return bool(heap[a, 0] < heap[b, 0] or (heap[a, 0] == heap[b, 0] and heap[a, 1] < heap[b, 1]))


@helper
def _swap(heap: U64Array, a: I64, b: I64) -> None:
    for word in range(3):
        saved_word = heap[a, word]
        heap[a, word] = heap[b, word]
        heap[b, word] = saved_word


@outlined
def _sink(heap: U64Array, at: I64, count: I64) -> None:
    while True:
        child = 2 * at + 1
        if child >= count:
            return
        if child + 1 < count and _before(heap, child + 1, child):
            child += 1
        if not _before(heap, child, at):
            return
        _swap(heap, child, at)
        at = child


@outlined
def push_deadline(tables: Tables, heap: U64Array, counter: I64, deadline: U64, position: U64, row: I64) -> None:
    """Push an entry onto a deadline heap whose size is at index `counter`. The caller has ensured its capacity."""
    heap_index = np.int64(tables.counters[counter])
    tables.counters[counter] += ONE
    heap[heap_index, 0], heap[heap_index, 1], heap[heap_index, 2] = deadline, position, np.uint64(row)
    while heap_index > 0 and _before(heap, heap_index, (heap_index - 1) // 2):
        _swap(heap, heap_index, (heap_index - 1) // 2)
        heap_index = (heap_index - 1) // 2


@outlined
def pop_deadline(tables: Tables, heap: U64Array, counter: I64) -> None:
    """Remove the entry with the earliest deadline from a heap."""
    tables.counters[counter] -= ONE
    last = np.int64(tables.counters[counter])
    _swap(heap, np.int64(0), last)
    _sink(heap, np.int64(0), last)


@helper
def is_stale(tables: Tables, heap: U64Array, at: I64) -> bool:
    """Return whether a heap entry's reservation has already ended."""
    reservation_row = heap[at, 2]
    return bool(
        tables.reservations[reservation_row, _OPEN_WORD] == ZERO
        or tables.reservations[reservation_row, _POSITION_WORD] != heap[at, 1]
        # A rolled-back transfer frees its position, so a new reservation can have the same row and position.
        or tables.reservations[reservation_row, _DEADLINE_WORD] != heap[at, 0]
    )


@outlined
def note_deadline(tables: Tables, row: I64, decided_here: bool) -> None:
    """Add a reservation's deadline to the local or the remote heap, depending on which group expires it."""
    deadline, position = tables.reservations[row, _DEADLINE_WORD], tables.reservations[row, _POSITION_WORD]
    if decided_here:
        push_deadline(tables, tables.deadlines, np.int64(DEADLINE_COUNT), deadline, position, row)
        return
    # Expiry never pops the remote heap, so its stale entries are dropped here.
    while tables.counters[FAR_DEADLINE_COUNT] != ZERO and is_stale(tables, tables.far_deadlines, np.int64(0)):
        pop_deadline(tables, tables.far_deadlines, np.int64(FAR_DEADLINE_COUNT))
    push_deadline(tables, tables.far_deadlines, np.int64(FAR_DEADLINE_COUNT), deadline, position, row)


@entry((TABLES_TYPE, I64_NUMBER))
def fill_deadlines(tables: Tables, count: I64) -> None:
    """Rebuild both deadline heaps from the open reservations among the first `row_count` rows."""
    tables.counters[DEADLINE_COUNT] = tables.counters[FAR_DEADLINE_COUNT] = ZERO
    for reservation_row in range(count):
        if (
            tables.reservations[reservation_row, _OPEN_WORD] != ZERO
            and tables.reservations[reservation_row, _DEADLINE_WORD] != ZERO
        ):
            coordinator_plus_one = (tables.reservations[reservation_row, _GROUPS_WORD] >> _SHIFT_32) & _M16
            note_deadline(
                tables,
                np.int64(reservation_row),
                coordinator_plus_one == ZERO or coordinator_plus_one == tables.counters[GROUP] + ONE,
            )


REMAINING: Final = 6
RESERVED: Final = 8
DEADLINE: Final = 10
RESERVED_AT: Final = 11
POSITION: Final = 12
ROWS: Final = 13
OPEN: Final = 15

COMMITTED: Final = np.uint8(Ended.COMMITTED)
RELEASED: Final = np.uint8(Ended.RELEASED)
_FREE_AHEAD: Final = np.uint64(8)
"""How many allocations ahead a free reservation row is prefetched."""
_NS_PER_S: Final = np.uint64(1_000_000_000)
_EXPIRED_META: Final = np.uint64((Outcome.POSTED << 32) | (Kind.EXPIRE << 16))


@helper
def debit_row_of(tables: Tables, row: I64) -> I64:
    """Return the row of a reservation's debit account."""
    return np.int64(tables.reservations[row, ROWS] & M32)


@helper
def credit_row_of(tables: Tables, row: I64) -> I64:
    """Return the row of a reservation's credit account."""
    return np.int64(tables.reservations[row, ROWS] >> SHIFT_32)


@helper
def touch_reservation(tables: Tables, row: I64) -> None:
    """Mark the chunk that holds this reservation as changed since the last checkpoint."""
    tables.dirty_reservations[row >> CHUNK_SHIFT] = 1


@helper
def decided_here(tables: Tables, row: I64) -> bool:
    """Return whether this group decides a reservation's outcome, because it is local or this group coordinates it."""
    coordinator_plus_one = (tables.reservations[row, LEDGER] >> SHIFT_32) & M16
    return bool(coordinator_plus_one == ZERO or coordinator_plus_one == tables.counters[GROUP] + ONE)


@outlined
def settle(tables: Tables, row: I64, low: U64, high: U64, back_low: U64, back_high: U64) -> None:
    """Post the amount (low, high) from a reservation, and return (returned_low, returned_high) to its accounts."""
    reservation, accounts = tables.reservations[row], tables.accounts
    taken_low, taken_high = add(low, high, back_low, back_high)
    reservation[REMAINING], reservation[REMAINING + 1] = subtract(
        reservation[REMAINING], reservation[REMAINING + 1], taken_low, taken_high
    )
    touch_reservation(tables, row)
    if reservation[ROWS] == FULL:
        return
    debit, credit = debit_row_of(tables, row), credit_row_of(tables, row)
    raise_counter(accounts, debit, DEBITS_POSTED, low, high)
    raise_counter(accounts, credit, CREDITS_POSTED, low, high)
    lower_counter(accounts, debit, DEBITS_RESERVED, taken_low, taken_high)
    lower_counter(accounts, credit, CREDITS_RESERVED, taken_low, taken_high)
    touch_account(tables, debit)
    touch_account(tables, credit)
    if back_low | back_high != ZERO:
        count_given_back(tables, debit, back_low, back_high)
        count_given_back(tables, credit, back_low, back_high)
        uncount(tables, debit, credit, reservation[RESERVED_AT], back_low, back_high)


@helper
def is_empty(tables: Tables, row: I64) -> bool:
    """Return whether a reservation's remaining amount is zero."""
    return bool(tables.reservations[row, REMAINING] | tables.reservations[row, REMAINING + 1] == ZERO)


@helper
def _take_row(tables: Tables) -> I64:
    """Take a row from the free list, or else the first row above the high-water mark."""
    counters = tables.counters
    if counters[FREE_COUNT] != ZERO:
        counters[FREE_COUNT] -= ONE
        if counters[FREE_COUNT] >= _FREE_AHEAD:
            prefetch_row(tables.reservations, np.int64(tables.free_reservations[counters[FREE_COUNT] - _FREE_AHEAD]))
        return np.int64(tables.free_reservations[counters[FREE_COUNT]])
    reservation_row = np.int64(counters[RESERVATION_HIGH])
    counters[RESERVATION_HIGH] += ONE
    return reservation_row


@outlined
def list_reservation(tables: Tables, row: I64) -> None:
    """Mark a filled reservation row as open, and add it to the hash table."""
    reservation = tables.reservations[row]
    reservation[OPEN] = ONE
    id_hash = hash_id(reservation[0], reservation[1], tables.counters[HASH_SEED])
    insert(tables.reservation_slots, id_hash, row)
    tables.counters[RESERVATION_COUNT] += ONE
    touch_reservation(tables, row)


@outlined
def unlist_reservation(tables: Tables, row: I64) -> None:
    """Remove a reservation from the hash table and free its row. The row keeps its contents until it is reused."""
    delete(tables.reservation_slots, tables.reservations, row, tables.counters[HASH_SEED])
    tables.reservations[row, OPEN] = ZERO
    tables.free_reservations[tables.counters[FREE_COUNT]] = np.uint64(row)
    tables.counters[FREE_COUNT] += ONE
    tables.counters[RESERVATION_COUNT] -= ONE
    touch_reservation(tables, row)


@outlined
def relist_reservation(tables: Tables, row: I64) -> None:
    """Undo the most recent `unlist_reservation`."""
    tables.counters[FREE_COUNT] -= ONE
    list_reservation(tables, row)


@outlined
def open_reservation(
    tables: Tables, rows: Words, at: I64, debit: I64, credit: I64, position: U64, since_ns: U64, groups: U64
) -> I64:
    """Open a reservation without scheduling its expiry, and return its row.

    `debit` and `credit` are account rows, and are both negative if both sides are remote. The timeout counts from
    `since_ns`. `groups` is the upper half of word 14 for a cross-group reservation, and 0 for a local one.
    """
    reservation_row = _take_row(tables)
    reservation = tables.reservations[reservation_row]
    for word in range(6):
        reservation[word] = rows[at, word]
    reservation[REMAINING], reservation[REMAINING + 1] = rows[at, AMOUNT], rows[at, AMOUNT + 1]
    reservation[RESERVED], reservation[RESERVED + 1] = rows[at, AMOUNT], rows[at, AMOUNT + 1]
    timeout_s = rows[at, LEDGER] >> SHIFT_32
    reservation[DEADLINE] = since_ns + timeout_s * _NS_PER_S if timeout_s != ZERO else ZERO
    reservation[RESERVED_AT] = rows[at, TIMESTAMP]
    reservation[POSITION] = position
    reservation[ROWS] = np.uint64(debit) | (np.uint64(credit) << SHIFT_32) if debit >= 0 else FULL
    reservation[LEDGER] = (rows[at, LEDGER] & M32) | (groups << SHIFT_32)
    list_reservation(tables, reservation_row)
    if debit >= 0:
        raise_counter(tables.accounts, debit, DEBITS_RESERVED, rows[at, AMOUNT], rows[at, AMOUNT + 1])
        raise_counter(tables.accounts, credit, CREDITS_RESERVED, rows[at, AMOUNT], rows[at, AMOUNT + 1])
        touch_account(tables, debit)
        touch_account(tables, credit)
    return reservation_row


@outlined
def reserve(
    tables: Tables, rows: Words, at: I64, debit: I64, credit: I64, position: U64, since_ns: U64, groups: U64
) -> I64:
    """Open the reservation that a stored RESERVE row describes, schedule its expiry, and return its row."""
    reservation_row = open_reservation(tables, rows, at, debit, credit, position, since_ns, groups)
    if tables.reservations[reservation_row, DEADLINE] != ZERO:
        note_deadline(tables, reservation_row, decided_here(tables, reservation_row))
    return reservation_row


@helper
def rest_after(tables: Tables, row: I64, low: U64, high: U64, keep_rest: bool) -> tuple[U64, U64]:
    """Return the amount that a COMMIT of (low, high) returns from a reservation, which is 0 with KEEP_REST."""
    if keep_rest:
        return ZERO, ZERO
    return subtract(tables.reservations[row, REMAINING], tables.reservations[row, REMAINING + 1], low, high)


@outlined
def commit(tables: Tables, row: I64, low: U64, high: U64, keep_rest: bool) -> bool:
    """Post an amount from a reservation, and return whether the reservation ended."""
    returned_low, returned_high = rest_after(tables, row, low, high, keep_rest)
    settle(tables, row, low, high, returned_low, returned_high)
    if not is_empty(tables, row):
        return False
    unlist_reservation(tables, row)
    return True


@outlined
def release(tables: Tables, row: I64) -> None:
    """End a reservation, and return its remaining amount to its accounts."""
    settle(tables, row, ZERO, ZERO, tables.reservations[row, REMAINING], tables.reservations[row, REMAINING + 1])
    unlist_reservation(tables, row)


@outlined
def obey(
    tables: Tables, row: I64, low: U64, high: U64, back_low: U64, back_high: U64, how: U64, keep_rest: bool
) -> bool:
    """Apply another group's decision to a reservation that it coordinates, and return whether the reservation ended.

    Decisions can arrive in any order. An ended reservation therefore keeps its row until its remaining amount is zero.
    """
    settle(tables, row, low, high, back_low, back_high)
    empty = is_empty(tables, row)
    ends = bool(tables.reservations[row, OPEN] == ONE and (empty or not keep_rest))
    if ends:
        tables.reservations[row, OPEN] = ONE + how
    if empty:
        unlist_reservation(tables, row)
    return ends


@helper
def _write_expiry(tables: Tables, rows: Words, at: I64, row: I64, timestamp_ns: U64) -> None:
    reservation = tables.reservations[row]
    for word in range(8):
        rows[at, word] = reservation[word]
    rows[at, FOLLOWED], rows[at, FOLLOWED + 1] = reservation[0], reservation[1]
    rows[at, REFERENCE], rows[at, REFERENCE + 1], rows[at, EFFECTIVE_AT] = ZERO, ZERO, ZERO
    rows[at, TIMESTAMP] = timestamp_ns
    rows[at, LEDGER] = reservation[LEDGER] & M32
    rows[at, LAST] = _EXPIRED_META


@entry((TABLES_TYPE, WORDS_TYPE, U64_NUMBER, U64_NUMBER))
def expire_due(tables: Tables, rows: Words, record_time_ns: U64, first_timestamp_ns: U64) -> I64:
    """Expire the reservations that are due, by deadline and then by position. Return the number of EXPIRE rows written.

    At most `len(rows)` are expired. The first row gets `first_timestamp_ns`, and each later row one nanosecond more.
    """
    written_count = 0
    while written_count < len(rows) and tables.counters[DEADLINE_COUNT] != ZERO:
        if not is_stale(tables, tables.deadlines, np.int64(0)):
            if tables.deadlines[0, 0] > record_time_ns:
                break
            reservation_row = np.int64(tables.deadlines[0, 2])
            _write_expiry(tables, rows, written_count, reservation_row, first_timestamp_ns + np.uint64(written_count))
            release(tables, reservation_row)
            written_count += 1
        pop_deadline(tables, tables.deadlines, np.int64(DEADLINE_COUNT))
    return written_count


@helper
def mark_ended(work: Work, stored: I64, how: np.uint8) -> None:
    """Record on a stored RESERVE how its reservation ended."""
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        work.known_ended[stored] = how
    else:
        work.ended[stored - preloaded_count] = how
