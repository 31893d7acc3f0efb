"""Defines the result of reading journal rows by position, and caches the newest blocks in memory."""

from bisect import bisect_right
from collections.abc import Callable
from typing import Final, NamedTuple, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import LEG_MASK, LEG_SHIFT, RECORD_WORDS, Words
from engine.core.reshard_history import POSITION_INFINITY
from engine.storage.journal.block import Block, BlockLayout, decode_block, read_block_layout
from engine.storage.journal.row_reader import RowReader

_STEP_SHIFT: Final = np.uint64(13)

BlockLocator: TypeAlias = Callable[[int], tuple[BlockLayout, memoryview]]
"""A function that returns the layout and the bytes of the block that holds a journal position."""


class StoredRows(NamedTuple):
    """The result of reading m journal rows by position, in the order requested."""

    rows: Words
    """The `m` journal rows that were read, exactly as stored. Shape (m, 16)."""
    requested: Words
    """The amount that each of the `m` transfers requested, which may differ from the amount that moved.

    Shape (m, 2).
    """
    is_last_leg: npt.NDArray[np.bool_]
    """For each of the `m` journal rows, whether it is a single transfer or a last leg. Shape (m,).

    A last leg ends a chain of linked transfers, or the rows of one two-phase commit step.
    """

    def select(self, indexes: npt.NDArray[np.int64]) -> StoredRows:
        """Return the subset of the rows at the given indexes."""
        return StoredRows(self.rows[indexes], self.requested[indexes], self.is_last_leg[indexes])

    def concatenate(self, others: StoredRows) -> StoredRows:
        """Return these rows with `others` appended."""
        return StoredRows._make(map(np.concatenate, zip(self, others, strict=True)))


def allocate_stored_rows(count: int) -> StoredRows:
    """Allocate an uninitialized `StoredRows` for `count` rows."""
    return StoredRows(
        np.empty((count, RECORD_WORDS), np.uint64), np.empty((count, 2), np.uint64), np.empty(count, np.bool_)
    )


def decode_block_at(locate_block: BlockLocator, position: int) -> Block:
    """Locate and decode the block that holds `position`."""
    return decode_block(locate_block(position)[1])


