"""Limits the rate at which the workers of a job or an import post their batches."""

import asyncio
import time


class RateLimiter:
    """Schedules the batches of all workers so that together they stay within a rate limit."""

    def __init__(self, transfers_per_s: float) -> None:
        self._transfers_per_s = transfers_per_s
        self._next_s = 0.0

    def reserve_start_s(self, transfers: int, now_s: float) -> float:
        """Reserve rate limit capacity for a batch that is ready at `now_s`, and return the time at which it may be
        sent, on the same clock.
        """
        start_s = max(now_s, self._next_s)
        if self._transfers_per_s > 0:
            self._next_s = start_s + transfers / self._transfers_per_s
        return start_s

    async def wait_for_turn(self, transfers: int) -> None:
        """Sleep until a batch of this size may be sent."""
        now_s = time.monotonic()
        await asyncio.sleep(self.reserve_start_s(transfers, now_s) - now_s)
