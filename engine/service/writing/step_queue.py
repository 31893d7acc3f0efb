"""Queues the two-phase commit steps of many callers and packs them into STEPS log records, ahead of new transfers.

Steps release reserved money, so they never wait for new work. The queue is still bounded by bytes and age. One call's
steps may be split between log records at any point, because each step takes effect independently.

Sizes are counted in payload version 1. Batched steps, whose transactions have one transfer each, are written in version
2, which is a quarter shorter. Their records may be twice as large, because the fixed cost per record is a large part of
their total cost.
"""

import asyncio
import logging
import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, cast

import msgspec
import numpy as np
import numpy.typing as npt

from engine import failpoints
from engine.config import LimitsConfig
from engine.core.bounds import GROUPS_MAX, LOG_RECORD_CALLERS_MAX, SHARED_RECORD_BYTES_MAX
from engine.core.code_sets import is_one_of
from engine.core.cross_group.batched_transactions import single_digest
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    COMPACT_VERSION,
    PAYLOAD_HEADER,
    STEP,
    STEP_AMOUNT,
    STEPS_VERSION,
    StepRecord,
    decode_steps,
    encode_steps,
    has_resolved_legs,
    join_steps,
    measured_step_mask,
    step_words,
)
from engine.core.cross_group.step_responses import StepResponses, join_step_responses, split_step_responses
from engine.core.formats.log_record import (
    CALLER,
    FORMAT_VERSION,
    RULES_5,
    RULES_7,
    RULES_9,
    RULES_10,
    RULES_12,
    RULES_13,
    RULES_14,
    RULES_15,
    RULES_17,
    RecordKind,
    encode_log_record,
    encode_single_step,
)
from engine.core.formats.log_record import Caller as RecordCaller
from engine.core.formats.records import LAST_WORD, RECORD_BYTES, Flag, Kind, as_words, extract_flags, find_adjustments
from engine.core.kernel.step_payload import RUN_WORDS
from engine.core.validation import SingleTransferValidator
from engine.core.variable_legs import has_variable_leg
from engine.core.velocity_limits import find_exempt_rows, has_exempt_row
from engine.failpoints import Failpoint
from engine.replication.interface import LEVEL_7
from engine.rpc.faults import CallFailed, Fault, Logged, deadline_passed, outcome_unknown, overloaded
from engine.rpc.steps import has_reserve_step
from engine.service.upgrade_gate import UpgradeGate
from engine.service.writing.clock import TimestampSource, stamp_after
from engine.service.writing.marked_queue import MarkedQueue, MarkedSubmission
from engine.service.writing.submission import (
    OUTCOME_UNKNOWN_MESSAGE,
    Caller,
    DuplicateTally,
    Proposal,
    Results,
    should_propose_now,
)
from engine.storage.journal.step_rows import read_remote_times

LOG: Final = logging.getLogger(__name__)

# Fast path: the first step of a single cross-group transfer is decoded, validated and logged without building arrays.
#
# The result equals what `engine.core.cross_group.step_record` and `engine.service.api.transaction_steps` produce from
# the same bytes. Any other input falls back to those modules, which also report errors.

_WIRE_LAYOUT: Final = struct.Struct("<16s16s16sQ6sH6sB9sHH4x")
"""Binary layout of a request payload with a single two-phase commit step and no amounts.

It holds the header, the `STEP` entry, the debit and credit group numbers, and padding. Neighboring fields that must
have fixed values are read as one string.
"""
_FIXED_FIELDS: Final = (
    PAYLOAD_HEADER.pack(STEPS_VERSION, 0, 1, 1, 0),
    struct.pack("<IH", 0, 1),
    struct.pack("<HHH", 0, 0, 1),
    bytes(9),
)
"""The header, the first row with the row count, the reason with the leg numbers, and the unused fields."""
_LOG_LAYOUT: Final = struct.Struct("<HHIIIIBBHHHHHQ16s")
"""Binary layout in the log of a payload with a single two-phase commit step.

It holds the header, the step as a run-length encoded entry of length one, and the transaction's digest.
"""
_SINGLE_RESERVE, _DECIDE = int(Step.RESERVE), int(Step.DECIDE)


