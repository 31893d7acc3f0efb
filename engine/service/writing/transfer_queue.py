"""Queues the transfers and account commands of many callers, and packs them into EVENTS log records.

A chain of linked transfers is never split between records. A call is not split either if an undecided cross-group
transaction may block one of its transfers. Its later transfers must wait for that one, and a record cannot see which
transfers the previous record left blocked.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import numpy as np

from engine.config import LimitsConfig
from engine.core.batch_routing import are_unflagged_posts
from engine.core.bounds import IDENTITY_BYTES_MAX, LOG_RECORD_CALLERS_MAX, SHARED_RECORD_BYTES_MAX
from engine.core.formats.log_record import (
    CALLER,
    FORMAT_VERSION,
    HEADER_BYTES,
    RULES_6,
    RULES_7,
    RULES_9,
    RULES_11,
    RULES_14,
    RULES_15,
    VELOCITY_LIMITS_VERSION,
    RecordKind,
    encode_log_record,
    encode_single_transfer,
)
from engine.core.formats.log_record import Caller as RecordCaller
from engine.core.formats.records import RECORD_BYTES, Words, as_words, find_adjustments
from engine.core.variable_legs import has_variable_leg
from engine.core.velocity_limits import has_exempt_row
from engine.rpc.faults import CallFailed, Fault, deadline_passed, outcome_unknown, overloaded
from engine.service.writing.submission import (
    Caller,
    DuplicateTally,
    MissingRows,
    Priority,
    Proposal,
    Results,
    SingleSubmission,
    Submission,
    should_propose_now,
)

# Admission control: one queue for live posts and one for bulk, with a shared size limit.
#
# A queue also stops admitting requests if its oldest submission has waited too long. A request that is refused here has
# not been logged.

LIVE_RECORDS_PER_BULK_RECORD: Final = 3
"""Maximum number of consecutive log records that take small, latency-sensitive batches first while bulk batches are
waiting, so that bulk batches are not starved.
"""


class AdmissionQueue:
    """The calls whose transfers wait to be logged, in two first-in, first-out queues: live (latency-sensitive) and
    bulk.
    """

    def __init__(self, *, bytes_max: int, age_s_max: float, live_rows_max: int) -> None:
        self.live: deque[Submission] = deque()
        self.bulk: deque[Submission] = deque()
        self._bytes_max = bytes_max
        self._age_s_max = age_s_max
        self._live_rows_max = live_rows_max
        self._live_first_streak = 0
        self.waiting_rows = 0
        self.refused_rows = 0
        """The total number of transfers and account commands that were refused because the queue was overloaded."""

    def __bool__(self) -> bool:
        """Return whether either queue holds a submission."""
        return bool(self.live or self.bulk)

    def admit(self, submission: Submission, now_s: float) -> None:
        """Add a call to the end of the live or the bulk queue.

        Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queues are full, or if the oldest call in that queue has waited
        too long.
        """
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
        """Return the priority that the caller set, or else derive it from the submission's size."""
        if submission.caller.priority is not None:
            return submission.caller.priority
        return Priority.LIVE if submission.count <= self._live_rows_max else Priority.BULK

    def age_s(self, now_s: float) -> float:
        """Return how long the oldest queued call has waited, in seconds."""
        return max((now_s - queue[0].arrived_s for queue in (self.live, self.bulk) if queue), default=0.0)

    def queues_in_turn(self) -> "tuple[deque[Submission], deque[Submission]]":
        """Return the queues in the order in which the next log record is filled from them."""
        if self.live and self.bulk:
            if self._live_first_streak >= LIVE_RECORDS_PER_BULK_RECORD:
                self._live_first_streak = 0
                return self.bulk, self.live
            self._live_first_streak += 1
        return self.live, self.bulk

    def drain(self) -> list[Submission]:
        """Remove and return all queued submissions."""
        submissions = [*self.live, *self.bulk]
        self.live.clear()
        self.bulk.clear()
        self.waiting_rows = 0
        return submissions


# Most callers send their next batch as soon as the previous one is answered.
#
# Without a delay, callers would split into two alternating sets and need twice as many records. If callers usually
# return quickly, queued rows therefore wait briefly to share a record with them.

