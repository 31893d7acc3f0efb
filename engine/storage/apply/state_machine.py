"""The state machine of one replica, which loads, applies and saves the committed records of the Raft log.

The state machine belongs to one thread at a time, so it needs no locks. `apply` changes only memory. `save` writes
everything applied since the previous save, with its log index and state hash, in one synced transaction. `begin_save`
does that on another thread while more records are applied. A failure in applying or saving ends the process, because a
committed record must never be skipped and a half-applied record must never be built on.

To cut the latency of a small record, `prepare` may load it before it is committed. `apply` may also be called in two
halves: `begin_apply`, which returns the responses, and then `finish_apply`, which must be the next call.

This module orders those calls. `RecordStager` stages a record, `RecordApplier` runs the kernel, `JournalWriter` appends
the blocks, and `Saver` writes them to disk.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Final, cast

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import NO_RESULTS
from engine.core.checks.balance_sums import require_even_accounts
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import StepResponses
from engine.core.formats.log_record import RecordKind
from engine.core.formats.records import Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.accounts.account_metadata import list_metadata_changes
from engine.storage.apply.batch_loader import BatchLoader
from engine.storage.apply.block_replay import replay_span
from engine.storage.apply.journal_writer import JournalWriter
from engine.storage.apply.record_applier import RecordApplier, Results, RetryObserver
from engine.storage.apply.stored_state import StoredState
from engine.storage.cross_group.open_queries import OpenTransactionQueries
from engine.storage.journal.block import BlockDamaged
from engine.storage.journal.block_span import BlockSpan, join_blocks, verify_span
from engine.storage.journal.journal import JournalHead, StoreOrigin
from engine.storage.journal.span_sections import find_payloads, read_span_texts, split_at_settings
from engine.storage.saver import Saver
from engine.storage.store import Store, StoreSpace

UNSAVED_BYTES_MAX: Final = 16 << 20
"""If the unsaved journal blocks exceed this size, applying a log record waits until they are written to disk."""
JOINED_RECORD_BYTES_MAX: Final = 128 << 10
"""Up to this size, copying a record's rows after the unreported rows costs less than reporting those separately."""
ALREADY_APPLIED: Final = NO_RESULTS.copy()
"""The result of a record that is not applied, because a snapshot has brought its effects. Compare it with `is`."""


