"""Queues the id claims of many requests (`engine.core.id_claims`), and packs them into shared log records.

Use this module only on the event loop.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, cast

from engine.core.formats.log_record import RULES_13, RecordKind, encode_log_record
from engine.core.id_claims import CLAIM_BYTES, ClaimResults
from engine.rpc.faults import CallFailed, Fault, overloaded
from engine.service.writing.submission import Proposal, Results, should_propose_now

RECORD_BYTES_TARGET: Final = 256 << 10
WAITING_BYTES_MAX: Final = 16 << 20


class _ClaimRequest(NamedTuple):
    claims: bytes
    conflicts: "asyncio.Future[bytes]"


class ClaimQueue:
    """The id claims that wait to be logged."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        """Start with an empty queue. `clock_ns` timestamps the records."""
        self._clock_ns = clock_ns
        self._waiting = deque[_ClaimRequest]()
        self._waiting_bytes = self._records_in_flight = 0

    @property
    def has_pending(self) -> bool:
        """Whether any claim is queued."""
        return bool(self._waiting)

    def admit(self, claims: bytes) -> "asyncio.Future[bytes]":
        """Queue encoded claims, and return a future for their conflicts, one byte each.

        Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full.
        """
        if self._waiting_bytes + len(claims) > WAITING_BYTES_MAX:
            raise CallFailed(overloaded(f"{self._waiting_bytes} bytes of id claims wait to be logged; retry later"))
        self._waiting.append(_ClaimRequest(claims, asyncio.get_running_loop().create_future()))
        self._waiting_bytes += len(claims)
        return self._waiting[-1].conflicts

    def next_record(self) -> Proposal | None:
        """Return the next record of claims, or None if it should wait for more claims."""
        if not self._waiting or not should_propose_now(
            self._records_in_flight, self._waiting_bytes, RECORD_BYTES_TARGET
        ):
            return None
        requests, size = list[_ClaimRequest](), 0
        while self._waiting and size < RECORD_BYTES_TARGET:
            request = self._waiting.popleft()
            self._waiting_bytes -= len(request.claims)
            if not request.conflicts.done():  # Otherwise its deadline has passed.
                requests.append(request)
                size += len(request.claims)
        if not requests:
            return None
        payload = b"".join(request.claims for request in requests)
        record = encode_log_record(
            RecordKind.CLAIMS, b"", timestamp_ns=self._clock_ns(), callers=[], extra=payload, version=RULES_13
        )
        self._records_in_flight += 1
        return Proposal(record, partial(self._on_applied, requests), partial(self._on_lost, requests))

    def fail_queued(self, fault: Fault) -> None:
        """Fail all claims that are not yet in a record with `fault`."""
        requests, self._waiting_bytes = list(self._waiting), 0
        self._waiting.clear()
        _fail(requests, fault)

    def _on_applied(self, requests: list[_ClaimRequest], _: int, results: "Results | bytes") -> None:
        self._records_in_flight -= 1
        conflicts, start = cast(ClaimResults, results).conflicts, 0
        for request in requests:
            end = start + len(request.claims) // CLAIM_BYTES
            if not request.conflicts.done():
                request.conflicts.set_result(conflicts[start:end].tobytes())
            start = end

    def _on_lost(self, requests: list[_ClaimRequest], fault: Fault) -> None:
        self._records_in_flight -= 1
        _fail(requests, fault)


def _fail(requests: list[_ClaimRequest], fault: Fault) -> None:
    for request in requests:
        if not request.conflicts.done():
            request.conflicts.set_exception(CallFailed(fault))
