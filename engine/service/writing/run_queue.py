"""Queues requests of runs and settlements (`engine.core.runs`), and packs them into log records.

A request is never split between records, so its accepted transfers have consecutive journal positions.
"""

import asyncio
from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import Final

import numpy as np

from engine import failpoints
from engine.config import LimitsConfig
from engine.core.bounds import IDENTITY_BYTES_MAX, SHARED_RECORD_BYTES_MAX
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import PAYLOAD_HEADER
from engine.core.formats.log_record import CALLER, HEADER_BYTES, RULES_8, RecordKind, encode_log_record
from engine.core.formats.log_record import Caller as RecordCaller
from engine.core.formats.records import RECORD_BYTES
from engine.core.runs.request import NO_ROWS, SETTLED_ROWS_MAX, RunRequest, encode_runs, join_requests
from engine.core.runs.results import RunResults, split_results
from engine.failpoints import Failpoint
from engine.rpc.faults import CallFailed, Fault, deadline_passed, outcome_unknown, overloaded
from engine.service.writing.clock import TimestampSource, stamp_after
from engine.service.writing.step_queue import FAILPOINTS_AFTER_LOGGING, FAILPOINTS_BEFORE_LOGGING
from engine.service.writing.submission import Caller, DuplicateTally, Proposal, Results, should_propose_now

RUNS_TARGET_MULTIPLIER: Final = 8
"""The number of transfers at which a record of runs is full, as a multiple of that number for local transfers.

A caller of a cross-group transfer waits for two records, so fewer and larger records save more than they delay.
"""
_CALLERS_BYTES: Final = 2 * (CALLER.size + IDENTITY_BYTES_MAX)
"""The most space that one request takes in the caller table, with an entry for its runs and one for settlements."""
_RECORD_ROOM_BYTES: Final = SHARED_RECORD_BYTES_MAX - HEADER_BYTES - PAYLOAD_HEADER.size - 8
REQUEST_BYTES_MAX: Final = _RECORD_ROOM_BYTES - _CALLERS_BYTES
"""The largest `RunRequest.encoded_bytes` that fits in a log record."""


