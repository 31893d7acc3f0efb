"""Checking a ledger's `balance` assertions against the engine, on the value basis, with Beancount's tolerance."""

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from decimal import Context, Decimal
from itertools import accumulate, chain
from typing import Final, NamedTuple

import grpc

from apps.beancount.catalogue import ask
from apps.beancount.decompose import ROUNDING, TRADING
from apps.beancount.plan import PlannedAccount
from apps.beancount.previous_imports import Legs
from apps.beancount.source import Assertion, Balances
from apps.common.values import TIME_NS_MAX, day_start_ns
from postingengine.amounts import signed
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetBalanceAtRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.types_pb2 import Basis

READS_AT_ONCE_MAX: Final = 16
ACCOUNTS_PER_READ_MAX: Final = 1000
EXACT: Final = Context(prec=200)
"""Enough digits for any sum of amounts: nothing is rounded."""


class Failed(NamedTuple):
    """An assertion that does not hold in the engine."""

    line: int
    account: str
    date: str
    commodity: str
    expected: str
    found: str
    file: str = ""
    """Empty for the file that was imported."""


class Kept:
    """What accounts have of transactions that the file lacks, and that stay: another file has them."""

    def __init__(self, transactions: Iterable[Legs]) -> None:
        moved: dict[bytes, list[tuple[int, int]]] = defaultdict(list)
        for leg in chain.from_iterable(transactions):
            moved[leg.credit].append((leg.effective_at_ns, leg.left))
            moved[leg.debit].append((leg.effective_at_ns, -leg.left))
        self._times = {account: sorted(time_ns for time_ns, _ in one) for account, one in moved.items()}
        self._sums = {
            account: list(accumulate((units for _, units in sorted(one)), initial=0)) for account, one in moved.items()
        }

    def at(self, account: bytes, time_ns: int) -> int:
        """Return credits less debits up to a time of the value basis."""
        return self._sums[account][bisect_right(self._times[account], time_ns)] if account in self._sums else 0


class Reader:
    """Reads balances of planned accounts, as Beancount signs them: debits less credits, in units."""

    def __init__(
        self, channel: grpc.aio.Channel, accounts: Iterable[PlannedAccount], scales: Mapping[str, int]
    ) -> None:
        """`scales` gives the decimal places of each commodity's ledger."""
        self._stub = PostingServiceStub(channel)
        self._accounts = tuple(accounts)
        self._scales = scales
        self._permits = asyncio.Semaphore(READS_AT_ONCE_MAX)

    async def failed(self, assertions: Sequence[Assertion], kept: Kept) -> list[Failed]:
        """Return the assertions that do not hold: each is about what the file has when its date begins."""
        found = await asyncio.gather(*(self._balance_before(one, kept) for one in assertions))
        return [
            Failed(one.line, one.account, str(one.date), one.commodity, str(one.number), str(value), one.file)
            for one, value in zip(assertions, found, strict=True)
            if abs(EXACT.subtract(value, one.number)) > one.tolerance
        ]

    async def balances(self) -> dict[tuple[str, str], Decimal]:
        """Return the present balance of every account, by (account, commodity)."""
        balances: dict[tuple[str, str], Decimal] = {}
        for first in range(0, len(self._accounts), ACCOUNTS_PER_READ_MAX):
            asked = self._accounts[first : first + ACCOUNTS_PER_READ_MAX]
            request = GetAccountsRequest(ids=[one.id for one in asked])
            answer = await ask(self._stub.GetAccounts, request, lambda found: found.accounts)
            for account, one in zip(asked, answer.accounts, strict=True):
                balances[account.key] = self._units(signed(one.state.balances.balance), account.key.commodity)
        return balances

    async def _balance_before(self, assertion: Assertion, kept: Kept) -> Decimal:
        """Sum an account and everything below it, up to the moment when the date begins."""
        below = assertion.account + ":"
        ids = [
            one.id
            for one in self._accounts
            if one.key.commodity == assertion.commodity and (one.key.account + ":").startswith(below)
        ]
        time_ns = min(day_start_ns(assertion.date) - 1, TIME_NS_MAX)
        sums = await asyncio.gather(*(self._balance_at(each, time_ns) for each in ids))
        return self._units(sum(sums) - sum(kept.at(each, time_ns) for each in ids), assertion.commodity)

    async def _balance_at(self, account: bytes, time_ns: int) -> int:
        request = GetBalanceAtRequest(account=account, basis=Basis.BASIS_VALUE, time=time_ns)
        async with self._permits:
            answer = await ask(self._stub.GetBalanceAt, request)
        return signed(answer.balance.balance)

    def _units(self, balance: int, commodity: str) -> Decimal:
        """Turn credits less debits, in minor units, into debits less credits, in units."""
        return EXACT.scaleb(Decimal(-balance), -self._scales.get(commodity, 0))


# Whether the engine's accounts hold what Beancount computes.


def compare(engine: Balances, beancount: Balances) -> list[str]:
    """Return one sentence for each account and commodity that differs; what one of them leaves out holds zero."""
    # Beancount has no trading and rounding accounts: they hold what its own books leave unbalanced.
    own = {key: value for key, value in engine.items() if key[0] not in (TRADING, ROUNDING)}
    return [
        f"{account} {commodity}: the engine has {own.get(key, 0)}, Beancount {beancount.get(key, 0)}"
        for key in sorted(own.keys() | beancount.keys())
        for account, commodity in [key]
        if own.get(key, 0) != beancount.get(key, 0)
    ]
