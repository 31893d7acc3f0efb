"""Applies small log records and runs short reads on the event loop while the apply thread is idle.

Switching threads would take longer than the work itself. A record's data is preloaded during replication. The previous
record is packed at that time too, because a caller often posts again immediately and would otherwise wait for the
packing. A record that needs no journal read is packed straight after its response, because that takes less time than
the round trip.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from engine.host.threads import count_disk_reads
from engine.storage.apply.record_applier import Results
from engine.storage.apply.state_machine import StateMachine

INLINE_RECORD_BYTES_MAX: Final = 128 << 10
"""Largest record that is applied on the event loop: about 1,000 transfers, or half a millisecond."""
INLINE_DURATION_S_MAX: Final = 0.002
"""Duration above which work on the event loop counts as slow, if it also read from disk."""
INLINE_BACKOFF_RECORDS: Final = 16
"""Number of small log records or reads that are sent to the apply thread after a disk read slowed the event loop.

Such work otherwise runs directly on the event loop.
"""
PACK_DELAY_S_MAX: Final = 0.001
"""Longest delay between returning a log record's results and encoding its rows for the journal."""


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


RecordFields = tuple[int, int, bytes | memoryview]
"""The fields of a `CommittedRecord` as a plain tuple, which is faster to build."""
IndexedHashes = Sequence[tuple[int, bytes]]
"""The log index and state hash after each of some applied records."""
RecordCounter = Callable[[int, Results, float], None]
"""Receives an applied record's size, its results and its duration in seconds."""


class _UnpackedRecord(NamedTuple):
    """A log record whose results are computed, but whose rows must still be encoded for the journal before the state
    machine is used again.
    """

    committed: CommittedRecord
    results: Results
    took_s: float