class RunSubmission:
    """One valid request on its way through the log.

    `done` resolves after the request is applied, or fails with `CallFailed`. The attributes that `Batcher.step` and
    `CrossGroupPause` read mean the same as in `StepSubmission`.
    """

    def __init__(
        self,
        request: RunRequest,
        settled_count: int,
        caller: Caller,
        deadline_s: float,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """Wrap a request that settles `settled_count` transfers. `deadline_s` is in event loop time."""
        self.record, self.settled_count, self.caller, self.deadline_s = request, settled_count, caller, deadline_s
        self.done: asyncio.Future[None] = loop.create_future()
        self.step_kinds = request.step_kinds
        self.starts_transaction = Step.RESERVE in self.step_kinds
        self.only_starts_transfers = self.step_kinds == {Step.RESERVE}
        self.queued_bytes = (len(request.rows) + settled_count) * RECORD_BYTES
        """The size of the journal rows that the request can produce."""
        self.arrived_s, self.first_seen_ns = 0.0, 0
        self.results, self.log_index = RunResults(0, 0), 0

    def fail(self, fault: Fault) -> None:
        """Fail the request unless it has ended. If it is still queued, it will not be logged."""
        if not self.done.done():
            self.done.set_exception(CallFailed(fault))

    def expire(self) -> None:
        """Fail the request at its deadline, with an unknown outcome."""
        self.fail(outcome_unknown("no answer before the deadline; send the same steps again"))


class RunQueue:
    """Queues requests of runs and settlements, and fills log records from them. Use it only on the event loop."""

    def __init__(
        self,
        limits: LimitsConfig,
        *,
        clock_ns: TimestampSource,
        loop: asyncio.AbstractEventLoop,
        duplicates: DuplicateTally,
    ) -> None:
        """Start with an empty queue. `clock_ns` timestamps the records."""
        self._clock_ns, self._loop, self._duplicates = clock_ns, loop, duplicates
        self._bytes_max, self._age_s_max = limits.step_queue_bytes_max, limits.queue_age_ms_max / 1000
        self._bytes_target = RUNS_TARGET_MULTIPLIER * limits.log_record_bytes_target
        self._queue: deque[RunSubmission] = deque()
        self.waiting_bytes = 0
        """The total `RunSubmission.queued_bytes` of the requests that wait to be logged."""
        self._in_flight = 0

    @property
    def are_in_flight(self) -> bool:
        """Whether a log record of runs is proposed and has no result yet."""
        return self._in_flight > 0

    @property
    def has_pending(self) -> bool:
        """Whether any request is waiting to be logged."""
        return bool(self._queue)

    @property
    def age_s(self) -> float:
        """How long, in seconds, the oldest queued request has waited."""
        return self._loop.time() - self._queue[0].arrived_s if self._queue else 0.0

    def admit(self, submission: RunSubmission) -> None:
        """Queue a request. Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full or has waited too long."""
        if self.waiting_bytes + submission.queued_bytes > self._bytes_max:
            raise CallFailed(overloaded(f"{self.waiting_bytes} bytes of steps wait to be logged, the most allowed"))
        if (age_s := self.age_s) > self._age_s_max:
            message = f"steps wait {int(age_s * 1000)} ms to be logged, longer than allowed; slow down"
            raise CallFailed(overloaded(message))
        submission.arrived_s, submission.first_seen_ns = self._loop.time(), self._clock_ns()
        self._queue.append(submission)
        self.waiting_bytes += submission.queued_bytes

    def next_record(self) -> Proposal | None:
        """Build the next log record from the queued requests, or return None if no record is due."""
        if not self._queue or not should_propose_now(self._in_flight, self.waiting_bytes, self._bytes_target):
            return None
        if not (submissions := self._fill()):  # Every queued request had expired.
            return None
        self._in_flight += 1
        _reach_failpoints(FAILPOINTS_BEFORE_LOGGING, submissions)
        on_applied, on_lost = partial(self._on_applied, submissions), partial(self._on_lost, submissions)
        return Proposal(self._encode(submissions), on_applied, on_lost)

    def fail_queued(self, fault: Fault) -> None:
        """Fail every queued request with `fault`."""
        queued_submissions, self._queue, self.waiting_bytes = self._queue, deque(), 0
        for submission in queued_submissions:
            submission.fail(fault)

    def _fill(self) -> list[RunSubmission]:
        submissions, now_s = list[RunSubmission](), self._loop.time()
        journal_bytes = record_bytes = settled_count = 0
        while self._queue and journal_bytes < self._bytes_target:
            submission = self._queue[0]
            if submission.done.done() or now_s >= submission.deadline_s:
                submission.fail(deadline_passed("the deadline passed before these steps were logged; send them again"))
            else:
                record_bytes += submission.record.encoded_bytes + _CALLERS_BYTES
                settled_count += submission.settled_count
                if submissions and (record_bytes > _RECORD_ROOM_BYTES or settled_count > SETTLED_ROWS_MAX):
                    break
                submissions.append(submission)
                journal_bytes += submission.queued_bytes
            self.waiting_bytes -= self._queue.popleft().queued_bytes
        return submissions

    def _encode(self, submissions: list[RunSubmission]) -> bytes:
        row_counts = [len(submission.record.rows) for submission in submissions]
        callers, first_row = [], 0
        for counts in (row_counts, [submission.settled_count for submission in submissions]):
            for submission, count in zip(submissions, counts, strict=True):
                if count:
                    identity, attempt = submission.caller.identity, submission.caller.attempt
                    callers.append(RecordCaller(first_row, count, identity, submission.first_seen_ns, attempt))
                    first_row += count
        # The rows are joined only once, in the log record.
        request = join_requests([submission.record._replace(rows=NO_ROWS) for submission in submissions])
        return encode_log_record(
            RecordKind.STEPS,
            [submission.record.rows.reshape(-1).view(np.uint8).data for submission in submissions],
            timestamp_ns=stamp_after(self._clock_ns, request.read_remote_times()),
            callers=callers,
            extra=encode_runs(request.runs, sum(row_counts), request.settlements),
            version=RULES_8,
            duplicates=self._duplicates.take(),
        )

    def _on_applied(self, submissions: list[RunSubmission], log_index: int, results: "Results | bytes") -> None:
        self._in_flight -= 1
        if isinstance(results, RunResults):
            _reach_failpoints(FAILPOINTS_AFTER_LOGGING, submissions)
            row_counts = [len(submission.record.rows) for submission in submissions]
            for submission, own_results in zip(submissions, split_results(results, row_counts), strict=True):
                submission.results, submission.log_index = own_results, log_index
                if not submission.done.done():
                    submission.done.set_result(None)

    def _on_lost(self, submissions: list[RunSubmission], fault: Fault) -> None:
        self._in_flight -= 1
        for submission in submissions:
            submission.fail(fault)


def _reach_failpoints(points: Mapping[Step, Failpoint], submissions: list[RunSubmission]) -> None:
    if failpoints.is_armed():
        for step in sorted({step for submission in submissions for step in submission.step_kinds}):
            failpoints.reach(points[Step(step)])
