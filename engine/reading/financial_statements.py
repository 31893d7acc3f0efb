"""Arranges a trial balance into a balance sheet and an income statement, by the chart of accounts.

The balance sheet shows the closing balances of the income and expense accounts as two results: before the period, and
in the period. It therefore covers every account, and balances without a closing entry.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final

from engine.core.books import DEBIT_TYPES, Chart, ChartCode
from postingengine.days import STATEMENT_LEDGER_SUFFIX
from postingengine.v1.chart_pb2 import FinancialLine, FinancialStatements
from postingengine.v1.totals_pb2 import TotalLine

UNCLASSIFIED: Final = "unclassified"
BALANCE_TYPES: Final = ("asset", "liability", "equity", UNCLASSIFIED)
RESULT_TYPES: Final = ("income", "expense")


def build_statements(
    trial_balance: Iterable[TotalLine], chart: Chart, pause: Callable[[], None] = lambda: None
) -> Iterator[FinancialStatements]:
    """Yield each ledger's statements. `trial_balance` is ordered by ledger, and `pause` is called per line."""
    entries = {entry.code: entry for entry in chart.codes}
    for ledger, lines in groupby(trial_balance, lambda line: line.total.ledger):
        if ledger.code.endswith(STATEMENT_LEDGER_SUFFIX):
            continue
        amounts, earlier_result = defaultdict[str, dict[int, int]](dict), 0
        for line in lines:
            section = entries.setdefault(line.code, ChartCode(line.code)).type or UNCLASSIFIED
            opening = int(line.total.opening) if section in RESULT_TYPES else 0
            earlier_result += opening
            amounts[section][line.code] = (int(line.total.balance) - opening) * (-1 if section in DEBIT_TYPES else 1)
            pause()
        totals = {section: sum(amounts[section].values()) for section in (*BALANCE_TYPES, *RESULT_TYPES)}
        yield FinancialStatements(
            ledger=ledger,
            balance_sheet=_list_lines(BALANCE_TYPES, amounts, entries, pause),
            income_statement=_list_lines(RESULT_TYPES, amounts, entries, pause),
            assets=str(totals["asset"]),
            liabilities=str(totals["liability"]),
            equity=str(totals["equity"]),
            unclassified=str(totals[UNCLASSIFIED]),
            earlier_result=str(earlier_result),
            income=str(totals["income"]),
            expenses=str(totals["expense"]),
            result=str(totals["income"] - totals["expense"]),
        )


def _list_lines(
    sections: Sequence[str],
    amounts: Mapping[str, Mapping[int, int]],
    entries: Mapping[int, ChartCode],
    pause: Callable[[], None],
) -> Iterator[FinancialLine]:
    """Yield a line for each code that has an amount and for its ancestors, with each code after its parent."""
    for section in sections:
        subtotals = Counter[tuple[int, ...]]()
        for code, amount in amounts[section].items():
            path: tuple[int, ...] = (code,)
            while (parent := entries[path[0]].parent) is not None:
                path = (parent, *path)
            for depth in range(len(path) if amount else 0):
                subtotals[path[: depth + 1]] += amount
            pause()
        for path, subtotal in sorted(subtotals.items()):
            entry = entries[path[-1]]
            yield FinancialLine(
                type=section,
                code=entry.code,
                name=entry.name,
                depth=len(path) - 1,
                amount=str(amounts[section].get(entry.code, 0)),
                subtotal=str(subtotal),
            )
            pause()
