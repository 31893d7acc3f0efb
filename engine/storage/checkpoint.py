"""Checkpoints: the account table, the open reservations and chains, as they were at one position of the journal.

A checkpoint begins with a copy in memory of what changed since the last one (chunks of 512 KiB, all that is open),
which is the only part that apply waits for, a little at a time. The copies go to LMDB a few at a
time, beside the journal's blocks, under a new generation; the transaction that writes the last of them lets the new
checkpoint count and deletes what it replaces. A start loads it and rolls the journal forward from its position.

A chunk of accounts has their allowances behind them (`engine.core.velocity_limits`), where there are any.
"""

import struct
from typing import Final, NamedTuple

import lmdb
import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.business_days import DayEnds
from engine.core.kernel.arrays import RESERVATION_HIGH
from engine.core.kernel.reservations import OPEN
from engine.core.ledger_state import CHUNK_ROWS, Book, BookScalars, allowances_of
from engine.core.limit_zones import LimitZones
from engine.core.records import RECORD_BYTES, RECORD_WORDS, Words
from engine.core.settings import Settings
from engine.core.settings_change import Awaited, KeptPlace
from engine.exit_codes import DerivedDamaged
from engine.storage.environment import has_checksum, seal, unseal, with_checksum, writing
from engine.storage.journal.block import GENESIS_HASH
from engine.storage.journal.journal import Head
from engine.storage.read_ahead import ValuesAhead
from engine.storage.store import Store
from engine.storage.sums.settings_changes import cuts_noted

# A copy of a book's rows as they are at one moment, made a little at a time while records are applied.
#
# Whoever copies holds up all who post, and what changed since the last checkpoint may be gigabytes. So a few chunks are
# copied between two records; one that changes again is copied again, which is much quicker, as the memory is there by
# then. Where chunks change as quickly as that, the last of them are copied together. The kernel marks what it changes.

AGAIN_PER_NEW: Final = 16
"""So many chunks are copied again where one could be copied for the first time, in a few times as long: more than one
record of single posts changes."""
PATIENCE: Final = 8
"""So many steps more than it takes if half of what each one copies changes again meanwhile."""


class CopiedRows(NamedTuple):
    """What a book had."""

    accounts: dict[int, Words]
    """By chunk, those that had changed since `Book.clear_dirty`, or the copy before."""
    reservations: list[Words]
    """All that were open, in table order."""
    allowances: dict[int, Words]
    """Of these accounts, by chunk."""


