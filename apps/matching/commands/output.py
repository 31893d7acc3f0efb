"""Formats the results of `posting-engine match` as tables, lines and JSON."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import click

from apps.matching.balances import BalanceGap
from apps.matching.entries import EntryTable
from apps.matching.lines import (
    StoredLine,
)
from apps.matching.matcher import OpenItem
from apps.matching.ordering import (
    StatementGap,
)
from apps.matching.session.reconciliation import (
    SKIPPED_BATCHES_MAX,
    Reconciliation,
    compare_balances,
    count_by_state,
    find_skipped_batches,
    summarize_payouts,
)
from operations.common.output import print_line, print_table
from operations.common.values import id_text

COLUMNS: Final = ("state", "date", "amount", "difference", "item", "reference", "text", "perhaps")
NUMERIC_COLUMNS: Final = ("amount", "difference")


def describe_opening_difference(reconciliation: Reconciliation) -> str:
    """Return a warning if the first bank statement's opening balance differs from the total of the ledger entries
    before it.

    Otherwise return an empty string.
    """
    opening_balances = compare_balances(reconciliation).get("opening")
    if opening_balances is None or opening_balances["bank"] == opening_balances["ours"]:
        return ""
    bank, our_balance = map(reconciliation.format_amount, opening_balances.values())
    message = f"the first statement opens with {bank}, and our `earlier` entries add up to {our_balance}"
    return f"{message}: payments that were in transit then, or earlier statements, may explain the difference"


def print_reconciliation(reconciliation: Reconciliation, batches: Mapping[str, int], items: Sequence[OpenItem]) -> None:
    """Print a bank reconciliation: the counts by match state, the payout summaries, the unmatched items and any
    warnings.
    """
    rows = [
        (state, str(count["lines"]), str(count["entries"])) for state, count in count_by_state(reconciliation).items()
    ]
    print_table(["state", "lines", "entries"], rows, numbers=["lines", "entries"])
    for batch, totals in summarize_payouts(reconciliation.lines, batches).items():
        amounts = {kind: reconciliation.format_amount(total) for kind, total in totals.items()}
        other_text = f", {amounts['other']} other" if totals["other"] else ""
        sums = f"{amounts['payment']} paid, {amounts['refund']} refunded, {amounts['fee']} fees{other_text}"
        payout = reconciliation.format_amount(-totals["payout"])
        print_line(f"batch {batch}: {sums}: {payout} paid out, rest {amounts['rest']}")
    if items:
        print_table(COLUMNS, [_build_item_row(reconciliation, item) for item in items], numbers=NUMERIC_COLUMNS)
    for warning in filter(
        None, (describe_opening_difference(reconciliation), describe_skipped_batches(reconciliation.lines))
    ):
        click.echo(warning, err=True)


def describe_skipped_batches(lines: Iterable[StoredLine]) -> str:
    """Return a warning about a payment provider's batch numbers that are missing between the imported batches, or an
    empty string.
    """
    batches = [str(number) for skipped_range in find_skipped_batches(lines) for number in skipped_range]
    listed = ", ".join(batches[-SKIPPED_BATCHES_MAX:])
    return listed and f"no imported file contains the batch {listed}: import its report"


def item_to_json(reconciliation: Reconciliation, item: OpenItem) -> dict[str, object]:
    """Convert an unmatched reconciliation item (statement lines, ledger entries or both) to its JSON form, with amounts
    in minor units.
    """
    return {
        "state": item.state.value,
        "difference": item.difference,
        "lines": [_line_to_json(reconciliation.lines[index]) for index in item.lines],
        "entries": [_entry_to_json(reconciliation.entries, index) for index in item.entries],
        "perhaps": list_suggested_ids(reconciliation, item),
        "together": list_combination_ids(reconciliation, item),
        "among": item.candidate_count,
    }


def statement_gap_to_json(gap: StatementGap) -> dict[str, object]:
    """Convert a gap in the bank's statement numbers to its JSON form."""
    numbers = {"first": gap.before.number + 1, "last": gap.after.number - 1}
    return numbers | {"after": str(gap.before.day), "before": str(gap.after.day)}


def balance_gap_to_json(hole: BalanceGap) -> dict[str, object]:
    """Convert a period in which the bank's stated balances show missing statement lines to its JSON form, with the
    amount in minor units.
    """
    return {"from": str(hole.first), "to": str(hole.last), "amount": hole.amount}


def describe_balance_gap(reconciliation: Reconciliation, hole: BalanceGap) -> str:
    """Describe for the user a period in which the bank's stated balances show that statement lines are missing."""
    days = f"of {hole.first}" if hole.first == hole.last else f"from {hole.first} to {hole.last}"
    message = f"lines {days} that add up to {reconciliation.format_amount(hole.amount)}, as the files' balances say"
    return f"{message}: import a file that covers that whole period"


def format_item(reconciliation: Reconciliation, item: OpenItem) -> str:
    """Format an unmatched reconciliation item as one line of text."""
    return "  ".join(filter(None, _build_item_row(reconciliation, item)))


def list_suggested_ids(reconciliation: Reconciliation, item: OpenItem) -> list[str]:
    """Return the ids of the ledger entries that could each, alone, match an unmatched bank statement line.

    If the unmatched item has only ledger entries, return the ids of such statement lines instead.
    """
    return _format_counterpart_ids(reconciliation, item, item.suggested)


def list_combination_ids(reconciliation: Reconciliation, item: OpenItem) -> list[str]:
    """Return the ids of the ledger entries that could together match an unmatched bank statement line.

    If the unmatched item has only ledger entries, return the ids of such statement lines instead.
    """
    return _format_counterpart_ids(reconciliation, item, item.combination)


def _format_counterpart_ids(reconciliation: Reconciliation, item: OpenItem, indexes: Iterable[int]) -> list[str]:
    return [
        id_text(reconciliation.entries.id(index) if item.lines else reconciliation.lines[index].id) for index in indexes
    ]


def _line_to_json(line: StoredLine) -> dict[str, object]:
    return {
        "id": id_text(line.id),
        "date": str(line.day),
        "amount": line.amount,
        "reference": line.reference,
        "text": line.text,
        "batch": line.batch,
    }


def _entry_to_json(entries: EntryTable, index: int) -> dict[str, object]:
    return {
        "transfer": id_text(entries.id(index)),
        "date": str(entries.day(index)),
        "amount": entries.amounts[index],
        "reference": _format_reference(entries, index),
    }


def _format_reference(entries: EntryTable, index: int) -> str:
    key = entries.keys[index]
    return key if isinstance(key, str) else id_text(key) if key else ""


def _build_item_row(reconciliation: Reconciliation, item: OpenItem) -> list[str]:
    """Return the table row for an unmatched item, showing its first bank statement line, or its first ledger entry if
    it has no line.
    """
    if item.lines:
        line = reconciliation.lines[item.lines[0]]
        amount, cells = line.amount, [id_text(line.id), line.reference, line.text]
    else:
        index = item.entries[0]
        entries = reconciliation.entries
        amount, cells = entries.amounts[index], [id_text(entries.id(index)), _format_reference(entries, index), "ours"]
    suggestion = " ".join(list_suggested_ids(reconciliation, item)[:1] or list_combination_ids(reconciliation, item))
    if item.candidate_count and item.lines:
        suggestion = f"not ruled out: {item.candidate_count} open"
    amounts = map(reconciliation.format_amount, (amount, item.difference))
    return [item.state.value, str(reconciliation.get_item_day(item)), *amounts, *cells, suggestion]
