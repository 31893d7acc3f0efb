"""Lets the rounds of all routers share a leader's log records.

**The problem.** Each router sends its next round as soon as its last has ended. A leader that logs each request on
arrival therefore writes one small record per router and round, and spends its time on the fixed costs of those records.

**The steps.**

1. A combined request waits unparsed for the next *turn*, which submits all waiting requests together.
2. The turn starts after every *punctual* router has sent, or after `WAIT_S` without a response to any router.
3. A router is punctual while it usually arrives within that time. The leader also counts the turns that did not wait.

**The invariant.** No request waits longer than `WAIT_S_MAX`. A router that has missed a turn is not awaited until it
sends again, so a router that has crashed, or that waits for another group, delays the others once.

**After a crash.** Nothing needs recovery, because a request that waits for its turn has not been logged.

**Example.** Routers A and B each send a round every 3 ms, 1 ms apart. After a few turns the leader finds that B always
follows A in time, and holds A's request for it. Both get their responses together, and then stay in step.

Clients have their own turns (`engine.rpc.turns`), because their reads must not wait for the slowest group of a round.
"""

import asyncio
import contextvars
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

WAIT_S: Final = 0.005
WAIT_S_MAX: Final = 3 * WAIT_S
SAMPLE_WEIGHT: Final = 0.125
"""The weight of the newest turn in a router's share of timely arrivals."""
TIMELY_SHARE_MIN: Final = 0.5
IDLE_S: Final = 1.0
"""A router is forgotten after it has missed the turns of this long."""

Request = TypeVar("Request")


@dataclass(slots=True)
class _Sender:
    timely_share: float = 0.0
    is_waiting: bool = False
    missed_s: float = 0.0
    """Until when the first turn that the sender has missed could have waited, or 0 if it has missed none."""


class RoundTurns(Generic[Request]):
    """Collects the requests of one leader. A sender is any name of a connection. Use it only on the event loop."""

    def __init__(self, submit: Callable[[list[Request]], None]) -> None:
        """`submit` receives the requests of each turn, and must not raise."""
        self._submit, self._requests, self._senders = submit, list[Request](), dict[str, _Sender]()
        self._variables = contextvars.copy_context()  # A turn must not inherit the trace of one of its callers.
        self._timer: asyncio.Handle | None = None
        self._awaited_count, self._first_arrival_s, self._responded_s = 0, 0.0, 0.0

    def add(self, name: str, request: Request) -> None:
        """Keep a request until the next turn, which starts before this method returns if the sender is the only one."""
        loop = asyncio.get_running_loop()
        is_single = len(self._senders) == 1 and name in self._senders
        now_s, sender = loop.time(), self._senders.get(name) or self._senders.setdefault(name, _Sender())
        was_awaited = _is_awaited(sender)
        if sender.missed_s or (self._requests and not sender.is_waiting):
            is_timely = not sender.missed_s or now_s <= sender.missed_s
            sender.timely_share += SAMPLE_WEIGHT * (is_timely - sender.timely_share)
        sender.is_waiting, sender.missed_s = True, 0.0
        self._requests.append(request)
        if len(self._requests) > 1:
            self._awaited_count -= was_awaited
            if was_awaited and not self._awaited_count:
                self._set_timer(loop.call_soon(self._take_turn, context=self._variables))
            return
        self._first_arrival_s, self._awaited_count = now_s, sum(map(_is_awaited, self._senders.values()))
        if is_single:
            self._take_turn()
        elif self._awaited_count:
            self._set_timer(loop.call_later(WAIT_S, self._time_out, now_s + WAIT_S, context=self._variables))
        else:  # Other requests may arrive in the same iteration.
            self._set_timer(loop.call_soon(self._take_turn, context=self._variables))

    def record_response(self) -> None:
        """Extend the wait, because the router that has got a response needs time to send its next round."""
        self._responded_s = asyncio.get_running_loop().time()

    def _compute_end_s(self) -> float:
        return min(max(self._first_arrival_s, self._responded_s) + WAIT_S, self._first_arrival_s + WAIT_S_MAX)

    def _time_out(self, due_s: float) -> None:
        if (end_s := self._compute_end_s()) > due_s:
            self._set_timer(asyncio.get_running_loop().call_at(end_s, self._time_out, end_s))
        else:
            self._take_turn()

    def _set_timer(self, timer: asyncio.Handle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _take_turn(self) -> None:
        self._set_timer(None)
        requests, self._requests, end_s = self._requests, [], self._compute_end_s()
        for name, sender in list(self._senders.items()):
            if sender.is_waiting:
                sender.is_waiting = False
            elif not sender.missed_s:
                sender.missed_s = end_s
            elif sender.missed_s < end_s - IDLE_S:
                del self._senders[name]
        self._submit(requests)


def _is_awaited(sender: _Sender) -> bool:
    return sender.timely_share >= TIMELY_SHARE_MIN and not (sender.is_waiting or sender.missed_s)
