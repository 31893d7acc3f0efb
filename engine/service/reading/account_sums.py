"""SumAccounts: adds up this group's accounts for GetTotals, as of a cutoff that all groups share.

1. The group advances its time to the cutoff, and waits for the transactions that it prepared up to then. No transfer
   can be booked up to the cutoff afterwards.
2. A reader thread selects the accounts.
3. The apply thread copies their totals in small parts.
4. The reader thread subtracts the entries that are too late, and adds up the accounts.

Every group books a transfer at the time of its decision, so the groups count it on both sides or on neither.
The reader thread pauses after each short step, so that it delays no payment for long.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from engine.core.accounts.metadata import normalize_account_name
from engine.core.books import encode_books
from engine.host.threads import TimeSlicer, set_batch_scheduling
from engine.peer.v1.peer_service_pb2 import AccountSums, SumAccountsRequest, SumAccountsResponse
from engine.reading.totals import TOTALS_LATE
from engine.rpc.faults import CallFailed, Reason, refused, unavailable
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.search import codes_fault, to_monotonic
from engine.service.reading.snapshot_reads import advance_log_time
from engine.service.reading.statements import StatementReader, parse_basis
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import find_prepared_until
from engine.storage.sums.account_copy import AccountTotalsCopy
from engine.storage.sums.account_selection import (
    METADATA_VALUES_MAX,
    NOT_SELECTED,
    UNNAMED_LEVEL,
    AccountFilter,
    AccountSelection,
    TooManyLines,
    select_accounts,
)
from engine.storage.sums.account_totals import LINES_MAX, AccountSummer, LineKey, Period
from engine.storage.views.queries.query_types import SideTotals
from engine.storage.views.views import Views
from postingengine.v1.types_pb2 import BASIS_VALUE, Consistency

CONCURRENT_SUMS_MAX: Final = 2
"""The number of requests that a group serves at a time, because each takes a reader thread and memory per account."""
CONSECUTIVE_COPIES_MAX: Final = 4
COPY_PAUSE_S: Final = 0.001
"""The pause in which a copy leaves the processor to other processes. The event loop has no shorter timer."""
_CLOCKS_APART: Final = unavailable(
    Reason.MOMENT_UNKNOWN, "the clocks of the groups are too far apart for totals: synchronize the clocks"
)
_TOO_MANY_LINES: Final = refused(
    Reason.TOO_MANY_ACCOUNTS,
    f"the totals have more than {LINES_MAX:,} combinations of ledger, account code and name prefix or metadata "
    f"value, or more than {METADATA_VALUES_MAX:,} metadata values: narrow them by code or ledger",
)


async def copy_accounts(replica: Replica, copy: AccountTotalsCopy, parts: Iterable[int], deadline_s: float) -> None:
    """Copy parts of the account table, in one job each, because posts wait while a job runs. Raises `CallFailed`."""
    for count, part in enumerate(parts, 1):
        job = partial(copy.copy_part, replica.machine.ledger_state, part)
        await replica.read(CURRENT_STATE, deadline_s, job, is_short=True)
        if count % CONSECUTIVE_COPIES_MAX == 0:
            await asyncio.sleep(COPY_PAUSE_S)


async def wait_until_decided(replica: Replica, until_ns: int, deadline_s: float) -> None:
    """Wait until every transaction that this group prepared up to `until_ns` has ended, because its coordinator may
    have decided it before that time.

    On a timeout, raises `CallFailed` with the group that it was waiting for.
    """
    open_transactions = await replica.read(
        CURRENT_STATE, deadline_s, lambda: find_prepared_until(replica.machine.ledger_state, until_ns)
    )
    await replica.transaction_waiter.require_finished(open_transactions, deadline_s)


class _Pacer:
    """Pauses one request's reader thread between steps, and stops it after the caller has given up."""

    def __init__(self, deadline_s: float) -> None:
        self.until_s, self._slicer = to_monotonic(deadline_s), TimeSlicer()

    def pause(self) -> None:
        """Let payments run if the time slice is used up. Raises `CallFailed` after the deadline."""
        self._slicer.pause_if_due()
        if time.monotonic() >= self.until_s:
            raise CallFailed(TOTALS_LATE)


