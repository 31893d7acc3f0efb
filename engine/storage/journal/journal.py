"""The journal in LMDB: blocks in log order, the truth from which all else in the store derives.

A block's key is its first position and its log index, u64 big-endian each. Both only grow, so keys append, blocks
without rows (ticks, batches that were known) have keys of their own, and one ordering serves searches by either.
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


# Checksums of the journal's large blocks, page by page: who needs a row or two of a mebibyte reads no more than their
# pages, and yet nothing that the disk has altered.
#
# They are made as blocks are appended, in the same transaction, and lie in a database of their own: of each block the
# xxh3-64 of the bytes on each page of LMDB's. Blocks that earlier versions wrote have none: what is altered there is
# found by whoever reads them whole.

SUMS_DATABASE: Final = b"page-sums"
PAGE_BYTES: Final = 4096
HEAD_BYTES: Final = 16
"""Of LMDB's, before a value on its first page."""
SUM_BYTES: Final = 8
KNOWN_MAX: Final = 1 << 14
"""Blocks whose checksums are in memory, some 40 MB."""


class PageSums:
    """Of one journal. Any thread may read."""

    def __init__(self, environment: lmdb.Environment) -> None:
        """Open them; where nothing may be written, there may be none."""
        self._environment = environment
        self._database = database_if_any(environment, SUMS_DATABASE)
        self._known: dict[bytes, tuple[bytes, bytearray]] = {}
        """By the block's key: its checksums, and which pages were found whole."""

    def append(self, transaction: lmdb.Transaction, key: bytes, data: memoryview) -> None:
        """Note those of a block that is appended in the caller's transaction."""
        later = [data[at : at + PAGE_BYTES] for at in range(PAGE_BYTES - HEAD_BYTES, len(data), PAGE_BYTES)]
        sums = _sum_of(data, 0) + b"".join(map(xxhash.xxh3_64_digest, later))
        transaction.put(key, sums, db=self._database, append=True)

    def check_again(self) -> None:
        """Trust no page any longer."""
        self._known.clear()

    def are_altered(self, key: bytes, data: memoryview, pages: Iterable[int]) -> bool:
        """Whether some of a block's pages are not as they were written, as far as there are checksums."""
        if (known := self._known.get(key)) is None:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            sums = self._read(key)
            known = self._known[key] = sums, bytearray(len(sums) // SUM_BYTES)
        sums, are_whole = known
        for page in pages:
            if page < len(are_whole) and not are_whole[page]:
                if _sum_of(data, page) != sums[SUM_BYTES * page : SUM_BYTES * (page + 1)]:
                    return True
                are_whole[page] = True
        return False

    def forget(self, key: bytes) -> None:
        """Go without the checksums of a block that is whole: they are what the disk has altered."""
        self._known[key] = b"", bytearray()

    def _read(self, key: bytes) -> bytes:
        if self._database is None:
            return b""
        with self._environment.begin(db=self._database) as transaction:
            return transaction.get(key) or b""


def page_at(offset: int) -> int:
    """Return on which page of a block a byte lies."""
    return (HEAD_BYTES + offset) // PAGE_BYTES


def pages_between(first: int, end: int) -> range:
    """Return the pages of a stretch of bytes, up to before an end."""
    return range(page_at(first), page_at(end - 1) + 1) if first < end else range(0)


def pages_with(offsets: npt.NDArray[np.int64], size: int, end: int) -> list[int]:
    """Return the pages of pieces of `size` bytes, less than a page, at offsets, shape (n,), that end before `end`."""
    last = np.minimum(offsets + (size - 1), end - 1)
    pages: list[int] = np.unique((np.concatenate((offsets, last)) + HEAD_BYTES) // PAGE_BYTES).tolist()
    return pages


def _sum_of(data: memoryview, page: int) -> bytes:
    begin = page * PAGE_BYTES - HEAD_BYTES
    return xxhash.xxh3_64_digest(data[max(0, begin) : begin + PAGE_BYTES])


DATABASE: Final = b"journal"
BLOCKS_AT_ONCE: Final = 1024
"""Read in one transaction, which holds old pages while it lasts."""
KEY: Final = struct.Struct(">QQ")
KNOWN_BLOCKS_MAX: Final = 1 << 16
"""Places of large blocks that are remembered, some 20 MB."""
FEW_ROWS: Final = 8
"""So many are looked up each by itself: of a block, which may have a mebibyte, only their pages are read. Of more rows
others may well be beside them."""

RawBlocks: TypeAlias = Generator[tuple[tuple[int, int], memoryview], None, None]
"""((first position, log index), bytes) of one block after another."""


class Journal:
    """Blocks by position and by log index. Reads open transactions of their own, so any thread may read."""

    def __init__(self, environment: lmdb.Environment, folder: Path) -> None:
        self._environment = environment
        self._folder = folder
        self._database = environment.open_db(DATABASE, create=not environment.flags()["readonly"])
        self._ahead = ValuesAhead(environment)
        self._known: dict[bytes, memoryview] = {}
        self._untouched: dict[bytes, tuple[memoryview, int]] = {}
        """The same for who needs little of a block, each with its address."""
        self._page_sums = PageSums(environment)
        self.recent = RecentBlocks(1 << 63, 1 << 63)
        """The newest blocks; none, until an owner that appends puts some there."""

    def check_again(self) -> None:
        """Check each block once more before any of it is used: the disk may have altered it since. Any thread."""
        self._page_sums.check_again()

    def append(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock]) -> None:
        """Append blocks in order within the caller's transaction."""
        for block in blocks:
            key = KEY.pack(block.first_position, block.log_index)
            transaction.put(key, block.data, db=self._database, append=True)
            if len(data := memoryview(block.data)) > COPIED_BYTES_MAX:
                self._page_sums.append(transaction, key, data)

    def blocks_from(self, position: int) -> Generator[Block, None, None]:
        """Yield, from one moment's view, the block that holds `position` and all behind it.

        A block's arrays are valid until the next one is asked for. Close the iterator if it is not read to its end.
        """
        for _, data in self.raw_blocks(lambda cursor: _seek(cursor, position)):
            yield self._decode(data)

    def sound_from(self, position: int) -> Generator[Block, None, None]:
        """Like `blocks_from`, each block checked: whole, and behind the one before."""
        before = b""
        for (at, log_index), data in self.raw_blocks(lambda cursor: _seek(cursor, position)):
            try:
                before = check_block(data, before or decode_header(data).previous_hash).hash
                block = decode_block(data)
            except BlockDamaged as error:
                words = f"the journal block at position {at} (log index {log_index}) is damaged ({error})"
                raise self._damaged(words) from error
            yield block

    def blocks_after(self, position: int, log_index: int) -> Generator[Block, None, None]:
        """Like `blocks_from`, from the first saved block behind `log_index`, at which the head was at `position`."""
        recent = self.recent.saved_after(log_index)
        if recent is not None:
            yield from (decode_block(block.data) for block in recent)
            return
        for _, data in self.raw_after(position, log_index):
            yield self._decode(data)

    def blocks_within(self, position: int, end: int) -> Generator[Block, None, None]:
        """Like `blocks_from`, up to position `end`, but from many moments' views: none keeps old pages for long."""
        blocks = self.blocks_from(position)
        while True:
            last = None
            with closing(blocks):
                for block in islice(blocks, BLOCKS_AT_ONCE):
                    last = block.header
                    if last.first_position >= end:
                        return
                    yield block
            if last is None:
                return
            blocks = self.blocks_after(last.end_position, last.log_index)

    def applied_from(self, position: int) -> Generator[Block, None, None]:
        """Like `blocks_from`, and go on with what is applied and not saved yet: a majority has it in its logs."""
        end = log_index = 0
        for block in self.blocks_from(position):
            end, log_index = block.header.end_position, block.header.log_index
            yield block
        yield from self.applied_after(end, log_index)

    def applied_behind(self, time_ns: int) -> int:
        """Return the position behind the last row that was booked at or before `time_ns`, saved or not."""
        position = self.position_behind(time_ns)
        for block in self.applied_from(position):
            booked = int((block.rows[:, 13] <= np.uint64(time_ns)).sum())
            position = block.header.first_position + booked
            if booked < len(block.rows):
                break
        return position

    def applied_after(self, position: int, log_index: int) -> Generator[Block, None, None]:
        """The same from the first block behind `log_index`, at which the head was at `position`."""
        while (unsaved := self.recent.after(log_index)) is None:  # again, if memory has let go of more by then
            before = log_index
            for block in self.blocks_after(position, log_index):
                position, log_index = block.header.end_position, block.header.log_index
                yield block
            if log_index == before:
                return  # nobody appends to this journal
        yield from (decode_block(block.data) for block in unsaved)

    def raw_after(self, position: int, log_index: int) -> RawBlocks:
        """As `raw_blocks`, from the first saved block behind `log_index`, at which the head was at `position`."""
        first = KEY.pack(position, log_index + 1)
        return self.raw_blocks(lambda cursor: bool(cursor.set_range(first)))

    def raw_blocks(self, stand: Callable[[lmdb.Cursor], bool]) -> RawBlocks:
        """Yield ((first position, log index), bytes), unchecked, from where `stand` puts the cursor."""
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            found = stand(cursor)
            if found:
                self._ahead.read(cursor)
            while found:
                key, value = KEY.unpack(cursor.key()), memoryview(cursor.value())
                found = cursor.next()
                if found:
                    self._ahead.read(cursor)  # while the caller works on this one
                yield key, value

    def block_at(self, position: int) -> Block | None:
        """Return the block that holds the row at `position`, a copy; None past the end."""
        kept = self.recent.kept
        if kept.start <= position < self.recent.end:
            return decode_held(kept.holding, position)
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            if not _seek(cursor, position):
                return None
            block = self._decode(memoryview(bytes(self._data(cursor))))
        return block if position < block.header.end_position else None

    def check_at(self, positions: npt.NDArray[np.uint64]) -> None:
        """Check the saved blocks with the rows at these positions. Raises DATA_DAMAGED."""
        saved = positions[positions < np.uint64(self.recent.kept.start)]
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            for position in saved.tolist():
                _seek(cursor, position)
                self._check(memoryview(cursor.value()))

    def block_of(self, log_index: int) -> Block | None:
        """Return the block of the log record `log_index`, a copy; None if it left none here.

        Bisects the keys by position: log indices rise with them.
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
        """Return the position behind the last row whose timestamp is at or before `time_ns`; timestamps rise with
        positions."""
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
        """Return the header of the last block, or None if there is none."""
        with self._environment.begin(db=self._database, buffers=True) as transaction:
            cursor = transaction.cursor()
            return self._header(cursor.value()) if cursor.last() else None

    def read(self, positions: npt.NDArray[np.uint64], into: StoredRows, where: npt.NDArray[np.int64]) -> None:
        """Copy the rows at `positions`, shape (m,), to places `where`, shape (m,), of `into`.

        Rows that are not saved yet are found as well. Raises DATA_DAMAGED for a position that no block holds.
        """
        ascending, places = positions, where
        if (positions[1:] < positions[:-1]).any():
            order = np.argsort(positions, kind="stable")
            ascending, places = positions[order], where[order]
        holding = self._holding_few if len(ascending) <= FEW_ROWS else self._holding
        self._visit(ascending, lambda held, part: read_rows(held, ascending[part], places[part], into), holding)

    def fill_steps(self, positions: npt.NDArray[np.uint64], places: npt.NDArray[np.int64], into: StepRows) -> None:
        """Fill `places`, shape (k,), with what is to be said of the rows of steps at `positions`, shape (k,),
        ascending."""
        self._visit(positions, lambda holding, part: fill_steps(holding, positions[part], places[part], into))

    def versions_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return, shape (m,), the format versions of the log records that left the rows at `positions`, ascending."""
        found = np.empty(len(positions), np.int64)

        def read(holding: Holding, part: slice) -> None:
            for data, own in by_block(holding, positions[part]):
                found[part][own] = version_of(data[HEADER_BYTES:])

        self._visit(positions, read)
        return found

    def booked_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the rows at `positions`, shape (m,), in the order asked, each with the time at which it is booked as
        its timestamp (`engine.storage.journal.step_rows.booked_times`)."""
        rows = self.rows_at(positions)
        which = np.flatnonzero(np.isin(steps_of_rows(rows), TELLING))
        if len(which):
            which = which[np.argsort(positions[which], kind="stable")]
            times, ascending = rows[:, 13].copy(), positions[which]
            self._visit(ascending, lambda holding, part: fill_booked(holding, ascending[part], which[part], times))
            rows[:, 13] = times
        return rows

    def _visit(
        self,
        ascending: npt.NDArray[np.uint64],
        visit: Callable[[Holding, slice], None],
        holding: "Callable[[lmdb.Cursor, int, npt.NDArray[np.uint64]], tuple[Place, memoryview]] | None" = None,
    ) -> None:
        """Let the positions that are only in LMDB be visited, then those in memory. holding: how to find the former."""
        holding = holding or self._holding
        kept = self.recent.kept
        older, count = int(np.searchsorted(ascending, np.uint64(kept.start))), len(ascending)
        if older:
            with self._environment.begin(db=self._database, buffers=True) as transaction:
                cursor = transaction.cursor()
                visit(lambda position: holding(cursor, position, ascending[:older]), slice(0, older))
        if older < count:
            self._require_held(int(ascending[-1]), self.recent.end)
            visit(kept.holding, slice(older, count))

    def rows_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the rows at `positions`, shape (m,), as words of shape (m, 16), in the order asked."""
        return self.stored_at(positions).rows

    def requested_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the amounts asked for at `positions`, shape (m,), as words of shape (m, 2)."""
        return self.stored_at(positions).requested

    def stored_at(self, positions: npt.NDArray[np.uint64]) -> StoredRows:
        """Return everything stored at `positions`, shape (m,), in the order asked."""
        into = empty_rows(len(positions))
        self.read(positions, into, np.arange(len(positions)))
        return into

    def _holding(
        self, cursor: lmdb.Cursor, position: int, ascending: npt.NDArray[np.uint64]
    ) -> tuple[Place, memoryview]:
        if not _seek(cursor, position):
            self._require_held(position, 0)
        data = self._data(cursor)
        place = place_of(data)
        self._require_held(position, place.end_position)
        self._require_whole(bytes(cursor.key()), data, place, ascending, len(data))
        return place, data

    def _holding_few(
        self, cursor: lmdb.Cursor, position: int, ascending: npt.NDArray[np.uint64]
    ) -> tuple[Place, memoryview]:
        """As `_holding`, with no more of the block in memory than the rows at `ascending`, each with the next one."""
        if not _seek(cursor, position):
            self._require_held(position, 0)
        data, address = self._lying(cursor)
        place = place_of(data)
        self._require_held(position, place.end_position)
        used = len(data) if place.requested else place.requested_at
        if len(data) > COPIED_BYTES_MAX:
            for one in ascending.tolist():
                if position <= one < place.end_position:
                    row = one - place.first_position
                    fetch(address + place.rows_at + row * RECORD_BYTES, min(2, place.rows - row) * RECORD_BYTES)
            if used > place.requested_at:
                fetch(address + place.requested_at, used - place.requested_at)
        self._require_whole(bytes(cursor.key()), data, place, ascending, used)
        return place, data

    def _data(self, cursor: lmdb.Cursor) -> memoryview:
        """Return the block that the cursor stands on.

        LMDB's binding touches every page of what it hands over, which takes longer than to read a row. A large block
        stays where it is (`engine.storage.jit`), as none is ever deleted: so it is asked for once.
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
        """Return the same, and its address, for who needs little of it: no more than its first page was read."""
        key = bytes(cursor.key())
        found = self._untouched.get(key)
        if found is None:
            data = self._ahead.value(cursor)
            found = data, np.frombuffer(data, np.uint8).ctypes.data
            if len(data) > COPIED_BYTES_MAX:
                if len(self._untouched) >= KNOWN_BLOCKS_MAX:
                    self._untouched.clear()
                self._untouched[key] = found
        return found

    def _require_whole(
        self, key: bytes, data: memoryview, place: Place, ascending: npt.NDArray[np.uint64], end: int
    ) -> None:
        """Raise DATA_DAMAGED where the disk has altered what is read of a block, up to its byte `end`, for the rows at
        `ascending`, each with the next one: a bit makes another amount, or another payment's id."""
        if len(data) <= COPIED_BYTES_MAX:
            self._check(data)
            return
        first, last = ascending.searchsorted(np.array([place.first_position, place.end_position], np.uint64))
        rows = (ascending[first:last] - np.uint64(place.first_position)).astype(np.int64)
        pages = pages_with(place.rows_at + rows * RECORD_BYTES, 2 * RECORD_BYTES, place.requested_at)
        others = chain(pages_between(0, place.rows_at), pages_between(place.requested_at, end))
        if self._page_sums.are_altered(key, data, chain(pages, others)):
            self._check(data)
            self._page_sums.forget(key)

    def _check(self, data: memoryview) -> None:
        header = self._header(data)
        try:
            check_block(data, header.previous_hash)
        except BlockDamaged as error:
            words = f"the journal block at position {header.first_position} is damaged ({error})"
            raise self._damaged(words) from error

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
    """Stand on the last block that begins at or before `position`; False in an empty journal."""
    if cursor.set_range(KEY.pack(position + 1, 0)):
        return bool(cursor.prev())
    return bool(cursor.last())


# Where the store stands: the end of the journal, written in the same transaction as its blocks.

HEAD_KEY: Final = b"head"
BEGUN_KEY: Final = b"begun as"
_LAYOUT: Final = struct.Struct("<QQQ32s")


class Head(NamedTuple):
    """The last applied log record, and what follows from it."""

    log_index: int = 0
    term: int = 0
    next_position: int = 0
    """The journal position of the next row."""
    hash: bytes = GENESIS_HASH
    """The running hash: of the last block."""


def read_head(transaction: lmdb.Transaction, state: "_Database") -> Head:
    """Return the head as last saved; that of an empty journal for a new store."""
    found = transaction.get(HEAD_KEY, db=state)
    return Head() if found is None else Head._make(_LAYOUT.unpack(found))


def write_head(transaction: lmdb.Transaction, state: "_Database", head: Head) -> None:
    """Write the head."""
    transaction.put(HEAD_KEY, _LAYOUT.pack(*head), db=state)


class Begun(NamedTuple):
    """How a new group's store began (`engine.core.reshard_history`)."""

    path: tuple[int, ...]
    """With whose journals, in order, and the group itself at the end."""
    copies: bool
    """Whether its replicas copied that beside a log of their own; else it was made of an archive, and the log goes on
    behind it."""


def read_begun(transaction: lmdb.Transaction, state: "_Database") -> Begun | None:
    """Return how the store began; None: with the group's own journal."""
    found = transaction.get(BEGUN_KEY, db=state)
    return None if found is None else Begun(tuple(np.frombuffer(found, "<u2", offset=1).tolist()), bool(found[0]))


def write_begun(transaction: lmdb.Transaction, state: "_Database", begun: Begun) -> None:
    """Note how this store begins, before anything is in it."""
    transaction.put(BEGUN_KEY, bytes([begun.copies]) + np.array(begun.path, "<u2").tobytes(), db=state)
