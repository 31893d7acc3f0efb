"""From the admission queue into EVENTS records: many callers' rows, never cutting a chain.

Nor is a call cut while something of it may be in doubt: its later rows must wait for that, and a record knows nothing
of what the one before has left in doubt.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import numpy as np

from engine.config import LimitsConfig
from engine.core.bounds import IDENTITY_BYTES_MAX, LOG_RECORD_BYTES_MAX, LOG_RECORD_CALLERS_MAX
from engine.core.log_record import (
    CALLER,
    FORMAT_VERSION,
    HEADER_BYTES,
    RULES_6,
    RULES_7,
    WITH_LIMITS,
    RecordKind,
    encode_log_record,
)
from engine.core.log_record import Caller as RecordCaller
from engine.core.records import RECORD_BYTES, Words, as_words
from engine.core.velocity_limits import has_exempt_row
from engine.rpc.faults import CallFailed, Fault, deadline_passed, fate_unknown, overloaded
from engine.service.writing.submission import (
    Caller,
    DuplicateTally,
    MissingRows,
    Priority,
    Results,
    Submission,
    Ticket,
    goes_now,
)

# Admission: two queues in front of the log, for live posts and for bulk, within common bounds.
#
# What is admitted is bounded by bytes and by measured age: once the oldest submission of a queue has waited too long,
# the queue admits no more, however short it is. What is refused here is refused before anything of it is logged.

LIVE_RECORDS_PER_BULK_RECORD: Final = 3
"""At most so many log records start with live posts while bulk waits, so that bulk is slow, not starved."""


class AdmissionQueue:
    """Submissions that wait to be logged, in order within each priority."""

    def __init__(self, *, bytes_max: int, age_s_max: float, live_rows_max: int) -> None:
        self.live: deque[Submission] = deque()
        self.bulk: deque[Submission] = deque()
        self._bytes_max = bytes_max
        self._age_s_max = age_s_max
        self._live_rows_max = live_rows_max
        self._live_firsts = 0
        self.waiting_rows = 0
        self.refused_rows = 0
        """Of submissions that were not admitted."""

    def __bool__(self) -> bool:
        """Whether anything waits."""
        return bool(self.live or self.bulk)

    def admit(self, submission: Submission, now_s: float) -> None:
        """Put a submission at the end of its queue; raises `CallFailed` (RESOURCE_EXHAUSTED) where that is full."""
        queue = self.live if self.priority_of(submission) is Priority.LIVE else self.bulk
        self.refused_rows += submission.count  # until it is admitted
        if (self.waiting_rows + submission.count) * RECORD_BYTES > self._bytes_max:
            raise CallFailed(
                overloaded(f"{self.waiting_rows} transfers wait to be logged, the most allowed; slow down")
            )
        if queue and now_s - queue[0].arrived_s > self._age_s_max:
            age_ms = int((now_s - queue[0].arrived_s) * 1000)
            raise CallFailed(overloaded(f"transfers wait {age_ms} ms to be logged, longer than allowed; slow down"))
        queue.append(submission)
        self.refused_rows -= submission.count
        self.waiting_rows += submission.count

    def priority_of(self, submission: Submission) -> Priority:
        """Return the priority of a submission: its caller's, or by its size."""
        if submission.caller.priority is not None:
            return submission.caller.priority
        return Priority.LIVE if submission.count <= self._live_rows_max else Priority.BULK

    def age_s(self, now_s: float) -> float:
        """Return how long the oldest submission has waited, seconds."""
        return max((now_s - queue[0].arrived_s for queue in (self.live, self.bulk) if queue), default=0.0)

    def queues_in_turn(self) -> "tuple[deque[Submission], deque[Submission]]":
        """Return the queues in the order in which the next log record is filled from them."""
        if self.live and self.bulk:
            if self._live_firsts >= LIVE_RECORDS_PER_BULK_RECORD:
                self._live_firsts = 0
                return self.bulk, self.live
            self._live_firsts += 1
        return self.live, self.bulk

    def drain(self) -> list[Submission]:
        """Remove and return everything that waits."""
        drained = [*self.live, *self.bulk]
        self.live.clear()
        self.bulk.clear()
        self.waiting_rows = 0
        return drained


