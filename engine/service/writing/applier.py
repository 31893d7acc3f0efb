"""The apply thread: applies committed records in order, answers, saves, and reads the book between two records.

`load → apply → save` in one thread at a time, so the state needs no locks: reads of the book are jobs in the same
queue, and a job put after a barrier sees all that the barrier promised. Answers go out after apply and before save, in
groups, because a record is safe once it is in the log. Saves wait for the disk in a thread of their own, one at a time,
while the next records are applied. A failure here ends the process: a record is never skipped.

While the thread has nothing to do, the loop applies small records and reads a little by itself
(`engine.service.writing.applier`);
where nobody waits for answers, they wait for each other.
"""

import asyncio
import logging
import os
import resource
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from enum import Enum
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from engine import threads
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.interface import ReplicatedLog
from engine.service.writing.submission import Answer, Results

# Small records that nobody waits for: a follower applies them together, behind what is urgent.

DELAY_S_MAX: Final = 0.1
"""How long the first of them waits,"""
SOON_S_MAX: Final = 0.005
"""and where somebody follows what this replica applies."""
DELAYED_BYTES_MAX: Final = 64 << 10
"""With more, they wait"""
BULK_S_MAX: Final = 0.012
"""until a leader on the same machine has applied them, whose caller waits,"""
BULK_BYTES_MAX: Final = 2 << 20
"""and with more than this no longer."""


class Sized(Protocol):
    """A record that was handed over."""

    @property
    def record(self) -> bytes | memoryview:
        """Its bytes."""


Record = TypeVar("Record", bound=Sized)


class DelayedRecords(Generic[Record]):
    """On the event loop's thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, release: Callable[[Record], None]) -> None:
        """`release` gets each record, in order, once it has waited long enough."""
        self._loop, self._release_one = loop, release
        self._records: list[Record] = []
        self._bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, record: Record, *, is_followed: bool = False) -> None:
        """Let a record wait; it may be released from here. is_followed: somebody wants to hear of it soon."""
        self._records.append(record)
        before, self._bytes = self._bytes, self._bytes + len(record.record)
        if self._bytes > (DELAYED_BYTES_MAX if is_followed else BULK_BYTES_MAX):
            self.release()
        elif before <= DELAYED_BYTES_MAX < self._bytes:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(BULK_S_MAX, self.release)
        elif self._timer is None:
            self._timer = self._loop.call_later(SOON_S_MAX if is_followed else DELAY_S_MAX, self.release)

    def release(self) -> None:
        """Let go of everything that waits, now."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        records, self._records, self._bytes = self._records, [], 0
        for record in records:
            self._release_one(record)


# How far the log has handed its committed records over to be applied, and who waits for that.


class Delivery:
    """On the event loop's thread."""

    def __init__(self, log_index: int, loop: asyncio.AbstractEventLoop) -> None:
        """What is up to `log_index` is applied already."""
        self.log_index, self._loop = log_index, loop
        """Of the last record that was handed over, or came by a snapshot."""
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    def reached(self, log_index: int) -> None:
        """Note that all records up to here were handed over, or came by a snapshot."""
        self.log_index = max(self.log_index, log_index)
        if self._waiting:
            self._wake()

    async def until(self, log_index: int) -> None:
        """Return once all records up to `log_index` were handed over."""
        if log_index > self.log_index:
            done: asyncio.Future[None] = self._loop.create_future()
            self._waiting.append((log_index, done))
            await done

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for log_index, done in waiting:
            if log_index > self.log_index and not done.done():
                self._waiting.append((log_index, done))
            elif not done.done():
                done.set_result(None)


# What is applied, and to what.


class Committed(NamedTuple):
    """A record of the log, handed over by it."""

    log_index: int
    term: int
    record: bytes | memoryview


