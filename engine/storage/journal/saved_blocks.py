"""Writes, locates and verifies the LMDB values that hold journal blocks.

A *value* is a full block, the compact form of a block (`compact_block`), or a pack of small blocks (`packs`). A pack
has the key of its first block. This module expands every form for its callers.
"""

import logging
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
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
    KEY,
    MAGIC,
    Block,
    BlockDamaged,
    BlockHeader,
    BlockLayout,
    check_block,
    compute_block_hash,
    decode_block,
    decode_header,
    peek_header,
    read_block_layout,
    view_block_rows,
)
from engine.storage.journal.block_span import (
    JOINED_BYTES_MAX,
    BlockRun,
    BlockSpan,
    copy_run_rows,
    scan_blocks,
    verify_span,
)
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
from engine.storage.journal.pack_cache import PackCache
from engine.storage.journal.pack_writer import PackWriter
from engine.storage.journal.packs import SMALL_BLOCK_BYTES_MAX, check_pack, expand_pack, is_pack, read_pack
from engine.storage.journal.page_checksums import HASHED_BYTES_MAX, PAGE_BYTES, PageChecksums
from engine.storage.journal.row_reader import RowBuffers, RowReader, copy_located_rows
from engine.storage.journal.rows import CachedBlocks, PackedBlock
from engine.storage.journal.verified_blocks import VerifiedBlocks
from engine.storage.read_ahead import ValuePrefetcher, find_buffer_address, load_pages, read_ahead

if TYPE_CHECKING:
    from lmdb import _Database

__all__ = ["KEY", "SavedBlockDamaged", "SavedBlocks", "seek_key", "seek_position"]

LOG: Final = logging.getLogger(__name__)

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
PACKS_PER_COPY_MAX: Final = 256
"""A read of scattered rows copies them after unpacking this many packs, which bounds its memory to 16 MiB."""

_expand_recent_pack: Final = lru_cache(maxsize=8)(expand_pack)
"""Expands the bytes of a pack for reads of single blocks, which often return to the same pack."""


class SavedBlockDamaged(JournalDamaged):
    """Raised for a damaged value whose key is known. Its cause is a `BlockDamaged`."""

    log_index = 0
    """The log index of the value's first block."""


class MappedValue(NamedTuple):
    """A value in LMDB's memory map, of which only the first page is known to be in memory."""

    key: bytes
    data: memoryview


class _LocatedValue(NamedTuple):
    value: MappedValue
    end_position: int


