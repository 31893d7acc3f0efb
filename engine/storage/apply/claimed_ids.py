"""Compares a log record's transfers with stored claims, and its claims with stored transfers.

See `engine.core.cross_group.id_claims`. Use this module only on the apply thread.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from engine.core.apply.batch_io import PreloadedRows
from engine.core.cross_group.id_claims import DIGEST, build_claims
from engine.core.cross_group.plan import rows_as_requested
from engine.core.formats.log_record import LogRecord
from engine.core.formats.records import AMOUNT, ID, LAST_WORD, LINKED_BIT, Words, as_words, copy_word_pairs
from engine.core.kernel.arrays import ID_CLAIMED
from engine.storage.ids.index import IdempotencyIndex
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import IS_LATER_STEP, read_row_steps

NO_INDEXES: Final = np.empty(0, np.int64)


def find_claimed_rows(ids: IdempotencyIndex, record: LogRecord, ranges: Sequence[tuple[int, int, int]]) -> Indexes:
    """Return the indexes of a log record's rows that have a claimed id, within its `UNCLAIMED` ranges.

    The result is the same on every replica, because the id index holds each claim's whole id.
    """
    if not len(indexes := ids.find_claims(copy_word_pairs(record.rows, ID))[0]):
        return indexes
    is_unclaimed = np.zeros(len(record.rows), np.bool_)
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


def compare_with_stored_rows(ids: IdempotencyIndex, journal: Journal, claims: Words) -> tuple[Indexes, Indexes]:
    """Return the indexes of the claims, shape (n, 7), whose ids may have rows, and of those that rows contradict.

    A claim is contradicted unless each row under its id belongs to a chain with the claim's digest. The results may
    differ between replicas, because they depend on hashes and on cold history, so they must never be stored.
    """
    indexes, entries = ids.find_ids(copy_word_pairs(claims, 0))
    if not len(indexes):
        return indexes, indexes
    positions = entries[:, 1]
    # The preceding row shows whether a row starts its chain.
    read_positions = np.union1d(positions, np.maximum(positions, 1) - 1)
    if read_positions.item(0) < journal.cold_catalog.dropping_end:
        return indexes, indexes
    rows, requested, _ = journal.stored_rows_at(read_positions)
    rows[:, AMOUNT : AMOUNT + 2] = requested
    is_cut_off = np.append(np.diff(read_positions) != 1, True) & (rows[:, LAST_WORD] & LINKED_BIT != 0)
    rows[is_cut_off] = 0  # The chain then ends with a row that no caller can have sent.
    row_indexes = read_positions.searchsorted(positions)
    stored_claims = build_claims(as_words(rows_as_requested(rows)))[row_indexes]
    is_other = (stored_claims[:, : DIGEST + 2] != claims[indexes, : DIGEST + 2]).any(axis=1)
    return indexes, indexes[is_other & ~IS_LATER_STEP[read_row_steps(rows)[row_indexes]]]
