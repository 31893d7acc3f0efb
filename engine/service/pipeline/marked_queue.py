"""Queues the calls that need log format version 12, and packs calls with the same account marks into EVENTS records.

These calls go ahead of other transfers, because a recall is holding the money of a split account for them. A call is
never split between records, and a record with marks holds no other call, because a mark is true only for the requests
that were waiting when its round began (`engine.service.recall`).
"""

import asyncio
from typing import Final, cast

import numpy as np

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.records import Words
from engine.rpc.faults import Fault
from engine.service.applying.applied_state import Results
from engine.service.pipeline.call_settings import encode_record_settings
from engine.service.pipeline.request_queue import QueueContext, RequestQueue
from engine.service.pipeline.submission import Caller, CallerTable, Submission

RECORD_CALLERS_MAX: Final = 512
"""The most caller entries in a record of several calls. They must fit next to a full batch and its marks."""


class MarkedSubmission(Submission):
    """One call's transfers or account updates, with the encoded marks to log them with, which may be empty."""

    __slots__ = ("marks",)

    starts_transaction: Final = True
    """Makes the batcher admit the call like other new work, which a nearly full disk refuses."""

    def __init__(self, rows: Words, caller: Caller, marks: bytes, *, now_ns: int, deadline_s: float) -> None:
        """Wrap rows of shape (n, 16). `deadline_s` is in event loop time."""
        loop = asyncio.get_running_loop()
        super().__init__(
            rows, caller, loop.create_future(), first_seen_ns=now_ns, arrived_s=loop.time(), deadline_s=deadline_s
        )
        self.marks = marks


class MarkedQueue(RequestQueue[MarkedSubmission, MarkedSubmission]):
    """The `MarkedSubmission`s that wait to be logged, whose records are always due. Use it only on the event loop."""

    contents = "transfers of split accounts"

    def __init__(self, context: QueueContext) -> None:
        super().__init__(context, bytes_max=context.limits.admission_queue_bytes_max, bytes_target=0)

    def _fill(self) -> list[MarkedSubmission]:
        submissions, row_count, caller_count = list[MarkedSubmission](), 0, 0
        while submission := self._peek_next():
            row_count, caller_count = row_count + submission.count, caller_count + submission.caller_entries
            is_full = row_count > BATCH_TRANSFERS_MAX or caller_count > RECORD_CALLERS_MAX
            if submissions and (is_full or submission.marks != submissions[0].marks):
                break
            submissions.append(self._pop_next())
            submission.take(submission.count)
            submission.in_flight += 1
            if submission.caller.settings is not None:  # This bounds the settings, and no transfer follows them.
                break
        return submissions

    def _encode(self, parts: list[MarkedSubmission]) -> bytes:
        pieces, table = [], CallerTable()
        for submission in parts:
            caller, count = submission.caller, submission.count
            is_in_order = submission.needs_ordering or caller.is_tentative
            table.add(caller, caller.list_ranges(0, count, count), submission.first_seen_ns, is_in_order=is_in_order)
            pieces.append(submission.rows_bytes(0, count))
        extra = b""
        if parts[-1].caller.settings is not None:
            extra = encode_record_settings([submission.caller.settings for submission in parts], pieces)
        return encode_log_record(
            RecordKind.EVENTS,
            pieces,
            timestamp_ns=self._context.clock_ns(),
            callers=table.entries,
            extra=extra,
            version=self._context.choose_version(),
            duplicates=self._context.duplicates.take(),
            marks=parts[0].marks,
        )

    def _store_results(self, parts: list[MarkedSubmission], log_index: int, results: Results) -> None:
        # The short path packs the result of a single transfer.
        packed, start = cast(np.ndarray, results).tobytes(), 0
        for submission in parts:
            end = start + submission.count * RESULT_DTYPE.itemsize
            submission.store_results(0, packed[start:end], log_index)
            start = end

    def _fail_part(self, part: MarkedSubmission, fault: Fault) -> None:
        part.fail_proposed_rows(0, part.count, fault)
