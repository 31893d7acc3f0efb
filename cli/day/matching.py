"""Computes the items that were unmatched between accounts and their bank statements at a business day's cutoff.

Only statement lines and entries booked before the cutoff are used, so the result never changes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import date
from functools import partial
from typing import Final, NamedTuple

import click

from apps.common.connection import Server, is_denied
from apps.common.values import amount_text, id_text
from apps.matching.entries import Entries
from apps.matching.matcher import decide
from apps.matching.ordering import told_until
from apps.matching.statement_ledger import LEDGER_SUFFIX, Books
from cli.matching.session import Matched, faults_told
from engine.exit_codes import EngineStopped
from postingengine import Client, Side
from postingengine.v1.types_pb2 import Ledger

AGES: Final = {"0-1": 1, "2-7": 7, "8-30": 30}
"""Maps each age column to its maximum age in days."""
OLDEST: Final = "31 or more"
COLUMNS: Final = ("account", "ledger", "unmatched", *AGES, OLDEST, "amount")
"""Table columns. The amount is the sum of the absolute differences of the unmatched items."""


class Unmatched(NamedTuple):
    """The unmatched items of one account that has bank statements."""

    account: bytes
    ledger: Ledger
    """The ledger that stores the account's statement lines."""
    ages: Mapping[str, int]
    """Number of unmatched items in each age column."""
    amount: int
    """Sum of the items' absolute differences, in minor units."""

    @property
    def currency(self) -> str:
        """The code of the account's own ledger, as opposed to its statement ledger."""
        return self.ledger.code.removesuffix(LEDGER_SUFFIX)


def unmatched_at(server: Server, client: Client, ledgers: Iterable[Ledger], day: date, cut_ns: int) -> list[Unmatched]:
    """Match every account that had statements at the cutoff, and return its unmatched items as of that time.

    If the caller may not read accounts, print a note and return an empty list. Raises `EngineStopped` for other
    failures.
    """
    try:
        return _unmatched_at(server, client, ledgers, day, cut_ns)
    except EngineStopped as error:
        if not is_denied(error):
            raise
        click.echo("unmatched bank statement items are left out, because they require the role read", err=True)
        return []


def _unmatched_at(server: Server, client: Client, ledgers: Iterable[Ledger], day: date, cut_ns: int) -> list[Unmatched]:
    summaries = []
    with faults_told(server):
        for ledger in ledgers:
            for books, money_in_side in _books_of(server, client, ledger, cut_ns):
                lines, entries = books.lines(), Entries(comes_in=money_in_side)
                for page in books.entries():
                    entries.extend(page)
                accepted, until = books.accepted(), told_until(books.numbers())
                gone, since = books.gone.values(), books.empty_before()
                decision = decide(lines, entries, accepted=accepted, told_until=until, gone=gone, since=since)
                matched = Matched(lines, entries, decision, ledger.scale)
                if lines:
                    summaries.append(_unmatched(books.account, ledger, matched, day))
    return sorted(summaries, key=lambda summary: (summary.ledger.code, summary.account))


def _books_of(server: Server, client: Client, ledger: Ledger, cut_ns: int) -> Iterator[tuple[Books, Side]]:
    """Yield the matching records of each account with statements in a ledger, and the side on which it receives
    money.
    """
    read = partial(server.ask, server.posting.ListEntries)
    for account in client.find_accounts(ledger=ledger.ledger, with_kept=True):
        books = Books(client, bytes(account.reference), read, until_ns=cut_ns)
        if account.id == books.statements and account.created_at <= cut_ns:
            yield books, books.kept_side() or Side.DEBIT


def _unmatched(account: bytes, ledger: Ledger, matched: Matched, day: date) -> Unmatched:
    items = list(matched.decision.items())
    counts = Counter(age_of((day - matched.day(item)).days) for item in items)
    ages = {age: counts[age] for age in (*AGES, OLDEST)}
    return Unmatched(account, ledger, ages, sum(abs(item.difference) for item in items))


def age_of(days: int) -> str:
    """Return the name of the age column for an item that is `days` old."""
    return next((name for name, days_max in AGES.items() if days <= days_max), OLDEST)


def unmatched_cells(one: Unmatched) -> tuple[str, ...]:
    """Format an account's unmatched items as a table row."""
    counts = one.ages.values()
    amount = amount_text(one.amount, one.ledger.scale)
    return id_text(one.account), one.currency, str(sum(counts)), *map(str, counts), amount


def unmatched_json(one: Unmatched) -> dict[str, object]:
    """Convert an account's unmatched items to JSON output."""
    account, currency, _, *_, amount = unmatched_cells(one)
    return {"account": account, "ledger": currency, "unmatched": dict(one.ages), "amount": amount}
