"""The reads behind an account's page, its statement and its history."""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

from apps.console.paging import Page
from apps.console.payment_lists import PaymentLister
from apps.console.periods import Period
from apps.console.reading import PageReader, list_parties
from apps.console.statement_csv import StatementPeriod, render_entries_csv
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.chart import ChartOfAccounts
from postingengine.account_history import AccountRevision, decode_revision
from postingengine.common.amounts import signed, unsigned
from postingengine.v1.account_pb2 import Account, AccountAnswer, AccountState
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.history_pb2 import ListAccountChangesRequest
from postingengine.v1.posting_service_pb2 import ListEntriesRequest
from postingengine.v1.statement_pb2 import Entry, EntrySide
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Ledger

ENTRIES_PER_REQUEST: Final = 1000
DOWNLOADED_ENTRIES_MAX: Final = 20_000
"""The most entries in the CSV file of a statement."""
_NO_ACCOUNT: Final = "there is no account with this id"
_STATEMENT: Final = "the statement"


class AccountDetails(NamedTuple):
    """The data for an account's page."""

    answer: AccountAnswer
    outgoing: Page[StoredTransfer]
    """The open reservations that reduce the available amount, oldest first."""
    incoming: Page[StoredTransfer]
    lines: Page[Entry]
    """The entries of the statement that moved money, newest first."""
    opening: int | None
    """Credits minus debits before the period, or None if the visitor gave no dates or the read failed."""
    closing: int | None
    others: dict[bytes, Account]
    """The other accounts of the entries and reservations, by id."""
    transfers: dict[bytes, StoredTransfer]
    """The transfers of the entries by id, because an entry has neither flags nor annotations."""


class AccountHistory(NamedTuple):
    """An account's changes and declined payments, both newest first."""

    state: AccountState
    revisions: Page[AccountRevision]
    refusals: Page[StoredTransfer]
    parties: dict[bytes, Account]


async def _require_account(reader: PageReader, account_id: bytes) -> AccountAnswer:
    """Read an account. This also checks the visitor's role in its ledger, which later requests do not name."""
    if (answer := await reader.get_account(account_id)) is None:
        raise reader.build_not_found(_NO_ACCOUNT)
    return answer


async def read_account(reader: PageReader, account_id: bytes, period: Period) -> AccountDetails:
    """Read an account, its open reservations, and its statement for a period."""

    async def list_reservations(name: str, side: EntrySide) -> Page[StoredTransfer]:
        request = ListTransfersRequest(account=account_id, open_holds=True, side=side)
        return await reader.list_transfers(name, f"the {name} reservations", request)

    async def read_balance(before_ns: int | None) -> int | None:
        return await _read_balance(reader, account_id, before_ns) if period.calendar else None

    answer = await _require_account(reader, account_id)
    outgoing, incoming, lines, opening, closing = await asyncio.gather(
        list_reservations("outgoing", EntrySide.ENTRY_SIDE_DEBIT),
        list_reservations("incoming", EntrySide.ENTRY_SIDE_CREDIT),
        _read_lines(reader, account_id, period),
        read_balance(period.from_ns),
        read_balance(period.to_ns or None),
    )
    others, records = await asyncio.gather(
        reader.read_names(
            {entry.counter_account for entry in lines.items} | list_parties([*outgoing.items, *incoming.items])
        ),
        reader.get_transfers("the flags and annotations of its lines", (entry.transfer_id for entry in lines.items)),
    )
    transfers = {record.transfer.id: record for record in records if account_id in list_parties([record])}
    return AccountDetails(answer, outgoing, incoming, lines, opening, closing, others, transfers)


async def _read_lines(reader: PageReader, account_id: bytes, period: Period) -> Page[Entry]:
    """Read a page of a statement without its entries of zero, of which a payment with many sources has hundreds."""
    request = ListEntriesRequest(account=account_id, from_time=period.from_ns, to_time=period.to_ns, newest_first=True)

    async def fetch(token: str, size: int) -> tuple[Sequence[Entry], str] | None:
        request.page_token, request.page_size = token, ENTRIES_PER_REQUEST
        if period.is_empty:
            return [], ""
        if (response := await reader.call(_STATEMENT, request)) is None:
            return None
        indexes = [index for index, entry in enumerate(response.entries) if unsigned(entry.amount)]
        if len(indexes) > size:  # Only a shorter request yields the token for the first line that does not fit.
            request.page_size = indexes[size]
            if (response := await reader.call(_STATEMENT, request)) is None:
                return None
        return [entry for entry in response.entries if unsigned(entry.amount)], response.next_page_token

    return await reader.pager.read("statement", fetch, is_complete=not reader.outage)


async def _read_balance(reader: PageReader, account_id: bytes, before_ns: int | None) -> int | None:
    """Return the balance before a time, or now for None. Unlike GetBalanceAt, this accepts a time in the future."""
    request = ListEntriesRequest(account=account_id, to_time=before_ns, newest_first=True, page_size=1)
    while before_ns != 0:
        if (response := await reader.call("the balances of the period", request)) is None:
            return None
        if response.entries:
            return signed(response.entries[0].running_balance)
        if not response.next_page_token:
            break
        request.page_token = response.next_page_token
    return 0


async def render_statement_csv(
    reader: PageReader, account_id: bytes, period: Period, ledgers: dict[int, Ledger], chart: ChartOfAccounts
) -> str:
    """Return the entire statement of a period as CSV. Raises ValueError if it is too long.

    A file cannot say that it is incomplete, so this makes no stale read, and raises `EngineStopped` for any gap.
    """
    reader.consistency, entries = None, list[Entry]()
    account = (await _require_account(reader, account_id)).state.account
    request = ListEntriesRequest(
        account=account_id, from_time=period.from_ns, to_time=period.to_ns, page_size=ENTRIES_PER_REQUEST
    )
    failure = EngineStopped(ExitCode.INCOMPLETE, "the file would be incomplete: try again after the cluster responds")
    while not period.is_empty:
        if (response := await reader.call(_STATEMENT, request)) is None:
            raise failure
        entries += (entry for entry in response.entries if unsigned(entry.amount))
        if len(entries) > DOWNLOADED_ENTRIES_MAX:
            raise ValueError(
                f"the statement has more than {DOWNLOADED_ENTRIES_MAX:,} lines: choose a shorter period, or use "
                "`posting-engine statement ACCOUNT`"
            )
        if not response.next_page_token:
            break
        request.page_token = response.next_page_token
    if (opening := await _read_balance(reader, account_id, period.from_ns)) is None or account.ledger not in ledgers:
        raise failure
    others = await reader.read_names(entry.counter_account for entry in entries)
    return await asyncio.to_thread(
        render_entries_csv,
        entries,
        ledgers[account.ledger],
        side=chart.look_up(account.code).normal,
        names={id: other.name for id, other in others.items()},
        period=StatementPeriod(opening, period.closing_label) if period.calendar else None,
    )


async def read_account_history(reader: PageReader, lister: PaymentLister, account_id: bytes) -> AccountHistory:
    """Read an account's changes and declined payments."""
    answer = await _require_account(reader, account_id)
    changes = ListAccountChangesRequest(account=account_id, newest_first=True)
    declined = ListTransfersRequest(account=account_id, only_refusals=True, newest_first=True)
    revisions, refusals = await asyncio.gather(
        reader.read_list("changes", "the changes", changes, lambda page: list(map(decode_revision, page.changes))),
        lister.list_transfers("declined", "the declined payments", declined),
    )
    return AccountHistory(
        answer.state, revisions, refusals, await reader.read_names(lister.list_accounts(refusals.items))
    )
