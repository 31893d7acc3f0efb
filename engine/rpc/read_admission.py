"""Limits concurrent reads, so that a burst of thousands of reads does not increase the latency of payments.

Each RPC method has its own queue, so a balance lookup never waits behind statements. A slow read, such as a read from
an unresponsive group, gives up its permit after a short time, because a read that only waits uses no CPU.
"""

import asyncio
from collections import deque
from typing import Final

from engine.rpc.faults import RESOURCE_EXHAUSTED, CallFailed, Fault, Reason

LOOKS_MAX: Final = 64
"""Maximum number of concurrent lookups by id per RPC method."""
SEARCHES_MAX: Final = 16
"""Maximum number of concurrent reads per RPC method that scans many rows."""
HELD_S_MAX: Final = 0.5
"""A read holds its permit for at most this long. The next read then starts concurrently with it."""
WAIT_S_MAX: Final = 1.5
"""Maximum time that a read waits in the queue.

Clients retry after 3 s without a response, so the read is rejected earlier, with a reason.
"""
COME_AGAIN_MS: Final = 500
TURNS: Final = 6
"""Number of different retry delays that rejected callers are given, so that they do not all retry at once."""
_SEARCHES: Final = ("GetBalanceAt", "GetTransferHistory", "ListAccounts", "ListEntries", "ListTransfers")
_SERVED_MAX: Final = {
    **dict.fromkeys(("GetAccounts", "GetTransfers"), LOOKS_MAX),
    **dict.fromkeys(_SEARCHES, SEARCHES_MAX),
}


class Line:
    """Limits concurrent reads for one RPC method, so that reads cannot delay payments.

    Use it only on the event loop.
    """

    def __init__(self, served_max: int) -> None:
        self._free = served_max
        self._waiting: deque[asyncio.Future[None]] = deque()
        self.refused = 0

    async def enter(self) -> "Place":
        """Wait for a permit to run a read. Raises `CallFailed` (RESOURCE_EXHAUSTED) after `WAIT_S_MAX`."""
        if self._free and not self._waiting:
            self._free -= 1
            return Place(self)
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                await waiter
        except BaseException as error:
            # The permit arrived just as the wait timed out or was cancelled, so pass it on.
            if waiter.done() and not waiter.cancelled():
                self.let_next()
            if isinstance(error, TimeoutError):
                raise self._turned_away() from None
            raise
        return Place(self)

    def let_next(self) -> None:
        """Hand a released permit to the next waiting read, or mark it as free."""
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1

    def _turned_away(self) -> CallFailed:
        wait_ms = COME_AGAIN_MS * (1 + self.refused % TURNS)
        self.refused += 1
        waiting = sum(not waiter.done() for waiter in self._waiting)
        message = f"too many reads at once, and {waiting} are still waiting: retry in {wait_ms} ms"
        return CallFailed(Fault(RESOURCE_EXHAUSTED, Reason.OVERLOADED, message, retry_after_ms=wait_ms))


class Place:
    """The permit of a running read. It is released automatically after `PERMIT_S_MAX`."""

    def __init__(self, line: Line) -> None:
        self._line: Line | None = line
        self._timer = asyncio.get_running_loop().call_later(HELD_S_MAX, self.leave)

    def leave(self) -> None:
        """Release the permit to the next read. Calling this again has no effect."""
        queue, self._line = self._line, None
        if queue is not None:
            self._timer.cancel()
            queue.let_next()


def line_of(method: str) -> Line | None:
    """Return a new queue for a read method that is limited, or None for any other method."""
    return Line(_SERVED_MAX[method]) if method in _SERVED_MAX else None
