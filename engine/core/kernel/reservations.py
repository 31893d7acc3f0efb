"""Kernel functions that open, commit, release and expire reservations."""

from typing import Final

import numpy as np

from engine.core.apply.batch_io import ReservationEnd
from engine.core.compiler.jit import entry, helper, outlined
from engine.core.formats.records import (
    AMOUNT,
    CREDITS_POSTED,
    CREDITS_RESERVED,
    DEBITS_POSTED,
    DEBITS_RESERVED,
    EFFECTIVE_AT,
    FOLLOWED,
    LAST_WORD,
    LEDGER,
    OPEN,
    REFERENCE,
    TIMESTAMP,
    Kind,
    Words,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_32
from engine.core.kernel.accounts import (
    CHUNK_SHIFT,
    add_returned_amount,
    decrease_counter,
    increase_counter,
    mark_account_dirty,
    refund_velocity_usage,
)
from engine.core.kernel.arrays import (
    DEADLINE_COUNT,
    FREE_RESERVATION_COUNT,
    GROUP,
    HASH_SEED,
    I64_NUMBER,
    REMOTE_DEADLINE_COUNT,
    RESERVATION_COUNT,
    RESERVATION_HIGH_WATER,
    TABLES_TYPE,
    U64_NUMBER,
    WORDS_TYPE,
    LedgerTables,
    U64Array,
    WorkArrays,
)
from engine.core.kernel.scheme_options import is_forced_commit, keeps_rest
from engine.core.kernel.tables import delete_entry, insert_entry, prefetch_row
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U64, ZERO, add, is_less, subtract
from engine.core.outcomes import Outcome
from engine.core.placement import hash_id

# Binary min-heaps of (deadline, position, reservation row), which give all replicas the same expiry order.
#
# `deadlines` holds the reservations that this group expires. `remote_deadlines` holds those that another group expires,
# whose remaining amount is in doubt from the deadline until that group reports it.
#
# An entry stays in its heap after its reservation ends early, until it reaches the top or the heaps are rebuilt. Such a
# stale entry points at a row that is free or holds a different reservation.
#
# The remote heap must not have two live entries for one reservation, because its entries are summed. Its entries
# therefore add the row's `deadline_moves` to the position, so that an entry stays stale if its deadline returns.

REMAINING: Final = 6
RESERVED: Final = 8
DEADLINE: Final = 10
RESERVED_AT: Final = 11
POSITION: Final = 12
ROWS: Final = 13


@helper
def _is_earlier(heap: U64Array, left: I64, right: I64) -> bool:
    return bool(heap[left, 0] < heap[right, 0] or (heap[left, 0] == heap[right, 0] and heap[left, 1] < heap[right, 1]))


@helper
def _swap(heap: U64Array, left: I64, right: I64) -> None:
    for word in range(3):
        saved_word = heap[left, word]
        heap[left, word] = heap[right, word]
        heap[right, word] = saved_word


@outlined
def _sift_down(heap: U64Array, heap_index: I64, heap_size: I64) -> None:
    while True:
        child = 2 * heap_index + 1
        if child >= heap_size:
            return
        if child + 1 < heap_size and _is_earlier(heap, child + 1, child):
            child += 1
        if not _is_earlier(heap, child, heap_index):
            return
        _swap(heap, child, heap_index)
        heap_index = child


@outlined
def push_deadline(
    tables: LedgerTables, heap: U64Array, counter: I64, deadline: U64, position: U64, reservation_row: I64
) -> None:
    """Push a reservation's deadline onto an expiry min-heap.

    `counter` is the index of the heap's size in `tables.counters`. The caller has ensured the heap's capacity.
    """
    heap_index = np.int64(tables.counters[counter])
    tables.counters[counter] += ONE
    heap[heap_index, 0], heap[heap_index, 1], heap[heap_index, 2] = deadline, position, np.uint64(reservation_row)
    while heap_index > 0 and _is_earlier(heap, heap_index, (heap_index - 1) // 2):
        _swap(heap, heap_index, (heap_index - 1) // 2)
        heap_index = (heap_index - 1) // 2


@outlined
def pop_deadline(tables: LedgerTables, heap: U64Array, counter: I64) -> None:
    """Remove the entry with the earliest deadline from a heap."""
    tables.counters[counter] -= ONE
    last_index = np.int64(tables.counters[counter])
    _swap(heap, np.int64(0), last_index)
    _sift_down(heap, np.int64(0), last_index)


@helper
def _is_stale(tables: LedgerTables, heap: U64Array, heap_index: I64, move_count: U64) -> bool:
    """Return whether an entry in an expiry heap refers to a reservation that has ended or has another deadline."""
    reservation_row = heap[heap_index, 2]
    return bool(
        tables.reservations[reservation_row, OPEN] == ZERO
        or tables.reservations[reservation_row, POSITION] + move_count != heap[heap_index, 1]
        # A rolled-back transfer frees its position, so a new reservation can have the same row and position.
        or tables.reservations[reservation_row, DEADLINE] != heap[heap_index, 0]
    )


@helper
def is_remote_entry_stale(tables: LedgerTables, heap_index: I64) -> bool:
    """Return whether an entry of `remote_deadlines` no longer describes an open reservation."""
    heap = tables.remote_deadlines
    return _is_stale(tables, heap, heap_index, tables.deadline_moves[heap[heap_index, 2]])


@outlined
def schedule_expiry(tables: LedgerTables, reservation_row: I64, is_local: bool) -> None:
    """Add a reservation's deadline to one of two expiry heaps, depending on whether this group or another must expire
    it.
    """
    deadline, position = (
        tables.reservations[reservation_row, DEADLINE],
        tables.reservations[reservation_row, POSITION],
    )
    if is_local:
        push_deadline(tables, tables.deadlines, np.int64(DEADLINE_COUNT), deadline, position, reservation_row)
        return
    # Expiry never pops the remote heap, so its stale entries are dropped here.
    while tables.counters[REMOTE_DEADLINE_COUNT] != ZERO and is_remote_entry_stale(tables, np.int64(0)):
        pop_deadline(tables, tables.remote_deadlines, np.int64(REMOTE_DEADLINE_COUNT))
    position += tables.deadline_moves[reservation_row]
    push_deadline(tables, tables.remote_deadlines, np.int64(REMOTE_DEADLINE_COUNT), deadline, position, reservation_row)


@entry((TABLES_TYPE, I64_NUMBER))
def rebuild_deadline_heaps(tables: LedgerTables, row_count: I64) -> None:
    """Rebuild both deadline heaps from the open reservations among the first `row_count` rows."""
    tables.counters[DEADLINE_COUNT] = tables.counters[REMOTE_DEADLINE_COUNT] = ZERO
    for reservation_row in range(row_count):
        if (
            tables.reservations[reservation_row, OPEN] != ZERO
            and ZERO < tables.reservations[reservation_row, DEADLINE] < TOP_BIT
        ):
            coordinator_plus_one = (tables.reservations[reservation_row, LEDGER] >> SHIFT_32) & LOW_16_MASK
            schedule_expiry(
                tables,
                np.int64(reservation_row),
                coordinator_plus_one == ZERO or coordinator_plus_one == tables.counters[GROUP] + ONE,
            )


COMMITTED: Final = np.uint8(ReservationEnd.COMMITTED)
RELEASED: Final = np.uint8(ReservationEnd.RELEASED)
_FREE_PREFETCH_DISTANCE: Final = np.uint64(8)
"""How many allocations ahead a free row of the reservation table is prefetched into the CPU cache."""
_NS_PER_S: Final = np.uint64(1_000_000_000)
_EXPIRED_META: Final = np.uint64((Outcome.POSTED << 32) | (Kind.EXPIRE << 16))


@helper
def read_debit_row(tables: LedgerTables, reservation_row: I64) -> I64:
    """Return the account table index of a reservation's debit account."""
    return np.int64(tables.reservations[reservation_row, ROWS] & LOW_32_MASK)


@helper
def read_credit_row(tables: LedgerTables, reservation_row: I64) -> I64:
    """Return the account table index of a reservation's credit account."""
    return np.int64(tables.reservations[reservation_row, ROWS] >> SHIFT_32)


@helper
def mark_reservation_dirty(tables: LedgerTables, reservation_row: I64) -> None:
    """Mark the chunk that holds this reservation as changed since the last checkpoint."""
    tables.dirty_reservations[reservation_row >> CHUNK_SHIFT] = 1


@helper
def is_coordinated_here(tables: LedgerTables, reservation_row: I64) -> bool:
    """Return whether this group decides a reservation's outcome, because it is local or this group coordinates it."""
    coordinator_plus_one = (tables.reservations[reservation_row, LEDGER] >> SHIFT_32) & LOW_16_MASK
    return bool(coordinator_plus_one == ZERO or coordinator_plus_one == tables.counters[GROUP] + ONE)


@helper
def is_reservation_locked(tables: LedgerTables, reservation_row: I64) -> bool:
    """Return whether a prepared transaction has locked a reservation that this group coordinates."""
    return bool(tables.reservations[reservation_row, DEADLINE] >= TOP_BIT)


@outlined
def set_reservation_lock(tables: LedgerTables, reservation_row: I64, is_locked: bool) -> None:
    """Lock or unlock a reservation that this group coordinates. The caller has ensured the expiry heap's capacity.

    The lock is the top bit of the deadline. It makes the reservation's heap entry stale, so that the reservation cannot
    expire. Unlocking adds a new entry, because the stale one may have been dropped. A duplicate entry is harmless.
    """
    if is_reservation_locked(tables, reservation_row) == is_locked:
        return
    tables.reservations[reservation_row, DEADLINE] ^= TOP_BIT
    mark_reservation_dirty(tables, reservation_row)
    if not is_locked and tables.reservations[reservation_row, DEADLINE] != ZERO:
        schedule_expiry(tables, reservation_row, True)


@outlined
def move_deadline(tables: LedgerTables, reservation_row: I64, deadline: U64) -> None:
    """Give an open reservation a new deadline. The caller has ensured the expiry heap's capacity."""
    old_deadline, is_local = (
        tables.reservations[reservation_row, DEADLINE],
        is_coordinated_here(tables, reservation_row),
    )
    if deadline == old_deadline:
        return
    if not is_local:
        tables.deadline_moves[reservation_row] += ONE
    tables.reservations[reservation_row, DEADLINE] = deadline
    mark_reservation_dirty(tables, reservation_row)
    schedule_expiry(tables, reservation_row, is_local)


@outlined
def settle_reservation(
    tables: LedgerTables, reservation_row: I64, low: U64, high: U64, returned_low: U64, returned_high: U64
) -> None:
    """Post part of a reservation's amount, and release another part back to its accounts.

    The posted amount is the 128-bit value (low, high), and the released amount is (returned_low, returned_high).
    """
    reservation, accounts = tables.reservations[reservation_row], tables.accounts
    taken_low, taken_high = add(low, high, returned_low, returned_high)
    reservation[REMAINING], reservation[REMAINING + 1] = subtract(
        reservation[REMAINING], reservation[REMAINING + 1], taken_low, taken_high
    )
    mark_reservation_dirty(tables, reservation_row)
    if reservation[ROWS] == ALL_ONES:
        return
    debit, credit = read_debit_row(tables, reservation_row), read_credit_row(tables, reservation_row)
    increase_counter(accounts, debit, DEBITS_POSTED, low, high)
    increase_counter(accounts, credit, CREDITS_POSTED, low, high)
    decrease_counter(accounts, debit, DEBITS_RESERVED, taken_low, taken_high)
    decrease_counter(accounts, credit, CREDITS_RESERVED, taken_low, taken_high)
    mark_account_dirty(tables, debit)
    mark_account_dirty(tables, credit)
    if returned_low | returned_high != ZERO:
        add_returned_amount(tables, debit, returned_low, returned_high)
        add_returned_amount(tables, credit, returned_low, returned_high)
        refund_velocity_usage(tables, debit, credit, reservation[RESERVED_AT], returned_low, returned_high)


@helper
def is_reservation_empty(tables: LedgerTables, reservation_row: I64) -> bool:
    """Return whether a reservation's remaining amount is zero."""
    return bool(
        tables.reservations[reservation_row, REMAINING] | tables.reservations[reservation_row, REMAINING + 1] == ZERO
    )


@helper
def _allocate_row(tables: LedgerTables) -> I64:
    """Allocate a row of the reservation table: one from the free list, or else the first row above the
    high-water mark.
    """
    counters = tables.counters
    if counters[FREE_RESERVATION_COUNT] != ZERO:
        counters[FREE_RESERVATION_COUNT] -= ONE
        if counters[FREE_RESERVATION_COUNT] >= _FREE_PREFETCH_DISTANCE:
            prefetch_row(
                tables.reservations,
                np.int64(tables.free_reservations[counters[FREE_RESERVATION_COUNT] - _FREE_PREFETCH_DISTANCE]),
            )
        return np.int64(tables.free_reservations[counters[FREE_RESERVATION_COUNT]])
    reservation_row = np.int64(counters[RESERVATION_HIGH_WATER])
    counters[RESERVATION_HIGH_WATER] += ONE
    return reservation_row


@outlined
def list_reservation(tables: LedgerTables, reservation_row: I64) -> None:
    """Mark a reservation whose fields have been written as open, and add it to the hash table of reservation ids."""
    reservation = tables.reservations[reservation_row]
    reservation[OPEN] = ONE
    id_hash = hash_id(reservation[0], reservation[1], tables.counters[HASH_SEED])
    insert_entry(tables.reservation_slots, id_hash, reservation_row)
    tables.counters[RESERVATION_COUNT] += ONE
    mark_reservation_dirty(tables, reservation_row)


@outlined
def unlist_reservation(tables: LedgerTables, reservation_row: I64) -> None:
    """Remove a reservation from the hash table and free its row. The row keeps its contents until it is reused."""
    delete_entry(tables.reservation_slots, tables.reservations, reservation_row, tables.counters[HASH_SEED])
    tables.reservations[reservation_row, OPEN] = ZERO
    tables.free_reservations[tables.counters[FREE_RESERVATION_COUNT]] = np.uint64(reservation_row)
    tables.counters[FREE_RESERVATION_COUNT] += ONE
    tables.counters[RESERVATION_COUNT] -= ONE
    mark_reservation_dirty(tables, reservation_row)


@outlined
def relist_reservation(tables: LedgerTables, reservation_row: I64) -> None:
    """Reopen the most recently removed reservation during a rollback, which undoes `unlist_reservation`."""
    tables.counters[FREE_RESERVATION_COUNT] -= ONE
    list_reservation(tables, reservation_row)


@outlined
def open_reservation(
    tables: LedgerTables,
    rows: Words,
    row_index: I64,
    debit: I64,
    credit: I64,
    position: U64,
    since_ns: U64,
    groups: U64,
) -> I64:
    """Open a reservation without scheduling its expiry, and return its index in the reservation table.

    `debit` and `credit` are account table indices, and are both negative if other groups own both accounts. The timeout
    counts from `since_ns`. `groups` packs the coordinator and the other group of a cross-group reservation, as in the
    upper half of the row's word 14, and is 0 for a local reservation.
    """
    reservation_row = _allocate_row(tables)
    reservation = tables.reservations[reservation_row]
    for word in range(6):
        reservation[word] = rows[row_index, word]
    reservation[REMAINING], reservation[REMAINING + 1] = rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1]
    reservation[RESERVED], reservation[RESERVED + 1] = rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1]
    timeout_s = rows[row_index, LEDGER] >> SHIFT_32
    reservation[DEADLINE] = since_ns + timeout_s * _NS_PER_S if timeout_s != ZERO else ZERO
    reservation[RESERVED_AT] = rows[row_index, TIMESTAMP]
    reservation[POSITION] = position
    reservation[ROWS] = np.uint64(debit) | (np.uint64(credit) << SHIFT_32) if debit >= 0 else ALL_ONES
    reservation[LEDGER] = (rows[row_index, LEDGER] & LOW_32_MASK) | (groups << SHIFT_32)
    list_reservation(tables, reservation_row)
    if debit >= 0:
        increase_counter(tables.accounts, debit, DEBITS_RESERVED, rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1])
        increase_counter(
            tables.accounts, credit, CREDITS_RESERVED, rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1]
        )
        mark_account_dirty(tables, debit)
        mark_account_dirty(tables, credit)
    return reservation_row