class BookCopy:
    """Of one book, which is changed between calls only. Takes the marks of the chunks that it copies off."""

    def __init__(self, book: Book) -> None:
        """Nothing is copied yet."""
        self._accounts: dict[int, Words] = {}
        self._allowances: dict[int, Words] = {}
        self._reservations: dict[int, Words] = {}
        self._open: dict[int, int] = {}
        """Of reservations in `_reservations`."""
        book.tables.dirty_reservations[:] = 1
        self._steps_left: int | None = None
        """Until all that is left is copied together; None: some chunks were not copied yet."""

    def step(self, book: Book, chunks: int | None = None) -> bool:
        """Copy so many chunks, or `AGAIN_PER_NEW` times as many again, or all there are; return whether that is all, as
        it is now."""
        accounts, reservations = book.dirty_account_chunks(), _dirty_reservation_chunks(book)
        new = [one for one in accounts if one not in self._accounts]
        new_reservations = [one for one in reservations if one not in self._reservations]
        if chunks is not None and len(new) + len(new_reservations) > chunks:
            new = new[:chunks]
            self._copy(book, new, new_reservations[: chunks - len(new)])
            return False
        left = len(accounts) + len(reservations)
        if chunks is not None and left > chunks * AGAIN_PER_NEW and self._is_patient(left, chunks):
            accounts = accounts[: chunks * AGAIN_PER_NEW]
            self._copy(book, accounts, reservations[: chunks * AGAIN_PER_NEW - len(accounts)])
            return False
        self._copy(book, accounts, reservations)
        return True

    def rows(self, book: Book) -> CopiedRows:
        """Return what was copied, once that is all and before the book changes."""
        count, high = book.account_count, _reservation_chunks(book)
        accounts = {chunk: rows[: count - chunk * CHUNK_ROWS] for chunk, rows in sorted(self._accounts.items())}
        reservations = [self._reservations[chunk][: self._open[chunk]] for chunk in range(high) if self._open[chunk]]
        return CopiedRows(accounts, reservations, self._allowances)

    def _is_patient(self, left: int, chunks: int) -> bool:
        """Whether it is worth while to copy a part of what changed again, in the hope that less changes meanwhile."""
        if self._steps_left is None:
            self._steps_left = PATIENCE + 2 * left // (chunks * AGAIN_PER_NEW)
        self._steps_left -= 1
        return self._steps_left >= 0

    def _copy(self, book: Book, accounts: list[int], reservations: list[int]) -> None:
        tables = book.tables
        for chunk in accounts:
            rows = book.account_chunk(chunk)
            _room_in(self._accounts, chunk)[: len(rows)] = rows
            if book.allowance_count:
                self._allowances[chunk] = tables.allowances[allowances_of(rows)]
            tables.dirty_accounts[chunk] = 0
        high = int(tables.counters[RESERVATION_HIGH])
        for chunk in reservations:
            rows = tables.reservations[chunk * CHUNK_ROWS : min((chunk + 1) * CHUNK_ROWS, high)]
            opened = np.flatnonzero(rows[:, OPEN])
            # Into memory that is there; NumPy would copy once more to raise for a wrong index.
            np.take(rows, opened, 0, _room_in(self._reservations, chunk)[: len(opened)], "clip")
            self._open[chunk] = len(opened)
            tables.dirty_reservations[chunk] = 0


