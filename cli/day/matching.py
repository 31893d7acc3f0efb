"""Computes the items that were unmatched between accounts and their bank statements at a business day's cutoff.

Only statement lines and entries booked before the cutoff are used, so the result never changes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import date
from functools import partial
from typing import Final, NamedTuple

import click

from apps.common.connection import Server, is_permission_denied
from apps.common.values import format_amount, id_text
from apps.matching.entries import EntryTable
from apps.matching.matcher import match_lines
from apps.matching.ordering import last_covered_day
from apps.matching.statement_ledger import LEDGER_SUFFIX, StatementLedger
from cli.matching.session import Reconciliation, translate_errors
from engine.exit_codes import EngineStopped
from postingengine import Client, Side
from postingengine.v1.types_pb2 import Ledger

AGE_COLUMN_DAYS_MAX: Final = {"0-1": 1, "2-7": 7, "8-30": 30}
"""Maps each age column to its maximum age in days."""
OLDEST_AGE_COLUMN: Final = "31 or more"
COLUMNS: Final = ("account", "ledger", "unmatched", *AGE_COLUMN_DAYS_MAX, OLDEST_AGE_COLUMN, "amount")
"""Table columns. The amount is the sum of the absolute differences of the unmatched items."""


class UnmatchedSummary(NamedTuple):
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


def find_unmatched_at_cutoff(
    server: Server, client: Client, ledgers: Iterable[Ledger], day: date, cutoff_ns: int
) -> list[UnmatchedSummary]:
    """Match every account that had statements at the cutoff, and return its unmatched items as of that time.

    If the caller may not read accounts, print a note and return an empty list. Raises `EngineStopped` for other
    failures.
    """
    try:
        return _match_accounts_at_cutoff(server, client, ledgers, day, cutoff_ns)
    except EngineStopped as error:
        if not is_permission_denied(error):
            raise
        click.echo("unmatched bank statement items are left out, because they require the role read", err=True)
        return []


def _match_accounts_at_cutoff(
    server: Server, client: Client, ledgers: Iterable[Ledger], day: date, cutoff_ns: int
) -> list[UnmatchedSummary]:
    summaries = []
    with translate_errors(server):
        for ledger in ledgers:
            for books, money_in_side in _iter_statement_accounts(server, client, ledger, cutoff_ns):
                lines, entries = books.load_lines(), EntryTable(money_in_side=money_in_side)
                for page in books.read_entries():
                    entries.extend(page)
                accepted, until = books.load_accepted_pairs(), last_covered_day(books.load_statement_numbers())
                gone, since = books.withdrawn.values(), books.load_zero_balance_day()
                decision = match_lines(
                    lines, entries, accepted=accepted, covered_until=until, withdrawn=gone, since=since
                )
                matched = Reconciliation(lines, entries, decision, ledger.scale)
                if lines:
                    summaries.append(_summarize_unmatched(books.account, ledger, matched, day))
    return sorted(summaries, key=lambda summary: (summary.ledger.code, summary.account))


def _iter_statement_accounts(
    server: Server, client: Client, ledger: Ledger, cutoff_ns: int
) -> Iterator[tuple[StatementLedger, Side]]:
    """Yield the matching records of each account with statements in a ledger, and the side on which it receives
    money.
    """
    read = partial(server.call, server.posting.ListEntries)
    for account in client.find_accounts(ledger=ledger.ledger, with_kept=True):
        books = StatementLedger(client, bytes(account.reference), read, until_ns=cutoff_ns)
        if account.id == books.statements and account.created_at <= cutoff_ns:
            yield books, books.load_money_in_side() or Side.DEBIT


def _summarize_unmatched(account: bytes, ledger: Ledger, matched: Reconciliation, day: date) -> UnmatchedSummary:
    items = list(matched.decision.items())
    counts = Counter(get_age_column((day - matched.get_item_day(item)).days) for item in items)
    ages = {age: counts[age] for age in (*AGE_COLUMN_DAYS_MAX, OLDEST_AGE_COLUMN)}
    return UnmatchedSummary(account, ledger, ages, sum(abs(item.difference) for item in items))


def get_age_column(days: int) -> str:
    """Return the name of the age column for an item that is `days` old."""
    return next((name for name, days_max in AGE_COLUMN_DAYS_MAX.items() if days <= days_max), OLDEST_AGE_COLUMN)


def format_unmatched_row(summary: UnmatchedSummary) -> tuple[str, ...]:
    """Format an account's unmatched items as a table row."""
    counts = summary.ages.values()
    amount = format_amount(summary.amount, summary.ledger.scale)
    return id_text(summary.account), summary.currency, str(sum(counts)), *map(str, counts), amount


def unmatched_to_json(summary: UnmatchedSummary) -> dict[str, object]:
    """Convert an account's unmatched items to JSON output."""
    account, currency, _, *_, amount = format_unmatched_row(summary)
    return {"account": account, "ledger": currency, "unmatched": dict(summary.ages), "amount": amount}