@outlined
def reserve(
    tables: LedgerTables,
    rows: Words,
    row_index: I64,
    debit: I64,
    credit: I64,
    position: U64,
    since_ns: U64,
    groups: U64,
) -> I64:
    """Open the reservation that a stored RESERVE row describes, schedule its expiry, and return its row."""
    reservation_row = open_reservation(tables, rows, row_index, debit, credit, position, since_ns, groups)
    if tables.reservations[reservation_row, DEADLINE] != ZERO:
        schedule_expiry(tables, reservation_row, is_coordinated_here(tables, reservation_row))
    return reservation_row


@helper
def compute_returned_amount(
    tables: LedgerTables, reservation_row: I64, low: U64, high: U64, last_word: U64
) -> tuple[U64, U64]:
    """Return how much of a reservation a RELEASE, or a COMMIT of (low, high), frees. `last_word` is the transfer's."""
    left_low, left_high = (
        tables.reservations[reservation_row, REMAINING],
        tables.reservations[reservation_row, REMAINING + 1],
    )
    if is_forced_commit(last_word):
        return (
            (low, high) if keeps_rest(last_word) and is_less(low, high, left_low, left_high) else (left_low, left_high)
        )
    return (ZERO, ZERO) if keeps_rest(last_word) else subtract(left_low, left_high, low, high)


