"""The result of matching one account with its bank statements, and the totals that derive from it."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from itertools import pairwise
from typing import Final, NamedTuple

from apps.matching.entries import EntryTable
from apps.matching.lines import (
    LineKind,
    StoredLine,
    is_bank_line,
    is_fee_of,
)
from apps.matching.matcher import MatchResult, MatchState, OpenItem
from operations.common.values import format_amount

BATCH_DIGITS_MAX, SKIPPED_BATCHES_MAX = 5, 10
"""Limits for detecting missing payout batches of a payment provider from gaps in their numbers.

Batch numbers with more digits, or numbers further apart, are not treated as consecutive.
"""


class Reconciliation(NamedTuple):
    """An account's bank statement lines and ledger entries, together with the result of matching them."""

    lines: list[StoredLine]
    entries: EntryTable
    decision: MatchResult
    scale: int

    def format_amount(self, units: int) -> str:
        """Format an amount in the account's minor units as a decimal number."""
        return format_amount(units, self.scale)

    def get_item_day(self, item: OpenItem) -> date:
        """Return the date of an unmatched item: that of its first bank statement line, or of its first ledger entry if
        it has no line.
        """
        return self.lines[item.lines[0]].day if item.lines else self.entries.day(item.entries[0])


def count_rows(lines: Sequence[StoredLine]) -> int:
    """Count bank statement lines, treating a payment and its fee as one line if they came from the same row of
    a file.
    """
    return len(lines) - sum(is_fee_of(line, previous_line) for previous_line, line in pairwise(lines))


def count_by_state(reconciliation: Reconciliation) -> dict[str, dict[str, int]]:
    """Count the bank statement lines and ledger entries in each match state that occurs.

    A payment and its fee count as one line.
    """
    states = reconciliation.decision.lines
    lines, entries = Counter(states), Counter(reconciliation.decision.entries)
    for index, (previous_line, line) in enumerate(pairwise(reconciliation.lines)):
        if states[index] is states[index + 1] and is_fee_of(line, previous_line):
            lines[states[index]] -= 1
    return {
        state.value: {"lines": lines[state], "entries": entries[state]}
        for state in MatchState
        if state in lines | entries
    }


def compare_balances(reconciliation: Reconciliation) -> dict[str, dict[str, int]]:
    """Return the bank's balance and the ledger's balance for the account, in minor units. Both are given as of the
    start of the first statement and as of now.

    The result is empty without bank statements. A difference between the opening balances does not appear as an
    unmatched item.
    """
    bank_lines = [line for line in reconciliation.lines if is_bank_line(line)]
    states = zip(reconciliation.entries.amounts, reconciliation.decision.entries, strict=True)
    earlier_total = sum(amount for amount, state in states if state is MatchState.EARLIER)
    opening_balances = {
        "bank": sum(line.amount for line in bank_lines if line.kind == LineKind.OPENING),
        "ours": earlier_total,
    }
    now = {"bank": sum(line.amount for line in bank_lines), "ours": sum(reconciliation.entries.amounts)}
    return {"opening": opening_balances, "now": now} if bank_lines else {}


def summarize_payouts(lines: Iterable[StoredLine], batches: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """Return the totals of each payout batch from a payment provider, by kind of line (such as payment, refund or fee),
    in minor units.

    `batches` is `MatchingSession.batches`.
    """
    totals: dict[str, dict[str, int]] = defaultdict(lambda: {kind.name.lower(): 0 for kind in BATCH_LINE_KINDS})
    for line in lines:
        if line.kind in BATCH_LINE_KINDS and line.batch in batches:
            totals[line.batch][LineKind(line.kind).name.lower()] += line.amount
    for batch, totals_by_kind in totals.items():
        totals_by_kind["payment"] -= batches[batch]
        totals_by_kind["other"] += batches[batch]
    return {batch: totals_by_kind | {"rest": sum(totals_by_kind.values())} for batch, totals_by_kind in totals.items()}


BATCH_LINE_KINDS: Final = (LineKind.PAYMENT, LineKind.REFUND, LineKind.FEE, LineKind.OTHER, LineKind.PAYOUT)


def find_skipped_batches(lines: Iterable[StoredLine]) -> dict[range, tuple[date, date]]:
    """Return each range of a payment provider's batch numbers that is missing between imported payouts, with the dates
    of the payouts before and after it.
    """
    payout_days = {line.batch: line.day for line in lines if line.kind == LineKind.PAYOUT}
    days = {
        int(batch): day for batch, day in payout_days.items() if batch.isdecimal() and len(batch) <= BATCH_DIGITS_MAX
    }
    dates_by_range = {
        range(previous_batch + 1, next_batch): (days[previous_batch], days[next_batch])
        for previous_batch, next_batch in pairwise(sorted(days))
    }
    return {
        skipped_range: payout_dates
        for skipped_range, payout_dates in dates_by_range.items()
        if 0 < len(skipped_range) <= SKIPPED_BATCHES_MAX
    }
