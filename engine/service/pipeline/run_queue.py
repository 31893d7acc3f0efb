"""Queues requests of runs and settlements (`engine.core.cross_group.runs`), and packs them into log records.

A request is never split between records, so its accepted transfers have consecutive journal positions.
"""

import asyncio
from collections.abc import Mapping
from typing import Final

import numpy as np

from engine import failpoints
from engine.core.bounds import IDENTITY_BYTES_MAX, SHARED_RECORD_BYTES_MAX
from engine.core.cross_group.runs.request import SETTLED_ROWS_MAX, RunRequest, encode_requests
from engine.core.cross_group.runs.results import CombinedResults, RunResults, split_results
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import PAYLOAD_HEADER
from engine.core.formats.log_record import CALLER, HEADER_BYTES, RUN_RULES, RecordKind, encode_log_record
from engine.core.formats.records import RECORD_BYTES
from engine.failpoints import Failpoint
from engine.rpc.faults import Fault
from engine.service.applying.applied_state import Results
from engine.service.clocks.clock import stamp_after
from engine.service.pipeline.request_queue import QueueContext, RequestQueue
from engine.service.pipeline.step_queue import FAILPOINTS_AFTER_LOGGING, FAILPOINTS_BEFORE_LOGGING
from engine.service.pipeline.submission import Caller, CallerTable, QueuedRequest

RUNS_TARGET_MULTIPLIER: Final = 8
"""The number of transfers at which a record of runs is full, as a multiple of that number for local transfers.

A caller of a cross-group transfer waits for two records, so fewer and larger records save more than they delay.
"""
_CALLERS_BYTES: Final = 2 * (CALLER.size + IDENTITY_BYTES_MAX)
"""The most space that one caller takes in the caller table, with an entry for its runs and one for settlements."""
_RECORD_ROOM_BYTES: Final = SHARED_RECORD_BYTES_MAX - HEADER_BYTES - PAYLOAD_HEADER.size - 8
REQUEST_BYTES_MAX: Final = _RECORD_ROOM_BYTES - _CALLERS_BYTES
"""The largest `RunRequest.encoded_bytes` that fits in a log record."""


class RunSubmission(QueuedRequest):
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
        done: "asyncio.Future[None] | None" = None,
    ) -> None:
        """Wrap a request that settles `settled_count` transfers. `deadline_s` is in event loop time."""
        self.record, self.settled_count, self.caller, self.deadline_s = request, settled_count, caller, deadline_s
        self.done, self.row_count = asyncio.Future() if done is None else done, len(request.rows)
        self.step_kinds = request.step_kinds
        self.starts_transaction = Step.RESERVE in self.step_kinds
        self.only_starts_transfers = self.step_kinds == {Step.RESERVE}
        self.results, self.log_index, self.first_seen_ns = RunResults(0, 0), 0, 0
        self.caller_ranges = caller.list_ranges(0, len(request.rows), len(request.rows))

    @property
    def queued_bytes(self) -> int:
        """The size of the journal rows that the request can produce."""
        return (len(self.record.rows) + self.settled_count) * RECORD_BYTES

    @property
    def is_new_work(self) -> bool:
        """Whether the request prepares transfers that no group has logged yet."""
        return self.starts_transaction and self.caller.epoch is not None


class RunQueue(RequestQueue[RunSubmission, RunSubmission]):
    """Queues requests of runs and settlements, and fills log records from them. Use it only on the event loop."""

    contents = "steps"

    def __init__(self, context: QueueContext) -> None:
        bytes_target = RUNS_TARGET_MULTIPLIER * context.limits.log_record_bytes_target
        super().__init__(context, bytes_max=context.limits.step_queue_bytes_max, bytes_target=bytes_target)

    def _fill(self) -> list[RunSubmission]:
        submissions = list[RunSubmission]()
        journal_bytes = record_bytes = settled_count = 0
        while journal_bytes < self._bytes_target and (submission := self._peek_next()):
            record_bytes += submission.record.encoded_bytes + _CALLERS_BYTES * max(1, len(submission.caller_ranges))
            settled_count += submission.settled_count
            if submissions and (record_bytes > _RECORD_ROOM_BYTES or settled_count > SETTLED_ROWS_MAX):
                break
            submissions.append(self._pop_next())
            journal_bytes += submission.queued_bytes
        return submissions

    def _encode(self, parts: list[RunSubmission]) -> bytes:
        _reach_failpoints(FAILPOINTS_BEFORE_LOGGING, parts)
        table, clock_ns = CallerTable(), self._context.clock_ns
        requests, rows, remote_times = list[RunRequest](), list[memoryview](), [0]
        for part in parts:
            requests.append(request := part.record)
            remote_times += request.list_remote_times()
            if len(request.rows):  # The rows are joined only once, in the log record.
                rows.append(np.ascontiguousarray(request.rows).data.cast("B"))
            table.add(part.caller, part.caller_ranges, part.first_seen_ns)
        for part in parts:
            table.add(part.caller, [(part.caller.identity, part.settled_count)], part.first_seen_ns)
        if (timestamp_ns := clock_ns(remote_ns := max(remote_times))) < remote_ns:  # That time is too far ahead.
            timestamp_ns = stamp_after(clock_ns, np.array(remote_times, np.uint64))
        return encode_log_record(
            RecordKind.STEPS,
            rows,
            timestamp_ns=timestamp_ns,
            callers=table.entries,
            extra=encode_requests(requests),
            version=RUN_RULES,
            duplicates=self._context.duplicates.take(),
        )

    def _store_results(self, parts: list[RunSubmission], log_index: int, results: Results) -> None:
        if isinstance(results, CombinedResults):
            results = results.runs
        if isinstance(results, RunResults):
            _reach_failpoints(FAILPOINTS_AFTER_LOGGING, parts)
            row_counts = [len(submission.record.rows) for submission in parts]
            for submission, own_results in zip(parts, split_results(results, row_counts), strict=True):
                submission.results, submission.log_index = own_results, log_index
                submission.complete()

    def _fail_part(self, part: RunSubmission, fault: Fault) -> None:
        part.fail(fault)


def _reach_failpoints(points: Mapping[Step, Failpoint], submissions: list[RunSubmission]) -> None:
    if failpoints.is_armed():
        for step in sorted({step for submission in submissions for step in submission.step_kinds}):
            failpoints.reach(points[Step(step)])
