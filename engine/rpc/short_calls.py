"""The interface through which a transport serves a call with callbacks instead of a task.

A task, its futures and its timers cost more than the work of posting one transfer. A transport therefore first offers
each request to a `ShortHandler`, and starts a task for the ordinary handler only if that one declines.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Final, Protocol, TypeAlias

from engine.pacing.waits import DEADLINE_MARGIN_S_MAX
from engine.rpc.faults import INTERNAL_ERROR, MONEY_MAY_HAVE_MOVED, CallFailed, Fault, Logged, deadline_passed
from engine.rpc.grpc.server import Context

LOG: Final = logging.getLogger(__name__)

TIMEOUT_GRACE_S: Final = 0.1
"""A batch that is still unanswered this long after its timeout is cancelled, as gRPC cancels an expired call."""
TIMED_OUT: Final = deadline_passed(f"the batch timed out; {MONEY_MAY_HAVE_MOVED}", logged=Logged.UNKNOWN)

Reply: TypeAlias = Callable[[bytes | Fault], None]
"""A callback that sends a call's serialized response, or its fault."""


class ShortCall(Protocol):
    """A call that a `ShortHandler` has accepted."""

    def start(self, deadline_s: float, reply: Reply) -> None:
        """Serve the call, and call `reply` exactly once, possibly before returning.

        `deadline_s` is the event loop time by which to reply.
        """

    def cancel(self) -> None:
        """Stop serving a started call, because its caller no longer waits. `reply` receives a fault."""


ShortHandler: TypeAlias = Callable[[bytes, Context], ShortCall | None]
"""A function that accepts a serialized request, or declines it by returning None. It has no side effects."""


class CallContinuation:
    """Finishes a short call in a task, after the call has met something that only the general code handles."""

    def __init__(self, rest: Coroutine[object, object, bytes], deadline_s: float, reply: Reply) -> None:
        """Run `rest`, and pass its response or its fault to `reply`.

        The task is cancelled shortly after `deadline_s`, because the caller has stopped waiting by then.
        """
        loop = asyncio.get_running_loop()
        self._task, self._reply = loop.create_task(rest), reply
        self._timer = loop.call_at(deadline_s + DEADLINE_MARGIN_S_MAX + TIMEOUT_GRACE_S, self._task.cancel)
        self._task.add_done_callback(self._respond)

    def cancel(self) -> None:
        """Cancel the task. `reply` receives a fault."""
        self._task.cancel()

    def _respond(self, task: asyncio.Task[bytes]) -> None:
        self._timer.cancel()
        reply = self._reply
        del self._reply  # It refers to the call, which refers to this object.
        reply(_read_response(task))


def _read_response(task: asyncio.Task[bytes]) -> bytes | Fault:
    if task.cancelled():
        return TIMED_OUT
    return task.result() if (error := task.exception()) is None else convert_to_fault(error)


def convert_to_fault(error: BaseException) -> Fault:
    """Return the fault with which to respond to a call that has raised an exception, and log any unexpected one."""
    if isinstance(error, CallFailed):
        return error.fault
    if isinstance(error, TimeoutError):
        return TIMED_OUT
    message = "a call failed with an unexpected error, so its caller must retry with the same ids: report this as a bug"
    LOG.error(message, exc_info=error)
    return INTERNAL_ERROR
