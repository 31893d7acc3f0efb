"""Limits concurrent reads, so that a burst of thousands of reads does not increase the latency of payments.

Each RPC method has its own queue, so a balance lookup never waits behind statements. A slow read, such as a read from
an unresponsive group, gives up its permit after a short time, because a read that only waits uses no CPU.
"""

import asyncio
from collections import deque
from typing import Final

from engine.rpc.faults import RESOURCE_EXHAUSTED, CallFailed, Fault, Reason

LOOKUPS_MAX: Final = 64
"""Maximum number of concurrent lookups by id per RPC method."""
SEARCHES_MAX: Final = 16
"""Maximum number of concurrent reads for each RPC method that scans many records, such as ListEntries."""
PERMIT_S_MAX: Final = 0.5
"""Longest time for which a read counts against the concurrency limit.

After this time, the next waiting read starts even if the first is still running.
"""
WAIT_S_MAX: Final = 1.5
"""Maximum time that a read waits in the queue.

Clients retry after 3 s without a response, so the read is rejected earlier, with a reason.
"""
RETRY_DELAY_MS: Final = 500
RETRY_DELAY_STEPS: Final = 6
"""Number of different retry delays given to callers whose reads are rejected, so that they do not retry together."""
_SEARCHES: Final = (
    *("GetBalanceAt", "GetChain", "GetTotals", "GetTransferBalances", "GetTransferHistory"),
    *("ListAccounts", "ListEntries", "ListTransfers"),
)
_CONCURRENT_READS_MAX: Final = {
    **dict.fromkeys(("GetAccounts", "GetTransfers"), LOOKUPS_MAX),
    **dict.fromkeys(_SEARCHES, SEARCHES_MAX),
}


class ReadQueue:
    """Limits concurrent reads for one RPC method, so that reads cannot delay payments.

    Use it only on the event loop.
    """

    def __init__(self, concurrent_reads_max: int) -> None:
        self._free_permits = concurrent_reads_max
        self._waiting: deque[asyncio.Future[None]] = deque()
        self.refused = 0

    async def acquire(self) -> "ReadPermit":
        """Wait for a permit to run a read. Raises `CallFailed` (RESOURCE_EXHAUSTED) after `WAIT_S_MAX`."""
        if self._free_permits and not self._waiting:
            self._free_permits -= 1
            return ReadPermit(self)
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                await waiter
        except BaseException as error:
            # The permit arrived just as the wait timed out or was cancelled, so pass it on.
            if waiter.done() and not waiter.cancelled():
                self.admit_next()
            if isinstance(error, TimeoutError):
                raise self._reject() from None
            raise
        return ReadPermit(self)

    def admit_next(self) -> None:
        """Hand a released permit to the next waiting read, or mark it as free."""
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free_permits += 1

    def _reject(self) -> CallFailed:
        wait_ms = RETRY_DELAY_MS * (1 + self.refused % RETRY_DELAY_STEPS)
        self.refused += 1
        waiting_count = sum(not waiter.done() for waiter in self._waiting)
        message = f"too many reads at once, and {waiting_count} are still waiting: retry in {wait_ms} ms"
        return CallFailed(Fault(RESOURCE_EXHAUSTED, Reason.OVERLOADED, message, retry_after_ms=wait_ms))


class ReadPermit:
    """A running read's share of the concurrency limit. It is released automatically after `PERMIT_S_MAX`."""

    def __init__(self, queue: ReadQueue) -> None:
        self._queue: ReadQueue | None = queue
        self._timer = asyncio.get_running_loop().call_later(PERMIT_S_MAX, self.release)

    def release(self) -> None:
        """Release the permit to the next read. Calling this again has no effect."""
        queue, self._queue = self._queue, None
        if queue is not None:
            self._timer.cancel()
            queue.admit_next()


def create_read_queue(method: str) -> ReadQueue | None:
    """Return a new concurrency limiter for an RPC method that reads data, or None if the method is not limited."""
    return ReadQueue(_CONCURRENT_READS_MAX[method]) if method in _CONCURRENT_READS_MAX else None
