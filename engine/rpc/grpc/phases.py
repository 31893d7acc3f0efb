"""Lets the calls of a server take the same step one after the other.

The core, the handler of each method and the sending of responses together have more code than a processor's caches
hold. A call that takes all of its steps at once therefore finds none of them cached.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Any


class Phases:
    """Runs steps in the next iteration of the event loop, grouped by their kind. Use it only on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._steps = defaultdict[object, list[tuple[Callable[[Any], None], object]]](list)

    def add[T](self, kind: object, step: Callable[[T], None], argument: T) -> None:
        """Queue a step. Each call has at most one, so gRPC's limit on streams bounds their number."""
        if not self._steps:
            self._loop.call_soon(self._run)
        self._steps[kind].append((step, argument))

    def _run(self) -> None:
        steps_by_kind, self._steps = self._steps, defaultdict(list)
        for steps in steps_by_kind.values():
            for step, argument in steps:
                try:
                    step(argument)
                except Exception as error:
                    self._loop.call_exception_handler({"message": "a step of a gRPC call failed", "exception": error})
