"""The state machine of one replica, which loads, applies and saves the committed records of the Raft log.

The state machine belongs to one thread at a time, so it needs no locks. `apply` changes only memory. `save` writes
everything applied since the previous save, with its log index and state hash, in one synced transaction. `begin_save`
does that on another thread while more records are applied. A failure in applying or saving ends the process, because a
committed record must never be skipped and a half-applied record must never be built on.

To cut the latency of a small record, `prepare` may load it before it is committed. `apply` may also be called in two
halves: `begin_apply`, which returns the responses, and then `finish_apply`, which must be the next call.
"""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine import threads
from engine.core.apply_batch import (
    Ready,
    advance,
    apply_change,
    apply_ready,
    apply_settings,
    make_ready,
    pass_time,
    replay_rows,
)
from engine.core.apply_steps import ReadySteps, apply_ready_steps, make_steps_ready, replay_steps
from engine.core.batch_io import RESULT, Applied, AppliedSteps
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, StepsDamaged, decode_steps
from engine.core.cross_group.step_responses import ON_RECORD, StepAnswers
from engine.core.cross_group.step_summary import Outline, outline_of
from engine.core.ledger_state import Book
from engine.core.log_record import LogRecord, LogRecordDamaged, RecordKind, decode_log_record, kind_of, version_of
from engine.core.outcomes import ResultFlag
from engine.core.records import Words
from engine.core.settings import decode_settings
from engine.core.settings_change import decode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.batch_loader import Loader
from engine.storage.checkpoint import COPIED_PER_SAVE, Checkpoints
from engine.storage.cross_group.open_transactions import (
    ChainsOnAccounts,
    OpenAt,
    OpenChain,
    OpenChains,
    ages_of,
    opened_at,
    overdue_on,
    still_open,
)
from engine.storage.cross_group.stored_responses import Answering, are_complete
from engine.storage.environment import writing
from engine.storage.ids.index import IdempotencyIndex, Later, Named, is_whole, later_of
from engine.storage.ids.stored_runs import DueWrites
from engine.storage.journal.block import Block, BlockDamaged, Room, check_block, decode_block, encode_block, room_for
from engine.storage.journal.journal import Begun, Head, write_head
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.step_rows import FIRST_STEPS, LATER_STEPS
from engine.storage.store import Space, Store

# The contents of a save are chosen on the apply thread, between two records.
#
# A save mostly waits for the disk, so another thread may write it while more records are applied. That is safe because
# its contents are immutable, and it has exclusive use of the checkpoint being written until it ends.


class Save(NamedTuple):
    """The journal blocks, id runs and checkpoint chunks that one LMDB transaction makes durable."""

    store: Store
    head: Head
    """The journal head after the last block of this save."""
    blocks: list[PackedBlock]
    journal_bytes: int
    runs: DueWrites
    checkpoints: Checkpoints

    def write(self) -> None:
        """Write and sync the save, on any thread. Raises `EngineStopped`, after which nothing more may be written."""
        store = self.store
        with writing(store.environment, store.folder) as transaction:
            store.append(transaction, self.blocks)
            write_head(transaction, store.state, self.head)
            self.runs.write(transaction)
            self.checkpoints.write(transaction)
        store.runs.map_written()
        store.resident.bound()  # Merges read all their input through the memory map.


class Saver:
    """Writes one save at a time on a background thread."""

    def __init__(self) -> None:
        """Create the save thread, with no save in progress."""
        self._thread = threads.pool("save", gives_way=True)
        self._save: Save | None = None
        self._written: Future[None] = Future()

    def begin(self, save: Save, written: Callable[[], None]) -> None:
        """Start writing a save. The save thread calls `on_done` when the write ends, whether it succeeded or failed."""
        self._save, self._written = save, self._thread.submit(save.write)
        self._written.add_done_callback(lambda _: written())

    def take(self, *, wait: bool) -> Save | None:
        """Return the finished save, or None if there is none or if it is still running and `wait` is false.

        Raises `EngineStopped` if the write failed.
        """
        if self._save is None or not (wait or self._written.done()):
            return None
        save, self._save = self._save, None
        self._written.result()
        return save

    def close(self) -> None:
        """Wait for the save in progress to end, ignoring its result, and stop the thread."""
        self._thread.shutdown()


# Preloading does the read-only part of applying a record before the record is committed.
#
# A leader is idle while it waits for a follower's acknowledgment. The preloaded data is discarded if any other record
# is applied first, so no response and no row depends on whether a record was preloaded.


