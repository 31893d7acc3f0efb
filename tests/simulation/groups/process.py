"""Simulated processes, which own the tasks they start and cancel those tasks when they are killed."""

import asyncio
import contextvars
from collections.abc import Coroutine
from typing import Any

CURRENT: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)


class Died(BaseException):
    """Kills the current simulated process at this point. It is a BaseException, so that no handler catches it."""


class Process:
    """One run of a node or router. The tasks and callbacks that it starts inherit `context`."""

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop) -> None:
        """Create a running process with its own context."""
        self.name, self.loop, self.alive = name, loop, True
        self.context = contextvars.copy_context()
        self.context.run(CURRENT.set, self)
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.rows: Any = None
        """For a node, the journal rows of the most recently applied record."""

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task of this process in a copy of its context, because real tasks share no context variables."""
        return self.loop.create_task(work, context=self.context.copy())

    def end(self) -> None:
        """Mark the process as dead and cancel all of its tasks."""
        self.alive = False
        for task in list(self.tasks):
            task.cancel()


def own_tasks(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
    """Create a task and register it with its simulated process. Install this as the loop's task factory."""
    task = asyncio.Task(work, loop=loop, **options)
    context = options.get("context")
    process = CURRENT.get() if context is None else context.get(CURRENT)
    if process is not None:
        process.tasks[task] = None
        task.add_done_callback(lambda done: process.tasks.pop(done, None))
        if not process.alive:
            task.cancel()
    return task
