"""The apply thread: applies committed records in order, returns their results, saves them, and runs reads in between.

Only one thread uses the state machine at a time, so the state needs no finer locks. Reads are jobs in the same queue as
records, so a job queued after a barrier sees everything that the barrier covers. Results are returned before the save,
because a committed record is already durable in the log. Saves run one at a time in a separate thread. Any failure ends
the process, because a record must never be skipped.

While the apply thread is idle, the event loop runs small records and short reads itself (`InlineApplier`). A follower
does so only for the records of single requests. It collects other records and applies them together (`DelayedRecords`).
"""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from enum import Enum
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, TypeVar

from engine import short_path
from engine.core.formats.log_record import HEADER, RecordKind
from engine.exit_codes import EngineStopped, ExitCode
from engine.host import threads
from engine.replication.interface import ReplicatedLog
from engine.service.writing.applied_state import AppliedStateMachine, CommittedRecord, IndexedHashes, RecordFields
from engine.service.writing.delayed_records import DelayedRecords
from engine.service.writing.inline_applier import InlineApplier
from engine.service.writing.submission import RecordResults, Results, SingleResult
from engine.short_path import SINGLE_REQUEST_BYTES_MAX

LOG: Final = logging.getLogger(__name__)
T = TypeVar("T")

FINAL_STEPS_BYTES_MAX: Final = 16 << 10
"""Largest record of steps that a follower applies without delay if it follows a single request.

Such a record holds the COMMIT steps of recent single transfers. Delaying it would also delay the single requests after
it, and their release would occupy the apply thread while the next ones arrive.
"""
BURST_RECORDS_TARGET: Final = 16
BURST_DELAY_S_MAX: Final = 0.1
"""A follower collects single requests until it has `BURST_RECORDS_TARGET`, or for this long, unless a reader waits.

The first record of a burst costs as much as six later ones, because its code has left the processor's caches. A larger
burst would delay the next acknowledgement by more than the duration of a post.
"""
BURST_GAP_S: Final = 0.003
"""The pause before each burst, so that one post does not wait for two bursts, or for a heartbeat and a burst."""
FOLLOWER_BURST_RECORDS_MAX: Final = 128
"""The backlog at which a follower stops pausing between bursts, as it does while it catches up.

The event loop applies at most this many records together, and then at most as many again separately. The apply thread
receives the remainder.
"""
RECORDS_PER_DELIVERY_MAX: Final = 8
"""Maximum number of applied records whose results are delivered together. An empty queue delivers them sooner."""
DELIVERY_DELAY_S_MAX: Final = 0.05
"""After this time, a leader delivers its results before it applies another record.

The log learns of progress only through deliveries. Several bulk records could otherwise take `APPLY_STALL_S_MAX`
together, and a leader that is merely busy would give up its leadership.
"""
QUEUE_BYTES_MAX: Final = 64 << 20
"""Size of the apply queue above which the log pauses delivery. Delivery resumes below half of this size."""
SAVE_EVERY_S: Final = 0.1
"""Longest delay before a large amount of applied data is saved.

Batching is safe because the log holds the records, and it spares the disk that the log usually shares.
"""
SAVE_BYTES_MIN: Final = 4 << 20
"""Amount of unsaved data below which a save may wait for `SAVE_DELAY_S_MAX`, because the log can replay it quickly."""
SAVE_DELAY_S_MAX: Final = 0.5
"""Usual delay before a small amount of applied data is saved. Each save takes CPU and disk time from requests."""
STREAM_RECORDS_MIN: Final = 64
STREAM_SAVE_DELAY_S: Final = 2.0
"""The delay that replaces `SAVE_DELAY_S_MAX` after `STREAM_RECORDS_MIN` single requests are unsaved.

Each save delays a few posts of such a stream by milliseconds, because the save and the log sync the same disk.
"""
URGENT_SAVE_DELAY_S: Final = 0.02
"""Longest delay before a save while a reader is waiting for saved data."""
SINGLE_POST_BYTES_MAX: Final = 400
"""Largest log record that counts as holding a single transfer.

A follower pauses between applying such records, so that new posts are not delayed.
"""
SINGLE_POST_BACKLOG_MAX: Final = 256
"""Number of unapplied single-transfer log records above which a follower stops pausing between them."""
IDLE_MAINTENANCE_INTERVAL_S: Final = 0.25
"""Interval at which an idle apply thread runs the state machine's background maintenance."""
_let_others_run: Final[Callable[[], None]] = getattr(os, "sched_yield", lambda: None)
_APPLY_FAILED_MESSAGE: Final = (
    "the records after log index {} could not be applied or saved ({!r}); report this, and restore or "
    "replace the replica"
)