class InlineApplier:
    """Applies small records and runs short reads on the event loop while the apply thread is idle."""

    def __init__(
        self,
        machine: StateMachine,
        loop: asyncio.AbstractEventLoop,
        turn_lock: threading.Lock,
        *,
        is_idle: Callable[[], bool],
        answered: Callable[[Iterable[RecordResults]], None],
        answered_single: Callable[[int, int, Results], None],
        failed: Callable[[Exception], None],
        count: RecordCounter,
        applied: Callable[[IndexedHashes, int], None],
    ) -> None:
        """Set up the applying of small log records on the event loop.

        `turn_lock` guards the state machine, and is held until a record's rows are packed for the journal. `is_idle`
        reports whether the apply thread has no work. `count` receives each record's size, results and duration in
        seconds while the lock is held. `applied` receives the state hashes and total size after its release.
        `answered_single` receives the results of `apply_single`, and must not propose a record.
        """
        self._machine, self._loop, self._turn_lock, self._is_idle = machine, loop, turn_lock, is_idle
        self._on_results, self._on_failure, self._count, self._on_applied = answered, failed, count, applied
        self._unpacked: _UnpackedRecord | None = None
        self._pack_timer: asyncio.TimerHandle | None = None
        self._backoff_records = self._disk_reads = 0
        self._on_single_result = answered_single

    def prepare(self, record: bytes) -> None:
        """Preload the stored data that a proposed log record needs while that record replicates.

        Call this only if no other record is in flight. If the record commits, `apply` receives the same object.
        """
        if self._pack_timer is not None:  # the previous record's results have been sent
            self.pack()
        if len(record) > INLINE_RECORD_BYTES_MAX or not self._is_idle() or self._backoff_records:
            return
        if not self._turn_lock.acquire(blocking=False):
            return
        started_s = time.perf_counter()
        try:
            self._machine.prepare(record)
        except Exception as error:
            self._on_failure(error)
        finally:
            self._turn_lock.release()
        self._note_slowness(time.perf_counter() - started_s)

    def apply_single(self, log_index: int, term: int, record: bytes | memoryview) -> bool:
        """Apply a small record that needs no journal read, respond and pack it. Return whether it did."""
        if self._unpacked is not None:
            self.pack()
        if self._backoff_records or not self._is_idle() or not self._turn_lock.acquire(blocking=False):
            return False
        machine, started_s = self._machine, time.perf_counter()
        try:
            result = machine.begin_apply_small(log_index, term, record)
            if result is None:
                return False
            duration_s = time.perf_counter() - started_s
            self._on_single_result(log_index, term, result)
            started_s = time.perf_counter()
            machine.finish_apply()
            duration_s += time.perf_counter() - started_s
            self._count(len(record), result, duration_s)
        except Exception as error:
            self._loop.call_soon(self._on_failure, error)
            return True
        finally:
            self._turn_lock.release()
        if duration_s > INLINE_DURATION_S_MAX:
            self._note_slowness(duration_s)
        self._on_applied(((machine.applied_index, machine.state_hash),), len(record))
        return True

    def apply_without_responses(self, records: Sequence[RecordFields]) -> bool:
        """Apply and pack records for which no caller waits. Return False if the apply thread must apply them."""
        self.pack()
        if not self._try_lock():
            return False
        started_s = time.perf_counter()
        try:
            hashes, total_bytes = apply_burst(self._machine, records, self._count)
        except Exception as error:
            self._loop.call_soon(self._on_failure, error)
            return True
        finally:
            self._turn_lock.release()
        self._note_slowness(time.perf_counter() - started_s)
        self._on_applied(hashes, total_bytes)
        return True

    def apply(self, committed: CommittedRecord) -> bool:
        """Apply a small record immediately if the apply thread is idle and recent work was fast.

        Return whether it did.
        """
        self.pack()
        if len(committed.record) > INLINE_RECORD_BYTES_MAX or not self._try_lock():
            return False
        self._compute_results(committed)
        return True

    def read[T](self, job: Callable[[], T]) -> tuple[T] | None:
        """Run a short job inline and return its result in a 1-tuple. Return None if the apply thread must run it."""
        self.pack()
        if not self._try_lock():
            return None
        started_s = time.perf_counter()
        try:
            return (job(),)
        finally:
            self._turn_lock.release()
            self._note_slowness(time.perf_counter() - started_s)

    def _try_lock(self) -> bool:
        """Try to lock the state machine.

        Fails if the apply thread is busy or recent inline work waited for the disk.
        """
        if not self._is_idle():
            return False
        if self._backoff_records:
            self._backoff_records -= 1
            return False
        return self._turn_lock.acquire(blocking=False)  # the apply thread may be saving

    def _compute_results(self, committed: CommittedRecord) -> None:
        """Compute a log record's results, and schedule their delivery to callers before its rows are encoded for the
        journal.

        That encoding cannot change the results.
        """
        started_s = time.perf_counter()
        try:
            results = self._machine.begin_apply(*committed)
        except Exception as error:
            self._turn_lock.release()
            self._loop.call_soon(self._on_failure, error)
            return
        self._unpacked = _UnpackedRecord(committed, results, time.perf_counter() - started_s)
        # Deferred, because a receiver may propose the next record while the log is still delivering this one.
        self._loop.call_soon(self._deliver_result, RecordResults(committed.log_index, committed.term, results))

    def _deliver_result(self, answer: RecordResults) -> None:
        try:
            self._on_results((answer,))
        finally:
            if self._unpacked is not None and self._pack_timer is None:
                self._pack_timer = self._loop.call_later(PACK_DELAY_S_MAX, self.pack)

    def pack(self) -> None:
        """Finish the log record that was applied on the event loop, if there is one: encode its journal rows and unlock
        the state machine.
        """
        if self._pack_timer is not None:
            self._pack_timer.cancel()
            self._pack_timer = None
        if self._unpacked is None:
            return
        (committed_record, results, judging_s), self._unpacked = self._unpacked, None
        started_s = time.perf_counter()
        try:
            self._machine.finish_apply()
            duration_s = judging_s + time.perf_counter() - started_s
            self._count(len(committed_record.record), results, duration_s)
        except Exception as error:
            self._loop.call_soon(self._on_failure, error)
            return
        finally:
            self._turn_lock.release()
        self._note_slowness(duration_s)
        self._on_applied(((self._machine.applied_index, self._machine.state_hash),), len(committed_record.record))

    def _note_slowness(self, duration_s: float) -> None:
        if duration_s > INLINE_DURATION_S_MAX:
            previous_reads, self._disk_reads = self._disk_reads, count_disk_reads()
            # Without a disk read the delay was CPU contention, which would slow the apply thread equally.
            if self._disk_reads > previous_reads:
                self._backoff_records = INLINE_BACKOFF_RECORDS


def apply_burst(
    machine: StateMachine, records: Sequence[RecordFields], count: RecordCounter
) -> tuple[IndexedHashes, int]:
    """Apply records for which no caller waits, and return their state hashes and their total size."""
    hashes, total_bytes, started_s = list[tuple[int, bytes]](), 0, time.perf_counter()
    for log_index, term, record in records:
        results = machine.apply_without_responses(log_index, term, record)
        hashes.append((machine.applied_index, machine.state_hash))
        ended_s = time.perf_counter()
        count(len(record), results, ended_s - started_s)
        started_s, total_bytes = ended_s, total_bytes + len(record)
    return hashes, total_bytes


