"""The `chart` and `period` commands, which show and change the chart of accounts and the period lock."""

import dataclasses
import json
import sys
from datetime import date as calendar_date
from pathlib import Path

import click
from msgspec.structs import asdict

from apps.jobs.runs.due import list_due_jobs
from cli.security.proposing import Proposing, proposal_options
from engine.exit_codes import EngineStopped, ExitCode, require
from operations.common.chart import (
    CHART_FILE_NAME,
    ChartOfAccounts,
    assign_codes,
    list_new_numbers,
    read_chart_file,
    read_cluster_chart,
)
from operations.common.cluster_reader import ClusterReader, cluster_reader
from operations.common.connection import require_complete, unreachable_group_json
from operations.common.output import json_option, print_json, print_line, print_note, print_table
from operations.common.settings_changes import build_incomplete_error, by_option
from operations.common.target import ClusterTarget
from operations.common.totals_report import reporting_faults
from operations.options.common import DATE, server_options, with_cluster
from postingengine.books import decode_book_settings
from postingengine.v1.admin_service_pb2 import (
    BookSettings,
    LockPeriodRequest,
    ReadBookSettingsRequest,
    SetChartRequest,
    UnlockPeriodRequest,
)
from postingengine.v1.chart_pb2 import ChartCode

_FIELDS = ("name", "type", "normal", "parent", "closing", "code")
_OPTIONAL_COLUMNS = {"closing": "closing entries", "code": "stored as"}


@click.group()
def chart() -> None:
    """Show and set the chart of accounts.

    The chart gives each account code a name, a type, and optionally a parent and an account number. No ledger rule
    reads it.
    """


@chart.command("show")
@click.option("--toml", "as_toml", is_flag=True, help=f"Print the chart as a {CHART_FILE_NAME} that you can edit.")
@json_option
@with_cluster
def show_chart(cluster: ClusterReader, as_toml: bool, as_json: bool) -> None:
    """Show the cluster's chart of accounts."""
    if as_toml and as_json:
        raise click.UsageError("--toml and --json cannot be combined: choose one")
    settings = cluster.call("ReadBookSettings", ReadBookSettingsRequest()).settings
    lines = ChartOfAccounts.from_settings(decode_book_settings(settings)).list_lines()
    stated = {
        number: {name: value for name in _FIELDS if (value := getattr(line, name)) not in ("", None)}
        for number, line in lines.items()
    }
    if as_json:
        print_json(_settings_to_json(settings))
    elif as_toml:
        for number, fields in stated.items():
            pairs = ", ".join(f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in fields.items())
            click.echo(f"{number if number.isdecimal() else json.dumps(number)} = {{ {pairs} }}")
    elif stated:
        names = [
            name for name in _FIELDS if name not in _OPTIONAL_COLUMNS or any(name in own for own in stated.values())
        ]
        rows = [[number, *(_format_cell(fields.get(name, "")) for name in names)] for number, fields in stated.items()]
        print_table(("code", *(_OPTIONAL_COLUMNS.get(name, name) for name in names)), rows)
    else:
        print_line(f"the cluster has no chart: write {CHART_FILE_NAME}, and run `posting-engine chart set`")
    require_complete(settings.unreachable)


@chart.command("set")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), required=False)
@by_option
@json_option
@server_options
def set_chart(target: ClusterTarget, file: Path | None, by: str, as_json: bool) -> None:
    """Replace the cluster's chart with a file.

    FILE defaults to chart.toml in --folder. Each line is like `110 = { name = "Bank", type = "asset", parent = 100 }`.
    The types are asset, liability, equity, income and expense. Repeating the command is safe.

    A line may start with any account number, such as 411000 or 0420. Add `code = 200` to give that number to existing
    accounts. Otherwise a new number gets an unused code, which needs the role read.

    Example: `posting-engine chart set chart.toml`
    """
    if not (lines := read_chart_file(path := file or target.folder / CHART_FILE_NAME)):
        message = f"nothing was changed, because {path} has no codes and would erase the chart: export that file again"
        raise EngineStopped(ExitCode.CONFIG_INVALID, message)
    with target.connect() as server, server.build_client() as client:
        current, used_codes = read_cluster_chart(server), set[int]()
        if list_new_numbers(lines, current):
            with reporting_faults("or give each new account number a `code`"):
                used_codes = {line.code for line in client.totals(by="code").codes}
    try:
        entries = ChartOfAccounts.from_chart(assign_codes(lines, current, used_codes)).entries
    except ValueError as error:
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"the chart of accounts {path} is invalid: {error}") from error
    codes = [ChartCode(code=code, **asdict(entry)) for code, entry in entries.items()]
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        settings = cluster.call("SetChart", SetChartRequest(chart=codes, changed_by=by)).settings
    summary = f"the chart has {len(settings.chart)} codes, in version {settings.chart_version}"
    _print_change(settings, summary, as_json=as_json)


