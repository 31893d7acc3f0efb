"""Groups totals into the lines of a report, for the `totals` command and the console."""

import csv
import io
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Literal, NamedTuple, TypeAlias

import grpc

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.chart import ChartOfAccounts, SideName, on_side
from operations.common.report_calendar import format_instant
from operations.common.values import format_amount, format_timestamp, id_text
from operations.files.spreadsheet import escape_cell
from postingengine import Fault, IdBytes, Total, TotalLine, Totals
from postingengine.common.totals import TOO_MANY_ACCOUNTS
from postingengine.total_lines import Grouping, find_level

ReportGrouping: TypeAlias = Grouping | Literal["metadata"]
"""The accounts that share a line. "metadata" stands for those with the same value of a metadata key."""

LABEL_COLUMNS: Final[dict[ReportGrouping, tuple[str, ...]]] = {
    "ledger": (),
    "code": ("code", "name"),
    "level": ("name", "account"),
    "account": ("name", "account", "code"),
    "metadata": ("value",),
}
SUM_FIELDS: Final = ("accounts", "opening", "debits", "credits", "debit_balance", "credit_balance")
PERIOD_COLUMNS: Final = ("opening", "debits", "credits")
BALANCE_COLUMNS: Final = ("debit balances", "credit balances", "balance")


class LineLabel(NamedTuple):
    """Identifies the accounts of one line. All fields are empty for a ledger's total, and for all unnamed accounts."""

    name: str = ""
    """The name of the code or of the account, the prefix that the names of a branch share, or a metadata value."""
    account: bytes = b""
    """The account's id, if the line is for a single account."""
    code: int | None = None
    number: str = ""
    """The code's account number."""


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


async def read_totals(
    read: Callable[..., Awaitable[Totals]], grouping: ReportGrouping, single_accounts_max: int
) -> Totals:
    """Read the totals from which `build_reports` can build a report. `read` is the client's `totals` without `by`.

    The engine's levels are cut off at a limit, and combine the accounts without a name. In both cases, the accounts are
    read singly if there are at most `single_accounts_max`.
    """
    # The codes determine the side on which a ledger's total is shown.
    totals = await read(by="code" if grouping in ("ledger", "metadata") else grouping)
    is_abridged = totals.has_more_levels or any(not line.name for line in totals.levels)
    if is_abridged and count_accounts(totals) <= single_accounts_max:
        return await read(by="account")
    return totals


def count_accounts(totals: Totals) -> int:
    """Return the number of accounts in all ledgers."""
    return sum(total.accounts for total in totals.ledgers.values())


def build_reports(
    totals: Totals, grouping: ReportGrouping, chart: ChartOfAccounts, prefix: str = ""
) -> list[LedgerReport]:
    """Group the accounts of each ledger into lines. `prefix` is the start that all names share."""
    parts_by_ledger = _group(_list_parts(totals, grouping, prefix), lambda part: part.total.ledger.ledger)
    codes_by_ledger = _group(totals.codes, lambda part: part.total.ledger.ledger)
    codes = chart.sort_codes({part.code for part in totals.codes} | {account.code for account in totals.accounts})
    reports, ranks = [], dict[int | None, int](zip(codes, range(len(codes)), strict=True))
    for total in totals.ledgers.values():
        parts = parts_by_ledger[total.ledger.ledger]
        groups = _group(parts, lambda part: _choose_label(part, grouping, chart))
        lines = [_build_line(label, _add_up(group), group, chart) for label, group in groups.items()]
        lines.sort(key=lambda line: (ranks[line.label.code],) if grouping == "code" else _name_order(line.label))
        summary = _build_line(LineLabel(), total, codes_by_ledger[total.ledger.ledger] or parts, chart)
        reports.append(LedgerReport(lines, summary))
    return reports


