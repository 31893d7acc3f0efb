"""Reads the journal rows that settlements commit, and lists their COMMIT rows (`engine.core.cross_group.runs`)."""

from typing import Final

import numpy as np

from engine.core.cross_group.runs.apply import expand_ranges
from engine.core.formats.records import ID, LAST_WORD, RECORD_BYTES, RECORD_WORDS, STEP_SHIFT, Words
from engine.core.kernel.constants import STEP_COMMIT
from engine.storage.ids.index import LaterSteps
from engine.storage.journal.journal import Journal

SLICED_RANGES_MAX: Final = 64
"""Up to this many settlements are copied one by one from the cached journal blocks. More are read in one lookup."""


def copy_ranges(journal: Journal, ranges: Words, target: Words) -> None:
    """Copy the journal rows in ranges of (first position, count) to `target`, with zeros for rows past the end."""
    if len(ranges) > SLICED_RANGES_MAX or not copy_cached_ranges(journal, ranges, target):
        positions = expand_ranges(ranges)
        is_stored = positions < np.uint64(journal.recent.end)
        target[~is_stored], target[is_stored] = 0, journal.rows_at(positions[is_stored])


def copy_cached_ranges(journal: Journal, ranges: Words, target: Words) -> bool:
    """Copy the journal rows of ranges that each lie within one cached block, and return whether all of them do."""
    cached_blocks, start = journal.recent.cached, 0
    for position, count in ranges.tolist():
        if not cached_blocks.start <= position < journal.recent.end:
            return False
        layout, data = cached_blocks.locate_block(position)
        if position + count > layout.end_position:
            return False
        offset = layout.rows_offset + (position - layout.first_position) * RECORD_BYTES
        target[start : start + count] = np.ndarray((count, RECORD_WORDS), np.uint64, data, offset)
        start += count
    return True


def list_commit_rows(rows: Words, end_position: int) -> LaterSteps:
    """Return the ids and positions of the settled transfers among the rows of a journal block, for the id index."""
    indexes = (rows[:, LAST_WORD] >> STEP_SHIFT == STEP_COMMIT).nonzero()[0]
    return LaterSteps(rows[indexes, ID : ID + 2], (indexes + (end_position - len(rows))).astype(np.uint64))
