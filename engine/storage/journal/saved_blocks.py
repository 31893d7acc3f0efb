"""Writes, locates and verifies the LMDB values that hold journal blocks, in their full or compact form.

A *value* is the stored bytes of a block. It is either the block itself or its compact form (`compact_block`), which
this module expands for its callers.
"""

import logging
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import lmdb
import numpy as np

from engine.core.records import LEG_SHIFT, LINKED_BIT, RECORD_BYTES, RECORD_WORDS, Words
from engine.exit_codes import ExitCode, JournalDamaged, require
from engine.storage.cold.cold_blocks import ColdBlocks
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.block import (
    HEADER_BYTES,
    Block,
    BlockDamaged,
    BlockHeader,
    BlockLayout,
    check_block,
    decode_block,
    decode_header,
    read_block_layout,
    view_block_rows,
)
from engine.storage.journal.compact_block import (
    OUTCOME_WORD,
    TIMESTAMP_WORD,
    CompactBlock,
    Positions,
    build_excerpt,
    build_partial_block,
    decode_compact_block,
    encode_compact_block,
    expand_block,
    is_compact,
    restore_rows,
    saves_space,
)
from engine.storage.journal.page_checksums import PAGE_BYTES, PageChecksums, pages_between, pages_covering
from engine.storage.journal.rows import CachedBlocks, PackedBlock
from engine.storage.journal.step_rows import LEG_MASK
from engine.storage.read_ahead import ValuePrefetcher, load_pages, read_ahead

if TYPE_CHECKING:
    from lmdb import _Database

LOG: Final = logging.getLogger(__name__)

KEY: Final = struct.Struct(">QQ")
CACHED_BLOCK_ADDRESSES_MAX: Final = 1 << 16
"""Maximum number of large journal blocks whose memory-mapped addresses are cached, which takes about 20 MB."""
SPARSE_READ_ROWS_MAX: Final = 8
"""A read of up to this many rows fetches only the pages that hold them.

A larger read prefetches whole blocks, because its rows are likely to be close together.
"""

SOURCE_SEARCH_BLOCKS: Final = 4096
"""Number of large or compact blocks after the cold boundary that are searched for source rows before the boundary.

A block whose source rows are further back is stored in full, because reading it must not need cold storage.
"""

_CHAIN_BITS: Final = LINKED_BIT | LEG_MASK << LEG_SHIFT
"""The bits of a row's last word of which at least one is set if the row is a leg of a chain."""

SavedBlockLocator: TypeAlias = Callable[["lmdb.Cursor", int, Positions], tuple[BlockLayout, memoryview]]
"""A function that finds the saved block for a position, given a cursor and all ascending positions of the read."""


class MappedValue(NamedTuple):
    """A value in LMDB's memory map, of which only the first page is known to be in memory."""

    key: bytes
    data: memoryview
    address: int


