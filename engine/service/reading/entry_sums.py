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

from engine.core.business_days import ClosedDay, format_day_ordinal
from engine.core.formats.records import ID, Words
from engine.core.settings import Settings
from engine.formatting import EPOCH
from engine.reading.page_tokens import invalid_token_error, make_token, read_token, token_arguments
from engine.rpc.faults import CallFailed, Reason, deadline_passed, fail_at, invalid, refused
from engine.service.reading.account_sums import wait_until_decided
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.day_report import require_closed_day
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.settings.days import days_before, parse_day
from engine.storage.sums.account_sum_cache import AccountSumCache, AccountSumQuery
from engine.storage.sums.date_sum_cache import DateSumCache, add_cached_sums
from engine.storage.sums.entry_sums import (
    WEIGHT_MAX,
    ClosedDayArrays,
    EntryWeighting,
    SumsTooLarge,
    build_closed_day_arrays,
    find_accounts_with_code,
    sum_entries,
)
from engine.storage.sums.entry_sums import (
    EntrySums as Sums,
)
from engine.storage.sums.settings_changes import find_first_calendar
from engine.storage.views.views import Views
from postingengine.common.amounts import int128
from postingengine.v1.entry_sums_pb2 import DatedSum, SumEntriesRequest, SumEntriesResponse
from postingengine.v1.types_pb2 import Consistency

PAGE_ACCOUNTS_MAX: Final = 1 << 15
"""Maximum accounts per page. Each account takes 64 bytes."""
CELLS_MAX: Final = 1 << 22
"""Maximum number of (booking day, value date) combinations in one response."""
PAGE_CACHE_S: Final = 60.0
"""How long computed sums stay cached for the next page request. A later request recomputes them."""
_EPOCH: Final = EPOCH.toordinal()
_INT128_MAX: Final = 1 << 127
_TOO_LARGE: Final = "a weighted sum of entries is too large for the response: use smaller `weights` in the request"
_BUSY: Final = deadline_passed("this node is busy summing entries for other requests: retry later")


class _SumQuery(NamedTuple):
    """A validated SumEntries request."""

    ledger: int
    code: int
    closed: ClosedDayArrays
    """All business days that have ended, including those before the first day that was explicitly closed."""
    calendar: ClosedDayArrays
    """The business days up to and including the requested day."""
    first_date: int
    """The first value date to report, in days since 1970."""
    last_date: int
    weights: Words
    """The multiplier for the entries of each value date, shape (dates,).

    An empty array requests sums by date instead of weighted sums by account.
    """
    paid_by: Words
    """The id of the account that pays interest, as two 64-bit words, shape (2,), or zeros if the request names none."""
    merged_days: int
    """The number of leading booking days that are reported as a single total."""

    def with_earlier_days(self, earlier_days: ClosedDayArrays) -> _SumQuery:
        """Return a copy of the query with `earlier_days` prepended to both `closed` and `calendar`.

        `earlier_days` holds the business days before the first day that was explicitly closed.
        """
        closed_days, calendar = (
            ClosedDayArrays(
                np.concatenate((earlier_days.cutoffs_ns, days.cutoffs_ns)),
                np.concatenate((earlier_days.dates, days.dates)),
            )
            for days in (self.closed, self.calendar)
        )
        return self._replace(
            closed=closed_days, calendar=calendar, merged_days=self.merged_days + len(earlier_days.dates)
        )


class _LedgerExtent(NamedTuple):
    """The size of the account table and the end of the journal, which bound the data that a SumEntries request reads.

    Both are taken after all relevant transfers were decided.
    """

    accounts: int
    position: int


