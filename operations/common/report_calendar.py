"""Converts the dates of reports to times, by the business calendar or at midnight UTC.

The commands, the jobs, the HTTP gateway and the console all use `ReportCalendar`, and all of them follow the business
calendar unless the user chooses UTC.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import date
from typing import Final, Literal, Self, TypeAlias, get_args

import postingengine
from engine.core.business_days import DAY_NS, Calendar, CalendarState
from engine.rpc.faults import CallFailed
from engine.settings.days import read_days_message
from engine.settings.report_days import compute_day_start, find_year_start
from operations.common.values import day_start_ns, format_timestamp
from postingengine.common.spelling import TIME_NS_MAX
from postingengine.v1.admin_service_pb2 import BusinessCalendar, BusinessDay, BusinessDays, EarlierCalendar

CalendarName: TypeAlias = Literal["utc", "business"]
CALENDAR_NAMES: Final[tuple[CalendarName, ...]] = get_args(CalendarName)


class ReportCalendar:
    """Divides time into the days of one report, and remembers the dates that it has resolved."""

    def __init__(self, days: BusinessDays | None = None, earlier_days: Sequence[BusinessDay] = ()) -> None:
        """Follow a cluster's business days, or UTC days if `days` is None.

        `earlier_days` holds cutoffs of days before the first closed day. Other days that are not closed follow the
        business calendar.
        """
        self.name: CalendarName = "utc" if days is None else "business"
        self.starts_ns: dict[date, int] = {}
        """The first nanosecond of each date that was resolved."""
        self._days, self._has_unusable_cutoff = CalendarState(), False
        if days is not None:
            closed = [*earlier_days, *days.closed]
            self._days = read_days_message(
                BusinessDays(calendar=days.calendar, earlier_calendars=days.earlier_calendars, closed=closed)
            )

    @classmethod
    def from_client_days(cls, days: postingengine.BusinessDays) -> Self:
        """Follow the business days that the client's `days` has returned."""

        def encode(zone: str, ends: int, weekend: Sequence[int], holidays: Sequence[str]) -> BusinessCalendar:
            return BusinessCalendar(time_zone=zone, ends=ends, weekend=weekend, holidays=holidays)

        message = BusinessDays(
            calendar=encode(days.time_zone, days.cutoff_minutes, days.weekend, days.holidays),
            earlier_calendars=[
                EarlierCalendar(through=earlier[0], calendar=encode(*earlier[1:])) for earlier in days.earlier_calendars
            ],
            closed=[BusinessDay(date=day.date, cut=day.until - 1) for day in days.closed if day.until],
        )
        return cls(message)

    def resolve_date(self, day: date, basis: str = "booked") -> int:
        """Return the first nanosecond that belongs to `day` or a later date. `basis` is "booked" or "value".

        Raises ValueError if this host does not know the calendar's time zone.
        """
        with _requiring_known_zone(self._days.calendar):
            start = compute_day_start(self._days, day, by_value_date=basis == "value")
        self._has_unusable_cutoff |= start.ignores_cutoff
        self.starts_ns[day] = min(start.time_ns or day_start_ns(day), TIME_NS_MAX)  # Early dates have a special form.
        return self.starts_ns[day]

    def resolve_year_start(self, last_ns: int | None, basis: str) -> int:
        """Return the start of the year of a report's last nanosecond, or of this year for None. Raises ValueError.

        Financial statements without a start cover that year, so that earlier years' results appear separately.
        """
        with _requiring_known_zone(self._days.calendar):
            first_day = find_year_start(self._days, last_ns, by_value_date=basis == "value")
        return self.resolve_date(first_day, basis)

    def describe(self) -> str:
        """Return a sentence without a period that says how the resolved dates were read, or "" if there were none."""
        if not self.starts_ns:
            return ""
        reason = ", because the business days' cutoffs do not separate value dates" * self._has_unusable_cutoff
        if all(start_ns == min(day_start_ns(day), TIME_NS_MAX) for day, start_ns in self.starts_ns.items()):
            return f"days start at midnight UTC{reason}"
        starts = (f"{day} starts at {format_instant(start_ns)}" for day, start_ns in sorted(self.starts_ns.items()))
        return f"days follow the business calendar: {', and '.join(starts)}{reason}"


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
    if from_ns > last_ns:  # Such as a future month, or a weekend of the business calendar.
        return f"for an empty period, with the balances up to and including {end}"
    return f"{'value dates' if basis == 'value' else 'booked'}{start} up to and including {end}"


@contextmanager
def _requiring_known_zone(calendar: Calendar) -> Iterator[None]:
    try:
        yield
    except CallFailed:
        zones = " or ".join(
            map(repr, dict.fromkeys([calendar.zone, *(rules.zone for _, rules in calendar.earlier or ())]))
        )
        message = (
            f"this machine does not know the business calendar's time zone {zones}: update tzdata, or use UTC days"
        )
        raise ValueError(message) from None
