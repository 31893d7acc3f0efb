"""Tasks that several callers await, with the same behavior on every supported version of Python."""

import asyncio
from collections.abc import Coroutine
from typing import TypeVar

T = TypeVar("T")


def start_shared_task(work: Coroutine[None, None, T]) -> "asyncio.Task[T]":
    """Start a task that several callers may await. Its failure is not reported if none of them is still waiting."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda done_task: done_task.cancelled() or done_task.exception())
    return task


async def join_shared_task(task: "asyncio.Future[T]") -> T:
    """Return a task's result or raise its exception. The task continues if the caller is cancelled.

    In Python 3.14, `asyncio.shield` would log an expected fault as an error after one of the callers has left.
    """
    if not task.done():
        await asyncio.wait((task,))
    return task.result()
