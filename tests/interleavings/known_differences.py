"""The known ways in which several groups respond unlike one group. The checker fails on every other difference.

Each entry needs a script of the same name in `examples/`. After a difference is fixed, the test of its script fails
until the entry and the script are deleted.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from tests.interleavings.history import History, Request, Step


class Mismatch(NamedTuple):
    """A step whose recorded response differs from the model's response at some position of an order."""

    history: History
    step: Step
    expected: str


class KnownDifference(NamedTuple):
    """A name, and the signatures of the observations that the difference excuses."""

    name: str
    response: Callable[[Mismatch], bool] | None = None
    """Whether a step may have its recorded response instead of the model's."""
    delay: Callable[[History, Request], bool] | None = None
    """Whether a request may finish late."""


KNOWN_DIFFERENCES: Final[tuple[KnownDifference, ...]] = ()
"""Empty, because scenarios have no invalid requests and no amounts near 2^127, which are the accepted differences."""
