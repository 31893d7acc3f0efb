"""Presents many consecutive journal blocks as arrays, so that a scan runs almost no Python code per block.

A live ledger has about one payment per block, and decoding a block in Python costs as much as hundreds of rows.
"""

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from engine.core.formats.records import RECORD_BYTES, RECORD_WORDS, Words
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal import span_loops
from engine.storage.journal.block import (
    HASH_BYTES,
    HASH_OFFSET,
    HEADER_BYTES,
    PREVIOUS_HASH_OFFSET,
    Block,
    BlockDamaged,
    BlockHeader,
    check_block,
    compute_block_hash,
    decode_block,
    peek_header,
)
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.row_reader import Mask, RowBuffers, allocate_row_buffers, copy_located_rows
from engine.storage.journal.rows import PackedBlock
from engine.storage.read_ahead import find_buffer_address

SPAN_BYTES: Final = 1 << 20
"""Size at which a reader ends a span, which is about 3,000 single payments."""
JOINED_BYTES_MAX: Final = COPIED_BYTES_MAX
"""A larger stored block is read in place, as a span of its own."""
JOINED_IN_MEMORY_BYTES_MAX: Final = 256 << 10
"""`join_blocks` leaves a larger block alone, because copying it would cost more than joining saves."""


class BlockRun(NamedTuple):
    """The bytes of consecutive verified blocks, for a read that needs only a few rows and no arrays of headers."""

    data: bytes | memoryview
    first_position: int
    end_position: int


