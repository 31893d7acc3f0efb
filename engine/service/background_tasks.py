"""What a replica does beside answering, as long as it runs: nobody waits for its end, so the log says if it fails."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from typing import Final

LOG: Final = logging.getLogger(__name__)

TURN_S_MAX: Final = 1.0
"""So long the other groups wait for one that is slow or away."""


def begun(work: Coroutine[None, None, None], what: str) -> "asyncio.Task[None]":
    """Begin a task. what: it does, for people."""
    task = asyncio.create_task(work, name=what)
    task.add_done_callback(_tell)
    return task


def shared(work: Coroutine[None, None, None]) -> "asyncio.Task[None]":
    """Begin a task that several wait for. Once none does any more, nobody needs to hear that it failed."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


async def ended(task: "asyncio.Task[None] | None") -> None:
    """End a task, and return once it has; whatever became of it keeps nobody from ending the rest."""
    if task is not None:
        task.cancel()
        await asyncio.wait((task,))


class Turns:
    """What is done again and again with each of several groups, one thing at a time with each. What takes long goes on,
    and keeps no other group from its next turn."""

    def __init__(self) -> None:
        self._tasks = dict[int, asyncio.Task[bool]]()

    async def take(self, groups: Iterable[int], work: Callable[[int], Coroutine[None, None, bool]]) -> bool:
        """Do something with those that are free; return whether any that has ended says that there is more."""
        has_more = self._collect()
        new = {group: asyncio.create_task(work(group)) for group in groups if group not in self._tasks}
        self._tasks |= new
        if new:
            await asyncio.wait(new.values(), timeout=TURN_S_MAX)
        return self._collect() or has_more

    async def stop(self) -> None:
        """End what goes on."""
        tasks, self._tasks = list(self._tasks.values()), {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _collect(self) -> bool:
        done = [group for group, task in self._tasks.items() if task.done()]
        return sum(self._tasks.pop(group).result() for group in done) > 0


def _tell(task: "asyncio.Task[None]") -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        words = "%s has ended, for good until this replica is started again: report this"
        LOG.error(words, task.get_name(), exc_info=error)