BURST_RECORDS_MAX: Final = 16
BACKLOG_RECORDS_MAX: Final = 64
"""The number of records at which the backlog starts to drain."""
BURST_BYTES: Final = 8 << 10
"""The size at which a burst ends early, because a longer burst would delay the next acknowledgement too much."""
QUEUED_BURST_RECORDS_MAX: Final = 256
QUEUED_BURST_BYTES: Final = 1 << 20
"""The limits of a burst for the apply thread, which reports its progress only after each burst.

A report wakes the event loop, after which the next record finds cold caches again.
"""
DELAY_S_MAX: Final = 0.3
"""Longest time for which a record waits for the backlog to fill. Any read drains the backlog first."""
BULK_BYTES_MIN: Final = 512 << 10
BULK_DELAY_S_MAX: Final = 0.012
"""How long a backlog of `BULK_BYTES_MIN` waits, so that a leader on the same machine can respond first."""
BACKLOG_BYTES_MAX: Final = 2 << 20
"""The size above which the whole backlog goes to the apply thread at once."""


class FollowerBacklog:
    """Collects a follower's committed records so that they are applied together, because no caller waits for them.

    The first record of a *burst* costs as much as six later ones, because its code has left the processor's caches. The
    event loop applies one burst per iteration, so that acknowledgements can leave in between. Bulk and a long catch-up
    go to the apply thread in larger bursts, because handing over a small record costs about as much as applying it.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        apply_inline: Callable[[Sequence[RecordFields]], bool],
        enqueue: Callable[[Sequence[RecordFields]], None],
    ) -> None:
        """`apply_inline` applies a burst or returns False. `enqueue` gives a burst to the apply thread."""
        self._loop, self._apply_inline, self._enqueue = loop, apply_inline, enqueue
        self._records = deque[RecordFields]()
        self._bytes = 0
        self._callback: asyncio.Handle | None = None
        self._delay_s = 0.0
        """The delay with which `_callback` was scheduled."""

    def add(self, record: RecordFields, *, is_awaited: bool) -> None:
        """Hold the next record. If a reader waits for it, the backlog drains from the next iteration of the loop on."""
        self._records.append(record)
        self._bytes += len(record[2])
        if self._bytes > BACKLOG_BYTES_MAX:
            self.release()
        elif is_awaited or len(self._records) >= BACKLOG_RECORDS_MAX:
            self._drain_within(0.0)
        else:
            self._drain_within(BULK_DELAY_S_MAX if self._bytes >= BULK_BYTES_MIN else DELAY_S_MAX)

    def release(self) -> None:
        """Apply or queue all records now, in log order."""
        if self._records:
            self._apply_burst(keeps_remainder=False)

    def _drain_within(self, delay_s: float) -> None:
        if self._callback is None or delay_s < self._delay_s:
            self._cancel_callback()
            loop, self._delay_s = self._loop, delay_s
            self._callback = (
                loop.call_later(delay_s, self._apply_burst) if delay_s else loop.call_soon(self._apply_burst)
            )

    def _cancel_callback(self) -> None:
        if self._callback is not None:
            self._callback.cancel()
            self._callback = None

    def _apply_burst(self, *, keeps_remainder: bool = True) -> None:
        """Apply the oldest records on the event loop. If that is not possible, queue all records."""
        self._cancel_callback()
        if self._bytes < BULK_BYTES_MIN and len(self._records[0][2]) <= INLINE_RECORD_BYTES_MAX:
            if not self._apply_inline(
                burst := self._take_burst(BURST_RECORDS_MAX, BURST_BYTES, INLINE_RECORD_BYTES_MAX)
            ):
                self._enqueue(burst)
            elif self._records and keeps_remainder:
                self._drain_within(0.0)
                return
        while self._records:
            self._enqueue(self._take_burst(QUEUED_BURST_RECORDS_MAX, QUEUED_BURST_BYTES, QUEUED_BURST_BYTES))

    def _take_burst(self, records_max: int, bytes_target: int, record_bytes_max: int) -> list[RecordFields]:
        """Remove and return at least one record. A record above `record_bytes_max` is returned alone."""
        records, burst, burst_bytes = self._records, list[RecordFields](), 0
        while records and len(burst) < records_max and burst_bytes < bytes_target:
            if (size := len(records[0][2])) > record_bytes_max and burst:
                break
            burst.append(records.popleft())
            burst_bytes += size
        self._bytes -= burst_bytes
        return burst