WAIT_FRACTION: Final = 0.5
"""Longest time for which queued transfers wait for just-answered callers to post again, as a fraction of the time that
the previous log record took.
"""
WAIT_S_MIN: Final = 0.001
"""Shortest useful wait for just-answered callers to post again, because event loop timers are no more precise."""
WAIT_S_MAX: Final = 0.02
"""Longest time for which queued transfers wait for just-answered callers to post again and share their log record."""
RETURN_RATE_MIN: Final = 0.5
"""Threshold for delaying a log record so that just-answered callers can add their next transfers to it.

It is the minimum ratio of transfers that arrive soon after a record is answered to the transfers in that record.
"""
AVERAGING_WINDOW_RECORDS: Final = 8
"""Approximate number of log records over which the leader averages how many callers post again right after their
response.
"""


class ReturningCallerPredictor:
    """Predicts whether just-answered callers will soon post again, so that the next log record can wait for their
    transfers.

    It compares counts of transfers instead of tracking callers. Use it only on the event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None]) -> None:
        """Start with no history. `wake` is called when the wait for just-answered callers to post again times out."""
        self._loop, self._wake = loop, wake
        self._return_rate = 0.0
        """Moving average of the ratio of transfers that arrive shortly after a log record was answered to the transfers
        in that record.
        """
        self._answered_rows = self._arrived_rows = 0
        self._until_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def record_answered(self, rows: int, duration_s: float) -> None:
        """Start counting how many transfers arrive shortly after the only log record in flight was answered.

        That record held `rows` transfers and took `duration_s`.
        """
        if self._answered_rows:
            self._return_rate += (
                min(self._arrived_rows / self._answered_rows, 1.0) - self._return_rate
            ) / AVERAGING_WINDOW_RECORDS
        wait_s = min(WAIT_FRACTION * duration_s, WAIT_S_MAX)
        self._answered_rows, self._arrived_rows = (rows if wait_s >= WAIT_S_MIN else 0), 0
        self._until_s = self._loop.time() + wait_s

    def record_arrival(self, rows: int) -> None:
        """Count newly queued transfers if they arrived shortly after the last log record was answered."""
        if self._answered_rows and self._loop.time() <= self._until_s:
            self._arrived_rows += rows

    def should_wait(self) -> bool:
        """Return whether queued transfers should wait for just-answered callers to post again, and set a wake-up timer
        if so.
        """
        if self._return_rate < RETURN_RATE_MIN or self._arrived_rows >= self._return_rate * self._answered_rows:
            return False
        left_s = self._until_s - self._loop.time()
        if left_s <= 0.0:
            return False
        if self._timer is None:
            self._timer = self._loop.call_later(left_s, self._on_timeout)
        return True

    def _on_timeout(self) -> None:
        self._timer = None
        self._wake()


BULK_TARGET_MULTIPLIER: Final = 4
"""Size of a log record while only bulk batches are queued, as a multiple of the normal target size.

Larger records cost less per transfer, and no latency-sensitive batch is waiting.
"""
LOG_RECORD_ROWS_MAX: Final = SHARED_RECORD_BYTES_MAX // RECORD_BYTES
CALLER_BYTES_MAX: Final = CALLER.size + IDENTITY_BYTES_MAX
"""Maximum space that one caller's entry takes in a log record."""
PADDING_BYTES_MAX: Final = 7
_DEADLINE_PASSED: Final = "the deadline passed while the request waited to be logged; retry with a longer deadline"
_NOT_ANSWERED: Final = "no answer before the deadline; retry the same ids"


class SubmissionSlice(msgspec.Struct, frozen=True):
    """The consecutive transfers or account commands that one call contributes to one log record."""

    submission: Submission
    first_row: int
    record_row: int
    rows: int
    is_in_order: bool
    """Whether these transfers must not overtake an earlier transfer of the same call that an undecided transaction
    blocks.
    """


