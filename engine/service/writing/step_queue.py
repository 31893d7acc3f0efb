"""Queues the cross-group steps of many callers and packs them into STEPS records, ahead of new transfers.

Steps release reserved money, so they never wait for new work. The queue is still bounded by bytes and age. A submission
may be split between any two steps, because each step takes effect independently.

Sizes are counted in payload version 1. Batched steps are written in version 2, which is a quarter shorter. Their
records may be twice as large, because the fixed cost per record is a large part of their total cost.
"""

import asyncio
import struct
from collections import deque
from functools import lru_cache, partial
from typing import Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt

from engine import failpoints
from engine.config import LimitsConfig
from engine.core.bounds import GROUPS_MAX, LOG_RECORD_BYTES_MAX, LOG_RECORD_CALLERS_MAX
from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    COMPACT_VERSION,
    STEP,
    STEP_AMOUNT,
    STEPS_VERSION,
    StepRecord,
    decode_steps,
    encode_steps,
    join_steps,
    measured_step_mask,
    step_words,
)
from engine.core.cross_group.step_responses import StepResponses, join_step_responses, split_step_responses
from engine.core.kernel.step_payload import RUN_WORDS
from engine.core.log_record import CALLER, FORMAT_VERSION, RULES_5, RULES_7, RecordKind, encode_log_record
from engine.core.log_record import Caller as RecordCaller
from engine.core.records import RECORD_BYTES, Flag, as_words
from engine.core.validation import faults_of
from engine.core.velocity_limits import find_exempt_rows, has_exempt_row
from engine.failpoints import Failpoint
from engine.rpc.faults import CallFailed, Fault, Logged, deadline_passed, outcome_unknown, overloaded
from engine.rpc.steps import has_reserve_step
from engine.service.writing.clock import REMOTE_TIME_AHEAD_NS_MAX, TimestampSource
from engine.service.writing.submission import (
    OUTCOME_UNKNOWN_MESSAGE,
    Caller,
    DuplicateTally,
    Proposal,
    Results,
    should_propose_now,
)
from engine.storage.journal.step_rows import read_remote_times

# Fast path: the first step of a single cross-group transfer is decoded, validated and logged without building arrays.
#
# The result equals what `engine.core.cross_group.step_record` and `engine.service.api.transaction_steps` produce from
# the same bytes. Any other input falls back to those modules, which also report errors.

_WIRE_LAYOUT: Final = struct.Struct("<HHIII16s16sQIHHHHHBBQHH4x")
"""Wire layout of a payload with one step and no amounts: header, `STEP`, sides and padding."""
_LOG_LAYOUT: Final = struct.Struct("<HHIIIIBBHHHHHQ16s")
"""Log layout of a payload with one step: header, a run of one step, and its digest."""
_HEADER: Final = (STEPS_VERSION, 0, 1, 1, 0)
_SINGLE_RESERVE, _DECIDE = int(Step.RESERVE), int(Step.DECIDE)
_ROW_FLAGS_OFFSET: Final = 123
_PLAN_CACHE_SIZE: Final = 1 << 10


class SingleStep(NamedTuple):
    """A validated RESERVE or DECIDE step for a one-leg transaction, addressed to this group."""

    row: bytes
    """The transfer's packed row of 128 bytes."""
    payload: bytes
    """The step's payload in the log layout."""
    step: int
    remote_time_ns: int
    """A timestamp from another group that the log record must not precede, or 0 if there is none."""

    def record(self) -> StepRecord:
        """Decode the step into arrays, so that it can share a record with other steps."""
        return decode_steps(as_words(bytearray(self.row)), self.payload)


def parse_single_step(row: bytes, payload: bytes, group: int) -> SingleStep | None:
    """Parse a request as a single valid step for `group`. Return None if it needs the general path."""
    if len(row) != RECORD_BYTES or len(payload) != _WIRE_LAYOUT.size:
        return None
    (
        *header,
        chain_id,
        digest,
        time_ns,
        first_row,
        rows,
        coordinator,
        reason,
        leg,
        legs,
        step,
        zero,
        reserved,
        debit,
        credit,
    ) = _WIRE_LAYOUT.unpack(payload)
    if tuple(header) != _HEADER or (first_row, rows, reason, leg, legs, zero, reserved) != (0, 1, 0, 0, 1, 0, 0):
        return None
    if step != (_DECIDE if coordinator == group else _SINGLE_RESERVE) or group not in (coordinator, debit, credit):
        return None
    if chain_id != row[:16] or row[_ROW_FLAGS_OFFSET] & Flag.LINKED or max(coordinator, debit, credit) >= GROUPS_MAX:
        return None
    words, (sides, deciders) = as_words(row), _plan(debit, credit, coordinator)
    if faults_of(words)[0] or batched_digests(words, sides, deciders).tobytes() != digest:
        return None
    run = 1, step, 0, coordinator, debit, credit, 0, 0, time_ns, digest
    return SingleStep(row, _LOG_LAYOUT.pack(COMPACT_VERSION, 0, 1, 1, 0, *run), step, time_ns if step == _DECIDE else 0)


