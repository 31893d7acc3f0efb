"""The cluster queries behind the search, account, transfer and Books pages.

Independent requests run concurrently. A result is marked as partial if a group does not respond.
"""

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from apps.console.forms import PAIR_SEPARATOR, parse_pairs
from apps.console.periods import Period
from apps.console.visitors import UNRESTRICTED_VISITOR, OwnerDenial, Visitor
from engine.core.accounts.name_pattern import WILDCARD
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import INVALID_ARGUMENT
from operations.common.account_names import IDS_PER_CALL_MAX
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import STALE, Server, is_group_unavailable, require_state_filters, underlying_fault
from operations.common.reconciliation import (
    GroupPairBalance,
    ReusedIdPair,
    find_accounting_problems,
    read_consistent_audit,
)
from operations.common.references import TEXT_PREFIX, Reference, candidate_references
from operations.common.transfer_display import is_empty_leg
from operations.common.transfer_history import PayerFunds, funds_at_refusal
from operations.common.values import NS_PER_S, NS_PER_US, id_text, parse_id
from postingengine.account_history import AccountRevision, decode_revision
from postingengine.ids import NAME_PREFIX
from postingengine.metadata import NO_METADATA
from postingengine.text_rules import fault_in
from postingengine.texts import REFERENCE_BYTES_MAX
from postingengine.v1.account_pb2 import Account as AccountMessage
from postingengine.v1.account_pb2 import AccountAnswer, AccountState
from postingengine.v1.admin_service_pb2 import GroupAudit
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.history_pb2 import (
    GetTransferHistoryRequest,
    GetTransferHistoryResponse,
    ListAccountChangesRequest,
    ListAccountChangesResponse,
)
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetChainRequest,
    GetChainResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.statement_pb2 import Entry
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Consistency

# Reading the end of a statement. Servers list entries oldest first, so the code searches for a start time that puts the
# newest entries on the first page.

STATEMENT_ENTRIES_MIN: Final = 50
STATEMENT_PAGE_SIZE: Final = 1000
DOWNLOADED_ENTRIES_MAX: Final = 20_000
"""The most entries in the CSV file of a period."""
LOOKBACK_PERIODS_S: Final = (1, 60, 3600, 86_400, 30 * 86_400)
"""Successively longer lookback periods in which to search for an account's latest statement entries, before searching
its entire history.
"""
SEARCH_RESOLUTION_NS: Final = 1000 * NS_PER_US
"""Resolution of the binary search for the start time of a statement page.

All entries within this interval are read, however many there are.
"""


StartListEntries = Callable[[str, ListEntriesRequest, ListEntriesResponse], Callable[[], ListEntriesResponse]]
"""A function that starts an RPC to list entries, given the method name, the request and a fallback response.

It returns another function, which waits for the response and returns the fallback if a group is unavailable.
"""


class _GroupUnavailable(Exception):
    """Raised internally if the account's group does not respond."""


def read_latest_entries(
    start_call: StartListEntries, account: bytes, until_ns: int, consistency: Consistency | None, from_ns: int = 0
) -> tuple[list[Entry], bool]:
    """Return an account's latest entries before `until_ns` (0 means now), and whether they are all since `from_ns`.

    The entries are ordered oldest first. The list is empty if the account's group does not respond.
    """
    end_ns = until_ns or max(time.time_ns(), from_ns) + NS_PER_S  # The engine's clock may be ahead.
    if end_ns <= from_ns:
        return [], True
    fallback = ListEntriesResponse()

    def read(span_ns: int, token: str = "") -> ListEntriesResponse:
        request = ListEntriesRequest(
            account=account,
            from_time=end_ns - span_ns,
            to_time=until_ns,
            page_size=STATEMENT_PAGE_SIZE,
            page_token=token,
            consistency=consistency,
        )
        response = start_call("ListEntries", request, fallback)()
        if response is fallback:
            raise _GroupUnavailable
        return response

    try:
        return _search_latest_entries(read, end_ns - from_ns)
    except _GroupUnavailable:
        return [], False


def _search_latest_entries(read: Callable[..., ListEntriesResponse], period_ns: int) -> tuple[list[Entry], bool]:
    too_short_ns = 0
    for span_ns in (*(span_s * NS_PER_S for span_s in LOOKBACK_PERIODS_S if span_s * NS_PER_S < period_ns), period_ns):
        response = read(span_ns)
        if _has_enough_entries(response):
            break
        too_short_ns = span_ns
    while (
        response.next_page_token and span_ns - too_short_ns > SEARCH_RESOLUTION_NS
    ):  # Shorten the period until one page holds it.
        middle_ns = (too_short_ns + span_ns) // 2
        shorter = read(middle_ns)
        if _has_enough_entries(shorter):
            response, span_ns = shorter, middle_ns
        else:
            too_short_ns = middle_ns
    entries = list(response.entries)
    while response.next_page_token:
        response = read(span_ns, response.next_page_token)
        entries += response.entries
    return entries, span_ns == period_ns


