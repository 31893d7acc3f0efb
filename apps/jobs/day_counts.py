"""How many days of interest lie between two dates, by the conventions of banks. In whole numbers."""

from collections.abc import Callable
from datetime import date, timedelta
from typing import Final, NamedTuple

_DAY: Final = timedelta(days=1)
_31ST: Final = 31
_FEBRUARY: Final = 2


class Basis(NamedTuple):
    """A convention."""

    days: Callable[[date, date], int]
    """From a date until another one that is no earlier."""
    year: int
    """Days for which a year's rate is paid."""

    def earned(self, start: date, end: date) -> int:
        """Return for how many days an amount earns that arrived on a date, until another one.

        They are counted up to the next first of a month, less what all amounts earn from `end` until then. By 30/360
        alone that is another number at times: its 31st, and the end of February, depend on the start. So an amount that
        came and went would earn on such a day, and owe it on the next, for ever.
        """
        first = end.replace(day=1)
        behind = (first + 31 * _DAY).replace(day=1)
        return self.days(start, behind) - (self.days(first, behind) - self.days(first, end))

    def held(self, start: date, end: date) -> int:
        """Return for how many days an amount earns that was there before a date, from that until another one."""
        first = start.replace(day=1)
        return self.earned(first, end) - self.earned(first, start)


def _actual(start: date, end: date) -> int:
    return (end - start).days


def _european(start: date, end: date) -> int:
    """Each month has 30 days: a 31st counts as the 30th."""
    return _months_of_30(start, end, min(start.day, 30), min(end.day, 30))


def _american(start: date, end: date) -> int:
    """The same, but a 31st at the end counts as such unless the start is a last day, which that of February is too."""
    first, last = start.day, end.day
    if _ends_february(start):
        first = 30
        last = 30 if _ends_february(end) else last
    first = min(first, 30)
    return _months_of_30(start, end, first, 30 if last == _31ST and first == 30 else last)


def _months_of_30(start: date, end: date, first: int, last: int) -> int:
    return 360 * (end.year - start.year) + 30 * (end.month - start.month) + last - first


def _ends_february(day: date) -> bool:
    return day.month == _FEBRUARY and (day + _DAY).month != _FEBRUARY


BASES: Final = {
    "ACT/365": Basis(_actual, 365),
    "ACT/360": Basis(_actual, 360),
    "30E/360": Basis(_european, 360),
    "30/360": Basis(_american, 360),
}
"""By the names that people use; 30/360 is that of the United States."""
TOLD: Final = {"ACT/365": "Actual/365 (fixed)", "ACT/360": "Actual/360", "30E/360": "30E/360", "30/360": "30/360 (US)"}
"""As contracts name them."""
