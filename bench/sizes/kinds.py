"""The kinds of requests that the size benchmark measures.

Each kind first posts whatever its request depends on, and then returns a function that sends the request and checks the
response. Transfers go back and forth between a few hot accounts and as many customers as the request has items.
"""

import time
from collections.abc import Callable, Iterable, Sequence, Sized
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from bench.accounts import LEDGER
from postingengine import (
    Account,
    AccountFlag,
    AccountStatus,
    AccountUpdate,
    AnnotationChange,
    Client,
    Flag,
    Kind,
    Result,
    Transfer,
    new_id,
)
from postingengine.balances import IDS_PER_CALL_MAX
from postingengine.common.annotations import CHANGES_MAX
from postingengine.common.rows import BATCH_TRANSFERS_MAX

HOT_ACCOUNTS: Final = 4
FUNDS: Final = 10**12
AMOUNT: Final = 10
EXPIRY_S: Final = 1
EXPIRY_POLL_S: Final = 0.25
ARCHIVE_KEY: Final = "archive"

Request = Callable[[], object]


class Fixture:
    """The funded accounts of one cluster. `split` is called with each hot account."""

    def __init__(self, client: Client, size_max: int, timeout_s: float, split: Callable[[UUID], None]) -> None:
        self.client, self.timeout_s, self.bank = client, timeout_s, new_id()
        client.create_account(Account(self.bank, LEDGER))
        # The hot accounts come first, so that short and long pages of accounts both contain them.
        self.hot_accounts, self.customers = self.open_accounts(HOT_ACCOUNTS + 1), self.open_accounts(size_max)
        for accounts in (self.customers, self.hot_accounts):
            self.post([Transfer(self.bank, account, FUNDS, LEDGER) for account in accounts])
        for account in self.hot_accounts:
            split(account)
        self.archive_account = self.hot_accounts.pop()

    def open_accounts(self, count: int, prefix: str = "", **fields: Any) -> list[UUID]:
        """Create empty accounts that cannot be overdrawn, with names that start with `prefix`."""
        ids, flags = [new_id() for _ in range(count)], AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        accounts = [Account(account, LEDGER, flags=flags, name=prefix + account.hex, **fields) for account in ids]
        _require_outcomes(self.client.create_accounts(accounts).results())
        return ids

    def build_transfers(self, size: int, amount: int = AMOUNT, **fields: Any) -> list[Transfer]:
        """Return one transfer per customer, alternately to and from a hot account."""
        transfers = []
        for index, customer in enumerate(self.customers[:size]):
            hot_account = self.hot_accounts[index // 2 % HOT_ACCOUNTS]
            debit, credit = (hot_account, customer) if index % 2 else (customer, hot_account)
            transfers.append(Transfer(debit, credit, amount, LEDGER, **fields))
        return transfers

    def post(self, transfers: list[Transfer], *, as_chain: bool = False, succeeds: bool = True) -> list[Transfer]:
        """Post a batch or a chain and return it. Raises RuntimeError for an unexpected outcome."""
        results = self.client.post_chain(transfers) if as_chain else self.client.post_batch(transfers).results()
        _require_outcomes(results, succeeds=succeeds)
        return transfers

    @cached_property
    def archive(self) -> list[Transfer]:
        """The searchable payments of `archive_account`, which also has as many open reservations."""
        payment = partial(Transfer, credit=self.archive_account, amount=AMOUNT, ledger=LEDGER)
        self.post([payment(customer, kind=Kind.RESERVE) for customer in self.customers])
        searchable = partial(payment, reference=ARCHIVE_KEY, metadata={ARCHIVE_KEY: "yes"})
        return self.post(list(map(searchable, self.customers)))


def _require_outcomes(results: Iterable[Result], *, succeeds: bool = True) -> None:
    if unexpected := {result.outcome.name for result in results if result.posted != succeeds}:
        raise RuntimeError(f"unexpected outcomes: {', '.join(sorted(unexpected))}")


def _prepare_transfers(fixture: Fixture, size: int, *, as_chain: bool, **fields: Any) -> Request:
    return partial(fixture.post, fixture.build_transfers(size, **fields), as_chain=as_chain)


def _prepare_balancing(fixture: Fixture, size: int, *, as_chain: bool) -> Request:
    """Sweep customers into a hot account. In a cross-group chain, no later leg may spend the swept amounts."""
    sweep = partial(Transfer, credit=fixture.hot_accounts[0], amount=AMOUNT, ledger=LEDGER, flags=Flag.BALANCING_DEBIT)
    return partial(fixture.post, list(map(sweep, fixture.customers[:size])), as_chain=as_chain)


def _prepare_texts(fixture: Fixture, size: int, *, as_chain: bool) -> Request:
    transfers = [replace(transfer, reference=str(transfer.id)[-12:]) for transfer in fixture.build_transfers(size)]
    return partial(fixture.post, transfers, as_chain=as_chain)


def _prepare_dependents(
    kind: Kind, build_dependent: Callable[[Transfer], Transfer], fixture: Fixture, size: int, *, as_chain: bool
) -> Request:
    originals = fixture.post(fixture.build_transfers(size, kind=kind), as_chain=as_chain)
    return partial(fixture.post, list(map(build_dependent, originals)), as_chain=as_chain)


def _prepare_retry(fixture: Fixture, size: int, *, as_chain: bool) -> Request:
    return partial(fixture.post, fixture.post(fixture.build_transfers(size), as_chain=as_chain), as_chain=as_chain)


def _prepare_refusal(fixture: Fixture, size: int, *, as_chain: bool) -> Request:
    """Overdraw with every transfer of a batch, or with only the last leg of a chain."""
    transfers = fixture.build_transfers(size, AMOUNT if as_chain else 2 * FUNDS)
    transfers[-1] = Transfer(fixture.hot_accounts[0], fixture.customers[0], 2 * FUNDS, LEDGER)
    return partial(fixture.post, transfers, as_chain=as_chain, succeeds=False)


def _prepare_expiry(fixture: Fixture, size: int, *, as_chain: bool) -> Request:
    def read_reserved() -> int:
        balances = fixture.client.balances(fixture.hot_accounts)
        return sum(balance.debits_reserved + balance.credits_reserved for balance in balances if balance)

    def reserve_and_expire() -> None:
        fixture.post(reservations, as_chain=as_chain)
        deadline_s = time.monotonic() + fixture.timeout_s
        time.sleep(EXPIRY_S)
        while read_reserved() > reserved_before:
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"the reservations did not expire in {fixture.timeout_s:g} s")
            time.sleep(EXPIRY_POLL_S)

    reservations = fixture.build_transfers(size, kind=Kind.RESERVE, expires_after_s=EXPIRY_S)
    reserved_before = read_reserved()
    return reserve_and_expire


