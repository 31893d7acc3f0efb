"""Serves GetTotals by choosing one cutoff time and having each group add up its own accounts as of that time.

The cutoff is the latest time of any group, so it includes every acknowledged transfer. The groups send only sums
(`engine.service.reading.account_sums`), and `engine.reading.total_lines` combines them.

If the caller wants each account's part, the server instead runs `TotalsReader` on its own read handlers.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from copy import deepcopy
from functools import partial
from typing import Final, TypeAlias

import grpc
from google.protobuf.message import Message

from engine.core.accounts.metadata import normalize_account_name
from engine.core.books import decode_books, merge_books
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.host.threads import TimeSlicer
from engine.messages.texts import parse_metadata_filter
from engine.peer.v1.peer_service_pb2 import SumAccountsRequest, SumAccountsResponse
from engine.reading.closing_entries import ClosingEntryReader
from engine.reading.financial_statements import build_statements
from engine.reading.page_tokens import PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX
from engine.reading.read_checks import find_owners_fault
from engine.reading.total_lines import build_totals, list_account_sums, list_group_sums
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason, fail_at
from engine.rpc.read_batches.internal_reads import ReadRpc, read_when_admitted
from postingengine.common import wire
from postingengine.common.faults import item_faults
from postingengine.common.totals import (
    WILDCARD,
    AccountTotal,
    TotalsReader,
    list_account_totals,
    name_matches,
    new_unused_id,
)
from postingengine.v1 import totals_pb2, types_pb2
from postingengine.v1.account_pb2 import Account
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.posting_service_pb2 import (
    GetTransfersRequest,
    GetTransfersResponse,
    ListLedgersRequest,
    ListLedgersResponse,
)

SumGroups: TypeAlias = Callable[[SumAccountsRequest, float], Awaitable[Sequence[SumAccountsResponse]]]
"""A function that sends SumAccounts to every group under one placement, by a deadline. It raises `CallFailed`."""
ResolvePeriod: TypeAlias = Callable[[totals_pb2.GetTotalsRequest, float], Awaitable[tuple[int, int]]]
"""A function that calls `engine.settings.report_days.resolve_period` with the cluster's calendar, by a deadline."""

CONCURRENT_TOTALS_MAX: Final = 4
"""The number of totals that are computed at a time, because each may keep its accounts in memory. Other calls wait."""
INLINE_LINES_MAX: Final = 200
"""More lines than this are added up on another thread, so that payments on the event loop need not wait."""
NS_PER_MICROSECOND: Final = 1000
_TIME_MAX: Final = (1 << 63) - 1
_BASES: Final = (types_pb2.BASIS_UNSPECIFIED, types_pb2.BASIS_BOOKED, types_pb2.BASIS_VALUE)
_EXCLUSIVE_FIELDS: Final = (
    *(("period", "time"), ("period", "from_time"), ("with_statements", "with_accounts")),
    *(("metadata_key", "by_level"), ("metadata_key", "with_accounts")),
)
TOTALS_LATE: Final = faults.deadline_passed(
    "the totals could not be read before the deadline; allow a longer deadline, or select fewer accounts"
)


class _ServerTotalsReader(TotalsReader):
    """Reads totals through this server's own read handlers. All methods raise `CallFailed`."""

    def __init__(self, read: ReadRpc, search: ListAccountsRequest, accounts_max: int, deadline_s: float) -> None:
        super().__init__(search, accounts_max)
        self._read, self._deadline_s = read, deadline_s

    async def _call[Response: Message](self, path: str, request: Message, kind: type[Response]) -> Response:
        return await _read_all_items(self._read, path, request, kind, self._deadline_s)

    def _build_error(self, code: grpc.StatusCode, reason: str, message: str, field: str = "") -> Exception:
        return CallFailed(faults.Fault(faults.status_code_number(code), reason, message, field=field))

    def _now_ns(self) -> int:
        return time.time_ns()


async def _read_all_items[Response: Message](
    read: ReadRpc, path: str, request: Message, kind: type[Response], deadline_s: float
) -> Response:
    """Serve a read. An item that could not be read raises `CallFailed`, because the totals would be incomplete."""
    response = await read_when_admitted(read, path.rpartition("/")[2], request, kind, deadline_s)
    for status in item_faults(response):
        if status.code != faults.NOT_FOUND:
            raise CallFailed((faults.fault_from_status(status) or TOTALS_LATE)._replace(item=None))
    return response


