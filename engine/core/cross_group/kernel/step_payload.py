"""Encodes and decodes the compact format for two-phase commit steps that each carry a single transfer.

The format (`engine.core.cross_group.step_record`) is run-length encoded. Consecutive steps that share their kind,
groups and time pattern are stored as one *run*.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import entry, helper
from engine.core.formats.records import ID, Words
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32, SHIFT_48
from engine.core.kernel.arrays import WORDS_TYPE
from engine.core.kernel.u128 import I64, ONE, U64, ZERO

RUN_WORDS: Final = 3
"""The number of 64-bit words that encode one run of consecutive, similar two-phase commit steps.

Word 0 holds the step count (u32), the `Step` (u8), a zero byte and the coordinator (u16). Word 1 holds the debit group,
the credit group, the reason and the time increment (u16 each). Word 2 holds the first step's time.
"""
TIME_INCREMENT_SHIFT: Final = 48
"""The bit offset of the time increment (0 or 1 ns) between run-length encoded two-phase commit steps.

The offset is within the second 64-bit word of the run.
"""

_READ_ONLY: Final = types.Array(types.uint64, 2, "C", readonly=True)
_SIDES: Final = types.Array(types.uint16, 2, "C")
_SIDES_READ_ONLY: Final = types.Array(types.uint16, 2, "C", readonly=True)

# Word offsets in an encoded step (`cross_group.step_record`).
_TIME: Final = 4
_ROWS: Final = 5
_META: Final = 6
_RESERVED: Final = 7

_BELOW_INCREMENT_MASK: Final = np.uint64((1 << TIME_INCREMENT_SHIFT) - 1)
_ONE_LEG: Final = np.uint64(1 << 32)
_ONE_LEG_MASK: Final = np.uint64(0xFF00_FFFF_FFFF_0000)
"""The mask of the reserved byte, leg count and leg number, which share one 64-bit word of a two-phase commit step.

It is used to check that the step's transaction has exactly one transfer.
"""


@helper
def is_single_transfer_step(steps: Words, rows: Words, step_index: I64) -> bool:
    """Return whether a two-phase commit step is for a transaction of exactly one transfer.

    That transfer must be at the step's own index in `rows`, and have the same id as the transaction.
    """
    rows_word = steps[step_index, _ROWS]
    has_own_row = rows_word & LOW_32_MASK == np.uint64(step_index) and (rows_word >> SHIFT_32) & LOW_16_MASK == ONE
    is_single_leg = steps[step_index, _META] & _ONE_LEG_MASK == _ONE_LEG and steps[step_index, _RESERVED] == ZERO
    has_row_id = (steps[step_index, 0] ^ rows[step_index, ID]) | (
        steps[step_index, 1] ^ rows[step_index, ID + 1]
    ) == ZERO
    return bool(has_own_row and is_single_leg and has_row_id)


@helper
def _extends_run(run: npt.NDArray[np.uint64], first_word: U64, second_word: U64, time_ns: U64) -> bool:
    """Return whether a two-phase commit step can join the current run of similar steps in the run-length encoding.

    A run's second step sets its time increment, which must be 0 or 1 ns.
    """
    if run[0] & ~LOW_32_MASK != first_word or run[1] & _BELOW_INCREMENT_MASK != second_word:
        return False
    if run[0] & LOW_32_MASK == ONE and time_ns - run[2] <= ONE:
        run[1] |= (time_ns - run[2]) << SHIFT_48
    return bool(run[2] + (run[0] & LOW_32_MASK) * (run[1] >> SHIFT_48) == time_ns)


@helper
def append_to_runs(runs: Words, run_count: I64, first_word: U64, second_word: U64, time_ns: U64) -> I64:
    """Add one step to the first `run_count` runs, and return the new number of runs.

    `first_word` and `second_word` are the step's words 0 and 1 of a run, without a step count or a time increment.
    """
    if run_count > 0 and _extends_run(runs[run_count - 1], first_word, second_word, time_ns):
        runs[run_count - 1, 0] += ONE
        return run_count
    runs[run_count, 0], runs[run_count, 1], runs[run_count, 2] = first_word | ONE, second_word, time_ns
    return run_count + 1


@entry((_READ_ONLY, _READ_ONLY, _SIDES_READ_ONLY, WORDS_TYPE, WORDS_TYPE))
def encode_step_runs(steps: Words, rows: Words, sides: npt.NDArray[np.uint16], runs: Words, digests: Words) -> I64:
    """Run-length encode `n` two-phase commit steps, shape (n, 8), as up to `n` runs of three 64-bit words.

    Each step's transaction hash is copied to `digests`, shape (n, 2). Returns the number of runs, or -1 if any step is
    not for a single transfer.
    """
    run_count = np.int64(0)
    for step_index in range(np.int64(len(steps))):
        if not is_single_transfer_step(steps, rows, step_index):
            return np.int64(-1)
        meta_word, time_ns = steps[step_index, _META], steps[step_index, _TIME]
        step, coordinator = (meta_word >> SHIFT_48) & BYTE_MASK, steps[step_index, _ROWS] >> SHIFT_48
        first_word = (step << SHIFT_32) | (coordinator << SHIFT_48)
        groups = np.uint64(sides[step_index, 0]) | (np.uint64(sides[step_index, 1]) << SHIFT_16)
        second_word = groups | ((meta_word & LOW_16_MASK) << SHIFT_32)
        run_count = append_to_runs(runs, run_count, first_word, second_word, time_ns)
        digests[step_index, 0], digests[step_index, 1] = steps[step_index, 2], steps[step_index, 3]
    return run_count


@entry((_READ_ONLY, _READ_ONLY, _READ_ONLY, WORDS_TYPE, _SIDES))
def decode_step_runs(runs: Words, rows: Words, digests: Words, steps: Words, sides: npt.NDArray[np.uint16]) -> bool:
    """Expand run-length encoded two-phase commit steps into `steps`, shape (n, 8).

    The debit and credit groups of their transfers are written to `sides`, shape (n, 2). Returns False if a run is
    empty, or if the runs do not hold exactly `n` steps.
    """
    step_index, step_count = np.int64(0), np.int64(len(steps))
    for run_index in range(np.int64(len(runs))):
        first_word, second_word = runs[run_index, 0], runs[run_index, 1]
        length = np.int64(first_word & LOW_32_MASK)
        if length == 0 or length > step_count - step_index:
            return False
        rows_word = (ONE << SHIFT_32) | (first_word & (LOW_16_MASK << SHIFT_48))
        meta_word = (
            ((second_word >> SHIFT_32) & LOW_16_MASK) | _ONE_LEG | (((first_word >> SHIFT_32) & BYTE_MASK) << SHIFT_48)
        )
        increment_ns = second_word >> SHIFT_48
        for run_offset in range(length):
            steps[step_index, 0], steps[step_index, 1] = rows[step_index, ID], rows[step_index, ID + 1]
            steps[step_index, 2], steps[step_index, 3] = digests[step_index, 0], digests[step_index, 1]
            steps[step_index, _TIME] = runs[run_index, 2] + np.uint64(run_offset) * increment_ns
            steps[step_index, _ROWS] = rows_word | np.uint64(step_index)
            steps[step_index, _META], steps[step_index, _RESERVED] = meta_word, ZERO
            sides[step_index, 0] = np.uint16(second_word & LOW_16_MASK)
            sides[step_index, 1] = np.uint16((second_word >> SHIFT_16) & LOW_16_MASK)
            step_index += 1
    return bool(step_index == step_count)
