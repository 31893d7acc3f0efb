"""Finds the periods within which a standby cannot stop, because a block depends on a later record of another group.

There are no such periods if the groups' clocks are within seconds of each other (`engine.service.clocks.clock`).
"""

from typing import Final

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import RUNS_VERSION, STEPS_VERSION
from engine.core.formats.log_record import RecordKind
from engine.storage.jit import entry, helper
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.row_reader import Mask
from engine.storage.journal.span_loops import load_i64, load_u32
from engine.storage.journal.step_rows import decode_block_steps, read_remote_times

_PAYLOAD_HEADER_BYTES, _STEP_BYTES, _RUN_BYTES = 16, 64, 24
_RESERVE: Final = int(Step.RESERVE)


def list_inconsistent_periods(span: BlockSpan) -> list[tuple[int, int]]:
    """Return the time of each block that depends on a later record of another group, with the time of that record."""
    is_suspect, periods = span.kinds == RecordKind.STEPS, []
    _clear_punctual_blocks(span.address, span.extra_offsets, span.extra_sizes, span.timestamps_ns, is_suspect)
    for block in map(span.block, np.flatnonzero(is_suspect).tolist()):
        steps = decode_block_steps(block)
        remote_ns = 0 if steps is None else int(read_remote_times(steps).max(initial=0))
        if remote_ns > block.header.timestamp_ns:
            periods.append((block.header.timestamp_ns, remote_ns))
    return periods


@helper
def _may_have_later_time(payload: int, size: int, block_ns: int) -> bool:
    """Return whether a payload (`engine.core.cross_group.step_record`) is invalid or has a step after `block_ns`."""
    if size < _PAYLOAD_HEADER_BYTES:
        return size > 0
    version, count = load_u32(payload), load_u32(payload + 4)
    stride = _STEP_BYTES if version == STEPS_VERSION else _RUN_BYTES
    if not STEPS_VERSION <= version <= RUNS_VERSION or _PAYLOAD_HEADER_BYTES + count * stride > size:
        return True
    for index in range(count):
        item = payload + _PAYLOAD_HEADER_BYTES + index * stride
        if version == STEPS_VERSION:
            step, time_ns, spread_ns = load_u32(item + 54), load_i64(item + 32), (load_u32(item + 52) - 1) & 0xFFFF
        else:
            increment_ns = load_u32(item + 14) & 0xFFFF
            step, time_ns, spread_ns = load_u32(item + 4), load_i64(item + 16), (load_u32(item) - 1) * increment_ns
        if step & 0xFF != _RESERVE and not 0 <= time_ns <= block_ns - spread_ns:  # A RESERVE step's time is a deadline.
            return True
    return False


@entry("void(i8, i8[::1], i8[::1], i8[::1], b1[::1])")
def _clear_punctual_blocks(address: int, offsets: Indexes, sizes: Indexes, times_ns: Indexes, is_suspect: Mask) -> None:
    """Clear the flag of each block that need not be decoded, because none of its steps is later than the block."""
    for index in range(len(offsets)):
        if is_suspect[index]:
            is_suspect[index] = _may_have_later_time(address + offsets[index], sizes[index], times_ns[index])