# Callers who come back: most send their next batch as soon as the last one is answered.
#
# What came while a record was on its way would be the next one by itself, and they the one after: callers would take
# turns, with twice the records. So where they usually are back soon, what waits is logged with what they bring.

WAIT_SHARE: Final = 0.5
"""What waits is held up for this part of the time that the record before took, at most,"""
WAIT_S_MIN: Final = 0.001
"""not at all where that is less, as event loops count no shorter time,"""
WAIT_S_MAX: Final = 0.02
"""and never longer than this."""
RETURN_SHARE_MIN: Final = 0.5
"""It is held up where at least this part of the rows answered usually is followed by as many within that time."""
USUAL_RECORDS: Final = 8
"""What is usual is averaged over about so many records."""


class Returning:
    """On the event loop's thread. Rows stand for callers: most send as many again."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None]) -> None:
        """`wake` is called when what was held up is to wait no longer."""
        self._loop, self._wake = loop, wake
        self._usual = 0.0
        """Which part of the rows answered is followed by others in time."""
        self._answered = self._came = 0
        self._until_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def answered(self, rows: int, took_s: float) -> None:
        """The only record on its way was answered: look who comes back."""
        if self._answered:
            self._usual += (min(self._came / self._answered, 1.0) - self._usual) / USUAL_RECORDS
        wait_s = min(WAIT_SHARE * took_s, WAIT_S_MAX)
        self._answered, self._came = (rows if wait_s >= WAIT_S_MIN else 0), 0
        self._until_s = self._loop.time() + wait_s

    def came(self, rows: int) -> None:
        """Rows came that wait to be logged."""
        if self._answered and self._loop.time() <= self._until_s:
            self._came += rows

    def are_due(self) -> bool:
        """Whether what waits should wait on for those who usually come back."""
        if self._usual < RETURN_SHARE_MIN or self._came >= self._usual * self._answered:
            return False
        left_s = self._until_s - self._loop.time()
        if left_s <= 0.0:
            return False
        if self._timer is None:
            self._timer = self._loop.call_later(left_s, self._is_over)
        return True

    def _is_over(self) -> None:
        self._timer = None
        self._wake()


BULK_RECORDS_TOGETHER: Final = 4
"""Under a backlog of bulk alone a record takes as many rows as so many would: each costs every replica something, and
nobody is near who would notice the wait."""
BACKLOG_RECORDS: Final = 2
"""So many records' rows that wait are a backlog: less than what the first record of a full batch leaves."""
LOG_RECORD_ROWS_MAX: Final = LOG_RECORD_BYTES_MAX // RECORD_BYTES
CALLER_BYTES_MAX: Final = CALLER.size + IDENTITY_BYTES_MAX
"""What each caller takes of a record beside the rows."""
PADDING_BYTES_MAX: Final = 7
_DEADLINE_PASSED: Final = "the deadline passed while this waited to be logged; retry with a longer one"
_NOT_ANSWERED: Final = "no answer before the deadline; retry the same ids"


class Part(msgspec.Struct, frozen=True):
    """A run of a submission's rows within one log record."""

    submission: Submission
    first_row: int
    record_row: int
    rows: int
    is_in_order: bool
    """Whether none of them is to overtake an earlier one that is in doubt."""


