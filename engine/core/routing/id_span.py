"""Finds the smallest and the greatest id of a batch, which can prove that two batches have no id in common."""

from typing import NamedTuple

import numpy as np

from engine.core.compiler.byte_order import swap_bytes
from engine.core.compiler.jit import REQUEST_ROWS_TYPE, cached_jit
from engine.core.formats.records import ID, Words


class IdSpan(NamedTuple):
    """The bounds of a batch's ids in bytewise order, each as the high and the low word of a big-endian number."""

    smallest: tuple[int, int]
    greatest: tuple[int, int]
    is_ascending: bool
    """Whether each id is greater than the id before it, which proves that no id occurs twice in the batch."""

    def overlaps(self, other: IdSpan) -> bool:
        """Return whether the two batches may have an id in common."""
        return self.smallest <= other.greatest and other.smallest <= self.greatest


@cached_jit((REQUEST_ROWS_TYPE,), nogil=True)
def _find_bounds(rows: Words) -> tuple[tuple[np.uint64, np.uint64], tuple[np.uint64, np.uint64], bool]:
    smallest = greatest = swap_bytes(rows[0, ID]), swap_bytes(rows[0, ID + 1])
    is_ascending = True
    for row_index in range(1, len(rows)):
        high, low = swap_bytes(rows[row_index, ID]), swap_bytes(rows[row_index, ID + 1])
        if high > greatest[0] or (high == greatest[0] and low > greatest[1]):
            greatest = high, low
        else:
            is_ascending = False
            if high < smallest[0] or (high == smallest[0] and low < smallest[1]):
                smallest = high, low
    return smallest, greatest, is_ascending


def find_id_span(rows: Words) -> IdSpan:
    """Return the span of the ids of transfers, shape (n, 16). An empty batch spans only the invalid id 0."""
    return IdSpan._make(_find_bounds(rows) if len(rows) else ((0, 0), (0, 0), True))
