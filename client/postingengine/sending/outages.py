"""Lets the calls for a group that is down wait in the client, where they cost the routers nothing.

Calls wait in one queue per group. A few times per second, the oldest call is sent again as a probe. If no call reports
the outage after that, the other calls follow in growing waves.
"""

import asyncio
from collections import OrderedDict
from typing import Final

PROBE_PAUSE_S: Final = 0.2
WAVE_INTERVAL_S: Final = 0.1
WAVE_GROWTH: Final = 8
WAITING_CALLS_MAX: Final = 65_536
"""Further calls for the same group get their fault at once."""
RETRY_S_MIN: Final = 0.1
"""A call with less time left gets its fault, because a retry could end with a timeout that names no group."""


class OutageQueue:
    """The calls that wait for one group. Use it only on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._expiries = OrderedDict[asyncio.Future[bool], asyncio.TimerHandle]()
        self._is_running = self._has_new_fault = False

    def wait(self, deadline_s: float) -> asyncio.Future[bool]:
        """Queue a call that has just been rejected. The result says whether to retry it, or to report its fault."""
        turn: asyncio.Future[bool] = self._loop.create_future()
        self._has_new_fault = True
        if len(self._expiries) >= WAITING_CALLS_MAX:
            turn.set_result(False)
            return turn
        self._expiries[turn] = self._loop.call_at(deadline_s - RETRY_S_MIN, self._end_wait, turn, False)
        if not self._is_running:
            self._plan_wave(1)
        return turn

    def _end_wait(self, turn: asyncio.Future[bool], may_retry: bool) -> bool:
        """Remove a call from the queue, and return whether it was still waiting."""
        self._expiries.pop(turn).cancel()
        if is_waiting := not turn.done():
            turn.set_result(may_retry)
        return is_waiting

    def _plan_wave(self, size: int) -> None:
        self._is_running = bool(self._expiries)
        if self._is_running and self._has_new_fault:
            self._loop.call_later(PROBE_PAUSE_S, self._send_wave, 1)
        elif self._is_running:
            self._send_wave(size)

    def _send_wave(self, size: int) -> None:
        self._has_new_fault, sent_count = False, 0
        while self._expiries and sent_count < size:
            sent_count += self._end_wait(next(iter(self._expiries)), True)
        self._loop.call_later(WAVE_INTERVAL_S, self._plan_wave, WAVE_GROWTH * size)
