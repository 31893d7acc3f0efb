"""Compares the cost of the largest request of a kind with that of a request a tenth as large."""

import statistics
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from bench.sizes.meter import Cost
from postingengine import InvalidRequest

FACTOR: Final = 10
RATIO_MAX: Final = 12.0
RESOLUTION: Final = Cost(cpu_ms=5.0, memory_mb=4.0)
"""A smaller cost counts as this much in a ratio, because timers and the allocator vary by about as much."""
CONFIRMING_RUNS: Final = 3
SIZE_REASONS: Final = ("CHAIN_TOO_LONG", "BATCH_TOO_LARGE")


class Growth(NamedTuple):
    """The costs of a request of `size` items and of a request a tenth as large."""

    size: int
    small: Cost
    large: Cost

    @property
    def cpu_ratio(self) -> float:
        """The large request's CPU time as a multiple of the small request's."""
        return self.large.cpu_ms / max(self.small.cpu_ms, RESOLUTION.cpu_ms)

    @property
    def memory_ratio(self) -> float:
        """The large request's memory as a multiple of the small request's."""
        return self.large.memory_mb / max(self.small.memory_mb, RESOLUTION.memory_mb)

    @property
    def is_superlinear(self) -> bool:
        """Whether either ratio exceeds `RATIO_MAX`."""
        return max(self.cpu_ratio, self.memory_ratio) > RATIO_MAX


def measure_growth(measure: Callable[[int], Cost], size: int, runs: int) -> Growth:
    """Return the median costs of `runs` pairs of requests. A superlinear result needs `CONFIRMING_RUNS` pairs.

    If the cluster rejects the size, a tenth less is tried, because some limits depend on the accounts of a request.
    The large request goes first, so that costs which occur only once cannot lower a ratio.
    """
    small_costs, large_costs = list[Cost](), list[Cost]()
    while True:
        try:
            large_costs.append(measure(size))
        except InvalidRequest as fault:
            size -= size // FACTOR
            if fault.reason not in SIZE_REASONS or size < FACTOR:
                raise
            small_costs, large_costs = [], []
            continue
        small_costs.append(measure(size // FACTOR))
        growth = Growth(size, _median(small_costs), _median(large_costs))
        if len(large_costs) >= max(runs, CONFIRMING_RUNS if growth.is_superlinear else 1):
            return growth


def _median(costs: Sequence[Cost]) -> Cost:
    return Cost(*(round(statistics.median(values), 1) for values in zip(*costs, strict=True)))
