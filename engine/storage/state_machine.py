"""The state machine of one replica: `load → apply → save` over the log's committed records.

Every method belongs to one thread at a time, which has the machine; the state needs no locks. `apply` changes memory
only and `save` makes it durable: everything applied since the last `save`, its blocks, log index and running hash, in
one synced transaction. What fails in either ends the process: a committed record is never skipped, and a half-applied
one is not built upon. `begin_save` has another thread write, while more is applied.

Where somebody waits for one small record, `prepare` may load it before it is committed, and `apply` be called in its
two halves: `judge`, which has the answers, and `pack`, before anything else.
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

# One save of a store: what goes into its next transaction, chosen while nothing else changes.
#
# A save mostly waits for the disk. So it may be written by a thread of its own, while more is applied: nothing in here
# changes any more, and the checkpoint in progress is its own until it ends.


class Save(NamedTuple):
    """What one transaction makes durable."""

    store: Store
    head: Head
    """Up to which record."""
    blocks: list[PackedBlock]
    journal_bytes: int
    runs: DueWrites
    checkpoints: Checkpoints

    def write(self) -> None:
        """Write and sync all of it, on any thread; raises `EngineStopped`, after which nothing may be written."""
        store = self.store
        with writing(store.environment, store.folder) as transaction:
            store.append(transaction, self.blocks)
            write_head(transaction, store.state, self.head)
            self.runs.write(transaction)
            self.checkpoints.write(transaction)
        store.runs.map_written()
        store.resident.bound()  # merges read all that they merge through the map


class Saver:
    """Writes one save at a time, on a thread of its own."""

    def __init__(self) -> None:
        """Nothing is written yet."""
        self._thread = threads.pool("save", gives_way=True)
        self._save: Save | None = None
        self._written: Future[None] = Future()

    def begin(self, save: Save, written: Callable[[], None]) -> None:
        """Write a save; `written` is called from there at its end, however that is."""
        self._save, self._written = save, self._thread.submit(save.write)
        self._written.add_done_callback(lambda _: written())

    def take(self, *, wait: bool) -> Save | None:
        """Return the save that was written; None if there is none, or it is not done and `wait` is false. Raises as
        `Save.write`."""
        if self._save is None or not (wait or self._written.done()):
            return None
        save, self._save = self._save, None
        self._written.result()
        return save

    def close(self) -> None:
        """Wait for what is being written, whatever becomes of it."""
        self._thread.shutdown()


# Load ahead: what applying a record only reads, read before the record is committed.
#
# A leader that waits for a follower has nothing else to do. What it loads then holds as long as nothing is applied in
# between, and is forgotten otherwise: no answer and no row depend on whether something was loaded ahead.


class Loaded(NamedTuple):
    """An EVENTS record with what the store knows of its ids, laid out for the kernel."""

    record: LogRecord
    room: Room
    """Its rows are to become the journal's."""
    named: Named
    ready: Ready


class LoadedSteps(NamedTuple):
    """A STEPS record likewise."""

    record: LogRecord
    room: Room
    met: Named | None
    """What `IdempotencyIndex.meet` said of its ids, or would have; None where they were only looked for."""
    kinds: frozenset[int]
    """The steps that occur."""
    ready: ReadySteps

    @property
    def has_later(self) -> bool:
        """Whether steps of chains that are on record already are among them."""
        return not self.kinds.isdisjoint(LATER_STEPS)


class Ahead(NamedTuple):
    """A record that was loaded and is not applied."""

    data: bytes | memoryview
    head: Head
    """The state that was looked at."""
    loaded: Loaded | LoadedSteps

    def is_of(self, data: bytes | memoryview, head: Head) -> bool:
        """Whether this is what would be loaded now: of the very same bytes, with nothing applied since."""
        return self.data is data and self.head is head


