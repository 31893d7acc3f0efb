"""The measured durations from which a server derives its waits and timeouts. `docs/internals/waits.md` lists them.

**`RoundTime`** serves every wait that adds work if it expires. An expired wait usually sends another small request or
starts a recovery, which makes the next response later still. A fixed wait would therefore expire ever more often under
load. Each such wait is instead its length for an idle cluster plus some measured rounds. An upper bound keeps a stalled
peer from delaying the others for long. For example, a router's round waits 25 ms for the last group of an idle cluster.
If loaded leaders need 30 ms per round, it waits 115 ms.

**`AdaptiveTimeout`** follows a peer's response time, and doubles after each missed response. With a fixed timeout, no
response is ever received from a peer that is always slower than the timeout. A fixed timeout may therefore only decide
which response is sent first or which route is taken. Code that abandons a request and retries it must use this class.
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


ADAPTIVE_TIMEOUT_S_MAX: Final = 60.0
USUAL_CALLER_TIMEOUT_S: Final = 15.0
"""A caller whose timeout is at most this long is told quickly that a group is unavailable."""


def unresponsive_wait_s(allowed_s: float) -> float:
    """Return how many seconds of a caller's timeout may be spent waiting for groups that do not respond.

    Such groups may only be slow or starting.
    """
    return max(0.0, allowed_s - USUAL_CALLER_TIMEOUT_S) / 2


class AdaptiveTimeout:
    """A timeout for one kind of request to one peer: twice the latest observed response time."""

    def __init__(self) -> None:
        """Start without an observed response time."""
        self._response_time_s = 0.0

    def timeout_s(self, minimum_s: float = 0.0, maximum_s: float = ADAPTIVE_TIMEOUT_S_MAX) -> float:
        """Return the timeout for the next request. A fast peer gets the minimum, `minimum_s`."""
        return max(minimum_s, min(2 * self._response_time_s, maximum_s))

    def record_response(self, took_s: float) -> None:
        """Record that a response arrived after `took_s` seconds."""
        self._response_time_s = took_s

    def record_timeout(self, waited_s: float) -> None:
        """Record that no response arrived within `waited_s` seconds."""
        self._response_time_s = max(self._response_time_s, waited_s)
