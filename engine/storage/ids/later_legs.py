"""Finds the journal rows that are a second or later leg of a new cross-group transaction.

These are the only rows that can repeat a stored id, because a transaction is stored with all its legs even if it is
refused for reusing an id.
"""

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import REQUEST_ROWS_TYPE, entry
from engine.core.formats.records import ID, LAST_WORD, LEG_MASK, LEG_SHIFT, STEP_SHIFT, Words
from engine.core.kernel.constants import STEP_ABORT, STEP_DECIDE, STEP_RESERVE
from engine.core.placement import hash_id
from engine.storage.journal.compact_block import Indexes


def find_non_first_legs(rows: Words) -> Indexes:
    """Return the indexes of the later legs of new transactions among journal rows, shape (k, 16)."""
    indexes = np.empty(len(rows), np.int64)
    return indexes[: _list_later_legs(rows, indexes)]


def number_ids(rows: Words, indexes: Indexes, seed: np.uint64) -> tuple[Words, Indexes, npt.NDArray[np.bool_]]:
    """Return the distinct ids of the rows at `indexes`, each row's index among them, and which rows repeat an id."""
    count = len(indexes)
    ids, numbers, is_repeated = np.empty((count, 2), np.uint64), np.empty(count, np.int64), np.empty(count, np.bool_)
    slots = np.zeros(2 << count.bit_length(), np.int64)
    return ids[: _number_ids(rows, indexes, seed, slots, ids, numbers, is_repeated)], numbers, is_repeated


@entry((REQUEST_ROWS_TYPE, types.int64[::1]))
def _list_later_legs(rows: Words, indexes: Indexes) -> int:
    count = 0
    for row in range(len(rows)):
        last_word = rows[row, LAST_WORD]
        if (last_word >> LEG_SHIFT) & LEG_MASK and last_word >> STEP_SHIFT in (STEP_RESERVE, STEP_DECIDE, STEP_ABORT):
            indexes[count] = row
            count += 1
    return count


@entry("i8(u8[:, ::1], i8[::1], u8, i8[::1], u8[:, ::1], i8[::1], b1[::1])")
def _number_ids(
    rows: Words,
    indexes: Indexes,
    seed: np.uint64,
    slots: Indexes,
    ids: Words,
    numbers: Indexes,
    is_repeated: npt.NDArray[np.bool_],
) -> int:
    """Do the work of `number_ids`. `slots` is an empty hash table, whose entries are an index in `ids` plus 1."""
    count, mask = 0, len(slots) - 1
    for index in range(len(indexes)):
        low, high = rows[indexes[index], ID], rows[indexes[index], ID + 1]
        slot = np.int64(hash_id(low, high, seed)) & mask
        while slots[slot] and (ids[slots[slot] - 1, 0] != low or ids[slots[slot] - 1, 1] != high):
            slot = (slot + 1) & mask
        is_repeated[index] = slots[slot] != 0
        if not slots[slot]:
            ids[count, 0], ids[count, 1] = low, high
            count += 1
            slots[slot] = count
        numbers[index] = slots[slot] - 1
    return count
