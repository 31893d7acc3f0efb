"""Totals over many accounts at one point in time, computed from ordinary reads.

The Python client runs `TotalsReader` for totals that list single accounts, and servers run it for GetTotals with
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
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple
from unicodedata import normalize

import grpc
from google.protobuf.message import Message

from postingengine.common import wire
from postingengine.common.amounts import unsigned
from postingengine.common.faults import OUT_OF_RANGE
from postingengine.common.id_bytes import IdBytes
from postingengine.v1 import types_pb2
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    GetTransfersRequest,
    GetTransfersResponse,
)

LEVEL_SEPARATOR: Final = ":"
"""Separates the levels of an account name, as in Assets:Cash:EUR."""
LEVELS_MAX: Final = 8190
"""The most levels that one response holds."""

STATEMENT_LEDGER_SUFFIX: Final = "-STATEMENTS"
"""Ends the code of each internal ledger in which `posting-engine match` stores bank statements."""
TOO_MANY_ACCOUNTS: Final = "TOO_MANY_ACCOUNTS"
"""The `reason` of the fault for a selection that exceeds the limit."""
CONCURRENT_READS: Final = 8
"""Past balances that are read at once. A server admits 16, so other callers can still read."""
VALUE_ROUNDS_MAX: Final = 5
"""How often balances by value date are compared before the reader gives up."""
WILDCARD: Final = "*"
_END_OF_TIME_NS: Final = (1 << 63) - 1
_LINEARIZABLE: Final = types_pb2.Consistency(linearizable=types_pb2.Consistency.Linearizable())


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


class Period(NamedTuple):
    """The accounts with their sums before the start and at the end of a period. Absent sums are zero."""

    until_ns: int
    accounts: _Listing
    opening: _SumsByAccount
    closing: _SumsByAccount
    is_unordered: bool = False


def name_matches(pattern: str, name: str) -> bool:
    """Return whether a name equals `pattern`, or starts with it if `pattern` ends in an asterisk.

    Case and accents matter, because a total must not include accounts that only look similar. An empty pattern matches
    every name.
    """
    pattern, name = normalize("NFC", pattern), normalize("NFC", name)
    return name.startswith(pattern[:-1]) if pattern.endswith(WILDCARD) else pattern in ("", name)


class TotalsReader(ABC):
    """Reads the totals of the accounts that match one search. A subclass supplies the reads and the errors."""

    def __init__(self, search: ListAccountsRequest, accounts_max: int) -> None:
        self._search, self._accounts_max = search, accounts_max
        self._is_unordered = False

    @abstractmethod
    async def _call[Response: Message](self, path: str, request: Message, kind: type[Response]) -> Response:
        """Call a read RPC. It must fail if any item of the response has an error other than NOT_FOUND."""

    @abstractmethod
    def _build_error(self, code: grpc.StatusCode, reason: str, message: str, field: str = "") -> Exception:
        """Return the exception with which the reader gives up."""

    @abstractmethod
    def _now_ns(self) -> int:
        """Return the current time in nanoseconds since the Unix epoch."""

    async def read_period(self, from_ns: int, at_ns: int | None, *, by_value_date: bool) -> Period:
        """Return the sums from `from_ns` to `at_ns`, both inclusive. 0 means the beginning, and None means now."""
        until_ns = _END_OF_TIME_NS if at_ns is None else at_ns
        if from_ns > until_ns:
            message = "the period starts after it ends: choose an earlier start or a later end"
            raise self._build_error(grpc.StatusCode.INVALID_ARGUMENT, OUT_OF_RANGE, message, "from_time")
        read_period = self._read_by_value_date if by_value_date else self._read_by_booking_time
        period = await read_period(from_ns, until_ns)
        pattern = self._search.name
        # The check comes last, because an account's name may really start with an asterisk.
        if not period.accounts and pattern.startswith(WILDCARD) and pattern != WILDCARD:
            message = (
                f"totals cannot search for a word, as in {pattern!r}: give an exact name, or a prefix and a final *"
            )
            raise self._build_error(grpc.StatusCode.INVALID_ARGUMENT, OUT_OF_RANGE, message, "name")
        return period._replace(is_unordered=self._is_unordered)

    async def _read_by_booking_time(self, from_ns: int, until_ns: int) -> Period:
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
        closing |= await self._read_sums(_find_changed(earlier, accounts), until_ns, types_pb2.BASIS_BOOKED)
        older = [id for id, sums in closing.items() if sums != _NO_ENTRIES and accounts[id].created_at < from_ns]
        opening = await self._read_sums(older, min(from_ns - 1, until_ns), types_pb2.BASIS_BOOKED)
        return Period(until_ns, accounts, opening, closing)

    async def _read_by_value_date(self, from_ns: int, until_ns: int) -> Period:
        # With a future date, every new payment would change the totals, and no two rounds would agree.
        until_ns = min(until_ns, _round_up(max(self._now_ns(), *await self._read_group_times())))
        period = Period(until_ns, {}, {}, {})
        for round_number in range(1 + VALUE_ROUNDS_MAX):
            accounts = await self._list_accounts()
            changed = _find_changed(period.accounts, accounts)
            opening = await self._read_sums(
                changed if from_ns else (), min(from_ns - 1, until_ns), types_pb2.BASIS_VALUE
            )
            closing = await self._read_sums(changed, until_ns, types_pb2.BASIS_VALUE)
            # The closing sums include the opening sums and are read after them, but a transfer may be posted between
            # the two reads. Both must therefore be compared.
            is_stable = _agree(period.opening, opening) and _agree(period.closing, closing)
            period = Period(until_ns, accounts, period.opening | opening, period.closing | closing)
            if round_number and is_stable:
                return period
        message = (
            "backdated transfers keep changing these balances while they are summed: retry later, or use booking time"
        )
        raise self._build_error(grpc.StatusCode.UNAVAILABLE, "MOMENT_UNKNOWN", message)

    async def _advance_groups(self, cutoff_ns: int) -> None:
        """Make every group advance its time to the cutoff, so that no new transfer is booked before it."""
        # A search by reference goes to every group, and each group advances its time to the end of the period.
        search = ListTransfersRequest(reference=new_unused_id(), to_time=cutoff_ns + 1)
        await self._call(wire.LIST_TRANSFERS, search, ListTransfersResponse)
        if min(await self._read_group_times()) < cutoff_ns and not self._is_unordered:
            message = "the clocks of the groups are too far apart for totals: synchronize the clocks"
            raise self._build_error(grpc.StatusCode.UNAVAILABLE, "MOMENT_UNKNOWN", message)

    async def _read_group_times(self) -> list[int]:
        """Return the time of each group's latest log record. Every group must respond to a lookup of an unused id."""
        lookup = GetTransfersRequest(ids=[new_unused_id()])
        response = await self._call(wire.GET_TRANSFERS, lookup, GetTransfersResponse)
        self._is_unordered |= any(point.is_unordered for point in response.read_at)
        return [point.as_of for point in response.read_at]

    async def _list_accounts(self) -> _Listing:
        request, accounts, listed_count = ListAccountsRequest(), _Listing(), 0
        request.CopyFrom(self._search)
        while True:
            page = await self._call(wire.LIST_ACCOUNTS, request, ListAccountsResponse)
            listed_count += len(page.accounts)
            if listed_count > self._accounts_max:
                message = f"the search finds more than {self._accounts_max:,} accounts, so no total was computed"
                message += ": narrow it by name, code or ledger"
                raise self._build_error(grpc.StatusCode.FAILED_PRECONDITION, TOO_MANY_ACCOUNTS, message)
            for state in (item.state for item in page.accounts):
                account, balances = state.account, state.balances
                if account.id and name_matches(request.name, account.name):
                    sums = _Sums(unsigned(balances.debits_posted), unsigned(balances.credits_posted))
                    is_split = ACCOUNT_FLAG_BUCKET in account.flags
                    accounts[account.id] = _ListedAccount(
                        account.name, account.ledger, account.code, state.created_at, is_split, sums
                    )
            if not page.next_page_token:
                return accounts
            request.page_token = page.next_page_token

    async def _read_sums(self, accounts: Iterable[bytes], time_ns: int, basis: types_pb2.Basis) -> _SumsByAccount:
        """Read the accounts' posted debits and credits up to and including `time_ns`."""
        remaining, sums = iter(accounts), _SumsByAccount()

        async def read_remaining() -> None:
            for account in remaining:
                request = GetBalanceAtRequest(account=account, basis=basis, time=time_ns, consistency=_LINEARIZABLE)
                balance = (await self._call(wire.GET_BALANCE_AT, request, GetBalanceAtResponse)).balance
                sums[account] = _Sums(unsigned(balance.debits_posted), unsigned(balance.credits_posted))

        readers = [asyncio.create_task(read_remaining()) for _ in range(CONCURRENT_READS)]
        try:
            await asyncio.gather(*readers)
        finally:
            for reader in readers:
                reader.cancel()
        return sums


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


def list_account_totals(period: Period) -> list[AccountTotal]:
    """Return each account's part of a period, ordered by ledger, name and id."""
    totals = (_build_account_total(period, id) for id in period.accounts)
    return sorted(totals, key=lambda total: (total.ledger, total.name, total.id))


def _build_account_total(period: Period, id: bytes) -> AccountTotal:
    account = period.accounts[id]
    opening, closing = period.opening.get(id, _NO_ENTRIES), period.closing.get(id, _NO_ENTRIES)
    return AccountTotal(
        IdBytes(id),
        account.name,
        account.ledger,
        account.code,
        opening=opening.credits - opening.debits,
        debits=closing.debits - opening.debits,
        credits=closing.credits - opening.credits,
    )


def new_unused_id() -> bytes:
    """Return an id that no transfer has, for a read that must reach every group."""
    return uuid.uuid7().bytes