class StateMachine:
    """Applies committed log records to one group's ledger state and saves the results.

    Use it on one thread at a time.
    """

    def __init__(self, state: StoredState) -> None:
        """Start from the store, ledger state and id index that startup recovered."""
        self.on_rows: list[Callable[[Words], None]] = []
        """Callbacks that receive the journal rows of each applied record. They must not modify the rows or raise.

        They receive the transfers of several small records together, at the latest in `report_rows`.
        """
        self.on_retries: list[RetryObserver] = []
        """Callbacks that are called when a retried transfer is given its stored outcome.

        They receive the journal positions of the stored transfers, and the log index of the record that carried the
        retry, or 0 if there was none.
        """
        self.switch_to_state(state)

    def switch_to_state(self, state: StoredState) -> None:
        """Switch to a newly recovered store and ledger state, after the current store was closed.

        References to this object and registered callbacks stay valid.
        """
        self.store, self.ledger_state, self._ids, self._checkpoints, _ = state
        """Other threads may read the journal of `store`, and copy it."""
        self.ledger_state.kernel_lock = threading.Lock()
        self._writer = JournalWriter(state, self._notify_rows)
        self._saver = Saver(state, self._writer)
        self._failed = False
        """True after applying or saving has failed, and also while such an operation is half done.

        No new operation may start while it is set.
        """
        self.loader = BatchLoader(self.ledger_state, self._ids, self.store.journal)
        self.ledger_state.restore_locks(self.loader.transaction_states.prepared_state_at)
        self._records = RecordApplier(state, self.loader, self._writer, self._report_retries)
        self.responder = self._records.responder
        self.open_queries = OpenTransactionQueries(
            self.ledger_state, self.loader.transaction_states, self.store.journal
        )

    @property
    def head(self) -> JournalHead:
        """The log index, next position and state hash after the last applied record, whether saved or not."""
        return self._writer.head

    # These two properties run no Python code, because every record reads them.
    state_hash = cast(bytes, property(attrgetter("_writer.head.hash")))
    """The hash of the journal up to the last applied record. Replicas that differ at one log index have diverged."""
    applied_index = cast(int, property(attrgetter("_writer.head.log_index")))
    """The log index of the last applied record."""

    @property
    def synced_log_index(self) -> int:
        """The log index up to which all records are durable in the store, so that the Raft log may discard them."""
        return self._saver.saved_head.log_index

    def apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply one committed log record in memory, and return its results.

        The results are one `RESULT_DTYPE` per transfer, one response per two-phase commit step, or `RunResults`. A
        record that was already applied, in this process or an earlier one, changes nothing and has no results. Raises
        `EngineStopped`, after which the state machine is unusable.
        """
        results = self.begin_apply(log_index, term, record)
        self.finish_apply()
        self.report_rows()
        return results

    def apply_without_responses(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Do the work of `apply` for a record whose results no caller waits for, except for `report_rows`.

        The results may be incomplete, and serve only for metrics. They may be empty if every transfer was new.
        """
        results = self.begin_apply(log_index, term, record, responds=False)
        self.finish_apply()
        return results

    def begin_apply_small(self, log_index: int, term: int, record: bytes | memoryview) -> Results | None:
        """Do the work of `begin_apply` for a record whose stored rows are in memory, or else return None."""
        if log_index <= self._writer.head.log_index or self._failed:
            return None
        records, self._failed = self._records, True
        staged = records.stage(record)
        results = records.apply(log_index, term, staged, True) if staged.is_quick else None
        self._failed = records.pending_block is not None
        return results

    def report_rows(self) -> None:
        """Pass the rows of recent small records to the `on_rows` callbacks. Call this before reading their state."""
        self._writer.report_rows()

    def _notify_rows(self, rows: Words) -> None:
        for callback in self.on_rows:
            callback(rows)

    def set_origin(self, lineage: tuple[int, ...], *, is_live_copy: bool = True) -> None:
        """Declare that this empty journal will start with the journals of the groups from which resharding derived it.

        `lineage` lists those groups in order and ends with this group. See `StoreOrigin` for `is_live_copy`.
        """
        self.store.set_origin(StoreOrigin(lineage, is_live_copy=is_live_copy))
        self.ledger_state.assume_group(lineage[0], lineage[1:])

    def replay_blocks(
        self, blocks: Iterable[bytes | memoryview], should_stop: Callable[[], bool] = lambda: False
    ) -> None:
        """Append journal blocks that another replica produced, replaying their effects without validating them.

        Each item holds one or more blocks. `should_stop` is checked first and after each change of the settings. Raises
        `EngineStopped`, with DATA_DAMAGED if a block does not continue the journal. The earlier blocks stay applied.
        """
        self._require_not_failed()
        self.report_rows()
        spans = verify_copied_blocks(blocks, self._writer.head)
        while not should_stop() and (span := next(spans, None)):
            self._failed = True
            add_copied_payloads(self.store, span)
            replay_span(self.ledger_state, span)
            self._writer.append_replayed(span)
            self._failed = False

    def prepare(self, record: bytes | memoryview) -> None:
        """Look up the stored data for the next log record before Raft commits it, so that applying it is faster.

        The ledger state does not change. `begin_apply` uses the preloaded data only if it receives the same `record`
        object and nothing was applied in between. Raises `EngineStopped`.
        """
        self._require_not_failed()
        self._records.preload(record)

    def begin_apply(self, log_index: int, term: int, record: bytes | memoryview, *, responds: bool = True) -> Results:
        """Apply a committed log record to the ledger state and return its responses, as the first half of `apply`.

        Call `finish_apply` next, before reading this object or its ledger state. Any other operation raises
        `EngineStopped`.
        """
        if log_index <= self._writer.head.log_index:
            return ALREADY_APPLIED
        self._require_not_failed()
        self._failed = True
        if len(record) > JOINED_RECORD_BYTES_MAX:
            self.report_rows()
        results = self._records.apply(log_index, term, self._records.stage(record), responds)
        self._failed = self._records.pending_block is not None
        return results

    def finish_apply(self) -> None:
        """Finish applying a log record after `begin_apply`, by appending its journal block if that is still pending.

        This also copies a little more of the ledger state for any checkpoint in progress, and waits for a save if too
        much is unsaved.
        """
        pending_block, self._records.pending_block = self._records.pending_block, None
        if pending_block is not None:
            self._writer.append(pending_block)
            self._failed = False
        if self._checkpoints.state_copy is not None:
            self._checkpoints.continue_copy(self.ledger_state, self._writer.head)
        if self._writer.unsaved_bytes > UNSAVED_BYTES_MAX:
            self.end_save(wait=True)
            if self._writer.unsaved_bytes > UNSAVED_BYTES_MAX:
                self.save()

    def read_stored_responses(self, steps: StepRecord) -> StepResponses:
        """Respond to two-phase commit steps with the stored state of their transactions, without writing to the log."""
        responses = self.responder.respond_by_id(steps)
        self._records.report_retried_steps(steps.steps, responses, 0)
        return responses

    def save(self) -> None:
        """Make everything applied so far durable in one synced LMDB transaction.

        The transaction also writes a bounded amount of id index and checkpoint data. Raises `EngineStopped`, after
        which the state machine is unusable.
        """
        self._require_not_failed()
        self._failed = True
        self._saver.save()
        self._failed = False

    def begin_save(self, on_done: Callable[[], None]) -> bool:
        """Start writing the applied records to disk on a background thread, so that more records can be applied
        meanwhile.

        The write also advances id index merges and checkpoints. The thread calls `on_done` at the end, and the owner
        must then call `end_save`. Returns False, and never calls `on_done`, if there is nothing to write.
        """
        self._require_not_failed()
        self._failed = True
        has_begun = self._saver.begin(on_done)
        self._failed = False
        return has_begun

    def end_save(self, *, wait: bool = False) -> None:
        """Record that the background write to disk has finished, if it has. If `wait` is true, wait for it first.

        Raises `EngineStopped`.
        """
        was_failed, self._failed = self._failed, True
        self._saver.end(wait=wait)
        self._failed = was_failed

    def checkpoint(self) -> None:
        """Save everything and write a checkpoint of the current state, so that the next startup has nothing to
        replay.
        """
        self.end_save(wait=True)
        while self._checkpoints.in_progress or self._saver.has_unsaved_blocks:
            self.save()
        if self._checkpoints.manifest.log_index != self._writer.head.log_index and not self.store.is_map_nearly_full:
            self._checkpoints.begin(self.ledger_state)
            self._checkpoints.continue_copy(self.ledger_state, self._writer.head, None)
            while self._checkpoints.in_progress:
                self.save()

    def check_all_balances(self) -> None:
        """Sum all accounts at once, and raise `BalancesDamaged` unless they balance. Saves check them gradually."""
        self._require_not_failed()
        self._failed = True
        require_even_accounts(self.ledger_state.account_rows(), self.ledger_state.next_position)
        self._failed = False

    def persist_past(self, position: int) -> bool:
        """Return whether a start would read only journal blocks after `position`.

        If it would read earlier blocks, this begins a checkpoint or an id run, which later saves complete.
        """
        has_checkpoint = self._checkpoints.manifest.next_position > position
        has_ids = self._ids.covered_position > position
        if not has_checkpoint and not self._checkpoints.in_progress:
            self.end_save(wait=True)
            self._checkpoints.begin(self.ledger_state)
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
        self.store.close()

    def space(self, disk_bytes_spare: int) -> StoreSpace:
        """Return the store's free disk space and its use of LMDB's memory map. Any thread may call this."""
        return self.store.space(disk_bytes_spare)

    def _report_retries(self, positions: npt.NDArray[np.uint64], log_index: int) -> None:
        for callback in self.on_retries:
            callback(positions, log_index)

    def _require_not_failed(self) -> None:
        if self._failed:
            raise EngineStopped(ExitCode.APPLY_FAILED, "an earlier record could not be applied: restart this replica")


