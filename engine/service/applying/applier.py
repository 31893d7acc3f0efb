"""The apply thread: applies committed records in order, returns their results, saves them, and runs reads in between.

Only one thread uses the state machine at a time, so the state needs no finer locks. Reads are jobs in the same queue as
records, so a job queued after a barrier sees everything that the barrier covers. Results are returned before the save,
because a committed record is already durable in the log. Saves run one at a time in a separate thread. Any failure ends
the process, because a record must never be skipped.

While the apply thread is idle, the event loop runs small records and short reads *inline*, because switching threads
would take longer than the work itself. An inline record's data is preloaded during replication. The previous record is
*packed* into its journal block at that time too, because a caller often posts again immediately and would otherwise
wait for the packing. A record that needs no journal read is packed straight after its response, because that takes less
time than the round trip.

A follower collects its records first (`FollowerBacklog`), and builds no responses.
"""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from enum import Enum
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple
from weakref import WeakSet

from engine.exit_codes import EngineStopped, ExitCode
from engine.host import threads
from engine.replication.interface import ReplicatedLog
from engine.service.applying.follower_backlog import INLINE_RECORD_BYTES_MAX, FollowerBacklog, RecordFields
from engine.storage.apply.record_applier import Results
from engine.storage.apply.state_machine import StateMachine

LOG: Final = logging.getLogger(__name__)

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
STREAM_RECORDS_MIN: Final = 8
STREAM_RECORD_BYTES_MAX: Final = 4 << 10
STREAM_SAVE_DELAY_S: Final = 2.0
"""The delay that replaces `SAVE_DELAY_S_MAX` after `STREAM_RECORDS_MIN` small records are unsaved.

Each save delays a few posts of such a stream by milliseconds, because the save and the log sync the same disk.
"""
URGENT_SAVE_DELAY_S: Final = 0.02
"""Longest delay before a save while a reader is waiting for saved data."""
IDLE_MAINTENANCE_INTERVAL_S: Final = 0.25
"""Interval at which an idle apply thread runs the state machine's background maintenance."""
QUIET_POLLS: Final = 4
"""After this many idle intervals without any work, the interval grows by the same factor."""
INLINE_DURATION_S_MAX: Final = 0.002
"""Duration above which work on the event loop counts as slow, if it also read from disk."""
INLINE_BACKOFF_RECORDS: Final = 16
"""Number of small log records or reads that are sent to the apply thread after a disk read slowed the event loop.

Such work otherwise runs directly on the event loop.
"""
PACK_DELAY_S_MAX: Final = 0.001
"""Longest delay between returning a log record's results and encoding its rows for the journal."""
_let_others_run: Final[Callable[[], None]] = getattr(os, "sched_yield", lambda: None)
_APPLY_FAILED_MESSAGE: Final = (
    "the records after log index {} could not be applied or saved ({!r}); report this, and restore or "
    "replace the replica"
)

Job = Callable[[], None]
IndexedHashes = Sequence[tuple[int, bytes]]
"""The log index and state hash after each of some applied records."""


class RecordResults(NamedTuple):
    """The results of one applied log record, with its log index and term."""

    log_index: int
    term: int
    results: Results


