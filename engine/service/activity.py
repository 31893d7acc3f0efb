"""Lets a replica's periodic tasks sleep while nothing happens, because each wake-up of an idle process is costly."""

import asyncio
from collections.abc import Callable
from typing import Final

IDLE_SLEEP_S_MAX: Final = 1.0
"""The interval of a periodic task in an idle replica."""
EARLY_TIMER_SHARE: Final = 0.01
"""The fraction of an interval by which a timer may fire early without causing a second round."""


def compute_aligned_delay_s(interval_s: float) -> float:
    """Return the time until the event loop's clock next reaches a multiple of `interval_s`, which must be positive."""
    margin_s = EARLY_TIMER_SHARE * interval_s
    return interval_s + margin_s - (asyncio.get_running_loop().time() + margin_s) % interval_s


async def sleep_aligned(interval_s: float) -> None:
    """Sleep for up to `interval_s`, so that periodic tasks whose intervals divide each other share one wake-up."""
    await asyncio.sleep(compute_aligned_delay_s(interval_s))


class Activity:
    """Counts a replica's committed records and role changes. Use it only on the event loop."""

    def __init__(self) -> None:
        self.count = 0
        self._waiters: list[asyncio.Future[bool]] = []
        self._timer: asyncio.TimerHandle | None = None

    def record(self) -> None:
        """Count a record or a role change, and wake the tasks that wait for one."""
        self.count += 1
        if self._timer is not None:
            self._timer.cancel()
            self._wake(True)

    def wait(self) -> asyncio.Future[bool]:
        """Wait up to `IDLE_SLEEP_S_MAX` for the next record or role change, and return whether it came."""
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._timer = loop.call_later(compute_aligned_delay_s(IDLE_SLEEP_S_MAX), self._wake, False)
        self._waiters.append(waiter := loop.create_future())
        return waiter

    def _wake(self, is_active: bool) -> None:
        waiters, self._waiters, self._timer = self._waiters, [], None
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(is_active)


class IdleSleep:
    """The pause between the rounds of one periodic task."""

    def __init__(self, activity: Activity, is_idle: Callable[[], bool]) -> None:
        """`is_idle` returns whether the task has nothing to do until the next record or role change."""
        self._activity, self._is_idle, self._seen_count = activity, is_idle, -1

    async def __call__(self, interval_s: float) -> None:
        """Sleep for `interval_s`. After an idle round, sleep for up to `IDLE_SLEEP_S_MAX` if nothing happens."""
        seen_count, self._seen_count = self._seen_count, self._activity.count
        if seen_count != self._seen_count or not self._is_idle() or await self._activity.wait():
            await asyncio.sleep(interval_s)
