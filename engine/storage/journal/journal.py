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

from engine.core.log_record import version_of
from engine.core.records import RECORD_BYTES, Words
from engine.exit_codes import ExitCode, JournalDamaged, require
from engine.storage.environment import database_if_any
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.block import (
    GENESIS_HASH,
    HEADER_BYTES,
    Block,
    BlockDamaged,
    BlockHeader,
    Place,
    check_block,
    decode_block,
    decode_header,
    place_of,
    rows_of,
)
from engine.storage.journal.rows import (
    Holding,
    PackedBlock,
    RecentBlocks,
    StoredRows,
    by_block,
    decode_held,
    empty_rows,
    read_rows,
)
from engine.storage.journal.step_rows import TELLING, StepRows, fill_booked, fill_steps, steps_of_rows
from engine.storage.read_ahead import ValuesAhead, fetch

if TYPE_CHECKING:
    from lmdb import _Database


# Per-page checksums of large blocks. They let a lookup verify a row or two without hashing a block of a megabyte.
#
# The checksums are written to their own database in the transaction that appends the block. Each is the xxh3-64 of the
# block's bytes on one LMDB page. Blocks written by earlier releases have none, so damage to those blocks is detected
# only when they are read in full.

SUMS_DATABASE: Final = b"page-sums"
PAGE_BYTES: Final = 4096
HEAD_BYTES: Final = 16
"""Size of LMDB's page header, which precedes a large value on its first page."""
SUM_BYTES: Final = 8
KNOWN_MAX: Final = 1 << 14
"""Maximum number of blocks whose page checksums are cached, which takes about 40 MB."""