class CommittedRecord(NamedTuple):
    """A committed log record with its index and term."""

    log_index: int
    term: int
    record: bytes | memoryview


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
        machine: StateMachine,
        log: ReplicatedLog,
        loop: asyncio.AbstractEventLoop,
        *,
        answered: Callable[[Iterable[RecordResults]], None],
        answered_single: Callable[[int, int, Results], None],
        failed: Callable[[EngineStopped], None],
        group_records_max: int,
    ) -> None:
        """`answered_single` receives the results of a small inline record, and must not propose a record."""
        self._machine, self._log, self._loop = machine, log, loop
        self._on_results, self._on_single_result, self._on_failure = answered, answered_single, failed
        self._group_records_max = group_records_max
        self._queue: SimpleQueue[CommittedRecord | Job | _QueueSignal | None] = SimpleQueue()
        self._queued, self._done = 0, 0
        """The number of log records and jobs queued for the apply thread, and the number that it has finished.

        The event loop updates the first count, and the apply thread updates the second.
        """
        self._turn_lock = threading.Lock()
        """The lock that gives one thread at a time access to the state machine.

        The event loop holds it until the journal rows of the record that it applied are encoded.
        """
        self._unpacked: tuple[int, Results, float] | None = None
        """The size, results and duration in seconds of an inline record that must still be packed."""
        self._pack_timer: asyncio.TimerHandle | None = None
        self._backoff_records = self._disk_reads = 0
        self._backlog = FollowerBacklog(
            loop, self._apply_inline_burst, lambda burst: self._enqueue(partial(self._apply_queued_burst, burst))
        )
        self._is_leader = self._is_low_priority = False
        self._readers = WeakSet[asyncio.Task[object]]()
        """The tasks that have requested a short job. Most tasks request only one, and need not yield."""
        self._queued_bytes = 0
        self._paused = False
        self._unsaved, self._unsaved_bytes, self._handled_bytes = 0, 0, 0
        self._unsaved_since_s = 0.0
        self._idle_polls = 0
        self._saves = 0
        """Number of saves that have started and whose completion has not been processed."""
        self._delivery = DeliveryTracker(machine.applied_index, loop)
        self._applied_before = 0
        """A log index up to which nothing is left to apply, even if the last entries are Raft no-ops.

        When a record arrives and all earlier records are applied, this is set to that record's index minus one.
        """
        self._thread = threads.create_thread("apply", self._run)
        self._saves_soon_until_s = 0.0
        self.wake_subscribers: Callable[[], None] | None = None
        """Set while there are subscribers, and called after each record. A follower then delays its records less."""
        self.record_arrived = asyncio.Event()
        """Set after a committed record has arrived, so that any later job sees the record."""
        self.on_save: list[Callable[[], None]] = []
        """Called on the apply thread after each save."""
        self.on_apply: list[Callable[[float, Results], None]] = []
        """Callbacks that receive each record's duration in seconds and its results, on the thread that applied it.

        A follower's results may be incomplete, and may be empty if every transfer was new.
        """

    def start(self) -> None:
        """Start the apply thread."""
        self._thread.start()

    async def stop(self) -> None:
        """Apply and save what is queued, then end the thread."""
        self._backlog.release()
        self._enqueue(None)
        await self._loop.run_in_executor(None, self._thread.join)

    def put(self, log_index: int, term: int, record: bytes | memoryview, *, has_waiting_callers: bool = False) -> None:
        """Accept the next committed record, in log order. Callers may wait even if this replica no longer leads."""
        if self._machine.applied_index >= self._delivery.log_index:
            self._applied_before = log_index - 1
        self._queued_bytes += len(record)
        if self._is_leader:
            self._apply_and_respond(log_index, term, record)
        elif has_waiting_callers:
            self._backlog.release()
            self._apply_and_respond(log_index, term, record)
        else:
            self._backlog.add((log_index, term, record), is_awaited=bool(self.wake_subscribers) or self._saves_soon())
        self._delivery.advance_to(log_index)
        self.record_arrived.set()
        if self._queued_bytes > QUEUE_BYTES_MAX and not self._paused:
            self._paused = True
            self._log.pause_applying()

    def prepare(self, record: bytes) -> None:
        """Preload the stored data that a proposed log record needs while that record replicates.

        Call this only if no other record is in flight. If the record commits, `put` receives the same object.
        """
        if self._pack_timer is not None:  # The previous record's results have been sent.
            self._pack()
        if len(record) > INLINE_RECORD_BYTES_MAX or self._backoff_records or not self._try_lock():
            return
        started_s = time.perf_counter()
        try:
            self._machine.prepare(record)
        except Exception as error:
            self._fail(error)
        finally:
            self._turn_lock.release()
        self._note_slowness(time.perf_counter() - started_s)

    def set_leading(self, is_leader: bool) -> None:
        """Set whether this replica is the leader, which applies records without delay because callers are waiting."""
        self._backlog.release()
        self._is_leader = is_leader

    def save_soon(self, for_s: float) -> None:
        """Save applied records to the store promptly for the next `for_s` seconds, because a reader is waiting for
        saved data.
        """
        self._saves_soon_until_s = time.monotonic() + for_s
        if self._unsaved:
            self._enqueue(_no_op)

    def save_without_records(self) -> None:
        """Start a save for the store's own upkeep, unless a save is running."""
        self._enqueue(lambda: None if self._saves else self._begin_save())

    def _begin_save(self) -> None:
        self._unsaved = 0
        self._saves += self._machine.begin_save(lambda: self._queue.put(_WRITTEN))

    def _saves_soon(self) -> bool:
        return time.monotonic() < self._saves_soon_until_s

    def skip_to(self, log_index: int) -> None:
        """Record that a snapshot advanced the state to `log_index`, so that earlier records will not be delivered."""
        self._delivery.advance_to(log_index)

    async def run[T](self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a job on the apply thread after all records queued so far, and return its result or raise its exception.

        If `is_short` is set, the job may run on the event loop while the apply thread is idle. It must then not read
        the state that `StateMachine.on_rows` observers derive from transfers, because they may lag.
        """
        self._backlog.release()
        if is_short:
            if (task := asyncio.current_task(self._loop)) in self._readers:
                await asyncio.sleep(0)  # yield, so that a tight read loop cannot starve other tasks
            elif task is not None:
                self._readers.add(task)
            self._pack()
            if self._try_lock():
                return self._read_inline(job)
        future: Future[T] = Future()
        self._enqueue(partial(_run_job, job, future))
        return await asyncio.wrap_future(future)

    def check_at_once(self, check: Callable[[], bool]) -> bool:
        """Return whether the apply thread is idle and a short `check`, which fetches no cold history, is true."""
        self._pack()  # The previous record holds the lock until then.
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
        self._pack()
        applied_index = self._machine.applied_index
        return max(applied_index, handed_index if applied_index >= self._delivery.log_index else self._applied_before)

    def _enqueue(self, item: CommittedRecord | Job | None) -> None:
        self._pack()
        self._queued += 1
        self._queue.put(item)

    # These methods do inline work on the event loop.

    def _try_lock(self) -> bool:
        """Lock the state machine, unless the apply thread is busy or recent inline work waited for the disk."""
        if self._queued != self._done:
            return False
        if self._backoff_records:
            self._backoff_records -= 1
            return False
        return self._turn_lock.acquire(blocking=False)  # The apply thread may be saving.

    def _apply_and_respond(self, log_index: int, term: int, record: bytes | memoryview) -> None:
        """Apply a record without delay, inline if it is small and the apply thread is idle."""
        self._pack()
        if len(record) > INLINE_RECORD_BYTES_MAX or not self._try_lock():
            self._enqueue(CommittedRecord(log_index, term, record))
            return
        machine, started_s = self._machine, time.perf_counter()
        try:
            small_results = machine.begin_apply_small(log_index, term, record)
            results = machine.begin_apply(log_index, term, record) if small_results is None else small_results
            duration_s = time.perf_counter() - started_s
            if small_results is not None:
                self._on_single_result(log_index, term, results)
        except Exception as error:
            self._turn_lock.release()
            self._loop.call_soon(self._fail, error)
            return
        self._unpacked = len(record), results, duration_s
        if small_results is not None:
            self._pack()
        else:  # A receiver may propose the next record, which the log does not accept while it delivers this one.
            self._loop.call_soon(self._deliver_inline, RecordResults(log_index, term, results))

    def _deliver_inline(self, results: RecordResults) -> None:
        try:
            self._on_results((results,))
        finally:
            if self._unpacked is not None and self._pack_timer is None:
                self._pack_timer = self._loop.call_later(PACK_DELAY_S_MAX, self._pack)

    def _pack(self) -> None:
        """Encode the journal rows of any unpacked record, which cannot change its results, and release the lock."""
        if self._unpacked is None:
            return
        if self._pack_timer is not None:
            self._pack_timer.cancel()
        (size_bytes, results, duration_s), self._unpacked, self._pack_timer = self._unpacked, None, None
        machine, started_s = self._machine, time.perf_counter()
        try:
            machine.finish_apply()
            duration_s += time.perf_counter() - started_s
            self._count(size_bytes, results, duration_s)
        except Exception as error:
            self._loop.call_soon(self._fail, error)
            return
        finally:
            self._turn_lock.release()
        self._end_inline(((machine.applied_index, machine.state_hash),), size_bytes, duration_s)

    def _apply_inline_burst(self, records: Sequence[RecordFields]) -> bool:
        """Apply and pack records for which no caller waits. Return False if the apply thread must apply them."""
        self._pack()
        if not self._try_lock():
            return False
        started_s = time.perf_counter()
        try:
            hashes, total_bytes = self._apply_burst(records)
        except Exception as error:
            self._loop.call_soon(self._fail, error)
            return True
        finally:
            self._turn_lock.release()
        self._end_inline(hashes, total_bytes, time.perf_counter() - started_s)
        return True

    def _read_inline[T](self, job: Callable[[], T]) -> T:
        started_s = time.perf_counter()
        try:
            return job()
        except EngineStopped as error:
            self._on_failure(error)
            raise
        finally:
            self._turn_lock.release()
            self._note_slowness(time.perf_counter() - started_s)

    def _end_inline(self, hashes: IndexedHashes, size_bytes: int, duration_s: float) -> None:
        self._note_slowness(duration_s)
        self._record_progress(hashes, size_bytes)
        if self._unsaved >= self._group_records_max or (self._unsaved == len(hashes) and self._saves_soon()):
            self._enqueue(_no_op)

    def _note_slowness(self, duration_s: float) -> None:
        if duration_s > INLINE_DURATION_S_MAX:
            previous_reads, self._disk_reads = self._disk_reads, threads.count_disk_reads()
            # Without a disk read the delay was CPU contention, which would slow the apply thread equally.
            if self._disk_reads > previous_reads:
                self._backoff_records = INLINE_BACKOFF_RECORDS

    def _fail(self, error: Exception) -> None:
        self._on_failure(self._to_fatal_error(error))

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

    def _process(self, item: CommittedRecord | Job | _QueueSignal | None) -> bool:
        done_count = 0
        record_results: list[RecordResults] = []
        hashes: list[tuple[int, bytes]] = []
        deliver_at_s = time.monotonic() + DELIVERY_DELAY_S_MAX
        while isinstance(item, CommittedRecord):
            self._apply(item, record_results)
            hashes.append((self._machine.applied_index, self._machine.state_hash))
            done_count += 1
            if time.monotonic() >= deliver_at_s:
                break
            if done_count >= RECORDS_PER_DELIVERY_MAX or self._unsaved >= self._group_records_max:
                break
            item = self._next_nowait()
        if hashes:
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
            self._begin_save()
        self._done += done_count
        return item is not None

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
        elif self._unsaved >= STREAM_RECORDS_MIN and self._unsaved_bytes <= self._unsaved * STREAM_RECORD_BYTES_MAX:
            delay_s = STREAM_SAVE_DELAY_S
        else:
            delay_s = SAVE_DELAY_S_MAX
        return self._unsaved_since_s + delay_s

    @property
    def _waits_for_save(self) -> bool:
        return self._unsaved > 0 and not self._saves

    def _next(self) -> CommittedRecord | Job | _QueueSignal | None:
        """Return the next queued item, waiting no longer than until the next save is due."""
        self._idle_polls = 0 if self._unsaved or self._saves else self._idle_polls + 1
        wait_s = IDLE_MAINTENANCE_INTERVAL_S * (1 if self._idle_polls <= QUIET_POLLS else QUIET_POLLS)
        if self._waits_for_save:  # Batches that the event loop applies meanwhile can make the save due sooner.
            wait_s = min(max(0.0, self._save_at_s - time.monotonic()), SAVE_DELAY_S_MAX)
        try:
            return self._queue.get(timeout=wait_s)
        except Empty:
            return _NOTHING

    def _next_nowait(self) -> CommittedRecord | Job | _QueueSignal | None:
        try:
            return self._queue.get_nowait()
        except Empty:
            return _NOTHING

    def _to_fatal_error(self, error: Exception) -> EngineStopped:
        """Convert an error to the `EngineStopped` that ends the process."""
        if isinstance(error, EngineStopped):
            return error
        LOG.exception(
            "applying or saving log records failed with an unexpected error: report this as a bug",
            extra={"log_index": self._machine.applied_index},
            exc_info=error,
        )
        return EngineStopped(ExitCode.APPLY_FAILED, _APPLY_FAILED_MESSAGE.format(self._machine.applied_index, error))

    def _apply(self, committed: CommittedRecord, awaited_results: list[RecordResults]) -> None:
        started_s = time.perf_counter()
        results = self._machine.apply(*committed)
        awaited_results.append(RecordResults(committed.log_index, committed.term, results))
        self._count(len(committed.record), results, time.perf_counter() - started_s)
        self._handled_bytes += len(committed.record)

    def _apply_queued_burst(self, records: Sequence[RecordFields]) -> None:
        self._loop.call_soon_threadsafe(self._record_progress, *self._apply_burst(records))
        _let_others_run()  # On a follower, logging the next record matters more than applying.

    # These methods run on the thread that holds the state machine.

    def _apply_burst(self, records: Sequence[RecordFields]) -> tuple[IndexedHashes, int]:
        """Apply records for which no caller waits, and return their state hashes and their total size."""
        machine, hashes, total_bytes, started_s = self._machine, list[tuple[int, bytes]](), 0, time.perf_counter()
        for log_index, term, record in records:
            results = machine.apply_without_responses(log_index, term, record)
            hashes.append((machine.applied_index, machine.state_hash))
            ended_s = time.perf_counter()
            self._count(len(record), results, ended_s - started_s)
            started_s, total_bytes = ended_s, total_bytes + len(record)
        return hashes, total_bytes

    def _count(self, size_bytes: int, results: Results, duration_s: float) -> None:
        """Count an applied record as unsaved."""
        if not self._unsaved:
            self._unsaved_since_s, self._unsaved_bytes = time.monotonic(), 0
        self._unsaved += 1
        self._unsaved_bytes += size_bytes
        for callback in self.on_apply:
            callback(duration_s, results)
        if (wake_subscribers := self.wake_subscribers) is not None:
            wake_subscribers()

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


def _no_op() -> None:
    """Do nothing. Queuing this job wakes the apply thread so that it checks for a due save."""


def _run_job[T](job: Callable[[], T], future: Future[T]) -> None:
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
