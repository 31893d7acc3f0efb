"""Queues the two-phase commit steps of many callers and packs them into STEPS log records, ahead of new transfers.

Steps of open transactions go first, because they release reserved money. One call's steps may be split between log
records at any point, because each step takes effect independently.

Sizes are counted in payload version 1. Batched steps, whose transactions have one transfer each, are written in version
2, which is a quarter shorter. Their records may be twice as large, because the fixed cost per record is a large part of
their total cost.
"""

import asyncio
from functools import cached_property
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from engine import failpoints
from engine.core.bounds import LOG_RECORD_CALLERS_MAX, SHARED_RECORD_BYTES_MAX
from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_checks import scan_steps
from engine.core.cross_group.step_record import (
    STEP,
    STEP_AMOUNT,
    StepRecord,
    encode_steps,
    join_steps,
    select_steps,
)
from engine.core.cross_group.step_responses import StepResponses, join_step_responses, split_step_responses
from engine.core.formats.log_record import (
    CALLER,
    RecordKind,
    encode_log_record,
)
from engine.core.formats.records import RECORD_BYTES
from engine.failpoints import Failpoint
from engine.rpc.faults import Fault, Logged, outcome_unknown
from engine.service.applying.applied_state import Results
from engine.service.clocks.clock import stamp_after
from engine.service.pipeline.request_queue import QueueContext, RequestQueue
from engine.service.pipeline.submission import OUTCOME_UNKNOWN_MESSAGE, Caller, CallerTable, QueuedRequest
from engine.storage.journal.step_rows import read_remote_times

STEPS_TARGET_MULTIPLIER: Final = 5
"""Target number of two-phase commit steps per log record, as a multiple of the target number of transfers per record.

A STEPS record has twice the fixed cost on each replica, so the steps of one large batch should fit into one record.
"""
ROW_BYTES: Final = RECORD_BYTES + 4
"""Size in bytes of one transfer row together with the group numbers of its debit and credit accounts."""
STEP_BYTES: Final = STEP.itemsize + ROW_BYTES
"""Size in bytes of a two-phase commit step with one transfer, in the uncompressed payload format (version 1)."""
BATCHED_STEP_BYTES: Final = RECORD_BYTES + 16
"""Size in the log of a single-transfer two-phase commit step in the compact format: the transfer row and a 16-byte
digest.
"""
BATCHED_TARGET_MULTIPLIER: Final = 2
"""Target size of a log record of single-transfer two-phase commit steps, as a multiple of the normal target for step
records.

It fits the steps of two large batches.
"""
BATCHED_BYTES_MAX: Final = (SHARED_RECORD_BYTES_MAX - (96 << 10)) // BATCHED_STEP_BYTES * STEP_BYTES
STEPS_PER_BREAK_MIN: Final = 128
"""Steps count as batched only if they continue each other for this long on average, so that they make few runs."""
_ONLY_RESERVE: Final = 1 << Step.RESERVE

FAILPOINTS_BEFORE_LOGGING: Final = {
    Step.RESERVE: Failpoint.NODE_BEFORE_RESERVE_LOGGED,
    Step.DECIDE: Failpoint.NODE_BEFORE_DECIDE_LOGGED,
    Step.COMMIT: Failpoint.NODE_BEFORE_COMMIT_LOGGED,
    Step.RELEASE: Failpoint.NODE_BEFORE_RELEASE_LOGGED,
    Step.ABORT: Failpoint.NODE_BEFORE_ABORT_LOGGED,
    Step.HOLD: Failpoint.NODE_BEFORE_HOLD_LOGGED,
    Step.EXPIRE: Failpoint.NODE_BEFORE_EXPIRE_LOGGED,
}
FAILPOINTS_AFTER_LOGGING: Final = {
    Step.RESERVE: Failpoint.NODE_AFTER_RESERVE_LOGGED,
    Step.DECIDE: Failpoint.NODE_AFTER_DECIDE_LOGGED,
    Step.COMMIT: Failpoint.NODE_AFTER_COMMIT_LOGGED,
    Step.RELEASE: Failpoint.NODE_AFTER_RELEASE_LOGGED,
    Step.ABORT: Failpoint.NODE_AFTER_ABORT_LOGGED,
    Step.HOLD: Failpoint.NODE_AFTER_HOLD_LOGGED,
    Step.EXPIRE: Failpoint.NODE_AFTER_EXPIRE_LOGGED,
}


