"""Totals over many accounts at one point in time, computed from ordinary reads.

The Python client runs this module for totals that list single accounts, and routers run it for GetTotals with
`with_accounts`.

Adding up the balances of a search gives a wrong total while payments run, because each page is read at another time. A
payment between two pages is then counted twice or not at all. By booking time, the reader avoids this as follows:

1. It takes the requested time or the latest time of any group, whichever is earlier, as the *cutoff*. It makes every
   group advance to the cutoff, so that all new transfers are booked later.
2. It lists the accounts, which now include every account that existed at the cutoff.
3. It reads each account's balance at the cutoff. The engine waits for open cross-group transactions, and
   adds up the buckets of a split account.

Step 3 costs one request per account, so current totals also list the accounts before step 1. Posted debits and credits
only grow. If an account has the same sums in both lists, it therefore had those sums at the cutoff.

A balance by value date is never final, because a transfer can be backdated. The reader therefore reads the busy
accounts again until two rounds agree. The same argument shows that all balances were valid between those rounds.

For example, Alice pays Bob just after the cutoff. The second list has Alice's old sums and Bob's new sums. Bob's sums
differ from the first list, so his balance is read at the cutoff, and the payment is counted on neither side.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Final, NamedTuple
from unicodedata import normalize

import grpc

from postingengine import real_time, wire
from postingengine.accounts import Ledger
from postingengine.amounts import unsigned, whole_units
from postingengine.books import FinancialStatements
from postingengine.faults import ErrorStatus, InvalidRequest, Unavailable, invalid
from postingengine.ids import IdBytes, as_id, new_id
from postingengine.reading import Consistency, Reader
from postingengine.statements import Basis
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse

ACCOUNTS_MAX: Final = 100_000
"""The default limit on the number of accounts that one call of `totals` reads."""
TOO_MANY_ACCOUNTS: Final = "TOO_MANY_ACCOUNTS"
"""The `reason` of the fault for a selection that exceeds the limit."""
CONCURRENT_READS: Final = 8
"""Past balances that are read at once. A server admits 16, so other callers can still read."""
VALUE_ROUNDS_MAX: Final = 5
"""How often balances by value date are compared before the reader gives up."""
INLINE_ACCOUNTS_MAX: Final = 2000
"""More accounts than this are added up on another thread, so that payments on the event loop need not wait."""
WILDCARD: Final = "*"
_END_OF_TIME_NS: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class AccountTotal:
    """One account's part of `Totals`, in minor units."""

    id: IdBytes
    """The account's id."""
    name: str
    """The account's current name, also in totals for a past time."""
    ledger: int
    """Number of the account's ledger."""
    code: int
    """The category from your chart of accounts."""
    opening: int
    """Credits minus debits before the period, or 0 without `from_time`."""
    debits: int
    """Sum of the debits posted in the period."""
    credits: int
    """Sum of the credits posted in the period."""

    @property
    def balance(self) -> int:
        """Credits minus debits at the end of the period."""
        return self.opening + self.credits - self.debits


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


class _Sums(NamedTuple):
    """An account's posted debits and credits up to some time."""

    debits: int = 0
    credits: int = 0


_NO_ENTRIES: Final = _Sums()


class _ListedAccount(NamedTuple):
    """The fields of a listed account that totals need."""

    name: str
    ledger: int
    code: int
    created_at: int
    is_split: bool
    sums: _Sums


_Listing = dict[bytes, _ListedAccount]
_SumsByAccount = dict[bytes, _Sums]


class _Period(NamedTuple):
    """The accounts with their sums before the start and at the end of a period. Absent sums are zero."""

    until_ns: int
    accounts: _Listing
    opening: _SumsByAccount
    closing: _SumsByAccount


def name_matches(pattern: str, name: str) -> bool:
    """Return whether a name equals `pattern`, or starts with it if `pattern` ends in an asterisk.

    Case and accents matter, because a total must not include accounts that only look similar. An empty pattern matches
    every name.
    """
    pattern, name = normalize("NFC", pattern), normalize("NFC", name)
    return name.startswith(pattern[:-1]) if pattern.endswith(WILDCARD) else pattern in ("", name)


