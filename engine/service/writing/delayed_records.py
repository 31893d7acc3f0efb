"""Delays a follower's log records so that they are applied together, because no caller waits for their results."""

import asyncio
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

DELAY_S_MAX: Final = 0.1
"""Longest time for which a follower delays applying a small record."""
SUBSCRIBER_DELAY_S_MAX: Final = 0.005
"""Longest time for which a follower delays applying a record while a subscriber is waiting."""
SUBSCRIBER_BYTES_MAX: Final = 64 << 10
"""Total size of delayed log records above which a follower applies them immediately if a subscriber is waiting."""
DELAYED_BYTES_MAX: Final = 512 << 10
"""Total size of a follower's delayed log records above which they count as bulk, and wait only `BULK_DELAY_S_MAX`.

Records that are applied together cost less, because the code and its data stay in the processor's caches.
"""
BULK_DELAY_S_MAX: Final = 0.012
"""How long a follower delays applying large log records.

The delay lets a leader on the same machine apply them first, because its caller is waiting.
"""
BULK_BYTES_MAX: Final = 2 << 20
"""Total size of delayed log records above which a follower applies them immediately."""


class HasRecord(Protocol):
    """Any object that carries the bytes of a committed log record."""

    @property
    def record(self) -> bytes | memoryview:
        """The encoded log record."""


Record = TypeVar("Record", bound=HasRecord)


class DelayedRecords(Generic[Record]):
    """Briefly holds a follower's committed records so that they are applied together. Use it only on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, release: Callable[[Record], None]) -> None:
        """Start empty. `release` is called with each record, in order, after its delay."""
        self._loop, self._release_one = loop, release
        self.records: list[Record] = []
        self._bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, record: Record, *, has_subscribers: bool = False) -> None:
        """Hold a committed log record for a short delay, or release all held records now if they have grown too large.

        `has_subscribers` shortens the delay.
        """
        self.records.append(record)
        previous_bytes, self._bytes = self._bytes, self._bytes + len(record.record)
        if self._bytes > (SUBSCRIBER_BYTES_MAX if has_subscribers else BULK_BYTES_MAX):
            self.release()
        elif previous_bytes <= DELAYED_BYTES_MAX < self._bytes:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(BULK_DELAY_S_MAX, self.release)
        elif self._timer is None:
            self._timer = self._loop.call_later(
                SUBSCRIBER_DELAY_S_MAX if has_subscribers else DELAY_S_MAX, self.release
            )

    def release(self) -> None:
        """Pass all delayed log records on to be applied now."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        records, self.records, self._bytes = self.records, [], 0
        for record in records:
            self._release_one(record)