class TotalsHandler:
    """Serves GetTotals for a server whose reads cover the whole cluster. Use it only on the event loop."""

    def __init__(self, read: ReadRpc, sum_groups: SumGroups, resolve_period: ResolvePeriod) -> None:
        self._read, self._sum_groups, self._resolve_period = read, sum_groups, resolve_period
        self._permits = asyncio.Semaphore(CONCURRENT_TOTALS_MAX)

    async def get_totals(self, request: totals_pb2.GetTotalsRequest, deadline_s: float) -> totals_pb2.GetTotalsResponse:
        """Return the totals by a deadline in event loop time. Raises `CallFailed`."""
        query = _resolve_defaults(request)
        async with fail_at(deadline_s, TOTALS_LATE), self._permits:
            if query.period or (query.with_statements and not query.from_time):
                query.from_time, last_ns = await self._resolve_period(query, deadline_s)
                query.time = min(last_ns, _TIME_MAX)
            read = self._read_each_account if query.with_accounts else self._add_up_in_groups
            response = await read(query, deadline_s)
            response.from_time = query.from_time
            return response

    async def _add_up_in_groups(
        self, query: totals_pb2.GetTotalsRequest, deadline_s: float
    ) -> totals_pb2.GetTotalsResponse:
        lookup = GetTransfersRequest(ids=[new_unused_id()])  # Every group must respond to a lookup of an unused id.
        points = (
            await _read_all_items(self._read, wire.GET_TRANSFERS, lookup, GetTransfersResponse, deadline_s)
        ).read_at
        latest_ns = max(point.as_of for point in points)
        if query.basis == types_pb2.BASIS_VALUE and latest_ns < (due_ns := min(query.time, time.time_ns())):
            try:  # A value date may have come due while the groups were idle.
                return await self._add_up_until(query, due_ns, deadline_s)
            except CallFailed as error:
                if error.fault.reason != Reason.MOMENT_UNKNOWN:  # This server's clock may be far ahead.
                    raise
        return await self._add_up_until(query, latest_ns, deadline_s)

    async def _add_up_until(
        self, query: totals_pb2.GetTotalsRequest, now_ns: int, deadline_s: float
    ) -> totals_pb2.GetTotalsResponse:
        """Return the totals of the transfers booked up to `now_ns`, to which the groups advance their time."""
        now_ns += -now_ns % NS_PER_MICROSECOND  # The printed time must give the same totals again.
        request = SumAccountsRequest(query=query)
        request.query.time = min(query.time, now_ns)
        request.cutoff = now_ns if query.basis == types_pb2.BASIS_VALUE else request.query.time
        responses = await self._sum_groups(request, deadline_s)
        ledgers = await self._read_ledgers(deadline_s)

        def build(pause: Callable[[], None]) -> totals_pb2.GetTotalsResponse:
            return build_totals(query, list_group_sums(responses), ledgers, pause)

        if sum(len(part.lines) + len(part.buckets) for part in responses) <= INLINE_LINES_MAX:
            response = build(lambda: None)
        else:  # The thread must pause, because payments need the GIL.
            response = await asyncio.to_thread(build, TimeSlicer().pause_if_due)
        if query.with_statements:
            copies = dict.fromkeys(part.books for part in responses)
            chart = (await asyncio.to_thread(merge_books, map(decode_books, copies))).chart
            is_selected = partial(_is_selected, query)
            reader = ClosingEntryReader(
                partial(_read_all_items, self._read), request.query, chart, is_selected, request.cutoff, deadline_s
            )
            closings = await reader.read(response.codes)
            statements = build_statements(response.codes, chart, closings, TimeSlicer().pause_if_due)
            await asyncio.to_thread(response.statements.extend, statements)
        response.time, response.is_unordered = request.query.time, any(part.is_unordered for part in responses)
        _check_selection(query, sum(total.accounts for total in response.ledgers))
        return response

    async def _read_each_account(
        self, query: totals_pb2.GetTotalsRequest, deadline_s: float
    ) -> totals_pb2.GetTotalsResponse:
        accounts_max = min(query.accounts_max or BATCH_TRANSFERS_MAX, BATCH_TRANSFERS_MAX)
        search = ListAccountsRequest(name=query.name, codes=query.codes, ledger=query.ledger, with_kept=True)
        search.visible_ledgers.extend(query.visible_ledgers)
        search.owners.extend(query.owners)
        reader = _ServerTotalsReader(self._read, search, accounts_max, deadline_s)
        period = await reader.read_period(
            query.from_time, query.time, by_value_date=query.basis == types_pb2.BASIS_VALUE
        )
        ledgers = await self._read_ledgers(deadline_s)

        def build() -> totals_pb2.GetTotalsResponse:
            accounts = list_account_totals(period)
            response = build_totals(query, list_account_sums(accounts, query.name), ledgers)
            response.time, response.is_unordered = period.until_ns, period.is_unordered
            response.accounts.extend(map(_encode_account, accounts))
            return response

        return build() if len(period.accounts) <= INLINE_LINES_MAX else await asyncio.to_thread(build)

    async def _read_ledgers(self, deadline_s: float) -> dict[int, types_pb2.Ledger]:
        response = await _read_all_items(
            self._read, wire.LIST_LEDGERS, ListLedgersRequest(), ListLedgersResponse, deadline_s
        )
        return {ledger.ledger: ledger for ledger in response.ledgers}


