"""Checks a Beancount ledger's `balance` assertions and final balances against the engine.

Assertions are evaluated by value date and with Beancount's tolerance.
"""

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from decimal import Context, Decimal
from itertools import accumulate, batched, chain
from typing import Final, NamedTuple

from apps.beancount.connection import call_engine, read_account_answers
from apps.beancount.decompose import ROUNDING, TRADING
from apps.beancount.plan import PlannedAccount
from apps.beancount.previous_imports import ImportedLegs
from apps.beancount.source import Assertion, Balances
from operations.common.values import day_start_ns
from postingengine.common import wire
from postingengine.common.amounts import signed
from postingengine.common.spelling import TIME_NS_MAX
from postingengine.sending.balancer import Endpoints
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    GetBalanceAtResponse,
)
from postingengine.v1.types_pb2 import Basis

CONCURRENT_READS_MAX: Final = 16
ACCOUNTS_PER_READ_MAX: Final = 1000
EXACT_CONTEXT: Final = Context(prec=200)
"""A decimal context with enough digits that no sum of amounts is rounded."""


class FailedAssertion(NamedTuple):
    """A Beancount balance assertion that does not hold in the engine."""

    line: int
    account: str
    date: str
    commodity: str
    expected: str
    found: str
    file: str = ""
    """The included file that holds the assertion, or empty for the main file."""


class KeptTransactions:
    """The effect on account balances of transactions that were imported from another file of the same Beancount ledger.

    They stay posted although the current file does not contain them, so its balance assertions must leave them out.
    """

    def __init__(self, transactions: Iterable[ImportedLegs]) -> None:
        movements_by_account: dict[bytes, list[tuple[int, int]]] = defaultdict(list)
        for leg in chain.from_iterable(transactions):
            movements_by_account[leg.credit].append((leg.effective_at_ns, leg.remaining))
            movements_by_account[leg.debit].append((leg.effective_at_ns, -leg.remaining))
        self._times = {
            account: sorted(time_ns for time_ns, _ in movements) for account, movements in movements_by_account.items()
        }
        self._sums = {
            account: list(accumulate((units for _, units in sorted(movements)), initial=0))
            for account, movements in movements_by_account.items()
        }

    def balance_at(self, account: bytes, time_ns: int) -> int:
        """Return the credits minus debits that transactions imported from other files contribute to the account, up to
        a value time.
        """
        return self._sums[account][bisect_right(self._times[account], time_ns)] if account in self._sums else 0


class BalanceReader:
    """Reads the engine's balances for the accounts of a Beancount import, in Beancount's convention: debits minus
    credits, in major units.
    """

    def __init__(self, endpoints: Endpoints, accounts: Iterable[PlannedAccount], scales: Mapping[str, int]) -> None:
        """Create a reader. `scales` gives the decimal places of each commodity's ledger."""
        self._endpoints = endpoints
        self._accounts = tuple(accounts)
        self._scales = scales
        self._permits = asyncio.Semaphore(CONCURRENT_READS_MAX)

    async def check_assertions(self, assertions: Sequence[Assertion], kept: KeptTransactions) -> list[FailedAssertion]:
        """Return the Beancount balance assertions that do not hold in the engine.

        Each is checked at the start of its date, leaving out the `kept` transactions, which were imported from other
        files.
        """
        balances = await asyncio.gather(*(self._balance_before(assertion, kept) for assertion in assertions))
        return [
            FailedAssertion(
                assertion.line,
                assertion.account,
                str(assertion.date),
                assertion.commodity,
                str(assertion.number),
                str(value),
                assertion.file,
            )
            for assertion, value in zip(assertions, balances, strict=True)
            if abs(EXACT_CONTEXT.subtract(value, assertion.number)) > assertion.tolerance
        ]

    async def read_balances(self) -> dict[tuple[str, str], Decimal]:
        """Return the current balance of every account in the import, keyed by (Beancount account name, commodity)."""
        balances: dict[tuple[str, str], Decimal] = {}
        for batch in batched(self._accounts, ACCOUNTS_PER_READ_MAX, strict=False):
            answers = await read_account_answers(self._endpoints, [account.id for account in batch])
            for account, result in zip(batch, answers, strict=True):
                balances[account.key] = self._to_beancount_amount(
                    signed(result.state.balances.balance), account.key.commodity
                )
        return balances

    async def _balance_before(self, assertion: Assertion, kept: KeptTransactions) -> Decimal:
        """Return the total of the asserted account and its subaccounts at the start of the assertion's date."""
        name_prefix = assertion.account + ":"
        ids = [
            planned_account.id
            for planned_account in self._accounts
            if planned_account.key.commodity == assertion.commodity
            and (planned_account.key.account + ":").startswith(name_prefix)
        ]
        time_ns = min(day_start_ns(assertion.date) - 1, TIME_NS_MAX)
        sums = await asyncio.gather(*(self._balance_at(account_id, time_ns) for account_id in ids))
        return self._to_beancount_amount(
            sum(sums) - sum(kept.balance_at(account_id, time_ns) for account_id in ids), assertion.commodity
        )

    async def _balance_at(self, account: bytes, time_ns: int) -> int:
        request = GetBalanceAtRequest(account=account, basis=Basis.BASIS_VALUE, time=time_ns)
        async with self._permits:
            response = await call_engine(self._endpoints, wire.GET_BALANCE_AT, request, GetBalanceAtResponse)
        return signed(response.balance.balance)

    def _to_beancount_amount(self, balance: int, commodity: str) -> Decimal:
        """Convert an engine balance (credits minus debits, minor units) to a Beancount balance (debits minus credits,
        major units).
        """
        return EXACT_CONTEXT.scaleb(Decimal(-balance), -self._scales.get(commodity, 0))


# Comparison of the engine's final balances with those that Beancount computes.


def compare_balances(engine: Balances, beancount: Balances) -> list[str]:
    """Return a message for each account and commodity whose balances differ. A missing balance counts as zero."""
    # Beancount has no trading or rounding accounts. They hold the amounts that Beancount leaves unbalanced.
    comparable = {key: value for key, value in engine.items() if key[0] not in (TRADING, ROUNDING)}
    return [
        f"{account} {commodity}: the engine has {comparable.get(key, 0)}, Beancount {beancount.get(key, 0)}"
        for key in sorted(comparable.keys() | beancount.keys())
        for account, commodity in [key]
        if comparable.get(key, 0) != beancount.get(key, 0)
    ]
