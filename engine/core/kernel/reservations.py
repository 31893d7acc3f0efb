"""Open reservations in the compiled kernel: opening, committing, giving back, expiry."""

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

# Binary heaps of (deadline, position, reservation row): what expires next, in one order for all replicas.
#
# One heap has what this group ends at its deadline. The other has what another group ends: past its deadline nobody
# here knows what is left of it, until that group says so.
#
# Entries of reservations that ended early stay until they are met, or the heaps are made anew: a stale one names a row
# that is free, or that holds a reservation made at another journal position.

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
        kept = heap[a, word]
        heap[a, word] = heap[b, word]
        heap[b, word] = kept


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
    """Add one entry to a heap whose length stands in `counter`; room for it was made before the batch."""
    at = np.int64(tables.counters[counter])
    tables.counters[counter] += ONE
    heap[at, 0], heap[at, 1], heap[at, 2] = deadline, position, np.uint64(row)
    while at > 0 and _before(heap, at, (at - 1) // 2):
        _swap(heap, at, (at - 1) // 2)
        at = (at - 1) // 2


@outlined
def pop_deadline(tables: Tables, heap: U64Array, counter: I64) -> None:
    """Remove the first entry."""
    tables.counters[counter] -= ONE
    last = np.int64(tables.counters[counter])
    _swap(heap, np.int64(0), last)
    _sink(heap, np.int64(0), last)


@helper
def is_stale(tables: Tables, heap: U64Array, at: I64) -> bool:
    """Whether the entry's reservation has ended."""
    row = heap[at, 2]
    return bool(
        tables.reservations[row, _OPEN_WORD] == ZERO
        or tables.reservations[row, _POSITION_WORD] != heap[at, 1]
        # What was short gave its position back: another reservation may stand at it, in the same row.
        or tables.reservations[row, _DEADLINE_WORD] != heap[at, 0]
    )


@outlined
def note_deadline(tables: Tables, row: I64, decided_here: bool) -> None:
    """Add a reservation that has a deadline to the heap of the group that ends it."""
    deadline, position = tables.reservations[row, _DEADLINE_WORD], tables.reservations[row, _POSITION_WORD]
    if decided_here:
        push_deadline(tables, tables.deadlines, np.int64(DEADLINE_COUNT), deadline, position, row)
        return
    # Nothing here pops what others end: let the heap get rid of those that have ended as new ones come.
    while tables.counters[FAR_DEADLINE_COUNT] != ZERO and is_stale(tables, tables.far_deadlines, np.int64(0)):
        pop_deadline(tables, tables.far_deadlines, np.int64(FAR_DEADLINE_COUNT))
    push_deadline(tables, tables.far_deadlines, np.int64(FAR_DEADLINE_COUNT), deadline, position, row)


@entry((TABLES_TYPE, I64_NUMBER))
def fill_deadlines(tables: Tables, count: I64) -> None:
    """Make the heaps from the open ones among the first `count` reservation rows."""
    tables.counters[DEADLINE_COUNT] = tables.counters[FAR_DEADLINE_COUNT] = ZERO
    for row in range(count):
        if tables.reservations[row, _OPEN_WORD] != ZERO and tables.reservations[row, _DEADLINE_WORD] != ZERO:
            decider = (tables.reservations[row, _GROUPS_WORD] >> _SHIFT_32) & _M16
            note_deadline(tables, np.int64(row), decider == ZERO or decider == tables.counters[GROUP] + ONE)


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
"""So many holds before a free row is taken, it is fetched."""
_NS_PER_S: Final = np.uint64(1_000_000_000)
_EXPIRED_META: Final = np.uint64((Outcome.POSTED << 32) | (Kind.EXPIRE << 16))


@helper
def debit_row_of(tables: Tables, row: I64) -> I64:
    """Return the account row of a reservation's debit side."""
    return np.int64(tables.reservations[row, ROWS] & M32)


@helper
def credit_row_of(tables: Tables, row: I64) -> I64:
    """Return the account row of a reservation's credit side."""
    return np.int64(tables.reservations[row, ROWS] >> SHIFT_32)


@helper
def touch_reservation(tables: Tables, row: I64) -> None:
    """Mark the chunk of this row as changed since the last checkpoint."""
    tables.dirty_reservations[row >> CHUNK_SHIFT] = 1


@helper
def decided_here(tables: Tables, row: I64) -> bool:
    """Whether this group's log orders the reservation's life: it is local, or the hold of a chain that it decides."""
    decider = (tables.reservations[row, LEDGER] >> SHIFT_32) & M16
    return bool(decider == ZERO or decider == tables.counters[GROUP] + ONE)


@outlined
def settle(tables: Tables, row: I64, low: U64, high: U64, back_low: U64, back_high: U64) -> None:
    """Post the first amount of a reservation, and give back the second one."""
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
    """Whether nothing is reserved any more."""
    return bool(tables.reservations[row, REMAINING] | tables.reservations[row, REMAINING + 1] == ZERO)


@helper
def _take_row(tables: Tables) -> I64:
    counters = tables.counters
    if counters[FREE_COUNT] != ZERO:
        counters[FREE_COUNT] -= ONE
        if counters[FREE_COUNT] >= _FREE_AHEAD:
            prefetch_row(tables.reservations, np.int64(tables.free_reservations[counters[FREE_COUNT] - _FREE_AHEAD]))
        return np.int64(tables.free_reservations[counters[FREE_COUNT]])
    row = np.int64(counters[RESERVATION_HIGH])
    counters[RESERVATION_HIGH] += ONE
    return row


@outlined
def list_reservation(tables: Tables, row: I64) -> None:
    """Make the filled row an open reservation."""
    reservation = tables.reservations[row]
    reservation[OPEN] = ONE
    digest = hash_id(reservation[0], reservation[1], tables.counters[HASH_SEED])
    insert(tables.reservation_slots, digest, row)
    tables.counters[RESERVATION_COUNT] += ONE
    touch_reservation(tables, row)


@outlined
def unlist_reservation(tables: Tables, row: I64) -> None:
    """End the reservation; its row is free, and keeps its words until it is taken again."""
    delete(tables.reservation_slots, tables.reservations, row, tables.counters[HASH_SEED])
    tables.reservations[row, OPEN] = ZERO
    tables.free_reservations[tables.counters[FREE_COUNT]] = np.uint64(row)
    tables.counters[FREE_COUNT] += ONE
    tables.counters[RESERVATION_COUNT] -= ONE
    touch_reservation(tables, row)


@outlined
def relist_reservation(tables: Tables, row: I64) -> None:
    """Undo the latest `unlist_reservation`."""
    tables.counters[FREE_COUNT] -= ONE
    list_reservation(tables, row)


@outlined
def open_reservation(
    tables: Tables, rows: Words, at: I64, debit: I64, credit: I64, position: U64, since_ns: U64, groups: U64
) -> I64:
    """As `reserve`, but for a moment: nothing will expire it.

    debit, credit: account rows, both negative if this group runs neither. since_ns: from when its timeout counts.
    groups: of a cross-group hold, what stands above the ledger in word 14; 0 for local ones.
    """
    row = _take_row(tables)
    reservation = tables.reservations[row]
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
    list_reservation(tables, row)
    if debit >= 0:
        raise_counter(tables.accounts, debit, DEBITS_RESERVED, rows[at, AMOUNT], rows[at, AMOUNT + 1])
        raise_counter(tables.accounts, credit, CREDITS_RESERVED, rows[at, AMOUNT], rows[at, AMOUNT + 1])
        touch_account(tables, debit)
        touch_account(tables, credit)
    return row


@outlined
def reserve(
    tables: Tables, rows: Words, at: I64, debit: I64, credit: I64, position: U64, since_ns: U64, groups: U64
) -> I64:
    """Open the reservation that the stored RESERVE row `at` describes; return its row."""
    row = open_reservation(tables, rows, at, debit, credit, position, since_ns, groups)
    if tables.reservations[row, DEADLINE] != ZERO:
        note_deadline(tables, row, decided_here(tables, row))
    return row


@helper
def rest_after(tables: Tables, row: I64, low: U64, high: U64, keep_rest: bool) -> tuple[U64, U64]:
    """Return what a COMMIT of this amount gives back where it is decided."""
    if keep_rest:
        return ZERO, ZERO
    return subtract(tables.reservations[row, REMAINING], tables.reservations[row, REMAINING + 1], low, high)


@outlined
def commit(tables: Tables, row: I64, low: U64, high: U64, keep_rest: bool) -> bool:
    """Post up to what is left of a reservation; return whether that ended it."""
    back_low, back_high = rest_after(tables, row, low, high, keep_rest)
    settle(tables, row, low, high, back_low, back_high)
    if not is_empty(tables, row):
        return False
    unlist_reservation(tables, row)
    return True


@outlined
def release(tables: Tables, row: I64) -> None:
    """Give back what is left of a reservation, and end it."""
    settle(tables, row, ZERO, ZERO, tables.reservations[row, REMAINING], tables.reservations[row, REMAINING + 1])
    unlist_reservation(tables, row)


@outlined
def obey(
    tables: Tables, row: I64, low: U64, high: U64, back_low: U64, back_high: U64, how: U64, keep_rest: bool
) -> bool:
    """Let a reservation that another group decides follow that group's decision; return whether that ended it.

    Such decisions may come in any order, so that it may be done and still have something reserved for an earlier one.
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
    """Expire what is due at the record's time, in order of deadline, then position; return the EXPIRE rows written.

    At most as many as `rows` has room for; the first gets `first_timestamp_ns`, each later one a nanosecond more.
    """
    written = 0
    while written < len(rows) and tables.counters[DEADLINE_COUNT] != ZERO:
        if not is_stale(tables, tables.deadlines, np.int64(0)):
            if tables.deadlines[0, 0] > record_time_ns:
                break
            row = np.int64(tables.deadlines[0, 2])
            _write_expiry(tables, rows, written, row, first_timestamp_ns + np.uint64(written))
            release(tables, row)
            written += 1
        pop_deadline(tables, tables.deadlines, np.int64(DEADLINE_COUNT))
    return written


@helper
def mark_ended(work: Work, stored: I64, how: np.uint8) -> None:
    """Note, beside the stored RESERVE, how its reservation ended."""
    known = len(work.known_rows)
    if stored < known:
        work.known_ended[stored] = how
    else:
        work.ended[stored - known] = how
