"""Runs a coroutine in callbacks, and gives it a task only if it waits for something other than a `Wakeup`.

A task and its futures cost a short read more than its work, and each wait for a future takes another iteration of the
event loop. Code that may run eagerly must call `enter_task` before `asyncio.timeout`, which needs a task.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any


class _ThreadState(threading.local):
    is_eager = False


_state = _ThreadState()
_tasks = set["asyncio.Task[None]"]()
"""The tasks that continue eager coroutines. The event loop holds only weak references to them."""


def is_eager() -> bool:
    """Return whether the calling coroutine runs without a task."""
    return _state.is_eager


async def enter_task() -> None:
    """Continue in a task, unless the calling coroutine already has one."""
    if _state.is_eager:
        await asyncio.sleep(0)


class Wakeup[T]:
    """A value that one coroutine awaits. An eager coroutine resumes inside the call of `set`."""

    __slots__ = ("_value", "resume")

    def __init__(self) -> None:
        self._value: tuple[T] | None = None
        self.resume: Callable[[], object] | None = None

    def set(self, value: T) -> None:
        """Deliver the value."""
        self._value, resume, self.resume = (value,), self.resume, None
        if resume is not None:
            resume()

    def __await__(self) -> Generator[Any, None, T]:
        """Wait for the value and return it."""
        while self._value is None:
            if _state.is_eager:
                yield self
            else:
                yield from self._create_future()
        return self._value[0]

    def _create_future(self) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.resume = lambda: None if future.done() else future.set_result(None)
        return future


class EagerTask(Coroutine[Any, Any, None]):
    """Drives one coroutine. After the coroutine has left the callbacks, a task drives it through this object."""

    __slots__ = ("_awaited", "_context", "_work")

    def __init__(self, work: Coroutine[Any, Any, None], context: Context) -> None:
        """Wrap `work`, which runs in `context` after the first call of `advance`."""
        self._work, self._context = work, context
        self._awaited: tuple[object] | None = None

    def advance(self) -> None:
        """Run the coroutine until it ends or waits. An exception goes to the event loop's exception handler."""
        was_eager, _state.is_eager = _state.is_eager, True
        try:
            awaited = self._context.run(self._work.send, None)
        except StopIteration:
            return
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler({"message": "a callback failed", "exception": error})
            return
        finally:
            _state.is_eager = was_eager
        if type(awaited) is Wakeup:
            awaited.resume = self.advance
        else:
            self._awaited = (awaited,)
            _tasks.add(task := asyncio.create_task(self, context=self._context))
            task.add_done_callback(_tasks.discard)

    def send(self, value: Any) -> Any:
        """Pass the object that the coroutine already awaits to the task, or else resume the coroutine."""
        awaited, self._awaited = self._awaited, None
        return self._work.send(value) if awaited is None else awaited[0]

    def throw(self, *error: Any) -> Any:
        """Raise an exception inside the coroutine."""
        self._awaited = None
        return self._work.throw(*error)

    def close(self) -> None:
        """Close the coroutine."""
        self._work.close()

    def __await__(self) -> Generator[Any]:
        """Raise TypeError, because only the task may drive the coroutine."""
        raise TypeError("an eager task cannot be awaited: report this as a bug")
