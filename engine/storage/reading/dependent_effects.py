"""Adds the effects of commits, releases, reversals, adjustments and expiries to the statuses of their originals.

1. `list_effect_keys` lists the keys under which the id index stores those effects (`engine.storage.ids.entries`).
2. The caller searches the id index once for all keys.
3. `apply_effects` adds up the entries, and combines them with the reservation table.
"""

from typing import Final

import numpy as np

from engine.core.apply.batch_io import ReservationEnd
from engine.core.compiler.jit import entry, helper
from engine.core.formats.records import ID, LAST_WORD, Words
from engine.core.formats.status_columns import (
    ADJUSTED_DEADLINE_NS,
    ADJUSTED_TOTAL,
    COMMITTED,
    GIVEN_BACK,
    KNOWN,
    KNOWS_ADJUSTMENT,
    KNOWS_COMMITTED,
    KNOWS_EXPIRY_EVERYWHERE,
    KNOWS_GIVEN_BACK,
    KNOWS_RESERVATION,
    MOVED,
    NEEDS,
    NEEDS_RESERVATION,
    NEEDS_REVERSED,
    REMAINING,
    RESERVATION_END,
    REVERSED,
)
from engine.core.kernel import reservations
from engine.core.kernel.tables import find_hashed
from engine.core.kernel.u128 import ZERO, add, saturating_subtract, subtract
from engine.core.placement import hash_id
from engine.storage.ids.entries import ENDED_MASK, POSITION_SHIFT, committed_key, fingerprint
from engine.storage.ids.memtable import combine_entries
from engine.storage.jit import U64Argument
from engine.storage.journal.compact_block import Indexes, Positions
from engine.storage.journal.row_reader import COORDINATOR, RECORD_VERSION, SIDES, extract_bits
from engine.storage.reading.transfer_status import COMMITTED_TOTALS_VERSION

RESERVATION_KEYS: Final = 3
"""A reservation has keys for its end, its commits and its adjustments. Any other original has one key."""

_ENTRY_ID, _ENTRY_AMOUNT, _ENTRY_STATE = 1, 3, 5
_OPEN, _EXPIRED = np.uint64(ReservationEnd.OPEN), np.uint64(ReservationEnd.EXPIRED)


@helper
def _count_keys(status: Words) -> int:
    needs = extract_bits(status[NEEDS], 0, 8)
    return RESERVATION_KEYS if needs & NEEDS_RESERVATION else int(needs & NEEDS_REVERSED != 0)


@entry("i8(u8[:, ::1], u8[:, ::1], u8, u8[:, ::1], u8[::1])")
def list_effect_keys(rows: Words, statuses: Words, seed: U64Argument, ids: Words, keys: Positions) -> int:
    """Write the keys of the transfers that need their effects, with each key's id, and return their number."""
    count = 0
    for index in range(len(rows)):
        key = fingerprint(rows[index, ID], rows[index, ID + 1], seed)
        for _ in range(_count_keys(statuses[index])):
            ids[count, 0], ids[count, 1], keys[count] = rows[index, ID], rows[index, ID + 1], key
            count, key = count + 1, committed_key(key)
    return count


@helper
def _apply_to_reservation(
    row: Words, details: Words, status: Words, group: int, sums: Words, table: Words, table_row: np.int64
) -> None:
    """Set the state and amounts of a successful reservation, given the sums under its keys and its row in `table`.

    Every group of a chain stores all its legs, but only a leg's coordinator and the groups of its accounts see its
    adjustments, commits and expiry. Any other group therefore reports nothing.
    """
    groups = details[COORDINATOR], details[SIDES], details[SIDES + 1]
    if group not in groups:
        return
    end, commits, adjustments = sums[0, _ENTRY_STATE] & ENDED_MASK, sums[1], sums[2]
    low, high = add(status[MOVED], status[MOVED + 1], adjustments[_ENTRY_AMOUNT], adjustments[_ENTRY_AMOUNT + 1])
    status[ADJUSTED_TOTAL], status[ADJUSTED_TOTAL + 1] = low, high
    status[ADJUSTED_DEADLINE_NS] = adjustments[_ENTRY_STATE] >> POSITION_SHIFT
    status[KNOWN] |= KNOWS_RESERVATION | (KNOWS_ADJUSTMENT if adjustments[_ENTRY_STATE] else ZERO)
    if table_row >= 0:
        status[REMAINING] = table[table_row, reservations.REMAINING]
        status[REMAINING + 1] = table[table_row, reservations.REMAINING + 1]
    if table_row >= 0 or end == _OPEN:
        status[COMMITTED], status[COMMITTED + 1] = subtract(low, high, status[REMAINING], status[REMAINING + 1])
        status[KNOWN] |= KNOWS_COMMITTED
        return
    status[RESERVATION_END] = end
    if details[RECORD_VERSION] >= np.uint64(COMMITTED_TOTALS_VERSION):
        status[COMMITTED], status[COMMITTED + 1] = commits[_ENTRY_AMOUNT], commits[_ENTRY_AMOUNT + 1]
        # A forced commit can exceed the reservation.
        status[GIVEN_BACK], status[GIVEN_BACK + 1] = saturating_subtract(
            low, high, status[COMMITTED], status[COMMITTED + 1]
        )
        status[KNOWN] |= KNOWS_COMMITTED | KNOWS_GIVEN_BACK
    if end == _EXPIRED and not extract_bits(row[LAST_WORD], 61, 3) and groups == (group, group, group):
        status[KNOWN] |= KNOWS_EXPIRY_EVERYWHERE


@entry(
    "b1(u8[:, ::1], u8[:, ::1], u8[:, ::1], u8, u8[:, ::1], i8[::1], u8[:, ::1], u8[:, ::1], u8[::1], u8[:, ::1], u8)"
)
def apply_effects(
    rows: Words,
    details: Words,
    statuses: Words,
    group: int,
    ids: Words,
    key_indexes: Indexes,
    entries: Words,
    sums: Words,
    table_slots: Positions,
    table: Words,
    table_seed: U64Argument,
) -> bool:
    """Complete the statuses from the `entries` under the listed keys. `sums` has one zeroed entry per key.

    Returns whether an adjustment has set a timeout. `ADJUSTED_DEADLINE_NS` then holds that adjustment's position.
    """
    for match, key in enumerate(key_indexes):
        if entries[match, _ENTRY_ID] == ids[key, 0] and entries[match, _ENTRY_ID + 1] == ids[key, 1]:
            combine_entries(sums[key], entries[match])
    key, has_timeout = 0, False
    for index in range(len(rows)):
        row, status = rows[index], statuses[index]
        key_count = _count_keys(status)
        if key_count == RESERVATION_KEYS:
            table_row = find_hashed(table_slots, table, hash_id(row[ID], row[ID + 1], table_seed), row[ID], row[ID + 1])
            _apply_to_reservation(row, details[index], status, group, sums[key:], table, table_row)
            has_timeout |= status[ADJUSTED_DEADLINE_NS] != ZERO
        elif key_count and not sums[key, _ENTRY_STATE] & ENDED_MASK:
            status[REVERSED], status[REVERSED + 1] = sums[key, _ENTRY_AMOUNT], sums[key, _ENTRY_AMOUNT + 1]
        key += key_count
    return has_timeout