# Checks and unpacks the journal blocks that a standby or a new group receives instead of log records.


def verify_copied_blocks(blocks: Iterable[bytes | memoryview], head: JournalHead) -> Iterator[BlockSpan]:
    """Yield the blocks that continue the journal after `head`, split by `split_at_settings`.

    Each item of `blocks` holds one or more complete blocks. After the intact blocks, any other block raises
    `EngineStopped(DATA_DAMAGED)`.
    """
    log_index, position, previous_hash = head.log_index, head.next_position, head.hash
    try:
        for unverified_span in join_blocks(blocks):
            for span in verify_span(unverified_span, previous_hash):
                if span.first_position != position or span.log_indexes.item(0) <= log_index:
                    raise BlockDamaged("a block's position or log index does not follow the previous block")
                last = span.last_header
                log_index, position, previous_hash = last.log_index, last.end_position, last.hash
                yield from split_at_settings(span)
    except BlockDamaged as error:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"a copied journal block does not follow this replica's journal, which ends at log index {log_index} "
            f"({error}): start again from another copy of the data",
        ) from error


def add_copied_payloads(store: Store, span: BlockSpan) -> None:
    """Add a span's texts, annotations, payments, account metadata and changes of cold history to the store."""
    if payload := read_span_texts(span):
        store.texts.add_payload(payload)
    store.add_copied_tables(span)
    kinds = RecordKind.COLD, RecordKind.EVENTS, RecordKind.CHANGE
    indexes = [index for kind in kinds for index in find_payloads(span, kind).tolist()]
    for index in sorted(indexes):
        block, kind = span.block(index), RecordKind(span.kinds.item(index))
        if kind == RecordKind.COLD:
            store.cold.apply(block.header.log_index, block.extra)
        elif changes := list_metadata_changes(kind, block.rows, block.extra):
            store.account_metadata.add_changes(changes)
