"""Checkpoints save the accounts, open reservations and open cross-group transactions as of one journal position.

1. The apply thread copies the state into memory a little at a time, in chunks of 512 KiB: the account chunks that
   changed since the last checkpoint, and everything that is open. This is the only step that delays payments.
2. The store's regular saves write a few chunks each, under a new generation number.
3. The transaction that writes the last chunk also writes the manifest and deletes the replaced chunks. A crash before
   that leaves the previous checkpoint in effect.

Startup loads the checkpoint and replays the journal from its position. A chunk of accounts is followed by the velocity
limits of those accounts (`engine.core.velocity_limits`), if there are any.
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

# A consistent copy of the ledger state, made incrementally while records continue to be applied.
#
# Copying blocks all payments, and the changes since the last checkpoint may be gigabytes, so only a few chunks are
# copied between two records. The kernel marks each chunk that it changes, and such a chunk is copied again. That is
# much faster, because its memory is already allocated. If chunks change as fast as they are copied, the remaining
# chunks are finally copied in one step.

AGAIN_PER_NEW: Final = 16
"""Number of changed chunks that a step may copy again in place of one first-time copy.

That takes a few times as long, and covers more chunks than one record of single transfers changes.
"""
PATIENCE: Final = 8
"""Extra copy steps allowed beyond the number needed if half of each step's chunks change again."""


class CopiedRows(NamedTuple):
    """A consistent copy of the ledger state's accounts, reservations and velocity limits."""

    accounts: dict[int, Words]
    """The account rows, by chunk number, of the chunks that changed since the previous checkpoint."""
    reservations: list[Words]
    """All open reservations, in table order."""
    allowances: dict[int, Words]
    """The velocity limit rows of the copied accounts, by chunk number."""


class BookCopy:
    """Copies a ledger state incrementally for a checkpoint, clearing the dirty mark of each chunk that it copies.

    The ledger state may change only between calls.
    """

    def __init__(self, book: Book) -> None:
        """Start an empty copy, and mark all reservation chunks as needing to be copied."""
        self._accounts: dict[int, Words] = {}
        self._allowances: dict[int, Words] = {}
        self._reservations: dict[int, Words] = {}
        self._open: dict[int, int] = {}
        """The number of open reservations in each chunk of `_reservations`."""
        book.tables.dirty_reservations[:] = 1
        self._steps_left: int | None = None
        """Steps left before all remaining chunks are copied at once, or None while some chunks have never been
        copied.
        """

    def step(self, book: Book, chunks: int | None = None) -> bool:
        """Copy some dirty chunks, and return whether the copy now equals the ledger state.

        A step copies up to `chunks` chunks for the first time, or `RECOPIES_PER_FIRST_COPY` times as many again. If
        `chunks` is None, it copies everything.
        """
        accounts, reservations = book.dirty_account_chunks(), _dirty_reservation_chunks(book)
        new_accounts = [chunk for chunk in accounts if chunk not in self._accounts]
        new_reservations = [chunk for chunk in reservations if chunk not in self._reservations]
        if chunks is not None and len(new_accounts) + len(new_reservations) > chunks:
            new_accounts = new_accounts[:chunks]
            self._copy(book, new_accounts, new_reservations[: chunks - len(new_accounts)])
            return False
        dirty_count = len(accounts) + len(reservations)
        if chunks is not None and dirty_count > chunks * AGAIN_PER_NEW and self._is_patient(dirty_count, chunks):
            accounts = accounts[: chunks * AGAIN_PER_NEW]
            self._copy(book, accounts, reservations[: chunks * AGAIN_PER_NEW - len(accounts)])
            return False
        self._copy(book, accounts, reservations)
        return True

    def rows(self, book: Book) -> CopiedRows:
        """Return the copied rows. Call this after `step` returns True and before the ledger state changes."""
        count, reservation_chunk_count = book.account_count, _reservation_chunks(book)
        accounts = {chunk: rows[: count - chunk * CHUNK_ROWS] for chunk, rows in sorted(self._accounts.items())}
        reservations = [
            self._reservations[chunk][: self._open[chunk]]
            for chunk in range(reservation_chunk_count)
            if self._open[chunk]
        ]
        return CopiedRows(accounts, reservations, self._allowances)

    def _is_patient(self, left: int, chunks: int) -> bool:
        """Use up one step of the budget, and return whether copying may stay incremental."""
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
            open_rows = np.flatnonzero(rows[:, OPEN])
            # Copy into existing memory. Without "clip", NumPy makes an extra copy so that it can raise for a bad index.
            np.take(rows, open_rows, 0, _room_in(self._reservations, chunk)[: len(open_rows)], "clip")
            self._open[chunk] = len(open_rows)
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
"""Number of checkpoint chunks that one save writes along with its journal blocks, which is 2 MiB."""
COPIED_PER_RECORD: Final = 2
"""Number of chunks that the apply thread copies after each log record, which takes about a millisecond."""
COPIED_PER_SAVE: Final = 8
"""Number of chunks that the apply thread copies before each save."""
JOURNAL_BYTES: Final = 64 << 20
"""Journal growth that triggers a checkpoint, unless twice the account table is larger.

This bounds the replay at startup, and keeps checkpoint writes to about half the volume of journal writes.
"""


