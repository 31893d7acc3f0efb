"""Helpers for a replica's long-running background tasks. Their failures are logged, because no caller awaits them."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from typing import Final

LOG: Final = logging.getLogger(__name__)

ROUND_WAIT_S_MAX: Final = 1.0
"""How long `PerGroupTasks.run_round` waits for a slow or unavailable group before it returns and leaves that task
running.
"""


def start_background_task(work: Coroutine[None, None, None], description: str) -> asyncio.Task[None]:
    """Start a background task that logs its failure. `description` says what the task does."""
    task = asyncio.create_task(work, name=description)
    task.add_done_callback(_log_task_failure)
    return task


async def cancel_and_wait(task: asyncio.Task[None] | None) -> None:
    """Cancel a task and wait for it to exit. Its errors are ignored so that shutdown can continue."""
    if task is not None:
        task.cancel()
        await asyncio.wait((task,))


class EndlessTask:
    """Runs a coroutine from the start of a replica until its stop. Monitors inherit `start` and `stop` from it."""

    def __init__(self, work: Callable[[], Coroutine[None, None, None]], description: str) -> None:
        self._work, self._description = work, description
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the coroutine."""
        self._task = start_background_task(self._work(), self._description)

    async def stop(self) -> None:
        """Cancel the coroutine, and wait for it to exit."""
        await cancel_and_wait(self._task)


class PerGroupTasks:
    """Runs repeated work for several groups, with at most one task per group, so that a slow group does not delay the
    others.
    """

    def __init__(self) -> None:
        self._tasks = dict[int, asyncio.Task[bool]]()

    async def run_round(self, groups: Iterable[int], work: Callable[[int], Coroutine[None, None, bool]]) -> bool:
        """Start `work` for each group that has no running task. Return whether any finished task reported more work."""
        has_more = self._collect()
        new_tasks = {group: asyncio.create_task(work(group)) for group in groups if group not in self._tasks}
        self._tasks |= new_tasks
        if new_tasks:
            await asyncio.wait(new_tasks.values(), timeout=ROUND_WAIT_S_MAX)
        return self._collect() or has_more

    async def stop(self) -> None:
        """Cancel all running tasks and wait for them to exit."""
        tasks, self._tasks = list(self._tasks.values()), {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _collect(self) -> bool:
        finished_groups = [group for group, task in self._tasks.items() if task.done()]
        return sum(self._tasks.pop(group).result() for group in finished_groups) > 0


def _log_task_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        message = 'the background task "%s" failed and will not run until this replica restarts; report this'
        LOG.error(message, task.get_name(), exc_info=error)
