"""The state machine of one replica, which loads, applies and saves the committed records of the Raft log.

The state machine belongs to one thread at a time, so it needs no locks. `apply` changes only memory. `save` writes
everything applied since the previous save, with its log index and state hash, in one synced transaction. `begin_save`
does that on another thread while more records are applied. A failure in applying or saving ends the process, because a
committed record must never be skipped and a half-applied record must never be built on.

To cut the latency of a small record, `prepare` may load it before it is committed. `apply` may also be called in two
halves: `begin_apply`, which returns the responses, and then `finish_apply`, which must be the next call. For a record
with a single new transfer, `begin_apply_single` and `finish_apply_single` do the same at a fraction of the cost.
"""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from operator import attrgetter
from typing import Final, NamedTuple, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import (
    StagedBatch,
    advance_position,
    advance_time,
    apply_change,
    apply_settings,
    apply_staged_batch,
    replay_rows,
    stage_batch,
)
from engine.core.apply.marks import attach_marks
from engine.core.apply.single_step import PAYLOAD_BYTES, TAIL_BYTES
from engine.core.apply.steps import StagedSteps, apply_staged_steps, build_step_result, replay_steps, stage_steps
from engine.core.batch_io import RESULT_DTYPE, BatchResult, StepBatchResult
from engine.core.code_sets import is_one_of
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, StepsDecodeError, decode_steps
from engine.core.cross_group.step_responses import (
    ON_RECORD,
    OTHER_TRANSACTION,
    StepResponses,
)
from engine.core.cross_group.step_summary import StepSummary, summarize_steps
from engine.core.formats.log_record import (
    MARK_RULES,
    RUN_RULES,
    LogRecord,
    LogRecordDamaged,
    RecordKind,
    decode_log_record,
    read_encoded_marks,
    read_format_version,
    read_record_kind,
    renumber_caller_rows,
)
from engine.core.formats.records import RECORD_BYTES, Words, as_words
from engine.core.id_claims import ClaimResults, decode_claims
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import ResultFlag
from engine.core.runs.apply import apply_run_record
from engine.core.runs.request import is_run_payload
from engine.core.runs.results import RunResults
from engine.core.settings import decode_settings
from engine.core.settings_change import decode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.host import threads
from engine.storage.batch_loader import BatchLoader
from engine.storage.checkpoint import CHUNKS_COPIED_PER_SAVE, Checkpoints
from engine.storage.cold.records import ReleaseCopies, decode_cold_change
from engine.storage.cross_group.open_transactions import (
    AccountTransactionFinder,
    OpenReferences,
    OpenTransaction,
    OpenTransactionLister,
    check_still_open,
    describe_oldest_open,
    find_overdue_on,
    list_open_transaction_ages,
)
from engine.storage.cross_group.run_loader import list_commit_rows, load_runs
from engine.storage.cross_group.stored_responses import StoredStateResponder, are_responses_complete
from engine.storage.environment import write_transaction
from engine.storage.ids.index import BatchLookup, IdempotencyIndex, LaterSteps, is_entire_batch, select_later_steps
from engine.storage.ids.stored_runs import PendingRunWrites
from engine.storage.journal.block import (
    Block,
    BlockBuffer,
    BlockDamaged,
    allocate_block_buffer,
    check_block,
    decode_block,
    encode_block,
    encode_single_row_block,
)
from engine.storage.journal.journal import JournalHead, StoreOrigin, write_head
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.step_rows import FIRST_STEPS, LATER_STEPS
from engine.storage.single_transfer import SingleStepLoader, SingleTransferLoader
from engine.storage.store import Store, StoreSpace

# The contents of a save are chosen on the apply thread, between two records.
#
# A save mostly waits for the disk, so another thread may write it while more records are applied. That is safe because
# its contents are immutable, and it has exclusive use of the checkpoint being written until it ends.


class SaveBatch(NamedTuple):
    """The journal blocks, id index writes and checkpoint chunks that one LMDB transaction makes durable."""

    store: Store
    head: JournalHead
    """The end of the journal (log index, position and hash) after the last block in this batch."""
    blocks: list[PackedBlock]
    journal_bytes: int
    runs: PendingRunWrites
    checkpoints: Checkpoints

    def write(self) -> None:
        """Write this batch of journal blocks and derived data in one synced LMDB transaction, on any thread.

        Raises `EngineStopped`, after which nothing more may be written.
        """
        store = self.store
        with write_transaction(store.environment, store.folder) as transaction:
            store.append(transaction, self.blocks)
            write_head(transaction, store.state, self.head)
            self.runs.write(transaction)
            self.checkpoints.write(transaction)
            if self.blocks and not store.is_map_nearly_full:
                store.padding.fill(transaction, self.blocks[-1])
        store.resident.enforce_limit()  # Merges read all their input through the memory map.