class TransferQueue:
    """Submissions that wait, and the records that are filled from them."""

    def __init__(
        self,
        limits: LimitsConfig,
        *,
        clock_ns: Callable[[], int],
        loop: asyncio.AbstractEventLoop,
        duplicates: DuplicateTally,
        wake: Callable[[], None] = lambda: None,
        keeps_order: Callable[[], bool] = lambda: False,
    ) -> None:
        """`clock_ns` is the leader's clock (UTC); `wake` is called when a record may have become due by itself;
        `keeps_order` tells whether the next record has to keep calls in order."""
        self._keeps_order = keeps_order
        self._clock_ns, self._loop, self._duplicates = clock_ns, loop, duplicates
        self._queue = AdmissionQueue(
            bytes_max=limits.admission_queue_bytes_max,
            age_s_max=limits.queue_age_ms_max / 1000,
            live_rows_max=limits.live_batch_transfers_max,
        )
        self._rows_target = max(1, limits.log_record_bytes_target // RECORD_BYTES)
        together = min(BULK_RECORDS_TOGETHER * self._rows_target, LOG_RECORD_ROWS_MAX // 2)
        self._backlog_rows_target = max(self._rows_target, together)
        self._rows_in_flight_max = limits.log_records_in_flight_max * self._rows_target
        self._in_flight = self._rows_in_flight = 0
        self._returning = Returning(loop, wake)
        self._alone_since_s = 0.0
        """When the record that is on its way by itself was filled."""
        self._is_in_order: bool | None = None
        """Of the record that is being filled; None: it has had no call to ask for."""

    @property
    def age_s(self) -> float:
        """How long the oldest waiting submission has waited, seconds."""
        return self._queue.age_s(self._loop.time())

    @property
    def waiting_rows(self) -> int:
        """Rows that wait to be logged."""
        return self._queue.waiting_rows

    @property
    def refused_rows(self) -> int:
        """Rows that were not admitted since the process started."""
        return self._queue.refused_rows

    @property
    def waits(self) -> bool:
        """Whether anything waits to be logged."""
        return bool(self._queue)

    def admit(self, words: Words, caller: Caller, deadline_s: float) -> Submission:
        """Let rows wait; raises `CallFailed` (RESOURCE_EXHAUSTED) where too much does already."""
        done: asyncio.Future[Submission] = self._loop.create_future()
        now_s = self._loop.time()
        submission = Submission(
            words, caller, done, first_seen_ns=self._clock_ns(), arrived_s=now_s, deadline_s=deadline_s
        )
        self._queue.admit(submission, now_s)
        self._returning.came(submission.count)
        return submission

    def expire(self, submission: Submission) -> None:
        """The deadline of a submission has come: if nothing of it is logged, nothing will be."""
        if submission.done.done():
            return
        if submission.waiting_rows == submission.count:
            self._queue.waiting_rows -= submission.give_up(deadline_passed(_DEADLINE_PASSED))
        else:
            submission.done.set_exception(CallFailed(fate_unknown(_NOT_ANSWERED)))

    def next_record(self) -> Ticket | None:
        """Fill a record if one should go now."""
        queue = self._queue
        while (queue.live or queue.bulk) and self._is_ready():
            parts: list[Part] = []
            rows, target, self._is_in_order = 0, self._rows_of_next(), None
            for submissions in queue.queues_in_turn():
                rows = self._fill(submissions, parts, rows, target) if submissions else rows
            if parts:  # not all that waited had expired
                if not self._in_flight:
                    self._alone_since_s = self._loop.time()
                self._in_flight += 1
                self._rows_in_flight += rows
                return Ticket(
                    self._encode(parts), partial(self._answered, parts, rows), partial(self._lost, parts, rows)
                )
        return None

    def give_up_waiting(self, fault: Fault) -> None:
        """End everything that waits with this fault."""
        for submission in self._queue.drain():
            submission.give_up(fault)

    def _is_ready(self) -> bool:
        """Whether a record should go now. Bulk alone waits while as many rows are in flight as records of the target
        size would have: fuller ones must not put more before the next live post."""
        if not self._queue.live and self._rows_in_flight >= self._rows_in_flight_max:
            return False
        waiting = self._queue.waiting_rows
        if not self._in_flight and waiting < self._rows_target and self._returning.are_due():
            return False
        return goes_now(self._in_flight, waiting, self._rows_target)

    def _rows_of_next(self) -> int:
        """Return how many rows make the next record full."""
        is_backlog = self._queue.waiting_rows >= BACKLOG_RECORDS * self._rows_target and not self._queue.live
        return self._backlog_rows_target if is_backlog else self._rows_target

    def _fill(self, submissions: "deque[Submission]", parts: list[Part], rows: int, target: int) -> int:
        """Take rows off one queue until the record is full; returns the rows in it."""
        now_s = self._loop.time()
        while submissions and rows < target and len(parts) < LOG_RECORD_CALLERS_MAX:
            submission = submissions[0]
            if now_s >= submission.deadline_s or submission.done.done():
                # Nobody waits for the rest of it any more: expired work is not logged. A timer may be early: what it
                # ended has nothing left to take, though its deadline is still to come.
                self._queue.waiting_rows -= submission.give_up(deadline_passed(_DEADLINE_PASSED))
                submissions.popleft()
                continue
            rows_max = _rows_max(len(parts) + 1)
            if rows >= rows_max:
                return target
            room, is_in_order = min(target, rows_max) - rows, self._goes_in_order(submission)
            if is_in_order and (room := submission.waiting_rows) > min(target, rows_max - rows) and rows:
                return target  # it begins a record: those in this one would wait for all of it
            first, taken = submission.take(room)
            if not taken:  # a chain that does not fit behind what is there
                if rows and rows + submission.first_chain_rows() > rows_max:
                    return target
                first, taken = submission.take(submission.first_chain_rows())
            parts.append(Part(submission, first, rows, taken, is_in_order))
            submission.in_flight += 1
            self._queue.waiting_rows -= taken
            rows += taken
            if submission.next_row == submission.count:
                submissions.popleft()
        return rows

    def _goes_in_order(self, submission: Submission) -> bool:
        if not submission.has_order:
            return False
        if self._is_in_order is None:
            self._is_in_order = self._keeps_order()
        return self._is_in_order

    def _encode(self, parts: list[Part]) -> bytes:
        pieces = [part.submission.rows_bytes(part.first_row, part.rows) for part in parts]
        callers = [
            RecordCaller(
                part.record_row,
                part.rows,
                part.submission.caller.identity,
                part.submission.first_seen_ns,
                part.submission.caller.attempt,
                part.is_in_order,
            )
            for part in parts
        ]
        rows = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        told = self._duplicates.take()
        version = WITH_LIMITS if any(part.submission.caller.names_limits for part in parts) else FORMAT_VERSION
        if self._is_in_order and any(part.is_in_order for part in parts):
            version = RULES_6
        if has_exempt_row(as_words(rows)):
            version = RULES_7
        return encode_log_record(
            RecordKind.EVENTS, rows, timestamp_ns=self._clock_ns(), callers=callers, version=version, duplicates=told
        )

    # -- back from the log

    def _answered(self, parts: list[Part], rows: int, log_index: int, results: Results) -> None:
        self._landed(rows)
        if not self._in_flight:
            self._returning.answered(rows, self._loop.time() - self._alone_since_s)
        if isinstance(results, np.ndarray):
            for part in parts:
                packed = results[part.record_row : part.record_row + part.rows].tobytes()
                part.submission.take_results(part.first_row, packed, log_index)

    def _lost(self, parts: list[Part], rows: int, fault: Fault) -> None:
        self._landed(rows)
        for part in parts:
            submission = part.submission
            submission.missing.append(MissingRows(part.first_row, part.rows, fault))
            submission.in_flight -= 1
            submission.settle()

    def _landed(self, rows: int) -> None:
        self._in_flight -= 1
        self._rows_in_flight -= rows


def _rows_max(callers: int) -> int:
    """Return how many rows a record of so many callers has room for."""
    beside = HEADER_BYTES + callers * CALLER_BYTES_MAX + PADDING_BYTES_MAX
    return (LOG_RECORD_BYTES_MAX - beside) // RECORD_BYTES
