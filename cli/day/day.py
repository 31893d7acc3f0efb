"""The `day` commands, which list, close and report business days and set the business calendar."""

import re
import time
from collections.abc import Sequence
from typing import Final

import click

from apps.matching.session.aging import UnmatchedSummary, find_unmatched_at_cutoff
from cli.day.report import UNORDERED_NOTE, format_report_csv, print_report, render_report_html, report_to_json
from engine.core.business_days import MIDNIGHT_MINUTES, WEEKDAYS
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import Reason
from operations.common.account_reads import is_statement_ledger
from operations.common.chart import ChartOfAccounts, choose_chart
from operations.common.cluster_reader import ClusterReader, cluster_reader
from operations.common.connection import (
    TRANSIENT_CODES,
    format_unreachable_group,
    require_complete,
    underlying_fault,
    unreachable_group_json,
)
from operations.common.incomplete_results import note_incomplete
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.report_calendar import format_instant
from operations.common.settings_changes import build_incomplete_error, by_option
from operations.common.target import ClusterTarget
from operations.common.values import NS_PER_S, format_timestamp
from operations.files.dates import parse_day
from operations.options.common import DATE, ParsedParamType, server_options, with_cluster
from postingengine import Ledger
from postingengine.days import build_day_report
from postingengine.v1.admin_service_pb2 import (
    BusinessCalendar,
    BusinessDay,
    BusinessDays,
    ChangeCalendarRequest,
    CloseDayRequest,
    ReadDaysRequest,
)
from postingengine.v1.day_report_pb2 import ReportDayRequest

CLOSED_DAYS_SHOWN_MAX: Final = 10
"""Number of most recent closed days that `day list` shows in its table."""
CALENDAR_POLL_INTERVAL_S: Final = 60.0
"""How often `day close --auto` rereads the business calendar, which an operator may have changed."""
RETRY_PAUSE_S: Final = 5.0
CLOSE_DELAY_NS: Final = NS_PER_S // 10
"""Delay between a day's cutoff and its automatic close, in case the cluster's clock is slightly behind."""
_TIME_PATTERN: Final = re.compile(r"([01]\d|2[0-4]):([0-5]\d)")


def _parse_cutoff_time(text: str) -> int:
    """Convert a daily cutoff time of the form HH:MM to minutes after midnight."""
    match = _TIME_PATTERN.fullmatch(text)
    minutes = int(match[1]) * 60 + int(match[2]) if match else 0
    if not 0 < minutes <= MIDNIGHT_MINUTES:
        raise ValueError(f"{text!r} is not a cutoff time: use 00:01 to 24:00")
    return minutes


CUTOFF_TIME: Final = ParsedParamType("hh:mm", _parse_cutoff_time)


@click.group()
def day() -> None:
    """Close and report business days.

    Every booking belongs permanently to one business day. A transfer whose value date (--effective) lies in a closed
    day is refused unless it is posted with --late.
    """


@day.command("list")
@json_option
@with_cluster
def list_days(cluster: ClusterReader, as_json: bool) -> None:
    """List recent closed days and the next to close."""
    days = cluster.call("ReadDays", ReadDaysRequest()).days
    if as_json:
        print_json(_days_to_json(days))
    else:
        rows = [
            (closed_day.date, format_timestamp(closed_day.cut + 1), "closed")
            for closed_day in days.closed[-CLOSED_DAYS_SHOWN_MAX:]
        ]
        cutoff = _format_next_cutoff(days)
        has_ended = cutoff is not None and days.next.cut + CLOSE_DELAY_NS < time.time_ns()
        rows.append((days.next.date, cutoff or "unknown", "to be closed" if has_ended else "open"))
        print_table(["day", "until", "state"], rows)
        print_line("")
        print_line(_format_calendar(days.calendar))
    require_complete(days.unreachable)


@day.command()
@click.argument("date", type=DATE, required=False)
@click.option("--auto", is_flag=True, help="Keep running, and close each day as it ends.")
@click.option("--through", is_flag=True, help="Also close all open business days before DATE, in order.")
@by_option
@json_option
@with_cluster
def close(cluster: ClusterReader, date: str | None, auto: bool, through: bool, by: str, as_json: bool) -> None:
    """Close a business day in every group.

    The day DATE contains exactly the bookings made up to its cutoff, and it cannot be reopened. Repeating the command
    is safe, and completes a close that missed an unavailable group.

    Example: `posting-engine day close 2026-12-17`
    """
    if (date is None) != auto:
        raise click.UsageError("Name the DATE to close, or use --auto.")
    if through and auto:
        raise click.UsageError("--through needs a DATE. Leave it out, because --auto closes all days that have ended.")
    while auto:
        close_next_day(cluster, by, as_json=as_json)
    request = CloseDayRequest(date=date, changed_by=by, through=through)
    while (days := cluster.call("CloseDay", request).days).next.date <= request.date and not days.unreachable:
        click.echo(f"closed through {days.closed[-1].date}", err=True)
    closed_day = next((closed for closed in reversed(days.closed) if closed.date <= request.date), days.closed[0])
    _print_closed_day(closed_day, days, as_json=as_json)
    if days.unreachable:
        raise build_incomplete_error(f"some groups may not have closed {date} yet", days.unreachable)


