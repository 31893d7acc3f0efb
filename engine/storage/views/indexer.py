"""Indexes one replica's journal for the views, and publishes snapshots of the indexes to the queries.

A thread indexes blocks after they are saved, and a query that needs newer blocks adds them to the tail itself
(`ViewsIndexer.catch_up`). A run is stored only after its blocks are saved, because the views would otherwise be
ahead of the journal after a crash, and would be rebuilt from scratch.
"""

import contextlib
import logging
import threading
import time
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Generator, Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host import threads
from engine.pacing.backoff import Backoff
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.cold.records import Chunk
from engine.storage.environment import CopyEnvironment, build_damaged_error
from engine.storage.journal.block_span import SPAN_BYTES, join_blocks
from engine.storage.store import Store
from engine.storage.views.index.account_updates import pack_updates
from engine.storage.views.index.block_rows import BlockRows, describe_spans
from engine.storage.views.index.carried_totals import TotalsCarrier
from engine.storage.views.index.cold_runs import ColdRun, pack_run
from engine.storage.views.index.run_builder import make_run, rebuild_run
from engine.storage.views.index.run_list import (
    RunList,
    ViewRunInfo,
    ViewsManifest,
)
from engine.storage.views.index.run_store import ViewRunReader, ViewStore, delete_views, open_views
from engine.storage.views.index.tail import RUN_ROWS, ViewsTail
from engine.storage.views.index.tail_links import ROWS_PER_STEP
from engine.storage.views.index.text_index import ViewsTailWithTexts
from engine.storage.views.queries.query_types import (
    ViewsProgress,
    ViewsSnapshot,
)

LOG: Final = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.05
"""Interval between polls of the journal while no query waits. Indexing many blocks at once is cheaper."""
IDLE_WAIT_S: Final = 2.0
QUIET_PERIOD_S: Final = 0.2
"""After this long without new journal blocks, the in-memory statement index is written to disk if it is half full.

Under load it fills up completely first, because sorting it takes a processor away from payments.
"""
PAUSE_S_MAX: Final = 0.05
PAUSE_FACTOR: Final = 2
"""Ratio of pause time to work time while the statement index is sorted and written, unless a query is waiting.

A group's replicas do that work at the same time, often on one machine, and would otherwise delay payments together.
"""
PAUSING_LAG_ROWS_MAX: Final = 1 << 17
"""The indexing thread stops pausing if it lags the journal by more rows than this.

Rows that are twice as old have left the in-memory cache and must be read from LMDB.
"""
STEP_BYTES: Final = 96 << 10
"""Bytes of small cached blocks that are indexed between two pauses, which is about 256 single payments."""
SMALL_BLOCK_ROWS: Final = 64
"""Log records count as small if they have fewer rows than this on average."""
SHORT_CATCH_UP_BLOCKS: Final = 256
SHORT_CATCH_UP_PARTS: Final = 16
SHORT_CATCH_UP_BYTES: Final = 256 << 10
"""The numbers of blocks, joined parts and bytes above which the event loop leaves indexing to another thread."""
SEARCHED_BLOCKS_MAX: Final = 64
SEARCHED_BYTES_MAX: Final = 256 << 10
"""The limits of a search for accounts in blocks that are not indexed. Each account counts all bytes."""
TAIL_RECORDS_MAX: Final = 1 << 19
"""Number of log records at which the tail becomes a run even if it has few rows, because a start reads them all."""
TAIL_ROWS_MAX: Final = 2 * RUN_ROWS
"""The size of the tail at which queries stop extending it, and wait until the indexing thread has stored a run."""
_RETRIES_MAX: Final = 100
RETRY_S_MIN: Final = 1.0
"""Initial delay before indexing is retried after a transient failure. It doubles until a write to disk succeeds."""
RETRY_S_MAX: Final = 60.0
"""Upper bound on the delay before indexing for statements and searches is retried after a transient failure."""
_TRANSIENT_FAILURE_MESSAGES: Final = {
    ExitCode.DISK_FULL: "no space is left for {folder}: free some",
    ExitCode.SYNC_FAILED: "a write to {folder} failed: check the disk",
    ExitCode.FAILED: "{failure}",
}
"""Messages for the indexing failures that may clear without a restart, by exit code.

Retrying is safe, because the read models are derived from the journal.
"""


