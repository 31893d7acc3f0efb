"""Finds, in compiled passes, which groups the transactions of some two-phase commit steps need.

A leader runs these checks for every request of a router, and array operations would cost ten times as much.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, entry
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_fields import SIDES_TYPE, read_row_range, read_step
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import DEBIT, FLAGS_WORD, FOLLOWED, Words
from engine.core.kernel.accounts import BUCKET
from engine.core.kernel.arrays import TABLES_TYPE, LedgerTables
from engine.core.kernel.tables import find_account
from engine.core.kernel.u128 import ALL_ONES, ZERO

NO_SINGLE_GROUP: Final = -1
_STEP_TYPES: Final = (CONTIGUOUS_REQUEST_ROWS_TYPE, CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE)


@entry((*_STEP_TYPES, types.int64, types.boolean, types.boolean[::1]))
def mark_opening_rows(
    steps: Words, rows: Words, sides: Sides, group: int, has_other_originals: bool, is_opening: npt.NDArray[np.bool_]
) -> bool:
    """Mark the callers' transfers that no other group has stored. Return False if another group may store one first.

    `has_other_originals` says that other groups take part as the coordinators of original transfers.
    """
    for index in range(len(steps)):
        step, (first_row, end_row, coordinator) = read_step(steps, index)[0], read_row_range(steps, index)
        has_third_group = is_from_caller = False
        for row in range(first_row, end_row):
            is_from_caller |= rows[row, DEBIT] != ALL_ONES  # The engine chooses the ids of moves between buckets.
            for side in range(2):
                has_third_group |= sides[row, side] != group and sides[row, side] != coordinator
        if is_from_caller and step == Step.RESERVE and (has_third_group or has_other_originals):
            return False
        is_first = step == Step.RESERVE or step == Step.ABORT or (step == Step.DECIDE and not has_third_group)  # noqa: PLR1714
        for row in range(first_row, end_row):
            is_opening[row] = is_from_caller and is_first
    return True


@entry((TABLES_TYPE, *_STEP_TYPES, types.boolean[:, ::1], types.int64[::1]))
def find_single_groups(
    tables: LedgerTables,
    steps: Words,
    rows: Words,
    sides: Sides,
    is_anchor: npt.NDArray[np.bool_],
    groups: npt.NDArray[np.int64],
) -> bool:
    """Find the chains in RESERVE steps that cross groups only because of split accounts, and return whether any does.

    `groups`, shape (s,), receives the group that could run each chain alone, or `NO_SINGLE_GROUP`. For the rows of all
    chains in RESERVE steps, `is_anchor`, shape (n, 2), receives whether this group has no bucket of each account.
    """
    has_any = False
    for index in range(len(steps)):
        (step, _, _, leg_count), (first_row, end_row, _) = read_step(steps, index), read_row_range(steps, index)
        groups[index] = NO_SINGLE_GROUP
        if step != Step.RESERVE or leg_count == 1:
            continue
        group, fixed_count, is_single = 0, 0, True
        for row in range(first_row, end_row):
            is_dependent = rows[row, FOLLOWED] | rows[row, FOLLOWED + 1] != ZERO
            for side in range(2):
                account = find_account(tables, rows[row, DEBIT + 2 * side], rows[row, DEBIT + 2 * side + 1])
                is_anchor[row, side] = account < 0 or tables.accounts[account, FLAGS_WORD] & BUCKET == ZERO
                if is_dependent or is_anchor[row, side]:
                    is_single &= fixed_count == 0 or group == sides[row, side]
                    group, fixed_count = int(sides[row, side]), fixed_count + 1
        if is_single:
            groups[index], has_any = group, True
    return has_any
