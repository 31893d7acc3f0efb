"""Delays the final steps of transactions whose callers already have their responses, so that they cost no log record.

A final step joins the next request that has several steps for its group, and a settlement joins the next runs. A single
step travels without them, because they would delay its caller. Steps that find no such request leave
together after `DELAY_S`, or as soon as a read or another transfer waits for them. A RELEASE is never delayed,
because its payer is likely to try another payment.

Callers that send one batch after another may need longer than `DELAY_S` for each. The delay is therefore repeated, up
to `DELAYS_MAX` delays in all, if the previous steps for that group would have found a request in that time.
"""

import asyncio
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from engine.commit_driver.items import Item, StepItem
from engine.core.cross_group.states import Step

ROWS_MAX: Final = 1 << 19
"""The most transfers with pending final steps. Recovery workers finish any others."""
TIMEOUT_S: Final = 5.0
"""How long a final step is retried. By then a recovery worker has taken over."""
DELAY_S: Final = 0.05
DELAY_ROUNDS: Final = 2
"""Under load, the first delay is this many rounds longer, because a round may skip the group."""
DELAYS_MAX: Final = 4
STREAM_CALLS_MIN: Final = 3
STREAM_ROWS_MAX: Final = 96
"""Fewer transfers than this are delayed again if `STREAM_CALLS_MIN` calls joined them during the last delay.

Their log record would otherwise delay one in every few payments of a caller that posts one at a time.
"""
DELAYED_STEP_ROWS_MAX: Final = 1024
"""Ordinary steps for this many transfers leave at once, because they are worth a log record."""
_RELEASE: Final = Step.RELEASE

_Key: TypeAlias = tuple[int, type[Item], bool]
"""A group, a kind of item, and whether the items belong to bulk calls."""


@dataclass(slots=True)
class _DelayedItems:
    timer: asyncio.TimerHandle
    expects_request: bool
    items: list[Item] = field(default_factory=list)
    rows: int = 0


class BackgroundCommits:
    """Holds and counts the final steps for all groups. Use it only on the event loop."""

    def __init__(self, send: Callable[[int, list[Item]], None], compute_round_s: Callable[[], float]) -> None:
        """`send` puts items whose delay has ended into a group's lane. `compute_round_s` is that of `Lanes`."""
        self._compute_round_s = compute_round_s
        self.rows = 0
        """The number of transfers whose final steps are pending."""
        self.left_to_recovery = 0
        """The number of transfers that were left to recovery workers because the queue was full or sending failed."""
        self._send, self._emptied = send, asyncio.Event()
        self._delayed: dict[_Key, _DelayedItems] = {}
        self._delayed_since_s: dict[_Key, float] = {}
        """The start of the latest delay, until the next request that such items can join."""
        self._timely_keys = set[_Key]()
        """The keys for which that request came within `DELAYS_MAX` delays."""
        self._group_by_item: dict[Item, int] = {}
        self._awaited_ends: dict[Item, asyncio.Future[None]] = {}

    def schedule(self, group: int, item: Item, rows: int) -> None:
        """Send an item that finishes `rows` transfers later. It never ends if too many transfers are pending."""
        if self.rows + rows > ROWS_MAX:
            self.left_to_recovery += rows
            return
        loop, key = asyncio.get_running_loop(), (group, type(item), item.origin.is_bulk)
        item.final_rows, item.deadline_s = rows, loop.time() + TIMEOUT_S
        if (delayed := self._delayed.get(key)) is None:
            timer = loop.call_later(DELAY_S + DELAY_ROUNDS * self._compute_round_s(), self._end_delay, key, 1, 0)
            self._delayed_since_s[key] = loop.time()
            delayed = self._delayed[key] = _DelayedItems(timer, key in self._timely_keys)
            self._timely_keys.discard(key)
        delayed.items.append(item)
        delayed.rows += rows
        self.rows += rows
        self._group_by_item[item] = group
        is_due = type(item) is StepItem and (item.command.step is _RELEASE or delayed.rows >= DELAYED_STEP_ROWS_MAX)
        if is_due or item.origin.hurries_final_steps:
            self._send(group, self._pop(key))

    def take(self, group: int, kinds: Iterable[type[Item]], *, is_bulk: bool) -> list[Item]:
        """Remove and return the items that can join a request with these kinds of items."""
        items = list[Item]()
        for kind in kinds:
            since_s = self._delayed_since_s.pop(key := (group, kind, is_bulk), None)
            if since_s is not None and asyncio.get_running_loop().time() - since_s < DELAYS_MAX * DELAY_S:
                self._timely_keys.add(key)
            if key in self._delayed:
                items += self._pop(key)
        return items

    def hurry(self, group: int | None = None) -> None:
        """End the delays of one group or of all groups, because a read or a transfer is waiting for a step."""
        for key in [key for key in self._delayed if group in (None, key[0])]:
            self._send(key[0], self._pop(key))

    def record_end(self, item: Item, *, has_failed: bool) -> None:
        """Stop counting an item that has ended."""
        self.rows -= item.final_rows
        self.left_to_recovery += item.final_rows * has_failed
        self._group_by_item.pop(item, None)
        if self._awaited_ends and (end := self._awaited_ends.pop(item, None)):
            end.set_result(None)
        if not self.rows:
            self._emptied.set()

    async def flush(self, groups: Container[int]) -> None:
        """Send the pending final steps, and wait until those of `groups` have ended."""
        create_future = asyncio.get_running_loop().create_future
        items = [item for item, group in self._group_by_item.items() if group in groups]
        if ends := [self._awaited_ends.setdefault(item, create_future()) for item in items]:
            self.hurry()
            await asyncio.wait(ends)

    async def drain(self) -> None:
        """Wait until no final steps are pending, including steps that are added in the meantime."""
        while self.rows:
            self._emptied.clear()
            await self._emptied.wait()

    def _pop(self, key: _Key) -> list[Item]:
        delayed = self._delayed.pop(key)
        delayed.timer.cancel()
        return delayed.items

    def _end_delay(self, key: _Key, delays: int, earlier_count: int) -> None:
        delayed = self._delayed[key]
        count = len(delayed.items)
        is_stream = len({item.origin for item in delayed.items[earlier_count:]}) >= STREAM_CALLS_MIN
        expects_more = delayed.expects_request or (is_stream and delayed.rows < STREAM_ROWS_MAX)
        if expects_more and delays < DELAYS_MAX:
            delayed.timer = asyncio.get_running_loop().call_later(DELAY_S, self._end_delay, key, delays + 1, count)
        else:
            self._send(key[0], self._pop(key))
