"""Seeded hash tables that map a 16-byte id to a row, using open addressing with linear probing.

An entry is one u64. Its upper half is a fingerprint from the id's hash, its lower half is the row plus one, and 0 means
empty. The fingerprint lets a probe skip other ids without reading their rows, except once in 2^32 cases.

Other threads look up accounts while the kernel inserts. An entry is therefore stored with release order after its row
is written, and a lookup loads each entry once, with acquire order.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from engine.core.compiler.barriers import load_acquire, store_release
from engine.core.compiler.jit import entry, helper, outlined
from engine.core.compiler.prefetch import prefetch
from engine.core.formats.records import FLAGS_WORD, ID, OPEN, AccountFlag, Words
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    ACCOUNT_REMOTE,
    HASH_SEED,
    I64_NUMBER,
    I64_TYPE,
    PLACEMENT_HASH,
    TABLES_TYPE,
    U64_NUMBER,
    U64_TYPE,
    WORDS_TYPE,
    LedgerTables,
    U64Array,
)
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO
from engine.core.pinned_accounts import find_sorted_id
from engine.core.placement import hash_id, slot_from_hash

# Prefetching.
#
# Accounts, reservations and hash table slots are scattered in memory. Prefetching lets their cache misses overlap.


@helper
def prefetch_row(rows: Words, row: I64) -> None:
    """Prefetch both CPU cache lines of a 128-byte table row."""
    prefetch(rows, row, 0)
    prefetch(rows, row, 8)


_ROW_MASK: Final = np.uint64(0xFFFFFFFF)
_FINGERPRINT_MASK: Final = np.uint64(0xFFFFFFFF00000000)
_LOOKUP_BLOCK_IDS: Final = 32
"""The number of ids that are looked up together, so that their cache misses overlap."""
_BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)


@helper
def prefetch_slot(slots: npt.NDArray[Any], id_hash: U64) -> None:
    """Prefetch the hash table slot at which the lookup of a hash begins."""
    prefetch(slots, np.int64(id_hash & np.uint64(len(slots) - 1)), 0)


@helper
def prefetch_matching_id(slots: U64Array, rows: Words, id_hash: U64) -> I64:
    """Prefetch into the CPU cache the id field of the table row that a hash table lookup will probably find.

    Returns the index of the first row whose fingerprint (upper 32 hash bits) matches, or -1 if there is none. Call this
    some time after `prefetch_slot`.
    """
    mask = np.uint64(len(slots) - 1)
    slot = id_hash & mask
    while True:
        slot_entry = slots[slot]  # A prefetch reads nothing from the row, so it needs no barrier.
        if slot_entry == ZERO:
            break
        if (slot_entry ^ id_hash) & _FINGERPRINT_MASK == ZERO:
            row = np.int64((slot_entry & _ROW_MASK) - ONE)
            prefetch(rows, row, 0)
            return row
        slot = (slot + ONE) & mask
    return np.int64(-1)


@helper
def prefetch_matching_row(slots: U64Array, rows: Words, id_hash: U64) -> I64:
    """Prefetch into the CPU cache the whole table row that a hash table lookup will probably find.

    Returns the index of the first row whose fingerprint (upper 32 hash bits) matches, or -1 if there is none.
    """
    row = prefetch_matching_id(slots, rows, id_hash)
    if row >= 0:
        prefetch(rows, row, 8)
    return row


@helper
def prefetch_next_entry(slots: U64Array, rows: Words, id_hash: U64) -> None:
    """Prefetch the id of the hash table entry that follows a hash's home slot, because deleting an entry reads it
    first.
    """
    entry = slots[(id_hash + ONE) & np.uint64(len(slots) - 1)]
    if entry != ZERO:
        prefetch(rows, np.int64((entry & _ROW_MASK) - ONE), 0)


@helper
def hash_id_at(tables: LedgerTables, rows: Words, row: I64, word: int) -> U64:
    """Return the seeded hash of a 16-byte id field in a row. `word` is the field's offset in 64-bit words."""
    words = rows[row]
    return hash_id(words[word], words[word + 1], tables.counters[HASH_SEED])


