"""Stores journal blocks in LMDB and reads them by position, log index or time.

A block's key is its first position followed by its log index, each a big-endian u64. Both values only grow, so every
write is at the end and one ordering serves searches by either value. A block without rows, such as a clock tick or a
batch of retries, still has a unique key. A pack of small blocks has the key of its first block.
"""

import struct
from bisect import bisect_left
from collections.abc import Generator, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import lmdb
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import TIMESTAMP, Words
from engine.storage.cold.catalog import ColdCatalog
from engine.storage.cold.cold_blocks import ColdBlocks
from engine.storage.cold.cold_storage import ColdStorage
from engine.storage.cold.records import Boundary
from engine.storage.environment import delete_keys_before
from engine.storage.journal.block import (
    GENESIS_HASH,
    Block,
    BlockDamaged,
    BlockHeader,
    decode_block,
)
from engine.storage.journal.block_span import SPAN_BYTES, BlockSpan, join_blocks, verify_span
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.packs import is_pack
from engine.storage.journal.row_reader import BOOKED_NS, RECORD_VERSION, RowBuffers, RowReader, allocate_row_buffers
from engine.storage.journal.rows import (
    PackedBlock,
    RecentBlocks,
    StoredRows,
    decode_block_at,
)
from engine.storage.journal.saved_blocks import KEY, SavedBlocks, seek_key, seek_position
from engine.storage.journal.step_rows import (
    StepRows,
    describe_steps,
)

if TYPE_CHECKING:
    from lmdb import _Database


DATABASE: Final = b"journal"
TIME_SEARCH_SPAN_BYTES: Final = 16 << 10
"""Size of the spans that a search by time reads. They are small, because the first row often ends the search."""

RawBlocks: TypeAlias = Generator[tuple[tuple[int, int], memoryview]]
"""A generator of encoded blocks, as ((first position, log index), bytes)."""
RawValues: TypeAlias = Generator[tuple[tuple[int, int], memoryview | BlockSpan]]
Spans: TypeAlias = Generator[BlockSpan]


