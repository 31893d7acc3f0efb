"""Reads the fields of two-phase commit steps (`step_record.STEP`) and of their transfers in compiled code."""

from typing import Final

import numpy as np
from numba import types

from engine.core.compiler.jit import helper
from engine.core.formats.records import LAST_WORD, Words

SIDES_TYPE: Final = types.Array(types.uint16, 2, "C", readonly=True, aligned=False)
"""The Numba type of `StepRecord.sides`, which may still lie in a request."""

# Offsets among the eight 64-bit words of a step.
DIGEST_WORD: Final = 2
TIME_WORD: Final = 4
ROWS_WORD: Final = 5
STEP_WORD: Final = 6


@helper
def _split_word(word: np.uint64) -> tuple[int, int, int, int]:
    """Return a word's four 16-bit fields, lowest first."""
    bits = int(np.int64(word))
    return bits & 0xFFFF, bits >> 16 & 0xFFFF, bits >> 32 & 0xFFFF, bits >> 48 & 0xFFFF


@helper
def read_step(steps: Words, index: int) -> tuple[int, int, int, int]:
    """Return a step's `Step`, its reason, the leg that it names, and the leg count of its transaction."""
    reason, leg, leg_count, step = _split_word(steps[index, STEP_WORD])
    return step & 0xFF, reason, leg, leg_count


@helper
def read_row_range(steps: Words, index: int) -> tuple[int, int, int]:
    """Return a step's first row, the row after its last, and its coordinator."""
    low, high, row_count, coordinator = _split_word(steps[index, ROWS_WORD])
    return low | high << 16, (low | high << 16) + row_count, coordinator


@helper
def read_kind_and_flags(rows: Words, row: int) -> tuple[int, int]:
    """Return the `Kind` and the flags of one of the rows, shape (n, 16)."""
    kind_and_flags = _split_word(rows[row, LAST_WORD])[1]
    return kind_and_flags & 0xFF, kind_and_flags >> 8