def _list_parts(totals: Totals, grouping: ReportGrouping, prefix: str) -> Iterator[TotalLine]:
    """Yield the finest sums that the totals have: single accounts, or the lines that the engine has added up."""
    yield from {"level": totals.levels, "metadata": totals.metadata_values}.get(grouping, totals.codes)
    ledgers = {total.ledger.ledger: total.ledger for total in totals.ledgers.values()}
    for account in totals.accounts:
        name, id = find_level(account, prefix) if grouping == "level" and account.name else (account.name, account.id)
        yield TotalLine(Total.add_up(ledgers[account.ledger], [account]), account.code, name, IdBytes(id) or None)


def _group[Key](parts: Iterable[TotalLine], key: Callable[[TotalLine], Key]) -> dict[Key, list[TotalLine]]:
    groups = defaultdict[Key, list[TotalLine]](list)
    for part in parts:
        groups[key(part)].append(part)
    return groups


def _choose_label(part: TotalLine, grouping: ReportGrouping, chart: ChartOfAccounts) -> LineLabel:
    if grouping == "ledger":
        return LineLabel()
    if grouping == "code":
        return LineLabel(chart.look_up(part.code).name, code=part.code, number=chart.format_code(part.code))
    if part.account is None:
        return LineLabel(part.name)
    return LineLabel(part.name, part.account, part.code, chart.format_code(part.code))


def _add_up(parts: Sequence[TotalLine]) -> Total:
    if len(parts) == 1:
        return parts[0].total
    return Total(parts[0].total.ledger, *(sum(getattr(part.total, name) for part in parts) for name in SUM_FIELDS))


def _name_order(label: LineLabel) -> tuple[bool, str, LineLabel]:
    """Return a sort key that orders names alphabetically, and puts accounts without a name last."""
    return not label.name, label.name.casefold(), label


def _build_line(label: LineLabel, total: Total, parts: Sequence[TotalLine], chart: ChartOfAccounts) -> ReportLine:
    return ReportLine(label, total, chart.choose_side((part.code for part in parts), total.balance))


def format_cells(line: ReportLine) -> dict[str, str]:
    """Return the text of a line by column name, with amounts in major units."""
    total, label = line.total, line.label
    amounts = (line.opening, total.debits, total.credits, total.debit_balance, total.credit_balance, line.balance)
    return {
        "ledger": total.ledger.code,
        "code": label.number,
        "name": label.name,
        "value": label.name,
        "account": id_text(label.account) if label.account else "",
        "accounts": str(total.accounts),
        "side": line.side,
    } | {
        column: format_amount(amount, total.ledger.scale)
        for column, amount in zip((*PERIOD_COLUMNS, *BALANCE_COLUMNS), amounts, strict=True)
    }


def render_totals_csv(
    reports: Iterable[LedgerReport],
    grouping: ReportGrouping,
    from_ns: int,
    at_ns: int,
    basis: str,
    calendar: str | None = None,
) -> str:
    """Render the lines as CSV. There are no rows for totals, so that the sum of a column is correct.

    The column `at` has the last time that is included. A last column names the calendar only if the user chose one,
    because older programs expect the other columns.
    """
    columns = ("ledger", *LABEL_COLUMNS[grouping], "accounts", *PERIOD_COLUMNS, *BALANCE_COLUMNS, "side")
    period = {"from": format_timestamp(from_ns), "at": format_instant(at_ns), "basis": basis}
    period |= {"calendar": calendar} if calendar else {}
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)
    writer.writerow((*columns, *period))
    for line in (line for report in reports for line in report.lines):
        cells = format_cells(line)
        cells |= {column: escape_cell(cells[column]) for column in ("ledger", "name", "value")}
        writer.writerow((*(cells[column] for column in columns), *period.values()))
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
        is_usage_error = fault.code is grpc.StatusCode.INVALID_ARGUMENT and fault.reason != TOO_MANY_ACCOUNTS
        raise EngineStopped(ExitCode.USAGE if is_usage_error else ExitCode.REFUSED, message) from fault
