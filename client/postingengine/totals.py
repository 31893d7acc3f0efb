"""The types of totals, and the client's reader for totals that list single accounts."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

import grpc
from google.protobuf.message import Message

from postingengine.books import FinancialStatements
from postingengine.common import real_time, wire
from postingengine.common.amounts import whole_units
from postingengine.common.faults import ErrorStatus, InvalidRequest, invalid
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ledgers import Ledger
from postingengine.common.totals import AccountTotal, Period, TotalsReader, list_account_totals
from postingengine.faults import Unavailable
from postingengine.reading import Reader
from postingengine.statements import Basis
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
)

ACCOUNTS_MAX: Final = 100_000
"""The default limit on the number of accounts that one call of `totals` reads."""
INLINE_ACCOUNTS_MAX: Final = 2000
"""More accounts than this are added up on another thread, so that payments on the event loop need not wait."""


@dataclass(frozen=True, slots=True)
class Total:
    """The sums over several accounts of one ledger, in minor units."""

    ledger: Ledger
    """The ledger of the accounts."""
    accounts: int
    """The number of accounts."""
    opening: int
    """Credits minus debits before the period, or 0 without `from_time`."""
    debits: int
    """Sum of the debits posted in the period."""
    credits: int
    """Sum of the credits posted in the period."""
    debit_balance: int
    """Sum of the balances of the accounts with more debits than credits, as a positive number."""
    credit_balance: int
    """Sum of the balances of the accounts with more credits than debits."""

    @classmethod
    def add_up(cls, ledger: Ledger, accounts: Sequence[AccountTotal]) -> Total:
        """Add up accounts of one ledger, for example to group `Totals.accounts` in your own way."""
        balances = [account.balance for account in accounts]
        return cls(
            ledger,
            len(accounts),
            opening=sum(account.opening for account in accounts),
            debits=sum(account.debits for account in accounts),
            credits=sum(account.credits for account in accounts),
            debit_balance=-sum(balance for balance in balances if balance < 0),
            credit_balance=sum(balance for balance in balances if balance > 0),
        )

    @property
    def balance(self) -> int:
        """The net balance: `credit_balance` minus `debit_balance`."""
        return self.credit_balance - self.debit_balance

    def whole(self, minor: int) -> Decimal:
        """Convert minor units to an exact `Decimal` of major units, as in `total.whole(total.balance)`."""
        return whole_units(minor, self.ledger.scale)


@dataclass(frozen=True, slots=True)
class TotalLine:
    """The sums over the accounts that share a ledger and a code, and in `Totals.levels` also a level of their names."""

    total: Total
    """The ledger and the sums."""
    code: int
    """The code of the accounts."""
    name: str = ""
    """For a level, the start of the names up to and including the next colon, or the name of a single account.

    It is empty for the level that combines all accounts without a name.
    """
    account: IdBytes | None = None
    """For the level of a single account, its id."""


@dataclass(frozen=True, slots=True)
class Totals:
    """The posted amounts of a selection of accounts at one point in time."""

    at: int
    """The time up to which entries are included, in nanoseconds since the Unix epoch."""
    ledgers: Mapping[str, Total]
    """The total per ledger code. A ledger is absent if none of its accounts matches."""
    accounts: Sequence[AccountTotal]
    """With `by="account"`, the matching accounts, ordered by ledger, name and id."""
    codes: Sequence[TotalLine] = ()
    """With `by="code"` or `by="level"`, a line per ledger and account code, in that order: the trial balance."""
    levels: Sequence[TotalLine] = ()
    """With `by="level"`, a line per next level of the names, ledger and code, for the first 8190 levels by name."""
    has_more_levels: bool = False
    """Whether `levels` was cut off. `ledgers` and `codes` still cover all matching accounts."""
    is_unordered: bool = False
    """Whether the groups' times are too far apart to share a cutoff, so that a transfer may count on only one side."""
    statements: Sequence[FinancialStatements] = ()
    """With `with_statements`, the balance sheet and the income statement of each ledger."""
    metadata_values: Sequence[TotalLine] = ()
    """With `metadata_key`, a line per value, ledger and code. The value is the line's `name`, or "" without the key."""
    from_time: int = 0
    """The start of the period, inclusive, in nanoseconds since the Unix epoch, or 0 if it has none."""


class ClientTotalsReader(TotalsReader):
    """Reads totals through a client. All methods raise `Fault`."""

    def __init__(
        self, reads: Reader, search: ListAccountsRequest, accounts_max: int, next_deadline_s: Callable[[], float]
    ) -> None:
        """Create a reader. `next_deadline_s` returns the deadline for a request that starts now."""
        super().__init__(search, accounts_max)
        self._reads, self._next_deadline_s = reads, next_deadline_s

    async def read(self, from_ns: int, at_ns: int | None, basis: Basis) -> Totals:
        """Return the totals from `from_ns` to `at_ns`, both inclusive. 0 means the beginning, and None means now."""
        period = await self.read_period(from_ns, at_ns, by_value_date=basis is Basis.VALUE)
        ledgers = await self._reads.ledgers(self._next_deadline_s())
        if len(period.accounts) <= INLINE_ACCOUNTS_MAX:
            return _add_up(period, ledgers)
        return await asyncio.to_thread(_add_up, period, ledgers)

    async def require_all_groups(self) -> None:
        """Reject a node that serves only one of several groups, because its accounts would look like all accounts."""
        try:
            if len(await self._read_group_times()) > 1:
                return
        except Unavailable as fault:
            if fault.reason != "ROUTER_REQUIRED":
                raise
        request = DescribeClusterRequest(return_partial_success=True)
        cluster = await self._call(wire.DESCRIBE_CLUSTER, request, DescribeClusterResponse)
        if not all(group.replicas for group in cluster.groups):
            message = f"this server knows only some of the {len(cluster.groups)} groups: connect to a router for totals"
            raise self._build_error(grpc.StatusCode.FAILED_PRECONDITION, "ROUTER_REQUIRED", message)

    async def _call[Response: Message](self, path: str, request: Message, kind: type[Response]) -> Response:
        return await self._reads.read(path, request, kind, self._next_deadline_s())

    def _build_error(self, code: grpc.StatusCode, reason: str, message: str, field: str = "") -> Exception:
        if code is grpc.StatusCode.INVALID_ARGUMENT:
            return invalid(message, field, reason)
        fault_class = Unavailable if code is grpc.StatusCode.UNAVAILABLE else InvalidRequest
        return fault_class(ErrorStatus(code, message, reason, "no"), outcome_unknown=False)

    def _now_ns(self) -> int:
        return real_time.time_ns()


def _add_up(period: Period, ledgers: Mapping[int, Ledger]) -> Totals:
    accounts = list_account_totals(period)
    accounts_by_ledger = defaultdict[int, list[AccountTotal]](list)
    for account in accounts:
        accounts_by_ledger[account.ledger].append(account)
    totals = (Total.add_up(ledgers[number], members) for number, members in accounts_by_ledger.items())
    return Totals(
        period.until_ns, {total.ledger.code: total for total in totals}, accounts, is_unordered=period.is_unordered
    )