def _prepare_short_chains(fixture: Fixture, size: int) -> Request:
    transfers = fixture.build_transfers(size)
    transfers[:-1:2] = [transfer.linked() for transfer in transfers[:-1:2]]
    return partial(fixture.post, transfers)


def _prepare_sources(fixture: Fixture, size: int) -> Request:
    pay = partial(fixture.client.post_from, fixture.customers[:size], fixture.hot_accounts[0], AMOUNT, ledger=LEDGER)
    return lambda: _require_outcomes(pay())


def _prepare_updates(fixture: Fixture, size: int, **changes: Any) -> Request:
    updates = [AccountUpdate(account, LEDGER, 1, **changes) for account in fixture.open_accounts(size)]
    return lambda: _require_outcomes(fixture.client.update_accounts(updates).results())


def _prepare_annotations(fixture: Fixture, size: int, **change: Any) -> Request:
    transfers = fixture.post(fixture.build_transfers(size, description="Invoice"))
    changes = [AnnotationChange(transfer.id, **change) for transfer in transfers]

    def request() -> None:
        if unexpected := {item.outcome.name for item in fixture.client.annotate_transfers(changes) if not item.applied}:
            raise RuntimeError(f"unexpected outcomes: {', '.join(sorted(unexpected))}")

    return request


def _prepare_capped_credits(fixture: Fixture, size: int, *, as_chain: bool) -> Request:
    payees = fixture.open_accounts(size, balance_max=AMOUNT)
    transfers = [Transfer(fixture.hot_accounts[0], payee, AMOUNT, LEDGER) for payee in payees]
    return partial(fixture.post, transfers, as_chain=as_chain)