class StepSubmission(QueuedRequest):
    """The two-phase commit steps of one call, and their responses."""

    def __init__(
        self,
        steps: StepRecord,
        caller: Caller,
        deadline_s: float,
        done: "asyncio.Future[None] | None" = None,
    ) -> None:
        """Wrap the two-phase commit steps of one call for queuing. `deadline_s` is in event loop time."""
        self.record, self.caller, self.deadline_s = steps, caller, deadline_s
        self.done = asyncio.Future() if done is None else done
        self.scan = scan_steps(steps)
        self.first_seen_ns = self.next_step = self._answered_count = 0
        self.marks = b""
        """The encoded account marks to log the steps with. Only calls with equal marks share a log record."""
        self.records = 0
        """The number of log records that may contain some of this call's steps."""
        self.log_index = 0
        """The log index at which the last of this call's steps was applied."""
        self.answers: dict[int, StepResponses] = {}
        """The responses received so far, keyed by the index of this call's first step in each log record."""
        has_few_runs = self.scan.break_count <= len(steps.steps) // STEPS_PER_BREAK_MIN
        self.is_batched = steps.compact and not len(steps.amounts) and has_few_runs
        """Whether each step takes only `BATCHED_STEP_BYTES` in the log."""
        self.count, self.row_count = len(steps.steps), len(steps.rows)
        self._queued_bytes = steps.steps.nbytes + ROW_BYTES * self.row_count + steps.amounts.nbytes
        self.starts_transaction = bool(self.scan.kinds & _ONLY_RESERVE)
        """Whether any step reserves money, and so starts a transaction in this group."""

    @property
    def queued_bytes(self) -> int:
        """The size of the steps that are not in a log record yet."""
        return self._queued_bytes

    @property
    def is_new_work(self) -> bool:
        """Whether the call prepares transactions that no group has logged yet."""
        return self.starts_transaction and self.caller.epoch is not None

    @property
    def only_starts_transfers(self) -> bool:
        """Whether every step prepares a single transfer, so that delaying the call delays nothing else."""
        return self.scan.kinds == _ONLY_RESERVE and not self.scan.has_chain

    @cached_property
    def _ends(self) -> npt.NDArray[np.int64]:
        return _step_end_offsets(self.record)

    @property
    def has_queued_steps(self) -> bool:
        """Whether some of this call's two-phase commit steps have not been put into a log record yet."""
        return self.next_step < self.count

    @property
    def next_bytes(self) -> int:
        """The size in bytes of this call's next queued two-phase commit step."""
        return int(self._ends[self.next_step]) - self._bytes_before(self.next_step)

    def take(self, bytes_max: int) -> tuple[int, int]:
        """Dequeue this call's next two-phase commit steps that fit in `bytes_max`, but at least one.

        Return their half-open index range.
        """
        first_step = self.next_step
        self.records += 1
        if not first_step and self.queued_bytes <= bytes_max:
            self.next_step, self._queued_bytes = self.count, 0
            return 0, self.count
        fitting_count = int(np.searchsorted(self._ends, self._bytes_before(first_step) + bytes_max, "right"))
        self.next_step = min(max(fitting_count, first_step + 1), self.count)
        self._queued_bytes -= self._bytes_before(self.next_step) - self._bytes_before(first_step)
        return first_step, self.next_step

    def joined_responses(self) -> StepResponses:
        """Return the responses to all of this call's two-phase commit steps, in request order."""
        if len(self.answers) == 1:
            return next(iter(self.answers.values()))
        return join_step_responses([self.answers[first_step] for first_step in sorted(self.answers)])

    def store_responses(self, first: int, answers: StepResponses, log_index: int) -> None:
        """Store the responses to this call's two-phase commit steps from index `first` on, and resolve `done` after the
        last response.
        """
        self.answers[first] = answers
        self.log_index = max(self.log_index, log_index)
        self._answered_count += len(answers.entries)
        if self._answered_count == self.count:
            self.complete()

    def fail(self, fault: Fault) -> None:
        """Fail this call, and log no more of its two-phase commit steps.

        On a retry, steps that were already logged return their stored state.
        """
        if self.records and fault.logged is Logged.NO:
            fault = outcome_unknown(OUTCOME_UNKNOWN_MESSAGE)
        self.next_step = self.count
        super().fail(fault)

    def may_be_stored(self) -> bool:
        """Return whether any step is in a log record, or can still enter one."""
        return bool(self.records) or not self.has_ended()

    def _bytes_before(self, step: int) -> int:
        return int(self._ends[step - 1]) if step else 0