def _reservation_chunks(book: Book) -> int:
    return -(-int(book.tables.counters[RESERVATION_HIGH]) // CHUNK_ROWS)


def _dirty_reservation_chunks(book: Book) -> list[int]:
    marks: npt.NDArray[np.uint8] = book.tables.dirty_reservations[: _reservation_chunks(book)]
    return np.flatnonzero(marks).tolist()


def _room_in(copied: dict[int, Words], chunk: int) -> Words:
    if chunk not in copied:
        copied[chunk] = np.empty((CHUNK_ROWS, RECORD_WORDS), np.uint64)
    return copied[chunk]


DATABASE: Final = b"checkpoint"
MANIFEST_KEY: Final = b"checkpoint"
MANIFEST_VERSION: Final = 1
KEY: Final = struct.Struct(">cIQ")
ACCOUNTS: Final = b"a"
RESERVATIONS: Final = b"r"
CHAINS: Final = b"c"
CHUNKS_PER_SAVE: Final = 4
"""Chunks that one transaction of the store carries beside its blocks: 2 MiB."""
COPIED_PER_RECORD: Final = 2
"""Chunks that apply copies behind a record, which takes a millisecond,"""
COPIED_PER_SAVE: Final = 8
"""and before a save."""
JOURNAL_BYTES: Final = 64 << 20
"""A checkpoint begins after so much journal, or twice the account table if that is more: a start replays no more than
that, and a checkpoint writes no more than half as much again as the journal."""


class Manifest(msgspec.Struct, frozen=True):
    """The checkpoint that counts."""

    generation: int = 0
    log_index: int = 0
    hash: bytes = GENESIS_HASH
    """The running hash there: the block behind must follow it."""
    next_position: int = 0
    last_timestamp_ns: int = 0
    account_count: int = 0
    account_chunks: tuple[int, ...] = ()
    """The generation that each chunk of the account table was last written in."""
    reservation_chunks: int = 0
    settings: Settings | None = None
    chain_chunks: int = 0
    places: tuple[KeptPlace, ...] = ()
    version: int = MANIFEST_VERSION
    awaited: Awaited | None = None
    allowance_count: int = 0
    day_ends: DayEnds | None = None
    zones: LimitZones = ()


class _Chunk(NamedTuple):
    section: bytes
    number: int
    rows: Words
    allowances: Words | None = None


class _Copied(NamedTuple):
    """All that a checkpoint is to have."""

    manifest: Manifest
    chunks: list[_Chunk]


class Checkpoints:
    """Reads and writes checkpoints. Used by whoever has the state machine; `write` also by another thread."""

    def __init__(self, store: Store, *, journal_bytes: int = JOURNAL_BYTES) -> None:
        """`journal_bytes`: begin a checkpoint after so much journal."""
        self._store = store
        self._journal_bytes_max = journal_bytes
        self._journal_bytes = 0
        readonly = store.environment.flags()["readonly"]
        self._database = store.environment.open_db(DATABASE, create=not readonly)
        self._ahead = ValuesAhead(store.environment)
        self.manifest = self._read_manifest()
        self._copy: BookCopy | None = None
        self._copied: _Copied | None = None
        self._pending: list[_Chunk] = []
        self._next: Manifest | None = None

    def load(self, group: int) -> Book:
        """Build the book as it was at `manifest.next_position`. Raises `DerivedDamaged` if chunks lack."""
        saved = self.manifest
        role = self._store.role_in(saved.settings, group)
        chunks = [self._chunk(ACCOUNTS, number, made) for number, made in enumerate(saved.account_chunks)]
        allowances = np.zeros((saved.allowance_count, RECORD_WORDS), np.uint64)
        for number, chunk in enumerate(chunks if len(allowances) else ()):
            count = min(CHUNK_ROWS, saved.account_count - number * CHUNK_ROWS)
            chunks[number], allowances[allowances_of(chunk[:count])] = chunk[:count], chunk[count:]
        reserved = [self._chunk(RESERVATIONS, number, saved.generation) for number in range(saved.reservation_chunks)]
        opened = [self._chunk(CHAINS, number, saved.generation) for number in range(saved.chain_chunks)]
        scalars = BookScalars(saved.account_count, saved.last_timestamp_ns, saved.next_position)
        tables = chunks, _joined(reserved), _joined(opened)
        noted = cuts_noted(self._store.journal, saved.settings)
        book = Book.restore(
            role.group, saved.settings, scalars, *tables, becomes=role.becomes, noted=noted, allowances=allowances
        )
        book.places, book.awaited, book.day_ends = saved.places, saved.awaited, saved.day_ends
        book.zones = saved.zones
        return book

    def sweep(self) -> None:
        """Delete chunks of a checkpoint that never counted."""
        named = set(self._keys(self.manifest))
        with writing(self._store.environment, self._store.folder) as transaction:
            cursor = transaction.cursor(db=self._database)
            for key in [key for key in cursor.iternext(values=False) if key not in named]:
                transaction.delete(key, db=self._database)

    @property
    def in_progress(self) -> bool:
        """Whether one has begun and does not count yet."""
        return self._next is not None or self._copied is not None or self._copy is not None

    def note(self, journal_bytes: int) -> None:
        """So many bytes of journal were appended."""
        self._journal_bytes += journal_bytes

    def due(self, book: Book) -> bool:
        """Whether it is time to begin one."""
        least = max(self._journal_bytes_max, 2 * book.account_count * RECORD_BYTES)
        return not self.in_progress and self._journal_bytes >= least

    def begin(self, book: Book) -> None:
        """Begin to copy what changed since the last one."""
        self._copy = BookCopy(book)

    def copy_on(self, book: Book, head: Head, chunks: int | None = COPIED_PER_RECORD) -> None:
        """Copy some chunks, or all, if one has begun. The book must stand exactly at `head`."""
        if self._copy is not None and self._copy.step(book, chunks):
            self._copied, self._copy = self._complete(self._copy, book, head), None

    def write_next(self) -> None:
        """Let `write` have what is copied, if it is: the journal's blocks up to there go before it, or with it."""
        if self._copied is not None:
            (self._next, self._pending), self._copied = self._copied, None
            self._journal_bytes = 0

    def _complete(self, copy: BookCopy, book: Book, head: Head) -> _Copied:
        rows, generation = copy.rows(book), self.manifest.generation + 1
        made = list(self.manifest.account_chunks)
        made += [generation] * (-(-book.account_count // CHUNK_ROWS) - len(made))
        for chunk in rows.accounts:
            made[chunk] = generation
        chains = _split(book.open_chains())
        chunks = [_Chunk(ACCOUNTS, number, part, rows.allowances.get(number)) for number, part in rows.accounts.items()]
        chunks += [_Chunk(RESERVATIONS, number, part) for number, part in enumerate(rows.reservations)]
        chunks += [_Chunk(CHAINS, number, part) for number, part in enumerate(chains)]
        manifest = Manifest(
            generation,
            head.log_index,
            head.hash,
            head.next_position,
            book.last_timestamp_ns,
            book.account_count,
            tuple(made),
            len(rows.reservations),
            book.settings,
            len(chains),
            book.places,
            awaited=book.awaited,
            allowance_count=book.allowance_count,
            day_ends=book.day_ends,
            zones=book.zones,
        )
        return _Copied(manifest, chunks)

    def write(self, transaction: lmdb.Transaction, chunks: int = CHUNKS_PER_SAVE) -> None:
        """Write some chunks of the checkpoint in progress; behind the last one, let it count."""
        if self._next is None:
            return
        for _ in range(min(chunks, len(self._pending))):
            chunk = self._pending.pop()
            key = KEY.pack(chunk.section, chunk.number, self._next.generation)
            rows = chunk.rows if chunk.allowances is None else np.concatenate((chunk.rows, chunk.allowances))
            transaction.put(key, with_checksum(rows.tobytes()), db=self._database)
        if not self._pending:
            self._replace(transaction, self._next)

    def _replace(self, transaction: lmdb.Transaction, following: Manifest) -> None:
        kept = set(self._keys(following))
        for key in self._keys(self.manifest):
            if key not in kept:
                transaction.delete(key, db=self._database)
        transaction.put(MANIFEST_KEY, seal(following), db=self._store.state)
        self.manifest, self._next = following, None

    def _keys(self, manifest: Manifest) -> list[bytes]:
        accounts = [KEY.pack(ACCOUNTS, number, made) for number, made in enumerate(manifest.account_chunks)]
        made = manifest.generation
        sections = ((RESERVATIONS, manifest.reservation_chunks), (CHAINS, manifest.chain_chunks))
        return accounts + [KEY.pack(section, number, made) for section, count in sections for number in range(count)]

    def _read_manifest(self) -> Manifest:
        with self._store.environment.begin() as transaction:
            found = transaction.get(MANIFEST_KEY, db=self._store.state)
        return Manifest() if found is None else unseal(found, Manifest, self._store.folder)

    def _chunk(self, section: bytes, number: int, generation: int) -> Words:
        with self._store.environment.begin(db=self._database, buffers=True) as transaction:
            cursor, found = transaction.cursor(), b""
            if cursor.set_key(KEY.pack(section, number, generation)):
                self._ahead.read(cursor)
                found = bytes(cursor.value())
        if not has_checksum(found):
            raise DerivedDamaged(f"chunk {number} of checkpoint {generation} in {self._store.folder} is damaged")
        return np.frombuffer(found, np.uint64)[:-1].reshape(-1, RECORD_WORDS)


def forget_checkpoint(store: Store) -> None:
    """Drop the checkpoint: whoever opens the store next rolls its whole journal forward."""
    with writing(store.environment, store.folder) as transaction:
        transaction.delete(MANIFEST_KEY, db=store.state)
        transaction.drop(store.environment.open_db(DATABASE, txn=transaction), delete=False)


def _joined(chunks: list[Words]) -> Words:
    return np.concatenate(chunks) if chunks else np.empty((0, RECORD_WORDS), np.uint64)


def _split(rows: Words) -> list[Words]:
    return [rows[first : first + CHUNK_ROWS] for first in range(0, len(rows), CHUNK_ROWS)]
