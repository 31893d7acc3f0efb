"""Computes the times at which the days and years of a report start, by the business calendar.

GetTotals uses this module directly. The commands, the jobs, the gateway and the console use it through
`operations.common.report_calendar`, so all interfaces agree with each other and with the report of a closed day.
"""

import time
from bisect import bisect_left
from datetime import date
from operator import attrgetter
from typing import NamedTuple

from engine.core.business_days import DAY_NS, CalendarState, ClosedDay
from engine.formatting import EPOCH
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.settings.days import FIRST_DAY, compute_cutoff
from postingengine.common.periods import parse_period
from postingengine.v1.totals_pb2 import GetTotalsRequest
from postingengine.v1.types_pb2 import BASIS_VALUE


class DayStart(NamedTuple):
    """The first nanosecond that belongs to a date or a later date."""

    time_ns: int
    ignores_cutoff: bool = False
    """Whether `time_ns` ends the previous business day in UTC, because its cutoff cannot separate value dates."""


def compute_day_start(days: CalendarState, day: date, *, by_value_date: bool) -> DayStart:
    """Return the time after the cutoff of the last business day before `day`.

    A weekend therefore starts at the same time as the Monday to which it belongs. Raises `CallFailed` if this host does
    not know the calendar's time zone.
    """
    if (previous := _find_previous_day(days, day.toordinal())) is None:
        return DayStart(ClosedDay(day.toordinal(), 0).date_ns)
    # A value date of midnight UTC names a business day, so the cutoff must lie between two such midnights.
    if by_value_date and not 0 <= previous.cut_ns - previous.date_ns < DAY_NS:
        return DayStart(previous.date_ns + DAY_NS, ignores_cutoff=True)
    return DayStart(previous.cut_ns + 1)


def _find_previous_day(days: CalendarState, day: int) -> ClosedDay | None:
    """Return the last business day before the ordinal `day`, or None if that day would precede 1970."""
    closed = days.closed
    index = bisect_left(closed, day, key=attrgetter("day"))
    logged = closed[index - 1] if index else None
    if logged and index < len(closed):
        return logged
    open_days = range(day - 1, logged.day if logged else FIRST_DAY, -1)
    if (ordinal := next(filter(days.calendar.is_business_day, open_days), None)) is None:
        return logged
    cutoff_ns = compute_cutoff(days.calendar, ordinal).cut_ns
    if closed:  # A changed calendar must not move a day past a logged cutoff.
        cutoff_ns = max(cutoff_ns, logged.cut_ns) if logged else min(cutoff_ns, closed[0].cut_ns)
    return ClosedDay(ordinal, cutoff_ns)


def find_year_start(days: CalendarState, last_ns: int | None, *, by_value_date: bool) -> date:
    """Return the 1 January that starts the year of a report's last nanosecond. None or a future time means now."""
    last_ns = min(time.time_ns(), last_ns or time.time_ns())
    year = date.fromordinal(EPOCH.toordinal() + last_ns // DAY_NS).year + 1
    while (
        year > EPOCH.year and compute_day_start(days, date(year, 1, 1), by_value_date=by_value_date).time_ns > last_ns
    ):
        year -= 1
    return date(year, 1, 1)


def resolve_period(days: CalendarState, query: GetTotalsRequest) -> tuple[int, int]:
    """Return `from_time` and `time` for a request that names a period or has no start. Raises `CallFailed`."""
    by_value_date = query.basis == BASIS_VALUE

    def compute_start_ns(day: date) -> int:
        return compute_day_start(days, day, by_value_date=by_value_date).time_ns

    if not query.period:
        return compute_start_ns(find_year_start(days, query.time, by_value_date=by_value_date)), query.time
    try:
        first, last = parse_period(query.period)
    except ValueError as error:
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, str(error), field="period")) from None
    return compute_start_ns(first), compute_start_ns(last + date.resolution) - 1
