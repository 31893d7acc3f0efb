"""Limits how long a server waits, by measured durations and by deadlines. `docs/internals/waits.md` lists the waits.

**`RoundTime`** serves every wait that adds work if it expires. An expired wait usually sends another small request or
starts a recovery, which makes the next response later still. A fixed wait would therefore expire ever more often under
load. Each such wait is instead its length for an idle cluster plus some measured rounds. An upper bound keeps a stalled
peer from delaying the others for long. For example, a router's round waits 25 ms for the last group of an idle cluster.
If loaded leaders need 30 ms per round, it waits 115 ms.

**`AdaptiveTimeout`** follows a peer's response time, and doubles after each missed response. With a fixed timeout, no
response is ever received from a peer that is always slower than the timeout. A fixed timeout may therefore only decide
which response is sent first or which route is taken. Code that abandons a request and retries it must use this class.

**`DeadlineWatch`** ends the waits that reach their deadline, which `time_to_answer_s` derives from the caller's.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, Protocol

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


# A server responds shortly before the caller's deadline, so that the caller receives a specific fault instead of a bare
# timeout.

DEADLINE_MARGIN_FRACTION: Final = 0.2
"""Fraction of the time until a caller's deadline that the server reserves for sending an error response."""
DEADLINE_MARGIN_S_MAX: Final = 0.25
"""Maximum seconds before a caller's deadline that the server reserves for sending an error response."""


def time_to_answer_s(left_s: float) -> float:
    """Return how much of the caller's remaining time the server may use before it must respond."""
    return left_s - min(DEADLINE_MARGIN_FRACTION * left_s, DEADLINE_MARGIN_S_MAX)


class HasDeadline(Protocol):
    """A submission of transfers or steps, or a request that a router is serving."""

    deadline_s: float
    """The event loop time at which the submission expires."""


class DeadlineWatch[Submission: HasDeadline]:
    """Calls `expire` for each watched submission at its deadline. Use it only on the event loop.

    A timer per submission would cost too much. The one timer is set for the earliest deadline, and stays set after that
    submission has ended. Later submissions usually have later deadlines, so they leave the timer alone.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, expire: Callable[[Submission], None]) -> None:
        self._loop, self._expire = loop, expire
        self._watched: dict[Submission, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = inf

    def add(self, submission: Submission) -> None:
        """Start watching a submission's deadline."""
        self._watched[submission] = None
        if submission.deadline_s < self._timer_due_s:
            self._set_timer(submission.deadline_s)

    def discard(self, submission: Submission) -> None:
        """Stop watching a submission."""
        self._watched.pop(submission, None)

    def _set_timer(self, due_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_due_s = self._loop.call_at(due_s, self._expire_due), due_s

    def _expire_due(self) -> None:
        now_s = max(self._loop.time(), self._timer_due_s)  # A timer may fire slightly early.
        self._timer, self._timer_due_s = None, inf
        for submission in [submission for submission in self._watched if submission.deadline_s <= now_s]:
            self.discard(submission)
            self._expire(submission)
        if self._watched:
            self._set_timer(min(submission.deadline_s for submission in self._watched))
