"""Finds, in one compiled pass, everything that a leader must know about two-phase commit steps before it logs them."""

from typing import NamedTuple

import numpy as np

from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, entry
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_fields import (
    ROWS_WORD,
    SIDES_TYPE,
    STEP_WORD,
    TIME_WORD,
    read_row_range,
    read_step,
)
from engine.core.cross_group.step_record import Sides, StepRecord, view_step_arrays
from engine.core.formats.records import Words


class StepScan(NamedTuple):
    """A summary of some two-phase commit steps."""

    kinds: int
    """The bit `1 << step` of each `Step` that occurs."""
    remote_ns: int
    """The latest timestamp that the steps carry from another group, or 0."""
    break_count: int
    """The number of steps whose kind, groups, reason or time does not continue the steps before them."""
    has_chain: bool


@entry((CONTIGUOUS_REQUEST_ROWS_TYPE, CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE))
def _scan_steps(steps: Words, rows: Words, sides: Sides) -> tuple[int, np.uint64, int, bool]:
    kinds = break_count = 0
    has_chain = False
    remote_ns = increment_ns = np.uint64(0)
    for index in range(len(steps)):
        (step, _, _, leg_count), (first_row, end_row, _) = read_step(steps, index), read_row_range(steps, index)
        kinds |= 1 << (step & 31)
        has_chain |= max(leg_count, end_row - first_row) > 1
        time_ns = steps[index, TIME_WORD]
        if step == Step.DECIDE:
            remote_ns = max(remote_ns, time_ns)
        elif time_ns and (step == Step.COMMIT or step == Step.HOLD):  # noqa: PLR1714
            remote_ns = max(remote_ns, time_ns + np.uint64(leg_count - 1))
        if index:
            previous_increment_ns, increment_ns = increment_ns, time_ns - steps[index - 1, TIME_WORD]
            break_count += (
                increment_ns > np.uint64(1)
                or (index > 1 and increment_ns != previous_increment_ns)
                or steps[index, STEP_WORD] != steps[index - 1, STEP_WORD]
                or steps[index, ROWS_WORD] != steps[index - 1, ROWS_WORD] + np.uint64(1)
                or sides[first_row, 0] != sides[first_row - 1, 0]
                or sides[first_row, 1] != sides[first_row - 1, 1]
            )
    return kinds, remote_ns, break_count, has_chain


def scan_steps(record: StepRecord) -> StepScan:
    """Summarize two-phase commit steps whose row ranges are valid."""
    return StepScan._make(_scan_steps(*view_step_arrays(record)))
