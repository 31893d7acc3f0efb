"""The totals that the id index keeps for each original transfer (`engine.storage.ids.entries`)."""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.storage.ids.entries import ENDED_MASK
from engine.storage.jit import entry


class DependentTotals(NamedTuple):
    """The combined effect of reversals, commits, releases and expiries on n original transfers."""

    reversed: Words
    """For each of the `n` transfers, the total amount reversed, which is zero for a reservation. Shape (n, 2)."""
    expired: Words
    """For each of the `n` transfers, the amount released if it is an expired reservation, or zero. Shape (n, 2)."""
    ended: npt.NDArray[np.uint8]
    """For each of the `n` transfers, how its reservation ended, as a `ReservationEnd` value. Shape (n,).

    The value is 0 if the transfer has no COMMIT, RELEASE or EXPIRE row.
    """


def allocate_totals(count: int) -> DependentTotals:
    """Return the totals of `count` transfers that have no dependent transfer."""
    return DependentTotals(np.zeros((count, 2), np.uint64), np.zeros((count, 2), np.uint64), np.zeros(count, np.uint8))


@entry("void(u8[:, ::1], i8[::1], u8[:, ::1], u8[:, ::1], u1[::1])")
def split_dependent_sums(
    sums: Words,
    targets: npt.NDArray[np.int64],
    reversed_amounts: Words,
    expired_amounts: Words,
    ended: npt.NDArray[np.uint8],
) -> None:
    """Copy summed `FOLLOWED` entries, shape (n, 6), to the indexes `targets` in the fields of `DependentTotals`."""
    for index in range(len(sums)):
        target = targets[index]
        ended[target] = sums[index, 5] & ENDED_MASK
        amounts = expired_amounts if ended[target] else reversed_amounts
        amounts[target, 0], amounts[target, 1] = sums[index, 3], sums[index, 4]