class Machine(Protocol):
    """What the thread drives: the group's state and its store."""

    @property
    def applied_index(self) -> int:
        """The log index of the last record applied."""

    @property
    def state_hash(self) -> bytes:
        """The running hash at `applied_index`."""

    def apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply one record in memory; one `RESULT` per row, or the answers to its steps."""

    def prepare(self, record: bytes | memoryview) -> None:
        """Load a record that may be applied next; changes nothing."""

    def judge(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """The first half of `apply`, which has the results; `pack` must come next."""

    def pack(self) -> None:
        """The second half of `apply`."""

    def save(self) -> None:
        """Save everything applied since the last call, in one synced transaction."""

    def begin_save(self, written: Callable[[], None]) -> bool:
        """Let another thread save, or do what may wait until nothing else is to do; `written` is called at its end, and
        `end_save` comes next. False: there was nothing to do."""

    def end_save(self) -> None:
        """Take note of what is saved by now."""


# Small records and short reads, done in the event loop's own thread while the apply thread is idle.
#
# To hand one over to the other thread, and its answer back, takes longer than to do it. What it needs is looked up
# while the log waits for others. It is packed then, too, where a next one comes soon: whoever was answered often posts
# again at once, and would wait for that.

T = TypeVar("T")

HERE_BYTES_MAX: Final = 64 << 10
"""A record of at most so many bytes is small: some 500 transfers, which take a quarter of a millisecond,"""
HERE_S_MAX: Final = 0.002
"""unless one took longer than this because it had to wait for the disk:"""
HERE_AGAIN_RECORDS: Final = 16
"""then so many small ones go to the other thread first."""
UNPACKED_S_MAX: Final = 0.001
"""What was answered is packed after so long if nothing wants the machine before."""


class _Unpacked(NamedTuple):
    """A record whose answers are known, before the machine may be used for anything else."""

    committed: Committed
    results: Results
    took_s: float


class SmallRecords:
    """On the event loop's thread."""

    def __init__(
        self,
        machine: Machine,
        loop: asyncio.AbstractEventLoop,
        turn_lock: threading.Lock,
        *,
        is_idle: Callable[[], bool],
        answered: Callable[[Iterable[Answer]], None],
        failed: Callable[[Exception], None],
        count: Callable[[Committed, Results, float], None],
        applied: Callable[[Committed], None],
    ) -> None:
        """turn_lock: of who has the machine; here until what was judged is packed. is_idle: whether the apply thread
        has nothing to do. count: told of each record, with how many seconds it took, before others have the machine;
        applied: once they may."""
        self._machine, self._loop, self._turn_lock, self._is_idle = machine, loop, turn_lock, is_idle
        self._answered, self._failed, self._count, self._applied = answered, failed, count, applied
        self._unpacked: _Unpacked | None = None
        self._packs_later: asyncio.TimerHandle | None = None
        self._slow_for = self._disk_reads = 0

    def prepare(self, record: bytes) -> None:
        """Take a record that was proposed by itself, and look up what it needs while the log waits for others: `apply`
        will be given this very object, if it is committed."""
        if self._packs_later is not None:  # what was judged is answered
            self.pack()
        if len(record) > HERE_BYTES_MAX or not self._is_idle() or self._slow_for:
            return
        if not self._turn_lock.acquire(blocking=False):
            return
        began_s = time.perf_counter()
        try:
            self._machine.prepare(record)
        except Exception as error:
            self._failed(error)
        finally:
            self._turn_lock.release()
        self._note_slowness(time.perf_counter() - began_s)

    def apply(self, committed: Committed) -> bool:
        """Apply a small record at once, if the thread is idle and records were applied quickly of late."""
        self.pack()
        if len(committed.record) > HERE_BYTES_MAX or not self._takes_turn():
            return False
        self._judge(committed)
        return True

    def read(self, job: Callable[[], T]) -> tuple[T] | None:
        """Return what a short job returns, or None where the thread must run it."""
        self.pack()
        if not self._takes_turn():
            return None
        began_s = time.perf_counter()
        try:
            return (job(),)
        finally:
            self._turn_lock.release()
            self._note_slowness(time.perf_counter() - began_s)

    def _takes_turn(self) -> bool:
        """Take the machine, if the thread is idle and nothing waited for the disk of late."""
        if not self._is_idle():
            return False
        if self._slow_for:
            self._slow_for -= 1
            return False
        return self._turn_lock.acquire(blocking=False)  # the thread may save

    def _judge(self, committed: Committed) -> None:
        """Find the answers, and send them before the record is packed: they stay true whatever comes of that."""
        began_s = time.perf_counter()
        try:
            results = self._machine.judge(*committed)
        except Exception as error:
            self._turn_lock.release()
            self._loop.call_soon(self._failed, error)
            return
        self._unpacked = _Unpacked(committed, results, time.perf_counter() - began_s)
        # Not at once: whoever hears it may propose the next record, and the log is still handing this one over.
        self._loop.call_soon(self._tell, Answer(committed.log_index, committed.term, results))

    def _tell(self, answer: Answer) -> None:
        try:
            self._answered((answer,))
        finally:
            if self._unpacked is not None and self._packs_later is None:
                self._packs_later = self._loop.call_later(UNPACKED_S_MAX, self.pack)

    def pack(self) -> None:
        """Finish what was judged here, if that is still to do, and let go of the machine."""
        if self._packs_later is not None:
            self._packs_later.cancel()
            self._packs_later = None
        if self._unpacked is None:
            return
        (committed, results, judging_s), self._unpacked = self._unpacked, None
        began_s = time.perf_counter()
        try:
            self._machine.pack()
            took_s = judging_s + time.perf_counter() - began_s
            self._count(committed, results, took_s)
        except Exception as error:
            self._loop.call_soon(self._failed, error)
            return
        finally:
            self._turn_lock.release()
        self._note_slowness(took_s)
        self._applied(committed)

    def _note_slowness(self, took_s: float) -> None:
        if took_s > HERE_S_MAX:
            before, self._disk_reads = self._disk_reads, disk_reads()
            # Else others had the processor, for which the apply thread would have to wait as well.
            if self._disk_reads > before:
                self._slow_for = HERE_AGAIN_RECORDS


