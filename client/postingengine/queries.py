"""The read methods that the asyncio client and the blocking client share."""

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Iterable
from functools import partial
from typing import Unpack

import grpc

from postingengine.account_history import AccountRevision, decode_revision
from postingengine.accounts import (
    LIMITED_SIDES,
    AccountState,
    Balance,
    Left,
    left_after,
)
from postingengine.balances import TransferBalances, read_balances
from postingengine.common import wire
from postingengine.common.amounts import Amount, LedgerName, unsigned
from postingengine.common.faults import ErrorStatus, Fault
from postingengine.common.ids import Id, as_id
from postingengine.common.transfers import Time, time_ns
from postingengine.faults import NotFound
from postingengine.finding import (
    PAGE_ITEMS,
    STATE_FILTERS_IGNORED,
    AccountSearch,
    Search,
    TransferPage,
    accounts_request,
    filters_by_state,
    transfers_request,
)
from postingengine.history import TransferHistory, history_of
from postingengine.messages import (
    decode_balance,
    decode_read_points,
    entry_of,
    posted_balance,
    stored_transfer,
)
from postingengine.reading import PAGE_ENTRIES, Consistency, Freshness, Reader
from postingengine.results import Result
from postingengine.shared import flatten_pages
from postingengine.statements import Basis, Entry, Listed, Page, PostedBalance, StoredTransfer
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.finding_pb2 import ListAccountsResponse, ListTransfersResponse
from postingengine.v1.history_pb2 import (
    GetTransferHistoryRequest,
    GetTransferHistoryResponse,
    ListAccountChangesRequest,
    ListAccountChangesResponse,
)


def not_found(what: str, id: Id) -> NotFound:
    """Build the `NotFound` fault for a missing account or transfer. `what` is "account" or "transfer"."""
    message = f"there is no {what} {as_id(id).hex()}"
    status = ErrorStatus(grpc.StatusCode.NOT_FOUND, message, f"{what.upper()}_NOT_FOUND", "no")
    return NotFound(status, outcome_unknown=False)


def _request_accounts(
    reads: Reader,
    ids: Iterable[Id],
    freshness: Freshness,
    deadline_s: float,
    hidden_as_missing: bool,
    *,
    only_balances: bool = False,
) -> Awaitable[api.GetAccountsResponse]:
    id_bytes = [as_id(account_id, "account") for account_id in ids]
    request = api.GetAccountsRequest(ids=id_bytes, only_balances=only_balances)
    if hidden_as_missing:
        request.hidden_as_missing = True
    if freshness is not Consistency.LINEARIZABLE:  # That is the servers' default.
        request.consistency.CopyFrom(reads.consistency(freshness))
        request.return_partial_success = freshness is Consistency.PARTIAL
    return reads.read(wire.GET_ACCOUNTS, request, api.GetAccountsResponse, deadline_s)


