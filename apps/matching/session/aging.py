"""Computes the items that were unmatched between accounts and their bank statements at a business day's cutoff.

Only statement lines and entries booked before the cutoff are used, so the result never changes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import date
from functools import partial
from typing import Final, NamedTuple

from apps.matching.entries import EntryTable
from apps.matching.matcher import match_lines
from apps.matching.ordering import last_covered_day
from apps.matching.session.reconciliation import Reconciliation
from apps.matching.session.session import translate_errors
from apps.matching.statement_ledger import StatementLedger
from engine.exit_codes import EngineStopped
from operations.common.account_reads import LEDGER_SUFFIX
from operations.common.connection import Server, is_permission_denied
from operations.common.incomplete_results import note_incomplete
from postingengine import Client, Ledger, Side

AGE_COLUMN_DAYS_MAX: Final = {"0-1": 1, "2-7": 7, "8-30": 30}
"""The maximum age in days for each column of the aging table of unmatched bank statement items."""
OLDEST_AGE_COLUMN: Final = "31 or more"


class UnmatchedSummary(NamedTuple):
    """The counts by age and the total amount of the items that do not match between one account and its bank
    statements.
    """

    account: bytes
    ledger: Ledger
    """The internal ledger that stores the account's imported bank statement lines."""
    ages: Mapping[str, int]
    """Number of unmatched bank statement items in each age range, such as "2-7" days."""
    amount: int
    """Sum of the unmatched items' absolute differences between the bank statement and the ledger, in minor units."""

    @property
    def currency(self) -> str:
        """The currency code of the account's own ledger, as opposed to the internal ledger that stores its bank
        statement lines.
        """
        return self.ledger.code.removesuffix(LEDGER_SUFFIX)


def find_unmatched_at_cutoff(
    server: Server, client: Client, ledgers: Iterable[Ledger], day: date, cutoff_ns: int
) -> list[UnmatchedSummary]:
    """Match each account against the bank statements that it had at a day's cutoff, and summarize its unmatched items
    as of that time.

    If the caller may not read accounts, print a note and return an empty list. Raises `EngineStopped` for other
    failures.
    """
    summaries = []
    try:
        with translate_errors(server):
            for ledger in ledgers:
                for statement_ledger in iter_statement_ledgers(server, client, ledger, cutoff_ns):
                    reconciliation = match_stored_lines(statement_ledger, ledger.scale)
                    if reconciliation.lines:
                        summaries.append(_summarize_unmatched(statement_ledger.account, ledger, reconciliation, day))
    except EngineStopped as error:
        if not is_permission_denied(error):
            raise
        note_incomplete("unmatched bank statement items are left out, because they require the role read")
        return []
    return sorted(summaries, key=lambda summary: (summary.ledger.code, summary.account))


def match_stored_lines(statement_ledger: StatementLedger, scale: int) -> Reconciliation:
    """Match an account's entries against its stored statement lines, with the default options."""
    money_in_side = statement_ledger.load_money_in_side() or Side.DEBIT
    lines, entries = statement_ledger.load_lines(), EntryTable(money_in_side=money_in_side)
    for page in statement_ledger.read_entries():
        entries.extend(page)
    decision = match_lines(
        lines,
        entries,
        accepted=statement_ledger.load_accepted_pairs(),
        covered_until=last_covered_day(statement_ledger.load_statement_numbers()),
        withdrawn=statement_ledger.withdrawn.values(),
        since=statement_ledger.load_zero_balance_day(),
    )
    return Reconciliation(lines, entries, decision, scale)


def iter_statement_ledgers(
    server: Server, client: Client, ledger: Ledger, cutoff_ns: int = 0
) -> Iterator[StatementLedger]:
    """Yield the stored statement data of each account that had bank statements at the cutoff, or now if that is 0.

    `ledger` is the internal ledger that stores the statements.
    """
    list_entries = partial(server.call, server.posting.ListEntries)
    for account in client.find_accounts(ledger=ledger.ledger, with_kept=True):
        statement_ledger = StatementLedger(client, bytes(account.reference), list_entries, until_ns=cutoff_ns)
        if account.id == statement_ledger.statements and (not cutoff_ns or account.created_at <= cutoff_ns):
            yield statement_ledger


def _summarize_unmatched(account: bytes, ledger: Ledger, reconciliation: Reconciliation, day: date) -> UnmatchedSummary:
    items = list(reconciliation.decision.items())
    counts = Counter(get_age_column((day - reconciliation.get_item_day(item)).days) for item in items)
    ages = {age: counts[age] for age in (*AGE_COLUMN_DAYS_MAX, OLDEST_AGE_COLUMN)}
    return UnmatchedSummary(account, ledger, ages, sum(abs(item.difference) for item in items))


def get_age_column(days: int) -> str:
    """Return the age range, such as "2-7", in which the report counts an unmatched bank statement item that is `days`
    old.
    """
    return next((name for name, days_max in AGE_COLUMN_DAYS_MAX.items() if days <= days_max), OLDEST_AGE_COLUMN)
