"""SumEntries: sums the entries posted to this group's accounts with one account code, up to the end of a closed
business day.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import xxhash

from engine.core.business_days import ClosedDay, day_text
from engine.core.records import Words
from engine.core.settings import Settings
from engine.formatting import EPOCH
from engine.rpc.faults import CallFailed, Reason, deadline_passed, invalid, refused
from engine.rpc.page_tokens import arguments_of, make_token, read_token
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.reading.day_report import closed_day, until_decided
from engine.service.reading.statements import Statements
from engine.service.replica import Replica
from engine.settings.days import day_of, days_before
from engine.storage.sums.account_sum_cache import Asked, KeptAccounts
from engine.storage.sums.date_sum_cache import KeptSums, add_kept
from engine.storage.sums.entry_sums import (
    WEIGHT_MAX,
    Calendar,
    Sums,
    SumsTooLarge,
    Weighing,
    accounts_of_code,
    calendar_of,
    sum_entries,
)
from engine.storage.sums.settings_changes import first_closed_by
from engine.storage.views.views import Views
from postingengine.amounts import int128
from postingengine.v1.entry_sums_pb2 import DatedSum, SumEntriesRequest, SumEntriesResponse
from postingengine.v1.types_pb2 import Consistency

PAGE_ACCOUNTS_MAX: Final = 1 << 15
"""Maximum accounts per page. Each account takes 64 bytes."""
CELLS_MAX: Final = 1 << 22
"""Maximum number of (booking day, value date) combinations in one response."""
KEPT_S: Final = 60.0
"""How long computed sums stay cached for the next page request. A later request recomputes them."""
_EPOCH: Final = EPOCH.toordinal()
_INT128_MAX: Final = 1 << 127
_TOO_LARGE: Final = "a sum is too large for the response: use smaller weights"


class _Asked(NamedTuple):
    """A validated SumEntries request."""

    ledger: int
    code: int
    closed: Calendar
    """All closed business days, including the days before the first close."""
    calendar: Calendar
    """The business days up to and including the requested day."""
    first_date: int
    """The first value date to report, in days since 1970."""
    last_date: int
    weights: Words
    """One weight per date, shape (dates,). An empty array requests sums by date instead of by account."""
    paid_by: Words
    """The request's `paid_by` id as two words, shape (2,), or zeros."""
    apart: int
    """The number of leading booking days that are reported as a single total."""

    def behind(self, earlier: Calendar) -> "_Asked":
        """Return a copy of the query with the days before the first close prepended to both calendars."""
        closed, calendar = (
            Calendar(np.concatenate((earlier.cuts_ns, days.cuts_ns)), np.concatenate((earlier.dates, days.dates)))
            for days in (self.closed, self.calendar)
        )
        return self._replace(closed=closed, calendar=calendar, apart=self.apart + len(earlier.dates))


class _Seen(NamedTuple):
    """The number of accounts and the journal position, taken after all relevant transfers were decided."""

    accounts: int
    position: int