class SingleStep(msgspec.Struct, frozen=True):
    """A validated prepare (RESERVE) or decide (DECIDE) step of a cross-group transaction with one transfer, addressed
    to this group.
    """

    row: bytes
    """The transfer's packed row of 128 bytes."""
    payload: bytes
    """The two-phase commit step, encoded as it is written to the log."""
    step: int
    remote_time_ns: int
    """A timestamp from another group that the log record must not precede, or 0 if there is none."""

    def record(self) -> StepRecord:
        """Decode this two-phase commit step into arrays, so that it can share a log record with other steps."""
        return decode_steps(as_words(bytearray(self.row)), self.payload)


def parse_single_step(row: bytes, payload: bytes, group: int, validator: SingleTransferValidator) -> SingleStep | None:
    """Parse a request as one valid two-phase commit step of a single transfer, addressed to `group`.

    Return None for any other request, which then needs the general decoder.
    """
    if len(row) != RECORD_BYTES or len(payload) != _WIRE_LAYOUT.size:
        return None
    header, chain_id, digest, time_ns, rows, coordinator, legs, step, unused, debit, credit = _WIRE_LAYOUT.unpack(
        payload
    )
    if (header, rows, legs, unused) != _FIXED_FIELDS:
        return None
    if step != (_DECIDE if coordinator == group else _SINGLE_RESERVE) or group not in (coordinator, debit, credit):
        return None
    if chain_id != row[:16] or coordinator >= GROUPS_MAX or debit >= GROUPS_MAX or credit >= GROUPS_MAX:
        return None
    if not validator.is_valid(row) or single_digest(row, debit, credit, coordinator) != digest:
        return None
    logged = _LOG_LAYOUT.pack(
        COMPACT_VERSION, 0, 1, 1, 0, 1, step, 0, coordinator, debit, credit, 0, 0, time_ns, digest
    )
    return SingleStep(row, logged, step, time_ns if step == _DECIDE else 0)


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
    """The two-phase commit steps of one call, and their responses.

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
        "marks",
        "next_step",
        "queued_bytes",
        "records",
        "single_step",
    )

    def __init__(
        self, steps: StepRecord | SingleStep, caller: Caller, deadline_s: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        """Wrap the two-phase commit steps of one call for queuing. `deadline_s` is in event loop time."""
        self.caller, self.deadline_s = caller, deadline_s
        self.done: asyncio.Future[None] = loop.create_future()
        self.arrived_s = 0.0
        self.first_seen_ns = 0
        self.marks = b""
        """The encoded account marks to log the steps with. Only calls with equal marks share a log record."""
        self.next_step = 0
        self.records = 0
        """The number of log records that may contain some of this call's two-phase commit steps."""
        self.log_index = 0
        """The log index at which the last of this call's two-phase commit steps was applied."""
        self.answers: dict[int, StepResponses] = {}
        """The responses received so far, one entry per log record, keyed by the index of this call's first step in that
        record.
        """
        self.single_step = steps if isinstance(steps, SingleStep) else None
        """The call's only two-phase commit step if it was parsed without arrays, or else None.

        Arrays are built only if it shares a log record with other steps.
        """
        self._record: StepRecord | None = None
        self._all_ends: npt.NDArray[np.int64] | None = None
        self.count, self.queued_bytes, self.is_batched = 1, STEP_BYTES, True
        """The call's number of two-phase commit steps, the size of those still queued, and whether they fit the compact
        log format.

        In that format each step takes only `BATCHED_STEP_BYTES`. It applies if every step has one transfer and moves
        its requested amount, and the steps compress well by run-length encoding.
        """
        if not isinstance(steps, SingleStep):
            self._record, self.count = steps, len(steps.steps)
            self.queued_bytes = int(self._ends[-1])
            self.is_batched = steps.compact and not len(steps.amounts) and _makes_few_runs(steps)

    @property
    def record(self) -> StepRecord:
        """All two-phase commit steps of this call, as arrays."""
        if self._record is None and self.single_step is not None:
            self._record = self.single_step.record()
        return cast(StepRecord, self._record)

    @property
    def starts_transaction(self) -> bool:
        """Whether any of this call's two-phase commit steps reserves money, and so starts a transaction in this
        group.
        """
        if self.single_step is not None:
            return self.single_step.step == _RESERVE
        return has_reserve_step(self.record)

    @property
    def only_starts_transfers(self) -> bool:
        """Whether every two-phase commit step of this call prepares a single transfer, so that delaying the call delays
        nothing else.
        """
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
            self.next_step, self.queued_bytes = self.count, 0
            return 0, self.count
        fitting_count = int(np.searchsorted(self._ends, self._bytes_before(first_step) + bytes_max, "right"))
        self.next_step = min(max(fitting_count, first_step + 1), self.count)
        self.queued_bytes -= self._bytes_before(self.next_step) - self._bytes_before(first_step)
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
        response_count = sum(len(responses.entries) for responses in self.answers.values())
        if response_count == self.count and not self.done.done():
            self.done.set_result(None)

    def fail(self, fault: Fault) -> None:
        """Fail this call, and log no more of its two-phase commit steps.

        On a retry, steps that were already logged return their stored state.
        """
        if self.records and fault.logged is Logged.NO:
            fault = outcome_unknown(OUTCOME_UNKNOWN_MESSAGE)
        self.next_step = self.count
        self._abort(fault)

    def _abort(self, fault: Fault) -> None:
        if not self.done.done():
            self.done.set_exception(CallFailed(fault))

    def expire(self) -> None:
        """Fail the submission at its deadline, with an unknown outcome."""
        self.fail(outcome_unknown("no answer before the deadline; send the same steps again"))

    def _bytes_before(self, step: int) -> int:
        return int(self._ends[step - 1]) if step else 0


