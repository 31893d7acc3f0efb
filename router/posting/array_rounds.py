"""Collects the responses to an array's lane items in rounds, because each new item has a fixed cost.

An array that reacted to each response by itself would send every other group an item per response. It therefore waits
for all groups, but only briefly, and never twice in a row for the same slow group.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Generic, TypeVar

from engine.rpc.cross_group.items import AwaitedItem
from engine.rpc.cross_group.lanes import Lanes
from engine.rpc.faults import CallFailed

ROUND_WAIT_S_MIN: Final = 0.01
ROUND_WAIT_S_MAX: Final = 0.05
"""After a round's first response, the other groups get as long again, within these bounds."""

Request = TypeVar("Request")


class ArrayRounds(Generic[Request]):
    """The items that one array has in the lanes. Use it only on the event loop."""

    def __init__(self, lanes: Lanes) -> None:
        self._lanes, self._loop = lanes, asyncio.get_running_loop()
        self._finished: asyncio.Future[None] = self._loop.create_future()
        self._pending: dict[AwaitedItem[Any], int] = {}
        """The group of each item that has no response."""
        self._ended = list[Request]()
        self._timer: asyncio.TimerHandle | None = None
        self._awaited_count, self._started_s = 0, 0.0
        self.slow_groups = set[int]()
        """The groups that had not responded when the latest round ended."""

    @property
    def is_abandoned(self) -> bool:
        """Whether `run` was cancelled, so that nobody takes the array's results."""
        return self._finished.cancelled()

    def put(self, group: int, item: AwaitedItem[Any], request: Request) -> None:
        """Queue an item. `request` stands for it after it has ended."""
        self._lanes[group].put(item)
        self._pending[item] = group
        item.ended.add_done_callback(partial(self._receive, item, request))

    async def run(self, on_round: Callable[[list[Request]], None], on_stall: Callable[[], None] | None = None) -> None:
        """Pass each round's ended requests to `on_round`, which may queue more items, until no item is left.

        `on_stall` is called if a round has no response after `ROUND_WAIT_S_MAX`. The rounds outlive a cancellation,
        because the array's prepared transactions would otherwise wait for recovery.
        """
        self._on_round: Callable[[list[Request]], None] | None = on_round
        self._on_stall = on_stall
        self._begin_round()
        await self._finished

    def _begin_round(self) -> None:
        if not self._pending:
            self._stop(None)
            return
        self._started_s = self._loop.time()
        self._awaited_count = sum(group not in self.slow_groups for group in self._pending.values())
        if self._on_stall is not None:
            self._set_timer(ROUND_WAIT_S_MAX, self._on_stall)

    def _receive(self, item: AwaitedItem[Any], request: Request, _: object) -> None:
        self._awaited_count -= self._pending.pop(item) not in self.slow_groups
        self._ended.append(request)
        if not self._awaited_count:
            self._call(self._end_round)
        elif len(self._ended) == 1:
            wait_s = min(max(self._loop.time() - self._started_s, ROUND_WAIT_S_MIN), ROUND_WAIT_S_MAX)
            self._set_timer(wait_s, self._end_round)

    def _end_round(self) -> None:
        self._cancel_timer()
        if self._on_round is not None:
            ended, self._ended, self.slow_groups = self._ended, [], set(self._pending.values())
            self._on_round(ended)
            self._begin_round()

    def _call(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except Exception as error:
            self._stop(error)

    def _stop(self, error: Exception | None) -> None:
        self._cancel_timer()
        self._on_round = self._on_stall = None  # The callbacks refer to the array, which refers to this object.
        if self._finished.done():
            if error is not None:
                raise error
        elif error is None:
            self._finished.set_result(None)
        else:
            self._finished.set_exception(error)

    def _set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_later(delay_s, self._call, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def can_take_part(lanes: Lanes, group: int) -> bool:
    """Return whether an array may reserve money for a group. If not, drivers wait for the group or report its fault."""
    try:
        lane = lanes[group]
    except CallFailed:
        return False
    return lane.overload_fault is None and not lane.client.outage.is_suspected
