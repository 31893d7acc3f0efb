"""Arranges a trial balance into a balance sheet and an income statement, by the chart of accounts.

The balance sheet shows the closing balances of the income and expense accounts as two results: before the period, and
in the period. It therefore covers every account, and balances without a closing entry.

One customer's overdraft is not set off against another customer's deposit. The accounts of a liability that have a
debit balance are therefore listed as assets, and the accounts of an asset that have a credit balance as liabilities.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final

from engine.core.books import DEBIT_TYPES, RESULT_TYPES, Chart, ChartCode
from engine.reading.closing_entries import ClosingEntries
from postingengine.common.totals import STATEMENT_LEDGER_SUFFIX
from postingengine.v1.chart_pb2 import FinancialLine, FinancialStatements
from postingengine.v1.totals_pb2 import TotalLine

UNCLASSIFIED: Final = "unclassified"
BALANCE_TYPES: Final = ("asset", "liability", "equity", UNCLASSIFIED)
_GROSS_CODES: Final = (("asset", "debit"), ("liability", "credit"))
"""The types and normal sides of the codes whose accounts are listed by the side of their balance.

A contra code, such as an allowance for losses, has the other normal side, and stays in its own section.
"""


def build_statements(
    trial_balance: Iterable[TotalLine], chart: Chart, closings: Mapping[int, ClosingEntries], pause: Callable[[], None]
) -> Iterator[FinancialStatements]:
    """Yield each ledger's statements. `trial_balance` is ordered by ledger, and `pause` is called per line.

    `closings` has the closing entries by ledger number.
    """
    entries = {entry.code: entry for entry in chart.codes}
    numbers = {details.code: details.number for details in chart.details or () if details.number}
    for ledger, lines in groupby(trial_balance, lambda line: line.total.ledger):
        if ledger.code.endswith(STATEMENT_LEDGER_SUFFIX):
            continue
        amounts, earlier_result = defaultdict[str, dict[int, int]](dict), 0
        unclassified_codes = set[int]()
        closing = closings.get(ledger.ledger, ClosingEntries())
        for line in lines:
            entry = entries.setdefault(line.code, ChartCode(line.code))
            section = entry.type or UNCLASSIFIED
            if section == UNCLASSIFIED and int(line.total.debit_balance):
                unclassified_codes.add(line.code)
            if (section, entry.normal) in _GROSS_CODES:
                amounts["asset"][line.code] = int(line.total.debit_balance)
                amounts["liability"][line.code] = int(line.total.credit_balance)
            else:
                opening = int(line.total.opening) if section in RESULT_TYPES else 0
                earlier_result += opening
                amount = int(line.total.balance) - opening + closing.corrections[line.code]
                amounts[section][line.code] = -amount if section in DEBIT_TYPES else amount
            pause()
        totals = {section: sum(amounts[section].values()) for section in (*BALANCE_TYPES, *RESULT_TYPES)}
        yield FinancialStatements(
            ledger=ledger,
            balance_sheet=_list_lines(BALANCE_TYPES, amounts, entries, numbers, pause, unclassified_codes),
            income_statement=_list_lines(RESULT_TYPES, amounts, entries, numbers, pause),
            assets=str(totals["asset"]),
            liabilities=str(totals["liability"]),
            equity=str(totals["equity"]),
            unclassified=str(totals[UNCLASSIFIED]),
            earlier_result=str(earlier_result),
            income=str(totals["income"]),
            expenses=str(totals["expense"]),
            result=str(totals["income"] - totals["expense"]),
            suspected_closing_numbers=[numbers.get(code, str(code)) for code in closing.suspected_codes],
        )


def _list_lines(
    sections: Sequence[str],
    amounts: Mapping[str, Mapping[int, int]],
    entries: Mapping[int, ChartCode],
    numbers: Mapping[int, str],
    pause: Callable[[], None],
    kept_codes: Container[int] = (),
) -> Iterator[FinancialLine]:
    """Yield a line for each code that has an amount and for its ancestors, with each code after its parent.

    `kept_codes` get a line even if their accounts add up to zero, because they would otherwise vanish without a type.
    Account numbers are ordered as text, because their first digits name their class.
    """

    def order(path: tuple[int, ...]) -> list[tuple[str, int]]:
        return [(numbers.get(code, str(code)) if numbers else "", code) for code in path]

    for section in sections:
        subtotals = Counter[tuple[int, ...]]()
        for code, amount in amounts[section].items():
            path: tuple[int, ...] = (code,)
            while (parent := entries[path[0]].parent) is not None:
                path = (parent, *path)
            for depth in range(len(path) if amount or code in kept_codes else 0):
                subtotals[path[: depth + 1]] += amount
            pause()
        for path in sorted(subtotals, key=order):
            entry = entries[path[-1]]
            yield FinancialLine(
                type=section,
                code=entry.code,
                name=entry.name,
                depth=len(path) - 1,
                amount=str(amounts[section].get(entry.code, 0)),
                subtotal=str(subtotals[path]),
                number=numbers.get(entry.code, str(entry.code)),
            )
            pause()
