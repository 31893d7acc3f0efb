"""Pauses that double, for the retries and polls of the servers and for the restarts of their processes."""

from math import inf
from typing import Final

RESTART_PAUSE_S_MIN: Final = 0.1
RESTART_PAUSE_S_MAX: Final = 10.0
STABLE_UPTIME_S: Final = 30.0
"""A process that ran this long is restarted at once, because callers may be waiting for it."""


class Backoff:
    """A series of pauses that starts at `first_s` and doubles up to `max_s`. The caller does the waiting."""

    __slots__ = ("_first_s", "_max_s", "next_s")

    def __init__(self, first_s: float, max_s: float = inf) -> None:
        self._first_s, self._max_s = first_s, max_s
        self.next_s = first_s
        """The pause that `take_s` returns next."""

    def take_s(self) -> float:
        """Return the next pause, and double the one after it."""
        pause_s, self.next_s = self.next_s, min(2 * self.next_s, self._max_s)
        return pause_s

    def reset(self) -> None:
        """Start the series again, after a success."""
        self.next_s = self._first_s


class RestartPolicy:
    """Decides how long a supervisor waits before it restarts one process."""

    def __init__(self) -> None:
        self._backoff = Backoff(RESTART_PAUSE_S_MIN, RESTART_PAUSE_S_MAX)

    def choose_pause_s(self, uptime_s: float) -> float:
        """Return the pause after a crash, given the time since the process was last started."""
        if uptime_s <= STABLE_UPTIME_S:
            return self._backoff.take_s()
        self._backoff.reset()
        return 0.0