class BackgroundSaver:
    """Writes batches of journal blocks and derived data to disk on a background thread, one batch at a time."""

    def __init__(self) -> None:
        """Create the thread that writes journal blocks to disk. It starts idle."""
        self._thread = threads.create_thread_pool("save", gives_way=True)
        self._save: SaveBatch | None = None
        self._write_future: Future[None] = Future()

    def begin(self, save: SaveBatch, on_done: Callable[[], None]) -> None:
        """Start writing a batch to disk. The background thread calls `on_done` after the write succeeds or fails."""
        self._save, self._write_future = save, self._thread.submit(save.write)
        self._write_future.add_done_callback(lambda _: on_done())

    def collect(self, *, wait: bool) -> SaveBatch | None:
        """Return the batch that the background thread has finished writing to disk.

        Returns None if there is no batch, or if the write is still running and `wait` is false. Raises `EngineStopped`
        if the write failed.
        """
        if self._save is None or not (wait or self._write_future.done()):
            return None
        save, self._save = self._save, None
        self._write_future.result()
        return save

    def close(self) -> None:
        """Wait for the write to disk that is in progress, ignoring its result, and stop the background thread."""
        self._thread.shutdown()


# Preloading does the read-only part of applying a record before the record is committed.
#
# A leader is idle while it waits for a follower's acknowledgment. The preloaded data is discarded if any other record
# is applied first, so no response and no row depends on whether a record was preloaded.


class LoadedEvents(NamedTuple):
    """A log record of client requests (EVENTS) and the stored transfers that it refers to, ready for the kernel."""

    record: LogRecord
    buffer: BlockBuffer
    """The buffer in which the log record's transfers are applied in place, and which then becomes the journal block."""
    lookup: BatchLookup
    kernel_input: StagedBatch


class LoadedSteps(NamedTuple):
    """A log record of two-phase commit steps and the stored transfers that it refers to, ready for the kernel."""

    record: LogRecord
    buffer: BlockBuffer
    lookup: BatchLookup | None
    """The id index lookup to reuse when the log record's transfer ids are indexed, or None to index them from
    scratch.
    """
    kinds: frozenset[int]
    """The kinds of two-phase commit step (`Step` values) that occur in the log record."""
    kernel_input: StagedSteps

    @property
    def has_later_steps(self) -> bool:
        """Whether the log record commits or aborts a transaction prepared earlier, with a COMMIT, HOLD or
        RELEASE step.
        """
        return not self.kinds.isdisjoint(LATER_STEPS)


class PreloadedRecord(NamedTuple):
    """A log record whose stored transfers were looked up before Raft committed it, so that applying it is faster."""

    data: bytes | memoryview
    head: JournalHead
    """The end of the journal when the record was preloaded. The preload is stale once the journal has advanced."""
    loaded: LoadedEvents | LoadedSteps

    def is_valid_for(self, data: bytes | memoryview, head: JournalHead) -> bool:
        """Return whether this preload is for the same record object and nothing has been applied since."""
        return self.data is data and self.head is head


def load_events(
    loader: BatchLoader, ids: IdempotencyIndex, record: LogRecord, *, is_preload: bool = False
) -> LoadedEvents:
    """Look up the stored transfers that a log record of client requests (EVENTS) refers to, and stage it for applying.

    If `is_preload` is true, the record may never be applied, so its ids are not added to the Bloom filter until
    `IdempotencyIndex.register` is called.
    """
    buffer = allocate_block_buffer(len(record.preamble), len(record.rows))
    buffer.rows[:] = record.rows
    lookup = ids.find(buffer.rows) if is_preload else ids.find_and_register(buffer.rows)
    return LoadedEvents(
        record,
        buffer,
        lookup,
        stage_batch(buffer.rows, loader.load_for_events(buffer.rows, lookup), record.ordered_ranges),
    )


def load_steps(loader: BatchLoader, record: LogRecord) -> LoadedSteps:
    """Look up the stored transfers that a log record of two-phase commit steps refers to, and stage it for applying.

    The record must be the next to be applied. Raises `StepsDecodeError`.
    """
    buffer, steps, summary = _read_steps(record)
    stored_rows, lookup = loader.load_steps(steps, summary.kinds)
    return LoadedSteps(record, buffer, lookup, summary.kinds, stage_steps(steps, stored_rows, summary))


def preload_first_steps(loader: BatchLoader, ids: IdempotencyIndex, record: LogRecord) -> LoadedSteps | None:
    """Preload a log record of two-phase commit steps before Raft commits it, without adding its ids to the Bloom
    filter.

    Returns None unless the record uses the compact format and every step starts a transaction in this group. Steps that
    end a prepared transaction are not worth preloading, because no caller waits for them. Raises `StepsDecodeError`.
    """
    buffer, steps, summary = _read_steps(record)
    if not steps.compact or not summary.kinds <= FIRST_STEPS:
        return None
    lookup = ids.find(buffer.rows)
    kernel_input = stage_steps(steps, loader.load_from_lookup(buffer.rows, lookup), summary)
    return LoadedSteps(record, buffer, lookup, summary.kinds, kernel_input)