class EntrySums:
    """Serves SumEntries page by page, caching the latest result until its last page is fetched.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica, statements: Statements) -> None:
        self._replica, self._statements = replica, statements
        self._kept: tuple[tuple[object, ...], Words, float] | None = None
        self._adding = asyncio.Lock()
        """Allows one computation at a time, because each may read the whole journal."""
        folder = replica.machine.store.folder.parent
        self._folder, self._kept_sums, self._kept_accounts = folder, KeptSums(folder), KeptAccounts(folder)
        self._earlier: Calendar | None = None
        """The business days before the first close. They never change, so they are cached on first use."""

    async def answer(self, request: SumEntriesRequest, deadline_s: float) -> SumEntriesResponse:
        """Return one page of sums. Raises `CallFailed`, for example if this group has not closed the day."""
        if request.groups and self._replica.place.group not in request.groups:
            return SumEntriesResponse()
        settings = await self._replica.read(Consistency(), deadline_s, self._replica.settings)
        query = _read(request, settings)
        query = query.behind(await self._days_before(settings, deadline_s))
        if not len(query.weights):
            return SumEntriesResponse(dated=await self._dated(query, deadline_s))
        arguments = arguments_of(request)
        first, digest = read_token(request.page_token, arguments) if request.page_token else (0, None)
        async with self._alone(deadline_s):
            if not request.page_token:  # More may have been paid since another caller cached this result.
                self._kept = None
            rows = await self._accounts(query, arguments, deadline_s)
        current_digest = xxhash.xxh3_64_intdigest(rows.data)
        if not isinstance(first, int) or digest not in (None, current_digest):
            message = "the paid amounts have changed since the first page: start again without page_token"
            raise CallFailed(invalid(Reason.PAGE_TOKEN_INVALID, message, field="page_token"))
        size = request.page_size if 0 < request.page_size < PAGE_ACCOUNTS_MAX else PAGE_ACCOUNTS_MAX
        token = make_token(arguments, (first + size, current_digest)) if first + size < len(rows) else ""
        if not token:
            self._kept = None
        return SumEntriesResponse(accounts=rows[first : first + size].tobytes(), next_page_token=token)

    async def _days_before(self, settings: Settings, deadline_s: float) -> Calendar:
        """Return the business days before the first closed day, which were never closed explicitly."""
        first = settings.days.closed[0]

        def find(_: Views, _until_ns: int) -> Calendar:
            calendar = first_closed_by(self._replica.machine.store.journal, settings)
            return calendar_of(days_before(calendar, first), _EPOCH)

        if self._earlier is None:
            self._earlier = await self._statements.read_views(None, first.cut_ns, AS_IT_IS, deadline_s, find)
        return self._earlier

    async def _dated(self, asked: _Asked, deadline_s: float) -> list[DatedSum]:
        """Return the sums by booking day and value date."""
        dates = asked.last_date - asked.first_date + 1
        days = len(asked.calendar.dates)
        weighing = Weighing(
            asked.first_date,
            np.ones(dates, np.uint64),
            np.arange(dates),
            np.maximum(np.arange(days) - asked.apart + 1, 0) * dates,
            np.empty(0, np.int64),
            asked.paid_by,
        )
        cells = (days - asked.apart + 1) * dates
        if cells > CELLS_MAX:
            message = "that is too many days in one answer: name a later apart_from, or an earlier date"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="apart_from"))
        async with self._alone(deadline_s):
            _, sums = await self._sums(asked, weighing, cells, deadline_s)
        return list(_dated_sums(asked, sums.weighed.reshape(-1, dates, 3)))

    async def _accounts(self, asked: _Asked, arguments: tuple[object, ...], deadline_s: float) -> Words:
        """Return the packed sums per account, shape (n, 8), in order of account creation."""
        cached = self._kept
        if cached is None or cached[0] != arguments or cached[2] < time.monotonic():
            date_cells = np.zeros(len(asked.weights), np.int64)
            days = np.zeros(len(asked.calendar.dates), np.int64)
            weighing = Weighing(asked.first_date, asked.weights, date_cells, days, np.empty(0, np.int64), asked.paid_by)
            ids, sums = await self._sums(asked, weighing, 0, deadline_s)
            is_nonzero = (sums.weighed.any(axis=1)) | (sums.paid.any(axis=1))
            rows = np.concatenate((ids[is_nonzero], sums.weighed[is_nonzero], sums.paid[is_nonzero]), axis=1)
        else:
            rows = cached[1]
        self._kept = arguments, rows, time.monotonic() + KEPT_S
        return rows

    async def _sums(self, asked: _Asked, weighing: Weighing, cells: int, deadline_s: float) -> tuple[Words, Sums]:
        """Wait until all relevant transfers are decided, then compute the sums.

        `cells` is the number of sums, or 0 for one sum per account.
        """
        replica = self._replica
        has_payer = bool(asked.paid_by.any())
        now_ns = await replica.read(AS_IT_IS, deadline_s, lambda: replica.machine.book.last_timestamp_ns)
        cut_ns = int(asked.calendar.cuts_ns[-1])
        await until_decided(replica, now_ns if has_payer else cut_ns, deadline_s)
        extent = await replica.read(AS_IT_IS, deadline_s, self._look)
        add = partial(self._add, asked=asked, seen=extent, weighing=weighing, cells=cells)
        try:
            return await self._statements.read_views(None, cut_ns, Consistency(), deadline_s, add)
        except SumsTooLarge:
            raise CallFailed(refused(Reason.SUMS_TOO_LARGE, _TOO_LARGE)) from None

    @asynccontextmanager
    async def _alone(self, deadline_s: float) -> AsyncIterator[None]:
        """Hold the computation lock within the block. Raises `CallFailed` if the deadline passes first."""
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._adding.acquire()
        except TimeoutError:
            raise CallFailed(
                deadline_passed("this node is busy summing entries for other requests: retry later")
            ) from None
        try:
            yield
        finally:
            self._adding.release()

    def _look(self) -> _Seen:
        book = self._replica.machine.book
        return _Seen(book.account_count, book.next_position)

    def _add(
        self, _: Views, _until_ns: int, asked: _Asked, seen: _Seen, weighing: Weighing, cells: int
    ) -> tuple[Words, Sums]:
        """Compute the sums, and return them with the accounts' ids, shape (n, 2). Runs on a statement thread."""
        machine = self._replica.machine
        rows = accounts_of_code(machine.book, seen.accounts, asked.ledger, asked.code)
        cell_by_account = np.full(seen.accounts, -1, np.int64)
        cell_by_account[rows] = 0 if cells else np.arange(len(rows))
        weighing = weighing._replace(of_accounts=cell_by_account)
        journal, book = machine.store.journal, machine.book
        ids, label = book.tables.accounts[rows, :2], asked.ledger << 16 | asked.code
        if not cells:
            account_query = Asked(label, ids, asked.calendar, weighing)
            return ids, self._kept_accounts.until(journal, book, seen.position, account_query)
        cached, first = self._kept_sums.until(journal, book, seen.accounts, seen.position, asked.closed)
        sums = sum_entries(journal, book, (first, seen.position), cells, asked.calendar, weighing)
        add_kept(cached, label, asked.calendar, weighing, sums.weighed)
        # Without gaps in the calendar, every date is a business day and needs no correction.
        if asked.paid_by.any() and (np.diff(asked.calendar.dates) > 1).any():
            payment_cache = KeptSums(self._folder, asked.paid_by)
            paid = payment_cache.until(journal, book, seen.accounts, first, asked.closed)[0]
            add_kept({key: -sum_ for key, sum_ in paid.items()}, label, asked.calendar, weighing, sums.weighed)
            add_kept(paid, label, asked.calendar, weighing, sums.weighed, keeps_dates=True)
        return ids, sums


