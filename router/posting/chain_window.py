"""Limits how many transactions of one batch take the general path at once.

If thousands of chains ran at once, all of them would prepare and none would finish before the request's deadline.
Recovery workers and the caller's retry would then repeat the work. With a limit, each request gives outcomes to as many
chains as its deadline allows, and the others reserve no money.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from engine.rpc.faults import CallFailed, outcome_unknown

RUNNING_CHAINS_MAX: Final = 256
"""The maximum number of one batch's running transactions that have the same groups."""
_NO_TIME_LEFT: Final = outcome_unknown(
    "the batch has more cross-group chains than can finish within the deadline; retry with the same ids"
)._replace(retry_after_ms=0)


class ChainWindow:
    """Admits a batch's transactions among one set of groups, so that an unavailable group delays no other set."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(RUNNING_CHAINS_MAX)
        self._latest_duration_s = 0.0

    @asynccontextmanager
    async def admit(self, deadline_s: float) -> AsyncIterator[None]:
        """Wait for a free slot. Raises `CallFailed` if too little time is then left until `deadline_s` (loop time)."""
        loop, must_wait = asyncio.get_running_loop(), self._slots.locked()
        async with self._slots:  # Every holder ends by the same deadline.
            started_s = loop.time()
            if must_wait and started_s + 2 * self._latest_duration_s >= deadline_s:
                raise CallFailed(_NO_TIME_LEFT)
            try:
                yield
            finally:
                self._latest_duration_s = loop.time() - started_s
