"""Groups totals into the lines of a report, for the `totals` command and the console."""

import csv
import io
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Literal, NamedTuple, TypeVar

from apps.common.chart import ChartOfAccounts, SideName, on_side
from apps.common.values import format_amount, format_timestamp, id_text
from apps.statements.spreadsheet import escape_cell
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AccountTotal, Fault, InvalidItem, Total, Totals
from postingengine.totals import TOO_MANY_ACCOUNTS

Key = TypeVar("Key")

LEVEL_SEPARATOR: Final = ":"
"""Separates the levels of an account name, as in Assets:Cash:EUR."""

Grouping = Literal["ledger", "code", "level", "account"]
"""The accounts that share a line: those of a ledger, of a code, of the next level of their names, or none."""

LABEL_COLUMNS: Final[dict[Grouping, tuple[str, ...]]] = {
    "ledger": (),
    "code": ("code", "name"),
    "level": ("name", "account"),
    "account": ("name", "account", "code"),
}
PERIOD_COLUMNS: Final = ("opening", "debits", "credits")
BALANCE_COLUMNS: Final = ("debit balances", "credit balances", "balance")


class LineLabel(NamedTuple):
    """Identifies the accounts of one line. All fields are empty for the total of a ledger."""

    name: str = ""
    """The name of the code or of the account, or the prefix that the names of a branch share."""
    account: bytes = b""
    """The account's id, if the line is for a single account."""
    code: int | None = None


class ReportLine(NamedTuple):
    """The sums over the accounts of one line, and the side on which its balance is shown as positive."""

    label: LineLabel
    total: Total
    side: SideName

    @property
    def opening(self) -> int:
        """The opening balance, positive on the line's side."""
        return on_side(self.total.opening, self.side)

    @property
    def balance(self) -> int:
        """The closing balance, positive on the line's side."""
        return on_side(self.total.balance, self.side)


class LedgerReport(NamedTuple):
    """The lines of one ledger and their total."""

    lines: list[ReportLine]
    summary: ReportLine


def build_reports(totals: Totals, grouping: Grouping, chart: ChartOfAccounts, prefix: str = "") -> list[LedgerReport]:
    """Group the accounts of each ledger into lines. `prefix` is the start that all names share."""
    accounts_by_ledger = _group(totals.accounts, lambda account: account.ledger)
    reports = []
    for total in totals.ledgers.values():
        accounts = accounts_by_ledger[total.ledger.ledger]
        groups = _group(accounts, lambda account: _choose_label(account, grouping, chart, prefix))
        lines = [_build_line(label, Total.add_up(total.ledger, group), group, chart) for label, group in groups.items()]
        lines.sort(key=lambda line: (line.label.code,) if grouping == "code" else _name_order(line.label))
        reports.append(LedgerReport(lines, _build_line(LineLabel(), total, accounts, chart)))
    return reports


def _group(accounts: Iterable[AccountTotal], key: Callable[[AccountTotal], Key]) -> dict[Key, list[AccountTotal]]:
    groups = defaultdict[Key, list[AccountTotal]](list)
    for account in accounts:
        groups[key(account)].append(account)
    return groups


def _choose_label(account: AccountTotal, grouping: Grouping, chart: ChartOfAccounts, prefix: str) -> LineLabel:
    if grouping == "ledger":
        return LineLabel()
    if grouping == "code":
        return LineLabel(chart.look_up(account.code).name, code=account.code)
    if grouping == "level" and (end := account.name.find(LEVEL_SEPARATOR, len(prefix))) >= 0:
        return LineLabel(account.name[: end + 1])
    return LineLabel(account.name, account.id, account.code)


def _name_order(label: LineLabel) -> tuple[bool, str, LineLabel]:
    """Return a sort key that orders names alphabetically, and puts accounts without a name last."""
    return not label.name, label.name.casefold(), label


def _build_line(label: LineLabel, total: Total, accounts: Sequence[AccountTotal], chart: ChartOfAccounts) -> ReportLine:
    return ReportLine(label, total, chart.choose_side((account.code for account in accounts), total.balance))


def format_cells(line: ReportLine) -> dict[str, str]:
    """Return the text of a line by column name, with amounts in major units."""
    total, label = line.total, line.label
    amounts = (line.opening, total.debits, total.credits, total.debit_balance, total.credit_balance, line.balance)
    return {
        "ledger": total.ledger.code,
        "code": "" if label.code is None else str(label.code),
        "name": label.name,
        "account": id_text(label.account) if label.account else "",
        "accounts": str(total.accounts),
        "side": line.side,
    } | {
        column: format_amount(amount, total.ledger.scale)
        for column, amount in zip((*PERIOD_COLUMNS, *BALANCE_COLUMNS), amounts, strict=True)
    }


def render_totals_csv(reports: Iterable[LedgerReport], grouping: Grouping, from_ns: int, at_ns: int, basis: str) -> str:
    """Render the lines as CSV. There are no rows for totals, so that the sum of a column is correct."""
    columns = ("ledger", *LABEL_COLUMNS[grouping], "accounts", *PERIOD_COLUMNS, *BALANCE_COLUMNS, "side")
    period = (format_timestamp(from_ns) if from_ns else "", format_timestamp(at_ns), basis)
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)
    writer.writerow((*columns, "from", "at", "basis"))
    for line in (line for report in reports for line in report.lines):
        cells = format_cells(line)
        cells |= {column: escape_cell(cells[column]) for column in ("ledger", "name")}
        writer.writerow((*(cells[column] for column in columns), *period))
    return buffer.getvalue()


@contextmanager
def reporting_faults(limit_advice: str) -> Iterator[None]:
    """Convert the faults of `totals` to `EngineStopped`. `limit_advice` is added if too many accounts match."""
    try:
        yield
    except Fault as fault:
        message = fault.told.message or fault.code.name
        if fault.retryable:
            raise EngineStopped(ExitCode.UNREACHABLE, f"no total was computed: {message}") from fault
        if fault.reason == TOO_MANY_ACCOUNTS:
            message = f"{message}, {limit_advice}"
        raise EngineStopped(ExitCode.USAGE if isinstance(fault, InvalidItem) else ExitCode.REFUSED, message) from fault