class AccountSumReader:
    """Serves SumAccounts. Use it only on the event loop."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        self._replica, self._statements = replica, statements
        self._permits = asyncio.Semaphore(CONCURRENT_SUMS_MAX)

    async def sum_accounts(self, request: SumAccountsRequest, deadline_s: float) -> SumAccountsResponse:
        """Return this group's sums by a deadline in event loop time. Raises `CallFailed`."""
        query, replica, cutoff_ns = request.query, self._replica, request.cutoff
        if (fault := codes_fault(list(query.codes))) is not None:
            raise CallFailed(fault)
        await advance_log_time(replica, cutoff_ns, deadline_s)
        point = await replica.read(Consistency(), deadline_s, replica.read_point)
        if point.as_of < cutoff_ns:
            if not point.is_unordered:
                raise CallFailed(_CLOCKS_APART._replace(group=replica.identity.group))
            cutoff_ns = point.as_of  # The cutoff is in another group's time, so this group reports its own present.
        basis = parse_basis(query.basis)
        until_ns = query.time if query.basis == BASIS_VALUE else min(query.time, cutoff_ns)
        period = Period(basis, min(query.from_time - 1, until_ns) if query.from_time else None, until_ns, cutoff_ns)
        await wait_until_decided(replica, cutoff_ns, deadline_s)
        pacer = _Pacer(deadline_s)
        try:
            async with asyncio.timeout_at(deadline_s), self._permits:
                response = await self._add_up(request, period, pacer, deadline_s)
                response.is_unordered = point.is_unordered
                if query.with_statements:
                    response.books = encode_books(
                        await replica.read(CURRENT_STATE, deadline_s, lambda: replica.settings().books)
                    )
                return response
        except TimeoutError:
            raise CallFailed(TOTALS_LATE) from None
        except TooManyLines:
            raise CallFailed(_TOO_MANY_LINES) from None
        finally:
            pacer.until_s = 0.0

    async def _add_up(
        self, request: SumAccountsRequest, period: Period, pacer: _Pacer, deadline_s: float
    ) -> SumAccountsResponse:
        machine, wanted = self._replica.machine, _build_filter(request)

        def select(_: Views) -> tuple[AccountSelection, AccountSummer]:
            selection = select_accounts(machine.ledger_state, machine.store.account_metadata, wanted, pacer.pause)
            return selection, AccountSummer(machine.store.journal, machine.ledger_state, selection, period, pacer.pause)

        def add_up(views: Views) -> SumAccountsResponse:
            by_code = request.query.by_code or request.query.by_level or bool(wanted.metadata_key)
            lines, buckets = summer.add_up(views, by_code=by_code)
            response = SumAccountsResponse()
            for key, (count, opening, closing, debit_balance) in lines.items():
                response.lines.append(_encode_sums(selection, key, count, opening, closing))
                response.lines[-1].debit_balance = str(debit_balance)
                pacer.pause()
            for account, key, opening, closing in buckets:
                response.buckets.append(
                    _encode_sums(selection, key, key.level_number != NOT_SELECTED, opening, closing)
                )
                response.buckets[-1].split_account = account
                pacer.pause()
            return response

        needs_save = bool(wanted.name or wanted.levels_max) and machine.store.account_metadata.has_unsaved
        selection, summer = await self._run_in_background(select, deadline_s, needs_save=needs_save)
        await copy_accounts(self._replica, summer.copy, summer.parts, deadline_s)
        return await self._run_in_background(add_up, deadline_s, needs_save=False)

    async def _run_in_background[T](self, job: Callable[[Views], T], deadline_s: float, *, needs_save: bool) -> T:
        def run(views: Views, _: int) -> T:
            set_batch_scheduling(True)
            try:
                return job(views)
            finally:
                set_batch_scheduling(False)

        return await self._statements.read_views(0, CURRENT_STATE, deadline_s, run, needs_save=needs_save)


def _build_filter(request: SumAccountsRequest) -> AccountFilter:
    query = request.query
    ledgers = tuple(query.visible_ledgers) or None
    if query.ledger:
        ledgers = (query.ledger,) if ledgers is None or query.ledger in ledgers else ()
    levels_max = query.levels_max if query.by_level and not query.metadata_key else 0
    name, owners = normalize_account_name(query.name), frozenset(query.owners)
    return AccountFilter(ledgers, tuple(query.codes), name, request.cutoff, levels_max, owners, query.metadata_key)


def _encode_sums(
    selection: AccountSelection, key: LineKey, count: int, opening: SideTotals, closing: SideTotals
) -> AccountSums:
    sums = AccountSums(
        ledger=key.ledger,
        code=key.code,
        accounts=int(count),
        opening=str(opening.credits - opening.debits),
        debits=str(closing.debits - opening.debits),
        credits=str(closing.credits - opening.credits),
    )
    if key.level_number >= UNNAMED_LEVEL:
        level = selection.levels[key.level_number - UNNAMED_LEVEL]
        sums.level, sums.level_account = level.name.decode(), level.account
    return sums
