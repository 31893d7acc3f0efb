"""Encodes the compact stored form of a journal block, which omits COMMIT rows that repeat earlier RESERVE rows.

The COMMIT row of a cross-group POST equals its RESERVE row, called the *source row*, except for the timestamp, the
outcome and the step. If a block ends with such rows, the journal stores references to the source rows instead. The
compact form exists only in LMDB. Readers receive the full block (`block`), whose hash also covers the omitted rows.

The layout is little-endian::

    0    128 the block's header, with three fields changed:
             8    format version: the block's version plus 128, so that an earlier release stops here
             48   number of stored rows
             60   number of omitted rows. A compact block has no origins and no requested amounts.
    128      preamble
             stored rows: the block's first rows, at their usual offsets
             range starts: u64 per range, the ascending journal position of the range's first omitted row
             range distances: u64 per range, the number of positions by which its source rows precede its omitted rows
             extra

The number of ranges follows from the length. Row i of the block, if omitted, is its source row with the block's
timestamp plus i, outcome POSTED, leg 0 and step COMMIT. A source row lies in an earlier block and is never omitted.

For example, a block at position 900 has 2 local rows and then commits the rows 500 to 599. It is stored with 2 rows and
one range, which has the start 902 and the distance 402.
"""

import struct
from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import cached_jit
from engine.core.cross_group.states import Step
from engine.core.formats.records import (
    LAST_WORD,
    LEDGER,
    OUTCOME_SHIFT,
    RECORD_BYTES,
    RECORD_WORDS,
    STEP_SHIFT,
    TIMESTAMP,
    Words,
)
from engine.core.outcomes import Outcome
from engine.storage.journal.block import (
    BLOCK_BYTES_MAX,
    HEADER_BYTES,
    BlockDamaged,
    BlockHeader,
    BlockLayout,
    decode_header,
    peek_header,
    view_block_rows,
)

COMPACT_VERSION_FLAG: Final = 128
"""The bit of a stored block's format version that marks the compact form."""
RANGE_BYTES: Final = 16
SAVED_BYTES_MIN: Final = 4096
"""A block is compacted only if that saves this much, because compacting has a fixed cost in every save and read."""

_VERSION_OFFSET: Final = 8
_COUNTS_OFFSET: Final = 48
_COUNTS: Final = struct.Struct("<IIII")
"""The header's numbers of rows, requested amounts, extra bytes, and origins or omitted rows."""
_CODE_KIND_FLAGS_MASK: Final = np.uint64(0xFFFF_FFFF)
_COMMIT_STEP: Final = np.uint64(Step.COMMIT)
_POSTED_COMMIT_BITS: Final = np.uint64(Outcome.POSTED) << OUTCOME_SHIFT | _COMMIT_STEP << STEP_SHIFT

_MISMATCH: Final = -1
_ROWS_TYPE: Final = types.Array(types.uint64, 2, "C", readonly=True, aligned=False)
_WRITABLE_ROWS_TYPE: Final = types.Array(types.uint64, 2, "C", aligned=False)

Indexes: TypeAlias = npt.NDArray[np.int64]
Positions: TypeAlias = npt.NDArray[np.uint64]
SourceLocator: TypeAlias = Callable[[Positions], tuple[BlockLayout, memoryview]]
"""A function that takes ascending journal positions and returns the layout and bytes of the first position's block.

The function may use the other positions to decide which rows of that block to load and verify.
"""


