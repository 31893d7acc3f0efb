"""Finds the closing entries of a period, so that its income statement can leave them out.

Other systems end a year with an entry that empties the income and expense accounts into retained earnings. Counted as
income and expense, that entry would make the year's income statement empty.

1. The chart marks the equity codes that receive such entries. Their accounts have few entries, which are listed.
2. The chain of each entry is read, because an import also pairs income with expenses in one leg.
3. The amounts of the chain's income and expense accounts are moved back from the equity code, so the balance sheet
   still balances.

For example, an entry debits fees 500, and credits rent 200 and retained earnings 300. The statements then show income
of 500, expenses of 200 and a result of 300, and do not yet show that result in retained earnings.

An equity code without a mark is only reported, if it has a chain that consists of equity, income and expense accounts.
Such a chain can also be a real expense, such as pay in shares.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import batched
from typing import Final

from engine.core.books import RESULT_TYPES, Chart
from engine.rpc.faults import CallFailed, Reason, refused
from engine.rpc.read_batches.internal_reads import ReadRpc
from postingengine.common.amounts import unsigned
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.account_pb2 import Account
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListAccountsResponse
from postingengine.v1.statement_pb2 import Entry
from postingengine.v1.totals_pb2 import GetTotalsRequest, TotalLine
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind
from postingengine.v1.types_pb2 import BASIS_VALUE

PAGE_ITEMS: Final = 500
"""The accounts or entries per read. A larger page would delay the payments on the event loop."""
CLOSING_ITEMS_MAX: Final = 20_000
"""The most accounts of a marked code, and the most entries that they may have in one period."""
CHECKED_ACCOUNTS_MAX: Final = 32
"""An unmarked equity code with more accounts is not checked, because it holds shares and not retained earnings."""
CONCURRENT_CHAINS: Final = 8
"""The chains that are read at once, and the most that are checked per account of an unmarked code."""
_DIRECTIONS: Final = {
    TransferKind.TRANSFER_KIND_POST: 1,
    TransferKind.TRANSFER_KIND_COMMIT: 1,
    TransferKind.TRANSFER_KIND_REVERSE: -1,
}
"""The kinds that move money. The value is 1 if the money moves from the debit account to the credit account."""


@dataclass(slots=True)
class ClosingEntries:
    """The closing entries of one ledger in one period."""

    corrections: Counter[int] = field(default_factory=Counter)
    """For each code, the credits minus debits that undo the entries, in minor units. Their sum is zero."""
    suspected_codes: list[int] = field(default_factory=list)
    """The unmarked equity codes that seem to have closing entries."""


class ClosingEntryReader:
    """Reads the closing entries for one GetTotals request. Use it only on the event loop."""

    def __init__(
        self,
        read: ReadRpc,
        query: GetTotalsRequest,
        chart: Chart,
        is_selected: Callable[[Account], bool],
        booked_until_ns: int,
        deadline_s: float,
    ) -> None:
        """Take a query with its effective times, and a test of whether the query covers an account."""
        self._read, self._query, self._chart, self._is_selected = read, query, chart, is_selected
        self._booked_until_ns, self._deadline_s = booked_until_ns, deadline_s
        self._types = {entry.code: entry.type for entry in chart.codes}
        self._seen_ids = set[bytes]()

    async def read(self, trial_balance: Sequence[TotalLine]) -> dict[int, ClosingEntries]:
        """Return the closing entries by ledger number. Raises `CallFailed`."""
        moved = [line for line in trial_balance if (line.total.debits, line.total.credits) != ("0", "0")]
        details = self._chart.map_details()
        by_ledger = {
            line.total.ledger.ledger: ClosingEntries() for line in moved if self._types.get(line.code) in RESULT_TYPES
        }
        for line in moved:
            if self._types.get(line.code) != "equity" or (entries := by_ledger.get(line.total.ledger.ledger)) is None:
                continue
            if is_closing := details[line.code].closing:
                await self._undo_entries(line, details[line.code].number, entries.corrections)
            elif is_closing is None and line.total.accounts <= CHECKED_ACCOUNTS_MAX and await self._is_suspect(line):
                entries.suspected_codes.append(line.code)
        return by_ledger

    async def _is_suspect(self, line: TotalLine) -> bool:
        """Return whether one of the newest entries of a code's accounts looks like a part of a closing entry."""
        async with aclosing(self._list_entries(line, has_all_pages=False)) as pages:
            async for entries in pages:
                results = await self._read_codes((entry.counter_account for entry in entries), RESULT_TYPES)
                ids = [entry.transfer_id for entry in entries if entry.counter_account in results]
                for legs in await self._read_chains(ids[:CONCURRENT_CHAINS]):
                    sides = [id for leg in legs for id in (leg.transfer.debit_account, leg.transfer.credit_account)]
                    if (await self._read_codes(sides, ("equity", *RESULT_TYPES))).keys() == set(sides):
                        return True
        return False

    async def _read_chains(self, ids: Iterable[bytes]) -> list[Sequence[StoredTransfer]]:
        requests = (api.GetChainRequest(id=id) for id in ids)
        reads = (self._read("GetChain", request, api.GetChainResponse, self._deadline_s) for request in requests)
        return [chain.legs for chain in await asyncio.gather(*reads)]

    async def _undo_entries(self, line: TotalLine, number: str, corrections: Counter[int]) -> None:
        ids = list[bytes]()
        async with aclosing(self._list_entries(line, has_all_pages=True)) as pages:
            async for entries in pages:
                ids += (entry.transfer_id for entry in entries)
                if max(len(ids), line.total.accounts) > CLOSING_ITEMS_MAX:
                    message = (
                        f"the chart marks {number or line.code} as `closing`, but that code has more than "
                        f"{CLOSING_ITEMS_MAX:,} accounts or entries in the period: choose a shorter period, or remove "
                        "the mark"
                    )
                    raise CallFailed(refused(Reason.TOO_MANY_ACCOUNTS, message))
        balances = Counter[bytes]()
        for part in batched((id for id in ids if id not in self._seen_ids), CONCURRENT_CHAINS, strict=False):
            for leg in (leg for legs in await self._read_chains(part) for leg in legs):
                transfer = leg.transfer
                if transfer.id not in self._seen_ids and transfer.ledger == line.total.ledger.ledger:
                    self._seen_ids.add(transfer.id)
                    amount = unsigned(leg.moved) * _DIRECTIONS.get(transfer.kind, 0) * self._is_in_period(leg)
                    balances[transfer.debit_account] -= amount
                    balances[transfer.credit_account] += amount
        for account, code in (await self._read_codes((id for id in balances if balances[id]), RESULT_TYPES)).items():
            corrections[code] -= balances[account]
            corrections[line.code] += balances[account]

    def _is_in_period(self, leg: StoredTransfer) -> bool:
        query = self._query
        time_ns = (leg.transfer.effective_at if query.basis == BASIS_VALUE else 0) or leg.timestamp
        return query.from_time <= time_ns <= query.time and leg.timestamp <= self._booked_until_ns

    async def _list_entries(self, line: TotalLine, *, has_all_pages: bool) -> AsyncGenerator[list[Entry]]:
        """Yield pages of the entries that the accounts of a line have in the period, newest first per account."""
        query, deadline_s = self._query, self._deadline_s
        search = ListAccountsRequest(
            ledger=line.total.ledger.ledger,
            codes=[line.code],
            owners=query.owners,
            with_kept=True,
            page_size=PAGE_ITEMS,
        )
        while True:
            accounts = await self._read("ListAccounts", search, ListAccountsResponse, deadline_s)
            for account in filter(self._is_selected, (answer.state.account for answer in accounts.accounts)):
                request = api.ListEntriesRequest(account=account.id, basis=query.basis, page_size=PAGE_ITEMS)
                request.from_time, request.to_time, request.newest_first = query.from_time, query.time + 1, True
                while True:
                    page = await self._read("ListEntries", request, api.ListEntriesResponse, deadline_s)
                    yield [entry for entry in page.entries if entry.timestamp <= self._booked_until_ns]
                    request.page_token = page.next_page_token
                    if not (has_all_pages and request.page_token):
                        break
            search.page_token = accounts.next_page_token
            if not search.page_token:
                return

    async def _read_codes(self, ids: Iterable[bytes], types: Sequence[str]) -> dict[bytes, int]:
        """Return the codes of the selected accounts among `ids` that have one of these types."""
        codes = dict[bytes, int]()
        for part in batched(dict.fromkeys(ids), PAGE_ITEMS, strict=False):
            request = api.GetAccountsRequest(ids=part)
            for answer in (
                await self._read("GetAccounts", request, api.GetAccountsResponse, self._deadline_s)
            ).accounts:
                account = answer.state.account
                if self._types.get(account.code) in types and self._is_selected(account):
                    codes[account.id] = account.code
        return codes
