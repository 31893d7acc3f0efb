"""Timeouts that adapt to a peer's response time, and that double after each missed response.

With a fixed timeout, a peer that is always slower than the timeout is never heard. A fixed timeout may therefore only
decide which response is sent first or which route is taken. Code that abandons a request and retries it must use an
`AdaptiveTimeout`.
"""

from typing import Final

PATIENCE_S_MAX: Final = 60.0
USUAL_S: Final = 15.0
"""A caller whose timeout is at most this long is told quickly that a group is unavailable."""


def spare_s(allowed_s: float) -> float:
    """Return how much of a caller's timeout may be spent waiting for unresponsive groups, which may only be slow or
    starting.
    """
    return max(0.0, allowed_s - USUAL_S) / 2


class Lateness:
    """A timeout for one kind of request to one peer: twice the latest observed response time."""

    def __init__(self) -> None:
        """Start without an observed response time."""
        self._took_s = 0.0

    def patience_s(self, least_s: float = 0.0, most_s: float = PATIENCE_S_MAX) -> float:
        """Return the timeout for the next request. A fast peer gets the minimum, `minimum_s`."""
        return max(least_s, min(2 * self._took_s, most_s))

    def answered(self, took_s: float) -> None:
        """Record that a response arrived after `took_s` seconds."""
        self._took_s = took_s

    def missed(self, waited_s: float) -> None:
        """Record that no response arrived within `waited_s` seconds."""
        self._took_s = max(self._took_s, waited_s)