def disk_reads() -> int:
    """Return how often the calling thread has had to wait for data from a disk so far."""
    used = resource.getrusage(resource.RUSAGE_THREAD)
    return used.ru_majflt + used.ru_inblock


LOG: Final = logging.getLogger(__name__)

ANSWERS_PER_GROUP_MAX: Final = 8
"""Applied records whose answers wait for each other, at most; an empty queue ends a group at once."""
QUEUE_BYTES_MAX: Final = 64 << 20
"""Above this the log is asked to hand nothing over; below half of it, to go on."""
SAVE_EVERY_S: Final = 0.1
"""Applied records are saved together for so long: they are safe in the log, and mostly share a disk with it."""
SAVE_BYTES_MIN: Final = 1 << 20
"""Less than this, which the log can deliver again in a moment, may wait until"""
SAVE_S_MAX: Final = 0.25
"""the oldest of it is so old: a save would keep a core, and the disk, from the next answer."""
SAVE_SOON_S: Final = 0.02
"""The same of everything where somebody waits for what is saved."""
LONE_BYTES_MAX: Final = 400
"""A record of one post. A follower applies these in pieces, or the next posts would wait for all of them,"""
LONE_BEHIND_MAX: Final = 256
"""unless more than so many are left."""
IDLE_S: Final = 0.25
"""An idle thread lets the state machine do its background work so often."""
_let_others_run: Final[Callable[[], None]] = getattr(os, "sched_yield", lambda: None)
_FAILED: Final = (
    "what follows log record {} could not be applied or saved ({!r}); report this, and restore or replace the replica"
)


Job = Callable[[], None]


class _Sign(Enum):
    """What is no work that somebody counts."""

    NOTHING = "nothing"
    """The queue is empty."""
    WRITTEN = "written"
    """A save is."""


_NOTHING: Final = _Sign.NOTHING
_WRITTEN: Final = _Sign.WRITTEN


