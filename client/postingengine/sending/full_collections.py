"""Makes the garbage collector's full collections rarer while the calling process is overloaded.

The tasks of an overloaded event loop wait long enough to reach the collector's oldest generation. They then cause one
full collection after another, which finds no garbage and takes half of the process's time. Each of those pauses also
lengthens the backlog, so rejecting calls cannot end the overload.

The young generations are collected as usual, and full collections still happen, so memory stays bounded.
"""

import gc
import time
from typing import Final

THRESHOLD_FACTOR: Final = 20
DEFERRAL_S: Final = 2.0
"""The program's own threshold applies again after no call has been rejected for this long."""


class FullCollections:
    """Owns the threshold of the oldest generation during an overload. Any thread may use it."""

    def __init__(self) -> None:
        self._own_threshold: int | None = None
        self._until_s = 0.0

    def defer(self) -> None:
        """Raise the threshold for the next `DEFERRAL_S`."""
        self._until_s = time.monotonic() + DEFERRAL_S
        if self._own_threshold is None:
            young, middle, self._own_threshold = gc.get_threshold()
            gc.set_threshold(young, middle, THRESHOLD_FACTOR * self._own_threshold)
            if self._restore not in gc.callbacks:  # A timer would never fire if the event loop closed first.
                gc.callbacks.append(self._restore)

    def _restore(self, *_: object) -> None:
        if (own_threshold := self._own_threshold) is not None and time.monotonic() >= self._until_s:
            (young, middle, oldest), self._own_threshold = gc.get_threshold(), None
            if oldest == THRESHOLD_FACTOR * own_threshold:  # Otherwise the program has chosen a new threshold.
                gc.set_threshold(young, middle, own_threshold)


FULL_COLLECTIONS: Final = FullCollections()