class CompactBlock(NamedTuple):
    """A journal block in its compact stored form, with its decoded header."""

    data: memoryview
    header: BlockHeader
    """The header of the full block."""
    header_bytes: bytes
    """The encoded header of the full block."""
    stored_layout: BlockLayout
    """The layout of the rows that `data` holds. The omitted rows start at its end position."""
    range_count: int

    @property
    def extra_offset(self) -> int:
        """The byte offset of the extra section within `data`."""
        return len(self.data) - self.header.extra_bytes

    def stored_rows(self) -> Words:
        """Return a read-only view of the `s` rows that are not omitted, shape (s, 16)."""
        return _view_rows(self.data, self.stored_layout)

    def omitted_positions(self) -> Positions:
        """Return the ascending journal positions of all omitted rows."""
        return np.arange(self.stored_layout.end_position, self.header.end_position, dtype=np.uint64)

    def omitted_timestamps(self, positions: Positions) -> npt.NDArray[np.uint64]:
        """Return the timestamps of the omitted rows at `positions`, shape (m,)."""
        return positions - np.uint64(self.header.first_position) + np.uint64(self.header.timestamp_ns)

    def find_first_source_position(self) -> int:
        """Return the position of the oldest source row."""
        starts = np.frombuffer(self.data, "<u8", self.range_count, self.stored_layout.requested_offset)
        return int(self.source_positions(starts).min())

    def source_positions(self, positions: Positions) -> Positions:
        """Return the positions of the source rows of the omitted rows at `positions`, shape (m,)."""
        table = np.frombuffer(self.data, "<u8", 2 * self.range_count, self.stored_layout.requested_offset)
        later_starts, distances = table[1 : self.range_count], table[self.range_count :]
        sources: Positions = positions - distances[later_starts.searchsorted(positions, "right")]
        return sources


def is_compact(data: bytes | memoryview) -> bool:
    """Return whether a stored journal block has the compact form."""
    return len(data) >= HEADER_BYTES and bool(data[_VERSION_OFFSET] & COMPACT_VERSION_FLAG)


def decode_compact_block(data: memoryview) -> CompactBlock:
    """Decode the header of a compact block, and check it against the length of `data`. Raises `BlockDamaged`."""
    stored_count, requested_count, extra_bytes, omitted_count = _COUNTS.unpack_from(data, _COUNTS_OFFSET)
    row_count = stored_count + omitted_count
    if requested_count or row_count * RECORD_BYTES > BLOCK_BYTES_MAX:
        raise BlockDamaged("a compact journal block has an invalid header")
    header_bytes = _convert_header(data, row_count, extra_bytes, 0)
    header = peek_header(header_bytes)
    layout = BlockLayout(header.preamble_bytes, header.first_position, stored_count, 0)
    range_count, remainder = divmod(len(data) - layout.requested_offset - extra_bytes, RANGE_BYTES)
    if remainder or not 0 < range_count <= omitted_count or header.end_position >> 63:
        raise BlockDamaged(f"the header of a compact journal block does not match its {len(data)} bytes")
    return CompactBlock(data, header, header_bytes, layout, range_count)


def encode_compact_block(
    data: bytes | memoryview, settled_ranges: npt.NDArray[np.uint64], locate_source: SourceLocator
) -> bytes:
    """Return the compact form of a block whose last rows commit `settled_ranges` (see `PackedBlock`), shape (k, 2).

    Raises `BlockDamaged` unless expanding the result restores the block exactly. That is checked here, because the
    omitted rows would otherwise be lost on every replica. `locate_source` must return complete source blocks.
    """
    view, header = memoryview(data), decode_header(data)
    ranges = [(source, count) for source, count in settled_ranges.tolist() if count]
    omitted_count = sum(count for _, count in ranges)
    if header.requested_count or header.origin_count or not 0 < omitted_count <= header.row_count:
        raise BlockDamaged(
            f"the journal block cannot be compacted, because it cannot omit {omitted_count} of its {header.row_count} "
            "rows"
        )
    if (source_end := max(map(sum, ranges))) > header.first_position:
        raise BlockDamaged(
            f"the journal block commits a reservation at position {source_end - 1}, which does not precede the block"
        )
    stored_count = header.row_count - omitted_count
    starts = list(accumulate((count for _, count in ranges[:-1]), initial=header.first_position + stored_count))
    table = np.array([starts, [start - source for start, (source, _) in zip(starts, ranges, strict=True)]], np.int64)
    rows, position = view_block_rows(view, header), min(ranges)[0]
    while position < source_end:
        layout, source_rows = _locate_source_rows(np.array([position], np.uint64), locate_source)
        position = _check_commits(
            source_rows, layout.first_position, rows, header.first_position, np.uint64(header.timestamp_ns), table
        )
        if position == _MISMATCH:
            raise BlockDamaged("the commits in the journal block differ from the reservations that they commit")
    return b"".join(
        (
            _convert_header(view, stored_count, header.extra_bytes, omitted_count),
            view[HEADER_BYTES : header.rows_offset + stored_count * RECORD_BYTES],
            table.tobytes(),
            view[header.extra_offset :],
        )
    )