@helper
def compute_covered_amount(low: U64, high: U64, last_word: U64) -> tuple[U64, U64]:
    """Return the part of a COMMIT's amount that its reservation pays. The caller posts a forced commit itself."""
    return (ZERO, ZERO) if is_forced_commit(last_word) else (low, high)


@outlined
def commit_reservation(tables: LedgerTables, reservation_row: I64, low: U64, high: U64, last_word: U64) -> bool:
    """Apply a COMMIT of (low, high) to its reservation, and return whether the reservation ended."""
    returned_low, returned_high = compute_returned_amount(tables, reservation_row, low, high, last_word)
    low, high = compute_covered_amount(low, high, last_word)
    settle_reservation(tables, reservation_row, low, high, returned_low, returned_high)
    if not is_reservation_empty(tables, reservation_row):
        return False
    unlist_reservation(tables, reservation_row)
    return True


@outlined
def release_reservation(tables: LedgerTables, reservation_row: I64) -> None:
    """End a reservation, and return its remaining amount to its accounts."""
    settle_reservation(
        tables,
        reservation_row,
        ZERO,
        ZERO,
        tables.reservations[reservation_row, REMAINING],
        tables.reservations[reservation_row, REMAINING + 1],
    )
    unlist_reservation(tables, reservation_row)


