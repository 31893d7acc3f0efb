"""From a queue of their own into STEPS records: the steps of many callers, ahead of new transfers.

Steps free what is reserved, so they never wait behind new work; the queue is bounded by bytes and by age all the same.
A submission may be cut between any two steps, because each takes effect by itself.

Bytes are those of payload version 1. A record of batched steps is written in version 2, a quarter shorter; where they
are large batches it may take the place of two others, since what a record costs by itself is much of what its steps do.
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
    measured,
    step_words,
)
from engine.core.cross_group.step_responses import StepAnswers, join_answers, split_answers
from engine.core.kernel.step_payload import RUN_WORDS
from engine.core.log_record import CALLER, FORMAT_VERSION, RULES_5, RULES_7, RecordKind, encode_log_record
from engine.core.log_record import Caller as RecordCaller
from engine.core.records import RECORD_BYTES, Flag, as_words
from engine.core.validation import faults_of
from engine.core.velocity_limits import exempt_rows, has_exempt_row
from engine.failpoints import Failpoint
from engine.rpc.faults import CallFailed, Fault, Logged, deadline_passed, fate_unknown, overloaded
from engine.rpc.steps import reserves
from engine.service.writing.clock import BROUGHT_AHEAD_NS_MAX, StampNs
from engine.service.writing.submission import FATE_UNKNOWN, Caller, DuplicateTally, Results, Ticket, goes_now
from engine.storage.journal.step_rows import times_brought

# One first step of a single transfer, as live traffic between groups has them: read, checked and logged without arrays.
#
# It is what `engine.core.cross_group.step_record` and `engine.service.api.transaction_steps` would make of the same
# bytes. Whatever
# is not plainly so is for them, who also say what is wrong with it.

_SENT: Final = struct.Struct("<HHIII16s16sQIHHHHHBBQHH4x")
"""A payload of one step without amounts: header, `STEP`, sides, padding."""
_LOGGED: Final = struct.Struct("<HHIIIIBBHHHHHQ16s")
"""The same as it is logged: header, a run of one step, its digest."""
_HEADER: Final = (STEPS_VERSION, 0, 1, 1, 0)
_LONE_RESERVE, _DECIDE = int(Step.RESERVE), int(Step.DECIDE)
_FLAGS_AT: Final = 123
_PLANS_KEPT: Final = 1 << 10


class LoneStep(NamedTuple):
    """A RESERVE or DECIDE of a chain of one leg, sound, and meant for this group."""

    row: bytes
    """128 bytes."""
    payload: bytes
    """As it is logged."""
    step: int
    brings_ns: int
    """The time of another group that its record must not be earlier than; 0: none."""

    def record(self) -> StepRecord:
        """Return it as arrays, to be logged among others."""
        return decode_steps(as_words(bytearray(self.row)), self.payload)


def read_lone_step(row: bytes, payload: bytes, group: int) -> LoneStep | None:
    """Read what was sent to a group; None: it is not plainly such a step."""
    if len(row) != RECORD_BYTES or len(payload) != _SENT.size:
        return None
    (
        *header,
        chain_id,
        digest,
        time_ns,
        first_row,
        rows,
        decider,
        reason,
        leg,
        legs,
        step,
        zero,
        reserved,
        debit,
        credit,
    ) = _SENT.unpack(payload)
    if tuple(header) != _HEADER or (first_row, rows, reason, leg, legs, zero, reserved) != (0, 1, 0, 0, 1, 0, 0):
        return None
    if step != (_DECIDE if decider == group else _LONE_RESERVE) or group not in (decider, debit, credit):
        return None
    if chain_id != row[:16] or row[_FLAGS_AT] & Flag.LINKED or max(decider, debit, credit) >= GROUPS_MAX:
        return None
    words, (sides, deciders) = as_words(row), _plan(debit, credit, decider)
    if faults_of(words)[0] or batched_digests(words, sides, deciders).tobytes() != digest:
        return None
    run = 1, step, 0, decider, debit, credit, 0, 0, time_ns, digest
    return LoneStep(row, _LOGGED.pack(COMPACT_VERSION, 0, 1, 1, 0, *run), step, time_ns if step == _DECIDE else 0)


@lru_cache(_PLANS_KEPT)
def _plan(debit: int, credit: int, decider: int) -> tuple[npt.NDArray[np.uint16], npt.NDArray[np.uint16]]:
    return np.array([[debit, credit]], np.uint16), np.array([decider], np.uint16)


STEPS_TOGETHER: Final = 5
"""A record may have so many times as many steps as one of the target size has transfers, if they fit: what a record
costs by itself, on each replica, is twice as much. So what a large batch sends one way makes one record, not one and a
scrap of the next."""
ROW_BYTES: Final = RECORD_BYTES + 4
"""A row with its sides."""
STEP_BYTES: Final = STEP.itemsize + ROW_BYTES
"""A step of one row,"""
BATCHED_STEP_BYTES: Final = RECORD_BYTES + 16
"""and a batched one, with its digest, as it is logged among others."""
BATCHED_RECORDS_TOGETHER: Final = 2
"""Records that one of batched steps may take the place of, if they fit: what two large batches send one way."""
BATCHED_BYTES_MAX: Final = (LOG_RECORD_BYTES_MAX - (96 << 10)) // BATCHED_STEP_BYTES * STEP_BYTES
_DEADLINE_PASSED: Final = "the deadline passed before these steps were logged; send them again"

_RESERVE: Final = int(Step.RESERVE)

BEFORE: Final = {
    Step.RESERVE: Failpoint.NODE_BEFORE_RESERVE_LOGGED,
    Step.DECIDE: Failpoint.NODE_BEFORE_DECIDE_LOGGED,
    Step.COMMIT: Failpoint.NODE_BEFORE_COMMIT_LOGGED,
    Step.RELEASE: Failpoint.NODE_BEFORE_RELEASE_LOGGED,
    Step.ABORT: Failpoint.NODE_BEFORE_ABORT_LOGGED,
    Step.HOLD: Failpoint.NODE_BEFORE_HOLD_LOGGED,
    Step.EXPIRE: Failpoint.NODE_BEFORE_EXPIRE_LOGGED,
}
AFTER: Final = {
    Step.RESERVE: Failpoint.NODE_AFTER_RESERVE_LOGGED,
    Step.DECIDE: Failpoint.NODE_AFTER_DECIDE_LOGGED,
    Step.COMMIT: Failpoint.NODE_AFTER_COMMIT_LOGGED,
    Step.RELEASE: Failpoint.NODE_AFTER_RELEASE_LOGGED,
    Step.ABORT: Failpoint.NODE_AFTER_ABORT_LOGGED,
    Step.HOLD: Failpoint.NODE_AFTER_HOLD_LOGGED,
    Step.EXPIRE: Failpoint.NODE_AFTER_EXPIRE_LOGGED,
}


class StepSubmission:
    """The steps of one call on their way; `done` is resolved once each has its answer, or fails with `CallFailed`."""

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
        "lone",
        "next_step",
        "queued_bytes",
        "records",
    )

    def __init__(
        self, steps: StepRecord | LoneStep, caller: Caller, deadline_s: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        """At least one step; `deadline_s` is on the loop's clock."""
        self.caller, self.deadline_s = caller, deadline_s
        self.done: asyncio.Future[StepSubmission] = loop.create_future()
        self.arrived_s = 0.0
        self.first_seen_ns = 0
        self.next_step = 0
        self.records = 0
        """Log records that may have some of the steps."""
        self.log_index = 0
        """At which the last of the steps is applied."""
        self.answers: dict[int, StepAnswers] = {}
        """By the step with which each run of answers begins."""
        self.lone = steps if isinstance(steps, LoneStep) else None
        """The only step, if it came by itself: then no arrays are made unless it is logged among others."""
        self._record: StepRecord | None = None
        self._all_ends: npt.NDArray[np.int64] | None = None
        self.count, self.queued_bytes, self.is_batched = 1, STEP_BYTES, True
        """How many steps there are; bytes of those that are not yet in a log record, as the queue counts them; whether
        all are batched, move what they ask for, and make few runs: each takes `BATCHED_STEP_BYTES`."""
        if not isinstance(steps, LoneStep):
            self._record, self.count = steps, len(steps.steps)
            self.queued_bytes = int(self._ends[-1])
            self.is_batched = steps.compact and not len(steps.amounts) and _makes_few_runs(steps)

    @property
    def record(self) -> StepRecord:
        """All steps."""
        if self._record is None and self.lone is not None:
            self._record = self.lone.record()
        return cast(StepRecord, self._record)

    @property
    def begins(self) -> bool:
        """Whether a step is to reserve something."""
        if self.lone is not None:
            return self.lone.step == _RESERVE
        return reserves(self.record)

    @property
    def only_begins(self) -> bool:
        """Whether all of them reserve, each for one transfer between two groups: nothing else is held up with them."""
        if self.lone is not None:
            return self.begins
        return self.is_batched and bool((self.record.steps["step"] == _RESERVE).all())

    @property
    def _ends(self) -> npt.NDArray[np.int64]:
        if self._all_ends is None:
            self._all_ends = _ends_of(self.record)
        return self._all_ends

    @property
    def waits(self) -> bool:
        """Whether steps are left to be logged."""
        return self.next_step < self.count

    @property
    def next_bytes(self) -> int:
        """Bytes of the next step that waits."""
        return int(self._ends[self.next_step]) - self._bytes_before(self.next_step)

    def take(self, bytes_max: int) -> tuple[int, int]:
        """Take the next steps, at least one: from the first up to, without it, the last."""
        first = self.next_step
        self.records += 1
        if not first and self.queued_bytes <= bytes_max:
            self.next_step, self.queued_bytes = self.count, 0
            return 0, self.count
        fit = int(np.searchsorted(self._ends, self._bytes_before(first) + bytes_max, "right"))
        self.next_step = min(max(fit, first + 1), self.count)
        self.queued_bytes -= self._bytes_before(self.next_step) - self._bytes_before(first)
        return first, self.next_step

    def whole_answer(self) -> StepAnswers:
        """Return the answers in the order of the steps."""
        if len(self.answers) == 1:
            return next(iter(self.answers.values()))
        return join_answers([self.answers[first] for first in sorted(self.answers)])

    def settle(self, first: int, answers: StepAnswers, log_index: int) -> None:
        """Note what some of the steps were answered."""
        self.answers[first] = answers
        self.log_index = max(self.log_index, log_index)
        answered = sum(len(part.answers) for part in self.answers.values())
        if answered == self.count and not self.done.done():
            self.done.set_result(self)

    def fail(self, fault: Fault) -> None:
        """End with a fault, and take nothing more; sent again, what was logged answers for itself."""
        if self.records and fault.logged is Logged.NO:
            fault = fate_unknown(FATE_UNKNOWN)
        self.next_step = self.count
        if not self.done.done():
            self.done.set_exception(CallFailed(fault))

    def expire(self) -> None:
        """End at the deadline, whatever became of the steps."""
        self.fail(fate_unknown("no answer before the deadline; send the same steps again"))

    def _bytes_before(self, step: int) -> int:
        return int(self._ends[step - 1]) if step else 0


