"""Describes the rows of journal blocks for the read models and for sums."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.runs.request import are_reserve_runs
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import Sides, is_run_payload
from engine.core.formats.log_record import COMBINED_VERSION, RUN_RULES, RecordKind, read_format_version
from engine.core.formats.records import LAST_WORD, STEP_SHIFT, TIMESTAMP, Words
from engine.core.kernel.constants import STEP_ABORT, STEP_DECIDE
from engine.core.ledger_state import LedgerState
from engine.storage.jit import entry
from engine.storage.journal.block import Block, BlockHeader
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.row_reader import BOOKED_NS, COORDINATOR, RECORD_VERSION, SIDES, Mask
from engine.storage.journal.span_sections import find_payloads, read_span_details, split_at_settings
from engine.storage.journal.step_rows import decode_block_steps, read_block_sides, read_booking_times, read_row_steps


class BlockRows(NamedTuple):
    """The rows of one or more consecutive journal blocks, with the details that their payloads hold."""

    header: BlockHeader
    """The header of the last block, except that the first position and the row count cover all blocks."""
    rows: Words
    """The `k` rows, shape (k, 16). They may be omitted if none of them needs an index entry."""
    last_ns: int
    """The timestamp of the last row, or 0 if the blocks have no rows."""
    group: int
    """The group whose log produced the rows."""
    has_runs: bool = False
    """Whether a row comes from a run or a settlement (`engine.core.cross_group.runs`), or from a step of a combined
    record.
    """
    sides: Sides | None = None
    """The groups that own the accounts of the last `n` rows, shape (n, 2). All other rows are local."""
    is_reported: npt.NDArray[np.bool_] | None = None
    """Whether `group` reports each of those `n` rows in a search of all groups."""
    times: npt.NDArray[np.uint64] | None = None
    """The booking times, shape (k,), or None if they equal the timestamps."""


def describe_spans(spans: Iterable[BlockSpan], ledger_state: LedgerState) -> Iterator[BlockRows]:
    """Describe consecutive spans, splitting them at cutovers. Each result is valid until the next is requested."""
    for span in spans:
        for part in (span,) if len(span) == 1 else split_at_settings(span):
            yield describe_span(part, ledger_state)


def describe_span(span: BlockSpan, ledger_state: LedgerState) -> BlockRows:
    """Decode the details of the rows of blocks that one group logged. Raises `EngineStopped(DATA_DAMAGED)`."""
    if len(span) == 1:  # A large block is described in place, because copying its rows would double the cost.
        return describe_block(span.block(0), ledger_state)
    start, count = span.first_position, span.end_position - span.first_position
    header, group = span.last_header._replace(first_position=start, row_count=count), ledger_state.group_at(start)
    if not len(find_payloads(span, RecordKind.STEPS)):
        return BlockRows(header, span.rows, span.rows.item(-1, TIMESTAMP) if count else 0, group)
    stored = read_span_details(span)
    columns = np.empty((count, 2), np.uint16), np.empty(count, np.bool_), np.empty(count, np.uint64)
    has_runs = _split_details(stored.rows, stored.details, group, *columns)
    return BlockRows(header, stored.rows, stored.rows.item(-1, TIMESTAMP) if count else 0, group, has_runs, *columns)


@entry("b1(u8[:, ::1], u8[:, ::1], u8, u2[:, ::1], b1[::1], u8[::1])")
def _split_details(rows: Words, details: Words, group: int, sides: Sides, is_reported: Mask, times: Words) -> bool:
    """Fill the last three fields of `BlockRows`, and return its `has_runs`."""
    has_runs = False
    for row in range(len(rows)):
        step, times[row] = rows[row, LAST_WORD] >> STEP_SHIFT, details[row, BOOKED_NS]
        for side in range(2):
            sides[row, side] = details[row, SIDES + side] if step else group
        is_own_abort = step == STEP_ABORT and details[row, COORDINATOR] == group
        is_reported[row] = not step or step == STEP_DECIDE or is_own_abort
        has_runs |= bool(step) and details[row, RECORD_VERSION] in (np.uint64(RUN_RULES), np.uint64(COMBINED_VERSION))
    return has_runs


def describe_block(block: Block, ledger_state: LedgerState) -> BlockRows:
    """Decode the details of one block's rows. Raises `EngineStopped(DATA_DAMAGED)`."""
    rows, sides, group = block.rows, read_block_sides(block), ledger_state.group_at(block.header.first_position)
    last_ns = rows.item(-1, TIMESTAMP) if len(rows) else 0
    if sides is None:
        return BlockRows(block.header, rows, last_ns, group)
    has_runs = read_format_version(block.preamble) in (RUN_RULES, COMBINED_VERSION)
    # Reserved transfers are indexed when they are settled.
    if has_runs and is_run_payload(block.extra) and are_reserve_runs(block.extra, len(rows)):
        return BlockRows(block.header, rows[:0], last_ns, group, has_runs)
    is_reported = _is_reported_here(block, sides, group)
    return BlockRows(block.header, rows, last_ns, group, has_runs, sides, is_reported, read_booking_times(block))


def _is_reported_here(block: Block, sides: Sides, group: int) -> npt.NDArray[np.bool_]:
    """Return which of a block's last rows, which `sides` describes, end a transaction that this group coordinates."""
    if is_run_payload(block.extra):  # In a run, the credit group's only step is DECIDE.
        is_credited_here: npt.NDArray[np.bool_] = sides[:, 1] == group
        return is_credited_here
    steps = read_row_steps(block.rows[len(block.rows) - len(sides) :])
    is_reported: npt.NDArray[np.bool_] = steps == Step.DECIDE
    is_aborted = steps == Step.ABORT
    record = decode_block_steps(block) if is_aborted.any() else None
    if record is not None:
        is_reported |= is_aborted & (np.repeat(record.steps["decider"], record.steps["rows"]) == group)
    return is_reported
