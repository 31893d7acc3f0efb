"""Estimates from a group's recent response times whether its requests wait for processors, a network or a disk.

Distance delays every request by about the same time, however small the request is. A busy processor delays requests
unevenly, or in proportion to their size. Overlapping requests helps only in the first case, and costs CPU in both.
"""

from collections import deque
from typing import Final

PROCESSING_S_MIN: Final = 0.004
PROCESSING_S_PER_LOAD: Final = 0.0001
PROCESSING_S_MAX: Final = 0.04
"""A generous estimate of the time that a request needs on idle processors, given its load (`Item.load`)."""
SAMPLES: Final = 12
DISTANCE_S_MIN: Final = 0.01
"""A group is distant if the lower quartile of its response times exceeds the processing time by this much."""
QUARTILE_RATIO_MAX: Final = 1.25
"""A distant group's upper quartile is at most this multiple of its lower quartile."""
UNEVEN_DISTANCE_S_MIN: Final = 0.06
"""From this lower quartile on, a lightly loaded group is distant even if its response times are uneven."""
STALL_FACTOR: Final = 3
STALL_S_MAX: Final = 0.25
"""A near group has stalled after `STALL_FACTOR` times its upper quartile, or after this time."""


class LatencyEstimate:
    """The recent response times of one group."""

    def __init__(self) -> None:
        self.durations_s = deque[float](maxlen=SAMPLES)
        self.is_distant = False
        """The judgment of the latest `compute_overdue_s`."""

    def compute_overdue_s(self, load: int) -> float:
        """Return how long later items should wait for a request, given the load in flight."""
        processing_s = min(PROCESSING_S_MIN + PROCESSING_S_PER_LOAD * load, PROCESSING_S_MAX)
        durations_s = sorted(self.durations_s) or [0.0]
        low_s, high_s = durations_s[len(durations_s) // 4], durations_s[-1 - len(durations_s) // 4]
        is_even = high_s <= QUARTILE_RATIO_MAX * low_s
        may_be_uneven = low_s >= UNEVEN_DISTANCE_S_MIN and processing_s < PROCESSING_S_MAX
        self.is_distant = low_s >= processing_s + DISTANCE_S_MIN and (is_even or may_be_uneven)
        return processing_s if self.is_distant else min(max(processing_s, STALL_FACTOR * high_s), STALL_S_MAX)
