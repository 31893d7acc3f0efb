"""Checkpoints save the accounts, open reservations and open cross-group transactions as of one journal position.

1. The apply thread copies the state into memory a little at a time, in chunks of 512 KiB: the account chunks that
   changed since the last checkpoint, and everything that is open. This is the only step that delays payments.
2. The store's regular saves write a few chunks each, under a new generation number.
3. The transaction that writes the last chunk also writes the manifest and deletes the replaced chunks. A crash before
   that leaves the previous checkpoint in effect.

No checkpoint takes effect unless its debits equal its credits (I1). The save thread sums each chunk that it writes, and
`BalanceSums` remembers the sums of the unchanged chunks. Between checkpoints, `check_balances` advances the same sums.

Startup loads the checkpoint and replays the journal from its position. A chunk of accounts is followed by the velocity
limits of those accounts (`engine.core.accounts.velocity_limits`), and then by their controls
(`engine.core.accounts.controls`), if there are any. The controls are padded with zeros to whole rows of sixteen words.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import lmdb
import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import CONTROL_WORDS, find_controlled_accounts
from engine.core.accounts.limit_zones import LimitZones
from engine.core.business_days import DayEnds
from engine.core.checks.balance_sums import BalanceSums
from engine.core.checks.invariants import require_invariant
from engine.core.formats.records import OPEN, RECORD_BYTES, RECORD_WORDS, Words
from engine.core.kernel.arrays import RESERVATION_HIGH_WATER
from engine.core.ledger_state import CHUNK_ROWS, LedgerScalars, LedgerState, find_velocity_rows
from engine.core.proposals import Proposals
from engine.core.settings import Settings
from engine.core.settings_change import PendingCutover, SubscriptionCursor
from engine.exit_codes import DerivedDataDamaged
from engine.storage.environment import has_valid_checksum, seal, unseal, with_checksum, write_transaction
from engine.storage.journal.block import GENESIS_HASH
from engine.storage.journal.journal import JournalHead
from engine.storage.read_ahead import ValuePrefetcher
from engine.storage.store import Store
from engine.storage.sums.settings_changes import find_cutover_positions, was_restored, were_ids_always_unique

# A consistent copy of the ledger state, made incrementally while records continue to be applied.
#
# Copying blocks all payments, and the changes since the last checkpoint may be gigabytes, so only a few chunks are
# copied between two records. The kernel marks each chunk that it changes, and such a chunk is copied again. That is
# much faster, because its memory is already allocated. If chunks change as fast as they are copied, the remaining
# chunks are finally copied in one step.

RECOPIES_PER_FIRST_COPY: Final = 16
"""Number of changed chunks that a checkpoint can copy again in the time allotted to one first-time chunk copy.

Copying that many takes a few times as long, and covers more chunks than one log record of single transfers changes.
"""
EXTRA_COPY_STEPS: Final = 8
"""Spare rounds of incremental copying that a checkpoint gets before it copies all remaining chunks at once.

They are added to an estimate of the rounds needed. The estimate assumes that half of the chunks copied in each round
change again.
"""


class CopiedRows(NamedTuple):
    """A consistent copy of the ledger state's accounts, reservations and velocity limits."""

    accounts: dict[int, Words]
    """The rows of each chunk of the account table that changed since the previous checkpoint, by chunk number."""
    reservations: list[Words]
    """All open reservations, in table order."""
    limits: dict[int, Words]
    """The velocity limit rows of the copied accounts, followed by their controls, by chunk number."""