@outlined
def apply_remote_settlement(
    tables: LedgerTables,
    reservation_row: I64,
    low: U64,
    high: U64,
    returned_low: U64,
    returned_high: U64,
    end_code: U64,
    keep_rest: bool,
) -> bool:
    """Apply another group's decision to a reservation that it coordinates, and return whether the reservation ended.

    Decisions can arrive in any order. An ended reservation therefore keeps its row until its remaining amount is zero.
    """
    settle_reservation(tables, reservation_row, low, high, returned_low, returned_high)
    is_empty = is_reservation_empty(tables, reservation_row)
    has_ended = bool(tables.reservations[reservation_row, OPEN] == ONE and (is_empty or not keep_rest))
    if has_ended:
        tables.reservations[reservation_row, OPEN] = ONE + end_code
    if is_empty:
        unlist_reservation(tables, reservation_row)
    return has_ended


@helper
def _write_expiry(tables: LedgerTables, rows: Words, row_index: I64, reservation_row: I64, timestamp_ns: U64) -> None:
    reservation = tables.reservations[reservation_row]
    for word in range(8):
        rows[row_index, word] = reservation[word]
    rows[row_index, FOLLOWED], rows[row_index, FOLLOWED + 1] = reservation[0], reservation[1]
    rows[row_index, REFERENCE], rows[row_index, REFERENCE + 1], rows[row_index, EFFECTIVE_AT] = ZERO, ZERO, ZERO
    rows[row_index, TIMESTAMP] = timestamp_ns
    rows[row_index, LEDGER] = reservation[LEDGER] & LOW_32_MASK
    rows[row_index, LAST_WORD] = _EXPIRED_META