class Journal:
    """Appends journal blocks and reads them by position or log index.

    Any thread may read, because each read opens its own transaction. A read of a block before `hot_start` may
    raise the exceptions of `ColdBlocks`.
    """

    def __init__(self, environment: lmdb.Environment, folder: Path, cold_storage: ColdStorage | None = None) -> None:
        self._environment, self.cold_catalog = environment, ColdCatalog(environment, folder)
        self._cold = ColdBlocks(self.cold_catalog, cold_storage)
        self._database = environment.open_db(DATABASE, create=not environment.flags()["readonly"])
        self._saved = SavedBlocks(environment, self._database, folder, self._cold)
        self.pack_writer = self._saved.pack_writer
        self.cold_storage, self.may_drop_blocks = cold_storage, cold_storage is not None
        self.recent = RecentBlocks(1 << 63, 1 << 63)
        """The in-memory cache of the newest blocks. It stays empty unless a state machine appends to this journal."""

    @property
    def hot_start(self) -> Boundary:
        """The boundary before which blocks have left this replica. A reader must begin its transaction first."""
        return self.cold_catalog.hot_start

    def find_first_needed_key(self, hot_start: Boundary) -> bytes:
        """Return the key of the oldest block that must stay in LMDB if the blocks after `hot_start` do."""
        return self._saved.find_first_source_key(KEY.pack(hot_start.position, hot_start.log_index + 1))

    def delete_before(self, transaction: lmdb.Transaction, key: bytes) -> None:
        """Delete the blocks before `key`, which must be in cold storage, within the caller's transaction."""
        cursor = transaction.cursor(self._database)
        is_in_pack = key and seek_key(cursor, KEY.unpack(key)) and is_pack(cursor.value())
        delete_keys_before(cursor, bytes(cursor.key()) if is_in_pack else key)  # That pack may hold hot blocks too.
        self._saved.page_checksums.delete_before(transaction, key)

    def reset_verified_pages(self) -> None:
        """Make later reads verify each page again, because the disk may have damaged it since.

        Any thread may call this.
        """
        self._saved.reset_verified_pages()

    def append(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock], *, uses_packs: bool = False) -> None:
        """Append blocks in order, within the caller's transaction.

        A block with `settled_ranges` is stored in compact form (`engine.storage.journal.compact_block`). With
        `uses_packs`, small blocks are stored in packs (`engine.storage.journal.pack_writer`).
        """
        self._saved.append(transaction, blocks, self.recent.cached, uses_packs)

    def spans_after(
        self,
        position: int,
        log_index: int,
        *,
        applied: bool = False,
        previous_hash: bytes | None = None,
        bytes_max: int = SPAN_BYTES,
        needs_hashes: bool = True,
    ) -> Spans:
        """Yield the verified saved blocks after `log_index`, and with `applied` the unsaved blocks too.

        `position` is the end of the journal as of that log index, and `previous_hash` is its hash if that is known. A
        span is valid only until the next is requested. Close the generator if you stop early. Raises `JournalDamaged`
        after yielding all blocks before the damage.

        Without `needs_hashes`, packs are verified only by their checksums, which is several times as fast. The hashes
        in the headers may then be zeros, except for the hash of a span's last block.
        """
        log_index = max(log_index, 0)
        list_cached = self.recent.blocks_after if applied else self.recent.saved_blocks_after
        while (cached_blocks := list_cached(log_index)) is None:
            start_index = log_index
            with closing(self.read_stored_span(position, log_index, previous_hash, bytes_max, needs_hashes)) as spans:
                for span in spans:
                    header = span.last_header
                    position, log_index, previous_hash = header.end_position, header.log_index, header.hash
                    yield span
            if log_index == start_index:
                return
        yield from join_blocks((block.data for block in cached_blocks), bytes_max)

    def spans_from(
        self,
        position: int,
        end: int | None = None,
        *,
        applied: bool = False,
        bytes_max: int = SPAN_BYTES,
        needs_hashes: bool = True,
    ) -> Spans:
        """Like `spans_after`, yield the blocks that hold `position` or start at or after it, and start before `end`.

        A scan from a hot position omits any cold blocks without rows, because it must not need cold storage.
        """
        boundary = self._find_boundary(position)
        spans = self.spans_after(*boundary, applied=applied, bytes_max=bytes_max, needs_hashes=needs_hashes)
        with closing(spans):
            for span in spans:
                starts = span.first_positions
                first = int((starts + np.maximum(span.row_counts, 1)).searchsorted(position, "right"))
                is_last = end is not None and span.end_position >= end
                if wanted := span.slice(first, len(span) if end is None else int(starts.searchsorted(end))):
                    yield wanted
                if is_last:
                    return

    def _find_boundary(self, position: int) -> tuple[int, int]:
        """Return a position and log index shortly before the first block of `spans_from`."""
        cached = self.recent.cached
        if index := bisect_left(cached.first_positions, position):
            return cached.blocks[index - 1].first_position, cached.blocks[index - 1].log_index - 1
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor, hot_start = transaction.cursor(), self.hot_start
            if position < hot_start.position:
                return self.cold_catalog.find_chunk(position, 1).start
            if position == hot_start.position or not seek_position(cursor, position - 1):
                return hot_start
            first_position, log_index = KEY.unpack(cursor.key())
            return max(hot_start, Boundary(first_position, log_index - 1))

    def read_stored_span(
        self, position: int, log_index: int, previous_hash: bytes | None, bytes_max: int, needs_hashes: bool = True
    ) -> Spans:
        """Yield the first span of `spans_after` from disk or cold storage, even if its blocks are cached."""
        key = position, log_index + 1
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            if key > self.hot_start:
                yield from self._saved.read_span(transaction.cursor(), key, previous_hash, bytes_max, needs_hashes)
                return
        span = self._cold.unpack(self.cold_catalog.find_chunk(*key)).span.after(log_index)
        try:
            yield from verify_span(span, previous_hash)
        except BlockDamaged as error:
            raise self._saved.build_damaged_block_error(key, error) from error

    def blocks_after(self, position: int, log_index: int) -> Generator[Block]:
        """Yield the saved blocks after `log_index`. `position` is the end of the journal as of that log index."""
        recent_blocks = self.recent.saved_blocks_after(log_index)
        if recent_blocks is not None:
            yield from (decode_block(block.data) for block in recent_blocks)
            return
        for _, data in self.raw_blocks_after(position, log_index):
            yield self._saved.decode(data)

    def applied_position_after_time(self, time_ns: int) -> int:
        """Return the position after the last applied row, saved or not, whose timestamp is at or before `time_ns`."""
        position = self.position_after_time(time_ns)
        with closing(self.spans_from(position, applied=True, bytes_max=TIME_SEARCH_SPAN_BYTES)) as spans:
            for span in spans:
                position = span.first_position + int((span.rows[:, TIMESTAMP] <= np.uint64(time_ns)).sum())
                if position < span.end_position:
                    break
        return position

    def raw_blocks_after(self, position: int, log_index: int) -> RawBlocks:
        """Yield the encoded, unverified blocks after `log_index`.

        `position` is the end of the journal as of that log index.
        """
        return _split_values(self.raw_values_after(position, log_index))

    def raw_values_after(self, position: int, log_index: int) -> RawValues:
        """Yield the blocks of `raw_blocks_after`, but those of a pack or of a cold chunk as one span."""
        key = position, log_index + 1
        while True:
            with self._environment.begin(db=self._database, buffers=True) as transaction:
                if key > self.hot_start:
                    if self._saved.seek_block(cursor := transaction.cursor(), key):
                        yield from self._read_values(transaction, cursor, key)
                    return
            chunk = self.cold_catalog.find_chunk(*key)
            yield key, self._cold.unpack(chunk).span.from_key(key)
            key = chunk.end.position, chunk.end.log_index + 1

    def _read_values(self, transaction: lmdb.Transaction, cursor: lmdb.Cursor, start: tuple[int, int]) -> RawValues:
        """Yield the expanded values from the cursor on, without a pack's blocks before the key `start`."""
        source_cursor, has_value = transaction.cursor(), True
        self._saved.prefetcher.prefetch(cursor)
        while has_value:
            key, value = KEY.unpack(cursor.key()), memoryview(cursor.value())
            if has_value := cursor.next():
                self._saved.prefetcher.prefetch(cursor)  # Fetch the next value while the caller works on this one.
            if is_pack(value):
                span = self._saved.expand_pack(key, value)
                yield key, span.from_key(start) if key < start else span
            else:
                yield key, self._saved.expand(source_cursor, key, value)

    def block_at(self, position: int) -> Block | None:
        """Return the block that holds the row at `position`, or None past the end.

        The block stays valid after the call.
        """
        cached_blocks = self.recent.cached
        if cached_blocks.start <= position < self.recent.end:
            return decode_block_at(cached_blocks.locate_block, position)
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if position < self.hot_start.position:
                return decode_block_at(self._cold.locate_block, position)
            if not seek_position(cursor, position):
                return None
            span = self._saved.expand_if_pack(cursor)
            block = self._saved.copy_block(cursor) if span is None else span.block(span.index_at(position))
        return block if position < block.header.end_position else None

    def verify_blocks_at(self, positions: npt.NDArray[np.uint64]) -> None:
        """Verify the hashes of the saved blocks that hold the rows at `positions`. Raises `JournalDamaged`."""
        saved_positions = positions[positions < np.uint64(self.recent.cached.start)]
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor, verified_keys = transaction.cursor(), set[bytes]()
            # Cold blocks are verified whenever they are fetched.
            for position in saved_positions[saved_positions >= self.hot_start.position].tolist():
                seek_position(cursor, position)
                if (key := bytes(cursor.key())) not in verified_keys:
                    verified_keys.add(key)
                    self._saved.verify_value(cursor)

    def block_for_log_index(self, log_index: int) -> Block | None:
        """Return a copy of the saved block for log record `log_index`, or None if that record has no block.

        The binary search runs over positions, which works because log indexes increase with positions.
        """
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor, hot_start = transaction.cursor(), self.hot_start
            if log_index <= hot_start.log_index:
                data = self._cold.find_block(log_index)
                return None if data is None else decode_block(data)
            if not cursor.last():
                return None
            low, high = hot_start.position, KEY.unpack(cursor.key())[0]
            while low < high:
                middle = (low + high) // 2
                if not cursor.set_range(KEY.pack(middle + 1, 0)) or (key := KEY.unpack(cursor.key()))[0] <= middle:
                    raise self._saved.build_missing_row_error(middle + 1)  # A damaged key is out of order.
                if key[1] <= log_index:
                    low = key[0]
                else:
                    high = middle
            return self._read_exact_block(cursor, low, log_index)

    def _read_exact_block(self, cursor: lmdb.Cursor, first_position: int, log_index: int) -> Block | None:
        if not self._saved.seek_block(cursor, (first_position, log_index)):
            return None
        if (span := self._saved.expand_if_pack(cursor)) is not None:
            return next(map(span.block, np.flatnonzero(span.log_indexes == log_index).tolist()), None)
        return self._saved.copy_block(cursor) if KEY.unpack(cursor.key())[1] == log_index else None

    def position_after_time(self, time_ns: int) -> int:
        """Return the position after the last saved row whose timestamp is at or before `time_ns`.

        This is a binary search, which works because timestamps increase with positions. Raises `JournalDamaged` if a
        damaged key could have changed the result.
        """
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if not cursor.last():
                return 0
            low, high = self.hot_start.position, self._saved.read_header(cursor).first_position
            if low and (cold_position := self._cold.find_position_after_time(time_ns, low)) is not None:
                return cold_position
            while low < high:
                middle = (low + high + 1) // 2
                header = self._seek_header(cursor, middle)
                if header.timestamp_ns <= time_ns:
                    low = middle
                else:
                    high = header.first_position - 1
            position = self._seek_header(cursor, low).first_position + self._saved.count_rows_until(cursor, time_ns)
            if cursor.next():
                self._saved.read_header(cursor)  # A key that damage has raised would hide its block from the search.
            return position

    def _seek_header(self, cursor: lmdb.Cursor, position: int) -> BlockHeader:
        """Move the cursor to the last value that starts at or before `position`, and return its first header."""
        if not seek_position(cursor, position) or (header := self._saved.read_header(cursor)).first_position > position:
            raise self._saved.build_missing_row_error(position)
        return header

    def count_rows_in_blocks(self, positions: range, blocks_max: int) -> int:
        """Return how many of `positions` lie in the first `blocks_max` blocks of that range, reading only keys.

        A pack counts as one block. The count omits the last saved block, whose end no key shows. It is 0 if the range
        starts in cold history.
        """
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if positions.start < self.hot_start.position or not cursor.set_range(KEY.pack(positions.start + 1, 0)):
                return 0
            for _ in range(blocks_max):
                end: int = KEY.unpack(cursor.key())[0]
                if end >= positions.stop or not cursor.next():
                    break
        return max(0, min(end, positions.stop) - positions.start)  # A damaged key can precede the range.

    def last_header(self) -> BlockHeader | None:
        """Return the header of the last saved block, or None if the journal is empty."""
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if not cursor.last():
                return None
            span = self._saved.expand_if_pack(cursor)
            return self._saved.read_header(cursor) if span is None else span.last_header

    def read(self, positions: npt.NDArray[np.uint64] | Indexes, *, with_details: bool = False) -> RowBuffers:
        """Return the journal rows at `positions`, shape (m,), in the same order, whether they are saved or not.

        Raises `EngineStopped(DATA_DAMAGED)` if no block holds a position.
        """
        output, targets = (
            allocate_row_buffers(len(positions), with_details=with_details),
            positions.argsort(kind="stable"),
        )
        sorted_positions, cached_blocks = positions[targets].astype(np.int64), self.recent.cached
        if uncached_count := bisect_left(sorted_positions.data, cached_blocks.start):
            self._read_uncached(sorted_positions[:uncached_count], targets[:uncached_count], output)
        if uncached_count < len(positions):
            if sorted_positions.item(-1) >= self.recent.end:
                raise self._saved.build_missing_row_error(sorted_positions.item(-1))
            reader = RowReader(sorted_positions[uncached_count:], targets[uncached_count:])
            cached_blocks.add_blocks_to(reader)
            self._copy_trusted_rows(reader, output)
        return output

    def _read_uncached(self, positions: Indexes, targets: Indexes, output: RowBuffers) -> None:
        """Copy the rows at the ascending `positions` from LMDB and from cold storage."""
        if positions.item(0) < 0:
            raise self._saved.build_missing_row_error(positions.item(0))
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cold_count = bisect_left(positions.data, self.hot_start.position)
            if cold_count < len(positions):
                self._saved.read_rows(transaction.cursor(), positions[cold_count:], targets[cold_count:], output)
        if cold_count:
            locate_block = self._cold.open_locator(positions[:cold_count].astype(np.uint64), accepts_excerpts=True)
            start = 0
            while start < cold_count:  # Read block by block, because each block keeps its whole chunk in memory.
                layout, data = locate_block(positions.item(start))
                reader = RowReader(positions[start:cold_count], targets[start:cold_count])
                start += reader.add_block(data, layout.end_position)
                self._copy_trusted_rows(reader, output)

    def _copy_trusted_rows(self, reader: RowReader, output: RowBuffers) -> None:
        """Copy rows from full blocks that this process has encoded, or has verified while fetching them."""
        if (failed_position := reader.copy_rows(output)) is not None:
            raise self._saved.build_missing_row_error(failed_position)

    def read_steps(self, positions: npt.NDArray[np.uint64], group: int) -> StepRows:
        """Return the two-phase commit details of the rows at `positions`, shape (m,). `group` owns the local rows."""
        return describe_steps(self.read(positions, with_details=True), positions, group)

    def versions_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the format version of the log record behind each journal row at `positions`, shape (m,)."""
        return self.read(positions, with_details=True).details[:, RECORD_VERSION].astype(np.int64)

    def rows_with_booking_times(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the journal rows at `positions`, shape (m,), with each timestamp replaced by the row's booking time.

        The two differ if another group coordinated the transfer, which is booked at the time of that group's decision
        (`engine.storage.journal.step_rows.read_booking_times`).
        """
        output = self.read(positions, with_details=True)
        output.rows[:, TIMESTAMP] = output.details[:, BOOKED_NS]
        return output.rows

    def rows_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the rows at `positions`, shape (m,), as an array of shape (m, 16) in the same order."""
        return self.read(positions).rows

    def stored_rows_at(self, positions: npt.NDArray[np.uint64]) -> StoredRows:
        """Return the journal rows at `positions`, shape (m,), in the same order.

        Each comes with its requested amount and with whether it is the last leg of its chain of linked transfers.
        """
        return StoredRows(*self.read(positions)[:3])


def _split_values(values: RawValues) -> RawBlocks:
    with closing(values):
        for key, value in values:
            if isinstance(value, BlockSpan):
                for block in value.packed_blocks():
                    yield (block.first_position, block.log_index), memoryview(block.data)
            else:
                yield key, value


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


def read_head(transaction: lmdb.Transaction, state: _Database) -> JournalHead:
    """Return the saved end of the journal (log index, position and hash), or that of an empty journal for a new
    store.
    """
    value = transaction.get(HEAD_KEY, db=state)
    return JournalHead() if value is None else JournalHead._make(_HEAD_STRUCT.unpack(value))


def write_head(transaction: lmdb.Transaction, state: _Database, head: JournalHead) -> None:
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


def read_origin(transaction: lmdb.Transaction, state: _Database) -> StoreOrigin | None:
    """Return the groups whose journals this store inherited through resharding, or None if it inherited none."""
    value = transaction.get(ORIGIN_KEY, db=state)
    return None if value is None else StoreOrigin(tuple(np.frombuffer(value, "<u2", offset=1).tolist()), bool(value[0]))


def write_origin(transaction: lmdb.Transaction, state: _Database, origin: StoreOrigin) -> None:
    """Record the groups whose journals this store inherits through resharding. Its journal must still be empty."""
    transaction.put(ORIGIN_KEY, bytes([origin.is_live_copy]) + np.array(origin.lineage, "<u2").tobytes(), db=state)
