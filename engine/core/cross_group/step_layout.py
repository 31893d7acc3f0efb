"""Compiled checks that the sections of encoded steps (`step_record`) and responses (`step_responses`) fit together."""

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import entry

_U32_COLUMN = types.Array(types.uint32, 1, "A", readonly=True, aligned=False)
_U16_COLUMN = types.Array(types.uint16, 1, "A", readonly=True, aligned=False)


@entry((_U32_COLUMN, _U16_COLUMN, types.int64))
def check_row_ranges(
    first_rows: npt.NDArray[np.uint32], counts: npt.NDArray[np.uint16], row_count: int
) -> tuple[bool, bool]:
    """Return whether the steps' ranges follow one another up to `row_count`, and whether one of them is empty."""
    end, are_contiguous, has_empty_range = 0, True, False
    for index in range(len(counts)):
        are_contiguous &= first_rows[index] == end
        has_empty_range |= counts[index] == 0
        end += counts[index]
    return are_contiguous and end == row_count, has_empty_range


@entry((_U32_COLUMN, types.int64))
def are_ascending_rows(rows: npt.NDArray[np.uint32], row_count: int) -> bool:
    """Return whether row indexes ascend strictly and are below `row_count`."""
    are_valid = True
    for index in range(len(rows)):
        are_valid &= rows[index] < row_count and (index == 0 or rows[index - 1] < rows[index])
    return are_valid


@entry((_U32_COLUMN, _U16_COLUMN, _U32_COLUMN))
def sum_section_sizes(
    amounts: npt.NDArray[np.uint32], reservations: npt.NDArray[np.uint16], transaction_bytes: npt.NDArray[np.uint32]
) -> tuple[int, int, int]:
    """Return the sizes of the three sections that some responses declare."""
    amount_count = reservation_count = size_bytes = 0
    for index in range(len(amounts)):
        amount_count += amounts[index]
        reservation_count += reservations[index]
        size_bytes += transaction_bytes[index]
    return amount_count, reservation_count, size_bytes