class SavedBlocks:
    """Gives access to the saved blocks of one journal. Any thread may read, with its own cursor.

    A method that expands a block or locates rows moves the cursor. The cursor's transaction must use `buffers=True`.
    """

    def __init__(self, environment: lmdb.Environment, database: "_Database", folder: Path, cold: ColdBlocks) -> None:
        self._cold = cold
        self._environment = environment
        self._database = database
        self._folder = folder
        self.prefetcher = ValuePrefetcher(environment)
        self.page_checksums = PageChecksums(environment)
        self._block_views: dict[bytes, memoryview] = {}
        self._mapped_values: dict[bytes, MappedValue] = {}
        """The large values that were located without reading all their pages, by key."""

    def append(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock], cached: CachedBlocks) -> None:
        """Append blocks in order, within the caller's transaction. `cached` holds the journal's newest blocks."""
        with transaction.cursor(self._database) as cursor:
            for block in blocks:
                key = KEY.pack(block.first_position, block.log_index)
                # Single requests leave thousands of small blocks per save, so those skip the calls below.
                if block.settled_ranges is None and len(block.data) <= COPIED_BYTES_MAX:
                    cursor.put(key, block.data, append=True)
                    continue
                value = memoryview(self._encode_value(block, blocks, cached, transaction))
                cursor.put(key, value, append=True)
                if len(value) > COPIED_BYTES_MAX or is_compact(value):
                    self.page_checksums.append(transaction, key, value)

    def _encode_value(
        self, block: PackedBlock, new_blocks: Sequence[PackedBlock], cached: CachedBlocks, writer: lmdb.Transaction
    ) -> bytes | memoryview:
        """Return the compact form of a block if that saves space and loses nothing, and otherwise the block itself."""
        if block.settled_ranges is None or not len(block.settled_ranges) or not saves_space(block.settled_ranges):
            return block.data
        source_key = KEY.pack(min(first for first, count in block.settled_ranges.tolist() if count), 0)
        if len(self.page_checksums.list_keys_from(writer, source_key, SOURCE_SEARCH_BLOCKS)) == SOURCE_SEARCH_BLOCKS:
            return block.data
        with self._environment.begin(db=self._database, buffers=True) as transaction:

            def locate_source(sources: Positions) -> tuple[BlockLayout, memoryview]:
                position = int(sources[0])
                if position >= cached.start:
                    return cached.locate_block(position)
                if position >= new_blocks[0].first_position:
                    index = bisect_right(new_blocks, position, key=attrgetter("first_position")) - 1
                    return read_block_layout(new_blocks[index].data), memoryview(new_blocks[index].data)
                return self._locate_unverified_source(transaction.cursor(), sources)

            try:
                return encode_compact_block(block.data, block.settled_ranges, locate_source)
            except BlockDamaged as error:
                LOG.warning("the journal block at position %d is stored in full: %s", block.first_position, error)
                return block.data

    def find_first_source_key(self, key: bytes) -> bytes:
        """Return the key of the oldest stored block that the compact blocks from `key` on refer to, at most `key`."""
        first_key = key
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            for later_key in self.page_checksums.list_keys_from(transaction, key, SOURCE_SEARCH_BLOCKS):
                if cursor.set_key(later_key) and is_compact((value := self._map_value(cursor)).data):
                    if not seek_position(cursor, self._decode_compact(value).find_first_source_position()):
                        cursor.first()
                    first_key = min(first_key, bytes(cursor.key()))
        return first_key

    def _is_dropped(self, cursor: lmdb.Cursor, position: int) -> bool:
        return position < self._cold.catalog.hot_start.position and not seek_position(cursor, position)

    # Reads of whole blocks and of headers.

    def expand(self, cursor: lmdb.Cursor, key: tuple[int, int], value: memoryview) -> memoryview:
        """Return the unverified block that `value` stores under `key`, which is (first position, log index).

        Raises `JournalDamaged` if the value is compact and cannot be expanded.
        """
        if not is_compact(value):
            return value
        try:
            return expand_block(decode_compact_block(value), partial(self._locate_unverified_source, cursor))
        except BlockDamaged as error:
            raise self.build_damaged_block_error(key, error) from error

    def read_block(self, cursor: lmdb.Cursor) -> memoryview:
        """Return the unverified block under the cursor. It is valid only until the cursor's transaction ends."""
        return self.expand(cursor, KEY.unpack(cursor.key()), self.read_value(cursor))

    def copy_block(self, cursor: lmdb.Cursor) -> Block:
        """Return the verified block under the cursor. It stays valid after the cursor's transaction ends."""
        key, value = KEY.unpack(cursor.key()), self.read_value(cursor)
        return self.decode(self.expand(cursor, key, value) if is_compact(value) else memoryview(bytes(value)))

    def read_header(self, cursor: lmdb.Cursor) -> BlockHeader:
        """Return the unverified header of the block under the cursor, reading only the value's first page."""
        value = self._map_value(cursor)
        return self._decode_compact(value).header if is_compact(value.data) else self._decode_header(value.data)

    def count_rows_until(self, cursor: lmdb.Cursor, time_ns: int) -> int:
        """Return the number of rows in the block under the cursor whose timestamp is at or before `time_ns`."""
        value = self.read_value(cursor)
        if is_compact(value):
            block = self._decode_compact(self._map_value(cursor))
            omitted_timestamps = block.omitted_timestamps(block.omitted_positions())
            timestamps = np.concatenate((block.stored_rows()[:, TIMESTAMP_WORD], omitted_timestamps))
        else:
            timestamps = view_block_rows(value, self._decode_header(value))[:, TIMESTAMP_WORD]
        return int((timestamps <= np.uint64(time_ns)).sum())

    def decode(self, data: memoryview) -> Block:
        """Verify the hash of a full block and decode it. Raises `JournalDamaged`."""
        self.verify_hash(data)
        return decode_block(data)

    def verify_hash(self, data: memoryview) -> None:
        """Verify the hash of a full block. Raises `JournalDamaged`."""
        header = self._decode_header(data)
        try:
            check_block(data, header.previous_hash)
        except BlockDamaged as error:
            message = f"the journal block at position {header.first_position} is damaged ({error})"
            raise self._build_damaged_error(message) from error

    # Reads of single rows.

    def locate_rows(
        self, cursor: lmdb.Cursor, position: int, sorted_positions: Positions
    ) -> tuple[BlockLayout, memoryview]:
        """Return a layout and bytes that hold the row at `position` and the preamble of its block.

        All rows of the layout that are in `sorted_positions` are verified. For a compact block, the layout covers
        either the stored rows or the wanted omitted rows, so the bytes cannot be decoded as a block.
        """
        value = self._find_value(cursor, position)
        if not is_compact(value.data):
            is_sparse = len(sorted_positions) <= SPARSE_READ_ROWS_MAX
            return self._load_full_block(cursor, value, position, sorted_positions, is_sparse=is_sparse)
        block = self._open_compact(cursor, value, position)
        layout = block.stored_layout
        if position < layout.end_position:
            self._load_rows(cursor, value, layout, _select_between(sorted_positions, position, layout.end_position))
            return layout, value.data
        positions = _select_between(sorted_positions, position, block.header.end_position)
        return build_excerpt(block, positions, self._read_omitted_rows(cursor, value, block, positions))

    def locate_block(
        self, cursor: lmdb.Cursor, position: int, sorted_positions: Positions
    ) -> tuple[BlockLayout, memoryview]:
        """Return the layout and bytes of the block that holds `position`, for a reader of the block's extra section.

        Of the rows, only those in `sorted_positions` are verified. If the block is compact, the other rows are zeros,
        except that a wanted leg of a chain comes with the chain's other legs.
        """
        value = self._find_value(cursor, position)
        if not is_compact(value.data):
            return self._load_full_block(cursor, value, position, sorted_positions, is_sparse=False)
        block = self._open_compact(cursor, value, position)
        self._load_bytes(cursor, value, block.extra_offset, len(value.data))
        positions, rows = self._read_stored_chains(cursor, value, block, sorted_positions)
        omitted = _select_between(sorted_positions, block.stored_layout.end_position, block.header.end_position)
        if len(omitted):
            positions = np.concatenate((positions, omitted))
            rows = np.concatenate((rows, self._read_omitted_rows(cursor, value, block, omitted)))
        data = build_partial_block(block, positions, rows)
        return read_block_layout(data), data

    def _find_value(self, cursor: lmdb.Cursor, position: int) -> MappedValue:
        if not seek_position(cursor, position):
            self.require_position_exists(position, 0)
        return self._map_value(cursor)

    def _load_full_block(
        self, cursor: lmdb.Cursor, value: MappedValue, position: int, sorted_positions: Positions, *, is_sparse: bool
    ) -> tuple[BlockLayout, memoryview]:
        """Verify the header, the wanted rows and the later sections of the full block under the cursor.

        A sparse read fetches only those pages from disk, and skips the later sections unless they hold requested
        amounts. Any other read fetches the whole block.
        """
        data = value.data
        if len(data) <= COPIED_BYTES_MAX:
            if len(data) > PAGE_BYTES:
                read_ahead(value.address, len(data))
            self.verify_hash(data)
            layout = read_block_layout(data)
            self.require_position_exists(position, layout.end_position)
            return layout, data
        layout = read_block_layout(data)
        if not is_sparse:
            self.read_value(cursor)
        self._load_bytes(cursor, value, 0, layout.rows_offset, is_fetched=not is_sparse)
        self.require_position_exists(position, layout.end_position)
        positions = _select_between(sorted_positions, layout.first_position, layout.end_position)
        self._load_rows(cursor, value, layout, positions, is_fetched=not is_sparse)
        if layout.requested_count or not is_sparse:
            self._load_bytes(cursor, value, layout.requested_offset, len(data), is_fetched=not is_sparse)
        return layout, data

    def _open_compact(self, cursor: lmdb.Cursor, value: MappedValue, position: int) -> CompactBlock:
        """Decode a compact block that must hold `position`, and verify its header and preamble."""
        block = self._decode_compact(value)
        self._load_bytes(cursor, value, 0, block.header.rows_offset)
        self.require_position_exists(position, block.header.end_position)
        return block

    def _read_stored_chains(
        self, cursor: lmdb.Cursor, value: MappedValue, block: CompactBlock, sorted_positions: Positions
    ) -> tuple[Positions, Words]:
        """Return the positions and contents of the wanted rows that a compact block stores.

        If one of them is a leg of a chain, return all stored rows, because a step's details depend on all its legs.
        """
        layout, stored_rows = block.stored_layout, block.stored_rows()
        positions = _select_between(sorted_positions, layout.first_position, layout.end_position)
        if not len(positions):
            return positions, stored_rows[:0]
        self._load_rows(cursor, value, layout, positions)
        rows = stored_rows[positions - np.uint64(layout.first_position)]
        if not (rows[:, OUTCOME_WORD] & _CHAIN_BITS).any():
            return positions, rows
        self._load_bytes(cursor, value, layout.rows_offset, layout.requested_offset)
        return np.arange(layout.first_position, layout.end_position, dtype=np.uint64), stored_rows

    def _read_omitted_rows(
        self, cursor: lmdb.Cursor, value: MappedValue, block: CompactBlock, positions: Positions
    ) -> Words:
        """Return the omitted rows at `positions`, shape (m, 16), after verifying the ranges and the source rows."""
        self._load_bytes(cursor, value, block.stored_layout.requested_offset, len(value.data))
        rows = np.empty((len(positions), RECORD_WORDS), np.uint64)
        try:
            restore_rows(block, positions, partial(self._locate_verified_source, cursor), rows)
        except BlockDamaged as error:
            raise self.build_damaged_block_error(KEY.unpack(value.key), error) from error
        return rows

    def _locate_verified_source(self, cursor: lmdb.Cursor, sources: Positions) -> tuple[BlockLayout, memoryview]:
        position = int(sources[0])
        if self._is_dropped(cursor, position):
            return self._cold.locate_block(position)
        value = self._find_value(cursor, position)
        if is_compact(value.data):
            layout = self._open_compact(cursor, value, position).stored_layout
            self._load_rows(cursor, value, layout, _select_between(sources, position, layout.end_position))
            return layout, value.data
        return self._load_full_block(cursor, value, position, sources, is_sparse=True)

    def _locate_unverified_source(self, cursor: lmdb.Cursor, sources: Positions) -> tuple[BlockLayout, memoryview]:
        """Locate a source block for a caller that compares or hashes the restored rows. Raises `BlockDamaged`."""
        if self._is_dropped(cursor, int(sources[0])):
            return self._cold.locate_block(int(sources[0]))
        if not seek_position(cursor, int(sources[0])) or len(data := self.read_value(cursor)) < HEADER_BYTES:
            raise BlockDamaged(f"the block commits position {sources[0]}, which is not stored")
        return read_block_layout(data), data

    def _load_rows(
        self,
        cursor: lmdb.Cursor,
        value: MappedValue,
        layout: BlockLayout,
        positions: Positions,
        *,
        is_fetched: bool = False,
    ) -> None:
        """Fetch and verify the pages of a value that hold the rows at `positions`, and the row after each."""
        offsets = layout.rows_offset + (positions - np.uint64(layout.first_position)).astype(np.int64) * RECORD_BYTES
        if not is_fetched and len(value.data) > COPIED_BYTES_MAX:
            if len(offsets) > SPARSE_READ_ROWS_MAX:
                read_ahead(value.address + int(offsets[0]), int(offsets[-1] - offsets[0]) + RECORD_BYTES)
            else:
                for offset in offsets.tolist():
                    load_pages(value.address + offset, min(2 * RECORD_BYTES, layout.requested_offset - offset))
        self._verify_pages(cursor, value, pages_covering(offsets, 2 * RECORD_BYTES, layout.requested_offset))

    def _load_bytes(
        self, cursor: lmdb.Cursor, value: MappedValue, first: int, end: int, *, is_fetched: bool = False
    ) -> None:
        """Fetch and verify the pages of a value that hold the bytes from `first` up to `end`."""
        pages = pages_between(first, min(end, len(value.data)))
        if not is_fetched and pages and pages[-1] > 0:  # Mapping the value has fetched its first page.
            size = min(end, len(value.data)) - first
            if len(pages) > 1:
                read_ahead(value.address + first, size)
            load_pages(value.address + first, size)
        self._verify_pages(cursor, value, pages)

    def _verify_pages(self, cursor: lmdb.Cursor, value: MappedValue, pages: Iterable[int]) -> None:
        """Verify pages of a value, because one flipped bit could change an amount or a payment's id.

        If a checksum fails, the block's hash decides whether the value or the checksum is damaged. Raises
        `JournalDamaged`.
        """
        if self.page_checksums.has_damaged_page(value.key, value.data, pages):
            self.verify_hash(self.expand(cursor, KEY.unpack(value.key), value.data))
            self.page_checksums.ignore_checksums(value.key, value.data)

    def read_value(self, cursor: lmdb.Cursor) -> memoryview:
        """Return the value under the cursor, with all its pages in memory.

        The LMDB binding touches every page of a value that it returns, which takes longer than reading a row. A large
        block never moves (`engine.storage.jit`), so it is fetched once and its view is cached. A dropped block's view
        is used only by a transaction that still sees the block, and that transaction keeps its pages from being reused.
        """
        key = bytes(cursor.key())
        data = self._block_views.get(key)
        if data is None:
            self.prefetcher.prefetch(cursor)
            data = memoryview(cursor.value())
            if len(data) > COPIED_BYTES_MAX:
                if len(self._block_views) >= CACHED_BLOCK_ADDRESSES_MAX:
                    self._block_views.clear()
                self._block_views[key] = data
        return data

    def _map_value(self, cursor: lmdb.Cursor) -> MappedValue:
        """Return the value under the cursor, reading only its first page."""
        key = bytes(cursor.key())
        value = self._mapped_values.get(key)
        if value is None:
            data = self.prefetcher.lazy_value(cursor)
            value = MappedValue(key, data, np.frombuffer(data, np.uint8).ctypes.data)
            if len(data) > COPIED_BYTES_MAX:
                if len(self._mapped_values) >= CACHED_BLOCK_ADDRESSES_MAX:
                    self._mapped_values.clear()
                self._mapped_values[key] = value
        return value

    def require_position_exists(self, position: int, end: int) -> None:
        """Raise `EngineStopped(DATA_DAMAGED)` unless `position` is before `end`."""
        require(
            position < end,
            ExitCode.DATA_DAMAGED,
            f"{self._folder} has no journal block for position {position}: replace this replica or restore its folder",
        )

    def build_damaged_block_error(self, key: tuple[int, int], error: BlockDamaged) -> JournalDamaged:
        """Return the error for the damaged block whose key is (first position, log index)."""
        message = f"the journal block at position {key[0]} (log index {key[1]}) is damaged ({error})"
        return self._build_damaged_error(message)

    def _decode_compact(self, value: MappedValue) -> CompactBlock:
        try:
            return decode_compact_block(value.data)
        except BlockDamaged as error:
            raise self.build_damaged_block_error(KEY.unpack(value.key), error) from error

    def _decode_header(self, data: memoryview) -> BlockHeader:
        try:
            return decode_header(data)
        except BlockDamaged as error:
            raise self._build_damaged_error(error) from error

    def _build_damaged_error(self, error: BlockDamaged | str) -> JournalDamaged:
        return JournalDamaged(f"{self._folder}: {error}; replace this replica or restore its folder")


def seek_position(cursor: lmdb.Cursor, position: int) -> bool:
    """Move the cursor to the last block that starts at or before `position`. Return False if the journal is empty."""
    if cursor.set_range(KEY.pack(position + 1, 0)):
        return bool(cursor.prev())
    return bool(cursor.last())


def _select_between(sorted_positions: Positions, first: int, end: int) -> Positions:
    start_index, end_index = sorted_positions.searchsorted(np.array([first, end], np.uint64)).tolist()
    return sorted_positions[start_index:end_index]
