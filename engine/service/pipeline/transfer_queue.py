"""Queues the transfers and account commands of many callers, and packs them into EVENTS log records.

A chain of linked transfers is never split between records. A call is not split either if an undecided cross-group
transaction or the route rule may block one of its transfers. Its later transfers must wait for that one, and a record
cannot see which transfers the previous record left blocked.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import numpy as np

from engine.core.bounds import BATCH_BYTES_MAX, IDENTITY_BYTES_MAX, LOG_RECORD_CALLERS_MAX, SHARED_RECORD_BYTES_MAX
from engine.core.cross_group.runs.results import CombinedResults
from engine.core.formats.log_record import (
    CALLER,
    HEADER_BYTES,
    UNCLAIMED,
    RecordKind,
    encode_log_record,
    encode_single_transfer,
)
from engine.core.formats.records import RECORD_BYTES
from engine.rpc.faults import Fault, outcome_unknown
from engine.service.applying.applied_state import Results
from engine.service.pipeline.call_settings import SETTINGS_BYTES_TARGET, encode_record_settings
from engine.service.pipeline.request_queue import EXPIRED_IN_QUEUE, QueueContext, RequestQueue
from engine.service.pipeline.submission import CallerTable, Priority, Proposal, RouteCheck, SingleSubmission, Submission

LIVE_RECORDS_PER_BULK_RECORD: Final = 3
"""Maximum number of consecutive log records that take small, latency-sensitive batches first while bulk batches are
waiting, so that bulk batches are not starved.
"""
BULK_TARGET_MULTIPLIER: Final = 4
"""Size of a log record while only bulk batches are queued, as a multiple of the normal target size.

Larger records cost less per transfer, and no latency-sensitive batch is waiting.
"""
BULK_ONLY_TARGET_MULTIPLIER: Final = 8
"""Replaces `BULK_TARGET_MULTIPLIER` in a group without live calls. By default, the largest batch is then one record."""
LIVE_CALL_MEMORY_S: Final = 2.0
"""How long after a live call the leader expects another one."""
LOG_RECORD_ROWS_MAX: Final = SHARED_RECORD_BYTES_MAX // RECORD_BYTES
CALLER_BYTES_MAX: Final = CALLER.size + IDENTITY_BYTES_MAX
"""Maximum space that one caller's entry takes in a log record."""
PADDING_BYTES_MAX: Final = 7
_NOT_ANSWERED: Final = (
    "no answer before the deadline; the write may have taken effect and moved money, so retry the same ids"
)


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