def _read_steps(record: LogRecord) -> tuple[BlockBuffer, StepRecord, StepSummary]:
    """Copy a log record's transfers into a new journal block buffer, and decode and summarize its two-phase commit
    steps.
    """
    buffer = allocate_block_buffer(len(record.preamble), len(record.rows), len(record.extra))
    buffer.rows[:] = record.rows
    steps = decode_steps(buffer.rows, record.extra)
    return buffer, steps, summarize_steps(steps, record.extra)


# Replay repeats the recorded effects of a block on the ledger state, without validating anything.


def replay_block(book: LedgerState, block: Block) -> None:
    """Apply the recorded effects of one journal block to a ledger state. Raises `EngineStopped(DATA_DAMAGED)`."""
    if read_record_kind(block.preamble) == RecordKind.CHANGE:
        apply_change(book, decode_change(block.extra), block.header.timestamp_ns)
    elif not len(block.rows):
        advance_position(book, block.rows, block.header.timestamp_ns, read_format_version(block.preamble))
    elif not block.extra:
        replay_rows(book, block.rows, block.header.timestamp_ns, block.origins)
    elif read_record_kind(block.preamble) == RecordKind.STEPS:
        replay_steps(
            book, block.rows, block.extra, block.header.timestamp_ns, read_format_version(block.preamble), block.origins
        )
    else:
        apply_settings(book, decode_settings(block.extra), block.header.timestamp_ns)


UNSAVED_BYTES_MAX: Final = 16 << 20
"""If the unsaved journal blocks exceed this size, applying a log record waits until they are written to disk."""
Results: TypeAlias = npt.NDArray[np.void] | StepResponses | RunResults | ClaimResults
UNREPORTED_BYTES_MAX: Final = 64 * RECORD_BYTES
"""Size at which the rows of single transfers are passed to the `on_rows` callbacks, even if nobody reads."""
_NO_RESULTS: Final = np.empty(0, RESULT_DTYPE)
_REPLAYED: Final = np.uint16(ResultFlag.REPLAYED)
_OPENING_STEPS: Final = (Step.RESERVE, Step.DECIDE)


class StoredState(NamedTuple):
    """The recovered state that a state machine starts from. `engine.storage.recovery` builds it."""

    store: Store
    book: LedgerState
    ids: IdempotencyIndex
    checkpoints: Checkpoints
    head: JournalHead


class PendingBlock(NamedTuple):
    """The effects of a log record that has changed the ledger state but has no journal block yet."""

    log_index: int
    term: int
    record: LogRecord
    applied: BatchResult | StepBatchResult
    buffer: BlockBuffer | None = None
    """The buffer in which the log record's transfers were applied, which becomes the journal block."""
    later_steps: LaterSteps | None = None
    lookup: BatchLookup | None = None
    was_preloaded: bool = False
    """Whether the log record was loaded before Raft committed it, in which case its ids are not in the Bloom filter."""
    settled_ranges: Words | None = None
    """The ranges of earlier journal rows that the record's last rows commit. See `PackedBlock`."""


