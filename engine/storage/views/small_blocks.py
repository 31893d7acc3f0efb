"""Joins consecutive small journal blocks into one for indexing, without decoding each of them.

Each log record leaves one block. Decoding and indexing a block has a fixed cost of a few hundred rows, so the read
models would otherwise take more processor time than the requests themselves.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np

from engine.core.apply.batch import NO_REQUESTED_AMOUNTS
from engine.core.cross_group.step_record import Sides
from engine.core.formats.log_record import RUN_RULES, RecordKind
from engine.core.formats.records import LAST_WORD, RECORD_BYTES, STEP_SHIFT, TIMESTAMP, Words, as_words
from engine.core.kernel.constants import STEP_ABORT, STEP_DECIDE
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.jit import entry
from engine.storage.journal.block import Block, decode_block, peek_header
from engine.storage.journal.row_reader import (
    BOOKED_NS,
    COORDINATOR,
    RECORD_VERSION,
    SIDES,
    Mask,
    RowBuffers,
    RowReader,
    allocate_row_buffers,
)
from engine.storage.journal.rows import PackedBlock
from engine.storage.views.block_rows import BlockRows, describe_block

SMALL_BLOCK_ROWS: Final = 64
"""A journal block with fewer rows than this counts as small: the fixed cost per block dominates its indexing."""

JOINED_BLOCK_ROWS_MAX: Final = 256
"""A block with more rows is indexed in place, because copying it would cost more than joining saves."""

_SIZES: Final = struct.Struct("<48xI76x10xH")
"""Reads a block's row count and the kind of its log record."""
_CHANGE: Final = int(RecordKind.CHANGE)


def join_small_blocks(blocks: Iterable[PackedBlock], rows_max: int, ledger_state: LedgerState) -> Iterator[BlockRows]:
    """Describe cached journal blocks, joining consecutive small ones until they have `rows_max` rows.

    A change of settings is never joined, because the rows after a cutover may belong to another group.
    """
    joined, joined_rows = list[tuple[PackedBlock, int]](), 0
    for block in blocks:
        row_count, kind = _SIZES.unpack_from(block.data)
        can_join = row_count <= JOINED_BLOCK_ROWS_MAX and kind != _CHANGE
        if joined and (not can_join or joined_rows >= rows_max):
            yield _read_joined(joined, joined_rows, ledger_state)
            joined, joined_rows = [], 0
        if can_join:
            joined.append((block, row_count))
            joined_rows += row_count
        else:
            yield describe_block(decode_block(block.data), ledger_state)
    if joined:
        yield _read_joined(joined, joined_rows, ledger_state)


def _read_joined(blocks: list[tuple[PackedBlock, int]], count: int, ledger_state: LedgerState) -> BlockRows:
    """Copy all `count` rows of consecutive blocks, each given with its row count, in one compiled pass."""
    start, stored = blocks[0][0].first_position, allocate_row_buffers(count, with_details=True)
    reader = RowReader(np.arange(start, start + count), np.arange(count))
    for block, row_count in blocks:
        if row_count:
            reader.add_block(block.data, block.first_position + row_count)
    if (position := reader.copy_rows(stored)) is not None:
        message = f"the journal block at position {position} is malformed: restore or replace this replica"
        raise EngineStopped(ExitCode.DATA_DAMAGED, message)
    header = peek_header(blocks[-1][0].data)._replace(first_position=start, row_count=count)
    group, last_ns = ledger_state.group_at(start), stored.rows.item(-1, TIMESTAMP) if count else 0
    return BlockRows(header, stored.rows, last_ns, group, *describe_rows(stored, group))


def describe_rows(stored: RowBuffers, group: int) -> tuple[bool, Sides, Mask, Words]:
    """Return the last four fields of `BlockRows` for rows that `group` logged and that were read with their details."""
    count = len(stored.rows)
    columns = np.empty((count, 2), np.uint16), np.empty(count, np.bool_), np.empty(count, np.uint64)
    return _split_details(stored.rows, stored.details, group, *columns), *columns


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
        has_runs |= bool(step) and details[row, RECORD_VERSION] == np.uint64(RUN_RULES)
    return has_runs


def combine_small_blocks(blocks: Iterable[Block], rows_max: int) -> Iterator[Block]:
    """Yield blocks that were read from disk, combining consecutive small ones until they have `rows_max` rows.

    Blocks with a payload besides their rows are never combined. A combined block has the header of its last block,
    except for the first position and the row count.
    """
    rows, last_block = bytearray(), None
    for block in blocks:
        is_small = block.header.row_count < SMALL_BLOCK_ROWS and not block.extra
        if is_small:
            # Copy the rows, because they are valid only until the next block is read.
            rows += block.rows.tobytes()
            last_block = block
        if last_block is not None and (not is_small or len(rows) >= rows_max * RECORD_BYTES):
            yield _build_combined_block(last_block, rows)
            rows, last_block = bytearray(), None
        if not is_small:
            yield block
    if last_block is not None:
        yield _build_combined_block(last_block, rows)


def _build_combined_block(last: Block, rows: bytearray) -> Block:
    """Return a block that ends where `last` ends, and holds a copy of `rows`."""
    words = as_words(bytes(rows))
    header = last.header._replace(first_position=last.header.end_position - len(words), row_count=len(words))
    return Block(header, last.preamble, words, *NO_REQUESTED_AMOUNTS, b"")