@entry((TABLES_TYPE, WORDS_TYPE, U64_NUMBER, U64_NUMBER))
def expire_due(tables: LedgerTables, rows: Words, record_time_ns: U64, first_timestamp_ns: U64) -> I64:
    """Expire the reservations that are due, by deadline and then by position. Return the number of EXPIRE rows written.

    At most `len(rows)` are expired. The first row gets `first_timestamp_ns`, and each later row one nanosecond more.
    """
    written_count = 0
    while written_count < len(rows) and tables.counters[DEADLINE_COUNT] != ZERO:
        if not _is_stale(tables, tables.deadlines, np.int64(0), ZERO):
            if tables.deadlines[0, 0] > record_time_ns:
                break
            reservation_row = np.int64(tables.deadlines[0, 2])
            _write_expiry(tables, rows, written_count, reservation_row, first_timestamp_ns + np.uint64(written_count))
            release_reservation(tables, reservation_row)
            written_count += 1
        pop_deadline(tables, tables.deadlines, np.int64(DEADLINE_COUNT))
    return written_count


@helper
def read_ended(work: WorkArrays, stored_index: I64) -> np.uint8:
    """Return the `ReservationEnd` code of a preloaded or newly written journal row."""
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        return np.uint8(work.preloaded_ended[stored_index])
    return np.uint8(work.ended[stored_index - preloaded_count])


@helper
def mark_ended(work: WorkArrays, stored_index: I64, end_code: np.uint8) -> None:
    """Record whether a reservation was committed, released or expired, so that later transfers in the batch see it."""
    preloaded_count = len(work.preloaded_rows)
    if stored_index < preloaded_count:
        work.preloaded_ended[stored_index] = end_code
    else:
        work.ended[stored_index - preloaded_count] = end_code
