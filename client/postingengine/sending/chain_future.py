"""Collects the results of a chain's legs in one future, which costs much less than gathering one future per leg."""

import asyncio
from collections.abc import Sequence

from postingengine.common.faults import Fault
from postingengine.results import Result

ChainFuture = asyncio.Future[list[Result | Fault]]
"""The result or fault of each leg, in order. Cancelling the future withdraws all legs that are still queued."""


class _LegWaiter:
    """The send queue's `Waiter` for one leg. Use it only on the event loop."""

    __slots__ = ("_future", "_index", "_leg_count", "_responses")

    def __init__(self, future: ChainFuture, responses: dict[int, Result | Fault], index: int, leg_count: int) -> None:
        self._future, self._responses, self._index, self._leg_count = future, responses, index, leg_count

    def done(self) -> bool:
        return self._index in self._responses or self._future.done()

    def set_result(self, response: Result | Fault, /) -> None:
        responses = self._responses
        responses[self._index] = response
        if len(responses) == self._leg_count:
            self._future.set_result([responses[index] for index in range(self._leg_count)])

    set_exception = set_result


def create_leg_waiters(future: ChainFuture, leg_count: int) -> Sequence[_LegWaiter]:
    """Return one waiter per leg. `future` is resolved after every waiter has a result or a fault."""
    responses: dict[int, Result | Fault] = {}
    return [_LegWaiter(future, responses, index, leg_count) for index in range(leg_count)]