@cached_jit(
    types.int64(_ROWS_TYPE, types.int64, _ROWS_TYPE, types.int64, types.uint64, types.int64[:, ::1]), nogil=True
)
def _check_commits(
    source_rows: Words, source_start: int, rows: Words, first_position: int, timestamp_ns: np.uint64, table: Indexes
) -> int:
    """Check that `restore_rows` would restore each omitted row whose source row is in one source block.

    `source_rows` start at position `source_start`. `rows`, `first_position` and `timestamp_ns` describe the full block,
    and `table`, shape (2, k), holds the starts and distances of its ranges. Returns `_MISMATCH`, or else the position
    of the next source row after the source block, or `first_position` if there is none.
    """
    differences, source_end, next_position = np.uint64(0), source_start + len(source_rows), first_position
    for number in range(table.shape[1]):
        distance = table[1, number]
        start = table[0, number] - distance
        end = (table[0, number + 1] if number + 1 < table.shape[1] else first_position + len(rows)) - distance
        if end > source_end:
            next_position = min(next_position, max(start, source_end))
        for position in range(max(start, source_start), min(end, source_end)):
            source, index = np.uint64(position - source_start), np.uint64(position + distance - first_position)
            for word in range(TIMESTAMP):
                differences |= source_rows[source, word] ^ rows[index, word]
            outcome_word = source_rows[source, LAST_WORD]
            differences |= (timestamp_ns + index) ^ rows[index, TIMESTAMP]
            differences |= source_rows[source, LEDGER] ^ rows[index, LEDGER]
            differences |= (outcome_word & _CODE_KIND_FLAGS_MASK | _POSTED_COMMIT_BITS) ^ rows[index, LAST_WORD]
            differences |= np.uint64(outcome_word >> STEP_SHIFT == _COMMIT_STEP)
    return _MISMATCH if differences else next_position


def saves_space(settled_ranges: npt.NDArray[np.uint64]) -> bool:
    """Return whether the ranges, shape (k, 2), are at least `SAVED_BYTES_MIN` smaller than the rows they replace."""
    row_count: int = sum(settled_ranges[:, 1].tolist())
    return row_count * RECORD_BYTES - len(settled_ranges) * RANGE_BYTES >= SAVED_BYTES_MIN


def expand_block(block: CompactBlock, locate_source: SourceLocator) -> memoryview:
    """Return the bytes of the full block, without verifying its hash. Raises `BlockDamaged`."""
    data, rows = _frame_rows(block, np.empty(block.header.block_bytes, np.uint8))
    stored_count = block.stored_layout.row_count
    rows[:stored_count] = block.stored_rows()
    restore_rows(block, block.omitted_positions(), locate_source, rows[stored_count:])
    return data


def restore_rows(block: CompactBlock, positions: Positions, locate_source: SourceLocator, output: Words) -> None:
    """Write the omitted rows at `positions`, shape (m,), to `output`, shape (m, 16). Raises `BlockDamaged`."""
    for source_rows, source_indexes, indexes in _locate_sources(block, positions, locate_source):
        if not _restore_commits(source_rows, source_indexes, output, indexes):
            raise BlockDamaged("the journal block commits a row that is itself a COMMIT instead of a reservation")
    output[:, TIMESTAMP] = block.omitted_timestamps(positions)