def _has_enough_entries(response: ListEntriesResponse) -> bool:
    return bool(response.next_page_token) or len(response.entries) >= STATEMENT_ENTRIES_MIN


SEARCH_RESULTS_MAX: Final = 100
FILTERED_SEARCH_PAGES_MAX: Final = 8
"""The most pages that a filtered search reads, because a page can be short or empty without being the last.

In a search for a word, a group examines up to 65,536 names per page.
"""
CUSTOMER_NUMBER: Final = re.compile(r"[0-9]{1,20}")
DISPLAYED_ENTRIES: Final = 50
DISPLAYED_REVISIONS: Final = 50
RESERVATIONS_MAX: Final = 100
NAME_LOOKUP_TIMEOUT_S: Final = 0.4
"""Timeout for reading account names while a group is unavailable."""
CONCURRENT_REQUESTS_MAX: Final = 32
"""Maximum number of concurrent cluster requests, across all visitors."""


class SearchQuery(NamedTuple):
    """The possible interpretations of a search box's text: an id, references, an account name and metadata."""

    id: bytes
    """The search text parsed as an id, or empty if it is not a valid id."""
    references: tuple[Reference, ...]
    name: str = ""
    """The search text interpreted as an account name."""
    metadata: Mapping[str, str] = NO_METADATA
    """The search text interpreted as pairs of metadata, or empty if it is not of the form `key=value`."""

    @classmethod
    def from_pairs(cls, pairs: Iterable[str]) -> SearchQuery:
        """Build a search for metadata and annotations alone from texts of the form `key=value`. Raises ValueError."""
        return cls(b"", (), "", parse_pairs(pairs))

    @classmethod
    def parse(cls, query: str) -> SearchQuery:
        """Parse search text as an id, as a reference, as an account name and as pairs of metadata.

        Raises ValueError if it can be none of them.
        """
        text = query.removeprefix(TEXT_PREFIX)
        fault = fault_in(text, "the search text", REFERENCE_BYTES_MAX)
        metadata: Mapping[str, str] = NO_METADATA
        with suppress(ValueError):
            metadata = cls.from_pairs(query.split(PAIR_SEPARATOR)).metadata
        try:
            id = parse_id(query)
        except ValueError:
            if fault is None and text:
                return cls(b"", (Reference(reference_text=text),), text, metadata)
            if not metadata:
                raise
            return cls(b"", (), "", metadata)
        return cls(id, candidate_references(Reference(id), query), query.removeprefix(NAME_PREFIX), metadata)


class NothingFound(Exception):
    """Raised if the requested page, account or transfer does not exist. The message is shown to the visitor."""


class SearchResults(NamedTuple):
    """The transfers and accounts that match a search."""

    transfers: list[StoredTransfer]
    """The transfers with the searched id. There are several if the id was reused in different groups."""
    accounts: list[AccountAnswer]
    with_reference: list[StoredTransfer]
    accounts_with_reference: list[AccountAnswer]
    parties: dict[bytes, AccountMessage]
    """The payers and payees of the transfers, by id."""
    is_partial: bool
    """Whether results may be missing because a group did not respond."""
    word_matches: Sequence[AccountAnswer] = ()
    """Further accounts with the searched number in their name, or as a last resort a word that starts so."""
    more_word_matches: bool = False
    """Whether the search for a word stopped before it had examined all names."""
    with_metadata: Sequence[StoredTransfer] = ()
    accounts_with_metadata: Sequence[AccountAnswer] = ()
    more_with_metadata: bool = False
    """Whether the search for metadata or annotations stopped before its last page."""
    with_annotations: Sequence[StoredTransfer] = ()

    @property
    def has_metadata_results(self) -> bool:
        """Whether the search for metadata or annotations found something, or may have missed something."""
        return bool(
            self.with_metadata or self.with_annotations or self.accounts_with_metadata or self.more_with_metadata
        )

    @property
    def is_empty(self) -> bool:
        """Whether the search matched nothing."""
        return not (any(self[:4]) or self.word_matches or self.more_word_matches or self.has_metadata_results)

    @property
    def single_result_path(self) -> str:
        """The path of the result's page if the search has exactly one result, and otherwise ""."""
        has_lists = self.with_reference or self.accounts_with_reference or self.word_matches
        if self.is_partial or has_lists or self.has_metadata_results:
            return ""
        pages = [f"/transfer/{id_text(stored_transfer.transfer.id)}" for stored_transfer in self.transfers[:1]]
        pages += [f"/account/{id_text(account.state.account.id)}" for account in self.accounts]
        return pages[0] if len(pages) == 1 else ""


