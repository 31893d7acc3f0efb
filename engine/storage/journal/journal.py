"""Stores journal blocks in LMDB and reads them by position, log index or time.

A block's key is its first position followed by its log index, each a big-endian u64. Both values only grow, so every
write is an append and one ordering serves searches by either value. A block without rows, such as a clock tick or a
batch of retries, still has a unique key.
"""

import struct
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import lmdb
import numpy as np
import numpy.typing as npt
import xxhash

from engine.core.log_record import read_format_version
from engine.core.records import RECORD_BYTES, Words
from engine.exit_codes import ExitCode, JournalDamaged, require
from engine.storage.environment import open_optional_database
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.block import (
    GENESIS_HASH,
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
from engine.storage.journal.rows import (
    BlockLocator,
    PackedBlock,
    RecentBlocks,
    StoredRows,
    allocate_stored_rows,
    decode_block_at,
    group_by_block,
    read_rows,
)
from engine.storage.journal.step_rows import (
    DECISION_DELIVERY_STEPS,
    StepRows,
    fill_booking_times,
    fill_steps,
    read_row_steps,
)
from engine.storage.read_ahead import ValuePrefetcher, load_pages

if TYPE_CHECKING:
    from lmdb import _Database


# Per-page checksums of large blocks. They let a lookup verify a row or two without hashing a block of a megabyte.
#
# The checksums are written to their own database in the transaction that appends the block. Each is the xxh3-64 of the
# block's bytes on one LMDB page. Blocks written by earlier releases have none, so damage to those blocks is detected
# only when they are read in full.

PAGE_CHECKSUMS_DATABASE: Final = b"page-sums"
PAGE_BYTES: Final = 4096
PAGE_HEADER_BYTES: Final = 16
"""Size of LMDB's page header, which precedes a large value on its first page."""
PAGE_CHECKSUM_BYTES: Final = 8
CACHED_CHECKSUM_BLOCKS_MAX: Final = 1 << 14
"""Maximum number of blocks whose page checksums are cached, which takes about 40 MB."""


class PageChecksums:
    """Stores and verifies the per-page checksums of one journal's large blocks. Any thread may read."""

    def __init__(self, environment: lmdb.Environment) -> None:
        """Open the checksum database. A read-only store from an earlier release may not have one."""
        self._environment = environment
        self._database = open_optional_database(environment, PAGE_CHECKSUMS_DATABASE)
        self._cache: dict[bytes, tuple[bytes, bytearray]] = {}
        """For each journal block, by LMDB key: its page checksums, and a flag per page that says if it was verified."""

    def append(self, transaction: lmdb.Transaction, key: bytes, data: memoryview) -> None:
        """Write the page checksums of a block that is being appended in `transaction`."""
        later_pages = [
            data[offset : offset + PAGE_BYTES]
            for offset in range(PAGE_BYTES - PAGE_HEADER_BYTES, len(data), PAGE_BYTES)
        ]
        checksums = _checksum_page(data, 0) + b"".join(map(xxhash.xxh3_64_digest, later_pages))
        transaction.put(key, checksums, db=self._database, append=True)

    def reset_verified_pages(self) -> None:
        """Forget which pages of journal blocks passed their checksums, so that each is verified again on its
        next read.
        """
        self._cache.clear()

    def has_damaged_page(self, key: bytes, data: memoryview, pages: Iterable[int]) -> bool:
        """Return whether any of the given pages of a block fails its checksum. Pages without a checksum pass."""
        if (cache_entry := self._cache.get(key)) is None:
            if len(self._cache) >= CACHED_CHECKSUM_BLOCKS_MAX:
                self._cache.clear()
            checksums = self._read(key)
            cache_entry = self._cache[key] = checksums, bytearray(len(checksums) // PAGE_CHECKSUM_BYTES)
        checksums, is_verified = cache_entry
        for page in pages:
            if page < len(is_verified) and not is_verified[page]:
                if (
                    _checksum_page(data, page)
                    != checksums[PAGE_CHECKSUM_BYTES * page : PAGE_CHECKSUM_BYTES * (page + 1)]
                ):
                    return True
                is_verified[page] = True
        return False

    def ignore_checksums(self, key: bytes) -> None:
        """Stop using the page checksums of a journal block.

        Call this if a checksum fails although the block's hash is correct, because the checksums must then be damaged.
        """
        self._cache[key] = b"", bytearray()

    def _read(self, key: bytes) -> bytes:
        if self._database is None:
            return b""
        with self._environment.begin(db=self._database) as transaction:
            return transaction.get(key) or b""


def page_of_offset(offset: int) -> int:
    """Return the number of the LMDB page, within a block, that holds the byte at `offset`."""
    return (PAGE_HEADER_BYTES + offset) // PAGE_BYTES


def pages_between(first: int, end: int) -> range:
    """Return the numbers of the LMDB pages, within a journal block, that hold the bytes from `first` up to `end`."""
    return range(page_of_offset(first), page_of_offset(end - 1) + 1) if first < end else range(0)


def pages_covering(offsets: npt.NDArray[np.int64], size: int, end: int) -> list[int]:
    """Return the numbers of the LMDB pages, within a journal block, that hold `size` bytes at each of `offsets`.

    `offsets` has shape (n,). `size` must be less than a page, and bytes from `end` on are ignored.
    """
    last_offsets = np.minimum(offsets + (size - 1), end - 1)
    pages: list[int] = np.unique((np.concatenate((offsets, last_offsets)) + PAGE_HEADER_BYTES) // PAGE_BYTES).tolist()
    return pages


def _checksum_page(data: memoryview, page: int) -> bytes:
    begin = page * PAGE_BYTES - PAGE_HEADER_BYTES
    return xxhash.xxh3_64_digest(data[max(0, begin) : begin + PAGE_BYTES])


DATABASE: Final = b"journal"
BLOCKS_PER_READ_TRANSACTION: Final = 1024
"""Maximum number of blocks that a long scan reads per transaction, because a reader keeps LMDB from reusing pages."""
KEY: Final = struct.Struct(">QQ")
CACHED_BLOCK_ADDRESSES_MAX: Final = 1 << 16
"""Maximum number of large journal blocks whose memory-mapped addresses are cached, which takes about 20 MB."""
SPARSE_READ_ROWS_MAX: Final = 8
"""A read of up to this many rows fetches only the pages that hold them.

A larger read prefetches whole blocks, because its rows are likely to be close together.
"""

RawBlocks: TypeAlias = Generator[tuple[tuple[int, int], memoryview], None, None]
"""A generator of encoded blocks, as ((first position, log index), bytes)."""


class Journal:
    """Appends journal blocks and reads them by position or log index.

    Any thread may read, because each read opens its own transaction.
    """

    def __init__(self, environment: lmdb.Environment, folder: Path) -> None:
        self._environment = environment
        self._folder = folder
        self._database = environment.open_db(DATABASE, create=not environment.flags()["readonly"])
        self._prefetcher = ValuePrefetcher(environment)
        self._block_views: dict[bytes, memoryview] = {}
        self._lazy_block_views: dict[bytes, tuple[memoryview, int]] = {}
        """Cached views and memory addresses of large journal blocks that were located without reading all their
        pages.
        """
        self._page_checksums = PageChecksums(environment)
        self.recent = RecentBlocks(1 << 63, 1 << 63)
        """The in-memory cache of the newest blocks. It stays empty unless a state machine appends to this journal."""

    def reset_verified_pages(self) -> None:
        """Make later reads verify each page again, because the disk may have damaged it since.

        Any thread may call this.
        """
        self._page_checksums.reset_verified_pages()

    def append(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock]) -> None:
        """Append blocks in order, within the caller's transaction."""
        for block in blocks:
            key = KEY.pack(block.first_position, block.log_index)
            transaction.put(key, block.data, db=self._database, append=True)
            if len(data := memoryview(block.data)) > COPIED_BYTES_MAX:
                self._page_checksums.append(transaction, key, data)

    def blocks_from(self, position: int) -> Generator[Block, None, None]:
        """Yield the saved block that holds `position` and all later saved blocks, from a single read transaction.

        A block's arrays are valid only until the next block is requested. Close the generator if you stop early.
        """
        for _, data in self.raw_blocks(lambda cursor: _seek(cursor, position)):
            yield self._decode(data)

    def verified_blocks_from(self, position: int) -> Generator[Block, None, None]:
        """Yield the saved blocks from `position` on, verifying each block's hash and its link to the previous block."""
        previous_hash = b""
        for (first_position, log_index), data in self.raw_blocks(lambda cursor: _seek(cursor, position)):
            try:
                previous_hash = check_block(data, previous_hash or decode_header(data).previous_hash).hash
                block = decode_block(data)
            except BlockDamaged as error:
                message = f"the journal block at position {first_position} (log index {log_index}) is damaged ({error})"
                raise self._build_damaged_error(message) from error
            yield block

    def blocks_after(self, position: int, log_index: int) -> Generator[Block, None, None]:
        """Yield the saved blocks after `log_index`. `position` is the end of the journal as of that log index."""
        recent_blocks = self.recent.saved_blocks_after(log_index)
        if recent_blocks is not None:
            yield from (decode_block(block.data) for block in recent_blocks)
            return
        for _, data in self.raw_blocks_after(position, log_index):
            yield self._decode(data)

    def blocks_within(self, position: int, end: int) -> Generator[Block, None, None]:
        """Yield the saved blocks from `position` up to `end`, using short transactions so that LMDB can reuse pages."""
        blocks = self.blocks_from(position)
        while True:
            last_header = None
            with closing(blocks):
                for block in islice(blocks, BLOCKS_PER_READ_TRANSACTION):
                    last_header = block.header
                    if last_header.first_position >= end:
                        return
                    yield block
            if last_header is None:
                return
            blocks = self.blocks_after(last_header.end_position, last_header.log_index)

    def applied_blocks_from(self, position: int) -> Generator[Block, None, None]:
        """Yield the journal blocks from `position` on, including applied blocks that are not saved yet.

        Unsaved blocks are safe to expose, because a majority of the replicas has their records in the Raft log.
        """
        end = log_index = 0
        for block in self.blocks_from(position):
            end, log_index = block.header.end_position, block.header.log_index
            yield block
        yield from self.applied_blocks_after(end, log_index)

    def applied_position_after_time(self, time_ns: int) -> int:
        """Return the position after the last applied row, saved or not, whose timestamp is at or before `time_ns`."""
        position = self.position_after_time(time_ns)
        for block in self.applied_blocks_from(position):
            earlier_rows = int((block.rows[:, 13] <= np.uint64(time_ns)).sum())
            position = block.header.first_position + earlier_rows
            if earlier_rows < len(block.rows):
                break
        return position

    def applied_blocks_after(self, position: int, log_index: int) -> Generator[Block, None, None]:
        """Yield the applied blocks after `log_index`, saved or not.

        `position` is the end of the journal as of that log index.
        """
        # Repeat if the cache has dropped more blocks in the meantime.
        while (unsaved_blocks := self.recent.blocks_after(log_index)) is None:
            start_index = log_index
            for block in self.blocks_after(position, log_index):
                position, log_index = block.header.end_position, block.header.log_index
                yield block
            if log_index == start_index:
                return  # No state machine appends to this journal.
        yield from (decode_block(block.data) for block in unsaved_blocks)

    def raw_blocks_after(self, position: int, log_index: int) -> RawBlocks:
        """Yield the encoded, unverified blocks after `log_index`.

        `position` is the end of the journal as of that log index.
        """
        first_key = KEY.pack(position, log_index + 1)
        return self.raw_blocks(lambda cursor: bool(cursor.set_range(first_key)))

    def raw_blocks(self, seek: Callable[[lmdb.Cursor], bool]) -> RawBlocks:
        """Yield ((first position, log index), bytes) for each stored journal block, without verifying it.

        The function `seek` moves the LMDB cursor to the block to start from.
        """
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            has_block = seek(cursor)
            if has_block:
                self._prefetcher.prefetch(cursor)
            while has_block:
                key, value = KEY.unpack(cursor.key()), memoryview(cursor.value())
                has_block = cursor.next()
                if has_block:
                    self._prefetcher.prefetch(cursor)  # Prefetch the next block while the caller works on this one.
                yield key, value

    def block_at(self, position: int) -> Block | None:
        """Return the block that holds the row at `position`, or None past the end.

        The block stays valid after the call.
        """
        cached_blocks = self.recent.cached
        if cached_blocks.start <= position < self.recent.end:
            return decode_block_at(cached_blocks.locate_block, position)
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if not _seek(cursor, position):
                return None
            block = self._decode(memoryview(bytes(self._read_block_bytes(cursor))))
        return block if position < block.header.end_position else None

    def verify_blocks_at(self, positions: npt.NDArray[np.uint64]) -> None:
        """Verify the hashes of the saved blocks that hold the rows at `positions`. Raises `JournalDamaged`."""
        saved_positions = positions[positions < np.uint64(self.recent.cached.start)]
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            for position in saved_positions.tolist():
                _seek(cursor, position)
                self._verify_hash(memoryview(cursor.value()))

    def block_for_log_index(self, log_index: int) -> Block | None:
        """Return a copy of the saved block for log record `log_index`, or None if that record has no block.

        The binary search runs over positions, which works because log indexes increase with positions.
        """
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if not cursor.last():
                return None
            low, high = 0, KEY.unpack(cursor.key())[0]
            while low < high:
                middle = (low + high) // 2
                cursor.set_range(KEY.pack(middle + 1, 0))
                if KEY.unpack(cursor.key())[1] <= log_index:
                    low = KEY.unpack(cursor.key())[0]
                else:
                    high = middle
            return self._read_exact_block(cursor, low, log_index)

    def _read_exact_block(self, cursor: lmdb.Cursor, first_position: int, log_index: int) -> Block | None:
        has_block = cursor.set_range(KEY.pack(first_position, log_index))
        if not has_block or KEY.unpack(cursor.key()) != (first_position, log_index):
            return None
        return self._decode(memoryview(bytes(cursor.value())))

    def position_after_time(self, time_ns: int) -> int:
        """Return the position after the last saved row whose timestamp is at or before `time_ns`.

        This is a binary search, which works because timestamps increase with positions.
        """
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if not cursor.last():
                return 0
            low, high = 0, KEY.unpack(cursor.key())[0]
            while low < high:
                middle = (low + high + 1) // 2
                _seek(cursor, middle)
                header = self._decode_header(self._map_block_lazily(cursor)[0])
                if header.timestamp_ns <= time_ns:
                    low = max(middle, header.first_position)
                else:
                    high = header.first_position - 1
            _seek(cursor, low)
            data = self._read_block_bytes(cursor)
            header = self._decode_header(data)
            return header.first_position + int((view_block_rows(data, header)[:, 13] <= np.uint64(time_ns)).sum())

    def last_header(self) -> BlockHeader | None:
        """Return the header of the last saved block, or None if the journal is empty."""
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            return self._decode_header(cursor.value()) if cursor.last() else None

    def read(self, positions: npt.NDArray[np.uint64], output: StoredRows, targets: npt.NDArray[np.int64]) -> None:
        """Copy the journal rows at `positions` into the arrays of `output`, at the indexes `targets`. Both have shape
        (m,).

        Rows that are not saved yet are also found. Raises `EngineStopped(DATA_DAMAGED)` if no block holds a position.
        """
        sorted_positions, sorted_targets = positions, targets
        if (positions[1:] < positions[:-1]).any():
            order = np.argsort(positions, kind="stable")
            sorted_positions, sorted_targets = positions[order], targets[order]
        locate_block = (
            self._locate_block_sparse if len(sorted_positions) <= SPARSE_READ_ROWS_MAX else self._locate_block
        )
        self._visit(
            sorted_positions,
            lambda locator, position_slice: read_rows(
                locator, sorted_positions[position_slice], sorted_targets[position_slice], output
            ),
            locate_block,
        )

    def fill_steps(self, positions: npt.NDArray[np.uint64], targets: npt.NDArray[np.int64], output: StepRows) -> None:
        """Read the two-phase commit details, such as transaction id and coordinator, of the journal rows at
        `positions`.

        They are written into `output` at the indexes `targets`. Both arrays have shape (k,), and `positions` must be
        ascending.
        """
        self._visit(
            positions,
            lambda locate_block, position_slice: fill_steps(
                locate_block, positions[position_slice], targets[position_slice], output
            ),
        )

    def versions_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the format version of the log record behind each journal row at the ascending `positions`,
        shape (m,).
        """
        versions = np.empty(len(positions), np.int64)

        def read(locate_block: BlockLocator, part: slice) -> None:
            for data, block_slice in group_by_block(locate_block, positions[part]):
                versions[part][block_slice] = read_format_version(data[HEADER_BYTES:])

        self._visit(positions, read)
        return versions

    def rows_with_booking_times(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the journal rows at `positions`, shape (m,), with each timestamp replaced by the row's booking time.

        The two differ if another group coordinated the transfer, which is booked at the time of that group's decision
        (`engine.storage.journal.step_rows.read_booking_times`).
        """
        rows = self.rows_at(positions)
        remotely_decided_rows = np.flatnonzero(np.isin(read_row_steps(rows), DECISION_DELIVERY_STEPS))
        if len(remotely_decided_rows):
            remotely_decided_rows = remotely_decided_rows[np.argsort(positions[remotely_decided_rows], kind="stable")]
            times, sorted_positions = rows[:, 13].copy(), positions[remotely_decided_rows]
            self._visit(
                sorted_positions,
                lambda locate_block, position_slice: fill_booking_times(
                    locate_block, sorted_positions[position_slice], remotely_decided_rows[position_slice], times
                ),
            )
            rows[:, 13] = times
        return rows

    def _visit(
        self,
        sorted_positions: npt.NDArray[np.uint64],
        visit: Callable[[BlockLocator, slice], None],
        locate_block: Callable[["lmdb.Cursor", int, npt.NDArray[np.uint64]], tuple[BlockLayout, memoryview]]
        | None = None,
    ) -> None:
        """Split `sorted_positions` into journal positions that must be read from LMDB and cached ones, and visit each
        set.

        `visit` is called for each nonempty set, LMDB first. It receives a function that locates a position's block, and
        the set's slice of `sorted_positions`. `locate_block` overrides how blocks are located in LMDB.
        """
        locate_block = locate_block or self._locate_block
        cached_blocks = self.recent.cached
        uncached_count, count = (
            int(np.searchsorted(sorted_positions, np.uint64(cached_blocks.start))),
            len(sorted_positions),
        )
        if uncached_count:
            with self._environment.begin(db=self._database, buffers=True) as transaction:
                cursor = transaction.cursor()
                visit(
                    lambda position: locate_block(cursor, position, sorted_positions[:uncached_count]),
                    slice(0, uncached_count),
                )
        if uncached_count < count:
            self._require_position_exists(int(sorted_positions[-1]), self.recent.end)
            visit(cached_blocks.locate_block, slice(uncached_count, count))

    def rows_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the rows at `positions`, shape (m,), as an array of shape (m, 16) in the same order."""
        return self.stored_rows_at(positions).rows

    def requested_amounts_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the amounts, shape (m, 2), originally requested by the transfers at the `m` journal `positions`."""
        return self.stored_rows_at(positions).requested

    def stored_rows_at(self, positions: npt.NDArray[np.uint64]) -> StoredRows:
        """Return the journal rows at `positions`, shape (m,), in the same order.

        Each comes with its requested amount and with whether it is the last leg of its chain of linked transfers.
        """
        stored_rows = allocate_stored_rows(len(positions))
        self.read(positions, stored_rows, np.arange(len(positions)))
        return stored_rows

    def _locate_block(
        self, cursor: lmdb.Cursor, position: int, sorted_positions: npt.NDArray[np.uint64]
    ) -> tuple[BlockLayout, memoryview]:
        if not _seek(cursor, position):
            self._require_position_exists(position, 0)
        data = self._read_block_bytes(cursor)
        layout = read_block_layout(data)
        self._require_position_exists(position, layout.end_position)
        self._verify_pages(bytes(cursor.key()), data, layout, sorted_positions, len(data))
        return layout, data

    def _locate_block_sparse(
        self, cursor: lmdb.Cursor, position: int, sorted_positions: npt.NDArray[np.uint64]
    ) -> tuple[BlockLayout, memoryview]:
        """Locate and verify the journal block that holds `position`, reading as few of its pages from disk as possible.

        Of the rows, only the wanted ones and the row after each are fetched.
        """
        if not _seek(cursor, position):
            self._require_position_exists(position, 0)
        data, address = self._map_block_lazily(cursor)
        layout = read_block_layout(data)
        self._require_position_exists(position, layout.end_position)
        used_bytes = len(data) if layout.requested_count else layout.requested_offset
        if len(data) > COPIED_BYTES_MAX:
            for wanted_position in sorted_positions.tolist():
                if position <= wanted_position < layout.end_position:
                    row = wanted_position - layout.first_position
                    load_pages(
                        address + layout.rows_offset + row * RECORD_BYTES, min(2, layout.row_count - row) * RECORD_BYTES
                    )
            if used_bytes > layout.requested_offset:
                load_pages(address + layout.requested_offset, used_bytes - layout.requested_offset)
        self._verify_pages(bytes(cursor.key()), data, layout, sorted_positions, used_bytes)
        return layout, data

    def _read_block_bytes(self, cursor: lmdb.Cursor) -> memoryview:
        """Return the encoded block under the cursor.

        The LMDB binding touches every page of a value that it returns, which takes longer than reading a row. A large
        block never moves (`engine.storage.jit`) and is never deleted, so it is fetched once and its view is cached.
        """
        key = bytes(cursor.key())
        data = self._block_views.get(key)
        if data is None:
            self._prefetcher.prefetch(cursor)
            data = memoryview(cursor.value())
            if len(data) > COPIED_BYTES_MAX:
                if len(self._block_views) >= CACHED_BLOCK_ADDRESSES_MAX:
                    self._block_views.clear()
                self._block_views[key] = data
        return data

    def _map_block_lazily(self, cursor: lmdb.Cursor) -> tuple[memoryview, int]:
        """Return the encoded block under the cursor and its address, reading only the block's first page."""
        key = bytes(cursor.key())
        view_and_address = self._lazy_block_views.get(key)
        if view_and_address is None:
            data = self._prefetcher.lazy_value(cursor)
            view_and_address = data, np.frombuffer(data, np.uint8).ctypes.data
            if len(data) > COPIED_BYTES_MAX:
                if len(self._lazy_block_views) >= CACHED_BLOCK_ADDRESSES_MAX:
                    self._lazy_block_views.clear()
                self._lazy_block_views[key] = view_and_address
        return view_and_address

    def _verify_pages(
        self, key: bytes, data: memoryview, layout: BlockLayout, sorted_positions: npt.NDArray[np.uint64], end: int
    ) -> None:
        """Verify the bytes of a journal block that are needed to read the rows at the positions in `sorted_positions`.

        Those are the header, each row and its successor, and the sections after the rows up to byte `end`. One flipped
        bit could otherwise change an amount or a payment's id. Raises `JournalDamaged`.
        """
        if len(data) <= COPIED_BYTES_MAX:
            self._verify_hash(data)
            return
        start_index, end_index = sorted_positions.searchsorted(
            np.array([layout.first_position, layout.end_position], np.uint64)
        )
        rows = (sorted_positions[start_index:end_index] - np.uint64(layout.first_position)).astype(np.int64)
        pages = pages_covering(layout.rows_offset + rows * RECORD_BYTES, 2 * RECORD_BYTES, layout.requested_offset)
        other_pages = chain(pages_between(0, layout.rows_offset), pages_between(layout.requested_offset, end))
        if self._page_checksums.has_damaged_page(key, data, chain(pages, other_pages)):
            self._verify_hash(data)
            self._page_checksums.ignore_checksums(key)

    def _verify_hash(self, data: memoryview) -> None:
        header = self._decode_header(data)
        try:
            check_block(data, header.previous_hash)
        except BlockDamaged as error:
            message = f"the journal block at position {header.first_position} is damaged ({error})"
            raise self._build_damaged_error(message) from error

    def _require_position_exists(self, position: int, end: int) -> None:
        require(
            position < end,
            ExitCode.DATA_DAMAGED,
            f"{self._folder} has no journal block for position {position}: replace this replica or restore its folder",
        )

    def _decode_header(self, data: memoryview) -> BlockHeader:
        try:
            return decode_header(data)
        except BlockDamaged as error:
            raise self._build_damaged_error(error) from error

    def _decode(self, data: memoryview) -> Block:
        self._verify_hash(data)
        try:
            return decode_block(data)
        except BlockDamaged as error:
            raise self._build_damaged_error(error) from error

    def _build_damaged_error(self, error: BlockDamaged | str) -> JournalDamaged:
        return JournalDamaged(f"{self._folder}: {error}; replace this replica or restore its folder")


def _seek(cursor: lmdb.Cursor, position: int) -> bool:
    """Move the cursor to the last block that starts at or before `position`. Return False if the journal is empty."""
    if cursor.set_range(KEY.pack(position + 1, 0)):
        return bool(cursor.prev())
    return bool(cursor.last())


# The head marks the end of the journal. It is written in the same transaction as the blocks.

HEAD_KEY: Final = b"head"
ORIGIN_KEY: Final = b"begun as"
_HEAD_STRUCT: Final = struct.Struct("<QQQ32s")


class JournalHead(NamedTuple):
    """The end of the journal: the last applied log record, the next row's position and the last block's hash."""

    log_index: int = 0
    term: int = 0
    next_position: int = 0
    """The journal position that the next row will get."""
    hash: bytes = GENESIS_HASH
    """The hash of the last journal block, which covers all earlier blocks and so serves as the replica's state hash."""


def read_head(transaction: lmdb.Transaction, state: "_Database") -> JournalHead:
    """Return the saved end of the journal (log index, position and hash), or that of an empty journal for a new
    store.
    """
    value = transaction.get(HEAD_KEY, db=state)
    return JournalHead() if value is None else JournalHead._make(_HEAD_STRUCT.unpack(value))


def write_head(transaction: lmdb.Transaction, state: "_Database", head: JournalHead) -> None:
    """Store the end of the journal (log index, position and hash) in the caller's LMDB transaction."""
    transaction.put(HEAD_KEY, _HEAD_STRUCT.pack(*head), db=state)


class StoreOrigin(NamedTuple):
    """For a group that resharding added, lists the groups whose journals its own journal starts with.

    See `engine.core.reshard_history`.
    """

    lineage: tuple[int, ...]
    """The groups whose journals make up this journal, oldest first, ending with this group."""
    is_live_copy: bool
    """True if this new group's replicas copied their source group's journal while running their own Raft log.

    False if the store was built from an archive, in which case the log continues after the archive's last index.
    """


def read_origin(transaction: lmdb.Transaction, state: "_Database") -> StoreOrigin | None:
    """Return the groups whose journals this store inherited through resharding, or None if it inherited none."""
    value = transaction.get(ORIGIN_KEY, db=state)
    return None if value is None else StoreOrigin(tuple(np.frombuffer(value, "<u2", offset=1).tolist()), bool(value[0]))


def write_origin(transaction: lmdb.Transaction, state: "_Database", origin: StoreOrigin) -> None:
    """Record the groups whose journals this store inherits through resharding. Its journal must still be empty."""
    transaction.put(ORIGIN_KEY, bytes([origin.is_live_copy]) + np.array(origin.lineage, "<u2").tobytes(), db=state)