class Manifest(msgspec.Struct, frozen=True):
    """Describes the current checkpoint: its journal position, its chunks and the small parts of the ledger state."""

    generation: int = 0
    log_index: int = 0
    hash: bytes = GENESIS_HASH
    """The state hash at the checkpoint. The next journal block must link to it."""
    next_position: int = 0
    last_timestamp_ns: int = 0
    account_count: int = 0
    account_chunks: tuple[int, ...] = ()
    """The generation in which each chunk of the account table was last written."""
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
    """One piece of a checkpoint, which is stored as one LMDB value."""

    section: bytes
    number: int
    rows: Words
    allowances: Words | None = None


class _Copied(NamedTuple):
    """A checkpoint that is completely copied in memory and waiting to be written."""

    manifest: Manifest
    chunks: list[_Chunk]


class Checkpoints:
    """Loads and writes a store's checkpoints.

    Only the state machine's thread may use it, except that the save thread calls `write`.
    """

    def __init__(self, store: Store, *, journal_bytes: int = JOURNAL_BYTES) -> None:
        """Open the checkpoint database. A checkpoint is due after `journal_bytes` of new journal."""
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
        """Build the ledger state as of the checkpoint. Raises `DerivedDamaged` if a chunk is missing or damaged."""
        manifest = self.manifest
        role = self._store.role_in(manifest.settings, group)
        chunks = [
            self._chunk(ACCOUNTS, number, generation) for number, generation in enumerate(manifest.account_chunks)
        ]
        allowances = np.zeros((manifest.allowance_count, RECORD_WORDS), np.uint64)
        for number, chunk in enumerate(chunks if len(allowances) else ()):
            count = min(CHUNK_ROWS, manifest.account_count - number * CHUNK_ROWS)
            chunks[number], allowances[allowances_of(chunk[:count])] = chunk[:count], chunk[count:]
        reservation_chunks = [
            self._chunk(RESERVATIONS, number, manifest.generation) for number in range(manifest.reservation_chunks)
        ]
        transaction_chunks = [
            self._chunk(CHAINS, number, manifest.generation) for number in range(manifest.chain_chunks)
        ]
        scalars = BookScalars(manifest.account_count, manifest.last_timestamp_ns, manifest.next_position)
        tables = chunks, _joined(reservation_chunks), _joined(transaction_chunks)
        cutover_positions = cuts_noted(self._store.journal, manifest.settings)
        book = Book.restore(
            role.group,
            manifest.settings,
            scalars,
            *tables,
            becomes=role.becomes,
            noted=cutover_positions,
            allowances=allowances,
        )
        book.places, book.awaited, book.day_ends = manifest.places, manifest.awaited, manifest.day_ends
        book.zones = manifest.zones
        return book

    def sweep(self) -> None:
        """Delete the chunks of any checkpoint that was never completed."""
        live_keys = set(self._keys(self.manifest))
        with writing(self._store.environment, self._store.folder) as transaction:
            cursor = transaction.cursor(db=self._database)
            for key in [key for key in cursor.iternext(values=False) if key not in live_keys]:
                transaction.delete(key, db=self._database)

    @property
    def in_progress(self) -> bool:
        """Whether a checkpoint has been started and is not complete yet."""
        return self._next is not None or self._copied is not None or self._copy is not None

    def note(self, journal_bytes: int) -> None:
        """Count newly saved journal bytes toward the next checkpoint."""
        self._journal_bytes += journal_bytes

    def due(self, book: Book) -> bool:
        """Return whether enough journal has been written to start a checkpoint."""
        threshold_bytes = max(self._journal_bytes_max, 2 * book.account_count * RECORD_BYTES)
        return not self.in_progress and self._journal_bytes >= threshold_bytes

    def begin(self, book: Book) -> None:
        """Start a checkpoint of the changes since the previous one."""
        self._copy = BookCopy(book)

    def copy_on(self, book: Book, head: Head, chunks: int | None = COPIED_PER_RECORD) -> None:
        """Copy up to `chunks` more chunks, or all if None, if a checkpoint is in progress.

        The ledger state must be at `head`.
        """
        if self._copy is not None and self._copy.step(book, chunks):
            self._copied, self._copy = self._complete(self._copy, book, head), None

    def write_next(self) -> None:
        """Hand a completely copied checkpoint to `write`.

        The journal blocks up to its position must be saved before it or with it.
        """
        if self._copied is not None:
            (self._next, self._pending), self._copied = self._copied, None
            self._journal_bytes = 0

    def _complete(self, copy: BookCopy, book: Book, head: Head) -> _Copied:
        rows, generation = copy.rows(book), self.manifest.generation + 1
        chunk_generations = list(self.manifest.account_chunks)
        chunk_generations += [generation] * (-(-book.account_count // CHUNK_ROWS) - len(chunk_generations))
        for chunk in rows.accounts:
            chunk_generations[chunk] = generation
        transaction_chunks = _split(book.open_chains())
        chunks = [_Chunk(ACCOUNTS, number, part, rows.allowances.get(number)) for number, part in rows.accounts.items()]
        chunks += [_Chunk(RESERVATIONS, number, part) for number, part in enumerate(rows.reservations)]
        chunks += [_Chunk(CHAINS, number, part) for number, part in enumerate(transaction_chunks)]
        manifest = Manifest(
            generation,
            head.log_index,
            head.hash,
            head.next_position,
            book.last_timestamp_ns,
            book.account_count,
            tuple(chunk_generations),
            len(rows.reservations),
            book.settings,
            len(transaction_chunks),
            book.places,
            awaited=book.awaited,
            allowance_count=book.allowance_count,
            day_ends=book.day_ends,
            zones=book.zones,
        )
        return _Copied(manifest, chunks)

    def write(self, transaction: lmdb.Transaction, chunks: int = CHUNKS_PER_SAVE) -> None:
        """Write some chunks of the checkpoint in progress. After the last chunk, make it the current checkpoint."""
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
        live_keys = set(self._keys(following))
        for key in self._keys(self.manifest):
            if key not in live_keys:
                transaction.delete(key, db=self._database)
        transaction.put(MANIFEST_KEY, seal(following), db=self._store.state)
        self.manifest, self._next = following, None

    def _keys(self, manifest: Manifest) -> list[bytes]:
        accounts = [KEY.pack(ACCOUNTS, number, generation) for number, generation in enumerate(manifest.account_chunks)]
        generation = manifest.generation
        sections = ((RESERVATIONS, manifest.reservation_chunks), (CHAINS, manifest.chain_chunks))
        return accounts + [
            KEY.pack(section, number, generation) for section, count in sections for number in range(count)
        ]

    def _read_manifest(self) -> Manifest:
        with self._store.environment.begin() as transaction:
            sealed = transaction.get(MANIFEST_KEY, db=self._store.state)
        return Manifest() if sealed is None else unseal(sealed, Manifest, self._store.folder)

    def _chunk(self, section: bytes, number: int, generation: int) -> Words:
        with self._store.environment.begin(db=self._database, buffers=True) as transaction:
            cursor, value = transaction.cursor(), b""
            if cursor.set_key(KEY.pack(section, number, generation)):
                self._ahead.read(cursor)
                value = bytes(cursor.value())
        if not has_checksum(value):
            raise DerivedDamaged(f"chunk {number} of checkpoint {generation} in {self._store.folder} is damaged")
        return np.frombuffer(value, np.uint64)[:-1].reshape(-1, RECORD_WORDS)


def forget_checkpoint(store: Store) -> None:
    """Delete the checkpoint, so that the next startup replays the whole journal."""
    with writing(store.environment, store.folder) as transaction:
        transaction.delete(MANIFEST_KEY, db=store.state)
        transaction.drop(store.environment.open_db(DATABASE, txn=transaction), delete=False)


def _joined(chunks: list[Words]) -> Words:
    return np.concatenate(chunks) if chunks else np.empty((0, RECORD_WORDS), np.uint64)


def _split(rows: Words) -> list[Words]:
    return [rows[first : first + CHUNK_ROWS] for first in range(0, len(rows), CHUNK_ROWS)]
