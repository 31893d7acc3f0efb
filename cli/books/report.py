"""The `report` command, which prints the trial balance, the balance sheet and the income statement."""

from collections.abc import Sequence
from dataclasses import asdict

import click

from cli.ledger.totals import print_reports, report_to_json
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_reads import is_statement_ledger
from operations.common.chart import choose_chart, load_chart
from operations.common.connection import UNORDERED_WARNING
from operations.common.financial_report import (
    BALANCE_SHEET,
    INCOME_STATEMENT,
    REPORT_NAMES,
    TRIAL_BALANCE,
    list_chart_problems,
    list_rows,
    render_financial_csv,
)
from operations.common.incomplete_results import note_incomplete
from operations.common.output import json_option, print_json, print_line, print_note, print_table
from operations.common.report_calendar import CalendarName, describe_coverage, format_instant
from operations.common.target import ClusterTarget
from operations.common.totals_report import LedgerReport, build_reports, reporting_faults
from operations.common.values import format_amount, format_timestamp
from operations.options.common import basis_option, server_options
from operations.options.dates import DateOptions, PeriodBounds, calendar_option, period_options
from postingengine import Basis, FinancialStatements


@click.command()
@click.argument("names", metavar="[REPORT]...", type=click.Choice(REPORT_NAMES), nargs=-1)
@click.option("--ledger", help="Only this ledger, by code or number.")
@period_options
@calendar_option
@basis_option
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV for spreadsheets, not tables.")
@json_option
@server_options
def report(
    target: ClusterTarget,
    names: Sequence[str],
    ledger: str | None,
    period: PeriodBounds,
    calendar: CalendarName | None,
    basis: str,
    as_csv: bool,
    as_json: bool,
) -> None:
    """Print the financial statements of a period.

    REPORT is trial-balance, balance-sheet or income-statement. The default is all three, read at one point in time.
    Each ledger has its own reports. The account codes get their types from the cluster's chart (`chart set`).

    The balance sheet includes the result so far, so it balances without a closing entry. Without a start, the
    period begins on 1 January of the year in which it ends, and earlier years' results appear separately.

    Example: `posting-engine report --month 2026-11 --basis value`
    """
    if as_csv and as_json:
        raise click.UsageError("--csv and --json cannot be combined: choose one")
    names, file_chart = names or REPORT_NAMES, load_chart(None, target.folder)
    with target.connect() as server, server.build_client() as client, reporting_faults("or choose a --ledger"):
        dates = DateOptions.from_server(calendar, server, basis)
        from_ns, at = dates.resolve_bound(period.start), period.end and dates.resolve_point(period.end)
        if not period.start:
            from_ns = dates.resolve_year_start(at.last_ns if at else None)
        totals = client.totals(
            ledger=0 if ledger is None else server.ledger(ledger).number,
            at=at.last_ns if at else None,
            from_time=min(from_ns, at.last_ns) if at and from_ns == at.written_ns else max(from_ns, 1),
            basis=Basis[basis.upper()],
            with_statements=True,
        )
        chart = choose_chart(server, file_chart)
    trial_balances = [
        part for part in build_reports(totals, "code", chart) if not is_statement_ledger(part.summary.total.ledger.code)
    ]
    if as_csv:
        click.echo(render_financial_csv(names, trial_balances, totals.statements, from_ns, totals.at, basis), nl=False)
    elif as_json:
        bounds = {"from": format_timestamp(from_ns) or None, "through": format_instant(totals.at)}
        print_json(
            bounds
            | {"basis": basis, "calendar": dates.used, "is_unordered": totals.is_unordered}
            | {"trial_balance": [report_to_json(part, "code") for part in trial_balances]}
            | {"statements": [asdict(statements) for statements in totals.statements]}
        )
    elif trial_balances:
        if TRIAL_BALANCE in names:
            print_line(f"Trial balance, {describe_coverage(basis, from_ns, totals.at)}")
            print_reports(trial_balances, "code", has_period=bool(from_ns))
            print_line("")
        for name, start_ns in ((BALANCE_SHEET, 0), (INCOME_STATEMENT, from_ns)):
            for statements in totals.statements if name in names else ():
                _print_statement(statements, name, trial_balances, describe_coverage(basis, start_ns, totals.at))
    dates.print_calendar(is_for_programs=as_csv or as_json)
    if not trial_balances:
        print_note("no account existed at that time; for backdated transfers, add --basis value")
    for problem in list_chart_problems(totals.statements) if set(names) != {TRIAL_BALANCE} else ():
        note_incomplete(problem)
    if totals.is_unordered:
        note_incomplete(UNORDERED_WARNING)
    if not all(statements.is_balanced for statements in totals.statements):
        message = (
            "the balance sheet does not balance: check that your role covers all accounts, and run `posting-engine "
            "reconcile`"
        )
        raise EngineStopped(ExitCode.CHECK_FAILED, message)


def _print_statement(
    statements: FinancialStatements, name: str, trial_balances: Sequence[LedgerReport], coverage: str
) -> None:
    print_line(f"{name.replace('-', ' ').capitalize()} in {statements.ledger.code}, {coverage}")
    rows = [
        (
            row.number,
            "  " * (row.depth + bool(row.type)) + row.name,
            format_amount(row.subtotal, statements.ledger.scale),
        )
        for row in list_rows(statements, name, trial_balances)
    ]
    print_table(("code", "name", "amount"), rows, numbers=["amount"])
    print_line("")
