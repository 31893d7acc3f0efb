"""The measured duration of turns and rounds, from which a server derives every wait that adds work if it expires.

An expired wait usually sends another small request or starts a recovery, which makes the next response later still.
A fixed wait would therefore expire ever more often under load. Each such wait is instead its length for an idle cluster
plus some measured rounds. An upper bound keeps a stalled peer from delaying the others for long.

For example, a router's round waits 25 ms for the last group of an idle cluster. If loaded leaders need 30 ms per round,
it waits 115 ms. `docs/internals/waits.md` lists all waits.
"""

from collections.abc import Callable
from math import inf
from typing import Final

SAMPLE_WEIGHT: Final = 0.25
LOAD_LIFETIME_S: Final = 0.5
"""A measurement of load counts for this long, so that a cluster that has become idle notices a failure quickly."""
LOADED_ROUND_S_MAX: Final = 0.1
"""The longest round that extends a wait, which bounds each wait at this time per round."""
STALL_ROUNDS: Final = 3
"""A loaded peer gets this many more rounds before it counts as late."""


class RoundTime:
    """The moving average of a duration that recurs."""

    __slots__ = ("_average_s", "_lifetime_s", "_now_s", "_sample_s_max", "_valid_until_s")

    def __init__(self, sample_s_max: float, now_s: Callable[[], float] = float, lifetime_s: float = inf) -> None:
        """The average is 0 at first, and again after `lifetime_s` without a sample on the clock `now_s`."""
        self._sample_s_max, self._now_s, self._lifetime_s = sample_s_max, now_s, lifetime_s
        self._average_s, self._valid_until_s = 0.0, inf

    @property
    def usual_s(self) -> float:
        """The average duration."""
        return self._average_s if self._now_s() < self._valid_until_s else 0.0

    def record(self, duration_s: float) -> None:
        """Add a sample."""
        usual_s = self.usual_s
        self._average_s = usual_s + SAMPLE_WEIGHT * (min(duration_s, self._sample_s_max) - usual_s)
        self._valid_until_s = self._now_s() + self._lifetime_s


def create_load_time(now_s: Callable[[], float]) -> RoundTime:
    """Return an estimate of the duration of a round under load, which is 0 while the cluster is idle."""
    return RoundTime(LOADED_ROUND_S_MAX, now_s, LOAD_LIFETIME_S)