class SavedBlocks:
    """Gives access to the saved blocks of one journal. Any thread may read, with its own cursor.

    A method that expands a block or locates rows moves the cursor. The cursor's transaction must use `buffers=True`.
    """

    def __init__(self, environment: lmdb.Environment, database: _Database, folder: Path, cold: ColdBlocks) -> None:
        self._cold = cold
        self._environment = environment
        self._database = database
        self._folder = folder
        self.prefetcher = ValuePrefetcher(environment)
        self.page_checksums = PageChecksums(environment)
        self.pack_writer, self._pack_cache = PackWriter(), PackCache()
        self._verified_blocks = VerifiedBlocks()
        self._movable_bytes_max = max(SMALL_BLOCK_BYTES_MAX, environment.stat()["psize"] // 2)
        """A block up to this size may join a pack later, or move within LMDB's tree."""
        self._block_views: dict[bytes, memoryview] = {}
        self._mapped_values: dict[bytes, MappedValue] = {}
        """The large values that were located without reading all their pages, by key."""

    def append(
        self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock], cached: CachedBlocks, uses_packs: bool
    ) -> None:
        """Append blocks in order, within the caller's transaction. `cached` holds the journal's newest blocks."""
        small_blocks = list[PackedBlock]()
        with transaction.cursor(self._database) as cursor:
            for block in blocks:
                if uses_packs:
                    if len(block.data) <= SMALL_BLOCK_BYTES_MAX:
                        small_blocks.append(block)
                        continue
                    self.pack_writer.append(cursor, small_blocks, is_closed=True)
                    small_blocks = []
                key = KEY.pack(block.first_position, block.log_index)
                # Single requests leave thousands of small blocks per save, so those skip the calls below.
                if block.settled_ranges is None and len(block.data) <= HASHED_BYTES_MAX:
                    cursor.put(key, block.data, append=True)
                    continue
                value = memoryview(self._encode_value(block, blocks, cached, transaction))
                cursor.put(key, value, append=True)
                if len(value) > HASHED_BYTES_MAX or is_compact(value):
                    self.page_checksums.append(transaction, key, value)
            if small_blocks:
                self.pack_writer.append(cursor, small_blocks, is_closed=False)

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

    def seek_block(self, cursor: lmdb.Cursor, key: tuple[int, int]) -> bool:
        """Move the cursor to the value with the first block at or after `key`. Return False if there is none."""
        if not seek_key(cursor, key):
            return bool(cursor.first())
        if (value_key := KEY.unpack(cursor.key())) == key:
            return True
        value = self._map_value(cursor).data
        with self._locate_damage(value_key):  # A pack with a damaged magic must not be skipped as a single block.
            return (bytes(value[: len(MAGIC)]) != MAGIC and check_pack(value).last_key >= key) or bool(cursor.next())

    def expand_if_pack(self, cursor: lmdb.Cursor) -> BlockSpan | None:
        """Return the verified blocks of the pack under the cursor, or None if the value is not a pack."""
        key, value = self._map_value(cursor)
        return self.expand_pack(KEY.unpack(key), value) if is_pack(value) else None

    def expand_pack(self, key: tuple[int, int], pack: memoryview) -> BlockSpan:
        """Return the verified blocks of a pack. They stay valid after the transaction. Raises `JournalDamaged`."""
        with self._locate_damage(key):
            return _expand_recent_pack(bytes(pack))

    def read_span(
        self,
        cursor: lmdb.Cursor,
        start: tuple[int, int],
        previous_hash: bytes | None,
        bytes_max: int,
        needs_hashes: bool,
    ) -> Iterator[BlockSpan]:
        """Yield one span of intact blocks from the key `start` on, if there are any. Raises `JournalDamaged`."""
        if not self.seek_block(cursor, start):
            return
        keys, pieces, are_packs = self._collect_values(cursor, bytes_max, needs_hashes)
        span = scan_blocks(b"".join(pieces) if len(pieces) > 1 else pieces[0], are_hashes_checked=are_packs)
        first_indexes = span.offsets.searchsorted(np.cumsum([0, *map(len, pieces[:-1])]))
        span = _cut_at_wrong_key(span, first_indexes, keys)
        wanted = span.from_key(start)
        end = len(span) - len(wanted)
        try:
            for intact in verify_span(wanted, previous_hash):
                end += len(intact)
                yield intact
            if end <= first_indexes[-1]:
                header = peek_header(piece := pieces[first_indexes.searchsorted(end)])
                if not are_packs:
                    check_block(piece, header.previous_hash)
                raise _describe_wrong_key(header)
        except BlockDamaged as error:
            index = min(first_indexes.searchsorted(end), first_indexes.searchsorted(end, "right") - 1)
            raise self.build_damaged_block_error(KEY.unpack(keys[index]), error) from error

    def _collect_values(
        self, cursor: lmdb.Cursor, bytes_max: int, needs_hashes: bool
    ) -> tuple[list[bytes | memoryview], list[bytes | memoryview], bool]:
        """Return the keys and the expanded bytes of the next span's values, and whether all of them are packs."""
        keys, first_value = [cursor.key()], self.read_value(cursor)
        if is_compact(first_value) or len(first_value) > JOINED_BYTES_MAX:
            if cursor.next():
                self.prefetcher.prefetch(cursor)  # Fetch the next block while the caller works on this one.
            return keys, [self.expand(cursor, KEY.unpack(keys[0]), first_value)], False
        are_packs = is_pack(first_value)
        piece: bytes | memoryview = (
            self.expand_pack(KEY.unpack(keys[0]), first_value).data if are_packs else first_value
        )
        pieces, size = [piece], len(piece)
        for key, piece in cursor.iternext() if size < bytes_max and cursor.next() else ():
            if is_pack(piece):
                try:
                    blocks = expand_pack(piece).data if needs_hashes or not are_packs else read_pack(piece)[1]
                except BlockDamaged:
                    break  # The next span starts with this pack, and reports the damage.
            elif len(piece) > JOINED_BYTES_MAX or is_compact(piece) or (are_packs and not needs_hashes):
                break
            else:
                blocks, are_packs = piece, False
            keys.append(key)
            pieces.append(blocks)
            if (size := size + len(blocks)) >= bytes_max:
                break
        return keys, pieces, are_packs

    def verify_value(self, cursor: lmdb.Cursor) -> None:
        """Verify the hashes of the blocks under the cursor. Raises `JournalDamaged`."""
        if self.expand_if_pack(cursor) is None:
            self.verify_hash(self.expand(cursor, KEY.unpack(cursor.key()), self.read_value(cursor)))

    def copy_block(self, cursor: lmdb.Cursor) -> Block:
        """Return the verified block under the cursor, which is not a pack. It stays valid after the transaction."""
        key, value = KEY.unpack(cursor.key()), self.read_value(cursor)
        return self.decode(self.expand(cursor, key, value) if is_compact(value) else memoryview(bytes(value)))

    def read_header(self, cursor: lmdb.Cursor) -> BlockHeader:
        """Return the unverified header of the first block under the cursor, reading only the value's first page.

        The header has no hash if the value is a pack. Raises `JournalDamaged` if the header and the key disagree,
        because LMDB's keys have no checksum.
        """
        value = self._map_value(cursor)
        if is_pack(value.data):
            header = peek_header(self._load_pack(value).data)
        else:
            header = self._decode_compact(value).header if is_compact(value.data) else self._decode_header(value.data)
        if (key := KEY.unpack(value.key)) != (header.first_position, header.log_index):
            raise self.build_damaged_block_error(key, _describe_wrong_key(header))
        return header

    def count_rows_until(self, cursor: lmdb.Cursor, time_ns: int) -> int:
        """Return the number of rows under the cursor whose timestamp is at or before `time_ns`."""
        value = self.read_value(cursor)
        if is_pack(value):
            timestamps = scan_blocks(self._load_pack(self._map_value(cursor)).data).rows[:, TIMESTAMP]
        elif is_compact(value):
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

    def reset_verified_pages(self) -> None:
        """Forget the verified pages and copies, so that later reads notice new damage. Any thread may call this."""
        self.page_checksums.reset_verified_pages()
        self._pack_cache, self._verified_blocks = PackCache(), VerifiedBlocks()

    # Reads of single rows.

    def read_rows(self, cursor: lmdb.Cursor, positions: Indexes, targets: Indexes, output: RowBuffers) -> None:
        """Copy the verified rows at the ascending `positions` into `output`, at the indexes `targets`.

        Raises `EngineStopped(DATA_DAMAGED)`.
        """
        self._read_verified(cursor, positions, targets, output, are_sources=False)
        if len(omitted := targets[output.source_positions[targets] >= 0]):
            omitted = omitted[output.source_positions[omitted].argsort(kind="stable")]
            self._read_verified(cursor, output.source_positions[omitted], omitted, output, are_sources=True)

    def _read_verified(
        self, cursor: lmdb.Cursor, positions: Indexes, targets: Indexes, output: RowBuffers, *, are_sources: bool
    ) -> None:
        if self._verified_blocks and cursor.first():
            table, order, count = self._verified_blocks.locate(positions, KEY.unpack(cursor.key())[0])
            if count:
                if count < len(positions):
                    positions, targets = positions[order], targets[order]
                failed = copy_located_rows(table, COPIED_BYTES_MAX, positions, targets, output, are_sources)
                if failed is not None:
                    raise self.build_missing_row_error(failed)
                positions, targets = positions[count:], targets[count:]
        start, position_view, find_pack = 0, positions.data, self._pack_cache.find
        while start < len(positions):
            runs, values, value_indexes, end = list[BlockRun](), list[_LocatedValue](), list[slice](), start
            while end < len(positions) and len(runs) < PACKS_PER_COPY_MAX:
                source = find_pack(position_view[end]) or self._locate(cursor, position_view[end])
                first, end = end, bisect_left(position_view, source.end_position, end + 1)
                if isinstance(source, BlockRun):
                    runs.append(source)
                else:
                    values.append(source)
                    value_indexes.append(slice(first - start, end - start))
            run_rows = value_rows = positions[start:end], targets[start:end]
            if runs and values:
                is_in_run = np.ones(end - start, np.bool_)
                for indexes in value_indexes:
                    is_in_run[indexes] = False
                run_rows = run_rows[0][is_in_run], run_rows[1][is_in_run]
                value_rows = value_rows[0][~is_in_run], value_rows[1][~is_in_run]
            if runs and (position := copy_run_rows(runs, *run_rows, output, are_sources=are_sources)) is not None:
                raise self.build_missing_row_error(position)
            if values:
                self._copy_value_rows(cursor, values, RowReader(*value_rows), output, are_sources)
            start = end

    def _copy_value_rows(
        self, cursor: lmdb.Cursor, values: list[_LocatedValue], reader: RowReader, output: RowBuffers, are_sources: bool
    ) -> None:
        """Copy rows out of full and compact blocks, and then verify the pages that were read."""
        for (_, data), end_position in values:
            row_count = reader.add_block(data, end_position)
            if 2 * PAGE_BYTES < len(data) <= row_count * PREFETCHED_BYTES_PER_ROW:
                read_ahead(find_buffer_address(data), len(data))
        failed_position = reader.copy_rows(output, are_sources=are_sources)
        for (value, _), pages in zip(values, reader.list_read_pages(), strict=True):
            self._verify_pages(cursor, value, pages)
        if failed_position is not None:
            raise self.build_missing_row_error(failed_position)

    def _locate(self, cursor: lmdb.Cursor, position: int) -> BlockRun | _LocatedValue:
        """Return the verified pack, medium block or cold block that holds `position`, or else its unverified value."""
        has_next = cursor.set_range(KEY.pack(position + 1, 0))
        end_position = KEY.unpack(cursor.key())[0] if has_next else POSITION_INFINITY
        if not (cursor.prev() if has_next else cursor.last()):
            if position >= self._cold.catalog.hot_start.position:
                raise self.build_missing_row_error(position)
            layout, data = self._cold.locate_block(position)
            return BlockRun(data, layout.first_position, layout.end_position)
        value = self._map_value(cursor)
        if is_pack(value.data):
            return self._unpack(value)
        if not self._movable_bytes_max < len(value.data) <= COPIED_BYTES_MAX or is_compact(value.data):
            return _LocatedValue(value, end_position)
        # A first read checks only its own pages, because most blocks of a large store are not read again soon.
        if len(value.data) > HASHED_BYTES_MAX and not self.page_checksums.was_checked(value.key):
            return _LocatedValue(value, end_position)
        load_pages(find_buffer_address(value.data), len(value.data))
        self.verify_hash(value.data)
        layout = read_block_layout(value.data)
        self._verified_blocks.add(value.data, layout.first_position, layout.end_position)
        return BlockRun(value.data, layout.first_position, layout.end_position)

    def _load_pack(self, value: MappedValue) -> BlockRun:
        """Return the content of a pack, from the cache if possible."""
        position, log_index = KEY.unpack(value.key)
        run = self._pack_cache.find(position)
        return run if run is not None and peek_header(run.data).log_index == log_index else self._unpack(value)

    def _unpack(self, value: MappedValue) -> BlockRun:
        try:
            header, content = read_pack(value.data)
        except BlockDamaged as error:
            raise self.build_damaged_block_error(KEY.unpack(value.key), error) from error
        self._pack_cache.add(run := BlockRun(content, read_block_layout(content).first_position, header.end_position))
        return run

    def _locate_unverified_source(self, cursor: lmdb.Cursor, sources: Positions) -> tuple[BlockLayout, memoryview]:
        """Locate a source block for a caller that compares or hashes the restored rows. Raises `BlockDamaged`."""
        if self._is_dropped(cursor, int(sources[0])):
            return self._cold.locate_block(int(sources[0]))
        if not seek_position(cursor, int(sources[0])) or len(data := self.read_value(cursor)) < HEADER_BYTES:
            raise BlockDamaged(f"the journal block commits a reservation at position {sources[0]}, which is not stored")
        if is_pack(data):
            span = _expand_recent_pack(bytes(data))
            data = span.encoded(span.index_at(int(sources[0])))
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
        damage = SavedBlockDamaged(str(self._build_damaged_error(message)))
        damage.log_index = key[1]
        return damage

    @contextmanager
    def _locate_damage(self, key: tuple[int, int]) -> Iterator[None]:
        try:
            yield
        except BlockDamaged as error:
            raise self.build_damaged_block_error(key, error) from error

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


