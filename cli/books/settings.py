"""The `chart` and `period` commands, which show and change the chart of accounts and the period lock."""

import json
from pathlib import Path

import click

from cli.day.day import by_option
from operations.common.chart import CHART_FILE_NAME, load_chart
from operations.common.cluster_reader import ClusterReader, cluster_reader
from operations.common.connection import require_complete, unreachable_group_json
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.settings_changes import build_incomplete_error
from operations.common.target import ClusterTarget
from operations.options.common import DateType, server_options, with_cluster
from postingengine.books import decode_book_settings
from postingengine.v1.admin_service_pb2 import (
    BookSettings,
    LockPeriodRequest,
    ReadBookSettingsRequest,
    SetChartRequest,
    UnlockPeriodRequest,
)
from postingengine.v1.chart_pb2 import ChartCode

_FIELDS = ("name", "type", "normal", "parent")


@click.group()
def chart() -> None:
    """Show and set the chart of accounts.

    The chart gives each account code a name, a type and an optional parent. It affects only reports.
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
    codes = _list_codes(settings)
    if as_json:
        print_json(_settings_to_json(settings))
    elif as_toml:
        for fields in codes:
            stated = (name for name in _FIELDS if fields[name] not in ("", None))
            pairs = ", ".join(f"{name} = {json.dumps(fields[name], ensure_ascii=False)}" for name in stated)
            click.echo(f"{fields['code']} = {{ {pairs} }}")
    elif codes:
        rows = [["" if value is None else str(value) for value in fields.values()] for fields in codes]
        print_table(("code", *_FIELDS), rows)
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

    Example: `posting-engine chart set chart.toml`
    """
    entries = load_chart(file or target.folder / CHART_FILE_NAME, target.folder).entries
    codes = [
        ChartCode(code=code, **{name: getattr(entry, name) for name in _FIELDS}) for code, entry in entries.items()
    ]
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
@click.argument("date", type=DateType())
@by_option
@json_option
@with_cluster
def lock(cluster: ClusterReader, date: str, by: str, as_json: bool) -> None:
    """Lock a day and all earlier days.

    DATE must have ended, but it need not be closed. Repeating the command is safe, and completes a lock that missed an
    unavailable group.

    Example: `posting-engine period lock 2026-11-30`
    """
    settings = cluster.call("LockPeriod", LockPeriodRequest(date=date, changed_by=by)).settings
    _print_change(settings, _describe_lock(settings), as_json=as_json)


@period.command()
@click.argument("date", type=DateType())
@by_option
@json_option
@with_cluster
def unlock(cluster: ClusterReader, date: str, by: str, as_json: bool) -> None:
    """Unlock a day and all later days.

    The days before DATE stay locked, and closed days stay closed. The command needs the role unlock, and
    `posting-engine settings` lists who ran it.

    Example: `posting-engine period unlock 2026-11-01`
    """
    settings = cluster.call("UnlockPeriod", UnlockPeriodRequest(date=date, changed_by=by)).settings
    _print_change(settings, _describe_lock(settings), as_json=as_json)


def _describe_lock(settings: BookSettings) -> str:
    return f"locked up to and including {settings.locked_through}" if settings.locked_through else "no day is locked"


def _print_change(settings: BookSettings, summary: str, *, as_json: bool) -> None:
    if as_json:
        print_json(_settings_to_json(settings))
    elif not settings.unreachable:
        print_line(summary)
    if settings.unreachable:
        raise build_incomplete_error("some groups do not have the change yet", settings.unreachable)


def _list_codes(settings: BookSettings) -> list[dict[str, object]]:
    return [
        {name: getattr(entry, name) for name in ("code", *_FIELDS)} for entry in decode_book_settings(settings).chart
    ]


def _settings_to_json(settings: BookSettings) -> dict[str, object]:
    return {
        "chart": _list_codes(settings),
        "chart_version": settings.chart_version,
        "locked_through": settings.locked_through or None,
        "unreachable": [unreachable_group_json(group) for group in settings.unreachable],
    }