@lru_cache(_PLAN_CACHE_SIZE)
def _plan(debit: int, credit: int, coordinator: int) -> tuple[npt.NDArray[np.uint16], npt.NDArray[np.uint16]]:
    return np.array([[debit, credit]], np.uint16), np.array([coordinator], np.uint16)


STEPS_TARGET_MULTIPLIER: Final = 5
"""Steps per record as a multiple of the target number of transfers per record.

A STEPS record has twice the fixed cost on each replica, so the steps of one large batch should fit into one record.
"""
ROW_BYTES: Final = RECORD_BYTES + 4
"""Size of one row together with the group numbers of its two sides."""
STEP_BYTES: Final = STEP.itemsize + ROW_BYTES
"""Size of a step with one row, in payload version 1."""
BATCHED_STEP_BYTES: Final = RECORD_BYTES + 16
"""Logged size of a batched step, including its digest."""
BATCHED_TARGET_MULTIPLIER: Final = 2
"""Size of a record of batched steps as a multiple of the normal target. It fits the steps of two large batches."""
BATCHED_BYTES_MAX: Final = (LOG_RECORD_BYTES_MAX - (96 << 10)) // BATCHED_STEP_BYTES * STEP_BYTES
_DEADLINE_PASSED: Final = "the deadline passed before these steps were logged; send them again"

_RESERVE: Final = int(Step.RESERVE)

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