def has_next_leg(last_words: npt.NDArray[np.uint64], next_last_words: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
    """Return, for each journal row, whether the next row is a later leg of the same chain of linked transfers.

    Each row is represented by its final 64-bit word, which holds its leg number.
    """
    step_and_leg, next_step_and_leg = last_words >> LEG_SHIFT, next_last_words >> LEG_SHIFT
    continues: npt.NDArray[np.bool_] = (step_and_leg >> _STEP_SHIFT == next_step_and_leg >> _STEP_SHIFT) & (
        next_step_and_leg & LEG_MASK > step_and_leg & LEG_MASK
    )
    return continues


# The cache of recent blocks holds all unsaved blocks and the newest saved ones.
#
# A commit or a retry usually arrives soon after the transfer that it refers to, and the views read each new block once.
# Most lookups therefore end here, and LMDB's pages do not add to the process's resident memory. Only the apply thread
# appends and drops blocks. Any thread may read, because blocks are immutable and the lists are replaced, never
# shortened.

RECENT_ROWS: Final = 1 << 17
"""Number of rows in the in-memory cache of recent journal blocks, about 18 MiB. Unsaved blocks are always kept."""
UNREAD_CAPACITY_FACTOR: Final = 2
"""Factor by which the cache may grow for a background reader that lags. That covers half a second at peak load."""
BLOCK_OVERHEAD_ROWS: Final = 4
"""The memory overhead of one cached journal block, expressed in 128-byte rows, so that empty blocks also count."""


class PackedBlock(msgspec.Struct, frozen=True, gc=False):
    """An encoded journal block, with the two fields of its LMDB key.

    The garbage collector does not track blocks, because thousands of cached blocks would cause pauses of milliseconds.
    """

    first_position: int
    log_index: int
    data: bytes | memoryview
    """The block's bytes, which must not be modified."""
    settled_ranges: npt.NDArray[np.uint64] | None = None
    """The RESERVE rows that the block's last rows commit, as (first journal position, row count). Shape (k, 2).

    The journal may store these ranges in place of the COMMIT rows. The RESERVE rows must lie in earlier blocks.
    """


class CachedBlocks(NamedTuple):
    """The contents of the cache of recent blocks.

    Dropping blocks replaces this object, so readers are not disturbed.
    """

    blocks: list[PackedBlock]
    first_positions: list[int]
    """The journal position at which each cached block starts. A block without rows has the same value as the next."""
    weights: list[int]
    preceding_log_index: int
    """The log index of the block that precedes the first cached block."""
    start: int
    """The first journal position in the cache."""

    def locate_block(self, position: int) -> tuple[BlockLayout, memoryview]:
        """Return the layout and bytes of the cached block that holds `position`, which must be in the cache."""
        data = memoryview(self.blocks[bisect_right(self.first_positions, position) - 1].data)
        return read_block_layout(data), data

    def add_blocks_to(self, reader: RowReader) -> None:
        """Give a reader the blocks of its rows, which must all be in the cache."""
        blocks, first_positions, count, index = self.blocks, self.first_positions, len(self.first_positions), 0
        for position in reader.iterate_unlocated_positions():
            index = bisect_right(first_positions, position, index, count)
            reader.add_block(blocks[index - 1].data, first_positions[index] if index < count else POSITION_INFINITY)


class RecentBlocks:
    """Caches all unsaved journal blocks and the blocks that hold the newest `capacity` rows.

    Only the apply thread may write, and any thread may read.
    """

    def __init__(self, position: int, log_index: int, capacity: int = RECENT_ROWS) -> None:
        """Create an empty cache that starts after `log_index`, where the journal ends at `position`."""
        self.cached = CachedBlocks([], [], [], log_index, position)
        self._weight = 0
        self._capacity = capacity
        self.end = position
        self.saved_index = log_index
        self._read_indexes: dict[str, int] = {}

    def note_progress(self, reader: str, log_index: int) -> None:
        """Record that a background reader will continue after `log_index`. Any thread may call this.

        The later blocks stay cached up to `UNREAD_CAPACITY_FACTOR` times the capacity. A reader that lags further holds
        no blocks, so a reader that has stopped need not unregister.
        """
        self._read_indexes[reader] = log_index

    @property
    def start(self) -> int:
        """The first journal position that is still cached."""
        return self.cached.start

    def append(self, block: PackedBlock, row_count: int) -> None:
        """Add the journal's next block, which has `row_count` rows."""
        cached_blocks, weight = self.cached, row_count + BLOCK_OVERHEAD_ROWS
        cached_blocks.blocks.append(block)
        cached_blocks.first_positions.append(block.first_position)
        cached_blocks.weights.append(weight)
        self._weight += weight
        self.end = block.first_position + row_count

    def unsaved_blocks(self) -> list[PackedBlock]:
        """Return the blocks that are not saved yet, in order."""
        blocks = self.cached.blocks
        return blocks[bisect_right(blocks, self.saved_index, key=_log_index) :]

    def mark_saved(self, log_index: int) -> None:
        """Record that all blocks up to `log_index` are saved, and evict the oldest saved blocks beyond the capacity."""
        self.saved_index = log_index
        cached_blocks, dropped_count = self.cached, 0
        read_indexes = self._read_indexes.copy().values()
        read_index = min(
            (index for index in read_indexes if index >= cached_blocks.preceding_log_index), default=log_index
        )
        for block in cached_blocks.blocks:
            capacity = self._capacity * (UNREAD_CAPACITY_FACTOR if block.log_index > read_index else 1)
            if block.log_index > log_index or self._weight - cached_blocks.weights[dropped_count] < capacity:
                break
            self._weight -= cached_blocks.weights[dropped_count]
            dropped_count += 1
        if dropped_count:
            remaining_blocks = cached_blocks.blocks[dropped_count:]
            self.cached = CachedBlocks(
                remaining_blocks,
                cached_blocks.first_positions[dropped_count:],
                cached_blocks.weights[dropped_count:],
                cached_blocks.blocks[dropped_count - 1].log_index,
                remaining_blocks[0].first_position if remaining_blocks else self.end,
            )

    def saved_blocks_after(self, log_index: int) -> list[PackedBlock] | None:
        """Return the saved blocks after `log_index`, or None if some of them have been evicted."""
        saved_index = self.saved_index
        blocks = self.blocks_after(log_index)
        return None if blocks is None else blocks[: bisect_right(blocks, saved_index, key=_log_index)]

    def blocks_after(self, log_index: int) -> list[PackedBlock] | None:
        """Return all blocks after `log_index`, saved or not, or None if some of them have been evicted."""
        cached_blocks = self.cached
        if log_index < cached_blocks.preceding_log_index:
            return None
        return cached_blocks.blocks[bisect_right(cached_blocks.blocks, log_index, key=_log_index) :]


def _log_index(block: PackedBlock) -> int:
    return block.log_index
