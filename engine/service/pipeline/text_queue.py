"""Queues the descriptions and text references of transfers, and logs them with or before those transfers.

A log that loses a record also loses all later records, so no transfer is ever committed without its texts. Recently
logged texts are skipped. An older text may be logged again, which is harmless. Use this module only on the event loop.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from engine.core.formats.combined_record import TEXTS_BYTES_MAX, attach_texts
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.texts import encode_texts
from engine.messages.texts import Texts
from engine.rpc.faults import CallFailed, Fault, overloaded
from engine.service.pipeline.submission import Proposal, join_proposals

RECORD_BYTES_TARGET: Final = 256 << 10
WAITING_BYTES_MAX: Final = 64 << 20
RECENT_TEXTS_MAX: Final = 1 << 16
_TEXT_HEADER_BYTES: Final = 18

TextWaiters = list["asyncio.Future[None]"]


class TextQueue:
    """The transfer descriptions and text references that wait to be logged, and the callers that are waiting
    for them.
    """

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        """Start with an empty queue. `clock_ns` timestamps the records."""
        self._clock_ns = clock_ns
        self._waiting = Texts()
        self._waiting_bytes = 0
        self._recently_logged = OrderedDict[bytes, None]()
        """The keys of the descriptions and text references that this leader has logged recently, oldest first."""
        self._in_flight = set[bytes]()
        """The keys of the descriptions and text references that are proposed to the log but not yet applied."""
        self._waiters: TextWaiters = []
        """Futures that resolve after all pending descriptions and text references are applied."""

    @property
    def has_pending(self) -> bool:
        """Whether any description or text reference is queued, or any caller is waiting for one to be applied."""
        return bool(self._waiting or self._waiters)

    @property
    def needs_flush(self) -> bool:
        """Whether to log the queued descriptions and text references without waiting for a transfer, because a caller
        is waiting or the queue is half full.
        """
        return bool(self._waiters) or self._waiting_bytes > WAITING_BYTES_MAX // 2

    def put(self, texts: Texts) -> None:
        """Queue descriptions and text references, so that they are logged with or before all later transfers.

        Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full.
        """
        new_texts = {
            reference: value
            for reference, value in texts.items()
            if reference not in self._recently_logged and reference not in self._waiting
        }
        size = sum(map(len, new_texts.values())) + _TEXT_HEADER_BYTES * len(new_texts)
        if self._waiting_bytes + size > WAITING_BYTES_MAX:
            raise CallFailed(
                overloaded(
                    f"the write queue is full: {self._waiting_bytes} bytes of descriptions and metadata are waiting "
                    "to be logged; retry later"
                )
            )
        self._waiting |= new_texts
        self._waiting_bytes += size

    def any_pending(self, texts: Iterable[bytes]) -> bool:
        """Return whether the description or text reference under any of these keys is still queued or in flight."""
        return any(reference in self._waiting or reference in self._in_flight for reference in texts)

    def has_applied(self, texts: Texts) -> bool:
        """Return whether this leader has recently logged and applied all of `texts`."""
        return texts.keys() <= self._recently_logged.keys() and self._in_flight.isdisjoint(texts)

    def add_waiter(self) -> "asyncio.Future[None]":
        """Return a future that resolves after all queued descriptions and text references are applied, or fails with
        `CallFailed`.
        """
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        return waiter

    @property
    def are_few(self) -> bool:
        """Whether the queued texts fit in a record of transfers or steps."""
        return self._waiting_bytes <= TEXTS_BYTES_MAX

    def attach_to(self, proposal: Proposal) -> Proposal:
        """Empty the queue, and return the proposal of a record that holds its texts as well."""
        texts, waiters = self._take()
        record = attach_texts(proposal.record, encode_texts(texts))
        return join_proposals(record, self._track(record, texts, waiters), proposal)

    def take_records(self) -> Iterator[Proposal]:
        """Empty the queue, and yield log records that hold its descriptions and text references."""
        texts, waiters = self._take()
        start_index, size = 0, 0
        for end, (_, value) in enumerate(texts, 1):
            size += len(value) + _TEXT_HEADER_BYTES
            if size >= RECORD_BYTES_TARGET and end < len(texts):
                yield self._build_proposal(texts[start_index:end], [])
                start_index, size = end, 0
        yield self._build_proposal(texts[start_index:], waiters)

    def fail_queued(self, fault: Fault) -> None:
        """Drop the queued descriptions and text references, and fail the callers that wait for them with `fault`.

        Also forget which texts were logged recently, because records in flight may be lost.
        """
        waiters, self._waiters = self._waiters, []
        self._waiting, self._waiting_bytes = Texts(), 0
        self._recently_logged.clear()
        _fail(waiters, fault)

    def _take(self) -> tuple[list[tuple[bytes, bytes]], TextWaiters]:
        texts, waiters = list(self._waiting.items()), self._waiters
        self._waiting, self._waiting_bytes, self._waiters = Texts(), 0, []
        return texts, waiters

    def _build_proposal(self, texts: list[tuple[bytes, bytes]], waiters: TextWaiters) -> Proposal:
        payload = encode_texts(texts)
        record = encode_log_record(RecordKind.TEXTS, b"", timestamp_ns=self._clock_ns(), callers=[], extra=payload)
        return self._track(record, texts, waiters)

    def _track(self, record: bytes, texts: list[tuple[bytes, bytes]], waiters: TextWaiters) -> Proposal:
        references = [reference for reference, _ in texts]
        self._in_flight.update(references)
        self._recently_logged.update(dict.fromkeys(references))
        while len(self._recently_logged) > RECENT_TEXTS_MAX:
            self._recently_logged.popitem(last=False)
        return Proposal(
            record, partial(self._on_applied, references, waiters), partial(self._on_lost, references, waiters)
        )

    def _on_applied(self, references: list[bytes], waiters: TextWaiters, *_: object) -> None:
        self._in_flight.difference_update(references)
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _on_lost(self, references: list[bytes], waiters: TextWaiters, fault: Fault) -> None:
        self._in_flight.difference_update(references)
        self._recently_logged.clear()
        _fail(waiters, fault)


def _fail(waiters: TextWaiters, fault: Fault) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_exception(CallFailed(fault))
