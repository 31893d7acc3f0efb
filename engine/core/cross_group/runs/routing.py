"""The compiled loops with which a router builds runs and settlements, and follows each plain post through them.

A router keeps one `Phase` per transfer. All `rows` arguments are indexes into its arrays of n transfers.
"""

from enum import IntEnum
from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, entry, helper
from engine.core.cross_group.runs.request import (
    RUN_TIME,
    SETTLEMENT_COUNT,
    SETTLEMENT_DECIDED_NS,
    SETTLEMENT_POSITION,
    SETTLEMENT_PREPARED_NS,
    build_run_words,
    is_plain_post,
)
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import LAST_WORD, RECORD_WORDS, Words
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32
from engine.core.kernel.arrays import I64_TYPE, U64_NUMBER, U64_TYPE, WORDS_TYPE
from engine.core.kernel.constants import STEP_RESERVE
from engine.core.kernel.tables import prefetch_row
from engine.core.kernel.u128 import I64, ONE, U64, ZERO

Indexes = npt.NDArray[np.int64]
Phases = npt.NDArray[np.uint8]
Numbers = npt.NDArray[np.uint64]


class Phase(IntEnum):
    """The kind of request that a router sends next for a transfer."""

    ORDINARY = 0
    """Ordinary steps, because the transfer is not a plain post or a group skipped it."""
    RESERVE = 1
    DECIDE = 2
    SETTLE = 3


_ORDINARY: Final = np.uint8(Phase.ORDINARY)
_RESERVE: Final = np.uint8(Phase.RESERVE)
_DECIDE: Final = np.uint8(Phase.DECIDE)
_PHASES_TYPE: Final = types.Array(types.uint8, 1, "C")
_SIDES_TYPE: Final = types.Array(types.uint16, 2, "C", readonly=True)
_PREFETCH_DISTANCE: Final = 10


@entry((CONTIGUOUS_REQUEST_ROWS_TYPE, _SIDES_TYPE, _PHASES_TYPE))
def assign_first_phases(transfers: Words, sides: Sides, phases: Phases) -> I64:
    """Start each plain post between two groups in the RESERVE phase, and return the highest group number plus one."""
    group_count = np.int64(0)
    for row in range(len(transfers)):
        is_plain = is_plain_post(transfers[row, LAST_WORD]) and sides[row, 0] != sides[row, 1]
        phases[row] = _RESERVE if is_plain else _ORDINARY
        group_count = max(group_count, np.int64(max(sides[row, 0], sides[row, 1])) + 1)
    return group_count


@helper
def _build_sort_key(phases: Phases, sides: Sides, row: U64, group_count: U64) -> U64:
    """Pack a transfer's index (32 bits), the number of its request (16 bits) and its other group (16 bits)."""
    if phases[row] == _ORDINARY:
        return row << SHIFT_32
    target_side = np.uint64(phases[row] == _DECIDE)
    request = np.uint64(phases[row]) * group_count + np.uint64(sides[row, target_side])
    return row << SHIFT_32 | request << SHIFT_16 | np.uint64(sides[row, ONE - target_side])


@helper
def _convert_counts_to_starts(counts: Indexes) -> None:
    start = np.int64(0)
    for index in range(len(counts)):
        counts[index], start = start, start + counts[index]


@helper
def _take_next_index(starts: Indexes, key: U64) -> U64:
    index = starts[key]
    starts[key] = index + 1
    return np.uint64(index)


@entry((I64_TYPE, _PHASES_TYPE, _SIDES_TYPE, I64_TYPE, I64_TYPE, I64_TYPE))
def sort_into_requests(
    rows: Indexes, phases: Phases, sides: Sides, scratch: Indexes, sorted_rows: Indexes, ends: Indexes
) -> None:
    """Sort transfers by phase, then by the group that receives that phase, then by their other group.

    The sort is stable, so the transfers of one pair of groups keep their order through all phases. With g groups,
    `ends` has 4 * g zeros, and entry phase * g + group receives the end of that request in `sorted_rows`. Transfers in
    the ORDINARY phase all count for entry 0. `scratch` has g zeros, followed by room for `rows`.
    """
    group_count = np.int64(len(ends)) // 4
    starts, by_other_group = scratch[:group_count], scratch[group_count:]
    keys = sorted_rows  # The last pass overwrites the keys, after they have been copied to `by_other_group`.
    for index in range(len(rows)):
        keys[index] = key = _build_sort_key(phases, sides, np.uint64(rows[index]), np.uint64(group_count))
        ends[key >> SHIFT_16 & LOW_16_MASK] += 1
        starts[key & LOW_16_MASK] += 1
    _convert_counts_to_starts(starts)
    _convert_counts_to_starts(ends)
    for index in range(len(rows)):
        by_other_group[_take_next_index(starts, np.uint64(keys[index]) & LOW_16_MASK)] = keys[index]
    for index in range(len(rows)):
        key = np.uint64(by_other_group[index])
        sorted_rows[_take_next_index(ends, key >> SHIFT_16 & LOW_16_MASK)] = key >> SHIFT_32


