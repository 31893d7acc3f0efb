"""Compares totals, account filters, account histories and reversed lists with the model, at the end of a history.

These reads draw no random numbers and come last, so they do not change the history of any seed.
"""

from collections import Counter
from typing import Any

from engine.core.formats.records import AccountFlag
from postingengine.common.amounts import int128
from postingengine.v1.finding_pb2 import AccountStatus, ListAccountsRequest, ListTransfersRequest
from postingengine.v1.history_pb2 import ListAccountChangesRequest
from postingengine.v1.posting_service_pb2 import ListEntriesRequest
from postingengine.v1.totals_pb2 import GetTotalsRequest
from tests.checker.caller import call, read_pages
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.optional_refusals import drop_superseded_refusals, find_optional_refusals
from tests.checker.lifecycle.reads import get_value_ns
from tests.checker.model import LedgerModel
from tests.checker.violations import require_equal
from tests.equality.play import BASES, code_of, day_ns, id_of, name_of

ACCOUNTS_CHECKED_MAX = 2
"""The number of accounts whose history and reversed lists are read, those with the most updates first."""


class ReportChecker:
    """Checks the reads of a back office through one router, while no write is in progress."""

    def __init__(self, cluster: Deployment, router: str, model: LedgerModel) -> None:
        self._cluster, self._router, self._model = cluster, router, model
        self._accounts = {name: model.ledger.accounts[id_of(name)] for name in model.labels}

    async def check(self) -> None:
        """Raise `Violation` unless every read agrees with the model."""
        times_ns = sorted(transfer.booked_ns for transfer in self._model.transfers.values() if transfer.is_posted)
        await self._check_totals("booked", 0)
        await self._check_totals("value", day_ns(0))
        if times_ns:
            await self._check_totals("booked", times_ns[len(times_ns) // 2])
        await self._check_filters()
        for name in sorted(self._accounts, key=lambda name: -self._accounts[name].version)[:ACCOUNTS_CHECKED_MAX]:
            await self._check_history(name)

    async def _read_pages(self, request: Any, field: str, page_size: int = 0) -> list[Any]:
        return await read_pages(self._cluster, self._router, request, field, page_size)

    async def _check_totals(self, basis: str, time_ns: int) -> None:
        expected, observed = Counter[tuple[int, int, int]](), Counter[tuple[int, int, int]]()
        for transfer in self._model.transfers.values():
            if not time_ns or (get_value_ns(transfer) if basis == "value" else transfer.booked_ns) <= time_ns:
                for name in {transfer.leg.debit, transfer.leg.credit} & self._accounts.keys():
                    account, sign = self._accounts[name], transfer.get_sign(name)
                    expected[account.ledger, code_of(name), sign] += transfer.moved * abs(sign)
        request = GetTotalsRequest(by_code=True, basis=BASES[basis], time=time_ns)
        for line in (await call(self._cluster, self._router, request)).codes:
            for sign, amount in ((-1, line.total.debits), (1, line.total.credits)):
                observed[line.total.ledger.ledger, line.code, sign] = int(amount)
        require_equal(f"trial balance by {basis} time", dict(+observed), dict(+expected))

    async def _check_filters(self) -> None:
        stopped = [AccountStatus.ACCOUNT_STATUS_FROZEN, AccountStatus.ACCOUNT_STATUS_CLOSED]
        flags = AccountFlag.FROZEN | AccountFlag.CLOSED
        for request, is_wanted in (
            (ListAccountsRequest(statuses=stopped), lambda account: account.flags & flags),
            (ListAccountsRequest(balance_min=int128(1)), lambda account: account.counters[1] > account.counters[0]),
        ):
            listed = [name_of(result.state.account.id) for result in await self._read_pages(request, "accounts")]
            expected = [name for name, account in self._accounts.items() if is_wanted(account)]
            require_equal("filtered accounts", sorted(listed), sorted(expected))

    async def _check_history(self, name: str) -> None:
        account = id_of(name)
        changes = await self._read_pages(ListAccountChangesRequest(account=account), "changes", 5)
        updates = [update.id for update in self._model.updates.values() if update.name == name]
        observed = [(change.version, name_of(change.update.id)) for change in changes]
        require_equal("account history", observed, [*enumerate(["", *updates], 1)])
        declined = await self._read_pages(ListTransfersRequest(account=account, only_refusals=True), "transfers")
        transfers = self._model.listed_transfers.items()
        expected = [key for key, item in transfers if not item.is_posted and name in (item.leg.debit, item.leg.credit)]
        ids = [name_of(item.transfer.id) for item in drop_superseded_refusals(declined, self._model)]
        omitted_ids = find_optional_refusals(self._cluster, self._model, by_account=True).difference(ids)
        require_equal("declined payments", sorted(ids), sorted(set(expected) - omitted_ids))
        entries = await self._read_pages(ListEntriesRequest(account=account), "entries")
        request = ListEntriesRequest(account=account, newest_first=True)
        reversed_entries = await self._read_pages(request, "entries", len(entries) // 2 + 1)
        require_equal("reversed statement", reversed_entries, entries[::-1])
