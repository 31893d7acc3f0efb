"""`posting-engine day`: the business days of a cluster, closed one after another."""

import re
import time
from typing import Any, Final

import click

from apps.common.cluster_reader import ClusterReader, cluster_reader
from apps.common.connection import PASSING, fault_behind, missing_json, missing_sentence, require_complete
from apps.common.event_stream import client_of
from apps.common.output import json_option, print_json, print_table, say
from apps.common.target import Target
from apps.common.values import NS_PER_S, time_text
from apps.matching.dates import day_of
from apps.matching.statement_ledger import is_of_statements
from cli.admin.ledgers import operator, unfinished
from cli.day.matching import unmatched_at
from cli.day.report import print_report, report_csv, report_json, report_of, report_page
from cli.options import DateType, server_options, with_cluster
from engine.core.business_days import MIDNIGHT, WEEKDAYS
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import Reason
from postingengine.v1.admin_service_pb2 import (
    BusinessCalendar,
    BusinessDay,
    BusinessDays,
    ChangeCalendarRequest,
    CloseDayRequest,
    ReadDaysRequest,
)
from postingengine.v1.day_report_pb2 import ReportDayRequest

SHOWN: Final = 10
"""Closed days that are listed for people: the last ones."""
LOOKS_S: Final = 60.0
"""So often `--auto` reads the calendar again, which somebody may have changed."""
TRIES_AGAIN_S: Final = 5.0
BEHIND_NS: Final = NS_PER_S // 10
"""So long after its end `--auto` closes a day: the cluster's clock may be a little behind."""
_TIME: Final = re.compile(r"([01]\d|2[0-4]):([0-5]\d)")

by_option = click.option(
    "--by", default=operator, show_default="you and this machine", help="Who asks, for `posting-engine settings`."
)