class EntrySums:
    """Serves SumEntries page by page, caching the latest result until its last page is fetched.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        self._replica, self._statements = replica, statements
        self._cached_result: tuple[tuple[object, ...], Words, float] | None = None
        self._computation_lock = asyncio.Lock()
        """Allows one computation at a time, because each may read the whole journal."""
        self._folder = replica.machine.store.folder.parent
        self._date_sum_cache, self._account_sum_cache = DateSumCache(self._folder), AccountSumCache(self._folder)
        self._earlier_days: ClosedDayArrays | None = None
        """The business days before the first close. They never change, so they are cached on first use."""

    async def read_page(self, request: SumEntriesRequest, deadline_s: float) -> SumEntriesResponse:
        """Return one page of the SumEntries response.

        Raises `CallFailed`, for example if this group has not closed the day.
        """
        if request.groups and self._replica.identity.group not in request.groups:
            return SumEntriesResponse()
        settings = await self._replica.read(Consistency(), deadline_s, self._replica.settings)
        query = _parse_query(request, settings)
        query = query.with_earlier_days(await self._days_before(settings, deadline_s))
        if not len(query.weights):
            return SumEntriesResponse(dated=await self._sum_by_date(query, deadline_s))
        arguments = token_arguments(request)
        start_index, digest = _parse_cursor(request.page_token, arguments) if request.page_token else (0, None)
        async with self._lock_computation(deadline_s):
            if not request.page_token:  # More may have been paid since another caller cached this result.
                self._cached_result = None
            rows = await self._sum_by_account(query, arguments, deadline_s)
        current_digest = xxhash.xxh3_64_intdigest(rows.data)
        if digest not in (None, current_digest):
            message = (
                "the sums that this request lists have changed since the first page: start again without page_token"
            )
            raise CallFailed(invalid(Reason.PAGE_TOKEN_INVALID, message, field="page_token"))
        size = request.page_size if 0 < request.page_size < PAGE_ACCOUNTS_MAX else PAGE_ACCOUNTS_MAX
        token = make_token(arguments, (start_index + size, current_digest)) if start_index + size < len(rows) else ""
        if not token:
            self._cached_result = None
        return SumEntriesResponse(accounts=rows[start_index : start_index + size].tobytes(), next_page_token=token)

    async def _days_before(self, settings: Settings, deadline_s: float) -> ClosedDayArrays:
        """Return the business days before the first closed day, which were never closed explicitly."""
        first_closed_day = settings.days.closed[0]

        def find(_: Views, _until_ns: int) -> ClosedDayArrays:
            calendar = find_first_calendar(self._replica.machine.store.journal, settings)
            return build_closed_day_arrays(days_before(calendar, first_closed_day), _EPOCH)

        if self._earlier_days is None:
            self._earlier_days = await self._statements.read_views(
                first_closed_day.cut_ns, CURRENT_STATE, deadline_s, find
            )
        return self._earlier_days

    async def _sum_by_date(self, query: _SumQuery, deadline_s: float) -> list[DatedSum]:
        """Sum the posted entries of the requested accounts by booking day and value date."""
        dates = query.last_date - query.first_date + 1
        days = len(query.calendar.dates)
        weighting = EntryWeighting(
            query.first_date,
            np.ones(dates, np.uint64),
            np.arange(dates),
            np.maximum(np.arange(days) - query.merged_days + 1, 0) * dates,
            np.empty(0, np.int64),
            query.paid_by,
        )
        cells = (days - query.merged_days + 1) * dates
        if cells > CELLS_MAX:
            message = (
                "the request covers too many days for one response: shorten the period from `apart_from` to `date`, "
                "for which each day is listed separately"
            )
            raise _out_of_range("apart_from", message)
        async with self._lock_computation(deadline_s):
            _, sums = await self._sum_when_decided(query, weighting, cells, deadline_s)
        return list(_dated_sums(query, sums.weighed.reshape(-1, dates, 3)))

    async def _sum_by_account(self, query: _SumQuery, arguments: tuple[object, ...], deadline_s: float) -> Words:
        """Sum the posted entries of each requested account, weighted by value date.

        Returns one packed row of id and sums per account, shape (n, 8), in order of account creation.
        """
        cached_result = self._cached_result
        if cached_result is None or cached_result[0] != arguments or cached_result[2] < time.monotonic():
            date_cells = np.zeros(len(query.weights), np.int64)
            days = np.zeros(len(query.calendar.dates), np.int64)
            weighting = EntryWeighting(
                query.first_date, query.weights, date_cells, days, np.empty(0, np.int64), query.paid_by
            )
            ids, sums = await self._sum_when_decided(query, weighting, 0, deadline_s)
            is_nonzero = (sums.weighed.any(axis=1)) | (sums.paid.any(axis=1))
            rows = np.concatenate((ids[is_nonzero], sums.weighed[is_nonzero], sums.paid[is_nonzero]), axis=1)
        else:
            rows = cached_result[1]
        self._cached_result = arguments, rows, time.monotonic() + PAGE_CACHE_S
        return rows

    async def _sum_when_decided(
        self, query: _SumQuery, weighing: EntryWeighting, cells: int, deadline_s: float
    ) -> tuple[Words, Sums]:
        """Wait until the cross-group transfers that could affect the query are decided, then sum the posted entries.

        `cells` is the number of sums, or 0 for one sum per account.
        """
        replica = self._replica
        has_payer = bool(query.paid_by.any())
        now_ns = await replica.read(CURRENT_STATE, deadline_s, lambda: replica.machine.ledger_state.last_timestamp_ns)
        cut_ns = int(query.calendar.cutoffs_ns[-1])
        await wait_until_decided(replica, now_ns if has_payer else cut_ns, deadline_s)
        extent = await replica.read(CURRENT_STATE, deadline_s, self._read_extent)
        add = partial(self._compute_sums, query=query, extent=extent, weighing=weighing, cells=cells)
        try:
            return await self._statements.read_views(cut_ns, Consistency(), deadline_s, add)
        except SumsTooLarge:
            raise CallFailed(refused(Reason.SUMS_TOO_LARGE, _TOO_LARGE)) from None

    @asynccontextmanager
    async def _lock_computation(self, deadline_s: float) -> AsyncIterator[None]:
        """Hold the lock that allows one SumEntries computation at a time.

        Raises `CallFailed` if the deadline passes first.
        """
        async with fail_at(deadline_s, _BUSY):
            await self._computation_lock.acquire()
        try:
            yield
        finally:
            self._computation_lock.release()

    def _read_extent(self) -> _LedgerExtent:
        ledger_state = self._replica.machine.ledger_state
        return _LedgerExtent(ledger_state.account_count, ledger_state.next_position)

    def _compute_sums(
        self, _: Views, _until_ns: int, query: _SumQuery, extent: _LedgerExtent, weighing: EntryWeighting, cells: int
    ) -> tuple[Words, Sums]:
        """Sum the posted entries of the accounts with the query's ledger and code. Runs on a reader thread.

        Returns the accounts' ids, shape (n, 2), and the sums.
        """
        machine = self._replica.machine
        rows = find_accounts_with_code(machine.ledger_state, extent.accounts, query.ledger, query.code)
        cell_by_account = np.full(extent.accounts, -1, np.int64)
        cell_by_account[rows] = 0 if cells else np.arange(len(rows))
        weighing = weighing._replace(account_cells=cell_by_account)
        journal, ledger_state = machine.store.journal, machine.ledger_state
        ids, label = ledger_state.tables.accounts[rows, ID : ID + 2], query.ledger << 16 | query.code
        if not cells:
            account_query = AccountSumQuery(label, ids, query.calendar, weighing)
            return ids, self._account_sum_cache.compute_sums(journal, ledger_state, extent.position, account_query)
        cached_sums, start_position = self._date_sum_cache.compute_sums(
            journal, ledger_state, extent.accounts, extent.position, query.closed
        )
        sums = sum_entries(journal, ledger_state, (start_position, extent.position), cells, query.calendar, weighing)
        add_cached_sums(cached_sums, label, query.calendar, weighing, sums.weighed)
        # Without gaps in the calendar, every date is a business day and needs no correction.
        if query.paid_by.any() and (np.diff(query.calendar.dates) > 1).any():
            payment_cache = DateSumCache(self._folder, query.paid_by)
            paid_sums = payment_cache.compute_sums(
                journal, ledger_state, extent.accounts, start_position, query.closed
            )[0]
            add_cached_sums(
                {key: -sum_ for key, sum_ in paid_sums.items()}, label, query.calendar, weighing, sums.weighed
            )
            add_cached_sums(paid_sums, label, query.calendar, weighing, sums.weighed, keeps_dates=True)
        return ids, sums


def _parse_query(request: SumEntriesRequest, settings: Settings) -> _SumQuery:
    """Validate a SumEntries request and convert it to a query. Raises `CallFailed`."""
    day = require_closed_day(settings.days, request.date, "date")
    closed_days = [closed_entry for closed_entry in settings.days.closed if closed_entry.day <= day.day]
    first_day = parse_day(request.first_date, "first_date") if request.first_date else closed_days[0].day
    if first_day > day.day:
        raise _out_of_range(
            "first_date",
            f"first_date {format_day_ordinal(first_day)} is after date {format_day_ordinal(day.day)}: choose an "
            "earlier first_date",
        )
    dates = day.day - first_day + 1
    if request.weights and len(request.weights) != dates:
        message = (
            f"weights must have one item for each of the {dates} dates from first_date to date; got "
            f"{len(request.weights)}"
        )
        raise _out_of_range("weights", message)
    if request.weights and max(request.weights) > WEIGHT_MAX:
        raise _out_of_range(
            "weights", f"each item of `weights` must be at most {WEIGHT_MAX}; got {max(request.weights)}"
        )
    if len(request.paid_by) not in (0, 16):
        message = f"paid_by must be an id of 16 bytes; got {len(request.paid_by)} bytes"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="paid_by"))
    return _SumQuery(
        request.ledger,
        request.code,
        build_closed_day_arrays(settings.days.closed, _EPOCH),
        build_closed_day_arrays(closed_days, _EPOCH),
        first_day - _EPOCH,
        day.day - _EPOCH,
        np.array(request.weights, np.uint64),
        np.frombuffer(request.paid_by or bytes(16), "<u8").copy(),
        _count_merged_days(request, settings, closed_days),
    )


def _count_merged_days(request: SumEntriesRequest, settings: Settings, closed: list[ClosedDay]) -> int:
    """Return how many closed business days are reported as a single total instead of day by day.

    These are the days up to and including the request's `apart_from` date, or all days in `closed` if it is empty.
    """
    if not request.apart_from:
        return len(closed)
    last_merged_day = require_closed_day(settings.days, request.apart_from, "apart_from")
    if last_merged_day.day >= closed[-1].day:
        raise _out_of_range(
            "apart_from",
            f"apart_from {format_day_ordinal(last_merged_day.day)} is not before date "
            f"{format_day_ordinal(closed[-1].day)}: choose an earlier apart_from",
        )
    return closed.index(last_merged_day) + 1


def _out_of_range(field: str, message: str) -> CallFailed:
    return CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field=field))


def _dated_sums(query: _SumQuery, sums: Words) -> Iterator[DatedSum]:
    """Yield a message for each booking day and value date whose sum is not zero.

    `sums` holds 192-bit integers, shape (days, dates, 3). Raises `CallFailed` if a sum does not fit in 128 bits.
    """
    dates = query.calendar.dates.tolist()
    for day, date in np.argwhere(sums.any(axis=2)).tolist():
        total = int.from_bytes(sums[day, date].tobytes(), "little", signed=True)
        if not -_INT128_MAX <= total < _INT128_MAX:
            raise CallFailed(refused(Reason.SUMS_TOO_LARGE, _TOO_LARGE))
        booking_day = format_day_ordinal(dates[query.merged_days + day - 1] + _EPOCH) if day else ""
        yield DatedSum(booked=booking_day, date=format_day_ordinal(query.first_date + date + _EPOCH), sum=int128(total))


def _parse_cursor(token: str, arguments: tuple[object, ...]) -> tuple[int, int]:
    """Return the index of the next account and the 64-bit digest of all sums. Raises `CallFailed`."""
    match read_token(token, arguments, integer_max=(1 << 64) - 1):
        case [int(start_index), int(digest)] if start_index >= 0:
            return start_index, digest
    raise invalid_token_error()
