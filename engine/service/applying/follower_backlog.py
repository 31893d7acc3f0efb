"""Collects a follower's committed records, so that they are applied in bursts."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

RecordFields = tuple[int, int, bytes | memoryview]
"""A committed record's log index, term and bytes."""

INLINE_RECORD_BYTES_MAX: Final = 128 << 10
"""Largest record that any replica applies on the event loop: about 1,000 transfers, or half a millisecond."""
BURST_RECORDS_MAX: Final = 16
BACKLOG_RECORDS_MAX: Final = 64
"""The number of records at which the backlog starts to drain."""
BURST_BYTES: Final = 8 << 10
"""The size at which a burst ends early, because a longer burst would delay the next acknowledgement too much."""
QUEUED_BURST_RECORDS_MAX: Final = 256
QUEUED_BURST_BYTES: Final = 1 << 20
"""The limits of a burst for the apply thread, which reports its progress only after each burst.

A report wakes the event loop, after which the next record finds cold caches again.
"""
DELAY_S_MAX: Final = 0.3
"""Longest time for which a record waits for the backlog to fill. Any read drains the backlog first."""
BULK_BYTES_MIN: Final = 512 << 10
BULK_DELAY_S_MAX: Final = 0.012
"""How long a backlog of `BULK_BYTES_MIN` waits, so that a leader on the same machine can respond first."""
BACKLOG_BYTES_MAX: Final = 2 << 20
"""The size above which the whole backlog goes to the apply thread at once."""


class FollowerBacklog:
    """Collects a follower's committed records so that they are applied together, because no caller waits for them.

    The first record of a *burst* costs as much as six later ones, because its code has left the processor's caches. The
    event loop applies one burst per iteration, so that acknowledgements can leave in between. Bulk and a long catch-up
    go to the apply thread in larger bursts, because handing over a small record costs about as much as applying it.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        apply_inline: Callable[[Sequence[RecordFields]], bool],
        enqueue: Callable[[Sequence[RecordFields]], None],
    ) -> None:
        """`apply_inline` applies a burst or returns False. `enqueue` gives a burst to the apply thread."""
        self._loop, self._apply_inline, self._enqueue = loop, apply_inline, enqueue
        self._records = deque[RecordFields]()
        self._bytes = 0
        self._callback: asyncio.Handle | None = None
        self._delay_s = 0.0
        """The delay with which `_callback` was scheduled."""

    def add(self, record: RecordFields, *, is_awaited: bool) -> None:
        """Hold the next record. If a reader waits for it, the backlog drains from the next iteration of the loop on."""
        self._records.append(record)
        self._bytes += len(record[2])
        if self._bytes > BACKLOG_BYTES_MAX:
            self.release()
        elif is_awaited or len(self._records) >= BACKLOG_RECORDS_MAX:
            self._drain_within(0.0)
        else:
            self._drain_within(BULK_DELAY_S_MAX if self._bytes >= BULK_BYTES_MIN else DELAY_S_MAX)

    def release(self) -> None:
        """Apply or queue all records now, in log order."""
        if self._records:
            self._apply_burst(keeps_remainder=False)

    def _drain_within(self, delay_s: float) -> None:
        if self._callback is None or delay_s < self._delay_s:
            self._cancel_callback()
            loop, self._delay_s = self._loop, delay_s
            self._callback = (
                loop.call_later(delay_s, self._apply_burst) if delay_s else loop.call_soon(self._apply_burst)
            )

    def _cancel_callback(self) -> None:
        if self._callback is not None:
            self._callback.cancel()
            self._callback = None

    def _apply_burst(self, *, keeps_remainder: bool = True) -> None:
        """Apply the oldest records on the event loop. If that is not possible, queue all records."""
        self._cancel_callback()
        if self._bytes < BULK_BYTES_MIN and len(self._records[0][2]) <= INLINE_RECORD_BYTES_MAX:
            if not self._apply_inline(
                burst := self._take_burst(BURST_RECORDS_MAX, BURST_BYTES, INLINE_RECORD_BYTES_MAX)
            ):
                self._enqueue(burst)
            elif self._records and keeps_remainder:
                self._drain_within(0.0)
                return
        while self._records:
            self._enqueue(self._take_burst(QUEUED_BURST_RECORDS_MAX, QUEUED_BURST_BYTES, QUEUED_BURST_BYTES))

    def _take_burst(self, records_max: int, bytes_target: int, record_bytes_max: int) -> list[RecordFields]:
        """Remove and return at least one record. A record above `record_bytes_max` is returned alone."""
        records, burst, burst_bytes = self._records, list[RecordFields](), 0
        while records and len(burst) < records_max and burst_bytes < bytes_target:
            if (size := len(records[0][2])) > record_bytes_max and burst:
                break
            burst.append(records.popleft())
            burst_bytes += size
        self._bytes -= burst_bytes
        return burst