@cached_jit(types.boolean(_ROWS_TYPE, types.int64[::1], _WRITABLE_ROWS_TYPE, types.int64[::1]), nogil=True)
def _restore_commits(source_rows: Words, source_indexes: Indexes, rows: Words, indexes: Indexes) -> bool:
    """Write the COMMIT rows of the selected source rows, without timestamps. Return False if a source is a COMMIT."""
    for number in range(len(indexes)):
        source, index = np.uint64(source_indexes[number]), np.uint64(indexes[number])
        for word in range(LAST_WORD):
            rows[index, word] = source_rows[source, word]
        if source_rows[source, LAST_WORD] >> STEP_SHIFT == _COMMIT_STEP:
            return False
        rows[index, LAST_WORD] = source_rows[source, LAST_WORD] & _CODE_KIND_FLAGS_MASK | _POSTED_COMMIT_BITS
    return True


def _locate_sources(
    block: CompactBlock, positions: Positions, locate_source: SourceLocator
) -> Iterator[tuple[Words, Indexes, Indexes]]:
    """Find the source rows of the omitted rows at `positions`. Raises `BlockDamaged`.

    Yields the rows of each source block, the indexes of the source rows in them, and the indexes in `positions`.
    """
    sources = block.source_positions(positions)
    if (sources[1:] < sources[:-1]).any():
        order = sources.argsort(kind="stable")
        sources = sources[order]
    else:
        order = np.arange(len(sources))
    if int(sources[-1]) >= block.header.first_position:
        raise BlockDamaged(
            f"the journal block commits a reservation at position {sources[-1]}, which does not precede the block"
        )
    start = 0
    while start < len(sources):
        layout, source_rows = _locate_source_rows(sources[start:], locate_source)
        end = int(sources.searchsorted(np.uint64(layout.end_position)))
        yield source_rows, sources[start:end].view(np.int64) - layout.first_position, order[start:end]
        start = end


def _locate_source_rows(sources: Positions, locate_source: SourceLocator) -> tuple[BlockLayout, Words]:
    """Return the layout and rows of the block that holds the first of `sources`. Raises `BlockDamaged`."""
    layout, data = locate_source(sources)
    if not layout.first_position <= sources.item(0) < layout.end_position < 1 << 63:
        raise BlockDamaged(f"the journal block commits a reservation at position {sources[0]}, which is not stored")
    return layout, _view_rows(data, layout)


def _convert_header(data: memoryview, row_count: int, extra_bytes: int, omitted_count: int) -> bytes:
    """Convert the header of a full block to that of its compact form, or the reverse."""
    header = bytearray(data[:HEADER_BYTES])
    header[_VERSION_OFFSET] ^= COMPACT_VERSION_FLAG
    _COUNTS.pack_into(header, _COUNTS_OFFSET, row_count, 0, extra_bytes, omitted_count)
    return bytes(header)


def _frame_rows(block: CompactBlock, buffer: npt.NDArray[np.uint8]) -> tuple[memoryview, Words]:
    """Write all sections of the full block except the rows to `buffer`.

    Return a read-only view of the buffer and a writable view of its rows.
    """
    data, header = buffer.data, block.header
    data[:HEADER_BYTES] = block.header_bytes
    data[HEADER_BYTES : header.rows_offset] = block.data[HEADER_BYTES : header.rows_offset]
    data[header.extra_offset :] = block.data[block.extra_offset :]
    return data.toreadonly(), view_block_rows(data, header)


def _view_rows(data: memoryview, layout: BlockLayout) -> Words:
    if layout.requested_offset > len(data):
        raise BlockDamaged(f"the block at position {layout.first_position} is shorter than its header specifies")
    return np.frombuffer(data, np.uint64, layout.row_count * RECORD_WORDS, layout.rows_offset).reshape(-1, RECORD_WORDS)