class AccountDetails(NamedTuple):
    """The data for an account's page: its state, open reservations and latest statement entries."""

    answer: AccountAnswer | None
    lines: list[Entry]
    """The statement entries that were read, oldest first."""
    are_lines_told: bool
    """Whether the account's statement entries could be read.

    If this is False, an empty `lines` does not mean an empty statement.
    """
    shown: list[Entry]
    """The most recent of the statement entries that were read. The page displays only these."""
    earlier_ns: int
    """End time of the previous (older) statement page, or 0 if there are no earlier entries."""
    holds: list[StoredTransfer]
    more_holds: bool
    """Whether the account has more open reservations than `holds`, which lists the oldest."""
    others: dict[bytes, AccountMessage]
    """The counterparty accounts of the displayed entries and reservations that could be read, by id."""
    transfers: dict[bytes, StoredTransfer]
    """The transfers of the displayed entries by id, because an entry has neither flags nor annotations."""
    is_partial: bool


class AccountList(NamedTuple):
    """One page of the accounts with a status or balance."""

    accounts: list[AccountAnswer]
    next_token: str
    """The token of the next page, or "" if all accounts were examined."""
    is_partial: bool


class TransferList(NamedTuple):
    """One page of the transfers with an annotation, flag or caller, newest first."""

    transfers: list[StoredTransfer]
    next_token: str
    """The token of the next page, or "" if all transfers were examined."""
    parties: dict[bytes, AccountMessage]
    """The payers and payees that could be read, by id."""
    is_partial: bool


class AccountHistory(NamedTuple):
    """One page of an account's changes and one page of its declined payments, both newest first."""

    state: AccountState
    revisions: list[AccountRevision]
    revisions_token: str
    """The token for earlier changes, or "" if there are none."""
    refusals: list[StoredTransfer]
    refusals_token: str
    parties: dict[bytes, AccountMessage]
    """The payers and payees of the declined payments that could be read, by id."""
    is_partial: bool


class TransferDetails(NamedTuple):
    """The data for a transfer's page: its stored records and its history in each group."""

    stored: list[StoredTransfer]
    life: GetTransferHistoryResponse
    funds: list[PayerFunds | None]
    """The payer's funds at the time of refusal, with one element per stored transfer.

    An element is None unless the transfer was refused for insufficient funds and those funds explain the refusal.
    """
    accounts: dict[bytes, AccountMessage]
    """The payers and payees of the transfer and of `shown_legs` that could be read, by id."""
    chain: list[StoredTransfer]
    """All legs of the transfer's chain, or none if it has no chain that could be read."""
    shown_legs: list[StoredTransfer]
    """The first `SEARCH_RESULTS_MAX` legs, apart from those that moved nothing."""
    empty_leg_count: int
    refunds: list[StoredTransfer]
    """The first `SEARCH_RESULTS_MAX` reversals of the transfer, including refused reversals."""
    more_refunds: bool
    is_partial: bool