def _prepare_totals(fixture: Fixture, size: int, *, is_past: bool = False, **options: Any) -> Request:
    """Add up `size` new accounts with two payments each. A past total includes only the first payments."""
    prefix = f"{new_id().hex[-8:]}:"
    accounts, pay = fixture.open_accounts(size, prefix), partial(Transfer, fixture.bank, amount=AMOUNT, ledger=LEDGER)
    paid_ns = max(result.timestamp for result in fixture.client.post_batch(list(map(pay, accounts))).results())
    fixture.post(list(map(pay, accounts)))
    expected = [size * AMOUNT * (1 if is_past else 2)]

    def request() -> None:
        totals = fixture.client.totals(name=f"{prefix}*", at=paid_ns if is_past else None, **options)
        if (amounts := [total.credits for total in totals.ledgers.values()]) != expected:
            raise RuntimeError(f"the total credits are {amounts} instead of {expected}")

    return request


def _prepare_lookup(read: Callable[[], Sequence[object]], size: int) -> Request:
    def request() -> None:
        if (count := sum(item is not None for item in read())) != size:
            raise RuntimeError(f"the lookup found {count:,} of {size:,} items")

    return request


def _prepare_accounts_lookup(fixture: Fixture, size: int) -> Request:
    return _prepare_lookup(partial(fixture.client.accounts, (fixture.hot_accounts + fixture.customers)[:size]), size)


def _prepare_archive_lookup(read: Callable[..., Sequence[object]], fixture: Fixture, size: int) -> Request:
    return _prepare_lookup(partial(read, fixture.client, [transfer.id for transfer in fixture.archive[:size]]), size)


def _prepare_chain_lookup(fixture: Fixture, size: int, *, by_legs: bool) -> Request:
    ids = [leg.id for leg in fixture.post(fixture.build_transfers(size), as_chain=True)]
    return _prepare_lookup(lambda: fixture.client.transfers(ids) if by_legs else fixture.client.chain(ids[0]), size)


def _prepare_page(open_pages: Callable[[], Iterable[Sized]], size: int) -> Request:
    def request() -> None:
        """Read `size` items. That takes several pages if the servers shorten a page."""
        count = 0
        for page in open_pages():
            if (count := count + len(page)) >= size:
                return
        raise RuntimeError(f"the list has only {count:,} of {size:,} items")

    return request


def _prepare_search(fixture: Fixture, size: int, *, by_account: bool = False, **search: Any) -> Request:
    account = fixture.archive[0].credit
    search |= {"account": account} if by_account else {}
    return _prepare_page(partial(fixture.client.transfer_pages, page_transfers=size, **search), size)


def _prepare_statement(fixture: Fixture, size: int, *, newest_first: bool = False) -> Request:
    read_pages = partial(fixture.client.statement_pages, page_entries=size, newest_first=newest_first)
    return _prepare_page(partial(read_pages, fixture.archive[0].credit), size)


def _prepare_account_list(fixture: Fixture, size: int, **search: Any) -> Request:
    def read_pages() -> Iterable[Sized]:
        """Request only the missing accounts after a short page, because another full page would double the cost."""
        cursor, count = "", size
        while True:
            page = next(fixture.client.account_pages(ledger=LEDGER, page_accounts=count, cursor=cursor, **search))
            yield page
            cursor, count = page.next_cursor, count - len(page)
            if not cursor:
                return

    return _prepare_page(read_pages, size)


def _prepare_frozen_list(fixture: Fixture, size: int) -> Request:
    _prepare_updates(fixture, size, frozen=True)()
    return _prepare_account_list(fixture, size, statuses=[AccountStatus.FROZEN])


def _prepare_account_history(fixture: Fixture, size: int) -> Request:
    (account,) = fixture.open_accounts(1)
    updates = [AccountUpdate(account, LEDGER, version, 0, False, balance_max=version) for version in range(1, size + 1)]
    _require_outcomes(fixture.client.update_accounts(updates).results())
    return _prepare_page(partial(fixture.client.account_history_pages, account, page_revisions=size), size)


