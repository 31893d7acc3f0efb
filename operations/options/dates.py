"""The option `--calendar`, and the options such as `--at`, `--through` and `--month` whose dates it governs."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import date, timedelta
from functools import cached_property, partial, wraps
from typing import Any, Final, NamedTuple, Self

import click

from engine.exit_codes import EngineStopped
from operations.common.connection import Server
from operations.common.output import print_line, print_note
from operations.common.report_calendar import CALENDAR_NAMES, CalendarName, ReportCalendar
from operations.common.values import PointInTime, parse_date_or_time, parse_point_in_time
from operations.options.common import ParsedParamType
from postingengine.common.periods import YEAR_MAX, parse_period
from postingengine.v1.admin_service_pb2 import BusinessDays, ReadDaysRequest

PERIOD_BOUND: Final = ParsedParamType("time", parse_date_or_time)
POINT_IN_TIME: Final = ParsedParamType("time", parse_point_in_time)

calendar_option = click.option(
    "--calendar",
    type=click.Choice(CALENDAR_NAMES),
    help="Start each date at the cutoff of the business day before it (business), as `day report` does, or at "
    "midnight UTC (utc).  [default: business]",
)


def _parse_last_day(text: str) -> date:
    """Parse the value of `--through` to the day after it, which is the same bound for `--at`. Raises ValueError."""
    day = parse_date_or_time(text)
    if not isinstance(day, date) or day.year > YEAR_MAX:
        raise ValueError(f"{text!r} is not a date up to {YEAR_MAX}: write it as in 2026-11-30")
    return day + timedelta(days=1)


def _parse_named_period(unit: str, text: str) -> tuple[date, date]:
    first, last = parse_period(text)
    if last.month - first.month + 1 != _PERIOD_UNITS[unit][0]:
        raise ValueError(f"{text!r} is not a {unit}: write it as in {_PERIOD_UNITS[unit][1]}")
    return first, last + timedelta(days=1)


_PERIOD_UNITS: Final = {"month": (1, "2026-11"), "quarter": (3, "2026-Q4"), "year": (12, "2026")}
"""The number of months in each kind of period, and an example."""

through_option = click.option(
    "--through",
    "day_after",
    type=ParsedParamType("date", _parse_last_day),
    help="Include entries up to the end of this day.",
)


def choose_end(at: date | PointInTime | None, day_after: date | None) -> date | PointInTime | None:
    """Combine `--at` and `--through` to one value for `DateOptions.resolve_point`."""
    if at is not None and day_after is not None:
        raise click.UsageError("--at and --through cannot be combined: choose one")
    return at or day_after


class PeriodBounds(NamedTuple):
    """The start and the end of a report, as `--from` and `--at` would state them."""

    start: date | int
    end: date | PointInTime | None


def period_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that select a period, and pass them to the command as `period`, a `PeriodBounds`."""

    @wraps(command)
    def run(*arguments: Any, start: date | int, end: date | PointInTime | None, **options: Any) -> None:
        period = PeriodBounds(start, choose_end(end, options.pop("day_after")))
        for unit in _PERIOD_UNITS:
            if (bounds := options.pop(unit)) is not None:
                if any(period):
                    raise click.UsageError(f"--{unit} sets the start and the end: leave out the other dates")
                period = PeriodBounds(*bounds)
        command(*arguments, period=period, **options)

    options = [
        click.option(
            "--at",
            "end",
            type=POINT_IN_TIME,
            help="Include entries up to this time in UTC. A date means its start, so that whole day is left out.",
        ),
        through_option,
        click.option(
            "--from",
            "start",
            type=PERIOD_BOUND,
            default=0,
            help="Also show the opening balance at this time, and the movements since.",
        ),
        *(
            click.option(
                f"--{unit}",
                type=ParsedParamType(unit, partial(_parse_named_period, unit)),
                help=f"Report this entire {unit}, such as {example}.",
            )
            for unit, (_, example) in _PERIOD_UNITS.items()
        ),
    ]
    decorated: Callable[..., None] = run
    for option in reversed(options):
        decorated = option(decorated)
    return decorated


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
        with self._resolving():
            return self._calendar.resolve_date(bound, self._basis)

    def resolve_year_start(self, last_ns: int | None) -> int:
        """Return the start of the year of a report's last nanosecond, or of this year for None."""
        with self._resolving():
            return self._calendar.resolve_year_start(last_ns, self._basis)

    @contextmanager
    def _resolving(self) -> Iterator[None]:
        self._has_dates = True
        try:
            yield
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--calendar") from error
        except EngineStopped as error:
            message = f"the business calendar cannot be read ({error}): try again, or pass --calendar utc"
            raise EngineStopped(error.code, message) from error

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
            (print_note if is_for_programs else print_line)(self._calendar.describe())

    @cached_property
    def _calendar(self) -> ReportCalendar:
        return ReportCalendar(None if self.chosen == "utc" else self._read_days())
