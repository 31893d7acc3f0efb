"""Keeps a leader from reporting a call as "not logged" after any of its work may have been stored.

A caller may resend a payment that was not logged under a new id. However, a call can fail after it has reached the log,
in code that cannot know this. For example, a request logs the RESERVE steps of two payments. One step finds its bucket
underfunded and is submitted again, and the full queue rejects it with OVERLOADED. The other payment will still post.

1. Every handler that writes runs in a `WriteScope`. The tasks that it starts inherit the scope.
2. The queues add each request that they admit to the current scope, so no handler has to track its own writes.
3. A fault that leaves the scope keeps "not logged" only if none of those requests has been stored or can still be.
"""

from contextvars import ContextVar
from typing import Final, Protocol

from engine.rpc.faults import MONEY_MAY_HAVE_MOVED, CallFailed, Logged, after_unknown, outcome_unknown
from engine.service.pipeline.submission import MustWait


class Write(Protocol):
    """Work that a call has started on its way to the log."""

    def may_be_stored(self) -> bool:
        """Return whether any of the work has been stored, or can still be stored."""


class BackgroundWrite:
    """Work that outlives its call, and may log the call's transfers at any later time."""

    def may_be_stored(self) -> bool:
        """Return True, because the call cannot stop the work."""
        return True


class WriteScope:
    """A context manager that corrects the fault of a call whose writes may be stored. Use it on the event loop."""

    __slots__ = ("_token", "writes")

    def __init__(self, *earlier_writes: Write) -> None:
        self.writes: list[Write] | None = list(earlier_writes)
        """None after the call has ended, because a task that it started may serve other calls indefinitely."""

    def __enter__(self) -> None:
        """Make this the current scope."""
        self._token = _CURRENT_SCOPE.set(self)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        """End the scope, and replace an error that wrongly claims that nothing was logged."""
        writes, self.writes = self.writes or [], None
        if _CURRENT_SCOPE.get() is self:  # The garbage collector closes an abandoned coroutine in another context.
            _CURRENT_SCOPE.reset(self._token)
        if isinstance(error, CallFailed | MustWait) and any(write.may_be_stored() for write in writes):
            fault = after_unknown(error.fault) if isinstance(error, CallFailed) else _PARTLY_LOGGED
            raise CallFailed(fault._replace(logged=Logged.UNKNOWN)) from error


def add_to_scope(write: Write) -> None:
    """Add a write to the scope of the running call, if there is one."""
    if (scope := _CURRENT_SCOPE.get()) is not None and scope.writes is not None:
        scope.writes.append(write)


_CURRENT_SCOPE: Final = ContextVar[WriteScope | None]("write_scope", default=None)
_PARTLY_LOGGED: Final = outcome_unknown(f"only a part of the request was logged; {MONEY_MAY_HAVE_MOVED}")