class PageQueries:
    """Runs the queries for console pages on a shared thread pool. Each call names the server to use."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(CONCURRENT_REQUESTS_MAX, "reading")

    def close(self) -> None:
        """Shut down the thread pool, and cancel queued requests."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    def search(
        self,
        visitor: Visitor,
        server: Server,
        search: SearchQuery,
        consistency: Consistency | None,
    ) -> SearchResults:
        """Find the transfers and accounts that match an id, a reference, a name or metadata."""
        calls, ids = (
            _ConcurrentCalls(self._pool, server, visitor, is_partial=consistency is not None),
            [search.id] if search.id else [],
        )
        calls.skips_denied = True
        transfer_request = GetTransfersRequest(ids=ids, consistency=consistency)
        account_request = GetAccountsRequest(ids=ids, consistency=consistency)
        transfers = [calls("GetTransfers", transfer_request, GetTransfersResponse()) for _ in ids]
        accounts = [calls("GetAccounts", account_request, GetAccountsResponse()) for _ in ids]
        name_request = ListAccountsRequest(name=search.name, page_size=SEARCH_RESULTS_MAX, consistency=consistency)
        name_request.return_partial_success = calls.is_partial
        name_responses = [calls("ListAccounts", name_request, ListAccountsResponse())] if search.name else []
        with_metadata, accounts_with_metadata, more_with_metadata = _find_by_metadata(calls, search.metadata)
        with_annotations, more_with_annotations = _find_by_annotations(calls, search.metadata)
        by_reference = _find_by_reference(calls, search.references, consistency)
        stored_transfers = [record for wait in transfers for record in calls.extract_transfers(wait())]
        matches = [account for wait in accounts for account in calls.extract_accounts(wait())]
        matches += [account for wait in name_responses for account in calls.extract_accounts(wait())]
        accounts_by_id = {account.state.account.id: account for account in matches}
        sides = _list_parties([*stored_transfers, *by_reference[0], *with_metadata, *with_annotations])
        parties = readable_by(visitor, self.read_accounts(server, sides, is_partial=calls.is_partial))
        results = SearchResults(
            stored_transfers,
            list(accounts_by_id.values()),
            *by_reference,
            parties,
            calls.is_partial,
            with_metadata=with_metadata,
            accounts_with_metadata=accounts_with_metadata,
            more_with_metadata=more_with_metadata or more_with_annotations,
            with_annotations=with_annotations,
        )
        # A search for a word examines every name, so it runs only as a last resort. A number is the exception, because
        # a customer's number can also be the id or the reference of something unrelated.
        is_number, word_matches, has_more = CUSTOMER_NUMBER.fullmatch(search.name), list[AccountAnswer](), False
        if is_number:
            word_matches, has_more = _find_by_name(calls, WILDCARD + search.name, consistency)
        is_word = is_number or (search.name and not search.id and WILDCARD not in search.name)
        if is_word and results.is_empty and not (word_matches or has_more):
            word_matches, has_more = _find_by_name(calls, WILDCARD + search.name + WILDCARD, consistency)
        word_matches = [account for account in word_matches if account.state.account.id not in accounts_by_id]
        return results._replace(word_matches=word_matches, more_word_matches=has_more, is_partial=calls.is_partial)

    def read_accounts(self, server: Server, ids: Iterable[bytes], *, is_partial: bool) -> dict[bytes, AccountMessage]:
        """Return accounts by id, for their names. Pass the result through `readable_by` before showing it.

        Accounts that cannot be read are left out, because a page is still useful with ids in place of names.
        `is_partial` says that a group is unavailable, which shortens the wait.
        """
        unique_ids = sorted(set(filter(any, ids)))
        batches = (
            unique_ids[start : start + IDS_PER_CALL_MAX] for start in range(0, len(unique_ids), IDS_PER_CALL_MAX)
        )
        try:
            return _ConcurrentCalls(self._pool, server, UNRESTRICTED_VISITOR, is_partial=is_partial).read_accounts(
                batches
            )
        except EngineStopped:
            return {}

    def read_transfer(
        self, visitor: Visitor, server: Server, transfer_id: bytes, consistency: Consistency | None
    ) -> TransferDetails:
        """Read a transfer, its chain and its history in each group."""
        calls = _ConcurrentCalls(self._pool, server, visitor, is_partial=consistency is not None)
        request = GetTransferHistoryRequest(id=transfer_id, consistency=consistency)
        wait_for_history = calls("GetTransferHistory", request, GetTransferHistoryResponse())
        transfer_request = GetTransfersRequest(ids=[transfer_id], consistency=consistency)
        stored_transfers = calls.extract_transfers(calls("GetTransfers", transfer_request, GetTransfersResponse())())
        if not stored_transfers and not calls.is_partial:
            raise NothingFound(
                "nothing is stored under this id, but the transfer may still arrive: resend it only with the same id"
            )
        is_leg = any(record.chain_state for record in stored_transfers)
        legs = _read_chain(calls, transfer_id, consistency) if is_leg else []
        nonempty_legs = [leg for leg in legs if not is_empty_leg(leg)]
        shown_legs, sides = nonempty_legs[:SEARCH_RESULTS_MAX], _list_parties(stored_transfers)
        history = wait_for_history()
        calls.is_partial |= bool(history.missing)
        calls.skips_denied = True
        accounts = calls.read_accounts([side] for side in sides)
        shows_funds = visitor.owner_rights is None or sides <= accounts.keys()
        funds = [
            funds_at_refusal(server, record, history, consistency) if shows_funds else None
            for record in stored_transfers
        ]
        if other_parties := _list_parties(shown_legs) - sides:
            accounts |= readable_by(visitor, self.read_accounts(server, other_parties, is_partial=calls.is_partial))
        refunds, more_refunds = _read_refunds(calls, transfer_id, history, consistency)
        return TransferDetails(
            stored_transfers,
            history,
            funds,
            accounts,
            legs,
            shown_legs,
            len(legs) - len(nonempty_legs),
            refunds,
            more_refunds,
            calls.is_partial,
        )

    def read_account(
        self, visitor: Visitor, server: Server, account_id: bytes, period: Period, consistency: Consistency | None
    ) -> AccountDetails:
        """Read an account, and the last page of its statement for a period."""
        calls = _ConcurrentCalls(self._pool, server, visitor, is_partial=consistency is not None)
        account_request = GetAccountsRequest(ids=[account_id], consistency=consistency, with_buckets=True)
        reservations_request = ListTransfersRequest(
            account=account_id, open_holds=True, page_size=RESERVATIONS_MAX, consistency=consistency
        )
        wait_for_account = calls("GetAccounts", account_request, GetAccountsResponse())
        wait_for_reservations = calls("ListTransfers", reservations_request, ListTransfersResponse())
        matches = calls.extract_accounts(wait_for_account())
        if not matches and not calls.is_partial:
            raise NothingFound("there is no account with this id")
        lines, is_complete = (
            read_latest_entries(calls, account_id, period.to_ns, consistency, period.from_ns)
            if matches
            else ([], False)
        )
        # Entries with the same timestamp stay on one page, because the next page would skip the remaining ones.
        first_ns = lines[-DISPLAYED_ENTRIES].timestamp if len(lines) > DISPLAYED_ENTRIES else 0
        displayed_lines = [entry for entry in lines if entry.timestamp >= first_ns]
        earlier_ns = (
            0
            if not displayed_lines or (is_complete and len(displayed_lines) == len(lines))
            else displayed_lines[0].timestamp
        )
        response = wait_for_reservations()
        reservations, more_reservations = list(response.transfers), bool(response.next_page_token)
        other_ids = {entry.counter_account for entry in displayed_lines} | _list_parties(reservations)
        counterparties = readable_by(visitor, self.read_accounts(server, other_ids, is_partial=calls.is_partial))
        transfers = _read_entry_transfers(calls, account_id, displayed_lines, consistency)
        has_entries_response = bool(lines) or is_complete
        return AccountDetails(
            matches[0] if matches else None,
            lines,
            has_entries_response,
            displayed_lines,
            earlier_ns,
            reservations,
            more_reservations,
            counterparties,
            transfers,
            calls.is_partial,
        )

    def read_statement(
        self, visitor: Visitor, server: Server, account_id: bytes, period: Period, consistency: Consistency | None
    ) -> list[Entry] | None:
        """Return all entries of a period, oldest first, or None if a group does not respond.

        Raises ValueError if there are more than `DOWNLOADED_ENTRIES_MAX`.
        """
        calls, entries = _ConcurrentCalls(self._pool, server, visitor), list[Entry]()
        request = ListEntriesRequest(
            account=account_id,
            from_time=period.from_ns,
            to_time=period.to_ns,
            page_size=STATEMENT_PAGE_SIZE,
            consistency=consistency,
        )
        while len(entries) <= DOWNLOADED_ENTRIES_MAX:
            page = calls("ListEntries", request, ListEntriesResponse())()
            entries += page.entries
            request.page_token = page.next_page_token
            if not request.page_token and len(entries) <= DOWNLOADED_ENTRIES_MAX:
                return None if calls.is_partial else entries
        raise ValueError(
            f"the period has more than {DOWNLOADED_ENTRIES_MAX:,} lines: choose a shorter period, or use "
            "`posting-engine statement ACCOUNT`"
        )

    def list_accounts(
        self, visitor: Visitor, server: Server, request: ListAccountsRequest, consistency: Consistency | None
    ) -> AccountList:
        """Read one page of the accounts that pass the filters of `request`."""
        calls = _ConcurrentCalls(self._pool, server, visitor, is_partial=consistency is not None)
        accounts, fallback = list[AccountAnswer](), ListAccountsResponse(is_filtered_by_state=True)
        if consistency is not None:
            request.consistency.CopyFrom(consistency)
        for page in _read_pages(calls, "ListAccounts", request, fallback):
            require_state_filters(request, page)
            calls.is_partial |= bool(page.missing)
            accounts += calls.extract_accounts(page)
        return AccountList(accounts, request.page_token, calls.is_partial)

    def list_transfers(
        self, visitor: Visitor, server: Server, request: ListTransfersRequest, consistency: Consistency | None
    ) -> TransferList:
        """Read one page of the transfers that pass the filters of `request`."""
        calls = _ConcurrentCalls(self._pool, server, visitor, is_partial=consistency is not None)
        if consistency is not None:
            request.consistency.CopyFrom(consistency)
        transfers = _list_transfers(calls, request)
        parties = self.read_accounts(server, _list_parties(transfers), is_partial=calls.is_partial)
        return TransferList(transfers, request.page_token, readable_by(visitor, parties), calls.is_partial)

    def read_account_history(
        self,
        visitor: Visitor,
        server: Server,
        account_id: bytes,
        tokens: Mapping[str, str],
        consistency: Consistency | None,
    ) -> AccountHistory:
        """Read an account's changes and declined payments, from the page tokens `changes` and `declined` on."""
        calls = _ConcurrentCalls(self._pool, server, visitor, is_partial=consistency is not None)
        account_request = GetAccountsRequest(ids=[account_id], consistency=consistency)
        matches = calls.extract_accounts(calls("GetAccounts", account_request, GetAccountsResponse())())
        if not matches and calls.is_partial:
            raise EngineStopped(ExitCode.INCOMPLETE, "the group of this account did not answer in time: try again")
        if not matches:
            raise NothingFound("there is no account with this id")
        # The lookup above has checked the visitor's role in the ledger, which the next request does not name.
        changes_request = ListAccountChangesRequest(
            account=account_id,
            newest_first=True,
            page_size=DISPLAYED_REVISIONS,
            page_token=tokens["changes"],
            consistency=consistency,
        )
        wait_for_changes = calls("ListAccountChanges", changes_request, ListAccountChangesResponse())
        search = ListTransfersRequest(
            account=account_id,
            only_refusals=True,
            newest_first=True,
            page_token=tokens["declined"],
            consistency=consistency,
        )
        refusals = list[StoredTransfer]()
        for page in _read_pages(calls, "ListTransfers", search, ListTransfersResponse()):
            calls.is_partial |= bool(page.missing)
            refusals += page.transfers
        parties = self.read_accounts(server, _list_parties(refusals), is_partial=calls.is_partial)
        changes = wait_for_changes()
        return AccountHistory(
            matches[0].state,
            [decode_revision(change) for change in changes.changes],
            changes.next_page_token,
            refusals,
            search.page_token,
            readable_by(visitor, parties),
            calls.is_partial,
        )


