"""Reads wait in a line, so that thousands that are asked for at once leave payments their latency.

Each method has a line of its own: who looks for a balance does not stand behind statements. What takes long, as where a
group is silent, leaves its place to the next one: it waits, and waiting costs nothing.
"""

import asyncio
from collections import deque
from typing import Final

from engine.rpc.faults import RESOURCE_EXHAUSTED, CallFailed, Fault, Reason

LOOKS_MAX: Final = 64
"""Reads by id at a time, of one method,"""
SEARCHES_MAX: Final = 16
"""and of those that go over many rows."""
HELD_S_MAX: Final = 0.5
"""A read keeps its place for so long, then the next one is let in beside it."""
WAIT_S_MAX: Final = 1.5
"""Callers ask again after 3 s without an answer: they are turned away before, and hear why."""
COME_AGAIN_MS: Final = 500
TURNS: Final = 6
"""Callers who were turned away together are told as many different times, lest they come back together."""
_SEARCHES: Final = ("GetBalanceAt", "GetTransferHistory", "ListAccounts", "ListEntries", "ListTransfers")
_SERVED_MAX: Final = {
    **dict.fromkeys(("GetAccounts", "GetTransfers"), LOOKS_MAX),
    **dict.fromkeys(_SEARCHES, SEARCHES_MAX),
}


class Line:
    """Of one method. Lives on the event loop."""

    def __init__(self, served_max: int) -> None:
        self._free = served_max
        self._waiting: deque[asyncio.Future[None]] = deque()
        self.refused = 0

    async def enter(self) -> "Place":
        """Return once it is one's turn; raises `CallFailed` (RESOURCE_EXHAUSTED) where that is too long in coming."""
        if self._free and not self._waiting:
            self._free -= 1
            return Place(self)
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                await turn
        except BaseException as ended:
            if turn.done() and not turn.cancelled():  # it came just as the time was over, or the caller gave up
                self.let_next()
            if isinstance(ended, TimeoutError):
                raise self._turned_away() from None
            raise
        return Place(self)

    def let_next(self) -> None:
        """A place is free."""
        while self._waiting:
            turn = self._waiting.popleft()
            if not turn.done():
                turn.set_result(None)
                return
        self._free += 1

    def _turned_away(self) -> CallFailed:
        wait_ms = COME_AGAIN_MS * (1 + self.refused % TURNS)
        self.refused += 1
        waiting = sum(not turn.done() for turn in self._waiting)
        message = f"too many reads were asked for at once, and {waiting} still wait: ask again in {wait_ms} ms"
        return CallFailed(Fault(RESOURCE_EXHAUSTED, Reason.OVERLOADED, message, retry_after_ms=wait_ms))


class Place:
    """Of a read that is being served."""

    def __init__(self, line: Line) -> None:
        self._line: Line | None = line
        self._timer = asyncio.get_running_loop().call_later(HELD_S_MAX, self.leave)

    def leave(self) -> None:
        """Let the next one in. Idempotent."""
        line, self._line = self._line, None
        if line is not None:
            self._timer.cancel()
            line.let_next()


def line_of(method: str) -> Line | None:
    """Return a new line for a method that only reads; None for all others."""
    return Line(_SERVED_MAX[method]) if method in _SERVED_MAX else None
