"""The measured scaling curve, from which `groups add --check` estimates the gain of a new group."""

from typing import Final

import numpy as np

CURVE: Final[dict[int, tuple[tuple[float, float], ...]]] = {
    # groups: (crossing share, throughput ratio) of the partitioned, the tuned and the untuned layout
    2: ((0.0, 1.86), (0.06, 1.33), (0.63, 0.63)),
    4: ((0.0, 3.04), (0.09, 1.66), (0.85, 0.63)),
}
"""The wallet mix's throughput relative to one group of the same build, by the share of transfers that cross groups.

Each group has one replica, and shares one emulated core with its router. The shares of a row must ascend. The
values are those of "More groups" in `docs/reference/measurements.md`. To measure them again, copy the
columns `cross-group` (as a fraction) and `measured scale-out` of this command into the table:

    posting-engine bench scale-out --shapes 2x1,4x1 --layout partitioned,tuned,untuned --warm-up 3 --rounds 3
"""


def estimate_cost(groups: float, crossing_share: float) -> float:
    """Return the work per payment on a cluster, relative to a cluster of one group.

    The cost is linear between the measured points, and equals that of the nearest point outside them.
    """
    costs = {1: 1.0}
    for count, points in sorted(CURVE.items()):
        shares, ratios = np.transpose(points)
        costs[count] = float(np.interp(crossing_share, shares, count / ratios))
    return float(np.interp(groups, list(costs), list(costs.values())))
