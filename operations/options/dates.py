"""The option `--calendar`, and the options `--at`, `--from` and `--to` whose dates it governs."""

from collections.abc import Callable
from datetime import date
from functools import cached_property
from typing import Final, Self

import click

from operations.common.connection import Server
from operations.common.output import print_line, print_note
from operations.common.report_calendar import CALENDAR_NAMES, CalendarName, ReportCalendar
from operations.common.values import PointInTime, parse_date_or_time, parse_point_in_time
from operations.options.common import ParsedParamType
from postingengine.v1.admin_service_pb2 import BusinessDays, ReadDaysRequest

PERIOD_BOUND: Final = ParsedParamType("time", parse_date_or_time)
POINT_IN_TIME: Final = ParsedParamType("time", parse_point_in_time)

calendar_option = click.option(
    "--calendar",
    type=click.Choice(CALENDAR_NAMES),
    help="Start each date at midnight UTC (utc), or at the cutoff of the business day before it (business), as "
    "`day report` does.  [default: utc]",
)


class DateOptions:
    """Resolves the dates in one command's options, and tells the user which calendar was used."""

    def __init__(
        self, chosen: CalendarName | None, read_days: Callable[[], BusinessDays], basis: str = "booked"
    ) -> None:
        """Take the value of `--calendar`. `read_days` is called only if a date needs the business calendar."""
        self.chosen, self._read_days, self._basis, self._has_dates = chosen, read_days, basis, False

    @classmethod
    def from_server(cls, chosen: CalendarName | None, server: Server, basis: str = "booked") -> Self:
        """Resolve dates by the business days of a running cluster."""
        return cls(chosen, lambda: server.call(server.admin.ReadDays, ReadDaysRequest()).days, basis)

    @property
    def used(self) -> CalendarName | None:
        """The calendar that was used, or None if the options had no date."""
        return self._calendar.name if self._has_dates else None

    def resolve_bound(self, bound: date | int) -> int:
        """Return the value of `--from` or `--to` in nanoseconds. A date means its start."""
        if not isinstance(bound, date):
            return bound
        self._has_dates = True
        try:
            return self._calendar.resolve_date(bound, self._basis)
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--calendar") from error

    def resolve_point(self, at: date | PointInTime) -> PointInTime:
        """Return the value of `--at`. A date means its start, before the transfers of that day."""
        if not isinstance(at, date):
            return at
        start_ns = self.resolve_bound(at)
        return PointInTime(start_ns, start_ns - 1)

    def print_calendar(self, *, is_for_programs: bool = False) -> None:
        """Print how the dates were read, if there were any.

        With JSON or CSV, the line goes to standard error, and only after `--calendar`, because older scripts may parse
        both streams.
        """
        if self._has_dates and (self.chosen or not is_for_programs):
            hint = "" if self.chosen else "; `--calendar business` follows the business calendar"
            (print_note if is_for_programs else print_line)(self._calendar.describe() + hint)

    @cached_property
    def _calendar(self) -> ReportCalendar:
        return ReportCalendar(self._read_days() if self.chosen == "business" else None)
