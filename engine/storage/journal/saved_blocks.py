"""Writes, locates and verifies the LMDB values that hold journal blocks, in their full or compact form.

A *value* is the stored bytes of a block. It is either the block itself or its compact form (`compact_block`), which
this module expands for its callers.
"""

import logging
import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import lmdb
import numpy as np

from engine.core.formats.records import TIMESTAMP
from engine.core.reshard_history import POSITION_INFINITY
from engine.exit_codes import EngineStopped, ExitCode, JournalDamaged
from engine.storage.cold.cold_blocks import ColdBlocks
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.block import (
    FORMAT_VERSION,
    HASH_OFFSET,
    HEADER_BYTES,
    MAGIC,
    Block,
    BlockDamaged,
    BlockHeader,
    BlockLayout,
    check_block,
    compute_block_hash,
    decode_block,
    decode_header,
    read_block_layout,
    view_block_rows,
)
from engine.storage.journal.block_span import JOINED_BYTES_MAX, BlockSpan, scan_blocks, verify_span
from engine.storage.journal.compact_block import (
    CompactBlock,
    Indexes,
    Positions,
    decode_compact_block,
    encode_compact_block,
    expand_block,
    is_compact,
    saves_space,
)
from engine.storage.journal.page_checksums import HASHED_BYTES_MAX, PAGE_BYTES, PageChecksums
from engine.storage.journal.row_reader import RowBuffers, RowReader
from engine.storage.journal.rows import CachedBlocks, PackedBlock
from engine.storage.read_ahead import ValuePrefetcher, find_buffer_address, read_ahead

if TYPE_CHECKING:
    from lmdb import _Database

LOG: Final = logging.getLogger(__name__)

KEY: Final = struct.Struct(">QQ")
PLAIN_PREFIX: Final = MAGIC + FORMAT_VERSION.to_bytes(4, "little")
"""The first bytes of a full block without origins."""
CACHED_BLOCK_ADDRESSES_MAX: Final = 1 << 16
"""Maximum number of large journal blocks whose memory-mapped addresses are cached, which takes about 20 MB."""
PREFETCHED_BYTES_PER_ROW: Final = 4 * PAGE_BYTES
"""A read prefetches a whole block if it wants a row per this many bytes, and otherwise fetches single pages."""

SOURCE_SEARCH_BLOCKS: Final = 4096
"""Number of large or compact blocks after the cold boundary that are searched for source rows before the boundary.

A block whose source rows are further back is stored in full, because reading it must not need cold storage.
"""


