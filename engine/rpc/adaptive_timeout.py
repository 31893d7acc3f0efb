"""How long a peer is waited for: learned from its answers, and twice as long after each one that did not come.

A fixed patience never hears a peer that is later than that. So it may only decide who is answered first, or which way
is taken; whatever gives a question up, and asks it again, goes by a `Lateness`.
"""

from typing import Final

PATIENCE_S_MAX: Final = 60.0
USUAL_S: Final = 15.0
"""Who allows no more than this hears soon that a group is away."""


def spare_s(allowed_s: float) -> float:
    """Return how much of a caller's time is for groups that are silent: they may only be late, or be starting."""
    return max(0.0, allowed_s - USUAL_S) / 2


class Lateness:
    """Of one peer, with one kind of question."""

    def __init__(self) -> None:
        """None is known."""
        self._took_s = 0.0

    def patience_s(self, least_s: float = 0.0, most_s: float = PATIENCE_S_MAX) -> float:
        """Return how long to wait for the next answer. least_s: for a peer that is not late."""
        return max(least_s, min(2 * self._took_s, most_s))

    def answered(self, took_s: float) -> None:
        """An answer has come, after so long."""
        self._took_s = took_s

    def missed(self, waited_s: float) -> None:
        """None has come for so long."""
        self._took_s = max(self._took_s, waited_s)
