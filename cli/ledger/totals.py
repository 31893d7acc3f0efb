"""The `totals` command, which adds up the balances of many accounts at one point in time."""

import asyncio
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import get_args
from unicodedata import normalize

import click

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.chart import choose_chart, load_chart
from operations.common.connection import UNORDERED_WARNING
from operations.common.incomplete_results import note_incomplete
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.report_calendar import CalendarName, describe_coverage, format_instant
from operations.common.target import ClusterTarget
from operations.common.totals_report import (
    BALANCE_COLUMNS,
    LABEL_COLUMNS,
    PERIOD_COLUMNS,
    SUM_FIELDS,
    LedgerReport,
    ReportGrouping,
    ReportLine,
    build_reports,
    count_accounts,
    format_cells,
    read_totals,
    render_totals_csv,
    reporting_faults,
)
from operations.common.values import format_timestamp, id_text
from operations.options.codes import code_option, parse_codes
from operations.options.common import basis_option, chart_option, server_options
from operations.options.dates import DateOptions, PeriodBounds, calendar_option, period_options
from operations.options.owners import owners_option
from postingengine import AsyncClient, Basis, Totals
from postingengine.common.totals import LEVELS_MAX, WILDCARD
from postingengine.total_lines import Grouping
from postingengine.totals import ACCOUNTS_MAX


@click.command()
@click.option("--name", default="", help="Only accounts with exactly this name, or this prefix if it ends in *.")
@code_option("Only this account code", multiple=True)
@click.option("--ledger", help="Only this ledger, by code or number.")
@owners_option
@period_options
@calendar_option
@basis_option
@click.option(
    "--by",
    "grouping",
    type=click.Choice(get_args(Grouping)),
    default="ledger",
    show_default=True,
    help="Show one line per ledger, account code, next level of the names, or account.",
)
@click.option(
    "--by-metadata",
    "metadata_key",
    metavar="KEY",
    help="Show one line per current value of this key in the accounts' metadata, in place of --by.",
)
@click.option(
    "--accounts-max",
    type=click.IntRange(1),
    default=ACCOUNTS_MAX,
    show_default=True,
    help="Fail without a total if the search finds more accounts. The default applies only to a line per account.",
)
@chart_option
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV for spreadsheets, not a table.")
@json_option
@server_options
def totals(
    target: ClusterTarget,
    name: str,
    codes: tuple[str, ...],
    ledger: str | None,
    owners: tuple[str, ...],
    period: PeriodBounds,
    calendar: CalendarName | None,
    basis: str,
    grouping: ReportGrouping,
    metadata_key: str | None,
    accounts_max: int,
    chart_path: Path | None,
    as_csv: bool,
    as_json: bool,
) -> None:
    """Add up account balances at one point in time.

    The totals count each posted transfer on both sides or on neither, even while payments run. Debit balances and
    credit balances are shown separately. "Balance" is their difference, positive on the side that the last column
    names. Without filters, `--by code` prints a trial balance.

    If a group is unavailable, the command fails instead of printing a partial total. A past time takes longer the
    more transfers were booked after it, so a large ledger may need a longer --deadline.

    Example: `posting-engine totals --name 'Sellers:*' --through 2026-11-30`
    """
    if as_csv and as_json:
        raise click.UsageError("--csv and --json cannot be combined: choose one")
    if metadata_key is not None:
        if not metadata_key or grouping != "ledger":
            raise click.UsageError("--by-metadata needs a key, and cannot be combined with --by")
        grouping = "metadata"
    chart = load_chart(chart_path, target.folder)
    with target.connect() as server:
        server.verify_cluster()
        ledger_number = 0 if ledger is None else server.ledger(ledger).number
        chart = chart if chart_path else choose_chart(server, chart)
        account_codes = parse_codes(codes, chart)
        dates = DateOptions.from_server(calendar, server, basis)
        from_ns, at = dates.resolve_bound(period.start), period.end and dates.resolve_point(period.end)

    async def read() -> Totals:
        async with AsyncClient(server.address, credentials=server.identity, timeout_s=target.deadline) as client:
            select = partial(
                client.totals,
                name=name,
                codes=account_codes,
                ledger=ledger_number,
                owners=owners,
                at=at.last_ns if at else None,
                from_time=min(from_ns, at.last_ns) if at and from_ns == at.written_ns else from_ns,
                basis=Basis[basis.upper()],
                accounts_max=accounts_max,
                metadata_key=metadata_key or "",
            )
            return await read_totals(select, grouping, accounts_max)

    with reporting_faults("or raise --accounts-max"):
        result = asyncio.run(read())
    _require_all_lines(result, accounts_max)
    reports = build_reports(result, grouping, chart, normalize("NFC", name).removesuffix(WILDCARD))
    if not reports:
        advice = "; names must match exactly, and a prefix must end in *" if name and WILDCARD not in name else ""
        click.echo(f"no such account existed at that time{advice}", err=True)
    if result.is_unordered:
        note_incomplete(UNORDERED_WARNING)
    at_ns = at.written_ns if at and result.at == at.last_ns else result.at
    if as_csv:
        click.echo(render_totals_csv(reports, grouping, from_ns, result.at, basis, calendar), nl=False)
    elif as_json:
        bounds = {"from": format_timestamp(from_ns) if from_ns else None, "at": format_timestamp(at_ns)}
        bounds["through"] = format_instant(result.at)
        ledgers = [report_to_json(report, grouping) for report in reports]
        marks = {"is_unordered": True} if result.is_unordered else {}
        print_json(bounds | {"basis": basis, "calendar": dates.used, "ledgers": ledgers} | marks)
    elif reports:
        print_reports(reports, grouping, has_period=bool(from_ns))
        print_line(describe_coverage(basis, from_ns, result.at))
    if not (as_csv or as_json):
        dates.print_calendar()