@helper
def find_hashed(slots: U64Array, rows: Words, id_hash: U64, low: U64, high: U64) -> I64:
    """Look up the 128-bit id (low, high) in a hash table, and return its row's index, or -1.

    `id_hash` is the id's hash.
    """
    mask = np.uint64(len(slots) - 1)
    slot = id_hash & mask
    while True:
        slot_entry = load_acquire(slots, slot)
        if slot_entry == ZERO:
            break
        if (slot_entry ^ id_hash) & _FINGERPRINT_MASK == ZERO:
            row = np.int64((slot_entry & _ROW_MASK) - ONE)
            if rows[row, ID] == low and rows[row, ID + 1] == high:
                return row
        slot = (slot + ONE) & mask
    return np.int64(-1)


@helper
def insert_entry(slots: U64Array, id_hash: U64, row: I64) -> None:
    """Add a row to a hash table that does not contain its id yet. Write the row first."""
    mask = np.uint64(len(slots) - 1)
    slot = id_hash & mask
    while slots[slot] != ZERO:
        slot = (slot + ONE) & mask
    store_release(slots, slot, (id_hash & _FINGERPRINT_MASK) | (np.uint64(row) + ONE))


@outlined
def delete_entry(slots: U64Array, rows: Words, row: I64, seed: U64) -> None:
    """Remove a row from a hash table. The row must still contain its id.

    Later entries shift back into the gap, so that probes stay short without tombstones.
    """
    mask = np.uint64(len(slots) - 1)
    slot = hash_id(rows[row, ID], rows[row, ID + 1], seed) & mask
    while slots[slot] & _ROW_MASK != np.uint64(row) + ONE:
        slot = (slot + ONE) & mask
    gap = slot
    while True:
        slot = (slot + ONE) & mask
        if slots[slot] == ZERO:
            break
        other_row = np.int64((slots[slot] & _ROW_MASK) - ONE)
        first_slot = hash_id(rows[other_row, ID], rows[other_row, ID + 1], seed) & mask
        if (slot - first_slot) & mask >= (slot - gap) & mask:
            slots[gap] = slots[slot]
            gap = slot
    slots[gap] = ZERO


@helper
def _is_placed_here(tables: LedgerTables, id_hash: U64, low: U64, high: U64) -> bool:
    """Return whether an account's placement slot belongs to this group, given the hash of its id."""
    seed, version = tables.counters[HASH_SEED], tables.counters[PLACEMENT_HASH]
    return bool(version == ZERO or tables.slot_is_ours[slot_from_hash(id_hash, low, high, seed, version)])


@helper
def find_account(tables: LedgerTables, low: U64, high: U64) -> I64:
    """Return the table index of an account that a caller names, or `ACCOUNT_NOT_FOUND` or `ACCOUNT_REMOTE`.

    The account's placement slot decides whether another group owns it, even if its row is still here. Split accounts
    are the exception, because every group has a bucket of them. Internal accounts are never found.
    """
    id_hash = hash_id(low, high, tables.counters[HASH_SEED])
    if low == ALL_ONES:
        return ACCOUNT_NOT_FOUND
    if not _is_placed_here(tables, id_hash, low, high):
        return _find_bucket(tables, id_hash, low, high)
    row = find_hashed(tables.account_slots, tables.accounts, id_hash, low, high)
    return row if row >= 0 else ACCOUNT_NOT_FOUND


@outlined
def _find_bucket(tables: LedgerTables, id_hash: U64, low: U64, high: U64) -> I64:
    row = find_hashed(tables.account_slots, tables.accounts, id_hash, low, high)
    return row if row >= 0 and load_acquire(tables.accounts[row], FLAGS_WORD) & _BUCKET != ZERO else ACCOUNT_REMOTE