@click.group()
def period() -> None:
    """Lock and unlock past periods.

    A transfer whose value date (--effective) lies in a locked day is refused with PERIOD_LOCKED, even with --late.
    """


@period.command("show")
@json_option
@with_cluster
def show_period(cluster: ClusterReader, as_json: bool) -> None:
    """Show the last locked day."""
    settings = cluster.call("ReadBookSettings", ReadBookSettingsRequest()).settings
    if as_json:
        print_json(_settings_to_json(settings))
    else:
        print_line(_describe_lock(settings))
    require_complete(settings.unreachable)


@period.command()
@click.argument("date", type=DATE)
@click.option("--dry-run", is_flag=True, help="Only list the jobs that are still due, and exit with REFUSED if any is.")
@by_option
@json_option
@server_options
def lock(target: ClusterTarget, date: str, dry_run: bool, by: str, as_json: bool) -> None:
    """Lock a day and all earlier days.

    DATE must have ended, but it need not be closed. Repeating the command is safe, and completes a lock that missed an
    unavailable group.

    The command first lists the interest and fee jobs that are still due for those days, and on a terminal asks whether
    to continue. After the lock, such a job dates its transfers in the first open day.

    Example: `posting-engine period lock 2026-11-30`
    """
    due_jobs = _list_due_jobs(target, date, may_fail=not dry_run)
    if dry_run:
        if as_json:
            print_json({"due_jobs": due_jobs})
        else:
            for line in due_jobs or [f"no job is due through {date}"]:
                print_line(line)
        require(not due_jobs, ExitCode.REFUSED, f"jobs are still due through {date}: run them before the lock")
        return
    for job in due_jobs:
        print_note(f"still due, and dated after {date} if it runs after the lock: {job}")
    if due_jobs and sys.stdin.isatty():
        click.confirm("Lock before these jobs have run?", abort=True, err=True)
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        settings = cluster.call("LockPeriod", LockPeriodRequest(date=date, changed_by=by)).settings
    _print_change(settings, _describe_lock(settings), as_json=as_json)


@period.command()
@click.argument("date", type=DATE)
@by_option
@proposal_options
@json_option
@with_cluster
def unlock(cluster: ClusterReader, date: str, by: str, proposing: Proposing | None, as_json: bool) -> None:
    """Unlock a day and all later days.

    The days before DATE stay locked, and closed days stay closed. The command needs the role unlock, and
    `posting-engine settings` lists who ran it.

    Example: `posting-engine period unlock 2026-11-01`
    """
    if proposing is not None:
        proposing.submit(cluster, unlock=UnlockPeriodRequest(date=date), as_json=as_json)
        return
    settings = cluster.call("UnlockPeriod", UnlockPeriodRequest(date=date, changed_by=by)).settings
    _print_change(settings, _describe_lock(settings), as_json=as_json)


def _list_due_jobs(target: ClusterTarget, date: str, *, may_fail: bool) -> list[str]:
    """Describe the jobs that are due. With `may_fail`, a failure is only noted, because a lock needs fewer roles."""
    try:
        with target.connect() as server:
            return list_due_jobs(server, calendar_date.fromisoformat(date))
    except EngineStopped as error:
        if not may_fail:
            raise
        print_note(f"whether interest or fees are still due could not be checked: {error}")
        return []


def _format_cell(value: object) -> str:
    return ("yes" if value else "no") if isinstance(value, bool) else str(value)


def _describe_lock(settings: BookSettings) -> str:
    return f"locked up to and including {settings.locked_through}" if settings.locked_through else "no day is locked"


def _print_change(settings: BookSettings, summary: str, *, as_json: bool) -> None:
    if as_json:
        print_json(_settings_to_json(settings))
    elif not settings.unreachable:
        print_line(summary)
    if settings.unreachable:
        raise build_incomplete_error("some groups do not have the change yet", settings.unreachable)


def _settings_to_json(settings: BookSettings) -> dict[str, object]:
    return {
        "chart": [dataclasses.asdict(entry) for entry in decode_book_settings(settings).chart],
        "chart_version": settings.chart_version,
        "locked_through": settings.locked_through or None,
        "unreachable": [unreachable_group_json(group) for group in settings.unreachable],
    }
