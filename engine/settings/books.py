"""Changes the chart of accounts and the period lock in every group of a running cluster.

1. Every group reports its settings, and whether its upgrade is final.
2. The first group logs the new value with the next version. If a concurrent request took that version, step 1 repeats.
3. The other groups copy the first group's result.

An unavailable group catches up when an operator repeats the request, or makes any later change to the books.

A lock is complete after step 3. The coordinator of a cross-group transaction checks the value dates of all legs when it
decides, so no later decision can change a locked day. A read of totals waits for the earlier decisions.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from engine.core.books import (
    Books,
    BooksChange,
    Chart,
    ChartCode,
    PeriodLock,
    complete_chart,
    decode_books,
    merge_books,
    plan_books_changes,
)
from engine.core.business_days import DAY_NS, NO_CLOSED_DAY, CalendarState, ClosedDay, decode_days, format_day_ordinal
from engine.formatting import format_timestamp
from engine.rpc.faults import CallFailed, Fault, Reason, fault_to_status, invalid, overloaded, refused
from engine.settings.days import FIRST_DAY, compute_cutoff, parse_day
from engine.settings.ledgers import ROUNDS_MAX, SettingsCoordinator
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1 import chart_pb2

CHART_CODES_MAX: Final = 4096
CHART_NAME_BYTES_MAX: Final = 256 << 10
"""The limit on all names of a chart together, because the chart must fit in one log record."""
NAME_CHARACTERS_MAX: Final = 256
CODE_MAX: Final = 0xFFFF
_GROUP_OUT_OF_DATE: Final = overloaded(
    "the group is missing the latest chart or lock, or its clock is behind the end of the locked period; repeat the "
    "request to bring it up to date"
)


def parse_chart(requested: Sequence[chart_pb2.ChartCode]) -> tuple[ChartCode, ...]:
    """Validate the codes of a request, and complete them. Raises `CallFailed` if the chart is invalid."""
    try:
        if len(requested) > CHART_CODES_MAX:
            raise ValueError(f"it has {len(requested)} codes, and the limit is {CHART_CODES_MAX}")
        if (size := sum(len(entry.name.encode()) for entry in requested)) > CHART_NAME_BYTES_MAX:
            raise ValueError(f"its names have {size} bytes, and the limit is {CHART_NAME_BYTES_MAX}")
        return complete_chart(map(_parse_code, requested))
    except ValueError as error:
        message = f"the chart of accounts is invalid, so nothing was changed: {error}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="chart")) from None


def _parse_code(entry: chart_pb2.ChartCode) -> ChartCode:
    if entry.code > CODE_MAX:
        raise ValueError(f"an account code must be from 0 to {CODE_MAX}; got {entry.code}")
    if len(entry.name) > NAME_CHARACTERS_MAX or not entry.name.replace("\N{NO-BREAK SPACE}", " ").isprintable():
        raise ValueError(f"the name of code {entry.code} must be one line of up to {NAME_CHARACTERS_MAX} characters")
    parent = entry.parent if entry.HasField("parent") else None
    try:
        return msgspec.convert((entry.code, entry.name, entry.type, entry.normal, parent), ChartCode)
    except msgspec.ValidationError:
        raise ValueError(
            f"code {entry.code} has the type {entry.type[:40]!r} and the normal side {entry.normal[:40]!r}: use asset, "
            "liability, equity, income or expense, and debit or credit"
        ) from None


def compute_lock_end(days: CalendarState, day: int) -> ClosedDay:
    """Return a day with the last nanosecond that its lock covers.

    That is the later of the day's end in UTC and its business cutoff, because a report may use either calendar.
    """
    ends_ns = [ClosedDay(day, 0).date_ns + DAY_NS - 1]
    ends_ns += [closed.cut_ns for closed in days.closed if closed.day == day]
    if day > days.last_closed.day and days.calendar.is_business_day(day):
        ends_ns.append(compute_cutoff(days.calendar, day).cut_ns)
    return ClosedDay(day, max(ends_ns))


class BookChanges(SettingsCoordinator):
    """Reads and changes the chart and the lock on behalf of one caller. All methods raise `CallFailed`."""

    _needs_books = True
    _days = CalendarState()
    """The first group's business days."""
    _outdated_group: int | None = None
    """A group that has reported that it cannot log these settings yet."""

    async def read(self, _: messages.ReadBookSettingsRequest) -> messages.ReadBookSettingsResponse:
        """Return the newest settings of any group, and list the groups that are unavailable or not up to date."""
        copies = await self._read_all_groups()
        if isinstance(first := copies[self._first_group], Fault):
            raise CallFailed(first)
        return messages.ReadBookSettingsResponse(settings=_build_settings(_merge(copies), copies))

    async def set_chart(self, request: messages.SetChartRequest) -> messages.SetChartResponse:
        """Replace the chart of accounts, or finish an interrupted replacement."""
        codes = parse_chart(request.chart)

        def update(books: Books) -> Books:
            return books if books.chart.codes == codes else Books(Chart(books.chart.version + 1, codes), books.lock)

        return messages.SetChartResponse(settings=await self._change(update))

    async def lock(self, request: messages.LockPeriodRequest) -> messages.LockPeriodResponse:
        """Lock all days through a date, or finish an interrupted lock."""
        day = parse_day(request.date, "date")

        def update(books: Books) -> Books:
            if day <= books.lock.through.day:
                return books
            if (through := compute_lock_end(self._days, day)).cut_ns >= time.time_ns():
                message = f"{format_day_ordinal(day)} lasts until {format_timestamp(through.cut_ns + 1)}: lock it then"
                raise CallFailed(refused(Reason.DAY_NOT_NEXT, message))
            return Books(books.chart, PeriodLock(books.lock.version + 1, through))

        return messages.LockPeriodResponse(settings=await self._change(update))

    async def unlock(self, request: messages.UnlockPeriodRequest) -> messages.UnlockPeriodResponse:
        """Unlock a date and all later days, or finish an interrupted unlock."""
        day = parse_day(request.date, "date")

        def update(books: Books) -> Books:
            if day > books.lock.through.day:
                return books
            through = compute_lock_end(self._days, day - 1) if day > FIRST_DAY else NO_CLOSED_DAY
            return Books(books.chart, PeriodLock(books.lock.version + 1, through))

        return messages.UnlockPeriodResponse(settings=await self._change(update))

    async def _change(self, update: Callable[[Books], Books]) -> messages.BookSettings:
        """Log the result of `update`, which returns its argument if the request is already fulfilled."""
        for _ in range(ROUNDS_MAX):
            copies = await self._read_all_groups()
            if isinstance(first := copies[self._first_group], Fault):
                raise CallFailed(first)
            if (wanted := update(newest := _merge(copies))) != newest and self._outdated_group is not None:
                message = (
                    f"nothing was changed, because group {self._outdated_group} does not support the chart of accounts "
                    "and the period lock yet: upgrade its replicas and backup processes, run `posting-engine upgrade "
                    "--finalize`, and retry"
                )
                raise CallFailed(refused(Reason.CALL_UNKNOWN, message))
            if isinstance(logged := await self._bring_up_to_date(self._first_group, first, wanted), Fault):
                raise CallFailed(logged)
            if update(logged) is logged:
                updates = (self._bring_up_to_date(group, copies[group], logged) for group in self._other_groups)
                results = dict(zip(self._other_groups, await asyncio.gather(*updates), strict=True))
                return _build_settings(logged, results)
        message = "other requests are changing the books, or the first group's clock is behind that day; retry shortly"
        raise CallFailed(overloaded(message))

    async def _bring_up_to_date(self, group: int, current: Books | Fault, wanted: Books) -> Books | Fault:
        for change in () if isinstance(current, Fault) else plan_books_changes(current, wanted):
            if isinstance(current := await self._change_group(group, change), Fault):
                break
        return current

    async def _read_all_groups(self) -> dict[int, Books | Fault]:
        results = await asyncio.gather(*(self._change_group(group, None) for group in self._groups))
        return dict(zip(self._groups, results, strict=True))

    async def _change_group(self, group: int, change: BooksChange | None) -> Books | Fault:
        if isinstance(response := await self._send_change(group, change), Fault):
            return response
        if not (response.books and response.supports_grant_changes):
            self._outdated_group = group
        if group == self._first_group:
            self._days = decode_days(response.days)
        return decode_books(response.books)


def _merge(copies: Mapping[int, Books | Fault]) -> Books:
    return merge_books(copy for copy in copies.values() if isinstance(copy, Books))


def _build_settings(books: Books, copies: Mapping[int, Books | Fault]) -> messages.BookSettings:
    locked_day = books.lock.through.day
    settings = messages.BookSettings(
        chart=[chart_pb2.ChartCode(**msgspec.structs.asdict(entry)) for entry in books.chart.codes],
        chart_version=books.chart.version,
        locked_through=format_day_ordinal(locked_day) if locked_day else "",
    )
    for group, copy in copies.items():
        if copy != books:
            fault = copy if isinstance(copy, Fault) else _GROUP_OUT_OF_DATE
            settings.unreachable.add(group=group, fault=fault_to_status(fault))
    return settings
