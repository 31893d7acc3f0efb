"""The interface through which a transport serves a call with callbacks instead of a task.

A task, its futures and its timers cost more than the work of posting one transfer. A transport therefore first offers
each request to a `ShortHandler`, and starts a task for the ordinary handler only if that one declines.
"""

from collections.abc import Callable
from typing import Protocol, TypeAlias

from engine.rpc.faults import Fault
from engine.rpc.server import Context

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