class _StepRun(msgspec.Struct, frozen=True):
    """The consecutive two-phase commit steps that one call contributes to one log record."""

    submission: StepSubmission
    first: int
    last: int
    """The index, within the call, just after the last two-phase commit step in this range."""
    caller_ranges: list[tuple[str, int]]

    @property
    def record(self) -> StepRecord:
        """The two-phase commit steps in this range, as arrays."""
        return slice_steps(self.submission.record, self.first, self.last)


class StepQueue(RequestQueue[StepSubmission, _StepRun]):
    """Queues callers' two-phase commit steps and fills log records from them. Use it only on the event loop."""

    contents = "steps"

    def __init__(self, context: QueueContext) -> None:
        steps_target = STEPS_TARGET_MULTIPLIER * max(1, context.limits.log_record_bytes_target // RECORD_BYTES)
        bytes_target = min(steps_target * STEP_BYTES, SHARED_RECORD_BYTES_MAX * 3 // 4)
        super().__init__(context, bytes_max=context.limits.step_queue_bytes_max, bytes_target=bytes_target)
        self._batched_target = min(BATCHED_TARGET_MULTIPLIER * bytes_target, BATCHED_BYTES_MAX)

    def _get_target(self) -> int:
        return self._batched_target if (self._urgent or self._ordinary)[0].is_batched else self._bytes_target

    def _fill(self) -> list[_StepRun]:
        parts, is_batched, room_bytes = list[_StepRun](), True, self._batched_target
        while room_bytes > 0 and len(parts) < LOG_RECORD_CALLERS_MAX and (submission := self._peek_next()):
            if is_batched and not submission.is_batched:
                is_batched, room_bytes = False, room_bytes - self._batched_target + self._bytes_target
            queued_bytes, step_room_bytes = submission.queued_bytes, room_bytes
            if submission.caller.row_identities:  # The entries of many callers can exceed the margin of a full record.
                step_room_bytes -= _count_caller_bytes(_list_caller_ranges(submission, 0, submission.count))
            is_full = queued_bytes > step_room_bytes and submission.next_bytes > step_room_bytes
            if parts and (is_full or submission.marks != parts[0].submission.marks):
                break
            first, last = submission.take(step_room_bytes)
            parts.append(_StepRun(submission, first, last, _list_caller_ranges(submission, first, last)))
            self.waiting_bytes -= queued_bytes - submission.queued_bytes
            room_bytes -= queued_bytes - submission.queued_bytes + _count_caller_bytes(parts[-1].caller_ranges)
            if not submission.has_queued_steps:
                self._pop_next()
        return parts

    def _encode(self, parts: list[_StepRun]) -> bytes:
        _trigger_failpoints(FAILPOINTS_BEFORE_LOGGING, parts)
        context, first = self._context, parts[0].submission
        record, table = (
            parts[0].record if len(parts) == 1 else join_steps([part.record for part in parts]),
            CallerTable(),
        )
        for part in parts:
            table.add(part.submission.caller, part.caller_ranges, part.submission.first_seen_ns)
        scan = first.scan if record is first.record else scan_steps(record)
        if (timestamp_ns := context.clock_ns(scan.remote_ns)) < scan.remote_ns:  # That time is too far ahead.
            timestamp_ns = stamp_after(context.clock_ns, read_remote_times(record))
        return encode_log_record(
            RecordKind.STEPS,
            np.ascontiguousarray(record.rows).data.cast("B"),
            timestamp_ns=timestamp_ns,
            callers=table.entries,
            extra=encode_steps(StepRecord(record.rows, record.steps, record.sides, record.amounts, compact=True)),
            version=context.choose_version(),
            duplicates=context.duplicates.take(),
            marks=first.marks,
        )

    def _store_results(self, parts: list[_StepRun], log_index: int, results: Results) -> None:
        if isinstance(results, StepResponses):
            _trigger_failpoints(FAILPOINTS_AFTER_LOGGING, parts)
            counts = [part.last - part.first for part in parts]
            for part, answers in zip(parts, split_step_responses(results, counts), strict=True):
                part.submission.store_responses(part.first, answers, log_index)

    def _fail_part(self, part: _StepRun, fault: Fault) -> None:
        part.submission.records -= fault.logged is Logged.NO
        part.submission.fail(fault)


def _list_caller_ranges(submission: StepSubmission, first: int, last: int) -> list[tuple[str, int]]:
    """Return the identity and row count of each caller's range among a call's steps from `first` up to `last`."""
    first_row = int(submission.record.steps["first_row"][first]) if first else 0
    end_row = int(submission.record.steps["first_row"][last]) if last < submission.count else submission.row_count
    return submission.caller.list_ranges(first_row, end_row - first_row, submission.row_count)


def _count_caller_bytes(ranges: list[tuple[str, int]]) -> int:
    """Return the space that a call needs in a log record for its caller entries and one run-length header.

    The size is scaled to the queue's units, in which a compact step counts as `STEP_BYTES`.
    """
    size_bytes = 8 * RUN_WORDS
    for identity, _ in ranges:
        size_bytes += CALLER.size + len(identity.encode())
    return size_bytes * STEP_BYTES // BATCHED_STEP_BYTES + 1


def select_callers_steps(
    record: StepRecord, caller: Caller, wanted: npt.NDArray[np.bool_]
) -> tuple[StepRecord, Caller]:
    """Return the steps that the mask `wanted` selects, together with the caller of their rows."""
    if caller.row_identities:
        caller = caller.select_rows(wanted.repeat(record.steps["rows"]))
    return select_steps(record, wanted), caller


def slice_steps(record: StepRecord, first: int, last: int) -> StepRecord:
    """Return the two-phase commit steps from index `first` up to but excluding `last`, with their transfers, as a
    separate `StepRecord`.
    """
    if not first and last == len(record.steps):
        return record
    first_row = int(record.steps["first_row"][first])
    last_row = int(record.steps["first_row"][last]) if last < len(record.steps) else len(record.rows)
    steps = record.steps[first:last].copy()
    steps["first_row"] -= np.uint32(first_row)
    from_amount, to_amount = np.searchsorted(record.amounts["row"], (first_row, last_row))
    amounts = record.amounts[from_amount:to_amount].copy()
    amounts["row"] -= np.uint32(first_row)
    return StepRecord(record.rows[first_row:last_row], steps, record.sides[first_row:last_row], amounts)


def _step_end_offsets(record: StepRecord) -> npt.NDArray[np.int64]:
    """For each two-phase commit step, return the total size in bytes of the steps up to and including it."""
    sizes = STEP.itemsize + ROW_BYTES * record.steps["rows"].astype(np.int64)
    return np.cumsum(sizes + STEP_AMOUNT.itemsize * _amounts_by_step(record) if len(record.amounts) else sizes)


def _amounts_by_step(record: StepRecord) -> npt.NDArray[np.int64]:
    """For each two-phase commit step, return the number of entries in `record.amounts` that belong to it."""
    step_indexes = np.searchsorted(record.steps["first_row"], record.amounts["row"], "right") - 1
    return np.bincount(step_indexes, minlength=len(record.steps))


def _trigger_failpoints(points: dict[Step, Failpoint], parts: list[_StepRun]) -> None:
    if failpoints.is_armed():
        for step in np.unique(np.concatenate([step_run.record.steps["step"] for step_run in parts])).tolist():
            failpoints.reach(points.get(step))
