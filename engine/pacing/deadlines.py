"""The time by which a server must respond to a call, and one timer that enforces many such deadlines."""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, Protocol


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


# A server responds shortly before the caller's deadline, so that the caller receives a specific fault instead of a bare
# timeout.

DEADLINE_MARGIN_FRACTION: Final = 0.2
"""Fraction of the time until a caller's deadline that the server reserves for sending an error response."""
DEADLINE_MARGIN_S_MAX: Final = 0.25
"""Maximum seconds before a caller's deadline that the server reserves for sending an error response."""


def time_to_answer_s(left_s: float) -> float:
    """Return how much of the caller's remaining time the server may use before it must respond."""
    return left_s - min(DEADLINE_MARGIN_FRACTION * left_s, DEADLINE_MARGIN_S_MAX)
