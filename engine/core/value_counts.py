"""Counts equal values in a column of rows or results, for the metrics about posted transfers."""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import cached_jit
from engine.core.formats.records import Words

_COLUMN_TYPE: Final = types.Array(types.uint64, 1, "A", readonly=True, aligned=False)


@cached_jit(types.int64(_COLUMN_TYPE, types.uint64, types.uint64[:, ::1]))
def _count_values(words: npt.NDArray[np.uint64], mask: np.uint64, table: Words) -> int:
    distinct_count = end = 0
    while end < len(words):
        start, value, slot = end, words[end] & mask, 0
        while end < len(words) and words[end] & mask == value:
            end += 1
        while slot < distinct_count and table[slot, 0] != value:
            slot += 1
        if slot == distinct_count:
            table[slot, 0], table[slot, 1] = value, 0
            distinct_count += 1
        table[slot, 1] += np.uint64(end - start)
    return distinct_count


def count_distinct_values(words: npt.NDArray[np.uint64], mask: np.uint64) -> list[list[int]]:
    """Return [value, count] for each distinct value of `words & mask`. `words` may be a column of a larger array.

    The values are searched linearly, so the mask must select fields with few values, such as kinds and outcomes.
    """
    table = np.empty((len(words), 2), np.uint64)
    value_counts: list[list[int]] = table[: _count_values(words, mask, table)].tolist()
    return value_counts
