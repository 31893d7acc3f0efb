"""Queues the later requests of each payment at its coordinator's leader, whichever routers they come from.

The payment log keeps concurrent requests correct. Without turns, though, each of many concurrent requests would plan
again after every other one, and some would never finish. Use this module only on the event loop.
"""

import asyncio
from collections import deque
from dataclasses import dataclass, field
from typing import Final

TURN_S_MAX: Final = 0.5
"""The time after which the next request continues, because the router that has the turn may have crashed."""


@dataclass(slots=True)
class _Turn:
    request: bytes
    expiry: asyncio.TimerHandle
    waiting: deque[tuple[bytes, asyncio.Future[None]]] = field(default_factory=deque)


class RequestQueues:
    """Gives one request per payment the turn. The server's limit on calls bounds the number of waiting requests."""

    def __init__(self) -> None:
        self._turns = dict[bytes, _Turn]()

    def try_take(self, payment: bytes, request: bytes) -> bool:
        """Give a request the turn unless another request has it, and return whether the request has it now."""
        if (turn := self._turns.get(payment)) is None:
            turn = self._turns[payment] = _Turn(request, self._schedule_expiry(payment, request))
        return turn.request == request

    async def take(self, payment: bytes, request: bytes, deadline_s: float) -> None:
        """Wait for the turn, in the order of arrival. Raises TimeoutError at a deadline in event loop time."""
        if not self.try_take(payment, request):
            self._turns[payment].waiting.append((request, ready := asyncio.get_running_loop().create_future()))
            async with asyncio.timeout_at(deadline_s):
                await ready

    def end(self, payment: bytes, request: bytes) -> None:
        """Pass the turn to the next request that still waits, if `request` has the turn."""
        if (turn := self._turns.get(payment)) is None or turn.request != request:
            return
        turn.expiry.cancel()
        while turn.waiting:
            turn.request, ready = turn.waiting.popleft()
            if not ready.done():
                turn.expiry = self._schedule_expiry(payment, turn.request)
                ready.set_result(None)
                return
        del self._turns[payment]

    def _schedule_expiry(self, payment: bytes, request: bytes) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(TURN_S_MAX, self.end, payment, request)
