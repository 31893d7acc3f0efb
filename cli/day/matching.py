"""What was open between accounts and their banks' statements when a business day ended: out of lines and entries that
were booked by then, and so the same for ever."""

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
"""Days, with the most of them."""
OLDEST: Final = "31 or more"
COLUMNS: Final = ("account", "ledger", "unmatched", *AGES, OLDEST, "amount")
"""Ages are of unmatched items, and the amount is the sum of what they differ by, whichever side has more."""


class Unmatched(NamedTuple):
    """One account with statements."""

    account: bytes
    ledger: Ledger
    """Of the statements."""
    ages: Mapping[str, int]
    """How many items were open, by age in days."""
    amount: int
    """Minor units."""

    @property
    def currency(self) -> str:
        """The code of the account's own ledger."""
        return self.ledger.code.removesuffix(LEDGER_SUFFIX)


def unmatched_at(server: Server, client: Client, ledgers: Iterable[Ledger], day: date, cut_ns: int) -> list[Unmatched]:
    """Match each account that had statements when a day ended, as it was then; raises `EngineStopped`. Who may not read
    accounts is told so, and gets none."""
    try:
        return _unmatched_at(server, client, ledgers, day, cut_ns)
    except EngineStopped as stopped:
        if not is_denied(stopped):
            raise
        click.echo("what did not match with banks' statements is left out: that needs the role read", err=True)
        return []


def _unmatched_at(server: Server, client: Client, ledgers: Iterable[Ledger], day: date, cut_ns: int) -> list[Unmatched]:
    found = []
    with faults_told(server):
        for ledger in ledgers:
            for books, comes_in in _books_of(server, client, ledger, cut_ns):
                lines, entries = books.lines(), Entries(comes_in=comes_in)
                for page in books.entries():
                    entries.extend(page)
                accepted, until = books.accepted(), told_until(books.numbers())
                gone, since = books.gone.values(), books.empty_before()
                decision = decide(lines, entries, accepted=accepted, told_until=until, gone=gone, since=since)
                matched = Matched(lines, entries, decision, ledger.scale)
                if lines:
                    found.append(_unmatched(books.account, ledger, matched, day))
    return sorted(found, key=lambda one: (one.ledger.code, one.account))


def _books_of(server: Server, client: Client, ledger: Ledger, cut_ns: int) -> Iterator[tuple[Books, Side]]:
    """Yield the books of all accounts that have statements in a ledger, and the sides on which money comes in."""
    read = partial(server.ask, server.posting.ListEntries)
    for one in client.find_accounts(ledger=ledger.ledger, with_kept=True):
        books = Books(client, bytes(one.reference), read, until_ns=cut_ns)
        if one.id == books.statements and one.created_at <= cut_ns:
            yield books, books.kept_side() or Side.DEBIT


def _unmatched(account: bytes, ledger: Ledger, matched: Matched, day: date) -> Unmatched:
    items = list(matched.decision.items())
    counts = Counter(age_of((day - matched.day(one)).days) for one in items)
    ages = {age: counts[age] for age in (*AGES, OLDEST)}
    return Unmatched(account, ledger, ages, sum(abs(one.difference) for one in items))


def age_of(days: int) -> str:
    """Return which column an item of so many days is in."""
    return next((name for name, most in AGES.items() if days <= most), OLDEST)


def unmatched_cells(one: Unmatched) -> tuple[str, ...]:
    """Write an account's open items."""
    counts = one.ages.values()
    amount = amount_text(one.amount, one.ledger.scale)
    return id_text(one.account), one.currency, str(sum(counts)), *map(str, counts), amount


def unmatched_json(one: Unmatched) -> dict[str, object]:
    """Return them for programs."""
    account, currency, _, *_, amount = unmatched_cells(one)
    return {"account": account, "ledger": currency, "unmatched": dict(one.ages), "amount": amount}
