"""Changes the chart of accounts and the period lock in every group of a running cluster.

1. Every group reports its settings.
2. The first group logs the new value with the next version. If a concurrent request took that version, step 1 repeats.
3. The other groups copy the first group's result.

An unavailable group catches up when an operator repeats the request, or makes any later change to the books.

While days are locked, a new chart cannot move the amounts of a code that has accounts to another section.

A lock is complete after step 3. The coordinator of a cross-group transaction checks the value dates of all legs when it
decides, so no later decision can change a locked day. A read of totals waits for the earlier decisions.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import asdict

from engine.core.books import (
    Books,
    BooksChange,
    Chart,
    ChartCode,
    CodeDetails,
    PeriodLock,
    build_chart,
    decode_books,
    find_reclassified_codes,
    merge_books,
    plan_books_changes,
)
from engine.core.bounds import CODE_MAX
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
_GROUP_OUT_OF_DATE: Final = overloaded(
    "the group is missing the latest chart or lock, or its clock is behind the end of the locked period; repeat the "
    "request to bring it up to date"
)


def parse_chart(requested: Sequence[chart_pb2.ChartCode]) -> Chart:
    """Validate the codes of a request, and return them as a chart of version 0. Raises `CallFailed`."""
    try:
        if not requested:
            raise ValueError("it has no codes, and would erase the current chart")
        if len(requested) > CHART_CODES_MAX:
            raise ValueError(f"it has {len(requested)} codes, and the limit is {CHART_CODES_MAX}")
        if (size := sum(len(entry.name.encode()) for entry in requested)) > CHART_NAME_BYTES_MAX:
            raise ValueError(f"its names have {size} bytes, and the limit is {CHART_NAME_BYTES_MAX}")
        details = (
            CodeDetails(entry.code, entry.number, entry.closing if entry.HasField("closing") else None)
            for entry in requested
        )
        return build_chart(0, map(_parse_code, requested), details)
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
    _used_codes = frozenset[int]()
    """The codes of the accounts of all groups that have responded. Only a change of the chart reads them."""
    _has_all_groups = False
    _needs_open_books = False
    """Whether the new chart is acceptable only while no day is locked, which the first group must check again."""

    async def read(self, _: messages.ReadBookSettingsRequest) -> messages.ReadBookSettingsResponse:
        """Return the newest settings of any group, and list the groups that are unavailable or not up to date."""
        copies = await self._read_all_groups()
        return messages.ReadBookSettingsResponse(settings=_build_settings(_merge(copies), copies))

    async def set_chart(self, request: messages.SetChartRequest) -> messages.SetChartResponse:
        """Replace the chart of accounts, or finish an interrupted replacement."""
        chart, self._needs_used_codes = parse_chart(request.chart), True

        def update(books: Books) -> Books:
            if msgspec.structs.replace(books.chart, version=0) == chart:
                return books
            self._require_locked_statements_kept(books, chart)
            return Books(msgspec.structs.replace(chart, version=books.chart.version + 1), books.lock)

        return messages.SetChartResponse(settings=await self._change(update))

    def _require_locked_statements_kept(self, books: Books, chart: Chart) -> None:
        """Raise `CallFailed` if a new chart could change the amounts in the statements of locked days."""
        reclassified = find_reclassified_codes(books.chart, chart)
        codes = [code for code in reclassified if code in self._used_codes or not self._has_all_groups]
        self._needs_open_books = bool(codes)
        if codes and books.lock.through.day:
            message = (
                f"nothing was changed, because the days through {format_day_ordinal(books.lock.through.day)} are "
                f"locked, and the new chart would remove {books.chart.map_details()[codes[0]].number or codes[0]} from "
                "their statements or change its type, `normal` or `closing`: keep that line as it is, or run "
                f"`posting-engine period unlock {format_day_ordinal(FIRST_DAY)}` first and lock the days again"
            )
            raise CallFailed(refused(Reason.DAY_NOT_NEXT, message))

    async def lock(self, request: messages.LockPeriodRequest) -> messages.LockPeriodResponse:
        """Lock all days through a date, or finish an interrupted lock."""
        day = parse_day(request.date, "date")

        def update(books: Books) -> Books:
            # A concurrent change of the calendar may have moved the day's end before the lock was logged.
            if day < books.lock.through.day:
                return books
            through = compute_lock_end(self._days, day)
            if day == books.lock.through.day and through.cut_ns <= books.lock.through.cut_ns:
                return books
            if through.cut_ns >= time.time_ns():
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

    async def finish_change(self) -> messages.BookSettings:
        """Copy the first group's settings to the groups that are missing them."""
        return await self._change(lambda books: books)

    async def _change(self, update: Callable[[Books], Books]) -> messages.BookSettings:
        """Log the result of `update`, which returns its argument if the request is already fulfilled."""
        for _ in range(ROUNDS_MAX):
            copies = await self._read_all_groups()
            first, wanted = copies[self._first_group], update(_merge(copies))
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
        self._has_all_groups = not any(isinstance(result, Fault) for result in results)
        if isinstance(results[0], Fault):  # The first group decides every change.
            raise CallFailed(results[0])
        return dict(zip(self._groups, results, strict=True))

    async def _change_group(self, group: int, change: BooksChange | None) -> Books | Fault:
        needs_open_books = self._needs_open_books and group == self._first_group
        if isinstance(response := await self._send_change(group, change, needs_open_books=needs_open_books), Fault):
            return response
        self._used_codes = self._used_codes.union(response.used_codes)
        if group == self._first_group:
            self._days = decode_days(response.days)
        return decode_books(response.books)


def _merge(copies: Mapping[int, Books | Fault]) -> Books:
    return merge_books(copy for copy in copies.values() if isinstance(copy, Books))


def _build_settings(books: Books, copies: Mapping[int, Books | Fault]) -> messages.BookSettings:
    locked_day, details = books.lock.through.day, books.chart.map_details()
    settings = messages.BookSettings(
        chart=[chart_pb2.ChartCode(**asdict(entry) | asdict(details[entry.code])) for entry in books.chart.codes],
        chart_version=books.chart.version,
        locked_through=format_day_ordinal(locked_day) if locked_day else "",
        locked_until=books.lock.through.cut_ns,
    )
    for group, copy in copies.items():
        if copy != books:
            fault = copy if isinstance(copy, Fault) else _GROUP_OUT_OF_DATE
            settings.unreachable.add(group=group, fault=fault_to_status(fault))
    return settings
