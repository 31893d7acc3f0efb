"""Queues the texts that rows refer to, and logs them in shared records before those rows.

A log that loses a record also loses all later records, so no row is ever committed without its texts. Recently logged
texts are skipped. An older text may be logged again, which is harmless. Use this module only on the event loop.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from engine.core.log_record import RecordKind, encode_log_record
from engine.core.texts import encode_texts
from engine.rpc.faults import CallFailed, Fault, overloaded
from engine.rpc.texts import Texts
from engine.service.writing.submission import Ticket

RECORD_BYTES_TARGET: Final = 256 << 10
WAITING_BYTES_MAX: Final = 64 << 20
KNOWN_MAX: Final = 1 << 16
_HEAD_BYTES: Final = 18

Askers = list["asyncio.Future[None]"]


class TextQueue:
    """The texts that are waiting to be logged, and the callers that are waiting for them."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        """Start with an empty queue. `clock_ns` timestamps the records."""
        self._clock_ns = clock_ns
        self._waiting = Texts()
        self._waiting_bytes = 0
        self._known = OrderedDict[bytes, None]()
        """References of the texts that this leader has logged recently, oldest first."""
        self._under_way = set[bytes]()
        """References of the texts that are proposed but not yet applied."""
        self._askers: Askers = []
        """Futures that resolve after all queued and in-flight texts are applied."""

    @property
    def waits(self) -> bool:
        """Whether any text is queued or any caller is waiting for texts."""
        return bool(self._waiting or self._askers)

    @property
    def goes_alone(self) -> bool:
        """Whether to log texts without waiting for rows, because a caller is waiting or the queue is half full."""
        return bool(self._askers) or self._waiting_bytes > WAITING_BYTES_MAX // 2

    def put(self, texts: Texts) -> None:
        """Queue texts ahead of all rows admitted later.

        Raises `CallFailed` (RESOURCE_EXHAUSTED) if the queue is full.
        """
        new = {
            reference: value
            for reference, value in texts.items()
            if reference not in self._known and reference not in self._waiting
        }
        size = sum(map(len, new.values())) + _HEAD_BYTES * len(new)
        if self._waiting_bytes + size > WAITING_BYTES_MAX:
            raise CallFailed(overloaded(f"{self._waiting_bytes} bytes of texts wait to be logged, the most allowed"))
        self._waiting |= new
        self._waiting_bytes += size

    def are_on_their_way(self, texts: Iterable[bytes]) -> bool:
        """Return whether any of these text references is still queued or in flight."""
        return any(reference in self._waiting or reference in self._under_way for reference in texts)

    def ask(self) -> "asyncio.Future[None]":
        """Return a future that resolves after all queued texts are applied, or fails with `CallFailed`."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._askers.append(waiter)
        return waiter

    def records(self) -> Iterator[Ticket]:
        """Empty the queue and yield its texts as log records."""
        texts, waiters = list(self._waiting.items()), self._askers
        self._waiting, self._waiting_bytes, self._askers = Texts(), 0, []
        first, size = 0, 0
        for end, (_, value) in enumerate(texts, 1):
            size += len(value) + _HEAD_BYTES
            if size >= RECORD_BYTES_TARGET and end < len(texts):
                yield self._ticket(texts[first:end], [])
                first, size = end, 0
        yield self._ticket(texts[first:], waiters)

    def give_up_waiting(self, fault: Fault) -> None:
        """Fail all waiters with `fault` and clear the queue.

        Also forget logged texts, because records in flight may be lost.
        """
        waiters, self._askers = self._askers, []
        self._waiting, self._waiting_bytes = Texts(), 0
        self._known.clear()
        _fail(waiters, fault)

    def _ticket(self, texts: list[tuple[bytes, bytes]], askers: Askers) -> Ticket:
        references = [reference for reference, _ in texts]
        self._under_way.update(references)
        self._known.update(dict.fromkeys(references))
        while len(self._known) > KNOWN_MAX:
            self._known.popitem(last=False)
        extra = encode_texts(texts)
        record = encode_log_record(RecordKind.TEXTS, b"", timestamp_ns=self._clock_ns(), callers=[], extra=extra)
        return Ticket(record, partial(self._answered, references, askers), partial(self._lost, references, askers))

    def _answered(self, names: list[bytes], askers: Askers, *_: object) -> None:
        self._under_way.difference_update(names)
        for waiter in askers:
            if not waiter.done():
                waiter.set_result(None)

    def _lost(self, names: list[bytes], askers: Askers, fault: Fault) -> None:
        self._under_way.difference_update(names)
        self._known.clear()
        _fail(askers, fault)


def _fail(askers: Askers, fault: Fault) -> None:
    for waiter in askers:
        if not waiter.done():
            waiter.set_exception(CallFailed(fault))
