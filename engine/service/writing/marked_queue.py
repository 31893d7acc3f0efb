"""Queues the calls that need log format version 12, and packs calls with the same account marks into EVENTS records.

These calls go ahead of other transfers, because a recall is holding the money of a split account for them. A call is
never split between records, and a record with marks holds no other call, because a mark is true only for the requests
that were waiting when its round began (`engine.service.recall`).
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.formats.log_record import RULES_12, RULES_14, RULES_15, RecordKind, encode_log_record
from engine.core.formats.log_record import Caller as RecordCaller
from engine.core.formats.records import LAST_WORD, Kind, Words, as_words, extract_kinds, find_adjustments
from engine.core.variable_legs import has_variable_leg
from engine.rpc.faults import CallFailed, Fault, deadline_passed, overloaded
from engine.service.writing.submission import Caller, DuplicateTally, MissingRows, Proposal, Results, Submission

RECORD_CALLS_MAX: Final = 512
"""The maximum number of calls per record, whose caller entries must fit next to a full batch and its marks."""
_DEADLINE_PASSED: Final = deadline_passed("the deadline passed while the request waited to be logged; retry")


class MarkedSubmission(Submission):
    """One call's transfers or account updates, with the encoded marks to log them with, which may be empty."""

    __slots__ = ("marks", "queued_bytes")

    starts_transaction: Final = True
    """Makes the batcher admit the call like other new work, which a nearly full disk refuses."""

    def __init__(self, rows: Words, caller: Caller, marks: bytes, *, now_ns: int, deadline_s: float) -> None:
        """Wrap rows of shape (n, 16). `deadline_s` is in event loop time."""
        loop = asyncio.get_running_loop()
        super().__init__(
            rows, caller, loop.create_future(), first_seen_ns=now_ns, arrived_s=loop.time(), deadline_s=deadline_s
        )
        self.marks, self.queued_bytes = marks, rows.nbytes


class MarkedQueue:
    """The `MarkedSubmission`s that wait to be logged. Use it only on the event loop."""

    def __init__(self, bytes_max: int, clock_ns: Callable[[], int], duplicates: DuplicateTally) -> None:
        self._bytes_max, self._clock_ns, self._duplicates = bytes_max, clock_ns, duplicates
        self._queue = deque[MarkedSubmission]()
        self._waiting_bytes = 0

    def __bool__(self) -> bool:
        """Return whether any call is waiting."""
        return bool(self._queue)

    def admit(self, submission: MarkedSubmission) -> None:
        """Queue a call. Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full."""
        if self._queue and self._waiting_bytes + submission.queued_bytes > self._bytes_max:
            raise CallFailed(overloaded("too many transfers of split accounts wait to be logged; slow down"))
        self._queue.append(submission)
        self._waiting_bytes += submission.queued_bytes

    def fail_queued(self, fault: Fault) -> None:
        """Give `fault` to every queued call."""
        while self._queue:
            self._dequeue().fail_unlogged_rows(fault)

    def next_record(self) -> Proposal | None:
        """Build a log record from the first calls that have the same marks, or return None if no call is waiting."""
        submissions, callers = list[MarkedSubmission](), list[RecordCaller]()
        row_count, now_s = 0, asyncio.get_running_loop().time()
        while self._queue and len(submissions) < RECORD_CALLS_MAX:
            submission = self._queue[0]
            if submissions and (
                submission.marks != submissions[0].marks or row_count + submission.count > BATCH_TRANSFERS_MAX
            ):
                break
            self._dequeue()
            if now_s >= submission.deadline_s or submission.done.done():
                submission.fail_unlogged_rows(_DEADLINE_PASSED)
                continue
            submission.take(submission.count)
            submission.in_flight += 1
            caller = submission.caller
            is_in_order = submission.needs_ordering or caller.is_tentative
            details = caller.identity, submission.first_seen_ns, caller.attempt, is_in_order, caller.is_tentative
            callers.append(RecordCaller(row_count, submission.count, *details))
            submissions.append(submission)
            row_count += submission.count
        if not submissions:
            return None
        pieces = [submission.rows_bytes(0, submission.count) for submission in submissions]
        record = encode_log_record(
            RecordKind.EVENTS,
            pieces,
            timestamp_ns=self._clock_ns(),
            callers=callers,
            version=max(map(_choose_version, map(as_words, pieces))),
            duplicates=self._duplicates.take(),
            marks=submissions[0].marks,
        )
        return Proposal(record, partial(_store_results, submissions), partial(_fail, submissions))

    def _dequeue(self) -> MarkedSubmission:
        self._waiting_bytes -= self._queue[0].queued_bytes
        return self._queue.popleft()


def _choose_version(rows: Words) -> int:
    if find_adjustments(rows).any():
        return RULES_15
    return RULES_14 if has_variable_leg(rows) or extract_kinds(rows[:1, LAST_WORD])[0] == Kind.BUCKET else RULES_12


def _store_results(submissions: list[MarkedSubmission], log_index: int, results: Results) -> None:
    if isinstance(results, np.ndarray):
        first_row = 0
        for submission in submissions:
            submission.store_results(0, results[first_row : first_row + submission.count].tobytes(), log_index)
            first_row += submission.count


def _fail(submissions: list[MarkedSubmission], fault: Fault) -> None:
    for submission in submissions:
        submission.missing.append(MissingRows(0, submission.count, fault))
        submission.in_flight -= 1
        submission.complete_if_done()