@day.command()
@click.argument("date", type=DATE)
@click.option(
    "--known-at",
    type=DATE,
    help="Restate the report with backdated transfers booked up to the end of this later day.",
)
@click.option("--csv", "form", flag_value="csv", help="Print the trial balance as CSV.")
@click.option(
    "--html", "form", flag_value="html", help="Print the report as a self-contained HTML page, as in --html > day.html."
)
@json_option
@server_options
def report(target: ClusterTarget, date: str, known_at: str | None, form: str | None, as_json: bool) -> None:
    """Print the report of a closed business day.

    The amounts of DATE never change. The report has balances by ledger and account code, counts of posted and refused
    transfers, late transfers, items not matched with bank statements, and each group's state hash at the cutoff.

    If the cluster has a chart of accounts, each line also has the code's current name and type.

    The command takes longer the more has been posted since that day.
    """
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        cluster.require_all_groups()
        response = cluster.call("ReportDay", ReportDayRequest(date=date, known_at=known_at or ""))
        ledgers = {
            ledger.ledger: Ledger(ledger.ledger, ledger.code, ledger.scale) for ledger in cluster.description.ledgers
        }
    day_report = build_day_report(date, known_at or date, response.groups, ledgers)
    unmatched: Sequence[UnmatchedSummary] = ()
    if statement_ledgers := [ledger for ledger in day_report.ledgers.values() if is_statement_ledger(ledger.code)]:
        with target.connect() as server, server.build_client() as client:
            unmatched = find_unmatched_at_cutoff(
                server, client, statement_ledgers, parse_day(date), day_report.until - 1
            )
    with target.connect() as server:
        chart = choose_chart(server, ChartOfAccounts())
    if as_json:
        print_json(report_to_json(day_report, unmatched, chart))
    elif form == "csv":
        click.echo(format_report_csv(day_report, chart), nl=False)
    else:
        with target.connect():  # The connection resolves the account names of late transfers.
            if form == "html":
                click.echo(render_report_html(day_report, unmatched, chart), nl=False)
            else:
                print_report(day_report, unmatched, chart)
    if not day_report.is_balanced:
        cause = f", and {UNORDERED_NOTE}" if day_report.is_unordered else ""
        raise EngineStopped(
            ExitCode.CHECK_FAILED, f"debits and credits of the day differ{cause}: run `posting-engine reconcile`"
        )
    if day_report.is_unordered:
        note_incomplete(UNORDERED_NOTE)


@day.command()
@click.option("--zone", help="Time zone of the calendar, such as Europe/Berlin.")
@click.option("--ends", type=CUTOFF_TIME, help="Daily cutoff time in that zone, such as 18:00. 24:00 is midnight.")
@click.option("--weekend", help="Non-business weekdays, such as sat,sun. Use '' for none.")
@click.option("--holidays", help="Complete list of holidays, such as 2026-12-25,2026-12-26. Use '' for none.")
@by_option
@json_option
@with_cluster
def calendar(
    cluster: ClusterReader,
    zone: str | None,
    ends: int | None,
    weekend: str | None,
    holidays: str | None,
    by: str,
    as_json: bool,
) -> None:
    """Show or change the business calendar.

    A change applies to the days that are neither closed nor locked. Weekends and holidays belong to the following
    business day.

    Amounts already counted toward today's velocity limits stay counted. If accounts have such limits, a calendar is
    refused if it would put the present in another month, or in a day that has already ended.
    """
    days = cluster.call("ReadDays", ReadDaysRequest()).days
    new_calendar = BusinessCalendar(
        time_zone=days.calendar.time_zone if zone is None else zone,
        ends=ends or days.calendar.ends,
        weekend=days.calendar.weekend if weekend is None else _parse_weekdays(weekend),
        holidays=days.calendar.holidays if holidays is None else _split_list(holidays),
    )
    # Repeating a change completes it.
    if new_calendar != days.calendar or (zone, ends, weekend, holidays) != (None,) * 4:
        days = cluster.call("ChangeCalendar", ChangeCalendarRequest(calendar=new_calendar, changed_by=by)).days
    if as_json:
        print_json(_days_to_json(days))
    else:
        print_line(_format_calendar(days.calendar))
    if days.unreachable:
        retry_command = f"`posting-engine day calendar --zone {new_calendar.time_zone}`"
        raise build_incomplete_error(
            "some groups may still have the old calendar", days.unreachable, f"run {retry_command}"
        )