Job = Callable[[], None]


class _QueueSignal(Enum):
    """Control signals for the apply thread, which do not count as queued work."""

    NOTHING = "nothing"
    """The queue is empty."""
    WRITTEN = "written"
    """A background save has completed."""


_NOTHING: Final = _QueueSignal.NOTHING
_WRITTEN: Final = _QueueSignal.WRITTEN


class DeliveryTracker:
    """Tracks the last log index delivered for applying, and wakes tasks that wait for an index.

    Use it only on the event loop.
    """

    def __init__(self, log_index: int, loop: asyncio.AbstractEventLoop) -> None:
        """Start at `log_index`, up to which all records are already applied."""
        self.log_index, self._loop = log_index, loop
        """The index of the last record that the log delivered or a snapshot covered."""
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    def advance_to(self, log_index: int) -> None:
        """Record that everything up to `log_index` has been delivered or is covered by a snapshot."""
        self.log_index = max(self.log_index, log_index)
        if self._waiting:
            self._wake()

    async def wait_for(self, log_index: int) -> None:
        """Wait until all records up to `log_index` have been delivered."""
        if log_index > self.log_index:
            future: asyncio.Future[None] = self._loop.create_future()
            self._waiting.append((log_index, future))
            await future

    def _wake(self) -> None:
        waiters, self._waiting = self._waiting, []
        for log_index, future in waiters:
            if log_index > self.log_index and not future.done():
                self._waiting.append((log_index, future))
            elif not future.done():
                future.set_result(None)