class SingleStepSubmission(StepSubmission):
    """A submission of one step that is proposed at once, and therefore needs no queue and no future.

    A subclass sets `single_step`, `caller` and `deadline_s`, and receives the end of the submission in `on_end`.
    """

    # The initial values are class attributes, because most of them never change.
    count, queued_bytes, is_batched, marks = 1, STEP_BYTES, True, b""
    next_step = records = log_index = 0
    _record = None
    on_release: Callable[["SingleStepSubmission"], None] | None = None
    """Called after `on_end` if the step was proposed."""
    in_flight_counter: list[int] | None = None
    """The counter of `CrossGroupPause.count_in_flight` that counts this step until it has ended."""
    _has_ended = False

    def on_end(self, outcome: StepResponses | Fault) -> None:
        """Handle the step's response, or the fault with which the submission has failed."""
        raise NotImplementedError

    def has_ended(self) -> bool:
        """Return whether `on_end` has been called."""
        return self._has_ended

    def store_responses(self, first: int, answers: StepResponses, log_index: int) -> None:
        """End the submission with the response to its step, which was applied at `log_index`."""
        self.log_index = log_index
        self._end(answers)

    def _abort(self, fault: Fault) -> None:
        self._end(fault)

    def _end(self, outcome: StepResponses | Fault) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        try:
            self.on_end(outcome)
        except Exception:  # A failure to respond must not stop the log from delivering records.
            LOG.exception("the response to a step could not be sent")
        if self.in_flight_counter is not None:
            self.in_flight_counter[0] -= 1
        if self.on_release is not None:
            self.on_release(self)


class _StepRun(msgspec.Struct, frozen=True):
    """The consecutive two-phase commit steps that one call contributes to one log record."""

    submission: StepSubmission
    first: int
    last: int
    """The index, within the call, just after the last two-phase commit step in this range."""

    @property
    def record(self) -> StepRecord:
        """The two-phase commit steps in this range, as arrays."""
        return slice_steps(self.submission.record, self.first, self.last)