class TransferQueue:
    """Queues transfer submissions and fills log records from them. Use it only on the event loop."""

    def __init__(
        self,
        limits: LimitsConfig,
        *,
        clock_ns: Callable[[], int],
        loop: asyncio.AbstractEventLoop,
        duplicates: DuplicateTally,
        wake: Callable[[], None] = lambda: None,
        keeps_order: Callable[[], bool] = lambda: False,
        uses_bucket_rules: Callable[[], bool] = lambda: False,
    ) -> None:
        """Set up empty queues.

        `clock_ns` is the leader's clock (UTC). `wake` is called when queued transfers have waited long enough to be
        logged. `keeps_order` reports whether the next log record must process each call's transfers strictly in order.
        `uses_bucket_rules` reports whether it may have format version 9, which keeps that order behind underfunded
        buckets too.
        """
        self._keeps_order, self._uses_bucket_rules = keeps_order, uses_bucket_rules
        self._clock_ns, self._loop, self._duplicates = clock_ns, loop, duplicates
        self._queue = AdmissionQueue(
            bytes_max=limits.admission_queue_bytes_max,
            age_s_max=limits.queue_age_ms_max / 1000,
            live_rows_max=limits.live_batch_transfers_max,
        )
        self._rows_target = max(1, limits.log_record_bytes_target // RECORD_BYTES)
        bulk_rows = min(BULK_TARGET_MULTIPLIER * self._rows_target, LOG_RECORD_ROWS_MAX // 2)
        self._bulk_rows_target = max(self._rows_target, bulk_rows)
        self._rows_in_flight_max = limits.log_records_in_flight_max * self._rows_target
        self._in_flight = self._rows_in_flight = 0
        self._returning = ReturningCallerPredictor(loop, wake)
        self._had_one_caller = True
        """Whether the last log record that was filled from the queue had only one caller."""
        self._alone_since_s = 0.0
        """The time at which a record was last filled while no other record was in flight."""
        self._is_in_order: bool | None = None
        """Whether the log record being filled must process each call's transfers strictly in order.

        None until a call that could need such ordering is added to the record.
        """

    @property
    def age_s(self) -> float:
        """How long, in seconds, the oldest queued call has waited for its transfers to be logged."""
        return self._queue.age_s(self._loop.time())

    @property
    def waiting_rows(self) -> int:
        """The number of transfers and account commands that wait to be logged."""
        return self._queue.waiting_rows

    @property
    def refused_rows(self) -> int:
        """The number of transfers and account commands that were refused for overload since the process started."""
        return self._queue.refused_rows

    @property
    def has_pending(self) -> bool:
        """Whether any submission is waiting to be logged."""
        return bool(self._queue.live or self._queue.bulk)

    def admit(self, rows: Words, caller: Caller, deadline_s: float) -> Submission:
        """Queue one call's transfers or account commands, and return the `Submission` that tracks them.

        Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full or its oldest call has waited too long.
        """
        result_future: asyncio.Future[None] = self._loop.create_future()
        now_s = self._loop.time()
        submission = Submission(
            rows, caller, result_future, first_seen_ns=self._clock_ns(), arrived_s=now_s, deadline_s=deadline_s
        )
        self.enqueue(submission)
        return submission

    def enqueue(self, submission: Submission) -> None:
        """Queue a submission. Raises `CallFailed` as `admit` does."""
        self._queue.admit(submission, submission.arrived_s)
        self._returning.record_arrival(submission.count)

    def build_single_record(self, submission: SingleSubmission) -> Proposal | None:
        """Build a log record for a single transfer without queuing it.

        Returns None if other transfers are queued or likely to arrive, because they should share the record.
        """
        caller = submission.caller
        if self._queue.waiting_rows or not self._had_one_caller or caller.is_tentative:
            return None
        if submission.arrived_s >= submission.deadline_s:
            return None
        submission.next_row = submission.in_flight = 1
        self._in_flight += 1
        self._rows_in_flight += 1
        record = encode_single_transfer(
            submission.row, caller.identity, caller.attempt, submission.first_seen_ns, self._duplicates.take()
        )
        on_lost = partial(self._on_lost, [SubmissionSlice(submission, 0, 0, 1, False)], 1)
        return Proposal(record, partial(self._on_single_applied, submission), on_lost)

    def expire(self, submission: Submission) -> None:
        """Fail a queued call at its deadline. If none of its transfers is logged yet, none will be."""
        if submission.has_ended():
            return
        if submission.waiting_rows == submission.count:
            self._queue.waiting_rows -= submission.fail_unlogged_rows(deadline_passed(_DEADLINE_PASSED))
        else:
            submission.abort(outcome_unknown(_NOT_ANSWERED))

    def next_record(self) -> Proposal | None:
        """Build the next log record from the queued transfers, or return None if no record is due."""
        queue = self._queue
        while (queue.live or queue.bulk) and self._is_ready():
            slices: list[SubmissionSlice] = []
            rows, target, self._is_in_order = 0, self._next_rows_target(), None
            for submissions in queue.queues_in_turn():
                rows = self._fill(submissions, slices, rows, target) if submissions else rows
            if slices:  # empty if every queued submission had expired
                if not self._in_flight:
                    self._alone_since_s = self._loop.time()
                self._in_flight += 1
                self._rows_in_flight += rows
                self._had_one_caller = len(slices) == 1
                return Proposal(
                    self._encode(slices), partial(self._on_applied, slices, rows), partial(self._on_lost, slices, rows)
                )
        return None

    def fail_queued(self, fault: Fault) -> None:
        """Give `fault` to every queued transfer that is not in a log record yet."""
        for submission in self._queue.drain():
            submission.fail_unlogged_rows(fault)

    def _is_ready(self) -> bool:
        """Return whether a log record should be built from the queued transfers now.

        Bulk batches are also limited by the number of transfers in flight, so that their larger records do not delay
        the next latency-sensitive batch any further.
        """
        if not self._queue.live and self._rows_in_flight >= self._rows_in_flight_max:
            return False
        waiting_rows = self._queue.waiting_rows
        if not self._in_flight and waiting_rows < self._rows_target and self._returning.should_wait():
            return False
        return should_propose_now(self._in_flight, waiting_rows, self._rows_target)

    def _next_rows_target(self) -> int:
        """Return the number of transfers at which the next log record counts as full."""
        return self._rows_target if self._queue.live else self._bulk_rows_target

    def _fill(self, submissions: "deque[Submission]", parts: list[SubmissionSlice], rows: int, target: int) -> int:
        """Move transfers from one queue into `parts`, the contents of the next log record, until that record is full.

        Returns the number of transfers in the record, or `target` if no more can be added.
        """
        now_s = self._loop.time()
        callers = sum(call_slice.submission.caller_entries for call_slice in parts)
        while submissions and rows < target:
            submission = submissions[0]
            if now_s >= submission.deadline_s or submission.has_ended():
                # Expired work is not logged. Check both, because the expiry timer may fire slightly before the
                # deadline.
                self._queue.waiting_rows -= submission.fail_unlogged_rows(deadline_passed(_DEADLINE_PASSED))
                submissions.popleft()
                continue
            callers += submission.caller_entries
            rows_max = _rows_max(callers)
            if rows >= rows_max or callers > LOG_RECORD_CALLERS_MAX:
                return target
            room, is_in_order = min(target, rows_max) - rows, self._must_keep_order(submission)
            # A router merges calls to save log records, so its request is split only for the sake of live batches.
            is_kept_whole = is_in_order or (submission.caller.is_merged and target > self._rows_target)
            if is_kept_whole and (room := submission.waiting_rows) > min(target, rows_max - rows) and rows:
                return target  # start a new record, or the rows in this one would wait for the whole call
            first_row, taken_count = submission.take(room)
            if not taken_count:  # the next chain does not fit in the remaining room
                if rows and rows + submission.first_chain_rows() > rows_max:
                    return target
                first_row, taken_count = submission.take(submission.first_chain_rows())
            parts.append(SubmissionSlice(submission, first_row, rows, taken_count, is_in_order))
            submission.in_flight += 1
            self._queue.waiting_rows -= taken_count
            rows += taken_count
            if submission.next_row == submission.count:
                submissions.popleft()
        return rows

    def _must_keep_order(self, submission: Submission) -> bool:
        if submission.caller.is_tentative:
            return True
        if not submission.needs_ordering:
            return False
        if self._is_in_order is None:
            self._is_in_order = self._uses_bucket_rules() or self._keeps_order()
        return self._is_in_order

    def _encode(self, parts: list[SubmissionSlice]) -> bytes:
        pieces = [call_slice.submission.rows_bytes(call_slice.first_row, call_slice.rows) for call_slice in parts]
        callers = [entry for call_slice in parts for entry in _caller_entries(call_slice)]
        rows = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        duplicate_summary = self._duplicates.take()
        version = (
            VELOCITY_LIMITS_VERSION
            if any(call_slice.submission.caller.names_limits for call_slice in parts)
            else FORMAT_VERSION
        )
        if self._is_in_order and any(call_slice.is_in_order for call_slice in parts):
            version = RULES_6
        words = as_words(rows)
        may_use_features = not are_unflagged_posts(words)
        if may_use_features and has_exempt_row(words):
            version = RULES_7
        ordered_callers = [call_slice.submission.caller for call_slice in parts if call_slice.is_in_order]
        # A router of an earlier release would not resend the transfers that wait behind an underfunded bucket.
        if ordered_callers and all(caller.resends_waiting for caller in ordered_callers) and self._uses_bucket_rules():
            version = RULES_9
        if any(caller.is_tentative for caller in ordered_callers):
            version = RULES_11
        if may_use_features and has_variable_leg(words):
            version = RULES_14
        if may_use_features and find_adjustments(words).any():
            version = RULES_15
        return encode_log_record(
            RecordKind.EVENTS,
            rows,
            timestamp_ns=self._clock_ns(),
            callers=callers,
            version=version,
            duplicates=duplicate_summary,
        )

    # Callbacks for applied and lost records.

    def _on_applied(self, parts: list[SubmissionSlice], rows: int, log_index: int, results: "Results | bytes") -> None:
        self._release_capacity(rows)
        if isinstance(results, bytes):
            parts[0].submission.store_results(parts[0].first_row, results, log_index)
        elif isinstance(results, np.ndarray):
            for call_slice in parts:
                packed_results = results[call_slice.record_row : call_slice.record_row + call_slice.rows].tobytes()
                call_slice.submission.store_results(call_slice.first_row, packed_results, log_index)
        # The wait starts after the responses, because single posts are answered inside `store_results`. Writing to many
        # connections would otherwise use up the wait before the event loop has read any caller's next post.
        if not self._in_flight:
            self._returning.record_answered(rows, self._loop.time() - self._alone_since_s)

    def _on_single_applied(self, submission: Submission, log_index: int, results: "Results | bytes") -> None:
        self._in_flight -= 1
        self._rows_in_flight -= 1
        if isinstance(results, bytes):
            submission.store_results(0, results, log_index)
        elif isinstance(results, np.ndarray):
            submission.store_results(0, results.tobytes(), log_index)

    def _on_lost(self, parts: list[SubmissionSlice], rows: int, fault: Fault) -> None:
        self._release_capacity(rows)
        for call_slice in parts:
            submission = call_slice.submission
            submission.missing.append(MissingRows(call_slice.first_row, call_slice.rows, fault))
            submission.in_flight -= 1
            submission.complete_if_done()

    def _release_capacity(self, rows: int) -> None:
        self._in_flight -= 1
        self._rows_in_flight -= rows


def _caller_entries(call_slice: SubmissionSlice) -> list[RecordCaller]:
    """Return the entries of a log record's caller table for one call's transfers."""
    submission, first_row, record_row = call_slice.submission, call_slice.first_row, call_slice.record_row
    caller, seen_ns = submission.caller, submission.first_seen_ns
    if submission.caller_entries == 1 or call_slice.is_in_order:
        options = caller.attempt, call_slice.is_in_order, caller.is_tentative
        return [RecordCaller(record_row, call_slice.rows, caller.identity, seen_ns, *options)]
    identities = caller.row_identities[first_row : first_row + call_slice.rows]
    return [
        RecordCaller(row, 1, identity, seen_ns, caller.attempt) for row, identity in enumerate(identities, record_row)
    ]


def _rows_max(callers: int) -> int:
    """Return how many 128-byte transfer rows fit in a log record that has `callers` caller entries."""
    overhead_bytes = HEADER_BYTES + callers * CALLER_BYTES_MAX + PADDING_BYTES_MAX
    return (SHARED_RECORD_BYTES_MAX - overhead_bytes) // RECORD_BYTES
