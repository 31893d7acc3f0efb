"""Resolves the parameters `at`, `from` and `to`, which take a time or a date."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date, timedelta
from typing import Final, Self

from apps.gateway import outputs
from apps.gateway.problems import invalid_field, quote_value
from apps.gateway.schema_types import DATE_PATTERN, CalendarName
from apps.gateway.sessions import Session
from apps.gateway.values import parse_date
from operations.common.report_calendar import ReportCalendar
from postingengine import parse_period
from postingengine.common.spelling import format_time, parse_time

DATE_MIN: Final = date(1970, 1, 3)
DATE_MAX: Final = date(2261, 12, 31)
_DATE: Final = re.compile(DATE_PATTERN)


class RequestDates:
    """Converts the times and dates of one request to nanoseconds. Its methods raise `ProblemError`."""

    def __init__(self, calendar: ReportCalendar, basis: str) -> None:
        self._calendar, self._basis = calendar, basis

    @classmethod
    async def load(
        cls,
        session: Session,
        name: CalendarName | None,
        *bounds: str | None,
        basis: str = "booked",
        has_days: bool = False,
    ) -> Self:
        """Prepare the calendar that a request names, or else the business calendar. Raises `Fault`.

        The business days are read only if one of `bounds` is a date, or if the request `has_days` in another form.
        """
        if name == "utc" or not (has_days or any(_DATE.fullmatch(text or "") for text in bounds)):
            return cls(ReportCalendar(), basis)
        return cls(ReportCalendar.from_client_days(await session.client.days()), basis)

    def parse_bound(self, text: str | None, field: str) -> int:
        """Parse `from` or `to`, or return 0 for None. A date means its start."""
        if text is None or not _DATE.fullmatch(text):
            return parse_time(text, field, is_lower_bound=field == "from")
        day = date.fromisoformat(parse_date(text, field))
        if day < DATE_MIN and field == "from":
            return 0
        if not DATE_MIN <= day <= DATE_MAX:
            raise invalid_field(field, f"must be between {DATE_MIN} and {DATE_MAX}; got {quote_value(text)}")
        with _requiring_calendar():
            return self._calendar.resolve_date(day, self._basis)

    def resolve_year_start(self, last_ns: int | None) -> int:
        """Return the start of the year of a report's last nanosecond, or of this year for None."""
        with _requiring_calendar():
            return self._calendar.resolve_year_start(last_ns, self._basis)

    def parse_at(self, text: str) -> int:
        """Return the last nanosecond that `at` includes. A date includes nothing of its own day."""
        return self.parse_bound(text, "at") - bool(_DATE.fullmatch(text))

    def parse_period(
        self, start: str | None, at: str | None, through: str | None, period: str
    ) -> tuple[int, int | None]:
        """Return the first and the last nanosecond that a report includes. 0 is the beginning, and None is now."""
        if period:
            if start or at or through:
                raise invalid_field("period", "sets the start and the end: leave out from, at and through")
            try:
                start, through = map(str, parse_period(period))
            except ValueError as error:
                raise invalid_field("period", f"is invalid: {error}") from None
        if through is not None:
            if at is not None:
                raise invalid_field("through", "cannot be combined with at: send only one of them")
            last_day = date.fromisoformat(parse_date(through, "through"))
            if not DATE_MIN <= last_day < DATE_MAX:
                raise invalid_field("through", f"must be from {DATE_MIN} and before {DATE_MAX}; got {last_day}")
            at = str(last_day + timedelta(days=1))
        from_ns, at_ns = self.parse_bound(start, "from"), None if at is None else self.parse_at(at)
        is_empty = at_ns is not None and start and self.render() and from_ns == at_ns + 1  # A weekend is empty.
        return from_ns - bool(is_empty), at_ns

    def render(self) -> list[outputs.ResolvedDate] | None:
        """Return the dates that were resolved, or None if the request has none."""
        name, starts = self._calendar.name, sorted(self._calendar.starts_ns.items())
        return [outputs.ResolvedDate(day.isoformat(), name, format_time(start_ns)) for day, start_ns in starts] or None


@contextmanager
def _requiring_calendar() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise invalid_field("calendar", f"cannot be used: {error}") from None
