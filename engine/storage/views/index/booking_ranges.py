"""Describes the booking times of a view run's posted transfers as a short table of ranges.

A transfer that another group decided is booked a little before its journal row's timestamp, so an account's entries are
not quite in booking order. Under bulk traffic between groups that affects every account. A second, sorted list of
entries with their times would make the run four times as large.

A settlement books consecutive rows a nanosecond apart, as a block does for its other rows. A run therefore stores one
*range* per such stretch of rows, and a query computes the booking times of the account that it reads.

For example, the rows at offsets 0 to 99 are booked from time 5000 on, and a settlement books the rows at offsets 100 to
199 from time 4000 on. The table has the starts (0, 100) and the times (5000, 4000), so row 130 is booked at 4030.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.storage.jit import entry

TRANSFERS_PER_RANGE_MIN: Final = 16
"""The table is used only if its ranges are this long on average, because a query reads most pages of the table."""


class BookingRanges(NamedTuple):
    """The `r` ranges of one run, in each of which the booking time grows by one nanosecond per journal row."""

    starts: npt.NDArray[np.uint32]
    """The ascending offset of each range's first row from the run's first position. Shape (r,)."""
    times: npt.NDArray[np.uint64]
    """The booking time of each range's first row. Shape (r,)."""

    def look_up(self, offsets: npt.NDArray[np.uint32]) -> npt.NDArray[np.uint64]:
        """Return the booking times of the posted transfers at `offsets`, shape (n,)."""
        indexes = self.starts.searchsorted(offsets, "right") - 1
        times: npt.NDArray[np.uint64] = self.times[indexes] + (offsets - self.starts[indexes])
        return times


def find_booking_ranges(offsets: npt.NDArray[np.uint32], booked_ns: npt.NDArray[np.uint64]) -> BookingRanges | None:
    """Describe the booking times of the transfers at ascending `offsets`. Returns None if ranges are too short."""
    count_max = len(offsets) // TRANSFERS_PER_RANGE_MIN
    starts, times = np.empty(count_max, np.uint32), np.empty(count_max, np.uint64)
    count = _list_ranges(offsets, booked_ns, starts, times)
    return BookingRanges(starts[:count], times[:count]) if count > 0 else None


@entry("i8(u4[::1], u8[::1], u4[::1], u8[::1])")
def _list_ranges(
    offsets: npt.NDArray[np.uint32],
    booked_ns: npt.NDArray[np.uint64],
    starts: npt.NDArray[np.uint32],
    times: npt.NDArray[np.uint64],
) -> int:
    """Write the ranges to `starts` and `times`, and return their number, or -1 if they do not fit."""
    count, origin_ns = 0, np.uint64(0)
    for index in range(len(offsets)):
        if count == 0 or booked_ns[index] - np.uint64(offsets[index]) != origin_ns:
            if count == len(starts):
                return -1
            starts[count], times[count] = offsets[index], booked_ns[index]
            count, origin_ns = count + 1, booked_ns[index] - np.uint64(offsets[index])
    return count