class ViewsIndexer:
    """Owns the tail, the stored runs and the thread that extends them. Any thread may call its public methods."""

    def __init__(
        self, folder: Path, store: Store, ledger_state: LedgerState, map_bytes_max: int, run_rows: int
    ) -> None:
        """Open the statement and search indexes in `folder`, dropping them if they were built from another journal.

        Raises `EngineStopped`.
        """
        self._journal, self._texts = store.journal, store.texts
        self._folder, self._map_bytes_max = folder, map_bytes_max
        self._ledger_state, self._run_rows = ledger_state, run_rows
        self._store, manifest = open_views(folder, store.journal, map_bytes_max)
        self._changed = threading.Condition()
        self._tail_lock = threading.Lock()
        """Held while the tail or the list of runs changes. It is taken before `_changed`."""
        self._waiting_queries = self._readers = 0
        self._saved = threading.Event()
        self._urgent = threading.Event()
        self._stopping = False
        self._worked_since_s = 0.0
        self._wanted_position = -1
        """A journal position that the stored runs should cover soon, because its block is about to be dropped."""
        self._retries = 0
        self._backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        self.failure: EngineStopped | None = None
        """The error that currently prevents queries, or None."""
        self._reset_to_manifest(manifest)
        self._thread = threads.create_thread("views", self._run, gives_way=True)

    def _reset_to_manifest(self, manifest: ViewsManifest) -> None:
        """Discard the in-memory part of the statement index, so that indexing resumes where the stored part ends."""
        self._use_manifest(manifest)
        last_ns = manifest.runs[-1].last_ns if manifest.runs else 0
        self._tail = ViewsTailWithTexts(manifest.end_position, self._texts, self._run_rows)
        self._publish(ViewsProgress(manifest.log_index, manifest.end_position, last_ns))
        self._next_run: tuple[ViewsTail, ViewsProgress] | None = None
        """The rows that become a run after they are saved, and their end."""
        self._carrier = TotalsCarrier(self._store, self._journal) if self._journal.may_drop_blocks else None

    def _use_manifest(self, manifest: ViewsManifest) -> None:
        self._manifest, self._runs = manifest, RunList(manifest, self._store.read_page)

    # Lifecycle.

    def start(self) -> None:
        """Start the thread that indexes the journal."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the indexing thread and close the read models. The journal's store must still be open."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._saved.set()
        self._urgent.set()
        if self._thread.is_alive():
            self._thread.join()
        self._store.close()

    def wake(self) -> None:
        """Notify the indexing thread that the store saved new blocks.

        Any thread may call this, and it does not block.
        """
        self._saved.set()

    def store_past(self, position: int) -> bool:
        """Return whether stored runs and carried totals cover `position`, and otherwise store them soon."""
        self._wanted_position = position
        self.wake()
        return self._carrier is not None and self._carrier.stored_position > position

    # Support for queries.

    @contextlib.contextmanager
    def open_snapshot(self) -> Iterator[tuple[ViewsSnapshot, ViewRunReader]]:
        """Yield the current indexes, and keep their store open. If indexing has failed, raises its error."""
        with self._changed:
            self.raise_if_failed()
            snapshot = self.snapshot
            self._readers += 1
        try:
            with self._store.open_reader() as reader:
                yield snapshot, reader
        finally:
            with self._changed:
                self._readers -= 1
                if self.failure is not None:
                    self._changed.notify_all()

    def raise_if_failed(self) -> None:
        """Raise the error that currently prevents queries, if there is one."""
        if self.failure is not None:
            raise self.failure

    def is_caught_up(self, log_index: int) -> bool:
        """Return whether `catch_up` has nothing to do. This reads only memory, so the views may be closed."""
        snapshot = self.snapshot
        return not snapshot.unlinked_count and snapshot.covered.log_index >= log_index

    def find_index_covering(self, accounts: Collection[bytes], applied_index: int) -> int | None:
        """Return the indexed log index, if no later block up to `applied_index` names one of the accounts.

        Their pages then need no `catch_up`, which has a high fixed cost. The search gives up if too many blocks are
        waiting, so that a later `catch_up` stays short.
        """
        snapshot = self.snapshot
        log_index = snapshot.covered.log_index
        blocks = self._journal.recent.blocks_after(log_index)
        if blocks is None or len(blocks) > SEARCHED_BLOCKS_MAX or snapshot.unlinked_count > ROWS_PER_STEP:
            return None
        if (blocks[-1].log_index if blocks else log_index) < applied_index:
            return None
        contents = [block.data for block in blocks]
        if sum(map(len, contents)) * len(accounts) > SEARCHED_BYTES_MAX:
            return None
        return None if any(map(b"".join(contents).__contains__, accounts)) else log_index

    def catch_up(self, log_index: int, *, is_short: bool = False) -> bool:
        """Index and link the blocks up to `log_index`, which must be applied, on the calling thread.

        Returns False if the indexing thread must act first, or if `is_short` is set and the work is not short. If
        indexing has failed, raises its error.
        """
        self.raise_if_failed()
        while (progress := self.covered).log_index < log_index:
            blocks = self._journal.recent.blocks_after(progress.log_index) or []
            blocks = blocks[: bisect_right(blocks, log_index, key=lambda block: block.log_index)]
            if not blocks or self._tail_has_rows(TAIL_ROWS_MAX):
                return False
            if is_short and (
                len(blocks) > SHORT_CATCH_UP_BLOCKS or sum(len(block.data) for block in blocks) > SHORT_CATCH_UP_BYTES
            ):
                return False
            spans = join_blocks([block.data for block in blocks], STEP_BYTES)
            for count, block in enumerate(describe_spans(spans, self._ledger_state)):
                if is_short and (self._tail_lock.locked() or count == SHORT_CATCH_UP_PARTS):
                    return False
                with self._tail_lock:
                    if self.covered is not progress:  # Another thread has indexed some of these blocks.
                        break
                    if self._starts_new_run(block) or not self._append(block):
                        return False
                    progress = self.covered
        for entries in (self.snapshot.by_account, self.snapshot.by_term):
            if is_short and entries.unlinked_count > ROWS_PER_STEP:
                return False
            entries.link()
        return True

    def wait(self, log_index: int, deadline_s: float) -> bool:
        """Wait until the statement and search indexes cover the saved journal up to `log_index`.

        Returns False if `deadline_s`, a `time.monotonic` value, passes first. If indexing has failed, raises its error.
        """
        if self.covered.log_index >= log_index:  # The usual case, which need not wake the thread.
            self.raise_if_failed()
            return True
        with self._changed:
            self._waiting_queries += 1
            self._urgent.set()
            self._saved.set()
            try:
                while self.covered.log_index < log_index and self.failure is None:
                    if not self._changed.wait(max(0.0, deadline_s - time.monotonic())):
                        return self.covered.log_index >= log_index
            finally:
                self._waiting_queries -= 1
        self.raise_if_failed()
        return True

    @contextlib.contextmanager
    def open_copy(self) -> Iterator[CopyEnvironment | None]:
        """Yield a function that copies the read models as they are stored now, or None while indexing is failing."""
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self.open_snapshot())  # This keeps the environment from being reopened.
                copy = stack.enter_context(self._store.open_copy())
            except EngineStopped:
                copy = None
            yield copy

    # Moving runs to cold storage, which one other thread at a time may do.

    def pack_droppable_run(self, folder: str) -> PackedRun | None:
        """Pack the oldest run that is not cold yet, if all of its journal rows have left this replica.

        The carried totals no longer need such a run, because rows leave only after totals are stored beyond them.
        """
        end = min(self._journal.hot_start.position, self._carrier.stored_position if self._carrier else 0)
        with self.open_snapshot() as (snapshot, reader):
            index = bisect_left(snapshot.runs, True, key=lambda run: not reader.is_cold(run))
            if index == len(snapshot.runs) or (run := snapshot.runs[index]).end_position > end:
                return None
            return PackedRun(
                self._store, run, *pack_run(reader.sections(run), run.first_position, run.end_position, folder)
            )

    def repack_run(self, chunk: Chunk, folder: str) -> PackedRun | None:
        """Rebuild the run with a damaged `chunk` from the journal, or return None if no run refers to that chunk."""
        with self.open_snapshot() as (snapshot, reader):
            store, run = self._store, snapshot.runs.find(chunk.start.position)
            if run is None or not reader.is_cold(run) or chunk not in reader.read_cold_run(run).chunks:
                return None
        _, sections = rebuild_run(run, self._journal, self._texts, self._ledger_state)
        return PackedRun(store, run, *pack_run(sections, run.first_position, run.end_position, folder))

    def drop_run(self, packed: PackedRun) -> None:
        """Read a run from its object from now on. The caller must have read that object back."""
        with self.open_snapshot():
            # A snapshot or a rebuild may have replaced the runs during the upload.
            if packed.store is self._store:
                self._store.write_cold_run(packed.run.first_position, packed.cold_run)

    # The indexing thread.

    def _run(self) -> None:
        while not self._stopping:
            try:
                if self.failure is not None:
                    self._reopen()
                self._index_until_stopped()
            except EngineStopped as engine_error:
                failure = engine_error
            except ColdStorageFailed as error:
                failure = EngineStopped(
                    ExitCode.FAILED,
                    "the read models are being rebuilt, but old history cannot be fetched, so statements and "
                    f"searches must wait: {error}",
                )
            except Exception as error:  # An unexpected error pauses the views but must not stop payments.
                failure = EngineStopped(
                    ExitCode.FAILED,
                    f"the read models failed to index the journal for statements and searches ({error!r}): report "
                    "this as a bug",
                )
            else:
                return
            if not self._handle_failure(failure):
                return

    def _index_until_stopped(self) -> None:
        """Index new journal blocks for statements and searches until `stop` is called."""
        while not self._stopping:
            self._saved.clear()
            require(
                not self._store.is_damaged,
                ExitCode.DATA_DAMAGED,
                "a query read a damaged index page of the read models",
            )
            while (self._carry_totals() | self._index_next_blocks()) and not self._stopping:
                pass
            if self._tail.first_position <= self._wanted_position < self._tail.end_position and self._make_run():
                continue
            if self._tail_has_rows(self._run_rows // 2):
                if not self._saved.wait(QUIET_PERIOD_S):
                    self._make_run()
            elif not self._saved.wait(IDLE_WAIT_S):
                continue
            self._pause(POLL_INTERVAL_S)

    def _carry_totals(self) -> bool:
        return self._carrier is not None and self._carrier.advance(self._runs, self._wanted_position)

    def _handle_failure(self, failure: EngineStopped) -> bool:
        """Record an indexing failure so that queries raise it, and return whether indexing should be retried.

        For a transient failure, this waits for the retry delay and returns True.
        """
        template = _TRANSIENT_FAILURE_MESSAGES.get(failure.code, "")
        if self._store.is_damaged:
            template = "{folder} is damaged, and is rebuilt from the journal"
        if template:
            message = template.format(folder=self._folder, failure=failure)
            failure = EngineStopped(failure.code, f"{message}; the read models are tried again within a minute")
        LOG.warning("%s", failure)
        with self._changed:
            self.failure = failure
            self._changed.notify_all()
            if template:
                self._changed.wait_for(lambda: self._stopping, self._backoff.take_s())
                self._changed.wait_for(lambda: self._stopping or not self._readers)  # Reads are short.
        return bool(template)

    def _reopen(self) -> None:
        """Reopen the LMDB environment of the statement index, and resume indexing where its stored data ends.

        After a failed write, LMDB may refuse all writes until it is reopened.
        """
        self._store.close()
        if self._store.is_damaged:
            delete_views(self._folder)
        self._store, manifest = open_views(self._folder, self._journal, self._map_bytes_max)
        with self._tail_lock, self._changed:
            self._reset_to_manifest(manifest)
            self._retries, self.failure = 0, None
        LOG.info("the read models resume from position %d", manifest.end_position)

    def _index_next_blocks(self) -> bool:
        """Index the next few blocks, and return whether any progress was made."""
        progress = previous_progress = self.covered
        rows_max = self._tail_rows_missing(self._run_rows)
        with contextlib.closing(self._read_blocks_after(progress, rows_max)) as blocks:
            for block in blocks:
                if self._starts_new_run(block):
                    return self._make_run()
                with self._tail_lock:
                    if self.covered is not progress:  # A query has indexed some of these blocks.
                        break
                    is_appended, progress = self._append(block), self.covered
                if not is_appended:
                    self._wait_for_account(block.header.first_position)
                    return False
                if self._tail_has_rows(self._run_rows) or self._stopping:
                    break
        has_many_records = self.covered.log_index - self._manifest.log_index >= TAIL_RECORDS_MAX
        if self._tail_has_rows(1 if has_many_records else self._run_rows):
            self._make_run()
        return self.covered is not previous_progress

    def _starts_new_run(self, block: BlockRows) -> bool:
        """Return whether a cutover separates a block from the tail. See `ViewsSnapshot.from_position`."""
        history = self._ledger_state.reshard_view
        return history is not None and history.has_cutover_between(
            self._tail.first_position, block.header.first_position
        )

    def _append(self, block: BlockRows) -> bool:
        """Add the next block to the tail, or return False if an account is not visible yet. Hold `_tail_lock`."""
        if not self._tail.append(block, self._ledger_state):
            return False
        last_ns = block.last_ns or self.covered.timestamp_ns
        self._publish(ViewsProgress(block.header.log_index, block.header.end_position, last_ns))
        return True

    def _read_blocks_after(self, progress: ViewsProgress, rows_max: int) -> Generator[BlockRows]:
        """Yield the next span of saved blocks, up to the block with which it reaches `rows_max` rows."""
        recent = self._journal.recent
        recent.note_progress("read models", progress.log_index)
        are_cached = progress.log_index >= recent.cached.preceding_log_index
        are_small = recent.end - progress.position < SMALL_BLOCK_ROWS * (recent.saved_index - progress.log_index)
        bytes_max = STEP_BYTES if are_cached and are_small else SPAN_BYTES
        with contextlib.closing(
            self._journal.spans_after(progress.position, progress.log_index, bytes_max=bytes_max, needs_hashes=False)
        ) as spans:
            wanted = (span.slice(0, max(1, int(span.row_starts.searchsorted(rows_max)))) for span in islice(spans, 1))
            yield from self._pace_blocks(describe_spans(wanted, self._ledger_state))

    def _tail_has_rows(self, rows: int) -> bool:
        """Return whether the in-memory part of the statement index covers at least `rows` journal rows."""
        return self._tail_rows_missing(rows) <= 0

    def _tail_rows_missing(self, rows: int) -> int:
        """Return the number of journal rows that the in-memory statement index must still add to hold `rows` rows."""
        return rows - (self._tail.end_position - self._tail.first_position)

    def _pace_blocks(self, blocks: Iterable[BlockRows]) -> Iterator[BlockRows]:
        """Yield journal blocks for indexing, pausing between small ones unless a query is waiting or indexing lags.

        A joined block counts as small if its log records are small on average.
        """
        time_slicer, log_index = threads.TimeSlicer(), self.covered.log_index
        for block in blocks:
            yield block
            record_count, log_index = block.header.log_index - log_index, block.header.log_index
            is_caught_up = self._ledger_state.next_position - self.covered.position <= PAUSING_LAG_ROWS_MAX
            if (
                block.header.row_count < SMALL_BLOCK_ROWS * record_count
                and is_caught_up
                and not (self._waiting_queries or self._stopping)
            ):
                time_slicer.pause_if_due()

    def _publish(self, progress: ViewsProgress) -> None:
        """Show the current tail and runs to queries. Hold `_tail_lock`."""
        tail = self._tail
        entries = tail.snapshot_movements(), tail.snapshot_search_entries()
        with self._changed:
            self.snapshot = ViewsSnapshot(
                self._runs, *entries, tail.first_position, tail.first_ns, progress, tail.links, tail.account_updates
            )
            self.covered = progress
            self._retries = 0
            if self._waiting_queries:
                self._changed.notify_all()

    def _wait_for_account(self, position: int) -> None:
        """Sleep briefly, so that an account that a journal block refers to can become visible to the indexing thread.

        Raises `EngineStopped` after too many tries.
        """
        self._retries += 1
        if self._retries > _RETRIES_MAX:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"a block from position {position} on names an account that the ledger state does not have: "
                "run `verify` on this replica",
            )
        time.sleep(POLL_INTERVAL_S)

    def _make_run(self) -> bool:
        """Store the tail's rows as a run, or return False if they are not saved yet.

        The next call then stores the same rows, because queries may keep the tail ahead of every save.
        """
        with self._tail_lock:
            self._next_run = self._next_run or (self._tail.freeze(), self.covered)
        prefix, progress = self._next_run
        if self._journal.recent.saved_index < progress.log_index:
            return False
        self._next_run, self._worked_since_s = None, time.monotonic()
        if (last_block := self._journal.block_for_log_index(progress.log_index)) is None:
            raise build_damaged_error(f"the journal has no block for log index {progress.log_index}")
        record_count = progress.log_index - self._manifest.log_index
        are_small = prefix.end_position - prefix.first_position < SMALL_BLOCK_ROWS * record_count
        info, sections = make_run(prefix, progress.timestamp_ns, self._pause_between_steps, stores_amounts=are_small)
        manifest = ViewsManifest(
            (*self._manifest.runs, info), progress.log_index, last_block.header.hash, pages=self._manifest.pages
        )
        self._store.write_account_updates(info, pack_updates(info, prefix.account_updates))
        manifest = self._store.write_run(manifest, sections, pause=self._pause_between_steps)
        self._backoff.reset()
        with self._tail_lock:
            self._use_manifest(manifest)
            self._tail.drop_prefix(prefix)
            self._publish(self.covered)
        return True

    def _pause_between_steps(self) -> None:
        """Pause between two steps of building an index run, to leave the processor and the disk to payments.

        There is no pause if a query is waiting or indexing lags.
        """
        if self._ledger_state.next_position - self.covered.position <= PAUSING_LAG_ROWS_MAX:
            self._pause(min(PAUSE_S_MAX, PAUSE_FACTOR * (time.monotonic() - self._worked_since_s)))
        self._worked_since_s = time.monotonic()

    def _pause(self, pause_s: float) -> None:
        """Sleep for `pause_s`, or until a query starts waiting."""
        self._urgent.clear()  # Clear this first, so that any query that arrives from now on ends the pause.
        if not (self._waiting_queries or self._stopping):
            self._urgent.wait(pause_s)


class PackedRun(NamedTuple):
    """A run whose entries are ready to be written to cold storage."""

    store: ViewStore
    """The store that the run was read from. The entries of a run never change while its store is open."""
    run: ViewRunInfo
    cold_run: ColdRun
    data: bytes
    """The bytes of the object, which are empty if the run has no entries."""