def _prepare_refusal_list(fixture: Fixture, size: int) -> Request:
    (account,) = fixture.open_accounts(1, debit_block="review")
    fixture.post([Transfer(account, payee, AMOUNT, LEDGER) for payee in fixture.customers[:size]], succeeds=False)
    read_pages = partial(fixture.client.transfer_pages, account=account, only_refusals=True, page_transfers=size)
    return _prepare_page(read_pages, size)


class RequestKind(NamedTuple):
    """A function that prepares a request with a given number of items, and the API's limit for that number."""

    prepare: Callable[[Fixture, int], Request]
    size_max: int = BATCH_TRANSFERS_MAX


_WRITES: Final[dict[str, Callable[..., Request]]] = {
    "post": _prepare_transfers,
    "texts": _prepare_texts,
    "balancing": _prepare_balancing,
    "reserve": partial(_prepare_transfers, kind=Kind.RESERVE),
    "commit": partial(_prepare_dependents, Kind.RESERVE, Transfer.commit),
    "release": partial(_prepare_dependents, Kind.RESERVE, Transfer.release),
    "reverse": partial(_prepare_dependents, Kind.POST, Transfer.reverse),
    "expiry": _prepare_expiry,
    "retry": _prepare_retry,
    "refusal": _prepare_refusal,
    "capped": _prepare_capped_credits,
}
_raise_reservation: Final = partial(Transfer.adjust, new_amount=2 * AMOUNT)

KINDS: Final = {
    "accounts-create": RequestKind(lambda fixture, size: partial(fixture.open_accounts, size)),
    "accounts-update": RequestKind(partial(_prepare_updates, frozen=True)),
    "accounts-controls": RequestKind(partial(_prepare_updates, debit_block="review", balance_max=FUNDS)),
    "accounts-redact": RequestKind(partial(_prepare_updates, closed=True, redact=True)),
    "transfers-annotate": RequestKind(partial(_prepare_annotations, set={"dispute": "open"}), CHANGES_MAX),
    "transfers-redact": RequestKind(partial(_prepare_annotations, redact=True), CHANGES_MAX),
    "lookup-accounts": RequestKind(_prepare_accounts_lookup),
    "lookup-transfers": RequestKind(partial(_prepare_archive_lookup, Client.transfers)),
    "lookup-receipts": RequestKind(partial(_prepare_archive_lookup, Client.transfer_balances), IDS_PER_CALL_MAX),
    "page-accounts": RequestKind(_prepare_account_list),
    "page-balances": RequestKind(partial(_prepare_account_list, balance_min=0)),
    "page-transfers": RequestKind(partial(_prepare_search, by_account=True, newest_first=True)),
    "page-holds": RequestKind(partial(_prepare_search, by_account=True, open_holds=True)),
    "page-reference": RequestKind(partial(_prepare_search, reference=ARCHIVE_KEY)),
    "page-metadata": RequestKind(partial(_prepare_search, metadata={ARCHIVE_KEY: "yes"})),
    "page-statement": RequestKind(_prepare_statement),
    "page-newest": RequestKind(partial(_prepare_statement, newest_first=True)),
    "page-frozen": RequestKind(_prepare_frozen_list),
    "page-history": RequestKind(_prepare_account_history),
    "page-refusals": RequestKind(_prepare_refusal_list),
    "totals-code": RequestKind(partial(_prepare_totals, by="code")),
    "totals-level": RequestKind(partial(_prepare_totals, by="level")),
    "totals-account": RequestKind(partial(_prepare_totals, by="account")),
    "totals-past": RequestKind(partial(_prepare_totals, by="code", is_past=True)),
    **{f"batch-{name}": RequestKind(partial(prepare, as_chain=False)) for name, prepare in _WRITES.items()},
    "batch-adjust": RequestKind(partial(_prepare_dependents, Kind.RESERVE, _raise_reservation, as_chain=False)),
    "batch-chains": RequestKind(_prepare_short_chains),
    **{f"chain-{name}": RequestKind(partial(prepare, as_chain=True)) for name, prepare in _WRITES.items()},
    "chain-sources": RequestKind(_prepare_sources),
    "chain-read": RequestKind(partial(_prepare_chain_lookup, by_legs=False)),
    "chain-lookup": RequestKind(partial(_prepare_chain_lookup, by_legs=True)),
}
