"""Prints the changes to the unmatched items for `match --follow`."""

import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

import click

from apps.matching.balances import BalanceGap
from apps.matching.commands.output import (
    balance_gap_to_json,
    describe_balance_gap,
    format_item,
    item_to_json,
    list_combination_ids,
    list_suggested_ids,
    statement_gap_to_json,
)
from apps.matching.matcher import OpenItem
from apps.matching.ordering import StatementGap
from apps.matching.session.reconciliation import Reconciliation
from engine.formatting import escape_json_for_terminal
from operations.common.output import format_count, print_line
from operations.common.values import id_text


class _ReportedItem(NamedTuple):
    """The match state and the suggested match that were last reported for an unmatched bank statement line or ledger
    entry.
    """

    state: str
    suggestion: str
    """The ids of the suggested match, or empty if there was no suggestion."""


_NOT_REPORTED: Final = _ReportedItem("", "")


class ChangeReporter:
    """Reports each unmatched bank statement line or ledger entry when it appears, when its state or suggested match
    changes, and when it is settled.

    Also raises an alarm for items that stay unmatched for too long.
    """

    def __init__(
        self, alarm_days: int, *, as_json: bool, on_result: Callable[[Reconciliation], None] = lambda _: None
    ) -> None:
        """Create a reporter. `on_result` is called with every reconciliation that is reported."""
        self._alarm_days, self._as_json, self._on_result = alarm_days, as_json, on_result
        self._open: dict[str, _ReportedItem] = {}
        self._old: set[str] = set()
        self._missing: set[StatementGap] = set()
        self._balance_gaps: set[BalanceGap] = set()

    def report_items(self, reconciliation: Reconciliation) -> None:
        """Report how the unmatched statement lines and ledger entries have changed since the previous
        reconciliation.
        """
        self._on_result(reconciliation)
        items_by_id = {_format_item_id(reconciliation, item): item for item in reconciliation.decision.items()}
        reported_items = dict[str, _ReportedItem]()
        for item_id, item in items_by_id.items():
            suggestions = list_suggested_ids(reconciliation, item) or [
                " ".join(list_combination_ids(reconciliation, item))
            ]
            reported_items[item_id] = self._open.get(item_id, _NOT_REPORTED)
            if (
                reported_items[item_id].state != item.state.value
                or reported_items[item_id].suggestion not in suggestions
            ):
                reported_items[item_id] = _ReportedItem(item.state.value, suggestions[0])
                self._print({"open": item_to_json(reconciliation, item)}, f"open: {format_item(reconciliation, item)}")
        for item_id in self._open.keys() - items_by_id.keys():
            self._print({"settled": item_id}, f"settled: {item_id}")
        self._open = reported_items
        alarm_cutoff = datetime.now(UTC).date() - timedelta(days=self._alarm_days)
        old_ids = {item_id for item_id, item in items_by_id.items() if reconciliation.get_item_day(item) < alarm_cutoff}
        if old_ids - self._old:
            message = f"{format_count(len(old_ids), 'item')} open for more than {self._alarm_days} days"
            self._print({"alarm": message, "items": sorted(old_ids)}, f"ALARM: {message}")
        self._old = old_ids

    def report_missing_statements(self, missing: Sequence[StatementGap]) -> None:
        """Report each gap in the bank's statement numbers once."""
        for gap in missing:
            if gap not in self._missing:
                self._print({"missing_statements": statement_gap_to_json(gap)}, f"missing: {gap}")
        self._missing = set(missing)

    def report_balance_gaps(self, reconciliation: Reconciliation, gaps: Sequence[BalanceGap]) -> None:
        """Report, once each, the periods in which the bank's stated balances show that statement lines are missing."""
        for gap in gaps:
            if gap not in self._balance_gaps:
                self._print(
                    {"missing_lines": balance_gap_to_json(gap)}, f"missing: {describe_balance_gap(reconciliation, gap)}"
                )
        self._balance_gaps = set(gaps)

    def _print(self, document: dict[str, object], line: str) -> None:
        if self._as_json:
            click.echo(escape_json_for_terminal(json.dumps(document, ensure_ascii=False)))
        else:
            print_line(line)


def _format_item_id(reconciliation: Reconciliation, item: OpenItem) -> str:
    return id_text(reconciliation.lines[item.lines[0]].id if item.lines else reconciliation.entries.id(item.entries[0]))