def close_next_day(cluster: ClusterReader, by: str, *, as_json: bool) -> None:
    """Close the next day if it has ended, otherwise sleep for a while. The caller repeats this in a loop.

    Transient failures are printed and left for the next call. Raises `EngineStopped` for a failure that needs an
    operator.
    """
    days = BusinessDays()
    try:
        days = cluster.call("ReadDays", ReadDaysRequest()).days
        remaining_s = (days.next.cut + CLOSE_DELAY_NS - time.time_ns()) / NS_PER_S
        if remaining_s > 0:
            time.sleep(min(remaining_s, CALENDAR_POLL_INTERVAL_S))
            return
        updated_days = cluster.call("CloseDay", CloseDayRequest(date=days.next.date, changed_by=by)).days
    except EngineStopped as error:
        if not _is_transient(error, days):
            raise
        click.echo(f"{error}; trying again", err=True)
        time.sleep(RETRY_PAUSE_S)
        return
    _print_closed_day(days.next, updated_days, as_json=as_json)
    if updated_days.unreachable:
        details = "; ".join(map(format_unreachable_group, updated_days.unreachable))
        click.echo(
            f"some groups may still book into {days.next.date}: {details}; closing the next day also closes this day "
            "in those groups",
            err=True,
        )


def _is_transient(error: EngineStopped, days: BusinessDays) -> bool:
    """Return whether a failure to close a day will clear without an operator's help."""
    fault = underlying_fault(error)
    # This clock is ahead, or another caller closed it.
    if fault is not None and fault.reason == Reason.DAY_NOT_NEXT:
        return not days.closed or days.next.cut > days.closed[-1].cut  # Otherwise the calendar must be changed.
    return error.code == ExitCode.UNREACHABLE or (fault is not None and fault.code in TRANSIENT_CODES)


def _print_closed_day(closed: BusinessDay, days: BusinessDays, *, as_json: bool) -> None:
    if as_json:
        missing_groups = [unreachable_group_json(unreachable) for unreachable in days.unreachable]
        print_json({"day": closed.date, "until": format_timestamp(closed.cut + 1), "missing": missing_groups})
    else:
        print_line(f"{closed.date} is closed (cutoff {format_instant(closed.cut + 1)})")


def _format_next_cutoff(days: BusinessDays) -> str | None:
    """Format the next day's cutoff. Return None if the server sent 0 because it does not know the time zone."""
    return format_timestamp(days.next.cut + 1) if days.next.cut else None


def _format_calendar(calendar: BusinessCalendar) -> str:
    days_off = [WEEKDAYS[weekday - 1] for weekday in calendar.weekend] + list(calendar.holidays)
    suffix = f"; no business on {', '.join(days_off)}" if days_off else ""
    return f"Business days end at {calendar.ends // 60:02}:{calendar.ends % 60:02}, {calendar.time_zone}{suffix}."


def _split_list(text: str) -> list[str]:
    return [item for item in re.split(r"[\s,]+", text) if item]


def _parse_weekdays(text: str) -> list[int]:
    valid_names = [name.lower() for name in WEEKDAYS]
    names = _split_list(text)
    if unknown := [name for name in names if name[:3].lower() not in valid_names]:
        raise click.BadParameter(
            f"{unknown[0]!r} is not a weekday: choose from {','.join(valid_names)}", param_hint="--weekend"
        )
    return [valid_names.index(name[:3].lower()) + 1 for name in names]


def _days_to_json(days: BusinessDays) -> dict[str, object]:
    calendar = days.calendar
    return {
        "closed": [
            {"day": closed_day.date, "until": format_timestamp(closed_day.cut + 1)} for closed_day in days.closed
        ],
        "next": {"day": days.next.date, "until": _format_next_cutoff(days)},
        "calendar": {
            "zone": calendar.time_zone,
            "ends": f"{calendar.ends // 60:02}:{calendar.ends % 60:02}",
            "weekend": [WEEKDAYS[weekday - 1].lower() for weekday in calendar.weekend],
            "holidays": list(calendar.holidays),
        },
        "missing": [unreachable_group_json(unreachable) for unreachable in days.unreachable],
    }