class TotalsReader:
    """Reads the totals of the accounts that match one search. All methods raise `Fault`."""

    def __init__(
        self, reads: Reader, search: ListAccountsRequest, accounts_max: int, next_deadline_s: Callable[[], float]
    ) -> None:
        """Create a reader. `next_deadline_s` returns the deadline for a request that starts now."""
        self._reads, self._search, self._accounts_max = reads, search, accounts_max
        self._next_deadline_s, self._is_unordered = next_deadline_s, False

    async def read(self, from_ns: int, at_ns: int | None, basis: Basis) -> Totals:
        """Return the totals from `from_ns` to `at_ns`, both inclusive. 0 means the beginning, and None means now."""
        until_ns = _END_OF_TIME_NS if at_ns is None else at_ns
        if from_ns > until_ns:
            raise invalid("the period starts after it ends: choose an earlier start or a later end", "from_time")
        read_period = self._read_by_value_date if basis is Basis.VALUE else self._read_by_booking_time
        period = await read_period(from_ns, until_ns)
        pattern = self._search.name
        # The check comes last, because an account's name may really start with an asterisk.
        if not period.accounts and pattern.startswith(WILDCARD) and pattern != WILDCARD:
            message = (
                f"totals cannot search for a word, as in {pattern!r}: give an exact name, or a prefix and a final *"
            )
            raise invalid(message, "name")
        ledgers = await self._reads.ledgers(self._next_deadline_s())
        if len(period.accounts) <= INLINE_ACCOUNTS_MAX:
            return _add_up(period, ledgers, self._is_unordered)
        return await asyncio.to_thread(_add_up, period, ledgers, self._is_unordered)

    async def _read_by_booking_time(self, from_ns: int, until_ns: int) -> _Period:
        is_past = until_ns < max(await self._read_group_times())
        earlier = {} if is_past else await self._list_accounts()
        times_ns = await self._read_group_times()
        if until_ns < max(times_ns):
            earlier = {}  # The first list may include transfers that were booked after the requested time.
        until_ns = min(until_ns, _round_up(max(times_ns)))
        if min(times_ns) < until_ns:
            await self._advance_groups(until_ns)
        accounts = {
            id: account for id, account in (await self._list_accounts()).items() if account.created_at <= until_ns
        }
        closing = {id: account.sums for id, account in accounts.items()}
        closing |= await self._read_sums(_find_changed(earlier, accounts), until_ns, Basis.BOOKED)
        older = [id for id, sums in closing.items() if sums != _NO_ENTRIES and accounts[id].created_at < from_ns]
        opening = await self._read_sums(older, min(from_ns - 1, until_ns), Basis.BOOKED)
        return _Period(until_ns, accounts, opening, closing)

    async def _read_by_value_date(self, from_ns: int, until_ns: int) -> _Period:
        # With a future date, every new payment would change the totals, and no two rounds would agree.
        until_ns = min(until_ns, _round_up(max(real_time.time_ns(), *await self._read_group_times())))
        period = _Period(until_ns, {}, {}, {})
        for round_number in range(1 + VALUE_ROUNDS_MAX):
            accounts = await self._list_accounts()
            changed = _find_changed(period.accounts, accounts)
            opening = await self._read_sums(changed if from_ns else (), min(from_ns - 1, until_ns), Basis.VALUE)
            closing = await self._read_sums(changed, until_ns, Basis.VALUE)
            # The closing sums include the opening sums and are read after them, but a transfer may be posted between
            # the two reads. Both must therefore be compared.
            is_stable = _agree(period.opening, opening) and _agree(period.closing, closing)
            period = _Period(until_ns, accounts, period.opening | opening, period.closing | closing)
            if round_number and is_stable:
                return period
        message = (
            "backdated transfers keep changing these balances while they are summed: retry later, or use booking time"
        )
        raise _unavailable(message)

    async def _advance_groups(self, cutoff_ns: int) -> None:
        """Make every group advance its time to the cutoff, so that no new transfer is booked before it."""
        # A search by reference goes to every group, and each group advances its time to the end of the period.
        search = ListTransfersRequest(reference=as_id(new_id()), to_time=cutoff_ns + 1)
        await self._reads.read(wire.LIST_TRANSFERS, search, ListTransfersResponse, self._next_deadline_s())
        if min(await self._read_group_times()) < cutoff_ns and not self._is_unordered:
            raise _unavailable("the clocks of the groups are too far apart for totals: synchronize the clocks")

    async def _read_group_times(self) -> list[int]:
        """Return the time of each group's latest log record. Every group must respond to a lookup of an unused id."""
        lookup = GetTransfersRequest(ids=[as_id(new_id())])
        response = await self._reads.read(wire.GET_TRANSFERS, lookup, GetTransfersResponse, self._next_deadline_s())
        self._is_unordered |= any(point.is_unordered for point in response.read_at)
        return [point.as_of for point in response.read_at]

    async def require_all_groups(self) -> None:
        """Reject a node that serves only one of several groups, because its accounts would look like all accounts."""
        try:
            if len(await self._read_group_times()) > 1:
                return
        except Unavailable as fault:
            if fault.reason != "ROUTER_REQUIRED":
                raise
        request = DescribeClusterRequest(return_partial_success=True)
        cluster = await self._reads.read(
            wire.DESCRIBE_CLUSTER, request, DescribeClusterResponse, self._next_deadline_s()
        )
        if not all(group.replicas for group in cluster.groups):
            message = f"this server knows only some of the {len(cluster.groups)} groups: connect to a router for totals"
            raise _rejected(message, "ROUTER_REQUIRED")

    async def _list_accounts(self) -> _Listing:
        request, accounts, listed_count = ListAccountsRequest(), _Listing(), 0
        request.CopyFrom(self._search)
        async for page in self._reads.pages(wire.LIST_ACCOUNTS, request, ListAccountsResponse, self._next_deadline_s):
            listed_count += len(page.accounts)
            if listed_count > self._accounts_max:
                message = f"the search finds more than {self._accounts_max:,} accounts, so no total was computed"
                raise _rejected(f"{message}: narrow it by name, code or ledger", TOO_MANY_ACCOUNTS)
            for state in (item.state for item in page.accounts):
                account, balances = state.account, state.balances
                if account.id and name_matches(request.name, account.name):
                    sums = _Sums(unsigned(balances.debits_posted), unsigned(balances.credits_posted))
                    is_split = ACCOUNT_FLAG_BUCKET in account.flags
                    accounts[account.id] = _ListedAccount(
                        account.name, account.ledger, account.code, state.created_at, is_split, sums
                    )
        return accounts

    async def _read_sums(self, accounts: Iterable[bytes], time_ns: int, basis: Basis) -> _SumsByAccount:
        """Read the accounts' posted debits and credits up to and including `time_ns`."""
        remaining, sums = iter(accounts), _SumsByAccount()

        async def read_remaining() -> None:
            for account in remaining:
                response = await self._reads.read_balance_at(
                    account, time_ns, basis, Consistency.LINEARIZABLE, self._next_deadline_s()
                )
                balance = response.balance
                sums[account] = _Sums(unsigned(balance.debits_posted), unsigned(balance.credits_posted))

        readers = [asyncio.create_task(read_remaining()) for _ in range(CONCURRENT_READS)]
        try:
            await asyncio.gather(*readers)
        finally:
            for reader in readers:
                reader.cancel()
        return sums