def readable_by(visitor: Visitor, accounts: Mapping[bytes, AccountMessage]) -> dict[bytes, AccountMessage]:
    """Return the accounts that a visitor may read. An auditor without the read role sees ids, but no names."""
    return {id: account for id, account in accounts.items() if visitor.may_read(account)}


class _ConcurrentCalls:
    """Runs concurrent requests to one server for one visitor.

    A permission failure raises `EngineStopped`. An unavailable group only sets `is_partial`.
    """

    def __init__(self, pool: ThreadPoolExecutor, server: Server, visitor: Visitor, *, is_partial: bool = False) -> None:
        self._pool, self._server, self._visitor = pool, server, visitor
        self.is_partial = is_partial
        """Whether results may be missing or stale because a group was unavailable."""
        self.skips_denied = False
        """Whether a read that the visitor's grants for owners do not cover has an empty result, as a search needs."""

    def __call__[ResponseT: Message](self, rpc: str, request: Message, fallback: ResponseT) -> Callable[..., ResponseT]:
        """Start an RPC, and return a function that waits for the response with an optional timeout in seconds.

        That function returns `fallback` if it times out or a group is unavailable.
        """
        self._visitor.require_roles_loaded()  # Inside `wait`, this failure would pass for an unavailable group.
        call = partial(self._server.call, getattr(self._server.posting, rpc))
        future: Future[ResponseT] = self._pool.submit(self._visitor.read, rpc, request, call, self._server)

        def wait(timeout_s: float | None = None) -> ResponseT:
            try:
                return future.result(timeout_s)
            except TimeoutError:
                self.is_partial = True
                return fallback
            except OwnerDenial:
                if self.skips_denied:
                    return fallback
                raise
            except EngineStopped as error:
                if (fault := underlying_fault(error)) and fault.code == INVALID_ARGUMENT:  # Such as a page token.
                    raise EngineStopped(ExitCode.USAGE, str(error)) from error.__cause__
                if error.code not in (ExitCode.INCOMPLETE, ExitCode.UNREACHABLE):
                    raise
                self.is_partial = True
                return fallback

        return wait

    def extract_transfers(self, response: GetTransfersResponse) -> list[StoredTransfer]:
        """Return the transfers in a response, including duplicates, and record any unavailable group."""
        self.is_partial |= any(is_group_unavailable(result.fault) for result in response.transfers)
        results = (result for result in response.transfers if result.HasField("stored"))
        return [stored_transfer for result in results for stored_transfer in (result.stored, *result.duplicates)]

    def read_accounts(self, batches: Iterable[Sequence[bytes]]) -> dict[bytes, AccountMessage]:
        """Read accounts by id for their names. Each batch of ids succeeds or fails independently."""
        timeout_s = NAME_LOOKUP_TIMEOUT_S if self.is_partial else None
        requests = [GetAccountsRequest(ids=ids, consistency=STALE) for ids in batches]
        waits = [self("GetAccounts", request, GetAccountsResponse()) for request in requests]
        return {
            result.state.account.id: result.state.account
            for wait in waits
            for result in self.extract_accounts(wait(timeout_s))
        }

    def extract_accounts(self, response: GetAccountsResponse | ListAccountsResponse) -> list[AccountAnswer]:
        """Return the accounts in a response, and record any unavailable group."""
        self.is_partial |= any(is_group_unavailable(result.fault) for result in response.accounts)
        return [result for result in response.accounts if result.HasField("state")]


