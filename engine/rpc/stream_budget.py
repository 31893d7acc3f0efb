"""Bounds the memory of all event streams of one process together.

A consumer that stops reading keeps a response in the server, and gRPC cannot take that response back. The budget
therefore limits each response before it is built, to a share of the bytes that unsent responses leave free. Half of
those bytes are divided among all streams, and the other half among the busy streams, so that idle streams do not slow
a bulk reader. No stream waits for the budget or fails because of it, since the smallest share is `SHARE_BYTES_MIN`.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

STREAM_BYTES_MAX: Final = 64 << 20
"""The size of the unsent responses of all streams, beyond which each further response has the smallest share."""
SHARE_BYTES_MIN: Final = 32 << 10
SHARE_BYTES_MAX: Final = 13 << 20
"""A share that fits the most events of a response, each with the largest texts."""
BUSY_RESPONSE_BYTES: Final = 2 << 10
BUSY_S: Final = 10.0
"""How long a stream counts as busy after a response of at least `BUSY_RESPONSE_BYTES`."""


class StreamBudget:
    """Counts the event streams of a process and their unsent bytes. Use it only on the event loop."""

    def __init__(self) -> None:
        self.unsent_bytes = 0
        self.shares = set["StreamShare"]()
        self.busy_shares = set["StreamShare"]()


class StreamShare:
    """The part of a budget that one group's stream to one consumer may use. Call `close` after the stream ends."""

    def __init__(self, budget: StreamBudget) -> None:
        self._budget, self._busy_until_s = budget, 0.0
        budget.shares.add(self)

    @property
    def bytes_max(self) -> int:
        """The size that the stream's next response may have."""
        budget = self._budget
        stream_count = len(budget.busy_shares if self in budget.busy_shares else budget.shares)
        share_bytes = (STREAM_BYTES_MAX - budget.unsent_bytes) // (2 * max(1, stream_count))
        return min(max(share_bytes, SHARE_BYTES_MIN), SHARE_BYTES_MAX)

    @contextmanager
    def hold(self, response_bytes: int) -> Iterator[None]:
        """Count a response as unsent for the duration of the block."""
        budget, now_s = self._budget, asyncio.get_running_loop().time()
        if response_bytes >= BUSY_RESPONSE_BYTES:
            self._busy_until_s = now_s + BUSY_S
            budget.busy_shares.add(self)
        elif now_s >= self._busy_until_s:
            budget.busy_shares.discard(self)
        budget.unsent_bytes += response_bytes
        try:
            yield
        finally:
            budget.unsent_bytes -= response_bytes

    def close(self) -> None:
        """Leave the budget to the other streams."""
        self._budget.shares.discard(self)
        self._budget.busy_shares.discard(self)
