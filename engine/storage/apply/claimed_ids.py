"""Finds the unclaimed transfers of a log record whose ids have claims (`engine.core.cross_group.id_claims`).

The result is the same on every replica, because the id index holds each claim's whole id. Use this module only on the
apply thread.
"""

from typing import Final

import numpy as np

from engine.core.apply.batch_io import PreloadedRows
from engine.core.formats.log_record import UNCLAIMED, list_flagged_ranges
from engine.core.formats.records import ID, Words, copy_word_pairs
from engine.core.kernel.arrays import ID_CLAIMED
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.compact_block import Indexes

_NO_INDEXES: Final = np.empty(0, np.int64)


def find_claimed_rows(ids: IdempotencyIndex, preamble: bytes, rows: Words) -> Indexes:
    """Return the indexes of a log record's rows that have the caller flag `UNCLAIMED` and a claimed id."""
    if not (ids.has_claims and (ranges := list_flagged_ranges(preamble, UNCLAIMED))):
        return _NO_INDEXES
    if not len(indexes := ids.find_claims(copy_word_pairs(rows, ID))[0]):
        return indexes
    is_unclaimed = np.zeros(len(rows), np.bool_)
    for start, count, _ in ranges:
        is_unclaimed[start : start + count] = True
    return indexes[is_unclaimed[indexes]]


def mark_claimed_rows(preloaded_rows: PreloadedRows, claimed_rows: Indexes, first_row: int = 0) -> PreloadedRows:
    """Return the preloaded rows of a record's part with `ID_CLAIMED` for its claimed ids that have no stored row.

    `claimed_rows` is the result of `find_claimed_rows`. The part starts at the record's row `first_row`.
    """
    if not len(claimed_rows):
        return preloaded_rows
    id_row, indexes = preloaded_rows.id_row.copy(), claimed_rows - first_row
    indexes = indexes[(indexes >= 0) & (indexes < len(id_row))]
    id_row[indexes[id_row[indexes] < 0]] = ID_CLAIMED
    return preloaded_rows._replace(id_row=id_row)
