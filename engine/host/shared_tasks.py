"""Tasks that several callers await."""

import asyncio
from collections.abc import Coroutine


def start_shared_task[T](work: Coroutine[None, None, T]) -> asyncio.Task[T]:
    """Start a task that several callers may await. Its failure is not reported if none of them is still waiting."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda done_task: done_task.cancelled() or done_task.exception())
    return task


async def join_shared_task[T](task: asyncio.Future[T]) -> T:
    """Return a task's result or raise its exception. The task continues if the caller is cancelled.

    `asyncio.shield` would log an expected fault as an error after one of the callers has left.
    """
    if not task.done():
        await asyncio.wait((task,))
    return task.result()