def _list_parties(records: Iterable[StoredTransfer]) -> set[bytes]:
    return {side for record in records for side in (record.transfer.debit_account, record.transfer.credit_account)}


def _read_chain(calls: _ConcurrentCalls, any_leg: bytes, consistency: Consistency | None) -> list[StoredTransfer]:
    """Return the legs of a chain, or none if they cannot be read.

    A failure must not hide the leg itself, which the visitor may read even if another leg is in a forbidden ledger.
    """
    request = GetChainRequest(id=any_leg, consistency=consistency)
    try:
        response = calls("GetChain", request, GetChainResponse())(NAME_LOOKUP_TIMEOUT_S if calls.is_partial else None)
    except EngineStopped:
        return []
    return list(response.legs)


def _read_entry_transfers(
    calls: _ConcurrentCalls, account_id: bytes, entries: Sequence[Entry], consistency: Consistency | None
) -> dict[bytes, StoredTransfer]:
    """Return the transfers of an account's entries by id. A transfer that cannot be read is left out."""
    ids = list(dict.fromkeys(entry.transfer_id for entry in entries))
    requests = (
        GetTransfersRequest(ids=ids[start : start + IDS_PER_CALL_MAX], consistency=consistency)
        for start in range(0, len(ids), IDS_PER_CALL_MAX)
    )
    waits = [calls("GetTransfers", request, GetTransfersResponse()) for request in requests]
    timeout_s = NAME_LOOKUP_TIMEOUT_S if calls.is_partial else None
    records = [record for wait in waits for record in calls.extract_transfers(wait(timeout_s))]
    return {record.transfer.id: record for record in records if account_id in _list_parties([record])}


