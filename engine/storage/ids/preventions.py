"""Builds the id index's entries for prevented reservations (`engine.core.scheme_options`).

An entry holds two hashes of the reservation's id and accounts, under seeds that callers cannot know. A match of all 128
bits counts as exact, so no lookup reads the journal, whose row may have moved to cold history.
"""

import numpy as np

from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, Words
from engine.core.kernel.scheme_options import is_prevention
from engine.core.kernel.stored_records import RESERVE, extract_kind
from engine.core.placement import hash_id
from engine.storage.ids.entries import fingerprint
from engine.storage.jit import entry, helper
from engine.storage.journal.compact_block import Indexes


@helper
def _hash_reservation(rows: Words, row: int, id_word: int, seed: np.uint64) -> np.uint64:
    seed = hash_id(rows[row, DEBIT], rows[row, DEBIT + 1], seed)
    seed = hash_id(rows[row, CREDIT], rows[row, CREDIT + 1], seed)
    return fingerprint(rows[row, id_word], rows[row, id_word + 1], seed)


@helper
def _write_entry(rows: Words, row: int, id_word: int, seed: np.uint64, target: Words) -> None:
    target[0], target[1] = _hash_reservation(rows, row, id_word, seed), _hash_reservation(rows, row, id_word, ~seed)


@entry("i8(u8[:, ::1], u8, u8[:, ::1])")
def build_prevention_entries(rows: Words, seed: np.uint64, entries: Words) -> int:
    """Write an entry for each prevention among `k` journal rows to `entries`, shape (>= k, 2), and count them."""
    count = 0
    for row in range(len(rows)):
        if is_prevention(rows[row, LAST_WORD]):
            _write_entry(rows, row, FOLLOWED, seed, entries[count])
            count += 1
    return count


@entry("i8(u8[:, ::1], u8, u8[:, ::1], i8[::1])")
def build_reservation_entries(rows: Words, seed: np.uint64, entries: Words, indexes: Indexes) -> int:
    """Write the index of each RESERVE among `rows`, and the entry that would prevent it, and count them."""
    count = 0
    for row in range(len(rows)):
        if extract_kind(rows[row, LAST_WORD]) == RESERVE:
            _write_entry(rows, row, ID, seed, entries[count])
            indexes[count] = row
            count += 1
    return count
