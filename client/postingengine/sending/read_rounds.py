"""Keeps a client's concurrent reads in shared frames, although several leaders respond at different times.

The callers of one response send their next reads to all groups, so frames would shrink with every turn until each holds
one read. A leader pays about as much for a frame as for ten reads in it.

The frames that leave together form a *round*. New reads wait until the latest round has ended, but only as long as its
reads could need for processing. Later rounds do not wait for a leader that still has reads of an earlier round, so a
distant or slow group does not set the pace. A client with few unfinished reads never waits.
"""

import asyncio
from typing import Final, Protocol

FEW_READS_MAX: Final = 4
WAIT_S_MIN: Final = 0.005
WAIT_S_PER_READ: Final = 0.001
WAIT_S_MAX: Final = 0.05
TIME_LEFT_S_MIN: Final = 0.25
"""A read with less time than this ends the wait."""


class ReadConnection(Protocol):
    """The reads of one connection to a leader."""

    def count_sent(self) -> int:
        """Return the number of reads that wait for the leader's response."""

    def count_unsent(self) -> int:
        """Return the number of reads that wait for `flush`."""

    def flush(self) -> None:
        """Send the waiting reads."""


class ReadRounds:
    """Decides when the reads for the leaders of one cluster leave. Use it only on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[ReadConnection, None] = {}
        self._awaited: list[ReadConnection] = []
        self._until_s, self._is_check_due, self._is_urgent = 0.0, False, False
        self._timer: asyncio.TimerHandle | None = None

    def add(self, connection: ReadConnection, deadline_s: float) -> None:
        """Record that a connection has a new read, which leaves in this iteration of the event loop at the earliest."""
        self._waiting[connection] = None
        self._is_urgent |= deadline_s < self._until_s + TIME_LEFT_S_MIN
        self.check_soon()

    def check_soon(self) -> None:
        """Check whether the waiting reads may leave, after the callers that have just got their results have run."""
        if self._waiting and not self._is_check_due:
            self._is_check_due = True
            self._loop.call_soon(self._check)

    def _check(self) -> None:
        self._is_check_due = False
        sent_count = sum(connection.count_sent() for connection in self._awaited)
        count = sent_count + sum(connection.count_unsent() for connection in self._waiting)
        if not sent_count or count <= FEW_READS_MAX or self._is_urgent:
            self._start_round()
        elif self._timer is None:
            self._timer = self._loop.call_at(self._until_s, self._start_round)

    def _start_round(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        connections, self._waiting, self._timer, self._is_urgent = list(self._waiting), {}, None, False
        self._awaited = [connection for connection in connections if not connection.count_sent()]
        for connection in connections:
            connection.flush()
        count = sum(connection.count_sent() for connection in connections)
        self._until_s = self._loop.time() + min(WAIT_S_MIN + WAIT_S_PER_READ * count, WAIT_S_MAX)