class Loaded(NamedTuple):
    """An EVENTS record and the stored rows that it refers to, prepared as input for the kernel."""

    record: LogRecord
    room: Room
    """The buffer in which the record's rows are applied and become the journal block."""
    named: Named
    ready: Ready


class LoadedSteps(NamedTuple):
    """A STEPS record and the stored rows that it refers to, prepared as input for the kernel."""

    record: LogRecord
    room: Room
    met: Named | None
    """The id index lookup to reuse when indexing the rows, or None if the rows must be indexed from scratch."""
    kinds: frozenset[int]
    """The set of `Step` values that occur in the record."""
    ready: ReadySteps

    @property
    def has_later(self) -> bool:
        """Whether the record has a COMMIT, HOLD or RELEASE step, which continues a transaction prepared earlier."""
        return not self.kinds.isdisjoint(LATER_STEPS)


class Ahead(NamedTuple):
    """A log record that was loaded before it was committed."""

    data: bytes | memoryview
    head: Head
    """The journal head at the time of loading."""
    loaded: Loaded | LoadedSteps

    def is_of(self, data: bytes | memoryview, head: Head) -> bool:
        """Return whether this preload is for the same record object and nothing has been applied since."""
        return self.data is data and self.head is head


def load_events(loader: Loader, ids: IdempotencyIndex, record: LogRecord, *, ahead: bool = False) -> Loaded:
    """Load an EVENTS record for the kernel.

    If `is_preload` is true, the record may never be applied, so its ids are not added to the Bloom filter until
    `IdempotencyIndex.register` is called.
    """
    buffer = room_for(len(record.preamble), len(record.rows))
    buffer.rows[:] = record.rows
    lookup = ids.find(buffer.rows) if ahead else ids.meet(buffer.rows)
    return Loaded(
        record, buffer, lookup, make_ready(buffer.rows, loader.known_here(buffer.rows, lookup), record.in_order)
    )


def load_steps(loader: Loader, record: LogRecord) -> LoadedSteps:
    """Load the STEPS record that is applied next. Raises `StepsDecodeError`."""
    buffer, steps, summary = _read_steps(record)
    known, lookup = loader.load_steps(steps, summary.kinds)
    return LoadedSteps(record, buffer, lookup, summary.kinds, make_steps_ready(steps, known, summary))


def load_first_steps(loader: Loader, ids: IdempotencyIndex, record: LogRecord) -> LoadedSteps | None:
    """Preload a STEPS record that may never be applied, without adding its ids to the Bloom filter.

    Returns None unless the record has only batched first steps. Later steps are not worth preloading, because no caller
    waits for them. Raises `StepsDecodeError`.
    """
    buffer, steps, summary = _read_steps(record)
    if not steps.compact or not summary.kinds <= FIRST_STEPS:
        return None
    lookup = ids.find(buffer.rows)
    ready = make_steps_ready(steps, loader.known(buffer.rows, lookup), summary)
    return LoadedSteps(record, buffer, lookup, summary.kinds, ready)


def _read_steps(record: LogRecord) -> tuple[Room, StepRecord, Outline]:
    """Copy a STEPS record's rows into a new block buffer, and decode and summarize its steps."""
    buffer = room_for(len(record.preamble), len(record.rows), len(record.extra))
    buffer.rows[:] = record.rows
    steps = decode_steps(buffer.rows, record.extra)
    return buffer, steps, outline_of(steps, record.extra)


# Replay repeats the recorded effects of a block on the ledger state, without validating anything.


def replay_block(book: Book, block: Block) -> None:
    """Apply the recorded effects of one journal block to a ledger state. Raises `EngineStopped(DATA_DAMAGED)`."""
    if kind_of(block.preamble) == RecordKind.CHANGE:
        apply_change(book, decode_change(block.extra), block.header.timestamp_ns)
    elif not len(block.rows):
        advance(book, block.rows, block.header.timestamp_ns, version_of(block.preamble))
    elif not block.extra:
        replay_rows(book, block.rows, block.header.timestamp_ns, block.origins)
    elif kind_of(block.preamble) == RecordKind.STEPS:
        replay_steps(
            book, block.rows, block.extra, block.header.timestamp_ns, version_of(block.preamble), block.origins
        )
    else:
        apply_settings(book, decode_settings(block.extra), block.header.timestamp_ns)