class MappedValue(NamedTuple):
    """A value in LMDB's memory map, of which only the first page is known to be in memory."""

    key: bytes
    data: memoryview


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
                if block.settled_ranges is None and len(block.data) <= HASHED_BYTES_MAX:
                    cursor.put(key, block.data, append=True)
                    continue
                value = memoryview(self._encode_value(block, blocks, cached, transaction))
                cursor.put(key, value, append=True)
                if len(value) > HASHED_BYTES_MAX or is_compact(value):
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
                LOG.warning(
                    "the journal block at position %d is stored in full, because it could not be compacted; no data "
                    "is lost: %s",
                    block.first_position,
                    error,
                )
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

    def read_span(self, cursor: lmdb.Cursor, previous_hash: bytes | None, bytes_max: int) -> Iterator[BlockSpan]:
        """Yield one span of intact blocks from the cursor on. Raises `JournalDamaged` at a damaged block."""
        keys, values = [cursor.key()], [self.read_value(cursor)]
        if is_compact(values[0]) or (size := len(values[0])) > JOINED_BYTES_MAX:
            if cursor.next():
                self.prefetcher.prefetch(cursor)  # Fetch the next block while the caller works on this one.
            span = scan_blocks(block := self.expand(cursor, KEY.unpack(keys[0]), values[0]))
            values = [block]
        else:
            for key, value in cursor.iternext() if cursor.next() else ():
                if size >= bytes_max or len(value) > JOINED_BYTES_MAX or is_compact(value):
                    break
                keys.append(key)
                values.append(value)
                size += len(value)
            span = scan_blocks(b"".join(values))
        intact_count = 0
        try:
            for intact in verify_span(span, previous_hash):
                intact_count = len(intact)
                yield intact
            if intact_count < len(keys):
                decode_header(values[intact_count])
                raise BlockDamaged("the previous block is longer than its header specifies")
        except BlockDamaged as error:
            raise self.build_damaged_block_error(KEY.unpack(keys[intact_count]), error) from error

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
            timestamps = np.concatenate((block.stored_rows()[:, TIMESTAMP], omitted_timestamps))
        else:
            timestamps = view_block_rows(value, self._decode_header(value))[:, TIMESTAMP]
        return int((timestamps <= np.uint64(time_ns)).sum())

    def decode(self, data: memoryview) -> Block:
        """Verify the hash of a full block and decode it. Raises `JournalDamaged`."""
        self.verify_hash(data)
        return decode_block(data)

    def verify_hash(self, data: memoryview) -> None:
        """Verify the hash of a full block. Raises `JournalDamaged`."""
        if compute_block_hash(data) == data[HASH_OFFSET:HEADER_BYTES] and data[: len(PLAIN_PREFIX)] == PLAIN_PREFIX:
            return  # Decoding the header would take longer than hashing a small block.
        header = self._decode_header(data)
        try:
            check_block(data, header.previous_hash)
        except BlockDamaged as error:
            message = f"the journal block at position {header.first_position} is damaged ({error})"
            raise self._build_damaged_error(message) from error

    # Reads of single rows.

    def read_rows(self, cursor: lmdb.Cursor, positions: Indexes, targets: Indexes, output: RowBuffers) -> None:
        """Copy the verified rows at the ascending `positions` into `output`, at the indexes `targets`.

        Raises `EngineStopped(DATA_DAMAGED)`.
        """
        self._read_verified(cursor, RowReader(positions, targets), output, are_sources=False)
        if len(omitted := targets[output.source_positions[targets] >= 0]):
            omitted = omitted[output.source_positions[omitted].argsort(kind="stable")]
            self._read_verified(cursor, RowReader(output.source_positions[omitted], omitted), output, are_sources=True)

    def _read_verified(self, cursor: lmdb.Cursor, reader: RowReader, output: RowBuffers, *, are_sources: bool) -> None:
        values = [self._add_block(cursor, position, reader) for position in reader.iterate_unlocated_positions()]
        failed_position = reader.copy_rows(output, are_sources=are_sources)
        for value, pages in zip(values, reader.list_read_pages(), strict=True):
            if value is not None:
                self._verify_pages(cursor, value, pages)
        if failed_position is not None:
            raise self.build_missing_row_error(failed_position)

    def _add_block(self, cursor: lmdb.Cursor, position: int, reader: RowReader) -> MappedValue | None:
        """Give a reader the block that holds `position`. Return its value, or None if it came from cold storage."""
        has_next = cursor.set_range(KEY.pack(position + 1, 0))
        end_position = KEY.unpack(cursor.key())[0] if has_next else POSITION_INFINITY
        if not (cursor.prev() if has_next else cursor.last()):
            if position >= self._cold.catalog.hot_start.position:
                raise self.build_missing_row_error(position)
            layout, data = self._cold.locate_block(position)
            reader.add_block(data, layout.end_position)
            return None
        value = self._map_value(cursor)
        row_count = reader.add_block(value.data, end_position)
        if 2 * PAGE_BYTES < len(value.data) <= row_count * PREFETCHED_BYTES_PER_ROW:
            read_ahead(find_buffer_address(value.data), len(value.data))
        return value

    def _locate_unverified_source(self, cursor: lmdb.Cursor, sources: Positions) -> tuple[BlockLayout, memoryview]:
        """Locate a source block for a caller that compares or hashes the restored rows. Raises `BlockDamaged`."""
        if self._is_dropped(cursor, int(sources[0])):
            return self._cold.locate_block(int(sources[0]))
        if not seek_position(cursor, int(sources[0])) or len(data := self.read_value(cursor)) < HEADER_BYTES:
            raise BlockDamaged(f"the journal block commits a reservation at position {sources[0]}, which is not stored")
        return read_block_layout(data), data

    def _verify_pages(self, cursor: lmdb.Cursor, value: MappedValue, pages: Iterable[int]) -> None:
        """Verify pages of a value, because one flipped bit could change an amount or a payment's id.

        If a checksum fails, the block's hash decides whether the value or the checksum is damaged. Raises
        `JournalDamaged`.
        """
        if self.page_checksums.needs_hash_check(value.key, value.data, pages):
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
            value = MappedValue(key, data)
            if len(data) > COPIED_BYTES_MAX:
                if len(self._mapped_values) >= CACHED_BLOCK_ADDRESSES_MAX:
                    self._mapped_values.clear()
                self._mapped_values[key] = value
        return value

    def build_missing_row_error(self, position: int) -> EngineStopped:
        """Return the error for a position that no well-formed block holds."""
        return EngineStopped(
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