def _require_all_lines(result: Totals, accounts_max: int) -> None:
    """Raise `EngineStopped` if the engine cut the levels off, or if the user's own limit on accounts is exceeded."""
    is_default = click.get_current_context().get_parameter_source("accounts_max") is click.core.ParameterSource.DEFAULT
    if result.has_more_levels:
        problem = f"the names have more than {LEVELS_MAX:,} levels: narrow the selection, use --by code,"
    elif not is_default and count_accounts(result) > accounts_max:
        problem = f"the search finds more than {accounts_max:,} accounts: narrow it by name, code or ledger,"
    else:
        return
    raise EngineStopped(ExitCode.REFUSED, f"{problem} or raise --accounts-max")


def print_reports(reports: Sequence[LedgerReport], grouping: ReportGrouping, *, has_period: bool) -> None:
    """Print the lines of all ledgers as one table."""
    numbers = ("accounts", *(PERIOD_COLUMNS if has_period else ()), *BALANCE_COLUMNS)
    labels = LABEL_COLUMNS[grouping]
    rows = []
    for report in reports:
        rows += [format_cells(line) for line in report.lines]
        if labels:
            rows.append(format_cells(report.summary) | {labels[0]: "total"})
    # A column with the heading "account" would show the names a second time.
    columns = ("ledger", *labels, *numbers, "side")
    headings = ["id" if column == "account" else column for column in columns]
    print_table(headings, [[row[column] for column in columns] for row in rows], numbers=numbers)


def report_to_json(report: LedgerReport, grouping: ReportGrouping) -> dict[str, object]:
    """Convert one ledger's lines to JSON output."""
    ledger = report.summary.total.ledger
    fields = {"ledger": ledger.ledger, "ledger_code": ledger.code, "scale": ledger.scale} | _sums_to_json(
        report.summary
    )
    return fields if grouping == "ledger" else fields | {"lines": [_line_to_json(line) for line in report.lines]}


def _line_to_json(line: ReportLine) -> dict[str, object]:
    name, account, code, number = line.label
    fields = {"name": name, "account": id_text(account) if account else None, "code": code, "number": number or None}
    return fields | _sums_to_json(line)


def _sums_to_json(line: ReportLine) -> dict[str, object]:
    """Return a line's sums. As in every JSON output, a balance is credits minus debits, whatever the chart says."""
    names = (*SUM_FIELDS, "balance")
    return {name: getattr(line.total, name) for name in names} | {"normal_side": line.side}
