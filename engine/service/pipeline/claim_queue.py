"""Queues the id claims of many requests (`engine.core.cross_group.id_claims`), and packs them into shared
log records.
"""

import asyncio
import math
from typing import Final, cast

from engine.core.cross_group.id_claims import CLAIM_BYTES, ClaimResults
from engine.core.formats.log_record import CLAIMS_VERSION, RecordKind, encode_log_record
from engine.rpc.faults import Fault
from engine.service.applying.applied_state import Results
from engine.service.pipeline.request_queue import QueueContext, RequestQueue
from engine.service.pipeline.submission import QueuedRequest

RECORD_BYTES_TARGET: Final = 256 << 10
WAITING_BYTES_MAX: Final = 16 << 20


class ClaimSubmission(QueuedRequest):
    """The encoded claims of one request. Without a deadline, its caller ends the wait by cancelling `done`."""

    def __init__(self, claims: bytes, done: "asyncio.Future[None]", deadline_s: float = math.inf) -> None:
        self.claims, self.done, self.deadline_s = claims, done, deadline_s
        self.conflicts = self.is_first = b""
        """One byte per claim each, after the claims were applied."""
        self.stored_indexes = list[int]()
        """See `ClaimResults.stored_indexes`."""

    @property
    def queued_bytes(self) -> int:
        """The size of the claims."""
        return len(self.claims)


class ClaimQueue(RequestQueue[ClaimSubmission, ClaimSubmission]):
    """The id claims that wait to be logged. Use it only on the event loop."""

    contents = "id claims"

    def __init__(self, context: QueueContext) -> None:
        super().__init__(context, bytes_max=WAITING_BYTES_MAX, bytes_target=RECORD_BYTES_TARGET)

    def _fill(self) -> list[ClaimSubmission]:
        submissions, size_bytes = list[ClaimSubmission](), 0
        while size_bytes < RECORD_BYTES_TARGET and (submission := self._peek_next()):
            submissions.append(self._pop_next())
            size_bytes += submission.queued_bytes
        return submissions

    def _encode(self, parts: list[ClaimSubmission]) -> bytes:
        payload, now_ns = b"".join(submission.claims for submission in parts), self._context.clock_ns()
        return encode_log_record(
            RecordKind.CLAIMS, b"", timestamp_ns=now_ns, callers=[], extra=payload, version=CLAIMS_VERSION
        )

    def _store_results(self, parts: list[ClaimSubmission], log_index: int, results: Results) -> None:
        (conflicts, stored_indexes, is_first), start = cast(ClaimResults, results), 0
        for submission in parts:
            end = start + len(submission.claims) // CLAIM_BYTES
            if len(stored_indexes):
                own_indexes = stored_indexes[(start <= stored_indexes) & (stored_indexes < end)]
                submission.stored_indexes = (own_indexes - start).tolist()
            submission.is_first = is_first[start:end].tobytes()
            submission.conflicts, start = conflicts[start:end].tobytes(), end
            submission.complete()

    def _fail_part(self, part: ClaimSubmission, fault: Fault) -> None:
        part.fail(fault)