class EndType(click.ParamType[int]):
    """The time at which business days end; the value is minutes behind midnight."""

    name = "hh:mm"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Read the text, or fail with its sentence."""
        found = _TIME.fullmatch(str(value))
        ends = int(found[1]) * 60 + int(found[2]) if found else 0
        if not 0 < ends <= MIDNIGHT:
            self.fail(f"{value!r} is no end of a day: write 00:01 to 24:00", param, ctx)
        return ends


@click.group()
def day() -> None:
    """Close business days: what is booked belongs to one of them, for ever.

    A transfer whose --effective date lies in a closed day is refused, unless it is flagged --late.
    """


@day.command("list")
@json_option
@with_cluster
def list_them(cluster: ClusterReader, as_json: bool) -> None:
    """List the last closed days, and the one to close next."""
    found = cluster.ask("ReadDays", ReadDaysRequest()).days
    if as_json:
        print_json(_json(found))
    else:
        rows = [(one.date, time_text(one.cut + 1), "closed") for one in found.closed[-SHOWN:]]
        ended = found.next.cut + BEHIND_NS < time.time_ns()
        print_table(["day", "until", "state"], [*rows, (found.next.date, time_text(found.next.cut + 1), _state(ended))])
        say("")
        say(_calendar_text(found.calendar))
    require_complete(found.unreachable)


@day.command()
@click.argument("date", type=DateType(), required=False)
@click.option("--auto", is_flag=True, help="Close each day as it ends, until this is stopped.")
@by_option
@json_option
@with_cluster
def close(cluster: ClusterReader, date: str | None, auto: bool, by: str, as_json: bool) -> None:
    """Close the business day DATE in every group.

    What was booked until its end belongs to it, and no more. Repeating the command changes nothing, or finishes what
    was begun while a group was away.
    """
    if (date is None) != auto:
        raise click.UsageError("Name the DATE to close, or use --auto.")
    while auto:
        close_next(cluster, by, as_json=as_json)
    found = cluster.ask("CloseDay", CloseDayRequest(date=date, changed_by=by)).days
    closed = next(one for one in found.closed if one.date == date)
    _tell(closed, found, as_json=as_json)
    if found.unreachable:
        raise unfinished(f"some groups may still book into {date}", found.unreachable)


@day.command()
@click.argument("date", type=DateType())
@click.option("--known-at", type=DateType(), help="Restate it: what was booked until the end of this later day, too.")
@click.option("--csv", "form", flag_value="csv", help="Print the trial balance for spreadsheets.")
@click.option("--html", "form", flag_value="html", help="Print a page to keep, or to print: --html > day.html")
@json_option
@server_options
def report(target: Target, date: str, known_at: str | None, form: str | None, as_json: bool) -> None:
    """Report the closed business day DATE: it is the same whenever it is asked for.

    Balances by ledger and account code, what was moved, refused and late, what did not match with banks' statements,
    and the state hashes of the cut. It takes longer the more was posted since.
    """
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        cluster.require_all_groups()
        answer = cluster.ask("ReportDay", ReportDayRequest(date=date, known_at=known_at or ""))
        ledgers = {one.ledger: one for one in cluster.description.ledgers}
    found = report_of(date, known_at or date, answer.groups, ledgers)
    if of_banks := [one for one in found.ledgers.values() if is_of_statements(one.code)]:
        with target.connect() as server, client_of(server) as client:
            unmatched = unmatched_at(server, client, of_banks, day_of(date), found.groups[0].cut)
        found = found._replace(unmatched=unmatched)
    if as_json:
        print_json(report_json(found))
    elif form == "csv":
        click.echo(report_csv(found), nl=False)
    else:
        with target.connect():  # late transfers have accounts, and these have names
            if form == "html":
                click.echo(report_page(found), nl=False)
            else:
                print_report(found)
    if not found.is_even:
        raise EngineStopped(
            ExitCode.CHECK_FAILED, "debits and credits of the day differ: run `posting-engine reconcile`"
        )


@day.command()
@click.option("--zone", help="The time zone, such as Europe/Berlin.")
@click.option("--ends", type=EndType(), help="When business days end there, such as 18:00; 24:00 is midnight.")
@click.option("--weekend", help="Weekdays without business, such as sat,sun; '' for none.")
@click.option("--holidays", help="All dates without business, such as 2026-12-25,2026-12-26; '' for none.")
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
    """Show when business days end, or change it from the day on that is closed next.

    Days without business belong to the next business day. Where accounts have limits over time, what counts today
    stays; a calendar is refused by which it would be another month now, or a day that is over.
    """
    found = cluster.ask("ReadDays", ReadDaysRequest()).days
    wanted = BusinessCalendar(
        time_zone=found.calendar.time_zone if zone is None else zone,
        ends=ends or found.calendar.ends,
        weekend=found.calendar.weekend if weekend is None else _weekdays(weekend),
        holidays=found.calendar.holidays if holidays is None else _listed(holidays),
    )
    if wanted != found.calendar or (zone, ends, weekend, holidays) != (None,) * 4:  # a repeat finishes a change
        found = cluster.ask("ChangeCalendar", ChangeCalendarRequest(calendar=wanted, changed_by=by)).days
    if as_json:
        print_json(_json(found))
    else:
        say(_calendar_text(found.calendar))
    if found.unreachable:
        again = f"`posting-engine day calendar --zone {wanted.time_zone}`"
        raise unfinished("some groups may still have another calendar", found.unreachable, f"run {again}")


def close_next(cluster: ClusterReader, by: str, *, as_json: bool) -> None:
    """Wait for a while, or close the next day if it has ended. What passes by itself is tried again; raises
    `EngineStopped` for what needs an operator."""
    days = BusinessDays()
    try:
        days = cluster.ask("ReadDays", ReadDaysRequest()).days
        left_s = (days.next.cut + BEHIND_NS - time.time_ns()) / NS_PER_S
        if left_s > 0:
            time.sleep(min(left_s, LOOKS_S))
            return
        found = cluster.ask("CloseDay", CloseDayRequest(date=days.next.date, changed_by=by)).days
    except EngineStopped as stopped:
        if not _passes(stopped, days):
            raise
        click.echo(f"{stopped}; trying again", err=True)
        time.sleep(TRIES_AGAIN_S)
        return
    _tell(days.next, found, as_json=as_json)
    if found.unreachable:
        whose = "; ".join(map(missing_sentence, found.unreachable))
        click.echo(
            f"some groups may still book into {days.next.date}: {whose}; closing the next day ends that", err=True
        )


def _passes(stopped: EngineStopped, days: BusinessDays) -> bool:
    """Whether a day can be closed a little later although nobody does anything about it."""
    fault = fault_behind(stopped)
    if fault is not None and fault.reason == Reason.DAY_NOT_NEXT:  # this clock is ahead, or somebody else was quicker
        return not days.closed or days.next.cut > days.closed[-1].cut  # else the calendar must be changed
    return stopped.code == ExitCode.UNREACHABLE or (fault is not None and fault.code in PASSING)


def _tell(closed: BusinessDay, found: BusinessDays, *, as_json: bool) -> None:
    if as_json:
        missing = [missing_json(one) for one in found.unreachable]
        print_json({"day": closed.date, "until": time_text(closed.cut + 1), "missing": missing})
    else:
        say(f"{closed.date} is closed: it went until {time_text(closed.cut + 1)}")


def _state(ended: bool) -> str:
    return "to be closed" if ended else "open"


def _calendar_text(calendar: BusinessCalendar) -> str:
    free = [WEEKDAYS[one - 1] for one in calendar.weekend] + list(calendar.holidays)
    without = f"; no business on {', '.join(free)}" if free else ""
    return f"Business days end at {calendar.ends // 60:02}:{calendar.ends % 60:02}, {calendar.time_zone}{without}."


def _listed(text: str) -> list[str]:
    return [one for one in re.split(r"[\s,]+", text) if one]


def _weekdays(text: str) -> list[int]:
    known = [one.lower() for one in WEEKDAYS]
    found = _listed(text)
    if unknown := [one for one in found if one[:3].lower() not in known]:
        raise click.BadParameter(f"{unknown[0]!r} is no weekday: write {','.join(known)}", param_hint="--weekend")
    return [known.index(one[:3].lower()) + 1 for one in found]


def _json(found: BusinessDays) -> dict[str, object]:
    calendar = found.calendar
    return {
        "closed": [{"day": one.date, "until": time_text(one.cut + 1)} for one in found.closed],
        "next": {"day": found.next.date, "until": time_text(found.next.cut + 1)},
        "calendar": {
            "zone": calendar.time_zone,
            "ends": f"{calendar.ends // 60:02}:{calendar.ends % 60:02}",
            "weekend": [WEEKDAYS[one - 1].lower() for one in calendar.weekend],
            "holidays": list(calendar.holidays),
        },
        "missing": [missing_json(one) for one in found.unreachable],
    }