def load_events(loader: Loader, ids: IdempotencyIndex, record: LogRecord, *, ahead: bool = False) -> Loaded:
    """Load an EVENTS record. ahead: it may never be applied, so its ids are looked for and not met
    (`IdempotencyIndex.met`)."""
    room = room_for(len(record.preamble), len(record.rows))
    room.rows[:] = record.rows
    named = ids.find(room.rows) if ahead else ids.meet(room.rows)
    return Loaded(record, room, named, make_ready(room.rows, loader.known_here(room.rows, named), record.in_order))


def load_steps(loader: Loader, record: LogRecord) -> LoadedSteps:
    """Load a STEPS record that is applied next. Raises `StepsDamaged`."""
    room, steps, outline = _read_steps(record)
    known, met = loader.load_steps(steps, outline.kinds)
    return LoadedSteps(record, room, met, outline.kinds, make_steps_ready(steps, known, outline))


def load_first_steps(loader: Loader, ids: IdempotencyIndex, record: LogRecord) -> LoadedSteps | None:
    """Load a STEPS record that may never be applied: so its ids are looked for and not met (`IdempotencyIndex.met`).

    None where it has steps of chains that are on record: their callers wait for nothing. Raises `StepsDamaged`.
    """
    room, steps, outline = _read_steps(record)
    if not steps.compact or not outline.kinds <= FIRST_STEPS:
        return None
    named = ids.find(room.rows)
    ready = make_steps_ready(steps, loader.known(room.rows, named), outline)
    return LoadedSteps(record, room, named, outline.kinds, ready)


def _read_steps(record: LogRecord) -> tuple[Room, StepRecord, Outline]:
    """Put the rows of a STEPS record where the journal's are to be, and read what is to be done with them."""
    room = room_for(len(record.preamble), len(record.rows), len(record.extra))
    room.rows[:] = record.rows
    steps = decode_steps(room.rows, record.extra)
    return room, steps, outline_of(steps, record.extra)


# What a stored block did to the book, done again: nothing is judged.


def replay_block(book: Book, block: Block) -> None:
    """Roll a book forward over one block. Raises DATA_DAMAGED."""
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
"""Blocks that wait for `save`; with more, `apply` saves by itself."""
Results: TypeAlias = npt.NDArray[np.void] | StepAnswers
_NO_RESULTS: Final = np.empty(0, RESULT)
_REPLAYED: Final = np.uint16(ResultFlag.REPLAYED)
_BEGINNING: Final = np.array([Step.RESERVE, Step.DECIDE], np.uint8)


class StoredState(NamedTuple):
    """What a state machine goes on from (`engine.storage.recovery` opens it)."""

    store: Store
    book: Book
    ids: IdempotencyIndex
    checkpoints: Checkpoints
    head: Head


class Unpacked(NamedTuple):
    """What a record did to the book, that the journal does not know yet."""

    log_index: int
    term: int
    record: LogRecord
    applied: Applied | AppliedSteps
    room: Room | None = None
    """Where it was applied, for its block."""
    later: Later | None = None
    met: Named | None = None
    was_ahead: bool = False
    """It was loaded ahead: its ids are not in the filter yet."""