def _describe_wrong_key(header: BlockHeader) -> BlockDamaged:
    return BlockDamaged(f"it has a header for position {header.first_position} (log index {header.log_index})")


def _cut_at_wrong_key(span: BlockSpan, first_indexes: Indexes, keys: list[bytes | memoryview]) -> BlockSpan:
    """Return the blocks before the first value whose key is not that of its first block."""
    indexes = first_indexes[first_indexes < len(span)]
    positions, log_indexes = np.frombuffer(b"".join(keys[: len(indexes)]), ">i8").reshape(-1, 2).T
    is_wrong = (span.first_positions[indexes] != positions) | (span.log_indexes[indexes] != log_indexes)
    return span.slice(0, int(indexes[is_wrong].min(initial=len(span))))


def seek_key(cursor: lmdb.Cursor, key: tuple[int, int]) -> bool:
    """Move the cursor to the last value whose key is at most `key`. Return False if there is none."""
    return bool(cursor.prev() if cursor.set_range(KEY.pack(*key) + b"\0") else cursor.last())


def seek_position(cursor: lmdb.Cursor, position: int) -> bool:
    """Move the cursor to the last value that starts at or before `position`. Return False if the journal is empty."""
    if cursor.set_range(KEY.pack(position + 1, 0)):
        return bool(cursor.prev())
    return bool(cursor.last())