def _resolve_defaults(request: totals_pb2.GetTotalsRequest) -> totals_pb2.GetTotalsRequest:
    """Validate a request, and return a copy with the effective values of its fields. Raises `CallFailed`."""
    if request.basis not in _BASES:
        message = f"basis {request.basis} is unknown: use booking time or value date"
        raise CallFailed(faults.invalid(Reason.VALUE_OUT_OF_RANGE, message, field="basis"))
    if fault := find_owners_fault(request.owners):
        raise CallFailed(fault)
    if request.metadata_key:
        parse_metadata_filter({request.metadata_key: "any"}, "metadata_key")
    for field, other in _EXCLUSIVE_FIELDS:
        if getattr(request, field) and getattr(request, other):
            message = f"{field} cannot be combined with {other}: set only one of them"
            raise CallFailed(faults.invalid(Reason.REQUEST_INVALID, message, field=field))
    query = deepcopy(request)
    query.by_code |= query.with_statements
    query.name, query.time = normalize_account_name(query.name), min(query.time or _TIME_MAX, _TIME_MAX)
    query.levels_max = min(query.levels_max or PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)
    if query.from_time > query.time:
        message = "the period starts after it ends: choose an earlier start or a later end"
        raise CallFailed(faults.invalid(Reason.REQUEST_INVALID, message, field="from_time"))
    return query


def _is_selected(query: totals_pb2.GetTotalsRequest, account: Account) -> bool:
    """Return whether an account of a selected ledger passes the other filters of a query."""
    return (
        name_matches(query.name, account.name)
        and (not query.codes or account.code in query.codes)
        and (not query.owners or account.owner in query.owners)
    )


def _check_selection(query: totals_pb2.GetTotalsRequest, account_count: int) -> None:
    """Raise `CallFailed` if a query selected too many accounts, or if its name was meant as a search for a word."""
    if 0 < query.accounts_max < account_count:
        message = f"the search finds more than {query.accounts_max:,} accounts, so no total was computed"
        raise CallFailed(faults.refused(Reason.TOO_MANY_ACCOUNTS, f"{message}: narrow it by name, code or ledger"))
    if not account_count and query.name.startswith(WILDCARD) and query.name != WILDCARD:
        message = (
            f"totals cannot search for a word, as in {query.name!r}: give an exact name, or a prefix and a final *"
        )
        raise CallFailed(faults.invalid(Reason.VALUE_OUT_OF_RANGE, message, field="name"))


def _encode_account(account: AccountTotal) -> totals_pb2.AccountTotal:
    return totals_pb2.AccountTotal(
        id=bytes(account.id),
        name=account.name,
        ledger=account.ledger,
        code=account.code,
        opening=str(account.opening),
        debits=str(account.debits),
        credits=str(account.credits),
        balance=str(account.balance),
    )