@entry((CONTIGUOUS_REQUEST_ROWS_TYPE, _SIDES_TYPE, I64_TYPE, U64_NUMBER, U64_NUMBER, U64_TYPE, WORDS_TYPE, WORDS_TYPE))
def pack_runs(
    transfers: Words,
    sides: Sides,
    rows: Indexes,
    step: U64,
    deadline_ns: U64,
    prepared_ns: Numbers,
    packed_rows: Words,
    runs: Words,
) -> I64:
    """Copy the transfers of one request into `packed_rows`, describe them in `runs`, and return the number of runs.

    `rows` must be sorted by the transfers' other group, and `runs` must have room for one run per group.
    """
    run = np.int64(-1)
    for index in range(len(rows)):
        prefetch_row(transfers, rows[min(index + _PREFETCH_DISTANCE, len(rows) - 1)])
        row = rows[index]
        for word in range(RECORD_WORDS):
            packed_rows[index, word] = transfers[row, word]
        first_word, second_word = build_run_words(step, np.uint64(sides[row, 0]), np.uint64(sides[row, 1]))
        if run < 0 or runs[run, 1] != second_word:
            run += 1
            runs[run, 0], runs[run, 1], runs[run, RUN_TIME] = first_word, second_word, ZERO
        runs[run, 0] += ONE
        runs[run, RUN_TIME] = deadline_ns if step == STEP_RESERVE else max(runs[run, RUN_TIME], prepared_ns[row])
    return run + 1


@entry((I64_TYPE, I64_TYPE, U64_NUMBER, U64_NUMBER, _PHASES_TYPE, U64_TYPE, U64_TYPE))
def record_results(
    rows: Indexes,
    skipped: Indexes,
    first_position: U64,
    first_timestamp_ns: U64,
    phases: Phases,
    positions: Numbers,
    timestamps: Numbers,
) -> None:
    """Advance the transfers that a group accepted, note their positions and times, and take the others out of runs."""
    skipped_count = np.int64(0)
    for index in range(np.int64(len(rows))):
        row = rows[index]
        if skipped_count < len(skipped) and skipped[skipped_count] == index:
            phases[row] = _ORDINARY
            skipped_count += 1
        else:
            offset = np.uint64(index - skipped_count)
            phases[row] += np.uint8(1)
            positions[row], timestamps[row] = first_position + offset, first_timestamp_ns + offset


@entry((_SIDES_TYPE, I64_TYPE, U64_TYPE, U64_TYPE, U64_TYPE, WORDS_TYPE))
def pack_settlements(
    sides: Sides, rows: Indexes, positions: Numbers, prepared_ns: Numbers, decided_ns: Numbers, settlements: Words
) -> I64:
    """Describe the decided transfers of one participant in as few settlements as possible, and return their number.

    `positions` and `prepared_ns` are those of the RESERVE rows. `settlements` must have room for one per transfer.
    """
    last = np.int64(-1)
    for row in rows:
        # A transfer is never booked before it was prepared, even if the groups' clocks differ.
        booked_ns, coordinator = max(decided_ns[row], prepared_ns[row]), np.uint64(sides[row, 1])
        if last >= 0:
            count = settlements[last, SETTLEMENT_COUNT] & LOW_32_MASK
            if (
                settlements[last, SETTLEMENT_POSITION] + count == positions[row]
                and settlements[last, SETTLEMENT_PREPARED_NS] + count == prepared_ns[row]
                and settlements[last, SETTLEMENT_DECIDED_NS] + count == booked_ns
                and settlements[last, SETTLEMENT_COUNT] >> SHIFT_32 == coordinator
            ):
                settlements[last, SETTLEMENT_COUNT] += ONE
                continue
        last += 1
        settlements[last, SETTLEMENT_POSITION], settlements[last, SETTLEMENT_DECIDED_NS] = positions[row], booked_ns
        settlements[last, SETTLEMENT_PREPARED_NS] = prepared_ns[row]
        settlements[last, SETTLEMENT_COUNT] = ONE | (coordinator << SHIFT_32)
    return last + 1