class Applier:
    """Owns the apply thread. Call its methods on the event loop unless they state otherwise."""

    def __init__(
        self,
        machine: AppliedStateMachine,
        log: ReplicatedLog,
        loop: asyncio.AbstractEventLoop,
        *,
        answered: Callable[[Iterable[RecordResults]], None],
        failed: Callable[[EngineStopped], None],
        group_records_max: int,
    ) -> None:
        self._machine, self._log, self._loop = machine, log, loop
        self._on_results, self._on_failure = answered, failed
        self._group_records_max = group_records_max
        self._queue: SimpleQueue[CommittedRecord | Job | _QueueSignal | None] = SimpleQueue()
        self._queued, self._done = 0, 0
        """The number of log records and jobs queued for the apply thread, and the number that it has finished.

        The event loop updates the first count, and the apply thread updates the second.
        """
        self._urgent_through = 0
        """The sequence number of the latest queued job or large log record.

        A follower's apply thread does not pause until it has passed that item.
        """
        self._turn_lock = threading.Lock()
        """The lock that gives one thread at a time access to the state machine.

        The event loop holds it until the journal rows of the record that it applied are encoded.
        """
        self._inline = InlineApplier(
            machine,
            loop,
            self._turn_lock,
            is_idle=lambda: self._queued == self._done,
            answered=answered,
            failed=lambda error: failed(self._to_fatal_error(error)),
            count=self._count,
            applied=self._note_small,
        )
        self._delayed = DelayedRecords[CommittedRecord](loop, self._enqueue)
        self._is_leader = self._is_low_priority = False
        self._burst: list[RecordFields] = []
        """The records that a follower has collected, from the first that may hold a single post."""
        self._burst_callback: asyncio.Handle | None = None
        self._is_burst_due = False
        """Whether `_burst_callback` applies those records in the next iteration of the event loop."""
        self._follows_single = False
        """Whether the latest committed record held a single request."""
        self._burst_records = 0
        """The number of records that a follower has dispatched in this iteration of the event loop."""
        self._queued_bytes = 0
        self._paused = False
        self._unsaved, self._unsaved_bytes, self._handled_bytes = 0, 0, 0
        self._unsaved_since_s = 0.0
        self._saves = 0
        """Number of saves that have started and whose completion has not been processed."""
        self._delivery = DeliveryTracker(machine.applied_index, loop)
        self._applied_before = 0
        """A log index up to which nothing is left to apply, even if the last entries are Raft no-ops.

        When a record arrives and all earlier records are applied, this is set to that record's index minus one.
        """
        self._thread = threads.create_thread("apply", self._run)
        self._saves_soon_until_s = 0.0
        self.has_waiting_callers: Callable[[], bool] = lambda: False
        """Returns whether callers wait for records that this replica proposed, as they may after it stopped leading."""
        self.has_subscribers = False
        """Whether a subscriber is waiting for applied records, in which case a follower delays them less."""
        self.on_save: list[Callable[[], None]] = []
        """Called on the apply thread after each save."""
        self.on_apply: list[Callable[[float, Results | None], None]] = []
        """Callbacks that receive each record's duration in seconds and its results, on the thread that applied it.

        The results may be None for a single transfer with a new id.
        """

    def start(self) -> None:
        """Start the apply thread."""
        self._thread.start()

    async def stop(self) -> None:
        """Apply and save what is queued, then end the thread."""
        self._release_held()
        self._enqueue(None)
        await self._loop.run_in_executor(None, self._thread.join)

    def put(self, log_index: int, term: int, record: bytes | memoryview) -> None:
        """Accept the next committed record. The log calls this method in log order."""
        if self._machine.applied_index >= self._delivery.log_index:
            self._applied_before = log_index - 1
        self._queued_bytes += len(record)
        if self._is_leader or (not self._burst and len(record) > SINGLE_POST_BYTES_MAX):
            self._dispatch(log_index, term, record)
        else:
            self._burst.append((log_index, term, record))
            if not self._is_burst_due:
                self._schedule_burst(len(record))
        self._delivery.advance_to(log_index)
        if self._queued_bytes > QUEUE_BYTES_MAX and not self._paused:
            self._paused = True
            self._log.pause_applying()

    def _schedule_burst(self, record_bytes: int) -> None:
        """Decide when a follower applies its collected records, after one of `record_bytes` bytes has joined them."""
        is_backlog = len(self._burst) >= FOLLOWER_BURST_RECORDS_MAX or record_bytes > SINGLE_POST_BYTES_MAX
        if is_backlog or self.has_subscribers or self._saves_soon() or self.has_waiting_callers():
            self._cancel_burst_callback()
            self._burst_callback, self._is_burst_due = self._loop.call_soon(self._apply_collected), True
        elif len(self._burst) in (1, BURST_RECORDS_TARGET):
            self._start_burst_timer()

    def _start_burst_timer(self) -> None:
        self._cancel_burst_callback()
        delay_s = BURST_GAP_S if len(self._burst) >= BURST_RECORDS_TARGET else BURST_DELAY_S_MAX
        self._burst_callback = self._loop.call_later(delay_s, self._apply_burst)

    def _cancel_burst_callback(self) -> None:
        if self._burst_callback is not None:
            self._burst_callback.cancel()
        self._burst_callback, self._is_burst_due = None, False

    def _apply_burst(self) -> None:
        """Apply the oldest records that a follower has collected, and schedule the next burst."""
        self._apply_collected(BURST_RECORDS_TARGET)
        if self._burst:
            self._start_burst_timer()

    def _apply_collected(self, count_max: int | None = None) -> None:
        """Apply or dispatch the oldest `count_max` records that a follower has collected, or all of them."""
        self._cancel_burst_callback()
        records, applied_count = self._burst[:count_max], 0
        del self._burst[:count_max]
        if len(records) > 1 and not (self._delayed.records or self.has_waiting_callers()):
            applied_count = self._inline.apply_without_responses(records[:FOLLOWER_BURST_RECORDS_MAX])
            self._follows_single |= applied_count > 0
        for committed in records[applied_count:]:
            self._dispatch(*committed)

    def _release_held(self) -> None:
        """Apply or queue every record that a follower is holding back, in log order."""
        if self._burst:
            self._apply_collected()
        self._delayed.release()

    def _dispatch(self, log_index: int, term: int, record: bytes | memoryview) -> None:
        """Apply a record on the event loop, delay it, or queue it for the apply thread."""
        is_single, follows_single = len(record) <= SINGLE_REQUEST_BYTES_MAX, self._follows_single
        self._follows_single = is_single
        if self._delayed.records or not (is_single or (follows_single and _holds_few_steps(record))):
            self._put_batch(CommittedRecord(log_index, term, record))
        elif not (self._is_leader or self._admit_to_burst()):
            self._enqueue(CommittedRecord(log_index, term, record))
        elif not self._inline.apply_single(log_index, term, record):
            self._put_single_request(CommittedRecord(log_index, term, record))

    def _put_batch(self, committed: CommittedRecord) -> None:
        if not self._is_leader:
            self._delayed.add(committed, has_subscribers=self.has_subscribers or self._saves_soon())
        elif not self._inline.apply(committed):
            self._enqueue(committed)

    def _put_single_request(self, committed: CommittedRecord) -> None:
        """Apply a small record that `InlineApplier.apply_single` has declined.

        A follower does not delay it, because the records after it would have to wait too. Their release would occupy
        the apply thread when the next record arrives, so the event loop would never take over again.
        """
        if self._is_leader or not short_path.is_taken():
            self._put_batch(committed)
        elif self._inline.apply(committed):
            self._inline.pack()
        else:
            self._enqueue(committed)

    def _admit_to_burst(self) -> bool:
        """Return whether a follower may apply one more record on the event loop without delaying its messages."""
        if not self._burst_records:
            self._loop.call_soon(self._end_burst)
        self._burst_records += 1
        return self._burst_records <= FOLLOWER_BURST_RECORDS_MAX

    def _end_burst(self) -> None:
        self._burst_records = 0

    def set_single_result_receiver(self, receive: Callable[[int, int, SingleResult], None]) -> None:
        """Register the callback for single transfers and steps. See `InlineApplier.on_single_result`."""
        self._inline.on_single_result = receive

    def prepare(self, record: bytes) -> None:
        """Preload the stored data that a proposed log record needs while it replicates. See `InlineApplier.prepare`."""
        self._inline.prepare(record)

    def set_leading(self, is_leader: bool) -> None:
        """Set whether this replica is the leader, which applies records without delay because callers are waiting."""
        self._release_held()
        self._is_leader = is_leader

    def save_soon(self, for_s: float) -> None:
        """Save applied records to the store promptly for the next `for_s` seconds, because a reader is waiting for
        saved data.
        """
        self._saves_soon_until_s = time.monotonic() + for_s
        if self._unsaved:
            self._enqueue(_no_op)

    def _saves_soon(self) -> bool:
        return time.monotonic() < self._saves_soon_until_s

    def skip_to(self, log_index: int) -> None:
        """Record that a snapshot advanced the state to `log_index`, so that earlier records will not be delivered."""
        self._delivery.advance_to(log_index)

    async def run(self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a job on the apply thread after all records queued so far, and return its result or raise its exception.

        If `is_short` is set, the job may run on the event loop while the apply thread is idle.
        """
        self._release_held()
        if is_short:
            await asyncio.sleep(0)  # yield, so that a tight read loop cannot starve other tasks
            if (result := self._read_inline(job)) is not None:
                return result[0]
        future: Future[T] = Future()
        self._enqueue(partial(_run_job, job, future))
        return await asyncio.wrap_future(future)

    def check_at_once(self, check: Callable[[], bool]) -> bool:
        """Return whether the apply thread is idle and a short `check`, which reads no journal row, is true."""
        self._inline.pack()  # The previous record holds the lock until then.
        if self._queued != self._done or not self._turn_lock.acquire(blocking=False):
            return False
        try:
            return check()
        except EngineStopped as error:
            self._on_failure(error)
            return False
        finally:
            self._turn_lock.release()

    async def wait_until_delivered(self, log_index: int) -> None:
        """Wait until all records up to `log_index` are queued, so that any later job sees them."""
        await self._delivery.wait_for(log_index)

    def applied_through(self, handed_index: int) -> int:
        """Return the log index up to which nothing is left to apply, given that the log has delivered up to
        `handed_index`.

        This can exceed the state machine's index, because the log's no-op entries never reach the applier.
        """
        self._inline.pack()
        applied_index = self._machine.applied_index
        return max(applied_index, handed_index if applied_index >= self._delivery.log_index else self._applied_before)

    def _read_inline(self, job: Callable[[], T]) -> tuple[T] | None:
        try:
            return self._inline.read(job)
        except EngineStopped as error:
            self._on_failure(error)
            raise

    def _enqueue(self, item: "CommittedRecord | Job | None") -> None:
        self._inline.pack()
        self._queued += 1
        if not isinstance(item, CommittedRecord) or len(item.record) > SINGLE_POST_BYTES_MAX:
            self._urgent_through = self._queued
        self._queue.put(item)

    def _note_small(self, hashes: IndexedHashes, size_bytes: int) -> None:
        """Update the bookkeeping after small records were applied on the event loop."""
        self._record_progress(hashes, size_bytes)
        if self._unsaved >= self._group_records_max or (self._unsaved == len(hashes) and self._saves_soon()):
            self._enqueue(_no_op)

    # These methods run on the apply thread.

    def _run(self) -> None:
        try:
            while self._run_once():
                pass
        except Exception as error:
            self._loop.call_soon_threadsafe(self._on_failure, self._to_fatal_error(error))

    def _run_once(self) -> bool:
        """Process the next queued records or job, and save if a save is due. Return False if the thread must stop."""
        item = self._next()
        if self._is_low_priority == self._is_leader:
            self._is_low_priority = not self._is_low_priority
            threads.set_batch_scheduling(self._is_low_priority)
        with self._turn_lock:
            return self._process(item)

    def _process(self, item: "CommittedRecord | Job | _QueueSignal | None") -> bool:
        done_count, time_slicer = 0, threads.TimeSlicer()
        record_results: list[RecordResults] = []
        hashes: list[tuple[int, bytes]] = []
        deliver_at_s = time.monotonic() + DELIVERY_DELAY_S_MAX
        while isinstance(item, CommittedRecord):
            record_results.append(RecordResults(item.log_index, item.term, self._apply(item)))
            hashes.append((self._machine.applied_index, self._machine.state_hash))
            done_count += 1
            if not self._is_leader:  # on a follower, logging the next record matters more than applying
                self._yield_cpu(time_slicer, self._done + done_count)
            elif time.monotonic() >= deliver_at_s:
                break
            if len(record_results) >= RECORDS_PER_DELIVERY_MAX or self._unsaved >= self._group_records_max:
                break
            item = self._next_nowait()
        if record_results:
            handled_bytes, self._handled_bytes = self._handled_bytes, 0
            self._loop.call_soon_threadsafe(self._deliver, record_results, hashes, handled_bytes)
        if callable(item):  # after delivering results, because reads may keep arriving until then
            self._machine.report_rows()
            item()
            done_count += 1
        if item is _WRITTEN:
            self._saves -= 1
            self._machine.end_save()
            self._notify_saved()
        if item is None:
            self._machine.save()
            self._notify_saved()
        elif self._save_is_due() or (item is _NOTHING and not (done_count or self._unsaved or self._saves)):
            self._unsaved = 0
            self._saves += self._machine.begin_save(lambda: self._queue.put(_WRITTEN))
        self._done += done_count
        return item is not None

    def _yield_cpu(self, pieces: threads.TimeSlicer, finished_count: int) -> None:
        """Let other threads run while a follower applies log records. `finished_count` counts finished queue items.

        Sleep only between single-transfer records, because sleeping after other records costs a busy machine a tenth of
        its throughput.
        """
        if finished_count <= self._urgent_through or self._queued - finished_count > SINGLE_POST_BACKLOG_MAX:
            _let_others_run()
        elif finished_count < self._queued:
            pieces.pause_if_due()

    def _notify_saved(self) -> None:
        for callback in self.on_save:
            callback()

    def _save_is_due(self) -> bool:
        """Return whether the applied records must be saved to the store now.

        A save that is due only because of its timer waits for the previous save to complete.
        """
        is_overdue = self._waits_for_save and time.monotonic() >= self._save_at_s
        return is_overdue or self._unsaved >= self._group_records_max

    @property
    def _save_at_s(self) -> float:
        """The monotonic time at which the unsaved records are due to be saved."""
        if self._saves_soon():
            delay_s = URGENT_SAVE_DELAY_S
        elif self._unsaved_bytes >= SAVE_BYTES_MIN:
            delay_s = SAVE_EVERY_S
        elif self._unsaved >= STREAM_RECORDS_MIN and self._unsaved_bytes <= self._unsaved * SINGLE_REQUEST_BYTES_MAX:
            delay_s = STREAM_SAVE_DELAY_S
        else:
            delay_s = SAVE_DELAY_S_MAX
        return self._unsaved_since_s + delay_s

    @property
    def _waits_for_save(self) -> bool:
        return self._unsaved > 0 and not self._saves

    def _next(self) -> "CommittedRecord | Job | _QueueSignal | None":
        """Return the next queued item, waiting no longer than until the next save is due."""
        wait_s = IDLE_MAINTENANCE_INTERVAL_S
        if self._waits_for_save:  # Batches that the event loop applies meanwhile can make the save due sooner.
            wait_s = min(max(0.0, self._save_at_s - time.monotonic()), SAVE_DELAY_S_MAX)
        try:
            return self._queue.get(timeout=wait_s)
        except Empty:
            return _NOTHING

    def _next_nowait(self) -> "CommittedRecord | Job | _QueueSignal | None":
        try:
            return self._queue.get_nowait()
        except Empty:
            return _NOTHING

    def _to_fatal_error(self, error: Exception) -> EngineStopped:
        """Convert an error to the `EngineStopped` that ends the process."""
        if isinstance(error, EngineStopped):
            return error
        LOG.exception("apply or save failed", extra={"log_index": self._machine.applied_index}, exc_info=error)
        return EngineStopped(ExitCode.APPLY_FAILED, _APPLY_FAILED_MESSAGE.format(self._machine.applied_index, error))

    def _apply(self, committed: CommittedRecord) -> Results:
        started_s = time.perf_counter()
        results = self._machine.apply(*committed)
        self._count(len(committed.record), results, time.perf_counter() - started_s)
        self._handled_bytes += len(committed.record)
        return results

    def _count(self, size_bytes: int, results: "Results | None", duration_s: float) -> None:
        """Count an applied record as unsaved. Runs on the thread that holds the state machine."""
        if not self._unsaved:
            self._unsaved_since_s, self._unsaved_bytes = time.monotonic(), 0
        self._unsaved += 1
        self._unsaved_bytes += size_bytes
        for callback in self.on_apply:
            callback(duration_s, results)

    # These methods run on the event loop.

    def _deliver(self, answers: list[RecordResults], hashes: list[tuple[int, bytes]], handled_bytes: int) -> None:
        self._record_progress(hashes, handled_bytes)
        self._on_results(answers)

    def _record_progress(self, hashes: Iterable[tuple[int, bytes]], handled_bytes: int) -> None:
        for log_index, state_hash in hashes:
            self._log.note_state_hash(log_index, state_hash)
        self._queued_bytes -= handled_bytes
        if self._paused and self._queued_bytes < QUEUE_BYTES_MAX // 2:
            self._paused = False
            self._log.resume_applying()


def _holds_few_steps(record: bytes | memoryview) -> bool:
    return len(record) <= FINAL_STEPS_BYTES_MAX and HEADER.unpack_from(record)[2] == RecordKind.STEPS


def _no_op() -> None:
    """Do nothing. Queuing this job wakes the apply thread so that it checks for a due save."""


def _run_job(job: Callable[[], T], future: "Future[T]") -> None:
    """Run a job unless it was cancelled. `EngineStopped` goes to the waiting caller and also ends the apply thread."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(job())
    except EngineStopped as fatal_error:
        future.set_exception(fatal_error)
        raise
    except Exception as error:
        future.set_exception(error)