class _Part(NamedTuple):
    """A run of a submission's steps within one log record."""

    submission: StepSubmission
    first: int
    last: int
    """Without it."""

    @property
    def record(self) -> StepRecord:
        """The steps."""
        return slice_steps(self.submission.record, self.first, self.last)


class StepQueue:
    """Submissions of steps that wait, and the records that are filled from them. On the event loop's thread."""

    def __init__(
        self, limits: LimitsConfig, *, clock_ns: StampNs, loop: asyncio.AbstractEventLoop, duplicates: DuplicateTally
    ) -> None:
        """`clock_ns` gives the time to stamp a record with."""
        self._clock_ns, self._loop, self._duplicates = clock_ns, loop, duplicates
        self._bytes_max, self._age_s_max = limits.step_queue_bytes_max, limits.queue_age_ms_max / 1000
        steps_target = STEPS_TOGETHER * max(1, limits.log_record_bytes_target // RECORD_BYTES)
        self._bytes_target = min(steps_target * STEP_BYTES, LOG_RECORD_BYTES_MAX * 3 // 4)
        self._batched_target = min(BATCHED_RECORDS_TOGETHER * self._bytes_target, BATCHED_BYTES_MAX)
        self._queue: deque[StepSubmission] = deque()
        self._waiting_bytes = 0
        self._in_flight = 0

    @property
    def are_in_flight(self) -> bool:
        """Whether steps are in a record that has no answer yet."""
        return self._in_flight > 0

    @property
    def waits(self) -> bool:
        """Whether anything waits to be logged."""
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
        """Let steps wait; raises `CallFailed` (RESOURCE_EXHAUSTED) where too much does already."""
        now_s = self._loop.time()
        if self._waiting_bytes + submission.queued_bytes > self._bytes_max:
            raise CallFailed(overloaded(f"{self._waiting_bytes} bytes of steps wait to be logged, the most allowed"))
        if self._queue and now_s - self._queue[0].arrived_s > self._age_s_max:
            age_ms = int((now_s - self._queue[0].arrived_s) * 1000)
            raise CallFailed(overloaded(f"steps wait {age_ms} ms to be logged, longer than allowed; slow down"))
        submission.arrived_s, submission.first_seen_ns = now_s, self._clock_ns()
        self._queue.append(submission)
        self._waiting_bytes += submission.queued_bytes

    def next_record(self) -> Ticket | None:
        """Fill a record if one should go now."""
        while self._queue and self._is_ready():
            parts = self._fill()
            if parts:  # not all that waited had expired
                self._in_flight += 1
                _reach(BEFORE, parts)
                lone = parts[0].submission.lone if len(parts) == 1 else None
                record = self._encode(parts) if lone is None else self._encode_lone(lone, parts[0].submission)
                return Ticket(record, partial(self._answered, parts), partial(self._lost, parts))
        return None

    def give_up_waiting(self, fault: Fault) -> None:
        """End everything that waits with this fault."""
        waiting, self._queue, self._waiting_bytes = self._queue, deque(), 0
        for submission in waiting:
            submission.fail(fault)

    def _is_ready(self) -> bool:
        target = self._batched_target if self._queue[0].is_batched else self._bytes_target
        return goes_now(self._in_flight, self._waiting_bytes, target)

    def _fill(self) -> list[_Part]:
        parts: list[_Part] = []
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
                parts.append(_Part(submission, *submission.take(room)))
                self._waiting_bytes -= before - submission.queued_bytes
                room -= before - submission.queued_bytes + _caller_bytes(submission)
            if not submission.waits:
                self._waiting_bytes -= submission.queued_bytes  # not zero, if it failed half-way
                self._queue.popleft()
        return parts

    def _encode_lone(self, lone: LoneStep, submission: StepSubmission) -> bytes:
        """As `_encode`."""
        timestamp_ns, caller = self._clock_ns(lone.brings_ns), submission.caller
        callers = [RecordCaller(0, 1, caller.identity, submission.first_seen_ns, caller.attempt)]
        told = self._duplicates.take()
        return encode_log_record(
            RecordKind.STEPS,
            lone.row,
            timestamp_ns=timestamp_ns,
            callers=callers,
            extra=lone.payload,
            version=RULES_7 if judges_exempt(lone) else FORMAT_VERSION,
            duplicates=told,
        )

    def _encode(self, parts: list[_Part]) -> bytes:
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
        timestamp_ns = self._stamp(times_brought(joined))
        told = self._duplicates.take()
        version = RULES_5 if len(joined.amounts) and measured(joined.steps).any() else FORMAT_VERSION
        if judges_exempt(joined):
            version = RULES_7
        return encode_log_record(
            RecordKind.STEPS,
            rows,
            timestamp_ns=timestamp_ns,
            callers=callers,
            extra=extra,
            version=version,
            duplicates=told,
        )

    def _stamp(self, times: npt.NDArray[np.uint64]) -> int:
        """Return a time no earlier than other groups bring; one too far ahead does not hold the others up."""
        brought_ns = int(times.max(initial=0))
        stamp_ns = self._clock_ns(brought_ns)
        if stamp_ns < brought_ns:
            near = times[times <= np.uint64(stamp_ns + BROUGHT_AHEAD_NS_MAX)]
            stamp_ns = max(stamp_ns, self._clock_ns(int(near.max(initial=0))))
        return stamp_ns

    # -- back from the log

    def _answered(self, parts: list[_Part], log_index: int, results: Results) -> None:
        self._in_flight -= 1
        if isinstance(results, StepAnswers):
            _reach(AFTER, parts)
            runs = [results]
            if len(parts) > 1:
                runs = split_answers(results, [part.last - part.first for part in parts])
            for part, answers in zip(parts, runs, strict=True):
                part.submission.settle(part.first, answers, log_index)

    def _lost(self, parts: list[_Part], fault: Fault) -> None:
        self._in_flight -= 1
        for part in parts:
            part.submission.records -= fault.logged is Logged.NO
            part.submission.fail(fault)


def judges_exempt(steps: StepRecord | LoneStep) -> bool:
    """Return whether a step judges a LIMIT_EXEMPT transfer, which earlier engines would judge differently.

    Later steps do not count, because they change allowances only after a RESERVE that the same log has.
    """
    if isinstance(steps, LoneStep):
        return bool(steps.row[_FLAGS_BYTE] & _LIMIT_EXEMPT)
    if not has_exempt_row(steps.rows):
        return False
    judges = np.isin(steps.steps["step"], (Step.RESERVE, Step.DECIDE, Step.ABORT))
    return bool((np.repeat(judges, steps.steps["rows"]) & exempt_rows(steps.rows)).any())


_FLAGS_BYTE: Final = 123
"""The offset of the flags in a packed row."""
_LIMIT_EXEMPT: Final = int(Flag.LIMIT_EXEMPT)


def _makes_few_runs(record: StepRecord) -> bool:
    """Whether batched steps make so few runs that these take next to nothing; their times may count up."""
    if len(record.steps) == 1:
        return True
    words = step_words(record.steps)
    # Column by column: NumPy takes far longer over rows of two.
    shared = words[:, _ROWS_WORD] >> np.uint64(32), words[:, _META_WORD], *record.sides.T
    if any((column != column[0]).any() for column in shared):
        return False
    apart = np.diff(words[:, _TIME_WORD])
    breaks = np.count_nonzero(apart > np.uint64(1)) + np.count_nonzero(apart[1:] != apart[:-1])
    return bool(breaks <= len(words) // STEPS_PER_BREAK_MIN)


STEPS_PER_BREAK_MIN: Final = 128
_TIME_WORD: Final = 4
_ROWS_WORD, _META_WORD = 5, 6
"""Words of `STEP`: rows and coordinator, above the number of the row; reason, legs and step."""


def _caller_bytes(submission: StepSubmission) -> int:
    """Return what a caller's entry and run take of a record, in the measure in which a batched step is `STEP_BYTES`."""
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


def _ends_of(record: StepRecord) -> npt.NDArray[np.int64]:
    """Return up to which byte each step goes, as the queue counts them, shape (s,)."""
    if len(record.steps) == 1:
        return np.array((STEP.itemsize + ROW_BYTES * len(record.rows) + STEP_AMOUNT.itemsize * len(record.amounts),))
    sizes = STEP.itemsize + ROW_BYTES * record.steps["rows"].astype(np.int64)
    return np.cumsum(sizes + STEP_AMOUNT.itemsize * _amounts_by_step(record) if len(record.amounts) else sizes)


def _amounts_by_step(record: StepRecord) -> npt.NDArray[np.int64]:
    """Return how many entries of the amounts each step has, shape (s,)."""
    of_step = np.searchsorted(record.steps["first_row"], record.amounts["row"], "right") - 1
    return np.bincount(of_step, minlength=len(record.steps))


def _reach(points: dict[Step, Failpoint], parts: list[_Part]) -> None:
    if failpoints.is_armed():
        for step in np.unique(np.concatenate([part.record.steps["step"] for part in parts])).tolist():
            failpoints.reach(points.get(step))