class StateMachine:
    """One group's state on this replica. See the module's docstring."""

    def __init__(self, state: StoredState) -> None:
        """Go on from the state that was recovered."""
        self.on_rows: list[Callable[[Words], None]] = []
        """Called with the journal rows of each record as it is applied: to look at them, not to change or to raise."""
        self.on_repeats: list[Callable[[npt.NDArray[np.uint64], int], None]] = []
        """Called with the positions of rows that answered what was asked for again, and the log index of the record
        that asked; 0 where none did."""
        self.go_on_from(state)

    def go_on_from(self, state: StoredState) -> None:
        """Go on from another state, once this one's store is closed: whoever holds this machine sees the new state from
        now on, and whoever watches goes on watching."""
        self._store, self.book, self._ids, self._checkpoints, self._head = state
        self._saved = self._head
        self._recent = self._store.journal.recent
        self._unsaved_bytes = 0
        self._saver = Saver()
        self._failed = False
        """Or half done: nothing but what ends that may go on from here."""
        self._ahead: Ahead | None = None
        self._unpacked: Unpacked | None = None
        self.loader = Loader(self.book, self._ids, self._store.journal)
        self.answering = Answering(self.loader.chain_states, self._store.journal)
        self._open_chains = OpenChains(self.book, self.loader.chain_states)
        self._chains_on = ChainsOnAccounts(self.book, self._store.journal)

    @property
    def store(self) -> Store:
        """The store: other threads may read its journal, and copy it."""
        return self._store

    @property
    def head(self) -> Head:
        """Where memory stands: log index, next position, running hash."""
        return self._head

    @property
    def state_hash(self) -> bytes:
        """The running hash at `applied_index`: equal on all replicas at an equal index, or one of them is wrong."""
        return self._head.hash

    @property
    def applied_index(self) -> int:
        """The log index of the last record applied."""
        return self._head.log_index

    @property
    def synced_log_index(self) -> int:
        """All records up to here are durable in the store: the log may forget them."""
        return self._saved.log_index

    def apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply one committed record in memory; return one `RESULT` per row, in its order, or the answers to its steps.

        A record that was applied before, in this run or an earlier one, changes nothing and has no results. Raises
        `EngineStopped`, after which nothing works any more.
        """
        results = self.judge(log_index, term, record)
        self.pack()
        return results

    def begin_as(self, path: tuple[int, ...], *, copies: bool = True) -> None:
        """Take the journals of these groups, in order, for the beginning of that of the last one, which is empty;
        copies: see `Begun`."""
        self._store.begin_as(Begun(path, copies=copies))
        self.book.become(path[0], path[1:])

    def take(self, blocks: Iterable[bytes], until: Callable[[], bool] = lambda: False) -> None:
        """Take over the next blocks of the journal as another replica made them: what they did is done again, unjudged.
        None are once `until` says so.

        Raises `EngineStopped`, DATA_DAMAGED in particular if one is not the next one; those before it are taken."""
        self._require_sound()
        taken = list[Block]()
        try:
            for data in blocks:
                if until():
                    break
                taken.append(self._replay(data))
        finally:
            if not self._failed:
                self._ids.add_replayed(taken)

    def _replay(self, data: bytes) -> Block:
        try:
            header = check_block(data, self._head.hash)
        except BlockDamaged as error:
            words = f"the block behind log index {self._head.log_index} does not follow it"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{words} ({error}): begin anew with another copy") from error
        self._failed = True
        block = decode_block(data)
        if kind_of(block.preamble) == RecordKind.TEXTS:
            self._store.texts.take(block.extra)
        elif kind_of(block.preamble) == RecordKind.CHANGE:
            self._store.beside.take(decode_change(block.extra))
        replay_block(self.book, block)
        for tell in self.on_rows:
            tell(block.rows)
        self._recent.append(PackedBlock(header.first_position, header.log_index, data), header.rows)
        self._unsaved_bytes += len(data)
        self._head = Head(header.log_index, header.term, header.end_position, header.hash)
        self._failed = False
        return block

    def prepare(self, record: bytes | memoryview) -> None:
        """Load a record that will be applied next, if it is committed. Nothing changes, but that `judge` has less to
        do if it gets this very object, and nothing was applied in between. Raises `EngineStopped`."""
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
        """The first half of `apply`: everything that the answers need. `pack` must be called next, before anything is
        asked of this machine or of its book; what is done to it otherwise raises `EngineStopped`."""
        if log_index <= self._head.log_index:
            return _NO_RESULTS
        self._require_sound()
        self._failed = True
        results = self._judge(log_index, term, record)
        self._failed = self._unpacked is not None
        return results

    def pack(self) -> None:
        """The second half of `apply`: the journal's next block, if that is not done, and some of a checkpoint."""
        done, self._unpacked = self._unpacked, None
        if done is not None:
            self._append(done)
            self._failed = False
        self._checkpoints.copy_on(self.book, self._head)
        if self._unsaved_bytes > UNSAVED_BYTES_MAX:
            self.end_save(wait=True)
            if self._unsaved_bytes > UNSAVED_BYTES_MAX:
                self.save()

    def asked(self, steps: StepRecord) -> StepAnswers:
        """Answer steps, of whatever sort, with the states that are on record under their chains' ids; logs nothing."""
        answers = self.answering.asked(steps.steps)
        self._note_repeated_steps(steps.steps, answers, 0)
        return answers

    def open_ages(self) -> Words:
        """Return position and time of each open chain (`engine.storage.cross_group.open_transactions.ages_of`)."""
        return ages_of(self.book)

    def open_chains(self, after_position: int, count: int) -> list[OpenChain]:
        """Return the chains secured here that wait for their coordinator's decision, in order of position, at most
        `count` behind `after_position` (-1: from the first)."""
        return self._open_chains.secured(after_position, count)

    def chains_on(self, accounts: npt.NDArray[np.int64]) -> OpenAt:
        """Return the chains that are open on accounts, by their rows in the book (`chains.open_chains`)."""
        return self._chains_on.on(accounts)

    def still_open(self, chains: OpenAt) -> npt.NDArray[np.bool_]:
        """Tell what of this, as `chains_on` and `overdue_on` gave it, is open still."""
        return still_open(self.book, chains)

    def opened_at(self, found: OpenAt, count: int) -> list[OpenChain]:
        """Return the chains of what of this is open still, at most `count`, the longest open first."""
        return opened_at(self.book, self.loader.chain_states, found, count)

    def overdue_on(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenAt:
        """Return the overdue holds of other groups on accounts, by their rows
        (`engine.storage.cross_group.open_transactions`)."""
        return overdue_on(self.book, accounts, now_ns)

    def under_way(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenAt:
        """Return what another group decides, or has let expire, on accounts, by their rows."""
        return np.concatenate((self.chains_on(accounts), self.overdue_on(accounts, now_ns)))

    def waiting(self, moment_ns: int) -> OpenAt:
        """Return the chains secured here that wait for their coordinator since a moment or longer, by position."""
        return self._open_chains.waiting(moment_ns)

    def overdue(self, now_ns: int) -> OpenAt:
        """Return what this group still holds, though another one decides it and its deadline is past, by position."""
        return self._open_chains.overdue(now_ns)

    def told(self, found: OpenAt) -> list[OpenChain]:
        """Return the chains of what of this, as `waiting` or `overdue` gave it, is open still, in its order."""
        return self._open_chains.told(found)

    def save(self) -> None:
        """Make everything applied so far durable, in one synced transaction; carry a bounded share of what the
        background has ready. Raises `EngineStopped`, after which nothing works any more."""
        save = self._next_save()
        if save is not None:
            self._failed = True
            save.write()
            self._note_saved(save)
        self._failed = False

    def begin_save(self, written: Callable[[], None]) -> bool:
        """Let another thread do the same, or bring merges and checkpoints on, while more is applied. It calls `written`
        at the end, behind which `end_save` is due. False: there was nothing to do, and `written` is not called."""
        save = self._next_save()
        self._failed = False
        if save is not None:
            self._saver.begin(save, written)
        return save is not None

    def end_save(self, *, wait: bool = False) -> None:
        """Take note of what another thread has saved, if it has, or once it has. Raises as `save`."""
        failed, self._failed = self._failed, True
        save = self._saver.take(wait=wait)
        if save is not None:
            self._note_saved(save)
        self._failed = failed

    def checkpoint(self) -> None:
        """Save, and let a checkpoint of this very moment count, so that the next start has nothing to roll forward."""
        self.end_save(wait=True)
        while self._checkpoints.in_progress or self._is_unsaved:
            self.save()
        if self._checkpoints.manifest.log_index != self._head.log_index and not self._store.is_map_short:
            self._checkpoints.begin(self.book)
            self._checkpoints.copy_on(self.book, self._head, None)
            while self._checkpoints.in_progress:
                self.save()

    def close(self) -> None:
        """A clean stop: checkpoint, end the background, close the store. After a failure: only close."""
        if not self._failed:
            self.checkpoint()
        self.abandon()

    def abandon(self) -> None:
        """Close the store as it is, without a checkpoint: another one is about to take its place."""
        self._failed = True
        self._saver.close()
        self._ids.close()
        self._store.close()

    def space(self, disk_bytes_spare: int) -> Space:
        """Tell what room the store has (`Store.space`); any thread may ask."""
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
        ahead = self._ahead
        if ahead is not None and ahead.is_of(data, self._head):
            self._ahead, loaded = None, ahead.loaded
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
        """Take what has no rows of callers: settings, and texts."""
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
        record, room, met, ready = loaded
        applied = apply_ready(self.book, ready, record.timestamp_ns, record.version)
        self._unpacked = Unpacked(log_index, term, record, applied, room, None, met, was_ahead)
        repeated = applied.results["flags"] & _REPLAYED
        if repeated.any():
            self._note_repeats(applied.results["position"][repeated != 0], log_index)
        return applied.results

    def _judge_steps(self, log_index: int, term: int, loaded: LoadedSteps, *, was_ahead: bool = False) -> StepAnswers:
        record, room, met, kinds, ready = loaded
        applied, steps = apply_ready_steps(self.book, ready, record.timestamp_ns, record.version), ready.steps.steps
        later = None
        if loaded.has_later and (met is None or not is_whole(applied.rows, met)):
            later = later_of(steps[applied.changed], self.book.next_position)
        record = record._replace(extra=applied.extra)
        done = Unpacked(log_index, term, record, applied, room, later, met, was_ahead)
        if are_complete(applied.changed, kinds):
            self._unpacked = done
            return applied.answers
        self._append(done)  # some are answered from the journal, which must have this record for it
        answers = self.answering.complete(steps, applied.answers, applied.changed, kinds)
        self._note_repeated_steps(steps, answers, log_index)
        return answers

    def _note_repeated_steps(self, steps: npt.NDArray[np.void], answers: StepAnswers, log_index: int) -> None:
        """Note those by which callers' transfers begin here, and which were on record."""
        one = answers.answers
        repeated = np.isin(steps["step"], _BEGINNING) & (one["flags"] & ON_RECORD != 0) & (one["state"] != State.NONE)
        if repeated.any():
            self._note_repeats(one["position"][repeated], log_index)

    def _note_repeats(self, positions: npt.NDArray[np.uint64], log_index: int) -> None:
        for tell in self.on_repeats:
            tell(positions, log_index)

    def _append(self, done: Unpacked) -> None:
        """Make the journal's next block of what was applied, in the room where it was, and know its ids."""
        log_index, term, record, applied, room, later, met, was_ahead = done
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
            room=room,
        )
        if was_ahead and met is not None:
            self._ids.met(met)
        self._ids.add(applied.rows, position, later, met)
        for tell in self.on_rows:
            tell(applied.rows)
        self._recent.append(PackedBlock(position, log_index, data), rows)
        self._unsaved_bytes += len(data)
        self._head = Head(log_index, term, end, digest)

    def _next_save(self) -> Save | None:
        """Choose what to save next, once what was chosen before is saved; None if there is nothing. This machine counts
        as failed until the caller says otherwise."""
        self._require_sound()
        self.end_save(wait=True)
        self._failed = True
        short = self._store.is_map_short  # what must be saved goes first
        if self._checkpoints.due(self.book) and not short:
            self._checkpoints.begin(self.book)
        self._checkpoints.copy_on(self.book, self._head, COPIED_PER_SAVE)
        self._checkpoints.write_next()
        if not self._is_unsaved and self._at_rest:
            return None
        self._store.texts.begin_save()
        self._store.beside.begin_save()
        runs = self._ids.stored.due_writes(merge=not short)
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
        words = f"log record {log_index}: {error}; restore or replace this replica"
        raise EngineStopped(ExitCode.DATA_DAMAGED, words) from error