UNSAVED_BYTES_MAX: Final = 16 << 20
"""If unsaved blocks exceed this size, applying a record blocks until they are saved."""
Results: TypeAlias = npt.NDArray[np.void] | StepAnswers
_NO_RESULTS: Final = np.empty(0, RESULT)
_REPLAYED: Final = np.uint16(ResultFlag.REPLAYED)
_BEGINNING: Final = np.array([Step.RESERVE, Step.DECIDE], np.uint8)


class StoredState(NamedTuple):
    """The recovered state that a state machine starts from. `engine.storage.recovery` builds it."""

    store: Store
    book: Book
    ids: IdempotencyIndex
    checkpoints: Checkpoints
    head: Head


class Unpacked(NamedTuple):
    """The effects of a log record that has changed the ledger state but has no journal block yet."""

    log_index: int
    term: int
    record: LogRecord
    applied: Applied | AppliedSteps
    room: Room | None = None
    """The buffer in which the rows were applied, which becomes the block."""
    later: Later | None = None
    met: Named | None = None
    was_ahead: bool = False
    """Whether the record was preloaded, in which case its ids are not in the Bloom filter yet."""


class StateMachine:
    """Applies committed log records to one group's ledger state and saves the results.

    Use it on one thread at a time.
    """

    def __init__(self, state: StoredState) -> None:
        """Start from a recovered state."""
        self.on_rows: list[Callable[[Words], None]] = []
        """Callbacks that receive the journal rows of each applied record. They must not modify the rows or raise."""
        self.on_repeats: list[Callable[[npt.NDArray[np.uint64], int], None]] = []
        """Callbacks for retries.

        They receive the positions of the stored rows that answered, and the log index of the record that carried the
        retry, or 0 if there was none.
        """
        self.go_on_from(state)

    def go_on_from(self, state: StoredState) -> None:
        """Switch to another recovered state, after the current store was closed.

        References to this object and registered callbacks stay valid.
        """
        self._store, self.book, self._ids, self._checkpoints, self._head = state
        self._saved = self._head
        self._recent = self._store.journal.recent
        self._unsaved_bytes = 0
        self._saver = Saver()
        self._failed = False
        """True after a failure, and also while an operation is half done.

        No new operation may start while it is set.
        """
        self._ahead: Ahead | None = None
        self._unpacked: Unpacked | None = None
        self.loader = Loader(self.book, self._ids, self._store.journal)
        self.answering = Answering(self.loader.chain_states, self._store.journal)
        self._open_chains = OpenChains(self.book, self.loader.chain_states)
        self._chains_on = ChainsOnAccounts(self.book, self._store.journal)

    @property
    def store(self) -> Store:
        """The underlying store. Other threads may read its journal and copy it."""
        return self._store

    @property
    def head(self) -> Head:
        """The log index, next position and state hash after the last applied record, whether saved or not."""
        return self._head

    @property
    def state_hash(self) -> bytes:
        """The state hash at `applied_index`. Replicas that differ at the same log index have diverged."""
        return self._head.hash

    @property
    def applied_index(self) -> int:
        """The log index of the last applied record."""
        return self._head.log_index

    @property
    def synced_log_index(self) -> int:
        """The log index up to which all records are durable in the store, so that the Raft log may discard them."""
        return self._saved.log_index

    def apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply one committed record in memory, and return one `RESULT` per row or the responses to its steps.

        A record that was already applied, in this process or an earlier one, changes nothing and has no results. Raises
        `EngineStopped`, after which the state machine is unusable.
        """
        results = self.judge(log_index, term, record)
        self.pack()
        return results

    def begin_as(self, path: tuple[int, ...], *, copies: bool = True) -> None:
        """Declare that this empty journal will start with the journals of other groups.

        `lineage` lists those groups in order and ends with this group. See `StoreOrigin` for `is_live_copy`.
        """
        self._store.begin_as(Begun(path, copies=copies))
        self.book.become(path[0], path[1:])

    def take(self, blocks: Iterable[bytes], until: Callable[[], bool] = lambda: False) -> None:
        """Append journal blocks that another replica produced, replaying their effects without validating them.

        Stops as soon as `should_stop` returns true. Raises `EngineStopped`, with DATA_DAMAGED if a block does not
        continue the journal. The blocks before that one stay applied.
        """
        self._require_sound()
        replayed = list[Block]()
        try:
            for data in blocks:
                if until():
                    break
                replayed.append(self._replay(data))
        finally:
            if not self._failed:
                self._ids.add_replayed(replayed)

    def _replay(self, data: bytes) -> Block:
        try:
            header = check_block(data, self._head.hash)
        except BlockDamaged as error:
            message = f"the block after log index {self._head.log_index} does not follow it"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{message} ({error}): start again from another copy") from error
        self._failed = True
        block = decode_block(data)
        if kind_of(block.preamble) == RecordKind.TEXTS:
            self._store.texts.take(block.extra)
        elif kind_of(block.preamble) == RecordKind.CHANGE:
            self._store.beside.take(decode_change(block.extra))
        replay_block(self.book, block)
        for callback in self.on_rows:
            callback(block.rows)
        self._recent.append(PackedBlock(header.first_position, header.log_index, data), header.rows)
        self._unsaved_bytes += len(data)
        self._head = Head(header.log_index, header.term, header.end_position, header.hash)
        self._failed = False
        return block

    def prepare(self, record: bytes | memoryview) -> None:
        """Preload the record that will be applied next if it is committed. Raises `EngineStopped`.

        No state changes. `begin_apply` uses the preloaded data only if it receives the same object and nothing was
        applied in between.
        """
        self._require_sound()
        kind, log_index = kind_of(record), self._head.log_index + 1
        loaded: Loaded | LoadedSteps | None = None
        if kind == RecordKind.EVENTS:
            loaded = load_events(self.loader, self._ids, self._decode(log_index, record), ahead=True)
        elif kind == RecordKind.STEPS:
            with _reading_steps(log_index):
                loaded = load_first_steps(self.loader, self._ids, self._decode(log_index, record))
        if loaded is not None:
            self._ahead = Ahead(record, self._head, loaded)

    def judge(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Run the first half of `apply`, which changes the ledger state and returns the responses.

        Call `finish_apply` next, before reading this object or its ledger state. Any other operation raises
        `EngineStopped`.
        """
        if log_index <= self._head.log_index:
            return _NO_RESULTS
        self._require_sound()
        self._failed = True
        results = self._judge(log_index, term, record)
        self._failed = self._unpacked is not None
        return results

    def pack(self) -> None:
        """Run the second half of `apply`: append the journal block if that is still pending, and copy part of a
        checkpoint.
        """
        pending, self._unpacked = self._unpacked, None
        if pending is not None:
            self._append(pending)
            self._failed = False
        self._checkpoints.copy_on(self.book, self._head)
        if self._unsaved_bytes > UNSAVED_BYTES_MAX:
            self.end_save(wait=True)
            if self._unsaved_bytes > UNSAVED_BYTES_MAX:
                self.save()

    def asked(self, steps: StepRecord) -> StepAnswers:
        """Respond to steps of any kind with the stored state of their transactions, without writing to the log."""
        responses = self.answering.asked(steps.steps)
        self._note_repeated_steps(steps.steps, responses, 0)
        return responses

    def open_ages(self) -> Words:
        """Return the journal position and prepare time of each open cross-group transaction, shape (n, 2)."""
        return ages_of(self.book)

    def open_chains(self, after_position: int, count: int) -> list[OpenChain]:
        """Return up to `count` prepared transactions that await their coordinator's decision, in order of position.

        The page starts after `after_position`. Pass -1 for the first page.
        """
        return self._open_chains.secured(after_position, count)

    def chains_on(self, accounts: npt.NDArray[np.int64]) -> OpenAt:
        """Return references to the open cross-group transactions on `accounts`, which are rows of the account table."""
        return self._chains_on.on(accounts)

    def still_open(self, chains: OpenAt) -> npt.NDArray[np.bool_]:
        """Return which of the referenced transactions and reservations are still open."""
        return still_open(self.book, chains)

    def opened_at(self, found: OpenAt, count: int) -> list[OpenChain]:
        """Return the details of up to `count` referenced transactions that are still open, oldest first."""
        return opened_at(self.book, self.loader.chain_states, found, count)

    def overdue_on(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenAt:
        """Return references to the overdue reservations on `accounts` that other groups coordinate.

        `accounts` are rows of the account table.
        """
        return overdue_on(self.book, accounts, now_ns)

    def under_way(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenAt:
        """Return references to the open transactions and overdue reservations on `accounts` that other groups must
        resolve.
        """
        return np.concatenate((self.chains_on(accounts), self.overdue_on(accounts, now_ns)))

    def waiting(self, moment_ns: int) -> OpenAt:
        """Return references to the transactions prepared at or before `moment_ns` that are still open, in order of
        position.
        """
        return self._open_chains.waiting(moment_ns)

    def overdue(self, now_ns: int) -> OpenAt:
        """Return references to the reservations that are past their deadline but that another group must end, in order
        of position.
        """
        return self._open_chains.overdue(now_ns)

    def told(self, found: OpenAt) -> list[OpenChain]:
        """Return the details of the referenced transactions that are still open, in the order given."""
        return self._open_chains.told(found)

    def save(self) -> None:
        """Make everything applied so far durable in one synced transaction, with a bounded share of background writes.

        Raises `EngineStopped`, after which the state machine is unusable.
        """
        save = self._next_save()
        if save is not None:
            self._failed = True
            save.write()
            self._note_saved(save)
        self._failed = False

    def begin_save(self, written: Callable[[], None]) -> bool:
        """Start a save on the save thread, so that more records can be applied meanwhile.

        A save also advances merges and checkpoints. The save thread calls `on_done` at the end, and the owner must then
        call `end_save`. Returns False, and never calls `on_done`, if there is nothing to write.
        """
        save = self._next_save()
        self._failed = False
        if save is not None:
            self._saver.begin(save, written)
        return save is not None

    def end_save(self, *, wait: bool = False) -> None:
        """Complete the background save if it has finished, or wait for it if `wait` is true. Raises `EngineStopped`."""
        failed, self._failed = self._failed, True
        save = self._saver.take(wait=wait)
        if save is not None:
            self._note_saved(save)
        self._failed = failed

    def checkpoint(self) -> None:
        """Save everything and write a checkpoint of the current state, so that the next startup has nothing to
        replay.
        """
        self.end_save(wait=True)
        while self._checkpoints.in_progress or self._is_unsaved:
            self.save()
        if self._checkpoints.manifest.log_index != self._head.log_index and not self._store.is_map_short:
            self._checkpoints.begin(self.book)
            self._checkpoints.copy_on(self.book, self._head, None)
            while self._checkpoints.in_progress:
                self.save()

    def close(self) -> None:
        """Write a checkpoint, stop the background threads and close the store. After a failure, skip the checkpoint."""
        if not self._failed:
            self.checkpoint()
        self.abandon()

    def abandon(self) -> None:
        """Close the store without saving or checkpointing, because another store is about to replace it."""
        self._failed = True
        self._saver.close()
        self._ids.close()
        self._store.close()

    def space(self, disk_bytes_spare: int) -> Space:
        """Return the store's disk and map usage. Any thread may call this."""
        return self._store.space(disk_bytes_spare)

    @property
    def _is_unsaved(self) -> bool:
        return self._saved.log_index < self._head.log_index

    @property
    def _at_rest(self) -> bool:
        return self._ids.stored.idle and not self._checkpoints.in_progress

    def _decode(self, log_index: int, record: bytes | memoryview) -> LogRecord:
        try:
            return decode_log_record(record)
        except LogRecordDamaged as error:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED, f"log record {log_index}: {error}; restore or replace this replica"
            ) from error

    def _judge(self, log_index: int, term: int, data: bytes | memoryview) -> Results:
        preloaded = self._ahead
        if preloaded is not None and preloaded.is_of(data, self._head):
            self._ahead, loaded = None, preloaded.loaded
            if isinstance(loaded, LoadedSteps):
                return self._judge_steps(log_index, term, loaded, was_ahead=True)
            return self._judge_events(log_index, term, loaded, was_ahead=True)
        record = self._decode(log_index, data)
        if record.kind == RecordKind.EVENTS:
            return self._judge_events(log_index, term, load_events(self.loader, self._ids, record))
        if record.kind == RecordKind.STEPS:
            with _reading_steps(log_index):
                steps = load_steps(self.loader, record)
            return self._judge_steps(log_index, term, steps)
        return self._take_over(log_index, term, record)

    def _take_over(self, log_index: int, term: int, record: LogRecord) -> Results:
        """Apply a record that has no transfer rows: settings, a change or texts."""
        if record.kind == RecordKind.SETTINGS:
            applied = apply_settings(self.book, decode_settings(record.extra), record.timestamp_ns)
        elif record.kind == RecordKind.CHANGE:
            change = decode_change(record.extra)
            self._store.beside.take(change)
            applied = apply_change(self.book, change, record.timestamp_ns)
        else:
            self._store.texts.take(record.extra)
            applied = pass_time(self.book, record.timestamp_ns)
        self._append(Unpacked(log_index, term, record, applied))
        return applied.results

    def _judge_events(self, log_index: int, term: int, loaded: Loaded, *, was_ahead: bool = False) -> Results:
        record, buffer, lookup, ready = loaded
        applied = apply_ready(self.book, ready, record.timestamp_ns, record.version)
        self._unpacked = Unpacked(log_index, term, record, applied, buffer, None, lookup, was_ahead)
        is_retry = applied.results["flags"] & _REPLAYED
        if is_retry.any():
            self._note_repeats(applied.results["position"][is_retry != 0], log_index)
        return applied.results

    def _judge_steps(self, log_index: int, term: int, loaded: LoadedSteps, *, was_ahead: bool = False) -> StepAnswers:
        record, buffer, lookup, kinds, ready = loaded
        applied, steps = apply_ready_steps(self.book, ready, record.timestamp_ns, record.version), ready.steps.steps
        later_steps = None
        if loaded.has_later and (lookup is None or not is_whole(applied.rows, lookup)):
            later_steps = later_of(steps[applied.changed], self.book.next_position)
        record = record._replace(extra=applied.extra)
        pending = Unpacked(log_index, term, record, applied, buffer, later_steps, lookup, was_ahead)
        if are_complete(applied.changed, kinds):
            self._unpacked = pending
            return applied.answers
        self._append(pending)  # Some responses are read from the journal, so it must have this record first.
        responses = self.answering.complete(steps, applied.answers, applied.changed, kinds)
        self._note_repeated_steps(steps, responses, log_index)
        return responses

    def _note_repeated_steps(self, steps: npt.NDArray[np.void], answers: StepAnswers, log_index: int) -> None:
        """Report as retries the RESERVE and DECIDE steps that were answered from a stored state."""
        step_responses = answers.answers
        is_retry = (
            np.isin(steps["step"], _BEGINNING)
            & (step_responses["flags"] & ON_RECORD != 0)
            & (step_responses["state"] != State.NONE)
        )
        if is_retry.any():
            self._note_repeats(step_responses["position"][is_retry], log_index)

    def _note_repeats(self, positions: npt.NDArray[np.uint64], log_index: int) -> None:
        for callback in self.on_repeats:
            callback(positions, log_index)

    def _append(self, done: Unpacked) -> None:
        """Encode an applied record as the next journal block, index its ids and advance the head."""
        log_index, term, record, applied, buffer, later_steps, lookup, was_preloaded = done
        rows, end = len(applied.rows), self.book.next_position
        position = end - rows
        data, digest = encode_block(
            applied,
            preamble=record.preamble,
            extra=record.extra,
            log_index=log_index,
            term=term,
            first_position=position,
            previous=self._head.hash,
            room=buffer,
        )
        if was_preloaded and lookup is not None:
            self._ids.met(lookup)
        self._ids.add(applied.rows, position, later_steps, lookup)
        for callback in self.on_rows:
            callback(applied.rows)
        self._recent.append(PackedBlock(position, log_index, data), rows)
        self._unsaved_bytes += len(data)
        self._head = Head(log_index, term, end, digest)

    def _next_save(self) -> Save | None:
        """Wait for the previous save, and then choose the contents of the next. Return None if there is nothing to
        write.

        This leaves the state machine marked as failed, and the caller must clear the mark.
        """
        self._require_sound()
        self.end_save(wait=True)
        self._failed = True
        is_map_nearly_full = self._store.is_map_short  # The remaining space is reserved for journal blocks.
        if self._checkpoints.due(self.book) and not is_map_nearly_full:
            self._checkpoints.begin(self.book)
        self._checkpoints.copy_on(self.book, self._head, COPIED_PER_SAVE)
        self._checkpoints.write_next()
        if not self._is_unsaved and self._at_rest:
            return None
        self._store.texts.begin_save()
        self._store.beside.begin_save()
        runs = self._ids.stored.due_writes(merge=not is_map_nearly_full)
        return Save(self._store, self._head, self._recent.unsaved(), self._unsaved_bytes, runs, self._checkpoints)

    def _note_saved(self, save: Save) -> None:
        if save.runs.has_changed:
            self._ids.stored.written()
        self._checkpoints.note(save.journal_bytes)
        self._store.texts.saved()
        self._store.beside.saved()
        self._saved = save.head
        self._unsaved_bytes -= save.journal_bytes
        self._recent.saved(save.head.log_index)

    def _require_sound(self) -> None:
        if self._failed:
            raise EngineStopped(ExitCode.APPLY_FAILED, "an earlier record could not be applied: restart this replica")


@contextmanager
def _reading_steps(log_index: int) -> Iterator[None]:
    try:
        yield
    except StepsDamaged as error:
        message = f"log record {log_index}: {error}; restore or replace this replica"
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
