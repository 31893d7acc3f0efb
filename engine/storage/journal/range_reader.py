"""Reads a long range of the journal in short steps, so that a background thread can pause between them."""

from collections.abc import Iterator
from typing import Final

import numpy as np

from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.journal import Journal
from engine.storage.journal.row_reader import Mask, RowBuffers

STEP_ROWS_MAX: Final = 1 << 12
STEP_BLOCKS_MAX: Final = 32
"""The number of blocks per step is limited too, because a block costs as much as a hundred rows."""
UNKNOWN_BLOCKS_STEP_ROWS: Final = 1 << 8
"""The size of a step in cold or unsaved history, where each row may be a block."""


def read_in_steps(
    journal: Journal, positions: range, *, is_wanted: Mask | None = None
) -> Iterator[tuple[Indexes, RowBuffers]]:
    """Yield the rows of a range, with their offsets in that range. `is_wanted` selects rows by their offset."""
    first = 0
    while first < len(positions):
        end = min(first + STEP_ROWS_MAX, len(positions))
        if is_wanted is None or is_wanted[first:end].any():
            row_count = journal.count_rows_in_blocks(positions[first:end], STEP_BLOCKS_MAX)
            end = min(end, first + (row_count or UNKNOWN_BLOCKS_STEP_ROWS))
            offsets = np.arange(first, end) if is_wanted is None else first + is_wanted[first:end].nonzero()[0]
            yield offsets, journal.read(offsets + positions.start)
        first = end