class LedgerStateCopy:
    """Copies a ledger state incrementally for a checkpoint, clearing the dirty mark of each chunk that it copies.

    The ledger state may change only between calls.
    """

    def __init__(self, ledger_state: LedgerState) -> None:
        """Start an empty copy, and mark all reservation chunks as needing to be copied."""
        self._accounts: dict[int, Words] = {}
        self._limits: dict[int, Words] = {}
        self._reservations: dict[int, Words] = {}
        self._open_counts: dict[int, int] = {}
        """The number of open reservations in each chunk of `_reservations`."""
        ledger_state.tables.dirty_reservations[:] = 1
        self._steps_left: int | None = None
        """Rounds of incremental copying left before all remaining table chunks are copied at once.

        It is None while some chunks have never been copied.
        """

    def step(self, ledger_state: LedgerState, chunks: int | None = None) -> bool:
        """Copy some changed chunks of the ledger's tables, and return whether the copy now equals the ledger state.

        One call copies up to `chunks` chunks for the first time, or recopies `RECOPIES_PER_FIRST_COPY` times as many.
        If `chunks` is None, it copies everything.
        """
        accounts, reservations = ledger_state.dirty_account_chunks(), _dirty_reservation_chunks(ledger_state)
        new_accounts = [chunk for chunk in accounts if chunk not in self._accounts]
        new_reservations = [chunk for chunk in reservations if chunk not in self._reservations]
        if chunks is not None and len(new_accounts) + len(new_reservations) > chunks:
            new_accounts = new_accounts[:chunks]
            self._copy(ledger_state, new_accounts, new_reservations[: chunks - len(new_accounts)])
            return False
        if chunks is not None:
            dirty_count, recopies_max = len(accounts) + len(reservations), chunks * RECOPIES_PER_FIRST_COPY
            if dirty_count > recopies_max and self._spend_incremental_step(dirty_count, recopies_max):
                accounts = accounts[:recopies_max]
                self._copy(ledger_state, accounts, reservations[: recopies_max - len(accounts)])
                return False
        self._copy(ledger_state, accounts, reservations)
        return True

    def rows(self, ledger_state: LedgerState) -> CopiedRows:
        """Return the copied accounts, reservations and velocity limits.

        Call this after `step` returns True and before the ledger state changes.
        """
        count, reservation_chunk_count = ledger_state.account_count, _count_reservation_chunks(ledger_state)
        accounts = {chunk: rows[: count - chunk * CHUNK_ROWS] for chunk, rows in sorted(self._accounts.items())}
        reservations = [
            self._reservations[chunk][: self._open_counts[chunk]]
            for chunk in range(reservation_chunk_count)
            if self._open_counts[chunk]
        ]
        return CopiedRows(accounts, reservations, self._limits)

    def _spend_incremental_step(self, dirty_count: int, recopies_max: int) -> bool:
        """Count one round of copying against the checkpoint's budget, and return whether copying may stay
        incremental.
        """
        if self._steps_left is None:
            self._steps_left = EXTRA_COPY_STEPS + 2 * dirty_count // recopies_max
        self._steps_left -= 1
        return self._steps_left >= 0

    def _copy(self, ledger_state: LedgerState, accounts: list[int], reservations: list[int]) -> None:
        tables = ledger_state.tables
        for chunk in accounts:
            rows = ledger_state.account_chunk(chunk)
            _ensure_chunk_buffer(self._accounts, chunk)[: len(rows)] = rows
            self._limits[chunk] = _copy_limits(ledger_state, rows, chunk * CHUNK_ROWS)
            tables.dirty_accounts[chunk] = 0
        high_water_mark = int(tables.counters[RESERVATION_HIGH_WATER])
        for chunk in reservations:
            rows = tables.reservations[chunk * CHUNK_ROWS : min((chunk + 1) * CHUNK_ROWS, high_water_mark)]
            open_rows = np.flatnonzero(rows[:, OPEN])
            # Copy into existing memory. Without "clip", NumPy makes an extra copy so that it can raise for a bad index.
            np.take(rows, open_rows, 0, _ensure_chunk_buffer(self._reservations, chunk)[: len(open_rows)], "clip")
            self._open_counts[chunk] = len(open_rows)
            tables.dirty_reservations[chunk] = 0