class BlockSpan:
    """Consecutive full blocks in one buffer, with each header field as an array of shape (n,).

    The offsets count bytes from the start of `data`. A block need not start at a multiple of 8.
    """

    def __init__(self, data: memoryview, table: Indexes, are_hashes_checked: bool = False) -> None:
        """Wrap read-only bytes and their `span_loops.scan_headers` table. Call `scan_blocks` instead."""
        self.data, self._table = data, table
        self.are_hashes_checked = are_hashes_checked
        """Whether the contents were verified while unpacking, so that only the links remain to be checked."""
        self.offsets: Indexes = table[span_loops.OFFSET]
        self.rows_offsets: Indexes = table[span_loops.ROWS_OFFSET]
        self.extra_offsets: Indexes = table[span_loops.EXTRA_OFFSET]
        self.ends: Indexes = table[span_loops.END]
        self.log_indexes: Indexes = table[span_loops.LOG_INDEX]
        self.terms: Indexes = table[span_loops.TERM]
        self.timestamps_ns: Indexes = table[span_loops.TIMESTAMP_NS]
        self.first_positions: Indexes = table[span_loops.FIRST_POSITION]
        self.row_counts: Indexes = table[span_loops.ROW_COUNT]
        self.requested_counts: Indexes = table[span_loops.REQUESTED_COUNT]
        self.extra_sizes: Indexes = table[span_loops.EXTRA_SIZE]
        self.origin_counts: Indexes = table[span_loops.ORIGIN_COUNT]
        self.versions: Indexes = table[span_loops.RECORD_VERSION]
        """The format version of each block's log record."""
        self.kinds: Indexes = table[span_loops.RECORD_KIND]
        """The `RecordKind` of each block's log record, which may be one that only a later release knows."""

    def __len__(self) -> int:
        """Return the number of blocks."""
        return len(self.offsets)

    @property
    def address(self) -> int:
        """The address of `data`, for compiled loops."""
        return find_buffer_address(self.data)

    @property
    def first_position(self) -> int:
        """The journal position of the first row."""
        return self.first_positions.item(0)

    @property
    def end_position(self) -> int:
        """The journal position after the last row."""
        return self.first_positions.item(-1) + self.row_counts.item(-1)

    @property
    def last_header(self) -> BlockHeader:
        """The header of the last block."""
        return self.header(-1)

    @cached_property
    def row_starts(self) -> Indexes:
        """The index in `rows` of each block's first row, followed by the number of rows. Shape (n + 1,)."""
        return np.concatenate(((0,), self.row_counts.cumsum()))

    @cached_property
    def rows(self) -> Words:
        """The `k` rows of all blocks, read-only and aligned. Shape (k, 16)."""
        if len(self) == 1 and not (self.address + (offset := self.rows_offsets.item())) % 8:
            words = np.frombuffer(self.data, np.uint64, self.row_counts.item() * RECORD_WORDS, offset)
        else:
            words = self.gather(self.rows_offsets, self.row_counts * RECORD_BYTES).view(np.uint64)
            words.flags.writeable = False
        return words.reshape(-1, RECORD_WORDS)

    def read_details(self) -> RowBuffers:
        """Return all rows with their requested amounts and the details of their steps. Raises `BlockDamaged`."""
        positions = np.arange(self.first_position, self.end_position)
        output = allocate_row_buffers(len(positions), with_details=True)
        run = BlockRun(self.data, self.first_position, self.end_position)
        if (position := copy_run_rows([run], positions, np.arange(len(positions)), output)) is not None:
            raise BlockDamaged(f"the journal block at position {position} is malformed")
        return output

    def gather(self, offsets: Indexes, sizes: Indexes) -> npt.NDArray[np.uint8]:
        """Return a copy of some ranges of `data`, back to back. The ranges must lie within `data`."""
        output = np.empty(sizes.sum(), np.uint8)
        span_loops.gather_ranges(self.address, offsets, sizes, output)
        return output

    def encoded(self, index: int) -> memoryview:
        """Return the bytes of one block."""
        return self.data[self.offsets.item(index) : self.ends.item(index)]

    def header(self, index: int) -> BlockHeader:
        """Return the header of one block."""
        return peek_header(self.encoded(index))

    def block(self, index: int) -> Block:
        """Decode one block. Its arrays are aligned."""
        data = self.encoded(index)
        return decode_block(bytes(data) if find_buffer_address(data) % 8 else data)

    def extras(self, indexes: Indexes | Mask) -> list[bytes]:
        """Return the payloads of the selected blocks, such as texts and steps."""
        ranges = zip(self.extra_offsets[indexes].tolist(), self.ends[indexes].tolist(), strict=True)
        return [bytes(self.data[start:end]) for start, end in ranges]

    def packed_blocks(self) -> list[PackedBlock]:
        """Return copies of all blocks."""
        fields = self._table[[span_loops.FIRST_POSITION, span_loops.LOG_INDEX, span_loops.OFFSET, span_loops.END]]
        data = bytes(self.data)
        return [
            PackedBlock(position, log_index, data[start:end])
            for position, log_index, start, end in zip(*fields.tolist(), strict=True)
        ]

    def slice(self, first: int, end: int) -> BlockSpan:
        """Return the blocks from index `first` up to `end`, without copying their bytes. There may be none."""
        if first == 0 and end >= len(self):
            return self
        table = self._table[:, first:end].copy()
        if not table.size:
            return BlockSpan(self.data[:0], table)
        start, stop = table.item(span_loops.OFFSET, 0), table.item(span_loops.END, -1)
        table[: span_loops.END + 1] -= start
        return BlockSpan(self.data[start:stop], table, self.are_hashes_checked)

    def split(self, bytes_max: int = SPAN_BYTES) -> Iterator[BlockSpan]:
        """Yield the blocks as spans that end after reaching `bytes_max`."""
        first = 0
        while first < len(self):
            end = int(self.ends.searchsorted(self.offsets[first] + bytes_max)) + 1
            yield self.slice(first, end)
            first = end

    def after(self, log_index: int) -> BlockSpan:
        """Return the blocks from the first one whose log index is above `log_index`."""
        return self.slice(_count_leading(self.log_indexes <= log_index), len(self))

    def from_key(self, key: tuple[int, int]) -> BlockSpan:
        """Return the blocks from the first one whose (first position, log index) is at least `key`."""
        positions = self.first_positions
        is_earlier = (positions < key[0]) | ((positions == key[0]) & (self.log_indexes < key[1]))
        return self.slice(_count_leading(is_earlier), len(self))

    def index_at(self, position: int) -> int:
        """Return the index of the last block that starts at or before `position`."""
        return int(self.first_positions.searchsorted(position, "right")) - 1

    def until(self, time_ns: int | None) -> BlockSpan:
        """Return the blocks before the first one that is later than `time_ns`, or all blocks if that is None."""
        return self if time_ns is None else self.slice(0, _count_leading(self.timestamps_ns <= time_ns))


