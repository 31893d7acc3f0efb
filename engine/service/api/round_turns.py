"""Lets a leader log the rounds of all routers together. Start reading at `RoundTurns._take_turn`.

**The problem.** Each router sends each group one request per round. A leader that logged every request on arrival
would pay for a log record per router and round, so every added router would make the records smaller.

**The steps.**

1. A request waits while an *active* router has no request in the next turn. A router is active if it has sent a
   request within `ACTIVE_TURNS` usual durations of a turn.
2. The turn starts after the last active router has sent, or after enough rows have arrived to be worth a record.
   It starts without the missing routers after `WAIT_TURNS` usual durations, and after `WAIT_S_MAX` at the latest.
3. The turn starts all requests in their order of arrival, and only then lets the batcher build records.

The routers get their responses together, so their next rounds start together too. They stay in step without a clock.

**The invariant.** A turn changes only when a request starts. A single router never waits, and a router that has missed
a turn is not awaited again until it sends, so a stalled router or group delays the others once. Nothing waits while
commits are slow, because records then overlap anyway.

**After a crash.** Nothing needs recovery, because a request that waits for its turn has not been logged.

**Example.** Routers A and B each have 60 payments for this group. A's request arrives 2 ms before B's and waits. One
record reserves all 120 payments, and both routers send their decisions in the same round.

Clients' messages have turns of their own (`engine.pacing.turns`), because a client returns much sooner than a router. A
loaded leader takes both kinds of turns one after the other.
"""

import asyncio
import contextvars
from typing import Final, Protocol

from engine.core.formats.records import RECORD_BYTES
from engine.pacing.turns import is_large
from engine.pacing.waits import RoundTime
from engine.service.pipeline.batcher import Batcher

WAIT_TURNS: Final = 2
WAIT_S_MIN: Final = 0.001
"""A shorter wait is skipped, because the event loop's timers are no more precise."""
WAIT_S_MAX: Final = 0.04
ACTIVE_TURNS: Final = 8
DURATION_S_MAX: Final = 0.05
FULL_BYTES: Final = 8192 * RECORD_BYTES
"""The size of the waiting requests from which they fill a record, so that a longer wait would save none."""


class WaitingRequest(Protocol):
    """A request that has not been parsed yet."""

    def submit(self) -> bool:
        """Queue the request's work without waking the batcher, and return whether all of it is queued."""


class RoundTurns:
    """Starts the `Step` requests of one replica. A sender is any name of a connection. Use it on the event loop."""

    def __init__(self, batcher: Batcher, loop: asyncio.AbstractEventLoop) -> None:
        self._batcher, self._loop = batcher, loop
        self._variables = contextvars.copy_context()  # A turn must not inherit the trace of one of its callers.
        self._requests, self._waiting_bytes = list[WaitingRequest](), 0
        self._awaited: dict[str, float] = {}
        """The time of the latest request of each sender that has no request in the next turn."""
        self._arrived: dict[str, float] = {}
        self._handle: asyncio.Handle | None = None
        self._is_due = False
        self._started_s = self._responded_s = 0.0
        self._turn_time = RoundTime(DURATION_S_MAX)

    def add(self, sender: str, request: WaitingRequest, size_bytes: int) -> None:
        """Start a request in the next turn. The turn is taken before this returns if no other sender is active."""
        now_s, awaited = self._loop.time(), self._awaited
        self._requests.append(request)
        self._waiting_bytes += size_bytes
        self._arrived[sender] = now_s
        awaited.pop(sender, None)
        if self._is_due:
            return
        is_alone = not awaited and self._handle is None
        active_from_s = now_s - ACTIVE_TURNS * max(turn_s := self._turn_time.usual_s, WAIT_S_MIN)
        for name in [name for name, sent_s in awaited.items() if sent_s < active_from_s]:
            del awaited[name]
        wait_s = min(WAIT_TURNS * turn_s, WAIT_S_MAX)
        is_full = self._waiting_bytes >= FULL_BYTES
        if is_alone:
            self._start_turn()
        elif not awaited or is_full or wait_s < WAIT_S_MIN or self._batcher.are_commits_slow:
            if self._handle is not None:
                self._handle.cancel()
            # The requests that have already reached their sockets join before the next iteration.
            self._is_due, self._handle = True, self._loop.call_soon(self._start_turn, context=self._variables)
        elif self._handle is None:
            self._handle = self._loop.call_later(wait_s, self._time_out, context=self._variables)

    def record_response(self, request: WaitingRequest) -> None:
        """Record that a request has ended. A turn lasts until the last response before the next turn."""
        self._responded_s = self._loop.time()
        self._batcher.turns.close_batch(request)

    def _start_turn(self) -> None:
        """Take the turn at once if it is small, and otherwise between two turns of the clients."""
        turns = self._batcher.turns
        turns.record_round()
        if turns.is_loaded or is_large(self._waiting_bytes // RECORD_BYTES):
            self._is_due = True
            turns.request_round(self._take_turn)
        else:
            self._take_turn()

    def _take_turn(self) -> None:
        """Queue the work of all waiting requests, and then propose its records."""
        requests, row_count = self._requests, self._waiting_bytes // RECORD_BYTES
        self._requests, self._waiting_bytes = [], 0
        for request in requests:
            self._batcher.turns.open_batch(request, row_count // len(requests))
        self._awaited.update(self._arrived)
        self._arrived.clear()
        self._is_due, self._handle = False, None
        if self._responded_s > self._started_s > 0:
            self._turn_time.record(self._responded_s - self._started_s)
        self._started_s = self._loop.time()
        are_queued = [request.submit() for request in requests]
        # Work that needs a task first runs in the next iteration, and should still share the records.
        self._batcher.wake(at_once=all(are_queued))

    def _time_out(self) -> None:
        self._awaited.clear()
        self._start_turn()