def _read_refunds(
    calls: _ConcurrentCalls, payment_id: bytes, history: GetTransferHistoryResponse, consistency: Consistency | None
) -> tuple[list[StoredTransfer], bool]:
    """Return the first reversals that a payment's history names, and whether it names more."""
    reversal_ids = (event.transfer_id for event in history.events if event.kind == EventKind.EVENT_KIND_REVERSE)
    ids = [id for id in dict.fromkeys(reversal_ids) if id != payment_id]
    if not ids:
        return [], False
    request = GetTransfersRequest(ids=ids[:SEARCH_RESULTS_MAX], consistency=consistency)
    records = calls.extract_transfers(calls("GetTransfers", request, GetTransfersResponse())())
    return [record for record in records if record.transfer.followed == payment_id], len(ids) > SEARCH_RESULTS_MAX


def _find_by_name(
    calls: _ConcurrentCalls, pattern: str, consistency: Consistency | None
) -> tuple[list[AccountAnswer], bool]:
    """Return the accounts whose names match a pattern, and whether there may be more."""
    request = ListAccountsRequest(name=pattern, consistency=consistency)
    pages = _read_pages(calls, "ListAccounts", request, ListAccountsResponse())
    matches = [account for page in pages for account in calls.extract_accounts(page)]
    return matches, bool(request.page_token)


def _find_by_metadata(
    calls: _ConcurrentCalls, metadata: Mapping[str, str]
) -> tuple[list[StoredTransfer], list[AccountAnswer], bool]:
    """Return the newest transfers and the accounts that have all pairs of `metadata`, and whether there may be more."""
    transfers, accounts = list[StoredTransfer](), list[AccountAnswer]()
    if not metadata:
        return transfers, accounts, False
    transfer_request = ListTransfersRequest(metadata=metadata, with_refusals=True, newest_first=True)
    account_request = ListAccountsRequest(metadata=metadata)
    for page in _read_pages(calls, "ListTransfers", transfer_request, ListTransfersResponse()):
        transfers += page.transfers
    for account_page in _read_pages(calls, "ListAccounts", account_request, ListAccountsResponse()):
        accounts += calls.extract_accounts(account_page)
    return transfers, accounts, bool(transfer_request.page_token or account_request.page_token)


