"""Day count conventions, which give the number of interest days between two dates. All arithmetic is in integers."""

from collections.abc import Callable
from datetime import date, timedelta
from typing import Final, NamedTuple

_DAY: Final = timedelta(days=1)
_31ST: Final = 31
_FEBRUARY: Final = 2


class DayCountConvention(NamedTuple):
    """A day count convention, such as Actual/365."""

    count_days: Callable[[date, date], int]
    """Counts the interest days from a start date to an end date that is not earlier."""
    days_per_year: int
    """The number of interest days in a year."""

    def count_days_since_arrival(self, start: date, end: date) -> int:
        """Return the interest days until `end` of an amount that arrived on `start`.

        The days are counted to the first of the month after `end`, minus the days that every amount earns from `end`
        until then. Plain 30/360 sometimes gives another number, because its treatment of the 31st and of the end of
        February depends on the start date. An amount that had arrived and left again would then keep earning on such a
        day and owing on the next.
        """
        month_start = end.replace(day=1)
        next_month_start = (month_start + 31 * _DAY).replace(day=1)
        return self.count_days(start, next_month_start) - (
            self.count_days(month_start, next_month_start) - self.count_days(month_start, end)
        )

    def count_days_held(self, start: date, end: date) -> int:
        """Return the interest days from `start` to `end` of an amount that was already in the account before
        `start`.
        """
        month_start = start.replace(day=1)
        return self.count_days_since_arrival(month_start, end) - self.count_days_since_arrival(month_start, start)


def _count_actual(start: date, end: date) -> int:
    return (end - start).days


def _count_30e_360(start: date, end: date) -> int:
    """Count days by 30E/360, in which each month has 30 days and the 31st counts as the 30th."""
    return _count_30_day_months(start, end, min(start.day, 30), min(end.day, 30))


def _count_30_360_us(start: date, end: date) -> int:
    """Count days by 30/360 (US).

    This differs from 30E/360 in two ways. A start on the last day of February counts as the 30th, and an end on the
    31st counts as the 30th only if the start does.
    """
    start_day, end_day = start.day, end.day
    if _is_end_of_february(start):
        start_day = 30
        end_day = 30 if _is_end_of_february(end) else end_day
    start_day = min(start_day, 30)
    return _count_30_day_months(start, end, start_day, 30 if end_day == _31ST and start_day == 30 else end_day)


def _count_30_day_months(start: date, end: date, first: int, last: int) -> int:
    return 360 * (end.year - start.year) + 30 * (end.month - start.month) + last - first


def _is_end_of_february(day: date) -> bool:
    return day.month == _FEBRUARY and (day + _DAY).month != _FEBRUARY


CONVENTIONS: Final = {
    "ACT/365": DayCountConvention(_count_actual, 365),
    "ACT/360": DayCountConvention(_count_actual, 360),
    "30E/360": DayCountConvention(_count_30e_360, 360),
    "30/360": DayCountConvention(_count_30_360_us, 360),
}
"""The supported conventions by their usual short names. 30/360 is the US variant."""
CONVENTION_NAMES: Final = {
    "ACT/365": "Actual/365 (fixed)",
    "ACT/360": "Actual/360",
    "30E/360": "30E/360",
    "30/360": "30/360 (US)",
}
"""The name of each convention as contracts write it."""
