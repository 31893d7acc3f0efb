"""Converts the dates in a visitor's form to times, for reports, statements and lists of transfers."""

import time
from collections.abc import Mapping
from datetime import date, timedelta
from typing import Final, NamedTuple

from apps.console.forms import parse_choice
from engine.exit_codes import EngineStopped
from operations.common.connection import Server
from operations.common.report_calendar import CALENDAR_NAMES, ReportCalendar
from operations.options.common import parse_day
from postingengine.common.periods import parse_period
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

DATE_MAX: Final = date(2261, 12, 31)


class Period(NamedTuple):
    """The times that a visitor's dates stand for."""

    from_ns: int = 0
    """The first nanosecond of the period, or 0 if it has no start."""
    to_ns: int = 0
    """The first nanosecond after the period, or 0 if it has no end."""
    calendar: str = ""
    """The name of the calendar that was used, or "" if the visitor gave no date."""
    description: str = ""
    """A sentence without a period that says how the dates were read."""

    @property
    def is_empty(self) -> bool:
        """Whether the period has no length, as a weekend of the business calendar."""
        return 0 < self.to_ns <= self.from_ns

    @property
    def closing_label(self) -> str:
        """The name of the balance after the period's last line, which is final only after the period has ended."""
        return "closing balance" if 0 < self.to_ns <= time.time_ns() else "balance so far"


NO_TIME: Final = Period(1, 1)
"""An empty period, which stands in for invalid dates."""


class PeriodQuery(NamedTuple):
    """The dates that a visitor's form sends. An empty text selects the default."""

    start: str = ""
    """The first day of the period."""
    end: str = ""
    """The last day of the period, inclusive."""
    calendar: str = ""
    """The name of the calendar. The default is the business calendar."""
    period: str = ""
    """A month, quarter or year, in place of `start` and `end`."""

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, str]) -> PeriodQuery:
        """Return the dates of a URL, without validating them."""
        return cls(*(parameters.get(name, "").strip() for name in cls._fields))

    @property
    def days(self) -> tuple[date | None, date | None]:
        """The first and the last day. Raises ValueError for an invalid query."""
        if self.period and (self.start or self.end):
            raise ValueError("a period sets the start and the end: clear either the period or the dates")
        if self.period:
            return parse_period(self.period.strip().upper())
        return _parse_date(self.start) if self.start else None, _parse_date(self.end) if self.end else None

    def resolve(self, server: Server, basis: str = "booked", *, starts_with_year: bool = False) -> Period:
        """Return the period. This blocks while it reads the business days.

        With `starts_with_year`, a period without a start begins with the year in which it ends.
        Raises ValueError for an invalid query, and `EngineStopped` if the business days cannot be read.
        """
        parse_choice(self.calendar, "calendar", CALENDAR_NAMES)
        first, last = self.days
        if first and last and first > last:
            raise ValueError(f"the period starts on {first}, after its end on {last}: swap the dates")
        if not (first or last or starts_with_year):
            return Period()
        try:
            days = None if self.calendar == "utc" else server.call(server.admin.ReadDays, ReadDaysRequest()).days
        except EngineStopped as error:
            message = f"the business calendar cannot be read ({error}): try again, or choose UTC days"
            raise EngineStopped(error.code, message) from error
        calendar = ReportCalendar(days)
        from_ns = calendar.resolve_date(first, basis) if first else 0
        to_ns = calendar.resolve_date(last + timedelta(days=1), basis) if last else 0
        if starts_with_year and not first:
            from_ns = calendar.resolve_year_start(to_ns - 1 if to_ns else None, basis)
        return Period(from_ns, to_ns, calendar.name, calendar.describe())


def _parse_date(text: str) -> date:
    if (day := parse_day(text)) > DATE_MAX:
        raise ValueError(f"the date {text} is after {DATE_MAX}: choose an earlier date")
    return day
