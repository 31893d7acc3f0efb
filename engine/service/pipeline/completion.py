"""A future that reports the end of a queued request at once, for callers that have no task."""

import asyncio
from collections.abc import Callable
from typing import Any


class Completion(asyncio.Future[None]):
    """A `QueuedRequest.done` that calls `on_end` directly, because a done callback would wait for the next iteration.

    `on_end` may run while a log record is being applied. It must not raise, propose a record or read the state.
    """

    on_end: Callable[[], None] | None = None

    def set_result(self, result: None) -> None:
        """Resolve the future, and call `on_end`."""
        super().set_result(result)
        self._call_back()

    def set_exception(self, exception: type | BaseException) -> None:
        """Fail the future, and call `on_end`."""
        super().set_exception(exception)
        self._call_back()

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the future unless it is done, and then call `on_end`."""
        if is_cancelled := super().cancel(msg):
            self._call_back()
        return is_cancelled

    def _call_back(self) -> None:
        on_end, self.on_end = self.on_end, None  # The callback's owner refers to this future.
        if on_end is not None:
            on_end()
