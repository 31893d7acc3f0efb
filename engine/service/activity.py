"""Lets a replica's periodic tasks sleep while nothing happens, because each wake-up of an idle process is costly."""

import asyncio
from collections.abc import Callable
from typing import Final

IDLE_SLEEP_S_MAX: Final = 1.0
"""The interval of a periodic task in an idle replica."""


class Activity:
    """Counts a replica's committed records and role changes. Use it only on the event loop."""

    def __init__(self) -> None:
        self.count = 0
        self._next_event: asyncio.Future[None] | None = None

    def record(self) -> None:
        """Count a record or a role change, and wake the tasks that wait for one."""
        self.count += 1
        if self._next_event is not None:
            self._next_event.set_result(None)
            self._next_event = None

    async def wait(self, timeout_s: float) -> bool:
        """Wait for the next record or role change, and return whether it came in time."""
        event = self._next_event = self._next_event or asyncio.get_running_loop().create_future()
        await asyncio.wait((event,), timeout=timeout_s)
        return event.done()


class IdleSleep:
    """The pause between the rounds of one periodic task."""

    def __init__(self, activity: Activity, is_idle: Callable[[], bool]) -> None:
        """`is_idle` returns whether the task has nothing to do until the next record or role change."""
        self._activity, self._is_idle, self._seen_count = activity, is_idle, -1

    async def __call__(self, interval_s: float) -> None:
        """Sleep for `interval_s`. After an idle round, sleep for `IDLE_SLEEP_S_MAX` unless something happens."""
        seen_count, self._seen_count = self._seen_count, self._activity.count
        if seen_count != self._seen_count or not self._is_idle() or await self._activity.wait(IDLE_SLEEP_S_MAX):
            await asyncio.sleep(interval_s)
