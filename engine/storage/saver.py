"""Makes applied journal blocks durable, together with a share of the id index and of a checkpoint.

The contents of a save are chosen on the apply thread, between two records. A save mostly waits for the disk, so another
thread may write it while more records are applied. That is safe because its contents are immutable, and it has
exclusive use of the checkpoint being written until it ends.
"""

from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple

from engine.core.checks.invariants import require_invariant, require_tables_fit
from engine.failpoints import Failpoint, reach
from engine.host import threads
from engine.storage.apply.journal_writer import JournalWriter
from engine.storage.apply.stored_state import StoredState
from engine.storage.checkpoint import CHUNKS_COPIED_PER_SAVE, Checkpoints
from engine.storage.environment import write_transaction
from engine.storage.ids.stored_runs import PendingRunWrites
from engine.storage.journal.block import decode_header
from engine.storage.journal.head import head_after_block
from engine.storage.journal.journal import JournalHead, write_head
from engine.storage.journal.rows import PackedBlock
from engine.storage.store import Store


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
        store, replacement_count = self.store, self.store.journal.pack_writer.replacement_count
        with write_transaction(store.environment, store.folder) as transaction:
            store.append(transaction, self.blocks)
            write_head(transaction, store.state, self.head)
            self.runs.write(transaction)
            self.checkpoints.write(transaction)
            if self.blocks and not store.is_map_nearly_full:
                store.padding.fill(transaction, self.blocks[-1])
        store.eraser.work(self.head.log_index)
        if store.journal.pack_writer.replacement_count > replacement_count:
            reach(Failpoint.PACK_AFTER_SAVED)
        # Merges read all their input through the memory map. The searched parts of the id index are exempt, because
        # the next random ids would map them again at once, with a page fault per lookup.
        store.resident.enforce_limit(store.runs.searched_bytes)


class Saver:
    """Runs one save at a time. Use it only on the state machine's thread, and never after it has raised."""

    def __init__(self, state: StoredState, writer: JournalWriter) -> None:
        self._store, self._ledger_state, self._ids, self._checkpoints, self.saved_head = state
        self._writer, self._recent = writer, state.store.journal.recent
        self._thread = threads.create_thread_pool("save", gives_way=True)
        self._running: tuple[SaveBatch, Future[None]] | None = None

    @property
    def has_unsaved_blocks(self) -> bool:
        """Whether an applied record is not known to be durable in the store."""
        return self.saved_head.log_index < self._writer.head.log_index

    def save(self) -> None:
        """Write the next save on the calling thread."""
        if (batch := self._plan()) is not None:
            batch.write()
            self._complete(batch)

    def begin(self, on_done: Callable[[], None]) -> bool:
        """Start the next save in the background, or return False if there is nothing to write.

        The background thread calls `on_done` after the write succeeds or fails.
        """
        if (batch := self._plan()) is None:
            return False
        self._running = batch, self._thread.submit(batch.write)
        self._running[1].add_done_callback(lambda _: on_done())
        return True

    def end(self, *, wait: bool) -> None:
        """Complete the background save if it has finished or `wait` is true. Raises `EngineStopped` if it failed."""
        if self._running is not None and (wait or self._running[1].done()):
            (batch, write), self._running = self._running, None
            write.result()
            self._complete(batch)

    def close(self) -> None:
        """Wait for the write that is in progress, ignoring its result, and stop the background thread."""
        self._thread.shutdown()

    def _plan(self) -> SaveBatch | None:
        """Wait for the previous save, then choose the contents of the next one. Return None if there are none."""
        self.end(wait=True)
        store, checkpoints, stored_runs = self._store, self._checkpoints, self._ids.stored_runs
        head, unsaved_bytes = self._writer.head, self._writer.unsaved_bytes
        is_map_nearly_full = store.is_map_nearly_full  # The remaining space is reserved for journal blocks.
        require_tables_fit(self._ledger_state)
        checkpoints.check_balances(self._ledger_state)
        self._ids.limit_backlog(head.log_index)
        if checkpoints.is_due(self._ledger_state, head.log_index) and not is_map_nearly_full:
            checkpoints.begin(self._ledger_state)
        checkpoints.continue_copy(self._ledger_state, head, CHUNKS_COPIED_PER_SAVE)
        checkpoints.queue_for_writing()
        has_upkeep = checkpoints.in_progress or store.cold.pending_drop or store.eraser.has_work
        if stored_runs.is_idle and not (self.has_unsaved_blocks or has_upkeep):
            return None
        store.begin_save()
        runs = stored_runs.take_pending_writes(unsaved_bytes, merge=not is_map_nearly_full)
        blocks = self._recent.unsaved_blocks()
        self._require_continuation(blocks, head)
        return SaveBatch(store, head, blocks, unsaved_bytes, runs, checkpoints)

    def _require_continuation(self, blocks: list[PackedBlock], head: JournalHead) -> None:
        """Check that the blocks of a save lead from the end of the saved journal to `head`."""
        end = self.saved_head
        if blocks:
            first, last = decode_header(blocks[0].data), decode_header(blocks[-1].data)
            require_invariant(first.previous_hash == end.hash, "a save continues the journal's hash chain (I14)")
            require_invariant(first.first_position == end.next_position, "a save leaves no gap in the journal (I14)")
            require_invariant(first.log_index > end.log_index, "a log record is saved once (I2)")
            end = head_after_block(last)
        require_invariant(end == head, "a save holds every applied record (I2)")

    def _complete(self, batch: SaveBatch) -> None:
        if batch.runs.changes_manifest:
            self._ids.stored_runs.load_live_runs()
        self._checkpoints.count_journal_bytes(batch.journal_bytes)
        self._store.end_save()
        self.saved_head = batch.head
        self._writer.unsaved_bytes -= batch.journal_bytes
        self._recent.mark_saved(batch.head.log_index)
