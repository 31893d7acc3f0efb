"""Decides whether a leader proposes small log records while earlier ones are still in flight.

A record has a fixed cost on every replica. If records wait mostly for the CPU, requests should therefore gather behind
the record in flight. If records wait for a distant replica or a slow disk, gathering would make each caller wait for
another caller's round trip. The two cases differ in their fastest commits: a busy CPU delays some records, but distance
delays all of them.
"""

import asyncio
from collections.abc import Callable
from typing import Final

INTERVAL_S_MIN: Final = 0.005
"""The shortest interval between pipelined records, which bounds their CPU cost."""
SLOW_COMMIT_S: Final = 2 * INTERVAL_S_MIN
SLOW_COMMITS_MIN: Final = 8
"""Pipelining starts after this many consecutive small records each took `SLOW_COMMIT_S` to commit."""


class PipelinePacer:
    """Spaces the turns in which a batcher may propose small records behind others. Use it only on the event loop."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None], *, small_bytes_max: int, in_flight_max: int
    ) -> None:
        """`wake` starts a turn. At most `in_flight_max` records can be in flight."""
        self._loop, self._wake, self._small_bytes_max, self._in_flight_max = loop, wake, small_bytes_max, in_flight_max
        self._slow_count, self._commit_s, self._next_turn_s = 0, 0.0, 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.is_pipelining = False
        """Whether the current turn may propose all queued requests, however few they are."""

    def record_commit(self, record_bytes: int, duration_s: float) -> None:
        """Record how long a record took from its proposal to its commit.

        A large record ends pipelining, because large records overlap anyway and carry small requests along.
        """
        is_slow = duration_s >= SLOW_COMMIT_S and record_bytes <= self._small_bytes_max
        self._slow_count, self._commit_s = self._slow_count + 1 if is_slow else 0, duration_s

    def begin_turn(self) -> None:
        """Set `is_pipelining` before the batcher builds records."""
        self.is_pipelining = self._slow_count >= SLOW_COMMITS_MIN and self._loop.time() >= self._next_turn_s

    def end_turn(self, record_count: int, *, has_queued_work: bool) -> None:
        """Schedule the next turn after the batcher has proposed `record_count` records."""
        if self.is_pipelining:
            if record_count:  # Spread the records over a round trip, or the last callers would find no room in flight.
                interval_s = max(INTERVAL_S_MIN, self._commit_s * record_count / self._in_flight_max)
                self._next_turn_s = self._loop.time() + interval_s
        elif has_queued_work and self._slow_count >= SLOW_COMMITS_MIN and self._timer is None:
            self._timer = self._loop.call_at(self._next_turn_s, self._start_turn, self._next_turn_s)

    def _start_turn(self, due_s: float) -> None:
        self._timer = None
        if due_s == self._next_turn_s:
            self._next_turn_s = 0.0  # A timer may fire slightly early.
        self._wake()