def _read(request: SumEntriesRequest, settings: Settings) -> _Asked:
    """Validate a SumEntries request and convert it to a query. Raises `CallFailed`."""
    day = closed_day(settings.days, request.date, "date")
    closed = [closed_entry for closed_entry in settings.days.closed if closed_entry.day <= day.day]
    first = day_of(request.first_date, "first_date") if request.first_date else closed[0].day
    if first > day.day:
        raise _out_of_range("first_date", f"{day_text(first)} is after {day_text(day.day)}")
    dates = day.day - first + 1
    if request.weights and len(request.weights) != dates:
        message = f"there are {len(request.weights)} weights for the {dates} dates from first_date until date"
        raise _out_of_range("weights", message)
    if request.weights and max(request.weights) > WEIGHT_MAX:
        raise _out_of_range("weights", f"a weight is at most {WEIGHT_MAX}")
    if len(request.paid_by) not in (0, 16):
        message = f"paid_by has {len(request.paid_by)} bytes; an id has 16"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="paid_by"))
    return _Asked(
        request.ledger,
        request.code,
        calendar_of(settings.days.closed, _EPOCH),
        calendar_of(closed, _EPOCH),
        first - _EPOCH,
        day.day - _EPOCH,
        np.array(request.weights, np.uint64),
        np.frombuffer(request.paid_by or bytes(16), "<u8").copy(),
        _apart(request, settings, closed),
    )


def _apart(request: SumEntriesRequest, settings: Settings, closed: list[ClosedDay]) -> int:
    """Return the number of closed days that are reported as a single total: those up to and including `apart_from`."""
    if not request.apart_from:
        return len(closed)
    last_merged_day = closed_day(settings.days, request.apart_from, "apart_from")
    if last_merged_day.day >= closed[-1].day:
        raise _out_of_range("apart_from", f"{day_text(last_merged_day.day)} is not before {day_text(closed[-1].day)}")
    return closed.index(last_merged_day) + 1


def _out_of_range(field: str, message: str) -> CallFailed:
    return CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field=field))


def _dated_sums(asked: _Asked, sums: Words) -> Iterator[DatedSum]:
    """Yield the non-zero entries of `sums`, shape (days, dates, 3).

    Raises `CallFailed` if a sum does not fit in 128 bits.
    """
    dates = asked.calendar.dates.tolist()
    for day, date in np.argwhere(sums.any(axis=2)).tolist():
        total = int.from_bytes(sums[day, date].tobytes(), "little", signed=True)
        if not -_INT128_MAX <= total < _INT128_MAX:
            raise CallFailed(refused(Reason.SUMS_TOO_LARGE, _TOO_LARGE))
        booked = day_text(dates[asked.apart + day - 1] + _EPOCH) if day else ""
        yield DatedSum(booked=booked, date=day_text(asked.first_date + date + _EPOCH), sum=int128(total))