class StepSubmission:
    """The steps of one call and their responses.

    `done` resolves after every step has a response, or fails with `CallFailed`.
    """

    __slots__ = (
        "_all_ends",
        "_record",
        "answers",
        "arrived_s",
        "caller",
        "count",
        "deadline_s",
        "done",
        "first_seen_ns",
        "is_batched",
        "log_index",
        "next_step",
        "queued_bytes",
        "records",
        "single_step",
    )

    def __init__(
        self, steps: StepRecord | SingleStep, caller: Caller, deadline_s: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        """Wrap one or more steps. `deadline_s` is in event loop time."""
        self.caller, self.deadline_s = caller, deadline_s
        self.done: asyncio.Future[StepSubmission] = loop.create_future()
        self.arrived_s = 0.0
        self.first_seen_ns = 0
        self.next_step = 0
        self.records = 0
        """The number of log records that may contain some of these steps."""
        self.log_index = 0
        """The log index at which the last step was applied."""
        self.answers: dict[int, StepResponses] = {}
        """The responses received so far, keyed by the index of the first step of each run."""
        self.single_step = steps if isinstance(steps, SingleStep) else None
        """The fast-path step, if the call had just one.

        Arrays are built only if it shares a record with other steps.
        """
        self._record: StepRecord | None = None
        self._all_ends: npt.NDArray[np.int64] | None = None
        self.count, self.queued_bytes, self.is_batched = 1, STEP_BYTES, True
        """The number of steps, the queue size of those not yet in a record, and whether each takes only
        `BATCHED_STEP_BYTES`.

        The compact size applies if all steps are batched, move their requested amounts and form few runs.
        """
        if not isinstance(steps, SingleStep):
            self._record, self.count = steps, len(steps.steps)
            self.queued_bytes = int(self._ends[-1])
            self.is_batched = steps.compact and not len(steps.amounts) and _makes_few_runs(steps)

    @property
    def record(self) -> StepRecord:
        """All steps of the submission, as arrays."""
        if self._record is None and self.single_step is not None:
            self._record = self.single_step.record()
        return cast(StepRecord, self._record)

    @property
    def starts_transaction(self) -> bool:
        """Whether any step reserves money, and so starts a transaction in this group."""
        if self.single_step is not None:
            return self.single_step.step == _RESERVE
        return has_reserve_step(self.record)

    @property
    def only_starts_transfers(self) -> bool:
        """Whether every step prepares a single cross-group transfer, so that delaying them delays nothing else."""
        if self.single_step is not None:
            return self.starts_transaction
        return self.is_batched and bool((self.record.steps["step"] == _RESERVE).all())

    @property
    def _ends(self) -> npt.NDArray[np.int64]:
        if self._all_ends is None:
            self._all_ends = _step_end_offsets(self.record)
        return self._all_ends

    @property
    def has_queued_steps(self) -> bool:
        """Whether steps are left to be logged."""
        return self.next_step < self.count

    @property
    def next_bytes(self) -> int:
        """The size in bytes of the next queued step."""
        return int(self._ends[self.next_step]) - self._bytes_before(self.next_step)

    def take(self, bytes_max: int) -> tuple[int, int]:
        """Take the next steps that fit in `bytes_max`, but at least one. Return their half-open index range."""
        first = self.next_step
        self.records += 1
        if not first and self.queued_bytes <= bytes_max:
            self.next_step, self.queued_bytes = self.count, 0
            return 0, self.count
        fit = int(np.searchsorted(self._ends, self._bytes_before(first) + bytes_max, "right"))
        self.next_step = min(max(fit, first + 1), self.count)
        self.queued_bytes -= self._bytes_before(self.next_step) - self._bytes_before(first)
        return first, self.next_step

    def joined_responses(self) -> StepResponses:
        """Return the answers in the order of the steps."""
        if len(self.answers) == 1:
            return next(iter(self.answers.values()))
        return join_step_responses([self.answers[first] for first in sorted(self.answers)])

    def store_responses(self, first: int, answers: StepResponses, log_index: int) -> None:
        """Store the responses to the steps starting at index `first`, and resolve `done` after the last response."""
        self.answers[first] = answers
        self.log_index = max(self.log_index, log_index)
        answered = sum(len(part.entries) for part in self.answers.values())
        if answered == self.count and not self.done.done():
            self.done.set_result(self)

    def fail(self, fault: Fault) -> None:
        """Fail the submission and log no more of it. On a retry, steps that were logged return their stored state."""
        if self.records and fault.logged is Logged.NO:
            fault = outcome_unknown(OUTCOME_UNKNOWN_MESSAGE)
        self.next_step = self.count
        if not self.done.done():
            self.done.set_exception(CallFailed(fault))

    def expire(self) -> None:
        """Fail the submission at its deadline, with an unknown outcome."""
        self.fail(outcome_unknown("no answer before the deadline; send the same steps again"))

    def _bytes_before(self, step: int) -> int:
        return int(self._ends[step - 1]) if step else 0


class _StepRun(NamedTuple):
    """A run of a submission's steps within one log record."""

    submission: StepSubmission
    first: int
    last: int
    """The index after the last step of the run."""

    @property
    def record(self) -> StepRecord:
        """The steps of this run, as arrays."""
        return slice_steps(self.submission.record, self.first, self.last)


class StepQueue:
    """Queues step submissions and fills log records from them. Use it only on the event loop."""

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
        steps_target = STEPS_TARGET_MULTIPLIER * max(1, limits.log_record_bytes_target // RECORD_BYTES)
        self._bytes_target = min(steps_target * STEP_BYTES, LOG_RECORD_BYTES_MAX * 3 // 4)
        self._batched_target = min(BATCHED_TARGET_MULTIPLIER * self._bytes_target, BATCHED_BYTES_MAX)
        self._queue: deque[StepSubmission] = deque()
        self._waiting_bytes = 0
        self._in_flight = 0

    @property
    def are_in_flight(self) -> bool:
        """Whether steps are in a record that has no answer yet."""
        return self._in_flight > 0

    @property
    def has_pending(self) -> bool:
        """Whether any submission is waiting to be logged."""
        return bool(self._queue)

    @property
    def age_s(self) -> float:
        """How long the oldest waiting submission has waited, seconds."""
        return self._loop.time() - self._queue[0].arrived_s if self._queue else 0.0

    @property
    def waiting_bytes(self) -> int:
        """Bytes of steps that wait to be logged."""
        return self._waiting_bytes

    def admit(self, submission: StepSubmission) -> None:
        """Queue a submission. Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is too large or too old."""
        now_s = self._loop.time()
        if self._waiting_bytes + submission.queued_bytes > self._bytes_max:
            raise CallFailed(overloaded(f"{self._waiting_bytes} bytes of steps wait to be logged, the most allowed"))
        if self._queue and now_s - self._queue[0].arrived_s > self._age_s_max:
            age_ms = int((now_s - self._queue[0].arrived_s) * 1000)
            raise CallFailed(overloaded(f"steps wait {age_ms} ms to be logged, longer than allowed; slow down"))
        submission.arrived_s, submission.first_seen_ns = now_s, self._clock_ns()
        self._queue.append(submission)
        self._waiting_bytes += submission.queued_bytes

    def next_record(self) -> Proposal | None:
        """Build the next record, or return None if no record is due."""
        while self._queue and self._is_ready():
            parts = self._fill()
            if parts:  # empty if every queued submission had expired
                self._in_flight += 1
                _trigger_failpoints(FAILPOINTS_BEFORE_LOGGING, parts)
                single_step = parts[0].submission.single_step if len(parts) == 1 else None
                record = (
                    self._encode(parts)
                    if single_step is None
                    else self._encode_single(single_step, parts[0].submission)
                )
                return Proposal(record, partial(self._on_applied, parts), partial(self._on_lost, parts))
        return None

    def fail_queued(self, fault: Fault) -> None:
        """Fail every queued submission with `fault`."""
        waiting, self._queue, self._waiting_bytes = self._queue, deque(), 0
        for submission in waiting:
            submission.fail(fault)

    def _is_ready(self) -> bool:
        target = self._batched_target if self._queue[0].is_batched else self._bytes_target
        return should_propose_now(self._in_flight, self._waiting_bytes, target)

    def _fill(self) -> list[_StepRun]:
        parts: list[_StepRun] = []
        batched, room, now_s = True, self._batched_target, self._loop.time()
        while self._queue and room > 0 and len(parts) < LOG_RECORD_CALLERS_MAX:
            submission = self._queue[0]
            if batched and not submission.is_batched:
                batched, room = False, room - self._batched_target + self._bytes_target
            if submission.done.done() or now_s >= submission.deadline_s:
                submission.fail(deadline_passed(_DEADLINE_PASSED))
            elif parts and submission.next_bytes > room:
                break
            else:
                before = submission.queued_bytes
                parts.append(_StepRun(submission, *submission.take(room)))
                self._waiting_bytes -= before - submission.queued_bytes
                room -= before - submission.queued_bytes + _caller_bytes(submission)
            if not submission.has_queued_steps:
                self._waiting_bytes -= submission.queued_bytes  # not zero, if it failed half-way
                self._queue.popleft()
        return parts

    def _encode_single(self, single_step: SingleStep, submission: StepSubmission) -> bytes:
        """Encode a STEPS record for a single fast-path step."""
        timestamp_ns, caller = self._clock_ns(single_step.remote_time_ns), submission.caller
        callers = [RecordCaller(0, 1, caller.identity, submission.first_seen_ns, caller.attempt)]
        duplicate_summary = self._duplicates.take()
        return encode_log_record(
            RecordKind.STEPS,
            single_step.row,
            timestamp_ns=timestamp_ns,
            callers=callers,
            extra=single_step.payload,
            version=RULES_7 if validates_exempt_transfer(single_step) else FORMAT_VERSION,
            duplicates=duplicate_summary,
        )

    def _encode(self, parts: list[_StepRun]) -> bytes:
        records = [part.record for part in parts]
        joined = records[0] if len(parts) == 1 else join_steps(records)
        callers, row = [], 0
        for (submission, *_), record in zip(parts, records, strict=True):
            caller = submission.caller
            callers.append(
                RecordCaller(row, len(record.rows), caller.identity, submission.first_seen_ns, caller.attempt)
            )
            row += len(record.rows)
        rows = np.ascontiguousarray(joined.rows).data.cast("B")
        extra = encode_steps(joined._replace(compact=True))
        timestamp_ns = self._stamp(read_remote_times(joined))
        duplicate_summary = self._duplicates.take()
        version = RULES_5 if len(joined.amounts) and measured_step_mask(joined.steps).any() else FORMAT_VERSION
        if validates_exempt_transfer(joined):
            version = RULES_7
        return encode_log_record(
            RecordKind.STEPS,
            rows,
            timestamp_ns=timestamp_ns,
            callers=callers,
            extra=extra,
            version=version,
            duplicates=duplicate_summary,
        )

    def _stamp(self, times: npt.NDArray[np.uint64]) -> int:
        """Return a record timestamp no earlier than the steps' remote timestamps, ignoring any that are too far
        ahead.
        """
        remote_ns = int(times.max(initial=0))
        stamp_ns = self._clock_ns(remote_ns)
        if stamp_ns < remote_ns:
            near = times[times <= np.uint64(stamp_ns + REMOTE_TIME_AHEAD_NS_MAX)]
            stamp_ns = max(stamp_ns, self._clock_ns(int(near.max(initial=0))))
        return stamp_ns

    # Callbacks for applied and lost records.

    def _on_applied(self, parts: list[_StepRun], log_index: int, results: Results) -> None:
        self._in_flight -= 1
        if isinstance(results, StepResponses):
            _trigger_failpoints(FAILPOINTS_AFTER_LOGGING, parts)
            runs = [results]
            if len(parts) > 1:
                runs = split_step_responses(results, [part.last - part.first for part in parts])
            for part, answers in zip(parts, runs, strict=True):
                part.submission.store_responses(part.first, answers, log_index)

    def _on_lost(self, parts: list[_StepRun], fault: Fault) -> None:
        self._in_flight -= 1
        for part in parts:
            part.submission.records -= fault.logged is Logged.NO
            part.submission.fail(fault)


def validates_exempt_transfer(steps: StepRecord | SingleStep) -> bool:
    """Return whether any step validates a LIMIT_EXEMPT transfer, which older engine versions would validate
    differently.

    Later steps do not count, because they change velocity limits only after a RESERVE in the same log.
    """
    if isinstance(steps, SingleStep):
        return bool(steps.row[_FLAGS_BYTE] & _LIMIT_EXEMPT)
    if not has_exempt_row(steps.rows):
        return False
    judges = np.isin(steps.steps["step"], (Step.RESERVE, Step.DECIDE, Step.ABORT))
    return bool((np.repeat(judges, steps.steps["rows"]) & find_exempt_rows(steps.rows)).any())


_FLAGS_BYTE: Final = 123
"""The offset of the flags in a packed row."""
_LIMIT_EXEMPT: Final = int(Flag.LIMIT_EXEMPT)


def _makes_few_runs(record: StepRecord) -> bool:
    """Return whether batched steps compress into so few runs that the runs' size is negligible.

    Timestamps may increment within a run.
    """
    if len(record.steps) == 1:
        return True
    words = step_words(record.steps)
    # Column by column: NumPy takes far longer over rows of two.
    shared = words[:, _ROWS_WORD] >> np.uint64(32), words[:, _META_WORD], *record.sides.T
    if any((column != column[0]).any() for column in shared):
        return False
    time_deltas = np.diff(words[:, _TIME_WORD])
    breaks = np.count_nonzero(time_deltas > np.uint64(1)) + np.count_nonzero(time_deltas[1:] != time_deltas[:-1])
    return bool(breaks <= len(words) // STEPS_PER_BREAK_MIN)


STEPS_PER_BREAK_MIN: Final = 128
_TIME_WORD: Final = 4
_ROWS_WORD, _META_WORD = 5, 6
"""Indexes of two words in a `STEP`.

The first holds the first row, row count and coordinator; the second holds the reason, legs and step kind.
"""


def _caller_bytes(submission: StepSubmission) -> int:
    """Return the record space that a caller's entry and run take, scaled so that a batched step counts as
    `STEP_BYTES`.
    """
    taken = CALLER.size + len(submission.caller.identity.encode()) + 8 * RUN_WORDS
    return taken * STEP_BYTES // BATCHED_STEP_BYTES + 1


def slice_steps(record: StepRecord, first: int, last: int) -> StepRecord:
    """Return steps first..last-1 with their rows, as a payload of its own."""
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
    """Return the cumulative queue size in bytes at the end of each step, shape (s,)."""
    if len(record.steps) == 1:
        return np.array((STEP.itemsize + ROW_BYTES * len(record.rows) + STEP_AMOUNT.itemsize * len(record.amounts),))
    sizes = STEP.itemsize + ROW_BYTES * record.steps["rows"].astype(np.int64)
    return np.cumsum(sizes + STEP_AMOUNT.itemsize * _amounts_by_step(record) if len(record.amounts) else sizes)


def _amounts_by_step(record: StepRecord) -> npt.NDArray[np.int64]:
    """Return the number of entries in `record.amounts` that belong to each step, shape (s,)."""
    of_step = np.searchsorted(record.steps["first_row"], record.amounts["row"], "right") - 1
    return np.bincount(of_step, minlength=len(record.steps))


def _trigger_failpoints(points: dict[Step, Failpoint], parts: list[_StepRun]) -> None:
    if failpoints.is_armed():
        for step in np.unique(np.concatenate([part.record.steps["step"] for part in parts])).tolist():
            failpoints.reach(points.get(step))