def _find_by_annotations(calls: _ConcurrentCalls, pairs: Mapping[str, str]) -> tuple[list[StoredTransfer], bool]:
    """Return the newest transfers whose annotations include all `pairs`, and whether there may be more."""
    request = ListTransfersRequest(annotations=pairs, with_refusals=True, newest_first=True)
    return _list_transfers(calls, request) if pairs else [], bool(request.page_token)


def _list_transfers(calls: _ConcurrentCalls, request: ListTransfersRequest) -> list[StoredTransfer]:
    """Return the transfers of the pages that `_read_pages` reads."""
    transfers = list[StoredTransfer]()
    for page in _read_pages(calls, "ListTransfers", request, ListTransfersResponse()):
        calls.is_partial |= bool(page.missing)
        transfers += page.transfers
    return transfers


def _read_pages[PageT: (ListTransfersResponse, ListAccountsResponse)](
    calls: _ConcurrentCalls, rpc: str, request: ListTransfersRequest | ListAccountsRequest, fallback: PageT
) -> Iterator[PageT]:
    """Yield a bounded number of pages of a search. Afterwards, `request` has the token of the first unread page."""
    request.page_size, request.return_partial_success = SEARCH_RESULTS_MAX, calls.is_partial
    for _ in range(FILTERED_SEARCH_PAGES_MAX):
        page = calls(rpc, request, fallback)()
        request.page_token = page.next_page_token
        yield page
        request.page_size -= len(page.transfers if isinstance(page, ListTransfersResponse) else page.accounts)
        if not request.page_token or request.page_size <= 0:
            return


def _find_by_reference(
    calls: _ConcurrentCalls, references: Sequence[Reference], consistency: Consistency | None
) -> tuple[list[StoredTransfer], list[AccountAnswer]]:
    """Return the newest transfers and the accounts that have any of the references."""
    pending_calls = []
    for reference in references:
        fields: dict[str, Any] = reference._asdict() | {
            "page_size": SEARCH_RESULTS_MAX,
            "consistency": consistency,
            "return_partial_success": calls.is_partial,
        }
        transfers = ListTransfersRequest(**fields, with_refusals=True, newest_first=True)
        listing = calls("ListTransfers", transfers, ListTransfersResponse())
        pending_calls.append((listing, calls("ListAccounts", ListAccountsRequest(**fields), ListAccountsResponse())))
    matches = [result for wait, _ in pending_calls for result in wait().transfers]
    matches.sort(key=lambda result: -result.timestamp)
    accounts = [account for _, wait in pending_calls for account in calls.extract_accounts(wait())]
    return matches[:SEARCH_RESULTS_MAX], accounts


# The Books page, which shows the results of `audit` and `reconcile`.


class AuditReport(NamedTuple):
    """The audit and reconciliation results of the groups that responded."""

    at_ns: int
    """Time of the audit, in nanoseconds since 1970."""
    findings: list[str]
    """A message for each accounting problem."""
    missing: list[str]
    """A message for each group that could not be audited."""
    audits: list[GroupAudit]
    pairs: list[GroupPairBalance]
    reused: list[ReusedIdPair]

    def restrict_to_ledgers(self, ledgers: Collection[int]) -> AuditReport:
        """Return a copy of the report that is restricted to the given ledgers."""
        audits = []
        for audit in self.audits:
            restricted_audit = GroupAudit(read_at=audit.read_at)
            restricted_audit.trial_balances.extend(
                balance for balance in audit.trial_balances if balance.ledger in ledgers
            )
            audits.append(restricted_audit)
        return self._replace(
            findings=["A check failed: ask an auditor of all ledgers for the details"] if self.findings else [],
            audits=audits,
            pairs=[balances for balances in self.pairs if balances.ledger in ledgers],
            reused=[pair for pair in self.reused if pair[0].transfer.ledger in ledgers],
        )


def build_audit_report(cluster: ClusterReader) -> AuditReport:
    """Audit and reconcile the cluster. Raises `EngineStopped` if no node responds."""
    snapshot = read_consistent_audit(cluster)
    pairs = snapshot.pairs
    return AuditReport(
        time.time_ns(),
        [str(problem) for problem in find_accounting_problems(cluster, snapshot, pairs)],
        [
            f"Group {unreachable.group} does not answer: its balances are not included"
            for unreachable in snapshot.missing.values()
        ],
        snapshot.audits,
        pairs,
        snapshot.reused,
    )