class PageSums:
    """Stores and verifies the per-page checksums of one journal's large blocks. Any thread may read."""

    def __init__(self, environment: lmdb.Environment) -> None:
        """Open the checksum database. A read-only store from an earlier release may not have one."""
        self._environment = environment
        self._database = database_if_any(environment, SUMS_DATABASE)
        self._known: dict[bytes, tuple[bytes, bytearray]] = {}
        """Cache by block key: the block's checksums, and a flag for each page that has been verified."""

    def append(self, transaction: lmdb.Transaction, key: bytes, data: memoryview) -> None:
        """Write the page checksums of a block that is being appended in `transaction`."""
        later_pages = [
            data[offset : offset + PAGE_BYTES] for offset in range(PAGE_BYTES - HEAD_BYTES, len(data), PAGE_BYTES)
        ]
        checksums = _sum_of(data, 0) + b"".join(map(xxhash.xxh3_64_digest, later_pages))
        transaction.put(key, checksums, db=self._database, append=True)

    def check_again(self) -> None:
        """Forget which pages were verified, so that each page is verified again on its next read."""
        self._known.clear()

    def are_altered(self, key: bytes, data: memoryview, pages: Iterable[int]) -> bool:
        """Return whether any of the given pages of a block fails its checksum. Pages without a checksum pass."""
        if (cached := self._known.get(key)) is None:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            checksums = self._read(key)
            cached = self._known[key] = checksums, bytearray(len(checksums) // SUM_BYTES)
        checksums, is_verified = cached
        for page in pages:
            if page < len(is_verified) and not is_verified[page]:
                if _sum_of(data, page) != checksums[SUM_BYTES * page : SUM_BYTES * (page + 1)]:
                    return True
                is_verified[page] = True
        return False

    def forget(self, key: bytes) -> None:
        """Stop using a block's page checksums.

        Call this if the block's hash is correct, so the checksums must be damaged.
        """
        self._known[key] = b"", bytearray()

    def _read(self, key: bytes) -> bytes:
        if self._database is None:
            return b""
        with self._environment.begin(db=self._database) as transaction:
            return transaction.get(key) or b""


def page_at(offset: int) -> int:
    """Return the number of the LMDB page, within a block, that holds the byte at `offset`."""
    return (HEAD_BYTES + offset) // PAGE_BYTES


def pages_between(first: int, end: int) -> range:
    """Return the pages of a block that hold the bytes from `first` up to `end`."""
    return range(page_at(first), page_at(end - 1) + 1) if first < end else range(0)


def pages_with(offsets: npt.NDArray[np.int64], size: int, end: int) -> list[int]:
    """Return the pages that hold `size` bytes at each of `offsets`, shape (n,).

    `size` must be less than a page, and bytes from `end` on are ignored.
    """
    last = np.minimum(offsets + (size - 1), end - 1)
    pages: list[int] = np.unique((np.concatenate((offsets, last)) + HEAD_BYTES) // PAGE_BYTES).tolist()
    return pages


def _sum_of(data: memoryview, page: int) -> bytes:
    begin = page * PAGE_BYTES - HEAD_BYTES
    return xxhash.xxh3_64_digest(data[max(0, begin) : begin + PAGE_BYTES])


DATABASE: Final = b"journal"
BLOCKS_AT_ONCE: Final = 1024
"""Maximum number of blocks that a long scan reads per transaction, because a reader keeps LMDB from reusing pages."""
KEY: Final = struct.Struct(">QQ")
KNOWN_BLOCKS_MAX: Final = 1 << 16
"""Maximum number of large blocks whose addresses are cached, which takes about 20 MB."""
FEW_ROWS: Final = 8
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
        self._ahead = ValuesAhead(environment)
        self._known: dict[bytes, memoryview] = {}
        self._untouched: dict[bytes, tuple[memoryview, int]] = {}
        """Cache of large blocks that were located without reading all their pages, each with its address."""
        self._page_sums = PageSums(environment)
        self.recent = RecentBlocks(1 << 63, 1 << 63)
        """The in-memory cache of the newest blocks. It stays empty unless a state machine appends to this journal."""

    def check_again(self) -> None:
        """Make later reads verify each page again, because the disk may have damaged it since.

        Any thread may call this.
        """
        self._page_sums.check_again()

    def append(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock]) -> None:
        """Append blocks in order, within the caller's transaction."""
        for block in blocks:
            key = KEY.pack(block.first_position, block.log_index)
            transaction.put(key, block.data, db=self._database, append=True)
            if len(data := memoryview(block.data)) > COPIED_BYTES_MAX:
                self._page_sums.append(transaction, key, data)

    def blocks_from(self, position: int) -> Generator[Block, None, None]:
        """Yield the saved block that holds `position` and all later saved blocks, from a single read transaction.

        A block's arrays are valid only until the next block is requested. Close the generator if you stop early.
        """
        for _, data in self.raw_blocks(lambda cursor: _seek(cursor, position)):
            yield self._decode(data)

    def sound_from(self, position: int) -> Generator[Block, None, None]:
        """Yield the saved blocks from `position` on, verifying each block's hash and its link to the previous block."""
        previous_hash = b""
        for (first_position, log_index), data in self.raw_blocks(lambda cursor: _seek(cursor, position)):
            try:
                previous_hash = check_block(data, previous_hash or decode_header(data).previous_hash).hash
                block = decode_block(data)
            except BlockDamaged as error:
                message = f"the journal block at position {first_position} (log index {log_index}) is damaged ({error})"
                raise self._damaged(message) from error
            yield block

    def blocks_after(self, position: int, log_index: int) -> Generator[Block, None, None]:
        """Yield the saved blocks after `log_index`. `position` is the end of the journal as of that log index."""
        recent = self.recent.saved_after(log_index)
        if recent is not None:
            yield from (decode_block(block.data) for block in recent)
            return
        for _, data in self.raw_after(position, log_index):
            yield self._decode(data)

    def blocks_within(self, position: int, end: int) -> Generator[Block, None, None]:
        """Yield the saved blocks from `position` up to `end`, using short transactions so that LMDB can reuse pages."""
        blocks = self.blocks_from(position)
        while True:
            last_header = None
            with closing(blocks):
                for block in islice(blocks, BLOCKS_AT_ONCE):
                    last_header = block.header
                    if last_header.first_position >= end:
                        return
                    yield block
            if last_header is None:
                return
            blocks = self.blocks_after(last_header.end_position, last_header.log_index)

    def applied_from(self, position: int) -> Generator[Block, None, None]:
        """Yield the blocks from `position` on, including applied blocks that are not saved yet.

        Those are safe to expose, because a majority has their records in its logs.
        """
        end = log_index = 0
        for block in self.blocks_from(position):
            end, log_index = block.header.end_position, block.header.log_index
            yield block
        yield from self.applied_after(end, log_index)

    def applied_behind(self, time_ns: int) -> int:
        """Return the position after the last applied row, saved or not, whose timestamp is at or before `time_ns`."""
        position = self.position_behind(time_ns)
        for block in self.applied_from(position):
            earlier_rows = int((block.rows[:, 13] <= np.uint64(time_ns)).sum())
            position = block.header.first_position + earlier_rows
            if earlier_rows < len(block.rows):
                break
        return position

    def applied_after(self, position: int, log_index: int) -> Generator[Block, None, None]:
        """Yield the applied blocks after `log_index`, saved or not.

        `position` is the end of the journal as of that log index.
        """
        # Repeat if the cache has dropped more blocks in the meantime.
        while (unsaved := self.recent.after(log_index)) is None:
            start_index = log_index
            for block in self.blocks_after(position, log_index):
                position, log_index = block.header.end_position, block.header.log_index
                yield block
            if log_index == start_index:
                return  # No state machine appends to this journal.
        yield from (decode_block(block.data) for block in unsaved)

    def raw_after(self, position: int, log_index: int) -> RawBlocks:
        """Yield the encoded, unverified blocks after `log_index`.

        `position` is the end of the journal as of that log index.
        """
        first_key = KEY.pack(position, log_index + 1)
        return self.raw_blocks(lambda cursor: bool(cursor.set_range(first_key)))

    def raw_blocks(self, stand: Callable[[lmdb.Cursor], bool]) -> RawBlocks:
        """Yield ((first position, log index), bytes) for each block from where `seek` puts the cursor, without
        verifying.
        """
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            has_block = stand(cursor)
            if has_block:
                self._ahead.read(cursor)
            while has_block:
                key, value = KEY.unpack(cursor.key()), memoryview(cursor.value())
                has_block = cursor.next()
                if has_block:
                    self._ahead.read(cursor)  # Prefetch the next block while the caller works on this one.
                yield key, value

    def block_at(self, position: int) -> Block | None:
        """Return the block that holds the row at `position`, or None past the end.

        The block stays valid after the call.
        """
        cached = self.recent.kept
        if cached.start <= position < self.recent.end:
            return decode_held(cached.holding, position)
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if not _seek(cursor, position):
                return None
            block = self._decode(memoryview(bytes(self._data(cursor))))
        return block if position < block.header.end_position else None

    def check_at(self, positions: npt.NDArray[np.uint64]) -> None:
        """Verify the hashes of the saved blocks that hold the rows at `positions`. Raises `JournalDamaged`."""
        saved = positions[positions < np.uint64(self.recent.kept.start)]
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            for position in saved.tolist():
                _seek(cursor, position)
                self._check(memoryview(cursor.value()))

    def block_of(self, log_index: int) -> Block | None:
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
            return self._scan_for(cursor, low, log_index)

    def _scan_for(self, cursor: lmdb.Cursor, first_position: int, log_index: int) -> Block | None:
        found = cursor.set_range(KEY.pack(first_position, log_index))
        if not found or KEY.unpack(cursor.key()) != (first_position, log_index):
            return None
        return self._decode(memoryview(bytes(cursor.value())))

    def position_behind(self, time_ns: int) -> int:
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
                header = self._header(self._lying(cursor)[0])
                if header.timestamp_ns <= time_ns:
                    low = max(middle, header.first_position)
                else:
                    high = header.first_position - 1
            _seek(cursor, low)
            data = self._data(cursor)
            header = self._header(data)
            return header.first_position + int((rows_of(data, header)[:, 13] <= np.uint64(time_ns)).sum())

    def last_header(self) -> BlockHeader | None:
        """Return the header of the last saved block, or None if the journal is empty."""
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            return self._header(cursor.value()) if cursor.last() else None

    def read(self, positions: npt.NDArray[np.uint64], into: StoredRows, where: npt.NDArray[np.int64]) -> None:
        """Copy the rows at `positions`, shape (m,), into `into` at the indexes `targets`, shape (m,).

        Rows that are not saved yet are also found. Raises `EngineStopped(DATA_DAMAGED)` if no block holds a position.
        """
        ascending, sorted_targets = positions, where
        if (positions[1:] < positions[:-1]).any():
            order = np.argsort(positions, kind="stable")
            ascending, sorted_targets = positions[order], where[order]
        locate_block = self._holding_few if len(ascending) <= FEW_ROWS else self._holding
        self._visit(
            ascending,
            lambda locator, part: read_rows(locator, ascending[part], sorted_targets[part], into),
            locate_block,
        )

    def fill_steps(self, positions: npt.NDArray[np.uint64], places: npt.NDArray[np.int64], into: StepRows) -> None:
        """Fill `into` at the indexes `targets` with the cross-group details of the rows at the ascending `positions`.

        Both arrays have shape (k,).
        """
        self._visit(positions, lambda locate_block, part: fill_steps(locate_block, positions[part], places[part], into))

    def versions_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the format version of the log record that produced each row at the ascending `positions`,
        shape (m,).
        """
        versions = np.empty(len(positions), np.int64)

        def read(holding: Holding, part: slice) -> None:
            for data, block_slice in by_block(holding, positions[part]):
                versions[part][block_slice] = version_of(data[HEADER_BYTES:])

        self._visit(positions, read)
        return versions

    def booked_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the rows at `positions`, shape (m,), with each timestamp replaced by the row's booking time.

        The two differ for rows that another group decided (`engine.storage.journal.step_rows.read_booking_times`).
        """
        rows = self.rows_at(positions)
        decided_elsewhere = np.flatnonzero(np.isin(steps_of_rows(rows), TELLING))
        if len(decided_elsewhere):
            decided_elsewhere = decided_elsewhere[np.argsort(positions[decided_elsewhere], kind="stable")]
            times, ascending = rows[:, 13].copy(), positions[decided_elsewhere]
            self._visit(
                ascending,
                lambda locate_block, part: fill_booked(locate_block, ascending[part], decided_elsewhere[part], times),
            )
            rows[:, 13] = times
        return rows

    def _visit(
        self,
        ascending: npt.NDArray[np.uint64],
        visit: Callable[[Holding, slice], None],
        holding: "Callable[[lmdb.Cursor, int, npt.NDArray[np.uint64]], tuple[Place, memoryview]] | None" = None,
    ) -> None:
        """Call `visit` for the positions that are only in LMDB, and then for the positions in the cache of recent
        blocks.

        `locate_block` overrides how blocks are located in LMDB.
        """
        holding = holding or self._holding
        cached = self.recent.kept
        uncached_count, count = int(np.searchsorted(ascending, np.uint64(cached.start))), len(ascending)
        if uncached_count:
            with self._environment.begin(db=self._database, buffers=True) as transaction:
                cursor = transaction.cursor()
                visit(lambda position: holding(cursor, position, ascending[:uncached_count]), slice(0, uncached_count))
        if uncached_count < count:
            self._require_held(int(ascending[-1]), self.recent.end)
            visit(cached.holding, slice(uncached_count, count))

    def rows_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the rows at `positions`, shape (m,), as an array of shape (m, 16) in the same order."""
        return self.stored_at(positions).rows

    def requested_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the amounts, shape (m, 2), that the rows at `positions`, shape (m,), requested."""
        return self.stored_at(positions).requested

    def stored_at(self, positions: npt.NDArray[np.uint64]) -> StoredRows:
        """Return the rows at `positions`, shape (m,), with their requested amounts and end-of-chain flags, in the same
        order.
        """
        into = empty_rows(len(positions))
        self.read(positions, into, np.arange(len(positions)))
        return into

    def _holding(
        self, cursor: lmdb.Cursor, position: int, ascending: npt.NDArray[np.uint64]
    ) -> tuple[Place, memoryview]:
        if not _seek(cursor, position):
            self._require_held(position, 0)
        data = self._data(cursor)
        layout = place_of(data)
        self._require_held(position, layout.end_position)
        self._require_whole(bytes(cursor.key()), data, layout, ascending, len(data))
        return layout, data

    def _holding_few(
        self, cursor: lmdb.Cursor, position: int, ascending: npt.NDArray[np.uint64]
    ) -> tuple[Place, memoryview]:
        """Locate and verify the block that holds `position`, fetching only the pages of the wanted rows and their
        successors.
        """
        if not _seek(cursor, position):
            self._require_held(position, 0)
        data, address = self._lying(cursor)
        layout = place_of(data)
        self._require_held(position, layout.end_position)
        used_bytes = len(data) if layout.requested else layout.requested_at
        if len(data) > COPIED_BYTES_MAX:
            for wanted_position in ascending.tolist():
                if position <= wanted_position < layout.end_position:
                    row = wanted_position - layout.first_position
                    fetch(address + layout.rows_at + row * RECORD_BYTES, min(2, layout.rows - row) * RECORD_BYTES)
            if used_bytes > layout.requested_at:
                fetch(address + layout.requested_at, used_bytes - layout.requested_at)
        self._require_whole(bytes(cursor.key()), data, layout, ascending, used_bytes)
        return layout, data

    def _data(self, cursor: lmdb.Cursor) -> memoryview:
        """Return the encoded block under the cursor.

        The LMDB binding touches every page of a value that it returns, which takes longer than reading a row. A large
        block never moves (`engine.storage.jit`) and is never deleted, so it is fetched once and its view is cached.
        """
        key = bytes(cursor.key())
        data = self._known.get(key)
        if data is None:
            self._ahead.read(cursor)
            data = memoryview(cursor.value())
            if len(data) > COPIED_BYTES_MAX:
                if len(self._known) >= KNOWN_BLOCKS_MAX:
                    self._known.clear()
                self._known[key] = data
        return data

    def _lying(self, cursor: lmdb.Cursor) -> tuple[memoryview, int]:
        """Return the encoded block under the cursor and its address, reading only the block's first page."""
        key = bytes(cursor.key())
        located = self._untouched.get(key)
        if located is None:
            data = self._ahead.value(cursor)
            located = data, np.frombuffer(data, np.uint8).ctypes.data
            if len(data) > COPIED_BYTES_MAX:
                if len(self._untouched) >= KNOWN_BLOCKS_MAX:
                    self._untouched.clear()
                self._untouched[key] = located
        return located

    def _require_whole(
        self, key: bytes, data: memoryview, place: Place, ascending: npt.NDArray[np.uint64], end: int
    ) -> None:
        """Verify the parts of a block that a read of the rows at `ascending` uses. Raises `JournalDamaged`.

        Those parts are the header, each row and its successor, and the sections after the rows up to byte `end`. One
        flipped bit could otherwise change an amount or a payment's id.
        """
        if len(data) <= COPIED_BYTES_MAX:
            self._check(data)
            return
        first, last = ascending.searchsorted(np.array([place.first_position, place.end_position], np.uint64))
        rows = (ascending[first:last] - np.uint64(place.first_position)).astype(np.int64)
        pages = pages_with(place.rows_at + rows * RECORD_BYTES, 2 * RECORD_BYTES, place.requested_at)
        other_pages = chain(pages_between(0, place.rows_at), pages_between(place.requested_at, end))
        if self._page_sums.are_altered(key, data, chain(pages, other_pages)):
            self._check(data)
            self._page_sums.forget(key)

    def _check(self, data: memoryview) -> None:
        header = self._header(data)
        try:
            check_block(data, header.previous_hash)
        except BlockDamaged as error:
            message = f"the journal block at position {header.first_position} is damaged ({error})"
            raise self._damaged(message) from error

    def _require_held(self, position: int, end: int) -> None:
        require(
            position < end,
            ExitCode.DATA_DAMAGED,
            f"{self._folder} has no journal block for position {position}: replace this replica or restore its folder",
        )

    def _header(self, data: memoryview) -> BlockHeader:
        try:
            return decode_header(data)
        except BlockDamaged as error:
            raise self._damaged(error) from error

    def _decode(self, data: memoryview) -> Block:
        self._check(data)
        try:
            return decode_block(data)
        except BlockDamaged as error:
            raise self._damaged(error) from error

    def _damaged(self, error: BlockDamaged | str) -> JournalDamaged:
        return JournalDamaged(f"{self._folder}: {error}; replace this replica or restore its folder")


def _seek(cursor: lmdb.Cursor, position: int) -> bool:
    """Move the cursor to the last block that starts at or before `position`. Return False if the journal is empty."""
    if cursor.set_range(KEY.pack(position + 1, 0)):
        return bool(cursor.prev())
    return bool(cursor.last())


# The head marks the end of the journal. It is written in the same transaction as the blocks.

HEAD_KEY: Final = b"head"
BEGUN_KEY: Final = b"begun as"
_LAYOUT: Final = struct.Struct("<QQQ32s")


class Head(NamedTuple):
    """The end of the journal: the last applied log record, the next row position and the state hash."""

    log_index: int = 0
    term: int = 0
    next_position: int = 0
    """The journal position that the next row will get."""
    hash: bytes = GENESIS_HASH
    """The state hash, which is the hash of the last block."""


def read_head(transaction: lmdb.Transaction, state: "_Database") -> Head:
    """Return the saved journal head, or the head of an empty journal for a new store."""
    value = transaction.get(HEAD_KEY, db=state)
    return Head() if value is None else Head._make(_LAYOUT.unpack(value))


def write_head(transaction: lmdb.Transaction, state: "_Database", head: Head) -> None:
    """Write the journal head in the caller's transaction."""
    transaction.put(HEAD_KEY, _LAYOUT.pack(*head), db=state)


class Begun(NamedTuple):
    """Records which groups' journals a resharded group's journal starts with (`engine.core.reshard_history`)."""

    path: tuple[int, ...]
    """The groups whose journals make up this journal, oldest first, ending with this group."""
    copies: bool
    """True if the replicas copied the source journal while running their own Raft log.

    False if the store was built from an archive, in which case the log continues after the archive's last index.
    """


def read_begun(transaction: lmdb.Transaction, state: "_Database") -> Begun | None:
    """Return the origin of a resharded group's store, or None if the store holds only the group's own journal."""
    value = transaction.get(BEGUN_KEY, db=state)
    return None if value is None else Begun(tuple(np.frombuffer(value, "<u2", offset=1).tolist()), bool(value[0]))


def write_begun(transaction: lmdb.Transaction, state: "_Database", begun: Begun) -> None:
    """Record the store's origin. The journal must still be empty."""
    transaction.put(BEGUN_KEY, bytes([begun.copies]) + np.array(begun.path, "<u2").tobytes(), db=state)
