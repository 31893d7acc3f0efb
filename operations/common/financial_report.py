"""Lays out balance sheets and income statements as rows, for the `report` command and the console."""

import csv
import io
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from operations.common.report_calendar import format_instant
from operations.common.totals_report import LedgerReport, format_cells
from operations.common.values import format_amount, format_timestamp
from operations.files.spreadsheet import escape_cell
from postingengine import FinancialLine, FinancialStatements, Total

TRIAL_BALANCE: Final = "trial-balance"
BALANCE_SHEET: Final = "balance-sheet"
INCOME_STATEMENT: Final = "income-statement"
REPORT_NAMES: Final = (TRIAL_BALANCE, BALANCE_SHEET, INCOME_STATEMENT)
CSV_COLUMNS: Final = ("report", "ledger", "type", "code", "name", "opening", "debits", "credits", "amount", "side")
UNCLASSIFIED_ADVICE: Final = (
    "some account codes have no type, so they are missing from the assets, liabilities and results: give them a type "
    "in chart.toml, and run `posting-engine chart set`"
)


class StatementRow(NamedTuple):
    """One row of a balance sheet or income statement, in minor units."""

    name: str
    subtotal: int
    """The amount that is shown, which includes the rows at a greater depth below this row."""
    type: str = ""
    """The section of the row. It is empty for a row that only adds up other rows."""
    amount: int = 0
    """The amount without the rows below this row."""
    code: int | None = None
    depth: int = 0
    number: str = ""
    """The code's account number."""
    is_detail: bool = False
    """Whether the row only shows a part of the `amount` of the code above it."""


def list_rows(
    statements: FinancialStatements, report: str, trial_balances: Iterable[LedgerReport] = ()
) -> list[StatementRow]:
    """Return the rows of `BALANCE_SHEET` or `INCOME_STATEMENT`, with the total after each section.

    With `trial_balances` per code, an unclassified code shows its debit and credit balances, which may add up to zero.
    """
    if report == INCOME_STATEMENT:
        return [
            *_list_section(statements.income_statement, "income"),
            StatementRow("Total income", statements.income),
            *_list_section(statements.income_statement, "expense"),
            StatementRow("Total expenses", statements.expenses),
            StatementRow("Result of the period", statements.result),
        ]
    lines, earlier, result = statements.balance_sheet, statements.earlier_result, statements.result
    totals = {
        line.label.code: line.total
        for trial_balance in trial_balances
        for line in trial_balance.lines
        if line.total.ledger.ledger == statements.ledger.ledger
    }
    equity, unclassified = statements.equity + earlier + result, list(_list_section(lines, "unclassified", totals))
    return [
        *_list_section(lines, "asset"),
        StatementRow("Total assets", statements.assets),
        *_list_section(lines, "liability"),
        StatementRow("Total liabilities", statements.liabilities),
        *_list_section(lines, "equity"),
        StatementRow("Result of earlier periods", earlier, "equity", earlier),
        StatementRow("Result of the period", result, "equity", result),
        StatementRow("Total equity", equity),
        *unclassified,
        *[StatementRow("Total unclassified", statements.unclassified)] * bool(unclassified),
        StatementRow(
            "Total liabilities, equity and unclassified" if unclassified else "Total liabilities and equity",
            statements.liabilities + equity + statements.unclassified,
        ),
    ]


def _list_section(
    lines: Iterable[FinancialLine], section: str, totals: Mapping[int | None, Total] | None = None
) -> Iterator[StatementRow]:
    for line, next_line in pairwise([*(line for line in lines if line.type == section), None]):
        if line is None:
            continue
        yield StatementRow(line.name, line.subtotal, line.type, line.amount, line.code, line.depth, line.number)
        details, total = dict[str, int](), totals.get(line.code) if totals else None
        if total and total.debit_balance and total.credit_balance:
            details["Accounts with a credit balance"] = total.credit_balance
            details["Accounts with a debit balance"] = -total.debit_balance
        elif line.amount and next_line and next_line.depth > line.depth:
            details["Directly on this code"] = line.amount
        for name, amount in details.items():
            yield StatementRow(name, amount, section, depth=line.depth + 1, is_detail=True)


def list_chart_problems(all_statements: Sequence[FinancialStatements]) -> list[str]:
    """Return a sentence without a period for each reason why the chart makes the statements incomplete or wrong."""
    lines = (line for statements in all_statements for line in statements.balance_sheet)
    problems = [UNCLASSIFIED_ADVICE] if any(line.type == "unclassified" for line in lines) else []
    if numbers := sorted({number for statements in all_statements for number in statements.suspected_closing_numbers}):
        problems.append(
            f"the income statement counts transfers with the equity code {', '.join(numbers)}, which look like closing "
            "entries: add `closing = true` to that code in chart.toml to leave them out, or `closing = false` if they "
            "are income or expenses, and run `posting-engine chart set`"
        )
    return problems


def render_financial_csv(
    names: Collection[str],
    trial_balances: Iterable[LedgerReport],
    all_statements: Sequence[FinancialStatements],
    from_ns: int,
    last_ns: int,
    basis: str,
) -> str:
    """Render the named reports as one CSV file. `amount` is positive on the row's `side`.

    There are no rows for totals, and a parent's row omits its children, so that the sum of a column is correct.
    """
    period = {"from": format_timestamp(from_ns), "through": format_instant(last_ns), "basis": basis}
    rows = list[dict[str, str]]()
    for report in trial_balances if TRIAL_BALANCE in names else ():
        rows += [
            cells | {"report": TRIAL_BALANCE, "amount": cells["balance"]} for cells in map(format_cells, report.lines)
        ]
    for name in (name for name in (BALANCE_SHEET, INCOME_STATEMENT) if name in names):
        rows += [
            {
                "report": name,
                "ledger": statements.ledger.code,
                "type": row.type,
                "code": row.number,
                "name": row.name,
                "amount": format_amount(row.amount, statements.ledger.scale),
                "side": "debit" if row.type in ("asset", "expense") else "credit",
            }
            for statements in all_statements
            for row in list_rows(statements, name)
            if row.type and not row.is_detail
        ]
    buffer = io.StringIO(newline="")
    writer = csv.DictWriter(buffer, (*CSV_COLUMNS, *period), extrasaction="ignore")
    writer.writeheader()
    writer.writerows(row | period | {column: escape_cell(row[column]) for column in ("ledger", "name")} for row in rows)
    return buffer.getvalue()