def _add_up(period: _Period, ledgers: Mapping[int, Ledger], is_unordered: bool) -> Totals:
    accounts = sorted(_list_account_totals(period), key=lambda account: (account.ledger, account.name, account.id))
    accounts_by_ledger = defaultdict[int, list[AccountTotal]](list)
    for account in accounts:
        accounts_by_ledger[account.ledger].append(account)
    totals = (Total.add_up(ledgers[number], members) for number, members in accounts_by_ledger.items())
    return Totals(period.until_ns, {total.ledger.code: total for total in totals}, accounts, is_unordered=is_unordered)


def _round_up(time_ns: int) -> int:
    """Round a time up to a microsecond, so that the printed time or its `datetime` gives the same totals again."""
    return time_ns + -time_ns % 1000


def _find_changed(earlier: _Listing, later: _Listing) -> list[bytes]:
    """Return the accounts that may have been posted to between two lists, or at any time if the first list is empty.

    A split account always counts as changed, because a list may have read its buckets at different times.
    """
    return [
        id
        for id, account in later.items()
        if account.is_split or account.sums != (earlier[id].sums if id in earlier else _NO_ENTRIES)
    ]


def _agree(earlier: _SumsByAccount, later: _SumsByAccount) -> bool:
    return all(earlier.get(account, _NO_ENTRIES) == sums for account, sums in later.items())


def _list_account_totals(period: _Period) -> Iterable[AccountTotal]:
    for id, account in period.accounts.items():
        opening, closing = period.opening.get(id, _NO_ENTRIES), period.closing.get(id, _NO_ENTRIES)
        yield AccountTotal(
            IdBytes(id),
            account.name,
            account.ledger,
            account.code,
            opening=opening.credits - opening.debits,
            debits=closing.debits - opening.debits,
            credits=closing.credits - opening.credits,
        )


def _rejected(message: str, reason: str) -> InvalidRequest:
    return InvalidRequest(
        ErrorStatus(grpc.StatusCode.FAILED_PRECONDITION, message, reason, "no"), outcome_unknown=False
    )


def _unavailable(message: str) -> Unavailable:
    return Unavailable(ErrorStatus(grpc.StatusCode.UNAVAILABLE, message, "MOMENT_UNKNOWN", "no"), outcome_unknown=False)