class Applier:
    """Owns the thread. Methods are called on the event loop's thread unless they say otherwise."""

    def __init__(
        self,
        machine: Machine,
        log: ReplicatedLog,
        loop: asyncio.AbstractEventLoop,
        *,
        answered: Callable[[Iterable[Answer]], None],
        failed: Callable[[EngineStopped], None],
        group_records_max: int,
    ) -> None:
        self._machine, self._log, self._loop = machine, log, loop
        self._answered, self._failed = answered, failed
        self._group_records_max = group_records_max
        self._queue: SimpleQueue[Committed | Job | _Sign | None] = SimpleQueue()
        self._queued, self._done = 0, 0
        """Items put into the queue, counted on the loop; items done with, counted by the thread."""
        self._urged = 0
        """As `_queued`, up to the last one that is no lone record: no rest comes before that."""
        self._turn_lock = threading.Lock()
        """Held by whichever thread has the machine; by the loop until what it judged is packed."""
        self._small = SmallRecords(
            machine,
            loop,
            self._turn_lock,
            is_idle=lambda: self._queued == self._done,
            answered=answered,
            failed=lambda error: failed(self._ended_by(error)),
            count=self._count,
            applied=self._note_small,
        )
        self._delayed = DelayedRecords[Committed](loop, self._hand_over)
        self._hurries = self._gives_way = False
        self._queued_bytes = 0
        self._paused = False
        self._unsaved, self._unsaved_bytes, self._handled_bytes = 0, 0, 0
        self._unsaved_since_s = self._save_at_s = 0.0
        self._saves = 0
        """Begun, and not noted yet."""
        self._delivery = Delivery(machine.applied_index, loop)
        self._applied_before = 0
        """A log index up to which nothing was left to apply when a record came."""
        self._thread = threads.thread("apply", self._run)
        self._saves_soon_until_s = 0.0
        self.is_followed = False
        """Whether somebody waits for what is applied: then a follower lets small records wait less for each other."""
        self.on_save: list[Callable[[], None]] = []
        """Called on the apply thread after each save."""
        self.on_apply: list[Callable[[float, Results], None]] = []
        """Called with how many seconds each record took, and its answers, by whichever thread has the machine."""

    def start(self) -> None:
        """Begin to apply."""
        self._thread.start()

    async def stop(self) -> None:
        """Apply and save what is queued, then end the thread."""
        self._delayed.release()
        self._hand_over(None)
        await self._loop.run_in_executor(None, self._thread.join)

    def put(self, log_index: int, term: int, record: bytes | memoryview) -> None:
        """Take one committed record, in log order: the log's `apply` callback."""
        if self._machine.applied_index >= self._delivery.log_index:
            self._applied_before = log_index - 1
        self._queued_bytes += len(record)
        committed = Committed(log_index, term, record)
        if not self._hurries:
            self._delayed.add(committed, is_followed=self.is_followed or self._saves_soon())
        elif not self._small.apply(committed):
            self._hand_over(committed)
        self._delivery.reached(log_index)
        if self._queued_bytes > QUEUE_BYTES_MAX and not self._paused:
            self._paused = True
            self._log.pause_applying()

    def prepare(self, record: bytes) -> None:
        """Look up what a record needs that was proposed by itself (`SmallRecords.prepare`)."""
        self._small.prepare(record)

    def hurry(self, hurries: bool) -> None:
        """Note whether anybody waits for the answers: whether this replica leads. Before that is known, nobody does."""
        self._delayed.release()
        self._hurries = hurries

    def save_soon(self, for_s: float) -> None:
        """Somebody waits for what is saved: for so long, little of it is saved as soon as much is."""
        self._saves_soon_until_s = time.monotonic() + for_s

    def _saves_soon(self) -> bool:
        return time.monotonic() < self._saves_soon_until_s

    def jumped_to(self, log_index: int) -> None:
        """Note that a snapshot brought the state to `log_index`: what it covers is not handed over any more."""
        self._delivery.reached(log_index)

    async def run(self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a job on the apply thread, after all records put so far; returns or raises what it does. is_short: it may
        run here, while that thread is idle."""
        self._delayed.release()
        if is_short:
            await asyncio.sleep(0)  # whoever reads again and again leaves time for others
            if (found := self._read_here(job)) is not None:
                return found[0]
        future: Future[T] = Future()
        self._hand_over(partial(_run_job, job, future))
        return await asyncio.wrap_future(future)

    async def handed_over(self, log_index: int) -> None:
        """Return once all records up to `log_index` were put: a job put from then on sees them."""
        await self._delivery.until(log_index)

    def applied_through(self, handed_index: int) -> int:
        """Return up to which log index nothing is left to apply, where the log has handed over all up to
        `handed_index`: its no-ops, such as those of barriers, never come here."""
        self._small.pack()
        applied = self._machine.applied_index
        return max(applied, handed_index if applied >= self._delivery.log_index else self._applied_before)

    def _read_here(self, job: Callable[[], T]) -> tuple[T] | None:
        try:
            return self._small.read(job)
        except EngineStopped as stopped:
            self._failed(stopped)
            raise

    def _hand_over(self, item: "Committed | Job | None") -> None:
        self._small.pack()
        self._queued += 1
        if not isinstance(item, Committed) or len(item.record) > LONE_BYTES_MAX:
            self._urged = self._queued
        self._queue.put(item)

    def _note_small(self, committed: Committed) -> None:
        """A small record was applied in the loop's thread."""
        self._note(((self._machine.applied_index, self._machine.state_hash),), len(committed.record))
        if self._unsaved >= self._group_records_max:
            self._hand_over(_nobody)

    # -- on the thread

    def _run(self) -> None:
        try:
            while self._turn():
                pass
        except Exception as error:
            self._loop.call_soon_threadsafe(self._failed, self._ended_by(error))

    def _turn(self) -> bool:
        """Apply and answer what is queued, or run a job; save when it is time. False once it is to stop."""
        item = self._next()
        if self._gives_way == self._hurries:
            self._gives_way = not self._gives_way
            threads.give_way(self._gives_way)
        with self._turn_lock:
            return self._work_on(item)

    def _work_on(self, item: "Committed | Job | _Sign | None") -> bool:
        done, pieces = 0, threads.Pieces()
        answers: list[Answer] = []
        hashes: list[tuple[int, bytes]] = []
        while isinstance(item, Committed):
            answers.append(Answer(item.log_index, item.term, self._apply(item)))
            hashes.append((self._machine.applied_index, self._machine.state_hash))
            done += 1
            if not self._hurries:  # nobody waits for this, but mostly somebody for this replica to log the next record
                self._give_way(pieces, self._done + done)
            if len(answers) >= ANSWERS_PER_GROUP_MAX or self._unsaved >= self._group_records_max:
                break
            item = self._at_once()
        if answers:
            handled_bytes, self._handled_bytes = self._handled_bytes, 0
            self._loop.call_soon_threadsafe(self._deliver, answers, hashes, handled_bytes)
        if callable(item):  # behind the answers: reads may come for as long as these are missing
            item()
            done += 1
        if item is _WRITTEN:
            self._saves -= 1
            self._machine.end_save()
            self._tell_saved()
        if item is None:
            self._machine.save()
            self._tell_saved()
        elif self._save_is_due() or (item is _NOTHING and not (done or self._unsaved or self._saves)):
            self._unsaved = 0
            self._saves += self._machine.begin_save(lambda: self._queue.put(_WRITTEN))
        self._done += done
        return item is not None

    def _give_way(self, pieces: threads.Pieces, done: int) -> None:
        """Behind so many items. To rest after other records would cost a full machine a tenth of its rate."""
        if done <= self._urged or self._queued - done > LONE_BEHIND_MAX:
            _let_others_run()
        elif done < self._queued:
            pieces.rest()

    def _tell_saved(self) -> None:
        for tell in self.on_save:
            tell()

    def _save_is_due(self) -> bool:
        """Where records come more quickly than they are saved, the next save waits for the one before."""
        overdue = self._waits_for_save and time.monotonic() >= self._save_at_s
        return overdue or self._unsaved >= self._group_records_max

    @property
    def _waits_for_save(self) -> bool:
        return self._unsaved > 0 and not self._saves

    def _next(self) -> "Committed | Job | _Sign | None":
        """Wait for something to do, no longer than saving can wait."""
        wait_s = max(0.0, self._save_at_s - time.monotonic()) if self._waits_for_save else IDLE_S
        try:
            return self._queue.get(timeout=wait_s)
        except Empty:
            return _NOTHING

    def _at_once(self) -> "Committed | Job | _Sign | None":
        try:
            return self._queue.get_nowait()
        except Empty:
            return _NOTHING

    def _ended_by(self, error: Exception) -> EngineStopped:
        """Return what ends the process after `error`."""
        if isinstance(error, EngineStopped):
            return error
        LOG.exception("apply or save failed", extra={"log_index": self._machine.applied_index}, exc_info=error)
        return EngineStopped(ExitCode.APPLY_FAILED, _FAILED.format(self._machine.applied_index, error))

    def _apply(self, committed: Committed) -> Results:
        started_s = time.perf_counter()
        results = self._machine.apply(*committed)
        self._count(committed, results, time.perf_counter() - started_s)
        self._handled_bytes += len(committed.record)
        return results

    def _count(self, committed: Committed, results: Results, took_s: float) -> None:
        """Note that a record is applied, and when it must be saved. By whoever has the machine."""
        if not self._unsaved:
            self._unsaved_since_s, self._unsaved_bytes = time.monotonic(), 0
            self._save_at_s = self._unsaved_since_s + (SAVE_SOON_S if self._saves_soon() else SAVE_S_MAX)
        self._unsaved += 1
        before, self._unsaved_bytes = self._unsaved_bytes, self._unsaved_bytes + len(committed.record)
        if before < SAVE_BYTES_MIN <= self._unsaved_bytes:
            self._save_at_s = min(self._save_at_s, self._unsaved_since_s + SAVE_EVERY_S)
        for tell in self.on_apply:
            tell(took_s, results)

    # -- on the loop

    def _deliver(self, answers: list[Answer], hashes: list[tuple[int, bytes]], handled_bytes: int) -> None:
        self._note(hashes, handled_bytes)
        self._answered(answers)

    def _note(self, hashes: Iterable[tuple[int, bytes]], handled_bytes: int) -> None:
        for log_index, state_hash in hashes:
            self._log.note_state_hash(log_index, state_hash)
        self._queued_bytes -= handled_bytes
        if self._paused and self._queued_bytes < QUEUE_BYTES_MAX // 2:
            self._paused = False
            self._log.resume_applying()


def _nobody() -> None:
    """Nobody wants to know."""


def _run_job(job: Callable[[], T], future: "Future[T]") -> None:
    """Run a job that somebody may still wait for. What must end the process is told to both."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(job())
    except EngineStopped as stopped:
        future.set_exception(stopped)
        raise
    except Exception as error:
        future.set_exception(error)