class StateMachine:
    """Applies committed log records to one group's ledger state and saves the results.

    Use it on one thread at a time.
    """

    def __init__(self, state: StoredState) -> None:
        """Start from the store, ledger state and id index that startup recovered."""
        self.on_rows: list[Callable[[Words], None]] = []
        """Callbacks that receive the journal rows of each applied record. They must not modify the rows or raise.

        After `finish_apply_single`, they receive the rows of several records together (`report_rows`).
        """
        self._unreported_rows = bytearray()
        self.on_retries: list[Callable[[npt.NDArray[np.uint64], int], None]] = []
        """Callbacks that are called when a retried transfer is given its stored outcome.

        They receive the journal positions of the stored transfers, and the log index of the record that carried the
        retry, or 0 if there was none.
        """
        self.switch_to_state(state)

    def switch_to_state(self, state: StoredState) -> None:
        """Switch to a newly recovered store and ledger state, after the current store was closed.

        References to this object and registered callbacks stay valid.
        """
        self._store, self.book, self._ids, self._checkpoints, self._head = state
        self._saved_head = self._head
        self._recent = self._store.journal.recent
        self._unsaved_bytes = 0
        self._saver = BackgroundSaver()
        self._failed = False
        """True after applying or saving has failed, and also while such an operation is half done.

        No new operation may start while it is set.
        """
        self._preloaded: PreloadedRecord | None = None
        self._pending_block: PendingBlock | None = None
        self.loader = BatchLoader(self.book, self._ids, self._store.journal)
        self._single = SingleTransferLoader(self.book, self.loader)
        self._single_step = SingleStepLoader(self.book, self.loader)
        self._pending_step: tuple[int, int, bytes] | None = None
        """The log index, term and journal row of a single step that has no journal block yet."""
        self._single_head: JournalHead | None = None
        """The end of the journal when `prepare` loaded a single record, which is stale after the journal advances."""
        self.responder = StoredStateResponder(self.loader.transaction_states, self._store.journal)
        self._open_transactions = OpenTransactionLister(self.book, self.loader.transaction_states)
        self._transactions_by_account = AccountTransactionFinder(self.book, self._store.journal)

    @property
    def store(self) -> Store:
        """The underlying store. Other threads may read its journal and copy it."""
        return self._store

    @property
    def head(self) -> JournalHead:
        """The log index, next position and state hash after the last applied record, whether saved or not."""
        return self._head

    # These two properties run no Python code, because every record reads them.
    state_hash = cast(bytes, property(attrgetter("_head.hash")))
    """The hash of the journal up to the last applied record. Replicas that differ at one log index have diverged."""
    applied_index = cast(int, property(attrgetter("_head.log_index")))
    """The log index of the last applied record."""

    @property
    def synced_log_index(self) -> int:
        """The log index up to which all records are durable in the store, so that the Raft log may discard them."""
        return self._saved_head.log_index

    def apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply one committed log record in memory, and return its results.

        The results are one `RESULT_DTYPE` per transfer, one response per two-phase commit step, or `RunResults`. A
        record that was already applied, in this process or an earlier one, changes nothing and has no results. Raises
        `EngineStopped`, after which the state machine is unusable.
        """
        if (packed_result := self.begin_apply_single(log_index, record)) is not None:
            self.finish_apply_single(log_index, term)
            self.report_rows()
            return np.frombuffer(bytearray(packed_result), RESULT_DTYPE)
        results = self.begin_apply(log_index, term, record)
        self.finish_apply()
        self.report_rows()
        return results

    def begin_apply_single(self, log_index: int, record: bytes | memoryview) -> bytes | None:
        """Apply a committed record with a single new transfer to the ledger state, and return its packed result.

        Call `finish_apply_single` next. Returns None, having applied nothing, if the record needs `begin_apply`.
        """
        single = self._single
        if log_index <= self._head.log_index or self._failed or record is self._single_step.record:
            return None
        if (single.record is not record or self._single_head is not self._head) and (
            (self._preloaded is not None and self._preloaded.data is record) or not single.load(record)
        ):
            return None
        self._failed, self._single_head = True, None
        if single.is_reservation:
            self.book.ensure_capacity(0, 1)
        packed_result = single.batch.apply(single.timestamp_ns)
        self._failed = packed_result is not None
        return packed_result

    def finish_apply_single(self, log_index: int, term: int) -> None:
        """Append the journal block of the transfer that `begin_apply_single` has applied.

        The `on_rows` callbacks receive its row later, at the latest in `report_rows`.
        """
        single = self._single
        row = single.batch.finish()
        if isinstance(row, bytes):
            position = self._head.next_position
            self._ids.add_single(single.batch.work.batch, position, single.keys, is_dependent=single.is_dependent)
            self._append_single_row(log_index, term, single.batch.time_ns, bytes(single.record[:-RECORD_BYTES]), row)
        else:
            self.report_rows()
            self._append_block(PendingBlock(log_index, term, self._decode(log_index, single.record), row))
        self._failed = False
        self._continue_upkeep()

    def _append_single_row(
        self, log_index: int, term: int, time_ns: int, preamble: bytes, row: bytes, extra: bytes = b""
    ) -> None:
        """Do the work of `_append_block` for one row whose id the caller indexes."""
        _, _, position, previous_hash = self._head
        data, digest = encode_single_row_block(preamble, row, log_index, term, time_ns, position, previous_hash, extra)
        self._recent.append(PackedBlock(position, log_index, data), 1)
        self._unsaved_bytes += len(data)
        self._head = JournalHead(log_index, term, position + 1, digest)
        self._unreported_rows += row
        if len(self._unreported_rows) >= UNREPORTED_BYTES_MAX:
            self.report_rows()

    def begin_apply_step(self, log_index: int, term: int, record: bytes | memoryview) -> StepResponses | None:
        """Do the work of `begin_apply` for a record with the first step of one new transfer, and return its response.

        Call `finish_apply` next. Returns None, having applied nothing, for any other record.
        """
        if log_index <= self._head.log_index or self._failed:
            return None
        self._failed = True
        responses = self._apply_single_step(log_index, term, record)
        self._failed = self._pending_block is not None or self._pending_step is not None
        return responses

    def _apply_single_step(self, log_index: int, term: int, data: bytes | memoryview) -> StepResponses | None:
        """Apply the first step of a single cross-group transfer, or return None if the record must go as a batch."""
        single = self._single_step
        if (single.record is not data or self._single_head is not self._head) and (
            (self._preloaded is not None and self._preloaded.data is data) or not single.load(data)
        ):
            return None
        self._single_head = None
        if not single.batch.apply(single.timestamp_ns):
            return None
        if (row := single.batch.finish(single.packed_response)) is not None:
            self._pending_step = log_index, term, row
            return single.responses
        self.report_rows()
        self._single_step = SingleStepLoader(self.book, self.loader)  # The results below keep the old arrays.
        record = self._decode(log_index, data)
        staged = single.batch.to_staged_steps(record.extra)
        result = build_step_result(self.book, staged, single.batch.stored_count, staged.steps.rows[:0])
        pending_block = PendingBlock(log_index, term, record._replace(extra=result.extra), result)
        return self._respond_to_steps(pending_block, result, staged.steps.steps, FIRST_STEPS)

    def _append_single_step(self, log_index: int, term: int, row: bytes) -> None:
        single = self._single_step
        self._ids.add_single(single.batch.work.batch, self._head.next_position, single.keys, is_dependent=False)
        preamble, payload = bytes(single.record[:-TAIL_BYTES]), bytes(single.record[-PAYLOAD_BYTES:])
        self._append_single_row(log_index, term, single.batch.time_ns, preamble, row, payload)

    def report_rows(self) -> None:
        """Pass the rows of recent single transfers to the `on_rows` callbacks. Call this before reading their state."""
        if self._unreported_rows:
            rows, self._unreported_rows = as_words(self._unreported_rows), bytearray()
            for callback in self.on_rows:
                callback(rows)

    def set_origin(self, lineage: tuple[int, ...], *, is_live_copy: bool = True) -> None:
        """Declare that this empty journal will start with the journals of the groups from which resharding derived it.

        `lineage` lists those groups in order and ends with this group. See `StoreOrigin` for `is_live_copy`.
        """
        self._store.set_origin(StoreOrigin(lineage, is_live_copy=is_live_copy))
        self.book.assume_group(lineage[0], lineage[1:])

    def replay_blocks(self, blocks: Iterable[bytes], should_stop: Callable[[], bool] = lambda: False) -> None:
        """Append journal blocks that another replica produced, replaying their effects without validating them.

        Stops as soon as `should_stop` returns true. Raises `EngineStopped`, with DATA_DAMAGED if a block does not
        continue the journal. The blocks before that one stay applied.
        """
        self._require_not_failed()
        replayed_blocks = list[Block]()
        try:
            for data in blocks:
                if should_stop():
                    break
                replayed_blocks.append(self._replay(data))
        finally:
            if not self._failed:
                self._ids.add_replayed(replayed_blocks)

    def _replay(self, data: bytes) -> Block:
        try:
            header = check_block(data, self._head.hash)
        except BlockDamaged as error:
            message = f"the block after log index {self._head.log_index} does not follow it"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{message} ({error}): start again from another copy") from error
        self.report_rows()
        self._failed = True
        block = decode_block(data)
        if read_record_kind(block.preamble) == RecordKind.TEXTS:
            self._store.texts.add_payload(block.extra)
        elif read_record_kind(block.preamble) == RecordKind.CHANGE:
            self._store.account_metadata.add_change(decode_change(block.extra))
        elif read_record_kind(block.preamble) == RecordKind.COLD:
            self._store.cold.apply(header.log_index, block.extra)
        replay_block(self.book, block)
        for callback in self.on_rows:
            callback(block.rows)
        self._recent.append(PackedBlock(header.first_position, header.log_index, data), header.row_count)
        self._unsaved_bytes += len(data)
        self._head = JournalHead(header.log_index, header.term, header.end_position, header.hash)
        self._failed = False
        return block

    def prepare(self, record: bytes | memoryview) -> None:
        """Look up the stored data for the next log record before Raft commits it, so that applying it is faster.

        The ledger state does not change. `begin_apply` uses the preloaded data only if it receives the same `record`
        object and nothing was applied in between. Raises `EngineStopped`.
        """
        self._single_step.record = b""
        if not self._failed and (self._single.load(record) or self._single_step.load(record)):
            self._single_head = self._head
            return
        self._require_not_failed()
        kind, log_index = read_record_kind(record), self._head.log_index + 1
        loaded_record: LoadedEvents | LoadedSteps | None = None
        if kind == RecordKind.EVENTS:
            loaded_record = load_events(self.loader, self._ids, self._decode(log_index, record), is_preload=True)
        elif kind == RecordKind.STEPS and read_format_version(record) != RUN_RULES:  # Runs are not preloaded.
            with _translate_step_errors(log_index):
                loaded_record = preload_first_steps(self.loader, self._ids, self._decode(log_index, record))
        if loaded_record is not None:
            self._preloaded = PreloadedRecord(record, self._head, loaded_record)

    def begin_apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply a committed log record to the ledger state and return its responses, as the first half of `apply`.

        Call `finish_apply` next, before reading this object or its ledger state. Any other operation raises
        `EngineStopped`.
        """
        if log_index <= self._head.log_index:
            return _NO_RESULTS
        self._require_not_failed()
        if (responses := self.begin_apply_step(log_index, term, record)) is not None:
            return responses
        self._failed = True
        self.report_rows()
        results = self._apply_record(log_index, term, record)
        self._failed = self._pending_block is not None
        return results

    def finish_apply(self) -> None:
        """Finish applying a log record after `begin_apply`, by appending its journal block if that is still pending.

        This also copies a little more of the ledger state for any checkpoint in progress.
        """
        pending_block, self._pending_block = self._pending_block, None
        if pending_block is not None:
            self._append_block(pending_block)
            self._failed = False
        elif self._pending_step is not None:
            pending_step, self._pending_step = self._pending_step, None
            self._append_single_step(*pending_step)
            self._failed = False
        self._continue_upkeep()

    def _continue_upkeep(self) -> None:
        """Copy more of any checkpoint in progress, and wait for a save if too much is unsaved."""
        self._checkpoints.continue_copy(self.book, self._head)
        if self._unsaved_bytes > UNSAVED_BYTES_MAX:
            self.end_save(wait=True)
            if self._unsaved_bytes > UNSAVED_BYTES_MAX:
                self.save()

    def read_stored_responses(self, steps: StepRecord) -> StepResponses:
        """Respond to two-phase commit steps with the stored state of their transactions, without writing to the log."""
        responses = self.responder.respond_by_id(steps)
        self._report_retried_steps(steps.steps, responses, 0)
        return responses

    def list_open_transaction_ages(self) -> Words:
        """Return the journal position and prepare time of each open cross-group transaction, shape (n, 2)."""
        return list_open_transaction_ages(self.book)

    def list_open_transactions(self, after_position: int, count: int) -> list[OpenTransaction]:
        """Return up to `count` prepared transactions that await their coordinator's decision, in order of position.

        The page starts after `after_position`. Pass -1 for the first page.
        """
        return self._open_transactions.list_prepared(after_position, count)

    def find_transactions_on(self, accounts: npt.NDArray[np.int64]) -> OpenReferences:
        """Return references to the open cross-group transactions on `accounts`, which are rows of the account table."""
        return self._transactions_by_account.find(accounts)

    def check_still_open(self, references: OpenReferences) -> npt.NDArray[np.bool_]:
        """Return which of the referenced transactions and reservations are still open."""
        return check_still_open(self.book, references)

    def describe_oldest_open(self, references: OpenReferences, count: int) -> list[OpenTransaction]:
        """Return the details of up to `count` referenced transactions that are still open, oldest first."""
        return describe_oldest_open(self.book, self.loader.transaction_states, references, count)

    def find_overdue_on(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenReferences:
        """Return references to the overdue reservations on `accounts` that other groups coordinate.

        `accounts` are rows of the account table.
        """
        return find_overdue_on(self.book, accounts, now_ns)

    def find_unresolved_on(self, accounts: npt.NDArray[np.int64], now_ns: int) -> OpenReferences:
        """Return references to the open transactions and overdue reservations on `accounts` that other groups must
        resolve.
        """
        return np.concatenate((self.find_transactions_on(accounts), self.find_overdue_on(accounts, now_ns)))

    def find_waiting(self, moment_ns: int) -> OpenReferences:
        """Return references to the transactions prepared at or before `moment_ns` that are still open, in order of
        position.
        """
        return self._open_transactions.find_waiting(moment_ns)

    def find_overdue(self, now_ns: int) -> OpenReferences:
        """Return references to the reservations that are past their deadline but that another group must end, in order
        of position.
        """
        return self._open_transactions.find_overdue(now_ns)

    def describe_open(self, references: OpenReferences) -> list[OpenTransaction]:
        """Return the details of the referenced transactions that are still open, in the order given."""
        return self._open_transactions.describe(references)

    def save(self) -> None:
        """Make everything applied so far durable in one synced LMDB transaction.

        The transaction also writes a bounded amount of id index and checkpoint data. Raises `EngineStopped`, after
        which the state machine is unusable.
        """
        save = self._plan_next_save()
        if save is not None:
            self._failed = True
            save.write()
            self._complete_save(save)
        self._failed = False

    def begin_save(self, on_done: Callable[[], None]) -> bool:
        """Start writing the applied records to disk on a background thread, so that more records can be applied
        meanwhile.

        The write also advances id index merges and checkpoints. The thread calls `on_done` at the end, and the owner
        must then call `end_save`. Returns False, and never calls `on_done`, if there is nothing to write.
        """
        save = self._plan_next_save()
        self._failed = False
        if save is not None:
            self._saver.begin(save, on_done)
        return save is not None

    def end_save(self, *, wait: bool = False) -> None:
        """Record that the background write to disk has finished, if it has. If `wait` is true, wait for it first.

        Raises `EngineStopped`.
        """
        was_failed, self._failed = self._failed, True
        save = self._saver.collect(wait=wait)
        if save is not None:
            self._complete_save(save)
        self._failed = was_failed

    def checkpoint(self) -> None:
        """Save everything and write a checkpoint of the current state, so that the next startup has nothing to
        replay.
        """
        self.end_save(wait=True)
        while self._checkpoints.in_progress or self._is_unsaved:
            self.save()
        if self._checkpoints.manifest.log_index != self._head.log_index and not self._store.is_map_nearly_full:
            self._checkpoints.begin(self.book)
            self._checkpoints.continue_copy(self.book, self._head, None)
            while self._checkpoints.in_progress:
                self.save()

    def persist_past(self, position: int) -> bool:
        """Return whether a start would read only journal blocks after `position`.

        If it would read earlier blocks, this begins a checkpoint or an id run, which later saves complete.
        """
        has_checkpoint = self._checkpoints.manifest.next_position > position
        has_ids = self._ids.covered_position > position
        if not has_checkpoint and not self._checkpoints.in_progress:
            self.end_save(wait=True)
            self._checkpoints.begin(self.book)
        if not has_ids and self._ids.stored_runs.is_idle:
            self._ids.flush()
        return has_checkpoint and has_ids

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

    def space(self, disk_bytes_spare: int) -> StoreSpace:
        """Return the store's free disk space and its use of LMDB's memory map. Any thread may call this."""
        return self._store.space(disk_bytes_spare)

    @property
    def _is_unsaved(self) -> bool:
        return self._saved_head.log_index < self._head.log_index

    @property
    def _is_background_idle(self) -> bool:
        return self._ids.stored_runs.is_idle and not self._checkpoints.in_progress and not self._store.cold.pending_drop

    def _decode(self, log_index: int, record: bytes | memoryview) -> LogRecord:
        try:
            return decode_log_record(record)
        except LogRecordDamaged as error:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED, f"log record {log_index}: {error}; restore or replace this replica"
            ) from error

    def _apply_record(self, log_index: int, term: int, data: bytes | memoryview) -> Results:
        preloaded_record = self._preloaded
        if preloaded_record is not None and preloaded_record.is_valid_for(data, self._head):
            self._preloaded, loaded_record = None, preloaded_record.loaded
            if isinstance(loaded_record, LoadedSteps):
                return self._apply_steps(log_index, term, loaded_record, was_preloaded=True)
            return self._apply_events(log_index, term, loaded_record, was_preloaded=True)
        record = self._decode(log_index, data)
        if record.kind == RecordKind.EVENTS:
            return self._apply_events(log_index, term, load_events(self.loader, self._ids, record))
        if record.kind == RecordKind.STEPS and is_run_payload(record.extra):
            return self._apply_runs(log_index, term, record)
        if record.kind == RecordKind.STEPS:
            with _translate_step_errors(log_index):
                steps = load_steps(self.loader, record)
            return self._apply_steps(log_index, term, steps)
        apply = self._apply_claims if record.kind == RecordKind.CLAIMS else self._apply_control_record
        return apply(log_index, term, record)

    def _apply_claims(self, log_index: int, term: int, record: LogRecord) -> ClaimResults:
        claims = decode_claims(record.extra)
        is_first, conflicts = self._ids.add_claims(claims)
        if not is_first.all():
            record = record._replace(extra=claims[is_first].tobytes())
        self._pending_block = PendingBlock(log_index, term, record, advance_time(self.book, record.timestamp_ns))
        return ClaimResults(conflicts)

    def _apply_control_record(self, log_index: int, term: int, record: LogRecord) -> Results:
        """Apply a log record without transfers: settings, a change of them, a change of cold history, or texts."""
        if record.kind == RecordKind.SETTINGS:
            result = apply_settings(self.book, decode_settings(record.extra), record.timestamp_ns)
        elif record.kind == RecordKind.CHANGE:
            change = decode_change(record.extra)
            self._store.account_metadata.add_change(change)
            result = apply_change(self.book, change, record.timestamp_ns)
        elif record.kind == RecordKind.COLD:
            record = record._replace(extra=self._store.cold.apply(log_index, record.extra))
            if record.extra and isinstance(decode_cold_change(record.extra), ReleaseCopies):
                self._ids.flush()  # Indexing the earlier records again at a start could need the released rows.
            result = advance_time(self.book, record.timestamp_ns)
        else:
            self._store.texts.add_payload(record.extra)
            result = advance_time(self.book, record.timestamp_ns)
        self._append_block(PendingBlock(log_index, term, record, result))
        return result.results

    def _apply_events(
        self, log_index: int, term: int, loaded_events: LoadedEvents, *, was_preloaded: bool = False
    ) -> Results:
        record, buffer, lookup, kernel_input = loaded_events
        if record.version >= MARK_RULES:
            kernel_input = attach_marks(self.book, kernel_input, read_encoded_marks(record.preamble))
        result = apply_staged_batch(self.book, kernel_input, record.timestamp_ns, record.version)
        self._pending_block = PendingBlock(log_index, term, record, result, buffer, None, lookup, was_preloaded)
        is_retry = result.results["flags"] & _REPLAYED
        if is_retry.any():
            self._report_retries(result.results["position"][is_retry != 0], log_index)
        return result.results

    def _apply_steps(
        self, log_index: int, term: int, loaded_steps: LoadedSteps, *, was_preloaded: bool = False
    ) -> StepResponses:
        record, buffer, lookup, kinds, kernel_input = loaded_steps
        if record.version >= MARK_RULES:
            kernel_input = attach_marks(self.book, kernel_input, read_encoded_marks(record.preamble))
        result, steps = (
            apply_staged_steps(self.book, kernel_input, record.timestamp_ns, record.version),
            kernel_input.steps.steps,
        )
        later_steps = None
        if loaded_steps.has_later_steps and (lookup is None or not is_entire_batch(result.rows, lookup)):
            later_steps = select_later_steps(steps[result.changed], self.book.next_position)
        record = record._replace(extra=result.extra)
        pending_block = PendingBlock(log_index, term, record, result, buffer, later_steps, lookup, was_preloaded)
        return self._respond_to_steps(pending_block, result, steps, kinds)

    def _respond_to_steps(
        self, pending_block: PendingBlock, result: StepBatchResult, steps: npt.NDArray[np.void], kinds: frozenset[int]
    ) -> StepResponses:
        if are_responses_complete(result.changed, kinds):
            self._pending_block = pending_block
            return result.responses
        # Some responses are read from the journal, so it must have this record first.
        self._append_block(pending_block)
        responses = self.responder.complete_responses(steps, result.responses, result.changed, kinds)
        self._report_retried_steps(steps, responses, pending_block.log_index)
        return responses

    def _apply_runs(self, log_index: int, term: int, record: LogRecord) -> RunResults:
        with _translate_step_errors(log_index):
            request, buffer, lookup, stored_rows = load_runs(self.loader, self._store.journal, record, self.book.group)
        applied = apply_run_record(self.book, request, buffer.rows, stored_rows, record.timestamp_ns)
        rows, ranges = applied.batch.rows, applied.settled_ranges if len(applied.settled_ranges) else None
        stored_count = self.book.next_position - applied.results.first_position
        record = record._replace(
            preamble=renumber_caller_rows(record.preamble, stored_count, applied.is_skipped), extra=applied.extra
        )
        commits = None if is_entire_batch(rows, lookup) else list_commit_rows(rows, self.book.next_position)
        self._pending_block = PendingBlock(
            log_index, term, record, applied.batch, buffer, commits, lookup, False, ranges
        )
        return applied.results

    def _report_retried_steps(self, steps: npt.NDArray[np.void], responses: StepResponses, log_index: int) -> None:
        """Notify the retry callbacks of the prepare (RESERVE) and DECIDE requests that were given a stored outcome.

        A response that reports another transaction, such as the chain of an original transfer, is not a retry.
        """
        step_responses = responses.entries
        is_retry = (
            is_one_of(steps["step"], _OPENING_STEPS)
            & (step_responses["flags"] & (ON_RECORD | OTHER_TRANSACTION) == ON_RECORD)
            & (step_responses["state"] != State.NONE)
        )
        if is_retry.any():
            self._report_retries(step_responses["position"][is_retry], log_index)

    def _report_retries(self, positions: npt.NDArray[np.uint64], log_index: int) -> None:
        for callback in self.on_retries:
            callback(positions, log_index)

    def _append_block(self, pending: PendingBlock) -> None:
        """Encode an applied log record as the next journal block, index its ids and advance the end of the journal."""
        log_index, term, record, result, buffer, later_steps, lookup, was_preloaded, settled_ranges = pending
        row_count, end = len(result.rows), self.book.next_position
        position = end - row_count
        data, digest = encode_block(
            result,
            preamble=record.preamble,
            extra=record.extra,
            log_index=log_index,
            term=term,
            first_position=position,
            previous_hash=self._head.hash,
            buffer=buffer,
        )
        if was_preloaded and lookup is not None:
            self._ids.register(lookup)
        self._ids.add(result.rows, position, later_steps, lookup, settled_ranges)
        for callback in self.on_rows:
            callback(result.rows)
        self._recent.append(PackedBlock(position, log_index, data, settled_ranges), row_count)
        self._unsaved_bytes += len(data)
        self._head = JournalHead(log_index, term, end, digest)

    def _plan_next_save(self) -> SaveBatch | None:
        """Wait for the previous write to disk, then choose the journal blocks and derived data for the next one.

        Returns None if there is nothing to write. This leaves the state machine marked as failed, and the caller must
        clear the mark.
        """
        self._require_not_failed()
        self.end_save(wait=True)
        self._failed = True
        is_map_nearly_full = self._store.is_map_nearly_full  # The remaining space is reserved for journal blocks.
        if self._checkpoints.is_due(self.book) and not is_map_nearly_full:
            self._checkpoints.begin(self.book)
        self._checkpoints.continue_copy(self.book, self._head, CHUNKS_COPIED_PER_SAVE)
        self._checkpoints.queue_for_writing()
        if not self._is_unsaved and self._is_background_idle:
            return None
        self._store.begin_save()
        runs = self._ids.stored_runs.take_pending_writes(self._unsaved_bytes, merge=not is_map_nearly_full)
        return SaveBatch(
            self._store, self._head, self._recent.unsaved_blocks(), self._unsaved_bytes, runs, self._checkpoints
        )

    def _complete_save(self, save: SaveBatch) -> None:
        if save.runs.changes_manifest:
            self._ids.stored_runs.load_live_runs()
        self._checkpoints.count_journal_bytes(save.journal_bytes)
        self._store.end_save()
        self._saved_head = save.head
        self._unsaved_bytes -= save.journal_bytes
        self._recent.mark_saved(save.head.log_index)

    def _require_not_failed(self) -> None:
        if self._failed:
            raise EngineStopped(ExitCode.APPLY_FAILED, "an earlier record could not be applied: restart this replica")


@contextmanager
def _translate_step_errors(log_index: int) -> Iterator[None]:
    try:
        yield
    except StepsDecodeError as error:
        message = f"log record {log_index}: {error}; restore or replace this replica"
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