def _count_reservation_chunks(ledger_state: LedgerState) -> int:
    return -(-int(ledger_state.tables.counters[RESERVATION_HIGH_WATER]) // CHUNK_ROWS)


def _dirty_reservation_chunks(ledger_state: LedgerState) -> list[int]:
    marks: npt.NDArray[np.uint8] = ledger_state.tables.dirty_reservations[: _count_reservation_chunks(ledger_state)]
    return np.flatnonzero(marks).tolist()


def _copy_limits(ledger_state: LedgerState, accounts: Words, first_row: int) -> Words:
    """Return the rows that follow a chunk of accounts in a checkpoint. The chunk starts at table index `first_row`."""
    tables = ledger_state.tables
    controls = tables.controls[first_row + find_controlled_accounts(accounts)].reshape(-1)
    control_rows = np.zeros((-(-len(controls) // RECORD_WORDS), RECORD_WORDS), np.uint64)
    control_rows.reshape(-1)[: len(controls)] = controls
    if not ledger_state.velocity_row_count:
        return control_rows
    return np.concatenate((tables.velocity_rows[find_velocity_rows(accounts)], control_rows))


def _ensure_chunk_buffer(chunk_buffers: dict[int, Words], chunk: int) -> Words:
    if chunk not in chunk_buffers:
        chunk_buffers[chunk] = np.empty((CHUNK_ROWS, RECORD_WORDS), np.uint64)
    return chunk_buffers[chunk]


DATABASE: Final = b"checkpoint"
MANIFEST_KEY: Final = b"checkpoint"
MANIFEST_VERSION: Final = 1
KEY: Final = struct.Struct(">cIQ")
ACCOUNTS_SECTION: Final = b"a"
RESERVATIONS_SECTION: Final = b"r"
TRANSACTIONS_SECTION: Final = b"c"
CHUNKS_PER_SAVE: Final = 4
"""Number of checkpoint chunks (2 MiB in total) written to disk with each batch of journal blocks."""
CHUNKS_COPIED_PER_RECORD: Final = 2
"""Number of chunks that the apply thread copies after each log record, which takes about a millisecond."""
CHUNKS_COPIED_PER_SAVE: Final = 8
"""Number of ledger table chunks that the apply thread copies for a checkpoint before each write to disk."""
CHUNKS_SUMMED_PER_SAVE: Final = 8
"""Number of account chunks that the apply thread sums before each write to disk, in under half a millisecond."""
_SUMMED: Final = 2
"""The dirty mark of a chunk that has not changed since it was summed. The kernel overwrites it with 1."""
CHECKPOINT_INTERVAL_BYTES: Final = 64 << 20
"""Journal growth, in bytes, that triggers a checkpoint. Twice the account table's size is used if that is larger.

This bounds the replay at startup, and keeps checkpoint writes to about half the volume of journal writes.
"""
CHECKPOINT_INTERVAL_RECORDS: Final = 1 << 15
"""Number of log records that triggers a checkpoint, because verifying a block costs as much as many rows."""
TABLE_ROWS_PER_RECORD: Final = 8
"""A large ledger state stretches that interval, so that checkpoints write at most this many rows per log record."""


class CheckpointManifest(msgspec.Struct, frozen=True):
    """Describes the current checkpoint: its journal position, its chunks and the small parts of the ledger state."""

    generation: int = 0
    log_index: int = 0
    hash: bytes = GENESIS_HASH
    """The hash of the last journal block that the checkpoint covers. The next journal block must link to it."""
    next_position: int = 0
    last_timestamp_ns: int = 0
    account_count: int = 0
    account_chunks: tuple[int, ...] = ()
    """For each chunk of the account table, the sequence number of the checkpoint that last wrote it."""
    reservation_chunks: int = 0
    settings: Settings | None = None
    chain_chunks: int = 0
    places: tuple[SubscriptionCursor, ...] = ()
    version: int = MANIFEST_VERSION
    awaited: PendingCutover | None = None
    allowance_count: int = 0
    day_ends: DayEnds | None = None
    zones: LimitZones = ()
    proposals: Proposals = ()


class _Chunk(NamedTuple):
    """One piece of a checkpoint, which is stored as one LMDB value."""

    section: bytes
    number: int
    rows: Words
    limits: Words = np.empty((0, RECORD_WORDS), np.uint64)


class _CopiedCheckpoint(NamedTuple):
    """A checkpoint that is completely copied in memory and waiting to be written."""

    manifest: CheckpointManifest
    chunks: list[_Chunk]


class Checkpoints:
    """Loads and writes checkpoints of the ledger state in a replica's store.

    Only the state machine's thread may use it, except that the save thread calls `write`.
    """

    def __init__(self, store: Store, *, journal_bytes: int = CHECKPOINT_INTERVAL_BYTES) -> None:
        """Open the checkpoint database. A checkpoint is due after `journal_bytes` of new journal."""
        self._store = store
        self._journal_bytes_max = journal_bytes
        self._journal_bytes = 0
        readonly = store.environment.flags()["readonly"]
        self._database = store.environment.open_db(DATABASE, create=not readonly)
        self._prefetcher = ValuePrefetcher(store.environment)
        self.manifest = self._read_manifest()
        self.state_copy: LedgerStateCopy | None = None
        """The incomplete copy for the checkpoint in progress, which needs calls of `continue_copy`."""
        self._copied: _CopiedCheckpoint | None = None
        self._unwritten_chunks: list[_Chunk] = []
        self._next_manifest: CheckpointManifest | None = None
        self._sums, self._next_rechecked_chunk = BalanceSums(), 0

    def load(self, group: int) -> LedgerState:
        """Build the ledger state as of the checkpoint. Raises `DerivedDataDamaged` if a chunk is missing or damaged."""
        manifest = self.manifest
        role = self._store.resolve_role(manifest.settings, group)
        velocity_rows = np.zeros((manifest.allowance_count, RECORD_WORDS), np.uint64)
        control_words = [np.empty(0, np.uint64)]
        for accounts, limits in self._read_account_chunks():
            if len(limits):
                indexes = find_velocity_rows(accounts)
                velocity_rows[indexes], controls = limits[: len(indexes)], limits[len(indexes) :].reshape(-1)
                control_words.append(controls[: CONTROL_WORDS * len(find_controlled_accounts(accounts))].copy())
        # Read the chunks again, because keeping them would double the memory, which the heap may never release.
        chunks = (accounts for accounts, _ in self._read_account_chunks())
        reservations = self._read_section(RESERVATIONS_SECTION, manifest.reservation_chunks)
        transactions = self._read_section(TRANSACTIONS_SECTION, manifest.chain_chunks)
        scalars = LedgerScalars(manifest.account_count, manifest.last_timestamp_ns, manifest.next_position)
        tables = chunks, reservations, transactions
        cutover_positions = find_cutover_positions(self._store.journal, manifest.settings)
        ledger_state = LedgerState.restore(
            role.group,
            manifest.settings,
            scalars,
            *tables,
            future_groups=role.becomes,
            cutover_positions=cutover_positions,
            velocity_rows=velocity_rows,
            control_rows=np.concatenate(control_words),
        )
        ledger_state.cursors = manifest.places
        ledger_state.pending_cutover = manifest.awaited
        ledger_state.day_ends = manifest.day_ends
        ledger_state.zones, ledger_state.proposals = manifest.zones, manifest.proposals
        ledger_state.ids_always_unique = were_ids_always_unique(self._store.journal, manifest.settings)
        ledger_state.was_restored = was_restored(self._store.journal, manifest.settings)
        return ledger_state

    def check_all_balances(self, ledger_state: LedgerState) -> None:
        """Sum all accounts, and raise `BalancesDamaged` unless they balance. Call this before the first checkpoint."""
        self._sum_chunks(ledger_state, range(_count_account_chunks(ledger_state)))
        self._sums.require_even(ledger_state.next_position)

    def check_balances(self, ledger_state: LedgerState) -> None:
        """Sum a few chunks of accounts. If all sums are then current, raise `BalancesDamaged` unless they are even.

        Changed chunks come first. The others take turns, because faulty memory sets no dirty mark. Nothing happens
        while a checkpoint is in progress, because its chunks use the sums.
        """
        if self.in_progress:
            return
        chunk_count = _count_account_chunks(ledger_state)
        changed = np.flatnonzero(ledger_state.tables.dirty_accounts[:chunk_count] == 1)
        selected = set(changed[:CHUNKS_SUMMED_PER_SAVE].tolist())
        while len(selected) < min(CHUNKS_SUMMED_PER_SAVE, chunk_count):
            selected.add(self._next_rechecked_chunk % chunk_count)
            self._next_rechecked_chunk = (self._next_rechecked_chunk + 1) % chunk_count
        self._sum_chunks(ledger_state, sorted(selected))
        if len(changed) <= CHUNKS_SUMMED_PER_SAVE:
            self._sums.require_even(ledger_state.next_position)

    def _sum_chunks(self, ledger_state: LedgerState, chunks: Iterable[int]) -> None:
        marks = ledger_state.tables.dirty_accounts
        for chunk in chunks:
            self._sums.update(chunk, ledger_state.account_chunk(chunk))
            if marks[chunk]:
                marks[chunk] = _SUMMED

    def delete_incomplete(self) -> None:
        """Delete the chunks of any checkpoint that was never completed."""
        live_keys = set(self._list_chunk_keys(self.manifest))
        with write_transaction(self._store.environment, self._store.folder) as transaction:
            cursor = transaction.cursor(db=self._database)
            for key in [key for key in cursor.iternext(values=False) if key not in live_keys]:
                transaction.delete(key, db=self._database)

    @property
    def in_progress(self) -> bool:
        """Whether a checkpoint has been started and is not complete yet."""
        return self._next_manifest is not None or self._copied is not None or self.state_copy is not None

    def count_journal_bytes(self, journal_bytes: int) -> None:
        """Count newly saved journal bytes toward the next checkpoint."""
        self._journal_bytes += journal_bytes

    def is_due(self, ledger_state: LedgerState, log_index: int) -> bool:
        """Return whether the journal, which ends at `log_index`, has grown enough to start a checkpoint."""
        threshold_bytes = max(self._journal_bytes_max, 2 * ledger_state.account_count * RECORD_BYTES)
        table_rows = ledger_state.account_count + ledger_state.open_reservation_count
        threshold_records = max(CHECKPOINT_INTERVAL_RECORDS, table_rows // TABLE_ROWS_PER_RECORD)
        has_grown = self._journal_bytes >= threshold_bytes or log_index - self.manifest.log_index >= threshold_records
        return has_grown and not self.in_progress

    def begin(self, ledger_state: LedgerState) -> None:
        """Start a checkpoint of the changes since the previous one."""
        self.state_copy = LedgerStateCopy(ledger_state)

    def continue_copy(
        self, ledger_state: LedgerState, head: JournalHead, chunks: int | None = CHUNKS_COPIED_PER_RECORD
    ) -> None:
        """Copy up to `chunks` more chunks of the ledger state, or all if None, if a checkpoint is in progress.

        The ledger state must reflect the journal exactly up to `head`.
        """
        if self.state_copy is not None and self.state_copy.step(ledger_state, chunks):
            self._copied, self.state_copy = self._finish_copy(self.state_copy, ledger_state, head), None

    def queue_for_writing(self) -> None:
        """Hand a completely copied checkpoint to `write`.

        The journal blocks up to its position must be saved before it or with it.
        """
        if self._copied is not None:
            (self._next_manifest, self._unwritten_chunks), self._copied = self._copied, None
            self._journal_bytes = 0

    def _finish_copy(self, copy: LedgerStateCopy, ledger_state: LedgerState, head: JournalHead) -> _CopiedCheckpoint:
        rows, generation = copy.rows(ledger_state), self.manifest.generation + 1
        chunk_generations = list(self.manifest.account_chunks)
        chunk_generations += [generation] * (_count_account_chunks(ledger_state) - len(chunk_generations))
        for chunk in rows.accounts:
            chunk_generations[chunk] = generation
        transaction_chunks = _split_into_chunks(ledger_state.open_transactions())
        require_invariant(head.next_position == ledger_state.next_position, "a checkpoint is of one position (I11)")
        require_invariant(head.log_index >= self.manifest.log_index, "a checkpoint replaces no later checkpoint")
        require_invariant(chunk_generations.count(generation) == len(rows.accounts), "a checkpoint has every account")
        require_invariant(
            sum(map(len, rows.reservations)) == ledger_state.open_reservation_count,
            "a checkpoint has every open reservation (I7)",
        )
        require_invariant(
            sum(map(len, transaction_chunks)) == ledger_state.open_transaction_count,
            "a checkpoint has every open transaction (I9)",
        )
        chunks = [
            _Chunk(ACCOUNTS_SECTION, chunk_index, chunk_rows, rows.limits[chunk_index])
            for chunk_index, chunk_rows in rows.accounts.items()
        ]
        for section, parts in ((RESERVATIONS_SECTION, rows.reservations), (TRANSACTIONS_SECTION, transaction_chunks)):
            chunks += (_Chunk(section, number, part) for number, part in enumerate(parts))
        manifest = CheckpointManifest(
            generation,
            head.log_index,
            head.hash,
            head.next_position,
            ledger_state.last_timestamp_ns,
            ledger_state.account_count,
            tuple(chunk_generations),
            len(rows.reservations),
            ledger_state.settings,
            len(transaction_chunks),
            ledger_state.cursors,
            awaited=ledger_state.pending_cutover,
            allowance_count=ledger_state.velocity_row_count,
            day_ends=ledger_state.day_ends,
            zones=ledger_state.zones,
            proposals=ledger_state.proposals,
        )
        return _CopiedCheckpoint(manifest, chunks)

    def write(self, transaction: lmdb.Transaction, chunks: int = CHUNKS_PER_SAVE) -> None:
        """Write some chunks of the checkpoint in progress. After the last chunk, make it the current checkpoint.

        Raises `BalancesDamaged` instead if its accounts do not balance.
        """
        if self._next_manifest is None:
            return
        for _ in range(min(chunks, len(self._unwritten_chunks))):
            chunk = self._unwritten_chunks.pop()
            if chunk.section == ACCOUNTS_SECTION:
                self._sums.update(chunk.number, chunk.rows)
            key = KEY.pack(chunk.section, chunk.number, self._next_manifest.generation)
            rows = np.concatenate((chunk.rows, chunk.limits)) if len(chunk.limits) else chunk.rows
            transaction.put(key, with_checksum(rows.tobytes()), db=self._database)
        if not self._unwritten_chunks:
            self._sums.require_even(self._next_manifest.next_position)
            self._switch_manifest(transaction, self._next_manifest)

    def _switch_manifest(self, transaction: lmdb.Transaction, new_manifest: CheckpointManifest) -> None:
        live_keys = set(self._list_chunk_keys(new_manifest))
        for key in self._list_chunk_keys(self.manifest):
            if key not in live_keys:
                transaction.delete(key, db=self._database)
        transaction.put(MANIFEST_KEY, seal(new_manifest), db=self._store.state)
        self.manifest, self._next_manifest = new_manifest, None

    def _list_chunk_keys(self, manifest: CheckpointManifest) -> Iterator[bytes]:
        for number, generation in enumerate(manifest.account_chunks):
            yield KEY.pack(ACCOUNTS_SECTION, number, generation)
        for number in range(manifest.reservation_chunks):
            yield KEY.pack(RESERVATIONS_SECTION, number, manifest.generation)
        for number in range(manifest.chain_chunks):
            yield KEY.pack(TRANSACTIONS_SECTION, number, manifest.generation)

    def _read_manifest(self) -> CheckpointManifest:
        with self._store.environment.begin() as transaction:
            sealed_manifest = transaction.get(MANIFEST_KEY, db=self._store.state)
        if sealed_manifest is None:
            return CheckpointManifest()
        return unseal(sealed_manifest, CheckpointManifest, self._store.folder)

    def _read_account_chunks(self) -> Iterator[tuple[Words, Words]]:
        """Yield the accounts of each chunk, and the rows of velocity limits and controls that follow them."""
        for number, generation in enumerate(self.manifest.account_chunks):
            chunk = self._read_chunk(ACCOUNTS_SECTION, number, generation)
            count = min(CHUNK_ROWS, self.manifest.account_count - number * CHUNK_ROWS)
            yield chunk[:count], chunk[count:]

    def _read_section(self, section: bytes, chunk_count: int) -> Words:
        """Return all rows of a section that every checkpoint writes completely."""
        chunks = [self._read_chunk(section, number, self.manifest.generation) for number in range(chunk_count)]
        return np.concatenate(chunks) if chunks else np.empty((0, RECORD_WORDS), np.uint64)

    def _read_chunk(self, section: bytes, number: int, generation: int) -> Words:
        with self._store.environment.begin(db=self._database, buffers=True) as transaction:
            cursor, value = transaction.cursor(), b""
            if cursor.set_key(KEY.pack(section, number, generation)):
                self._prefetcher.prefetch(cursor)
                value = bytes(cursor.value())
        if not has_valid_checksum(value):
            raise DerivedDataDamaged(f"chunk {number} of checkpoint {generation} in {self._store.folder} is damaged")
        return np.frombuffer(value, np.uint64)[:-1].reshape(-1, RECORD_WORDS)


def delete_checkpoint(store: Store) -> None:
    """Delete the checkpoint, so that the next startup replays the whole journal."""
    with write_transaction(store.environment, store.folder) as transaction:
        transaction.delete(MANIFEST_KEY, db=store.state)
        transaction.drop(store.environment.open_db(DATABASE, txn=transaction), delete=False)


def _count_account_chunks(ledger_state: LedgerState) -> int:
    return -(-ledger_state.account_count // CHUNK_ROWS)


def _split_into_chunks(rows: Words) -> list[Words]:
    return [rows[start_row : start_row + CHUNK_ROWS] for start_row in range(0, len(rows), CHUNK_ROWS)]