class StepQueue:
    """Queues callers' two-phase commit steps and fills log records from them. Use it only on the event loop."""

    def __init__(
        self,
        limits: LimitsConfig,
        *,
        clock_ns: TimestampSource,
        loop: asyncio.AbstractEventLoop,
        duplicates: DuplicateTally,
        uses_bucket_rules: Callable[[], bool] = lambda: False,
    ) -> None:
        """Start with an empty queue.

        `clock_ns` timestamps the records, and `uses_bucket_rules` reports whether those with a RESERVE step get format
        version 9.
        """
        self._uses_bucket_rules = uses_bucket_rules
        self._clock_ns, self._loop, self._duplicates = clock_ns, loop, duplicates
        self._bytes_max, self._age_s_max = limits.step_queue_bytes_max, limits.queue_age_ms_max / 1000
        steps_target = STEPS_TARGET_MULTIPLIER * max(1, limits.log_record_bytes_target // RECORD_BYTES)
        self._bytes_target = min(steps_target * STEP_BYTES, SHARED_RECORD_BYTES_MAX * 3 // 4)
        self._batched_target = min(BATCHED_TARGET_MULTIPLIER * self._bytes_target, BATCHED_BYTES_MAX)
        self.gate: UpgradeGate | None = None
        """Decides whether chains get the newer record versions."""
        self._marked_transfers = MarkedQueue(limits.admission_queue_bytes_max, clock_ns, duplicates)
        """Transfers that a recall is waiting for. They are queued here because they too must precede new transfers."""
        self._queue: deque[StepSubmission] = deque()
        self._waiting_bytes = 0
        self._in_flight = 0

    @property
    def are_in_flight(self) -> bool:
        """Whether a log record of two-phase commit steps is proposed and has no result yet."""
        return self._in_flight > 0

    @property
    def has_pending(self) -> bool:
        """Whether any two-phase commit steps are waiting to be logged."""
        return bool(self._queue or self._marked_transfers)

    @property
    def age_s(self) -> float:
        """How long, in seconds, the oldest queued call has waited for its two-phase commit steps to be logged."""
        return self._loop.time() - self._queue[0].arrived_s if self._queue else 0.0

    @property
    def waiting_bytes(self) -> int:
        """Total size in bytes of the two-phase commit steps that wait to be logged."""
        return self._waiting_bytes

    def admit(self, submission: StepSubmission | MarkedSubmission) -> None:
        """Queue a call's two-phase commit steps.

        Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full or its oldest call has waited too long.
        """
        if isinstance(submission, MarkedSubmission):
            self._marked_transfers.admit(submission)
            return
        now_s = self._loop.time()
        if self._queue and self._waiting_bytes + submission.queued_bytes > self._bytes_max:
            raise CallFailed(overloaded(f"{self._waiting_bytes} bytes of steps wait to be logged, the most allowed"))
        if self._queue and now_s - self._queue[0].arrived_s > self._age_s_max:
            age_ms = int((now_s - self._queue[0].arrived_s) * 1000)
            raise CallFailed(overloaded(f"steps wait {age_ms} ms to be logged, longer than allowed; slow down"))
        submission.arrived_s, submission.first_seen_ns = now_s, self._clock_ns()
        self._queue.append(submission)
        self._waiting_bytes += submission.queued_bytes

    def next_record(self) -> Proposal | None:
        """Build the next log record from the queued two-phase commit steps, or return None if no record is due."""
        if self._marked_transfers and (proposal := self._marked_transfers.next_record()):
            return proposal
        while self._queue and self._is_ready():
            step_runs = self._fill()
            if step_runs:  # empty if every queued submission had expired
                return self._build_proposal(step_runs)
        return None

    def build_single_record(self, submission: SingleStepSubmission) -> Proposal:
        """Build the log record of a step that skips the empty queue. Raises `CallFailed` if its deadline has passed."""
        if self._loop.time() >= submission.deadline_s:
            raise CallFailed(deadline_passed(_DEADLINE_PASSED))
        submission.first_seen_ns, submission.records = self._clock_ns(), 1
        return self._build_proposal([_StepRun(submission, 0, 1)])

    def _build_proposal(self, step_runs: list[_StepRun]) -> Proposal:
        _trigger_failpoints(FAILPOINTS_BEFORE_LOGGING, step_runs)
        submission = step_runs[0].submission
        single_step = submission.single_step if len(step_runs) == 1 else None
        record = self._encode(step_runs) if single_step is None else self._encode_single(single_step, submission)
        self._in_flight += 1
        return Proposal(record, partial(self._on_applied, step_runs), partial(self._on_lost, step_runs))

    def fail_queued(self, fault: Fault) -> None:
        """Fail every queued submission with `fault`."""
        self._marked_transfers.fail_queued(fault)
        queued_submissions, self._queue, self._waiting_bytes = self._queue, deque(), 0
        for submission in queued_submissions:
            submission.fail(fault)

    def _is_ready(self) -> bool:
        target = self._batched_target if self._queue[0].is_batched else self._bytes_target
        return should_propose_now(self._in_flight, self._waiting_bytes, target)

    def _fill(self) -> list[_StepRun]:
        step_runs: list[_StepRun] = []
        is_batched, room_bytes, now_s = True, self._batched_target, self._loop.time()
        while self._queue and room_bytes > 0 and len(step_runs) < LOG_RECORD_CALLERS_MAX:
            submission = self._queue[0]
            if is_batched and not submission.is_batched:
                is_batched, room_bytes = False, room_bytes - self._batched_target + self._bytes_target
            if submission.done.done() or now_s >= submission.deadline_s:
                submission.fail(deadline_passed(_DEADLINE_PASSED))
            elif step_runs and (
                submission.next_bytes > room_bytes or submission.marks != step_runs[0].submission.marks
            ):
                break
            else:
                queued_bytes_before = submission.queued_bytes
                step_runs.append(_StepRun(submission, *submission.take(room_bytes)))
                self._waiting_bytes -= queued_bytes_before - submission.queued_bytes
                room_bytes -= queued_bytes_before - submission.queued_bytes + _caller_bytes(submission)
            if not submission.has_queued_steps:
                self._waiting_bytes -= submission.queued_bytes  # not zero, if it failed half-way
                self._queue.popleft()
        return step_runs

    def _encode_single(self, single_step: SingleStep, submission: StepSubmission) -> bytes:
        """Encode a STEPS log record that holds just one two-phase commit step, without building arrays."""
        timestamp_ns, caller = self._clock_ns(single_step.remote_time_ns), submission.caller
        duplicate_summary = self._duplicates.take()
        version = RULES_7 if validates_exempt_transfer(single_step) else FORMAT_VERSION
        if single_step.step == _RESERVE and self._uses_bucket_rules():
            version = RULES_9
        if single_step.row[_FLAGS_BYTE] & _BALANCING and self._uses_bucket_rules():
            version = RULES_12
        if has_adjustment(single_step):
            version = RULES_15
        sender = caller.identity, caller.attempt, submission.first_seen_ns
        return encode_single_step(
            single_step.row, single_step.payload, sender, timestamp_ns, version, duplicate_summary
        )

    def _encode(self, parts: list[_StepRun]) -> bytes:
        records = [step_run.record for step_run in parts]
        joined_record = records[0] if len(parts) == 1 else join_steps(records)
        callers, row = [], 0
        for step_run, record in zip(parts, records, strict=True):
            submission = step_run.submission
            caller = submission.caller
            callers.append(
                RecordCaller(row, len(record.rows), caller.identity, submission.first_seen_ns, caller.attempt)
            )
            row += len(record.rows)
        rows = np.ascontiguousarray(joined_record.rows).data.cast("B")
        encoded_steps = encode_steps(joined_record._replace(compact=True))
        timestamp_ns = stamp_after(self._clock_ns, read_remote_times(joined_record))
        duplicate_summary = self._duplicates.take()
        version = (
            RULES_5 if len(joined_record.amounts) and measured_step_mask(joined_record.steps).any() else FORMAT_VERSION
        )
        if validates_exempt_transfer(joined_record):
            version = RULES_7
        if self._uses_bucket_rules() and (joined_record.steps["step"] == Step.RESERVE).any():
            version = RULES_9
        if is_resolved := has_resolved_legs(joined_record.amounts):
            version = RULES_10
        marks = parts[0].submission.marks
        if marks or (
            self._uses_bucket_rules() and (extract_flags(joined_record.rows[:, LAST_WORD]) & _BALANCING).any()
        ):
            version = RULES_12
        if is_resolved and self._is_upgraded():
            version = RULES_13
        has_chain = len(joined_record.rows) > len(joined_record.steps)
        if has_variable_leg(joined_record.rows):
            version = RULES_14
        if has_adjustment(joined_record):
            version = RULES_15
        has_chain_step = has_chain or (joined_record.steps["legs"] > 1).any()  # A decision may carry a single leg.
        if has_chain_step and self._is_upgraded():
            version = RULES_17
        return encode_log_record(
            RecordKind.STEPS,
            rows,
            timestamp_ns=timestamp_ns,
            callers=callers,
            extra=encoded_steps,
            version=version,
            duplicates=duplicate_summary,
            marks=marks,
        )

    def _is_upgraded(self) -> bool:
        return self.gate is not None and self.gate.allows(LEVEL_7)

    # Callbacks for applied and lost records.

    def _on_applied(self, parts: list[_StepRun], log_index: int, results: "Results | bytes") -> None:
        self._in_flight -= 1
        if isinstance(results, StepResponses):
            _trigger_failpoints(FAILPOINTS_AFTER_LOGGING, parts)
            if len(parts) == 1:
                parts[0].submission.store_responses(parts[0].first, results, log_index)
                return
            responses_by_run = split_step_responses(results, [step_run.last - step_run.first for step_run in parts])
            for step_run, answers in zip(parts, responses_by_run, strict=True):
                step_run.submission.store_responses(step_run.first, answers, log_index)

    def _on_lost(self, parts: list[_StepRun], fault: Fault) -> None:
        self._in_flight -= 1
        for step_run in parts:
            step_run.submission.records -= fault.logged is Logged.NO
            step_run.submission.fail(fault)


def validates_exempt_transfer(steps: StepRecord | SingleStep) -> bool:
    """Return whether any two-phase commit step validates a transfer that is exempt from velocity limits.

    Older engine versions would validate such a LIMIT_EXEMPT transfer differently. Only RESERVE, DECIDE and ABORT steps
    count, because the other steps change velocity limits only after a RESERVE in the same log.
    """
    if isinstance(steps, SingleStep):
        return bool(steps.row[_FLAGS_BYTE] & _LIMIT_EXEMPT)
    if not has_exempt_row(steps.rows):
        return False
    is_validating_step = is_one_of(steps.steps["step"], (Step.RESERVE, Step.DECIDE, Step.ABORT))
    return bool((np.repeat(is_validating_step, steps.steps["rows"]) & find_exempt_rows(steps.rows)).any())


def has_adjustment(steps: StepRecord | SingleStep) -> bool:
    """Return whether any two-phase commit step carries an adjustment, which earlier releases do not know."""
    if isinstance(steps, SingleStep):
        return steps.row[_FLAGS_BYTE - 1] == _ADJUST
    return bool(find_adjustments(steps.rows).any())


_FLAGS_BYTE: Final = 123
"""The byte offset of the flags in a 128-byte transfer row."""
_BALANCING: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_LIMIT_EXEMPT: Final = int(Flag.LIMIT_EXEMPT)
_ADJUST: Final = int(Kind.ADJUST)


def _makes_few_runs(record: StepRecord) -> bool:
    """Return whether single-transfer two-phase commit steps are so alike that run-length encoding makes their metadata
    negligible in size.

    Timestamps may increment within a run.
    """
    if len(record.steps) == 1:
        return True
    words = step_words(record.steps)
    # Column by column: NumPy takes far longer over rows of two.
    shared_columns = words[:, _ROWS_WORD] >> np.uint64(32), words[:, _META_WORD], *record.sides.T
    if any((column != column[0]).any() for column in shared_columns):
        return False
    time_deltas = np.diff(words[:, _TIME_WORD])
    breaks = np.count_nonzero(time_deltas > np.uint64(1)) + np.count_nonzero(time_deltas[1:] != time_deltas[:-1])
    return bool(breaks <= len(words) // STEPS_PER_BREAK_MIN)


STEPS_PER_BREAK_MIN: Final = 128
_TIME_WORD: Final = 4
_ROWS_WORD, _META_WORD = 5, 6
"""Indexes of two 64-bit words in the `STEP` entry that describes a two-phase commit step.

The first holds the index of the step's first transfer row, its row count and the coordinator. The second holds the
abort reason, the leg numbers and the step kind.
"""


def _caller_bytes(submission: StepSubmission) -> int:
    """Return the log record space that a call needs in addition to its two-phase commit steps: its caller entry and one
    run-length header.

    The size is scaled to the queue's units, in which a compact step counts as `STEP_BYTES`.
    """
    size_bytes = CALLER.size + len(submission.caller.identity.encode()) + 8 * RUN_WORDS
    return size_bytes * STEP_BYTES // BATCHED_STEP_BYTES + 1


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
    if len(record.steps) == 1:
        return np.array((STEP.itemsize + ROW_BYTES * len(record.rows) + STEP_AMOUNT.itemsize * len(record.amounts),))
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
