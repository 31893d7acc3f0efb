"""Batched steps in and out of their payload's runs, and what a leader checks of them, each in one pass
(`engine.core.cross_group.step_record`)."""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.bounds import GROUPS_MAX
from engine.core.cross_group.states import Step
from engine.core.jit import entry, helper
from engine.core.kernel.arrays import U64_NUMBER, WORDS_TYPE
from engine.core.kernel.constants import FLAG_LINKED, STEP_ABORT, STEP_ASK, STEP_DECIDE, STEP_RESERVE
from engine.core.kernel.u128 import I64, ONE, U64, ZERO
from engine.core.records import FLAGS_SHIFT, ID, LAST, Words

RUN_WORDS: Final = 3
"""Of a run: steps u32, step u8, zero u8, coordinator u16; debit group, credit group, reason, apart, u16 each; time."""
APART_SHIFT: Final = 48
"""Of a run's second word: by how much each step's time is later than that of the step before, ns: 0 or 1."""

_READ_ONLY: Final = types.Array(types.uint64, 2, "C", readonly=True)
_SIDES: Final = types.Array(types.uint16, 2, "C")
_SIDES_READ_ONLY: Final = types.Array(types.uint16, 2, "C", readonly=True)

# Words of `step_record.STEP`.
_TIME: Final = 4
_ROWS: Final = 5
_META: Final = 6
_RESERVED: Final = 7

_M8: Final = np.uint64(0xFF)
_M16: Final = np.uint64(0xFFFF)
_M32: Final = np.uint64(0xFFFF_FFFF)
_SHIFT_16: Final = np.uint64(16)
_SHIFT_24: Final = np.uint64(24)
_SHIFT_32: Final = np.uint64(32)
_SHIFT_48: Final = np.uint64(48)
_BELOW_APART: Final = np.uint64((1 << APART_SHIFT) - 1)
_ONE_LEG: Final = np.uint64(1 << 32)
_ONE_LEG_MASK: Final = np.uint64(0xFF00_FFFF_FFFF_0000)
"""Of `_META`: zero, how many legs, which leg."""
_GROUPS: Final = np.uint64(GROUPS_MAX)
_LAST_STEP: Final = np.uint64(max(Step))


@helper
def _is_plain(steps: Words, rows: Words, number: I64) -> bool:
    """Whether a step is of a chain of one leg, named after it, and its row the one of its number."""
    row_state = steps[number, _ROWS]
    here = row_state & _M32 == np.uint64(number) and (row_state >> _SHIFT_32) & _M16 == ONE
    one_leg = steps[number, _META] & _ONE_LEG_MASK == _ONE_LEG and steps[number, _RESERVED] == ZERO
    named = (steps[number, 0] ^ rows[number, ID]) | (steps[number, 1] ^ rows[number, ID + 1]) == ZERO
    return bool(here and one_leg and named)


@helper
def _goes_on(run: npt.NDArray[np.uint64], first: U64, second: U64, time_ns: U64) -> bool:
    """Whether one more step fits a run: all its times are the same, or each is a nanosecond later, as its second step
    has it."""
    if run[0] & ~_M32 != first or run[1] & _BELOW_APART != second:
        return False
    if run[0] & _M32 == ONE and time_ns - run[2] <= ONE:
        run[1] |= (time_ns - run[2]) << _SHIFT_48
    return bool(run[2] + (run[0] & _M32) * (run[1] >> _SHIFT_48) == time_ns)


