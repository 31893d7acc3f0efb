"""Checks that the statements of a locked period never change.

The accountant locks recent days, and records the trial balance, the balance sheet and the income statement of several
periods that end with them, by booking time and by value date. It reads one of these records again after each operation
other than a write, and all of them after each probe and recovery, and at the end. It resolves dates as the commands do.

A recovery may lose the transfers of a locked day, so it drops the records that are newer than its last safe write. The
accountant then records the period that the new cluster reports as locked, which must not change either.
"""

from collections.abc import Awaitable, Callable, Iterator
from datetime import date, timedelta
from itertools import product
from typing import Any, Final, NamedTuple

from engine.core.business_days import DAY_NS
from operations.common.report_calendar import ReportCalendar
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.chart_pb2 import ChartCode
from postingengine.v1.totals_pb2 import GetTotalsRequest
from tests.checker.caller import ATTEMPT_S, send
from tests.checker.disasters import events
from tests.checker.disasters.books import Books
from tests.checker.disasters.cluster import DisasterCluster
from tests.checker.violations import Violation
from tests.equality.cluster import ROUTER
from tests.equality.play import DATE, day_ns

CHARTS: Final = (
    ("income", "liability", "equity"),
    ("expense", "asset", "liability"),
    ("liability", "income", "asset"),
    ("equity", "income", "expense"),
)
"""The types of the three codes that the checker's accounts have. Equity codes receive closing entries."""
FIRST_DAY: Final = date.fromisoformat(DATE)
SUM_FIELDS: Final = ("opening", "debits", "credits", "debit_balance", "credit_balance")

Call = Callable[[Any], Awaitable[Any]]
"""A function that returns the response to a request, or None if that request has failed."""


class Period(NamedTuple):
    """The options of one report."""

    basis: str
    first: date | None = None
    """The first day. Without it, the engine starts at the beginning of the year."""
    last: date | None = None
    name: str = ""
    """A month that the engine resolves, in place of both days."""


class _Record(NamedTuple):
    figures: list[object]
    recorded_s: float


class Accountant:
    """Locks days, changes the calendar and the chart, and compares the statements of locked periods."""

    def __init__(self, cluster: DisasterCluster, books: Books) -> None:
        self._cluster, self._books = cluster, books
        self._records, self._has_chart, self._has_tried_lock = dict[Period, _Record](), False, False

    def count_days(self) -> int:
        """Return the number of midnights in UTC since the history began."""
        return (day_ns(0) + int(self._cluster.loop.time() * 1e9)) // DAY_NS - day_ns(0) // DAY_NS

    def _find_day(self, days_ago: int) -> date:
        return FIRST_DAY + timedelta(self.count_days() - days_ago)

    async def _try(self, request: Any) -> Any:
        attempt = await send(self._cluster, ROUTER, request, ATTEMPT_S)
        return None if attempt.fault else attempt.response

    async def perform(self, event: events.Accounting) -> None:
        """Make one attempt, so that a fault can leave the change unfinished. Raises `Violation`."""
        match event:
            case events.LockDay(days_ago):
                await self._lock(self._find_day(days_ago))
            case events.Rechart(number):
                await self._set_chart(number)
            case events.Recalendar(zone, ends, holiday_days_ago):
                holidays = [str(self._find_day(holiday_days_ago))] * bool(holiday_days_ago)
                calendar = admin.BusinessCalendar(time_zone=zone, ends=ends, holidays=holidays)
                await self._try(admin.ChangeCalendarRequest(calendar=calendar))

    async def _set_chart(self, number: int) -> None:
        chart = [
            ChartCode(code=code, number=f"{code}00000", type=type, closing=type == "equity" or None)
            for code, type in enumerate(CHARTS[number % len(CHARTS)])
        ]
        response = await self._try(admin.SetChartRequest(chart=chart))
        self._has_chart |= response is not None and not response.settings.unreachable

    async def _lock(self, last_day: date) -> None:
        if not self._has_chart:  # The first type of a code may change locked statements, which are incomplete before.
            await self._set_chart(0)
        if self._has_chart:
            self._has_tried_lock = True
            self._books.forget_lock()
            response = await self._try(admin.LockPeriodRequest(date=str(last_day)))
            if response is not None and not response.settings.unreachable:
                await self._compare(list(_list_periods(last_day)), self._try)

    async def check_one(self) -> None:
        """Compare a random record, unless a fault prevents the read. Raises `Violation`."""
        if self._records:
            await self._compare([self._cluster.rng.choice(list(self._records))], self._try)

    async def check_all(self) -> None:
        """Compare every record with the statements of a repaired cluster. Raises `Violation`."""
        await self._compare(list(self._records), self._books.call)

    async def resume(self, safe_until_s: float) -> None:
        """Continue with a recovered cluster, which has every write from before `safe_until_s`. Raises `Violation`."""
        self._records = {period: record for period, record in self._records.items() if record.recorded_s < safe_until_s}
        self._has_chart = False
        if self._has_tried_lock:
            settings = (await self._books.call(admin.ReadBookSettingsRequest())).settings
            locked = _list_periods(date.fromisoformat(settings.locked_through)) if settings.locked_through else ()
            await self._compare([period for period in locked if period not in self._records], self._books.call)

    async def _compare(self, periods: list[Period], call: Call) -> None:
        """Record the statements of locked periods, or compare them with their records."""
        for period in periods:
            if (figures := await _read_figures(period, call)) is None:
                continue
            recorded = self._records.setdefault(period, _Record(figures, self._cluster.loop.time())).figures
            if figures != recorded:
                changes = [
                    [line for line in own if line not in other]
                    for own, other in ((recorded, figures), (figures, recorded))
                ]
                raise Violation("locked statements change", f"{period} had {changes[0]}, and now has {changes[1]}")


def _list_periods(last_day: date) -> Iterator[Period]:
    """Yield the last locked day, the year so far and the last complete month, on both bases."""
    month = (last_day + timedelta(1)).replace(day=1) - timedelta(1)
    for basis, first in product(("booked", "value"), (last_day, None)):
        yield Period(basis, first, last_day)
    yield from (Period(basis, name=f"{month:%Y-%m}") for basis in ("booked", "value"))


async def _read_figures(period: Period, call: Call) -> list[object] | None:
    """Return the lines of all three statements that are not zero, or None if they cannot be read consistently."""
    request = GetTotalsRequest(basis=f"BASIS_{period.basis.upper()}", period=period.name, with_statements=True)
    if period.last is not None:
        if (response := await call(admin.ReadDaysRequest())) is None:
            return None
        calendar = ReportCalendar(response.days)
        request.time = calendar.resolve_date(period.last + timedelta(1), period.basis) - 1
        request.from_time = min(calendar.resolve_date(period.first, period.basis), request.time) if period.first else 0
    if (totals := await call(request)) is None or totals.is_unordered:
        return None
    figures: list[object] = [
        ("trial balance", line.total.ledger.ledger, line.code, sums)
        for line in totals.codes
        if any(sums := [int(getattr(line.total, name)) for name in SUM_FIELDS])
    ]
    for statements in totals.statements:
        lines = [
            (line.type, line.code, int(line.amount))
            for line in (*statements.balance_sheet, *statements.income_statement)
        ]
        lines.append(("earlier result", 0, int(statements.earlier_result)))
        figures += [(statements.ledger.ledger, *line) for line in lines if line[-1]]
    return figures
