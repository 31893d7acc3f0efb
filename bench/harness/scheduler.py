"""Starts the calls of a load from a limited number of callers. Every benchmark sends its load through this module.

At full speed, each caller starts its next call when its previous call ends. At a fixed rate, each call has a due time
that does not depend on the responses, and waits only if all callers are busy.
"""

import asyncio
import math
import selectors
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, NamedTuple

STOP_POLL_S: Final = 0.5


class Start(NamedTuple):
    """The caller and the times of one call. At full speed, all times are the call's start."""

    caller: int
    """The index of the caller, which has no other call in flight."""
    due_s: float
    ready_s: float
    """The due time, or the later time at which a caller became free."""
    awake_s: float
    """The due time, or the later time at which the scheduler's timer fired."""


class Backlog(NamedTuple):
    """The point at which a load at a fixed rate ended, although further calls were due."""

    sent_count: int
    first_due_s: float


class Scheduler:
    """Runs one load. Use it only on the event loop, except for `stop`."""

    def __init__(
        self, callers: int, end_s: float = math.inf, grace_s: float = 0.0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Prepare a load that ends at `end_s`. Calls that were due before then may start for another `grace_s`."""
        self._callers, self._end_s, self._grace_s, self._clock = callers, end_s, grace_s, clock

    def stop(self) -> None:
        """End the load now. Calls in flight still finish. A signal handler may call this method."""
        self._end_s = min(self._end_s, self._clock())

    async def run[Call](
        self,
        calls: Iterable[Call],
        send: Callable[[Call, Start], Awaitable[object]],
        due_times_s: Iterable[float] | None = None,
    ) -> Backlog | None:
        """Send the calls in order until they or the time run out, and wait for them. Raises the first error of `send`.

        Without `due_times_s`, the load runs at full speed.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                if due_times_s is not None:
                    return await self._dispatch(zip(due_times_s, calls, strict=False), send, tasks)
                shared_calls = iter(calls)
                for caller in range(self._callers):
                    tasks.create_task(self._call_repeatedly(caller, shared_calls, send))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return None

    async def _call_repeatedly[Call](
        self, caller: int, calls: Iterator[Call], send: Callable[[Call, Start], Awaitable[object]]
    ) -> None:
        for call in calls:
            if (now_s := self._clock()) >= self._end_s:
                return
            await send(call, Start(caller, now_s, now_s, now_s))

    async def _dispatch[Call](
        self,
        calls: Iterable[tuple[float, Call]],
        send: Callable[[Call, Start], Awaitable[object]],
        tasks: asyncio.TaskGroup,
    ) -> Backlog | None:
        free_callers, unblocked_s, awake_s = asyncio.Queue[int](), -math.inf, -math.inf
        for caller in range(self._callers):
            free_callers.put_nowait(caller)

        async def send_and_release(call: Call, start: Start) -> None:
            await send(call, start)
            free_callers.put_nowait(start.caller)

        for sent_count, (due_s, call) in enumerate(calls):
            # The caller is awaited before the timer, or a blocking call would look like a late timer.
            is_blocked, caller = free_callers.empty(), await free_callers.get()
            if is_blocked:
                unblocked_s = self._clock()
            if due_s > self._clock():
                awake_s = await self._sleep_until(due_s)
            if due_s >= self._end_s:
                break
            if self._clock() >= self._end_s + self._grace_s:
                return Backlog(sent_count, due_s)
            tasks.create_task(
                send_and_release(call, Start(caller, due_s, max(due_s, unblocked_s), max(due_s, awake_s)))
            )
        return None

    async def _sleep_until(self, due_s: float) -> float:
        """Sleep until the due time, unless the load ends before it. Return the current time."""
        while due_s < self._end_s:
            await asyncio.sleep(min(wait_s := due_s - self._clock(), STOP_POLL_S))
            if wait_s <= STOP_POLL_S:
                break
        return self._clock()


def create_precise_runner() -> asyncio.Runner:
    """Return a runner whose timers are not rounded to milliseconds, unlike those of epoll and uvloop."""
    return asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector()))