@entry((_READ_ONLY, _READ_ONLY, _SIDES_READ_ONLY, WORDS_TYPE, WORDS_TYPE))
def fill_runs(steps: Words, rows: Words, sides: npt.NDArray[np.uint16], runs: Words, digests: Words) -> I64:
    """Write batched steps, shape (n, 8), as runs, shape (n, 3) at most, and their digests, shape (n, 2); return how
    many runs there are, or -1 if not all steps are batched."""
    count = np.int64(0)
    for number in range(np.int64(len(steps))):
        if not _is_plain(steps, rows, number):
            return np.int64(-1)
        meta, time_ns = steps[number, _META], steps[number, _TIME]
        step, decider = (meta >> _SHIFT_48) & _M8, steps[number, _ROWS] >> _SHIFT_48
        first = (step << _SHIFT_32) | (decider << _SHIFT_48)
        groups = np.uint64(sides[number, 0]) | (np.uint64(sides[number, 1]) << _SHIFT_16)
        second = groups | ((meta & _M16) << _SHIFT_32)
        if count > 0 and _goes_on(runs[count - 1], first, second, time_ns):
            runs[count - 1, 0] += ONE
        else:
            runs[count, 0], runs[count, 1], runs[count, 2] = first | ONE, second, time_ns
            count += 1
        digests[number, 0], digests[number, 1] = steps[number, 2], steps[number, 3]
    return count


@entry((_READ_ONLY, _READ_ONLY, _READ_ONLY, WORDS_TYPE, _SIDES))
def fill_steps(runs: Words, rows: Words, digests: Words, steps: Words, sides: npt.NDArray[np.uint16]) -> bool:
    """Inverse of `fill_runs`: fill all steps, shape (n, 8), and sides, shape (n, 2); return whether the runs, none of
    them empty, have just so many steps."""
    number, count = np.int64(0), np.int64(len(steps))
    for at in range(np.int64(len(runs))):
        first, second = runs[at, 0], runs[at, 1]
        length = np.int64(first & _M32)
        if length == 0 or length > count - number:
            return False
        rows_word = (ONE << _SHIFT_32) | (first & (_M16 << _SHIFT_48))
        meta = ((second >> _SHIFT_32) & _M16) | _ONE_LEG | (((first >> _SHIFT_32) & _M8) << _SHIFT_48)
        apart = second >> _SHIFT_48
        for later in range(length):
            steps[number, 0], steps[number, 1] = rows[number, ID], rows[number, ID + 1]
            steps[number, 2], steps[number, 3] = digests[number, 0], digests[number, 1]
            steps[number, _TIME] = runs[at, 2] + np.uint64(later) * apart
            steps[number, _ROWS] = rows_word | np.uint64(number)
            steps[number, _META], steps[number, _RESERVED] = meta, ZERO
            sides[number, 0] = np.uint16(second & _M16)
            sides[number, 1] = np.uint16((second >> _SHIFT_16) & _M16)
            number += 1
    return bool(number == count)


@helper
def _is_placed(steps: Words, sides: npt.NDArray[np.uint16], number: I64, step: U64, group: U64) -> bool:
    """Whether the group has a part in the plan, and the step is for that part."""
    debit, credit = np.uint64(sides[number, 0]), np.uint64(sides[number, 1])
    decider = steps[number, _ROWS] >> _SHIFT_48
    if debit >= _GROUPS or credit >= _GROUPS or decider >= _GROUPS:
        return False
    if decider == group:
        return bool(step == STEP_DECIDE or step == STEP_ABORT or step == STEP_ASK)
    return bool(step != STEP_DECIDE and step != STEP_ABORT and (debit == group or credit == group))


@entry((_READ_ONLY, _READ_ONLY, _SIDES_READ_ONLY, U64_NUMBER))
def are_batched(steps: Words, rows: Words, sides: npt.NDArray[np.uint16], group: U64) -> bool:
    """Whether all steps, shape (n, 8), are batched, of known kinds, and meant for the group; their bodies and digests
    are not looked at, but for the flag that would make them legs of longer chains."""
    for number in range(np.int64(len(steps))):
        meta = steps[number, _META]
        step = (meta >> _SHIFT_48) & _M8
        if step == ZERO or step > _LAST_STEP or not _is_plain(steps, rows, number):
            return False
        if (meta & _M16 != ZERO) != (step == STEP_ABORT) or not _is_placed(steps, sides, number, step, group):
            return False
        whole = step == STEP_RESERVE or step == STEP_DECIDE or step == STEP_ABORT or step == STEP_ASK
        if whole and (rows[number, LAST] >> FLAGS_SHIFT) & FLAG_LINKED != ZERO:
            return False
    return True