class TransferQueue(RequestQueue[Submission, SubmissionSlice]):
    """Queues transfers, with live calls ahead of bulk calls. Use it only on the event loop."""

    contents = "transfers"

    def __init__(self, context: QueueContext, keeps_order: Callable[[], bool]) -> None:
        """`keeps_order` reports whether the next log record must process each call's transfers strictly in order."""
        limits, self._keeps_order = context.limits, keeps_order
        self._rows_target = max(1, limits.log_record_bytes_target // RECORD_BYTES)
        super().__init__(
            context, bytes_max=limits.admission_queue_bytes_max, bytes_target=self._rows_target * RECORD_BYTES
        )
        bulk_rows = min(BULK_TARGET_MULTIPLIER * self._rows_target, LOG_RECORD_ROWS_MAX // 2)
        self._bulk_rows_target = max(self._rows_target, bulk_rows)
        self._live_until_s = 0.0
        """The event loop time until which bulk records stay small enough for live calls to pass between them."""
        self._rows_in_flight_max = limits.log_records_in_flight_max * self._rows_target
        self._rows_in_flight = self._live_first_streak = 0
        self._had_one_caller = True
        """Whether the last log record that was filled from the queue had only one caller."""
        self._settings_bytes = 0
        """The sum of `CallSettings.record_bytes` in the log record being filled."""
        self._is_in_order: bool | None = None
        """Whether the log record being filled must process each call's transfers strictly in order.

        None until a call that could need such ordering is added to the record.
        """

    def admit(self, request: Submission) -> None:
        """Queue a call. Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full or has waited too long."""
        super().admit(request)
        if self._urgent:
            self._live_until_s = request.arrived_s + LIVE_CALL_MEMORY_S
        if request.caller.never_waits:  # Its record should share a sync with the other parts of its request.
            self._context.turns.stop_awaiting()

    def build_single_record(self, submission: SingleSubmission) -> Proposal | None:
        """Build a log record for a single transfer without queuing it.

        Returns None if other transfers are queued or likely to arrive, because they should share the record.
        """
        caller = submission.caller
        if self.waiting_bytes or not self._had_one_caller or caller.is_tentative or not submission.is_plain:
            return None
        if submission.arrived_s >= submission.deadline_s:
            return None
        submission.next_row = submission.in_flight = 1
        self._live_until_s = submission.arrived_s + LIVE_CALL_MEMORY_S
        self._in_flight += 1
        self._rows_in_flight += 1
        version = self._context.choose_version()
        flags = UNCLAIMED * caller.has_unclaimed_ids
        duplicates = self._context.duplicates.take()
        record = encode_single_transfer(
            submission.packed, caller.identity, caller.attempt, submission.first_seen_ns, duplicates, version, flags
        )
        on_lost = partial(self._on_lost, [SubmissionSlice(submission, 0, 0, 1, False)])
        return Proposal(record, partial(self._on_single_applied, submission), on_lost)

    def expire(self, submission: Submission) -> None:
        """Fail a queued call at its deadline. If none of its transfers is logged yet, none will be."""
        if submission.has_ended():
            return
        if submission.waiting_rows == submission.count:
            self.waiting_bytes -= submission.queued_bytes
            submission.fail(EXPIRED_IN_QUEUE)
        else:
            submission.abort(outcome_unknown(_NOT_ANSWERED))

    def _is_urgent(self, request: Submission) -> bool:
        if request.caller.priority is None:
            return request.count <= self._context.limits.live_batch_transfers_max
        return request.caller.priority is Priority.LIVE

    def _is_due(self) -> bool:
        """Return whether a log record should be built from the queued transfers now.

        Bulk batches are also limited by the number of transfers in flight, so that their larger records do not delay
        the next latency-sensitive batch any further.
        """
        if not self._urgent and self._rows_in_flight >= self._rows_in_flight_max:
            return False
        if self._in_flight or self.waiting_bytes >= self._bytes_target or self._context.pacer.is_pipelining:
            return super()._is_due()
        if is_awaiting := self._context.turns.is_awaiting_senders():
            self._context.request_turn()
        return not is_awaiting

    def _fill(self) -> list[SubmissionSlice]:
        parts, queues = list[SubmissionSlice](), (self._urgent, self._ordinary)
        if self._urgent and self._ordinary:
            self._live_first_streak += 1
            if self._live_first_streak > LIVE_RECORDS_PER_BULK_RECORD:
                self._live_first_streak, queues = 0, (self._ordinary, self._urgent)
        rows, target, self._is_in_order = 0, self._choose_rows_target(), None
        self._settings_bytes = 0
        for submissions in queues:
            rows = self._fill_from(submissions, parts, rows, target) if submissions else rows
        if parts:
            self._rows_in_flight += parts[-1].record_row + parts[-1].rows
            self._had_one_caller = len(parts) == 1
        return parts

    def _choose_rows_target(self) -> int:
        if self._urgent:
            return self._rows_target
        if self._loop.time() < self._live_until_s:
            return self._bulk_rows_target
        return min(BULK_ONLY_TARGET_MULTIPLIER * self._rows_target, BATCH_BYTES_MAX // RECORD_BYTES)

    def _fill_from(self, submissions: "deque[Submission]", parts: list[SubmissionSlice], rows: int, target: int) -> int:
        """Move transfers from one queue into `parts`, the contents of the next log record, until that record is full.

        Returns the number of transfers in the record, or `target` if no more can be added.
        """
        callers = sum(call_slice.submission.caller_entries for call_slice in parts)
        while rows < target and (submission := self._peek(submissions)):
            callers += submission.caller_entries
            rows_max = _rows_max(callers)
            settings = submission.caller.settings
            if rows >= rows_max or callers > LOG_RECORD_CALLERS_MAX:
                return target
            room, is_in_order = min(target, rows_max) - rows, self._must_keep_order(submission)
            if rows and target > self._bulk_rows_target and room < submission.waiting_rows <= target:
                return target  # no live call needs a small record, and the call fits in the next one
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
            self.waiting_bytes -= taken_count * RECORD_BYTES
            rows += taken_count
            if submission.next_row == submission.count:
                submissions.popleft()
            if settings is not None:
                self._settings_bytes += settings.record_bytes
                if self._settings_bytes >= SETTINGS_BYTES_TARGET:
                    return target
        return rows

    def _must_keep_order(self, submission: Submission) -> bool:
        if submission.caller.is_tentative:
            return True
        if not submission.needs_ordering:
            return False
        if submission.caller.route_check is RouteCheck.IN_KERNEL:
            return True
        if self._is_in_order is None:
            self._is_in_order = self._context.has_buckets() or self._keeps_order()
        return self._is_in_order

    def _encode(self, parts: list[SubmissionSlice]) -> bytes:
        pieces, table = [], CallerTable()
        for part in parts:
            submission, caller = part.submission, part.submission.caller
            pieces.append(submission.rows_bytes(part.first_row, part.rows))
            ranges = caller.list_ranges(part.first_row, part.rows, submission.count)
            table.add(caller, ranges, submission.first_seen_ns, is_in_order=part.is_in_order)
        extra = b""
        if self._settings_bytes:
            extra = encode_record_settings([part.submission.caller.settings for part in parts], pieces)
        return encode_log_record(
            RecordKind.EVENTS,
            pieces,
            timestamp_ns=self._context.clock_ns(),
            callers=table.entries,
            extra=extra,
            version=self._context.choose_version(),
            duplicates=self._context.duplicates.take(),
        )

    def _store_results(self, parts: list[SubmissionSlice], log_index: int, results: Results) -> None:
        self._rows_in_flight -= parts[-1].record_row + parts[-1].rows
        if isinstance(results, CombinedResults):
            results = results.transfers
        if isinstance(results, np.ndarray):
            for call_slice in parts:
                packed_results = results[call_slice.record_row : call_slice.record_row + call_slice.rows].tobytes()
                call_slice.submission.store_results(call_slice.first_row, packed_results, log_index)

    def _on_single_applied(self, submission: Submission, log_index: int, results: Results) -> None:
        self._in_flight -= 1
        self._rows_in_flight -= 1
        if isinstance(results, np.ndarray):
            submission.store_results(0, results.tobytes(), log_index)

    def _fail_part(self, part: SubmissionSlice, fault: Fault) -> None:
        self._rows_in_flight -= part.rows
        part.submission.fail_proposed_rows(part.first_row, part.rows, fault)


def _rows_max(callers: int) -> int:
    """Return how many 128-byte transfer rows fit in a log record that has `callers` caller entries."""
    overhead_bytes = HEADER_BYTES + callers * CALLER_BYTES_MAX + PADDING_BYTES_MAX
    return (SHARED_RECORD_BYTES_MAX - overhead_bytes) // RECORD_BYTES