class Queries(ABC):
    """Builds read requests and decodes their responses.

    The methods await only their `Reader`, so the blocking client can run them without an event loop.
    """

    @abstractmethod
    def _get_reader(self) -> Reader:
        """Return the reader that sends the requests."""

    @abstractmethod
    def _deadline_s(self, timeout_s: float | None) -> float:
        """Return the deadline of a call that starts now."""

    def _admit_read(self, path: str, timeout_s: float | None) -> float:
        """Do the work of `_deadline_s` for a read of the RPC `path`. Raise `NotAdmitted` under overload.

        Frequent reads call this first, because building a request costs several times as much as a rejection.
        """
        return self._deadline_s(timeout_s)

    @abstractmethod
    async def _resolve_amount(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        """Return the amount in minor units and the ledger number."""

    async def accounts(
        self,
        ids: Iterable[Id],
        *,
        consistency: Freshness = Consistency.LINEARIZABLE,
        hidden_as_missing: bool = False,
        timeout_s: float | None = None,
    ) -> list[AccountState | None]:
        """Read up to 8190 accounts, in the order of `ids`. An account that does not exist is returned as None.

        A caller with roles for owners is denied unused ids and those of other owners. With `hidden_as_missing`, it gets
        None for both.
        """
        return await self._read_accounts(
            ids, consistency, self._admit_read(wire.GET_ACCOUNTS, timeout_s), hidden_as_missing
        )

    async def _read_accounts(
        self, ids: Iterable[Id], freshness: Freshness, deadline_s: float, hidden_as_missing: bool = False
    ) -> list[AccountState | None]:
        reads = self._get_reader()
        response = await _request_accounts(reads, ids, freshness, deadline_s, hidden_as_missing)
        return await reads.decode_accounts(response.accounts[:], deadline_s)

    async def _read_balances(
        self, ids: Iterable[Id], freshness: Freshness, deadline_s: float, hidden_as_missing: bool = False
    ) -> list[Balance | None]:
        reads = self._get_reader()
        response = await _request_accounts(reads, ids, freshness, deadline_s, hidden_as_missing, only_balances=True)
        balances: list[Balance | None] = []
        for item in response.accounts[:]:
            state = item.state
            account = state.account
            if not account.id:
                balances.append(None)
                continue
            ledger = account.ledger
            known_ledger = reads.known_ledgers.get(ledger)
            scale = known_ledger.scale if known_ledger else (await reads.scales({ledger}, deadline_s))[ledger]
            missing_groups = item.missing if freshness is Consistency.PARTIAL else ()
            balances.append(decode_balance(state, item.read_at, scale, missing_groups))
        return balances

    async def account(
        self, id: Id, *, consistency: Freshness = Consistency.LINEARIZABLE, timeout_s: float | None = None
    ) -> AccountState:
        """Read one account with its settings and balance. Raises `NotFound` if it does not exist."""
        (state,) = await self.accounts([id], consistency=consistency, timeout_s=timeout_s)
        if state is None:
            raise not_found("account", id)
        return state

    async def balances(
        self,
        ids: Iterable[Id],
        *,
        consistency: Freshness = Consistency.LINEARIZABLE,
        hidden_as_missing: bool = False,
        timeout_s: float | None = None,
    ) -> list[Balance | None]:
        """Read the balances of up to 8190 accounts, in the order of `ids`. A missing account is returned as None.

        `accounts` explains `hidden_as_missing`.
        """
        return await self._read_balances(
            ids, consistency, self._admit_read(wire.GET_ACCOUNTS, timeout_s), hidden_as_missing
        )

    async def balance(
        self, id: Id, *, consistency: Freshness = Consistency.LINEARIZABLE, timeout_s: float | None = None
    ) -> Balance:
        """Read the balance of one account. Raises `NotFound` if the account does not exist."""
        (balance,) = await self._read_balances((id,), consistency, self._admit_read(wire.GET_ACCOUNTS, timeout_s))
        if balance is None:
            raise not_found("account", id)
        return balance

    async def what_is_left(
        self, refused: Result, debit: Id, credit: Id, *, timeout_s: float | None = None
    ) -> Left | None:
        """Explain a refusal by a velocity limit: how much the limit still allows, and when it resets.

        `refused` is the result of a transfer from `debit` to `credit`. The account is read now, so the amount may
        differ from that at the time of the refusal. Returns None for any other outcome, or if the limit has since been
        removed.
        """
        side = LIMITED_SIDES.get(refused.outcome)
        if side is None:
            return None
        account = await self.account(debit if side == "debit" else credit, timeout_s=timeout_s)
        return left_after(refused.outcome, account)

    async def balance_at(
        self,
        account: Id,
        time: Time,
        *,
        basis: Basis = Basis.BOOKED,
        consistency: Freshness = Consistency.LINEARIZABLE,
        timeout_s: float | None = None,
    ) -> PostedBalance:
        """Read an account's posted balance as of `time`, inclusive.

        `basis` selects whether `time` refers to the booking time or to the value date. Raises `NotFound` if the account
        does not exist.
        """
        deadline_s = self._admit_read(wire.GET_BALANCE_AT, timeout_s)
        response = await self._get_reader().read_balance_at(account, time, basis, consistency, deadline_s)
        scales = await self._get_reader().scales({response.ledger}, deadline_s)
        return posted_balance(response, scales[response.ledger])

    async def transfer_balances(
        self, ids: Iterable[Id], *, timeout_s: float | None = None
    ) -> list[TransferBalances | None]:
        """Read the balances of each transfer's two accounts right after that transfer, in the order of `ids`.

        These are the values that `balances=True` returns. A transfer that was refused or is unknown gives None.
        """
        id_bytes, balances = [as_id(transfer_id) for transfer_id in ids], list[TransferBalances | None]()
        for after in await read_balances(self._get_reader(), id_bytes, (), self._deadline_s(timeout_s)):
            if isinstance(after, Fault) and not isinstance(after, NotFound):
                raise after
            balances.append(after if isinstance(after, TransferBalances) else None)
        return balances

    async def statement_pages(
        self,
        account: Id,
        *,
        basis: Basis = Basis.BOOKED,
        from_time: Time = 0,
        to_time: Time = 0,
        newest_first: bool = False,
        omit_zero: bool = False,
        payments: bool = False,
        page_entries: int = PAGE_ENTRIES,
        consistency: Freshness = Consistency.LINEARIZABLE,
        cursor: str = "",
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Page[Entry]]:
        """Iterate over the entries of `statement` one page at a time. A page has 1 to `page_entries` entries.

        `cursor` is the `next_cursor` of an earlier page, and resumes after that page. Repeat the other arguments.
        """
        self._admit_read(wire.LIST_ENTRIES, timeout_s)
        reads, deadline_of = self._get_reader(), partial(self._deadline_s, timeout_s)
        request = api.ListEntriesRequest(
            account=as_id(account, "account"),
            basis=f"BASIS_{Basis(basis).name}",
            from_time=time_ns(from_time, "from_time"),
            to_time=time_ns(to_time, "to_time"),
            newest_first=newest_first,
            with_payments=payments,
            page_size=page_entries,
            consistency=reads.consistency(consistency),
        )
        async for page in reads.pages(wire.LIST_ENTRIES, request, api.ListEntriesResponse, deadline_of, cursor):
            if entries := [entry for entry in page.entries if unsigned(entry.amount)] if omit_zero else page.entries[:]:
                ledger = entries[0].ledger  # All entries are in the account's ledger.
                scale = (await reads.scales({ledger}, deadline_of()))[ledger]
                yield Page(
                    [entry_of(entry, scale) for entry in entries],
                    page.next_page_token,
                    is_unordered=page.read_at.is_unordered,
                )

    statement = flatten_pages(
        statement_pages,
        "statement",
        """Iterate over an account's statement entries, each with its running balance.

        The statement runs from `from_time`, inclusive, to `to_time`, exclusive. A time of 0 means no bound. `basis`
        selects booking time or value date. `newest_first` reverses the order. `omit_zero` leaves out the legs that
        moved nothing. `payments` gives each entry its `request_id` and `payment_id`.
        Pages of `page_entries` are fetched on demand, each with its own `timeout_s`.
        """,
    )

    async def transfers(
        self,
        ids: Iterable[Id],
        *,
        account: Id | None = None,
        consistency: Freshness = Consistency.LINEARIZABLE,
        hidden_as_missing: bool = False,
        timeout_s: float | None = None,
    ) -> Listed[StoredTransfer | None]:
        """Read up to 8190 transfers with their outcomes, in the order of `ids`. An unknown id is returned as None.

        Refused transfers are included. The `read_at` attribute of the list gives the read point of each group that
        responded. If you name an `account` of the transfers, the lookup usually needs only that account's group, and
        then reports no `duplicates`. Transfers of other accounts are still found. `accounts` explains
        `hidden_as_missing`.
        """
        deadline_s, reads = self._admit_read(wire.GET_TRANSFERS, timeout_s), self._get_reader()
        request = api.GetTransfersRequest(
            ids=[as_id(transfer_id) for transfer_id in ids], consistency=reads.consistency(consistency)
        )
        if account is not None:
            request.account = as_id(account, "account")
        if hidden_as_missing:
            request.hidden_as_missing = True
        response = await reads.read(wire.GET_TRANSFERS, request, api.GetTransfersResponse, deadline_s)
        transfers = [
            stored_transfer(item.stored, item.duplicates) if item.HasField("stored") else None
            for item in response.transfers[:]
        ]
        return Listed(transfers, decode_read_points(response.read_at))

    async def transfer_pages(
        self, *, cursor: str = "", timeout_s: float | None = None, **search: Unpack[Search]
    ) -> AsyncGenerator[TransferPage]:
        """Iterate over the results of `find_transfers` one page at a time. Each page has `read_at`, and may be empty.

        `cursor` is the `next_cursor` of an earlier page, and resumes after that page. Repeat the other arguments.
        """
        self._admit_read(wire.LIST_TRANSFERS, timeout_s)
        reads, deadline_of = self._get_reader(), partial(self._deadline_s, timeout_s)
        request = transfers_request(search, await self._resolve_ledger(search.get("ledger", 0), timeout_s))
        request.consistency.CopyFrom(reads.consistency(search.get("consistency", Consistency.LINEARIZABLE)))
        async for page in reads.pages(wire.LIST_TRANSFERS, request, ListTransfersResponse, deadline_of, cursor):
            matches = page.transfers[:]
            transfers = TransferPage(map(stored_transfer, matches), decode_read_points(page.read_at))
            transfers.is_unordered = any(point.is_unordered for point in page.read_at)
            if page.is_audit_search:
                for transfer, match in zip(transfers, matches, strict=True):
                    transfer.asked_by = match.asked_by
            transfers.next_cursor = page.next_page_token
            yield transfers

    find_transfers = flatten_pages(
        transfer_pages,
        "find_transfers",
        """Iterate over transfers in booking order, with their current state. A search needs `account`, `reference`,
        `metadata`, `annotations`, `codes`, `flags`, `caller`, `owners` or a time range.

        - `account`: only transfers with this account on either side.
        - `owners`: only transfers with an account of one of these owners.
        - `reference`: only transfers that have this reference, or inherit it from their original transfer.
        - `metadata`: only transfers whose own metadata contains all of these pairs.
        - `annotations`: only transfers whose current annotations contain all of these pairs.
        - `ledger`, `kinds`, `codes`: only transfers with these values.
        - `flags`: only transfers with at least one of these flags, such as `Flag.FORCE | Flag.LIMIT_EXEMPT`.
        - `caller`: only transfers that this caller sent. With `flags` or `caller`, each result has `asked_by`.
        - `side`: only debits or only credits of `account`.
        - `from_time`, `to_time`: the booking time, inclusive and exclusive.
        - `amount_min`, `amount_max`: the amount moved in minor units, both inclusive.
        - `open_holds`: only the open reservations of `account`.
        - `refusals`: include refused transfers.
        - `only_refusals`: only refused transfers, such as the declined payments of `account`.
        - `newest_first`: reverse the order.
        - `payments`: give each transfer its `request_id` and `payment_id`.
        - `consistency`: how up to date the results must be.

        Pages of `page_transfers` are fetched on demand, each with its own `timeout_s`.
        """,
    )

    async def account_pages(
        self, *, cursor: str = "", timeout_s: float | None = None, **search: Unpack[AccountSearch]
    ) -> AsyncGenerator[Page[AccountState]]:
        """Iterate over the results of `find_accounts` one page at a time. A page may be empty.

        `cursor` is the `next_cursor` of an earlier page, and resumes after that page. Repeat the other arguments.
        """
        reads, deadline_of = self._get_reader(), partial(self._deadline_s, timeout_s)
        request = accounts_request(search, await self._resolve_ledger(search.get("ledger", 0), timeout_s))
        request.consistency.CopyFrom(reads.consistency(search.get("consistency", Consistency.LINEARIZABLE)))
        async for page in reads.pages(wire.LIST_ACCOUNTS, request, ListAccountsResponse, deadline_of, cursor):
            if filters_by_state(request) and not page.is_filtered_by_state:
                raise Fault(STATE_FILTERS_IGNORED, outcome_unknown=False)
            states = await reads.decode_accounts(page.accounts, deadline_of())
            matches = (state for state in states if state is not None)
            is_unordered = any(item.read_at.is_unordered for item in page.accounts)
            yield Page(matches, page.next_page_token, is_unordered=is_unordered)

    find_accounts = flatten_pages(
        account_pages,
        "find_accounts",
        """Iterate over the accounts that match `ledger`, `codes`, `reference`, `name` and `metadata`.

        `name` ignores case and accents. It matches by prefix if it ends in an asterisk, and any word if it starts with
        one. `with_kept` includes the accounts that programs own for their own bookkeeping. `consistency` says how up to
        date the results must be. `metadata` holds pairs that an account must all have. The accounts come with their
        balances, and pages of `page_accounts` are fetched on demand. `owners` selects the accounts of those owners.

        `statuses` selects the accounts that have any of the given statuses, such as `AccountStatus.FROZEN`. `overdrawn`
        selects those that are past zero on the side that their balance rule limits. `balance_min` and `balance_max` are
        inclusive bounds of the posted balance, in minor units. A node that cannot apply these four filters to a split
        account raises `Fault` with the reason OPTION_IGNORED.
        """,
    )

    async def account_history_pages(
        self,
        account: Id,
        *,
        newest_first: bool = False,
        page_revisions: int = PAGE_ITEMS,
        consistency: Freshness = Consistency.LINEARIZABLE,
        cursor: str = "",
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Page[AccountRevision]]:
        """Iterate over the results of `account_history` one page at a time.

        `cursor` is the `next_cursor` of an earlier page, and resumes after that page. Repeat the other arguments.
        """
        reads, deadline_of = self._get_reader(), partial(self._deadline_s, timeout_s)
        request = ListAccountChangesRequest(
            account=as_id(account, "account"),
            newest_first=newest_first,
            page_size=page_revisions,
            consistency=reads.consistency(consistency),
        )
        pages = reads.pages(wire.LIST_ACCOUNT_CHANGES, request, ListAccountChangesResponse, deadline_of, cursor)
        async for page in pages:
            yield Page(map(decode_revision, page.changes), page.next_page_token, is_unordered=page.read_at.is_unordered)

    account_history = flatten_pages(
        account_history_pages,
        "account_history",
        """Iterate over an account's creation and updates, each with its caller and time, oldest first by default.

        Refused updates are not listed. Raises `NotFound` if the account does not exist. For the account's declined
        payments, call `find_transfers` with `only_refusals`.
        """,
    )

    def hold_pages(
        self, account: Id, *, timeout_s: float | None = None, consistency: Freshness = Consistency.LINEARIZABLE
    ) -> AsyncGenerator[TransferPage]:
        """Iterate over the results of `holds` one page at a time. A page may be empty."""
        return self.transfer_pages(timeout_s=timeout_s, account=account, open_holds=True, consistency=consistency)

    holds = flatten_pages(hold_pages, "holds", """Iterate over an account's open reservations, oldest first.""")

    async def history(
        self, transfer: Id, *, timeout_s: float | None = None, consistency: Freshness = Consistency.LINEARIZABLE
    ) -> TransferHistory:
        """Read the audit trail of a transfer: how each group processed it, who requested it, and its commits, releases
        and reversals.

        Raises `NotFound` if no transfer has this id.
        """
        reads = self._get_reader()
        request = GetTransferHistoryRequest(
            id=as_id(transfer), consistency=reads.consistency(consistency), with_repeats=True
        )
        response = await reads.read(
            wire.GET_TRANSFER_HISTORY, request, GetTransferHistoryResponse, self._deadline_s(timeout_s)
        )
        return history_of(response)

    async def chain(
        self,
        transfer: Id,
        *,
        timeout_s: float | None = None,
        consistency: Freshness = Consistency.LINEARIZABLE,
        hidden_as_missing: bool = False,
    ) -> Listed[StoredTransfer]:
        """Read all legs of a chain in order, given the id of any leg. An unlinked transfer is returned alone.

        Raises `NotFound` if no transfer has this id. A caller with roles for owners is denied unused ids and those of
        other owners, unless it passes `hidden_as_missing`.
        """
        reads = self._get_reader()
        request = api.GetChainRequest(
            id=as_id(transfer), consistency=reads.consistency(consistency), hidden_as_missing=hidden_as_missing
        )
        response = await reads.read(wire.GET_CHAIN, request, api.GetChainResponse, self._deadline_s(timeout_s))
        return Listed(map(stored_transfer, response.legs), decode_read_points(response.read_at))

    async def _resolve_ledger(self, ledger: LedgerName, timeout_s: float | None) -> int:
        if not isinstance(ledger, str):
            return ledger
        return (await self._resolve_amount(0, ledger, self._deadline_s(timeout_s)))[1]
