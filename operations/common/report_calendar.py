"""Converts the dates of reports to times, by the business calendar or at midnight UTC.

The commands, the jobs, the HTTP gateway and the console all use `ReportCalendar.resolve_date`, so that they agree with
each other and with the report of a closed day.
"""

from bisect import bisect_left
from collections.abc import Sequence
from datetime import date
from typing import Final, Literal, Self, TypeAlias, get_args

import postingengine
from engine.core.business_days import DAY_NS, Calendar
from engine.rpc.faults import CallFailed
from engine.settings.days import FIRST_DAY, compute_cutoff, parse_calendar
from operations.common.values import TIME_NS_MAX, day_start_ns, format_timestamp
from postingengine.v1.admin_service_pb2 import BusinessCalendar, BusinessDay, BusinessDays

CalendarName: TypeAlias = Literal["utc", "business"]
CALENDAR_NAMES: Final[tuple[CalendarName, ...]] = get_args(CalendarName)


class AmbiguousValueDates(ValueError):
    """Raised if no single time separates the value dates of two business days."""


class ReportCalendar:
    """Divides time into the days of one report, and remembers the dates that it has resolved."""

    def __init__(self, days: BusinessDays | None = None, earlier_days: Sequence[BusinessDay] = ()) -> None:
        """Follow a cluster's business days, or UTC days if `days` is None.

        `earlier_days` holds cutoffs of days before the first closed day. Other days that are not closed follow the
        current business calendar.
        """
        self.name: CalendarName = "utc" if days is None else "business"
        self.starts_ns: dict[date, int] = {}
        """The first nanosecond of each date that was resolved."""
        self._days, self._closed = days, [*earlier_days, *(days.closed if days else ())]

    @classmethod
    def from_client_days(cls, days: postingengine.BusinessDays) -> Self:
        """Follow the business days that the client's `days` has returned."""
        calendar = BusinessCalendar(
            time_zone=days.time_zone, ends=days.cutoff_minutes, weekend=days.weekend, holidays=days.holidays
        )
        closed = [BusinessDay(date=day.date, cut=day.until - 1) for day in days.closed if day.until]
        return cls(BusinessDays(calendar=calendar, closed=closed, next=BusinessDay(date=days.next.date)))

    def resolve_date(self, day: date, basis: str = "booked") -> int:
        """Return the first nanosecond that belongs to `day` or a later date. `basis` is "booked" or "value".

        In the business calendar, that time follows the cutoff of the last business day before `day`. A weekend
        therefore starts at the same time as the Monday to which it belongs.

        Raises `AmbiguousValueDates`, or ValueError if this host does not know the calendar's time zone.
        """
        start_ns = day_start_ns(day)
        if self._days is not None and (previous := self._find_previous_day(self._days, day)) is not None:
            previous_day, cutoff_ns = previous
            # A value date of midnight UTC names a business day, so the cutoff must lie between two such midnights.
            if basis == "value" and not 0 <= cutoff_ns - day_start_ns(previous_day) < DAY_NS:
                raise AmbiguousValueDates(
                    f"the business day {previous_day} ends at {format_instant(cutoff_ns + 1)}, on another date in UTC, "
                    "so a report by value date cannot follow the business calendar: use booking times, or UTC days"
                )
            start_ns = cutoff_ns + 1
        self.starts_ns[day] = min(start_ns, TIME_NS_MAX)
        return self.starts_ns[day]

    def describe(self) -> str:
        """Return a sentence without a period that says how the resolved dates were read, or "" if there were none."""
        if not self.starts_ns:
            return ""
        if self._days is None:
            return "days start at midnight UTC"
        starts = (f"{day} starts at {format_instant(start_ns)}" for day, start_ns in sorted(self.starts_ns.items()))
        return f"days follow the business calendar: {', and '.join(starts)}"

    def _find_previous_day(self, days: BusinessDays, day: date) -> tuple[date, int] | None:
        """Return the last business day before `day` with its cutoff, or None if that day would precede 1970."""
        closed = self._closed
        index = bisect_left(closed, day.isoformat(), key=lambda closed_day: closed_day.date)
        logged = (date.fromisoformat(closed[index - 1].date), closed[index - 1].cut) if index else None
        if logged and (index < len(closed) or day.isoformat() <= days.next.date):
            return logged
        calendar = _parse_calendar(days)
        open_days = range(day.toordinal() - 1, logged[0].toordinal() if logged else FIRST_DAY, -1)
        if (ordinal := next(filter(calendar.is_business_day, open_days), None)) is None:
            return logged
        cutoff_ns = compute_cutoff(calendar, ordinal).cut_ns
        if closed:  # A changed calendar must not move a day past a logged cutoff.
            cutoff_ns = max(cutoff_ns, logged[1]) if logged else min(cutoff_ns, closed[0].cut)
        return date.fromordinal(ordinal), cutoff_ns


def format_instant(time_ns: int) -> str:
    """Format a time with its time of day even at midnight, because a bare date would look like an included day."""
    text = format_timestamp(time_ns)
    return text if "T" in text or time_ns % DAY_NS or not text else f"{text}T00:00:00Z"


def describe_coverage(basis: str, from_ns: int, last_ns: int) -> str:
    """Say which transfers a report includes. Both times are inclusive, and `from_ns` is 0 without a start.

    A date stands for its entire day in UTC.
    """
    start = f" from {format_timestamp(from_ns)}" if from_ns else ""
    end = format_instant(last_ns) if (last_ns + 1) % DAY_NS else format_timestamp(last_ns + 1 - DAY_NS)
    return f"{'value dates' if basis == 'value' else 'booked'}{start} up to and including {end}"


def _parse_calendar(days: BusinessDays) -> Calendar:
    try:
        return parse_calendar(days.calendar, 0)
    except CallFailed:
        raise ValueError(
            f"this machine does not know the business calendar's time zone {days.calendar.time_zone!r}: update "
            "tzdata, or use UTC days"
        ) from None