def scan_blocks(data: bytes | bytearray | memoryview, *, are_hashes_checked: bool = False) -> BlockSpan:
    """Return the unverified blocks that start `data`, up to the first that is incomplete or has an invalid header."""
    view = memoryview(data).toreadonly()
    address = find_buffer_address(view)
    table = np.empty((span_loops.COLUMN_COUNT, span_loops.count_blocks(address, len(view))), np.int64)
    return BlockSpan(view[: span_loops.scan_headers(address, table)], table, are_hashes_checked)


def join_blocks(blocks: Iterable[bytes | memoryview], bytes_max: int = SPAN_BYTES) -> Iterator[BlockSpan]:
    """Yield consecutive encoded blocks as unverified spans. Raises `BlockDamaged` if a header is invalid."""
    joined = bytearray()
    for block in blocks:
        is_large = len(block) > JOINED_IN_MEMORY_BYTES_MAX
        if not is_large:
            joined += block
        if is_large or len(joined) >= bytes_max:
            yield from _scan_all(joined)
            joined = bytearray()
        if is_large:
            yield from _scan_all(block)
    yield from _scan_all(joined)


def _scan_all(data: bytes | bytearray | memoryview) -> Iterator[BlockSpan]:
    if data:
        if span := scan_blocks(data):
            yield span
        if len(span.data) < len(data):
            peek_header(memoryview(data)[len(span.data) :])
            raise BlockDamaged("a journal block is shorter than its header specifies")


def verify_span(span: BlockSpan, previous_hash: bytes | None) -> Iterator[BlockSpan]:
    """Yield the intact blocks that start a span, if there are any, and then raise `BlockDamaged` if others remain.

    An intact block matches its hash, and follows the previous block in hash, position and log index. `previous_hash`
    is None if the block before the span is unknown.
    """
    if not span:
        return
    first_link = bytes(span.data[PREVIOUS_HASH_OFFSET:HASH_OFFSET])
    count = span_loops.count_linked(span.address, span.offsets) if previous_hash in (None, first_link) else 0
    if not span.are_hashes_checked:
        count = min(count, _count_matching_hashes(span))
    if count:
        yield span.slice(0, count)
    if count < len(span):
        check_block(span.encoded(count), span.header(count - 1).hash if count else previous_hash or first_link)
        raise BlockDamaged("a block's position or log index does not follow the previous block")


def _count_matching_hashes(span: BlockSpan) -> int:
    """Return how many blocks precede the first whose hash does not match its contents."""
    if len(span) == 1:
        return int(compute_block_hash(span.data) == span.data[HASH_OFFSET:HEADER_BYTES])
    starts, ends = span.offsets, span.ends
    sizes = np.column_stack((np.full(len(starts), HASH_OFFSET), ends - starts - HEADER_BYTES)).reshape(-1)
    contents = span.gather(np.column_stack((starts, starts + HEADER_BYTES)).reshape(-1), sizes).tobytes()
    bounds = sizes.cumsum()[1::2].tolist()
    hashes = b"".join([blake3(contents[start:end]).digest() for start, end in zip([0, *bounds], bounds, strict=False)])
    stored_hashes = span.gather(starts + HASH_OFFSET, np.full(len(starts), HASH_BYTES))
    return _count_leading(np.frombuffer(hashes, np.uint8) == stored_hashes) // HASH_BYTES


def _count_leading(mask: Mask) -> int:
    return len(mask) if mask.all() else int(mask.argmin())


def copy_run_rows(
    runs: list[BlockRun],
    positions: Indexes,
    targets: Indexes,
    output: RowBuffers,
    *,
    are_sources: bool = False,
) -> int | None:
    """Do the work of `RowReader` for runs of blocks in journal order."""
    buffers, _, ends = zip(*runs, strict=True)
    ranges = np.array([list(map(find_buffer_address, buffers)), list(map(len, buffers)), ends], np.int64)
    table = np.empty((len(positions), 4), np.int64)
    block_count, located_count = span_loops.locate_rows(ranges, positions, table)
    if located_count < len(positions):
        return positions.item(located_count)
    return copy_located_rows(table[:block_count], max(map(len, buffers)), positions, targets, output, are_sources)