@helper
def is_home_group(tables: LedgerTables, low: U64, high: U64) -> bool:
    """Return whether this group is an account's home group.

    The home is the owner of the account's placement slot, unless a cutover has pinned the account.
    """
    is_exception = find_sorted_id(tables.home_exceptions, low, high) >= 0
    return _is_placed_here(tables, hash_id(low, high, tables.counters[HASH_SEED]), low, high) != is_exception


@helper
def find_home_account(tables: LedgerTables, low: U64, high: U64) -> I64:
    """Return an account's table index as `find_account` does, but only if this group is the account's home group.

    A local bucket of a split account whose home is another group gives `ACCOUNT_REMOTE`.
    """
    row = find_account(tables, low, high)
    return row if row < 0 or is_home_group(tables, low, high) else ACCOUNT_REMOTE


@helper
def find_account_anywhere(tables: LedgerTables, low: U64, high: U64) -> I64:
    """Return an account's table index without checking which group owns it, or `ACCOUNT_NOT_FOUND`.

    Internal accounts are included.
    """
    id_hash = hash_id(low, high, tables.counters[HASH_SEED])
    return find_hashed(tables.account_slots, tables.accounts, id_hash, low, high)


@helper
def find_reservation(tables: LedgerTables, low: U64, high: U64) -> I64:
    """Return the row of the open reservation with this id, or -1 if there is none."""
    id_hash = hash_id(low, high, tables.counters[HASH_SEED])
    return find_hashed(tables.reservation_slots, tables.reservations, id_hash, low, high)


@entry((U64_TYPE, WORDS_TYPE, I64_NUMBER, U64_NUMBER))
def index_accounts(slots: U64Array, rows: Words, row_count: I64, seed: U64) -> None:
    """Add the first `row_count` account rows to an empty hash table."""
    for row in range(row_count):
        insert_entry(slots, hash_id(rows[row, ID], rows[row, ID + 1], seed), np.int64(row))


@entry((U64_TYPE, WORDS_TYPE, I64_NUMBER, U64_NUMBER))
def index_reservations(slots: U64Array, rows: Words, row_count: I64, seed: U64) -> None:
    """Index the open reservations, or open transactions, among a table's first `row_count` rows in an empty
    hash table.
    """
    for row in range(row_count):
        if rows[row, OPEN] != ZERO:
            insert_entry(slots, hash_id(rows[row, ID], rows[row, ID + 1], seed), np.int64(row))


@entry((U64_TYPE, WORDS_TYPE, WORDS_TYPE, U64_NUMBER, I64_TYPE))
def find_rows(slots: U64Array, rows: Words, ids: Words, seed: U64, found_rows: npt.NDArray[np.int64]) -> None:
    """Look up `n` ids, shape (n, 2), in a hash table, and write their row indices to `found_rows`.

    An unknown id gets -1.
    """
    for start in range(0, len(ids), _LOOKUP_BLOCK_IDS):
        end = min(start + _LOOKUP_BLOCK_IDS, len(ids))
        for id_index in range(start, end):
            prefetch_slot(slots, hash_id(ids[id_index, 0], ids[id_index, 1], seed))
        for id_index in range(start, end):
            prefetch_matching_row(slots, rows, hash_id(ids[id_index, 0], ids[id_index, 1], seed))
        for id_index in range(start, end):
            low, high = ids[id_index, 0], ids[id_index, 1]
            found_rows[id_index] = find_hashed(slots, rows, hash_id(low, high, seed), low, high)


@entry((TABLES_TYPE, WORDS_TYPE, I64_TYPE))
def find_local_accounts(tables: LedgerTables, ids: Words, found_rows: npt.NDArray[np.int64]) -> None:
    """Look up `n` account ids, shape (n, 2), and write their account table indices to `found_rows`, shape (n,).

    As in `find_account`, an id may also get `ACCOUNT_NOT_FOUND` or `ACCOUNT_REMOTE`.
    """
    for id_index in range(len(ids)):
        found_rows[id_index] = find_account(tables, ids[id_index, 0], ids[id_index, 1])
