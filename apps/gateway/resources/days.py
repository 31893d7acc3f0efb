"""Operations on business days: listing, closing and reporting them."""

import asyncio
from collections.abc import Sequence
from typing import Final

from apps.gateway import inputs, outputs
from apps.gateway.operations import DAY_PARAMETER, Call, build_operation
from apps.gateway.problems import request_error
from apps.gateway.resources.books import DEFAULT_AUTHOR
from apps.gateway.values import KIND_NAMES, parse_date
from postingengine import BusinessDay, LateTransfer, TrialBalanceLine
from postingengine.common.spelling import format_amount, format_id, format_time

REPORT_TIMEOUT_S: Final = 120.0
CONCURRENT_REPORTS_MAX: Final = 2
"""Day reports that one gateway reads at once, because each can list thousands of late transfers."""

_turns: Final = asyncio.Semaphore(CONCURRENT_REPORTS_MAX)


async def list_days(call: Call, _: inputs.Input) -> outputs.Days:
    """List the closed business days and the next day to close."""
    days = await call.session.client.days()
    closed = [_render_day(day) for day in days.closed]
    return outputs.Days(closed, _render_day(days.next), days.time_zone, list(days.missing))


async def close_day(call: Call, body: inputs.DayClosing) -> outputs.Day:
    """Close a business day permanently.

    Days are closed in order, after they have ended, and a closed day cannot be reopened. The first day that you close
    also covers all earlier time. A day that cannot be closed now gets status 400 with the code `DAY_NOT_NEXT`. The
    request needs no id, because closing a day again changes nothing. If a group is unavailable, the status is 503:
    resend the request to finish the close. The request needs the `operate` role.
    """
    day = parse_date(call.path_text, DAY_PARAMETER)
    return _render_day(await call.session.client.close_day(day, by=body.closed_by or DEFAULT_AUTHOR))


async def get_day_report(call: Call, query: inputs.DayReportQuery) -> outputs.DayReport:
    """Read the report of a closed business day.

    The report never changes. A day that is not closed gets status 400 with the code `DAY_NOT_CLOSED`. The request needs
    the `audit` role in all ledgers.
    """
    day = parse_date(call.path_text, DAY_PARAMETER)
    known_at = None if query.known_at is None else parse_date(query.known_at, "known_at")
    if _turns.locked():
        message = f"{CONCURRENT_REPORTS_MAX} day reports are already being read, which is the limit: retry later"
        raise request_error(429, "OVERLOADED", message)
    async with _turns:
        report = await call.session.client.day_report(day, known_at=known_at, timeout_s=REPORT_TIMEOUT_S)
    return outputs.DayReport(
        date=report.date,
        known_at=report.known_at,
        starts_at=format_time(report.from_time) if report.from_time else None,
        ends_at=format_time(report.until),
        trial_balance=[_render_line(line) for line in report.lines],
        balanced=report.is_balanced,
        is_unordered=report.is_unordered,
        succeeded={kind.lower(): count for kind, count in report.kinds.items()},
        refused=dict(report.refused),
        duplicates=report.duplicates,
        duplicates_partial=report.duplicates_partial,
        open_holds=dict(report.reserved),
        late_count=report.late_count,
        late=await _render_late_transfers(report.late),
        restating_count=report.later_count,
        restating=await _render_late_transfers(report.later),
        groups=[outputs.GroupCutoff(group, index, state_hash.hex()) for group, index, state_hash in report.groups],
    )


def _render_day(day: BusinessDay) -> outputs.Day:
    return outputs.Day(day.date, None if day.until is None else format_time(day.until))


def _render_line(line: TrialBalanceLine) -> outputs.DayLine:
    amounts = (line.opening, line.debits, line.credits, line.closing, line.closing + line.restatement)
    return outputs.DayLine(line.ledger.code, line.code, *(format_amount(units, line.ledger.scale) for units in amounts))


async def _render_late_transfers(transfers: Sequence[LateTransfer]) -> list[outputs.LateTransfer]:
    """Convert the transfers on another thread, because there can be tens of thousands and payments must not wait."""
    return await asyncio.to_thread(list, map(_render_late_transfer, transfers)) if transfers else []


def _render_late_transfer(transfer: LateTransfer) -> outputs.LateTransfer:
    return outputs.LateTransfer(
        id=format_id(transfer.id),
        kind=KIND_NAMES[transfer.kind],
        debit=format_id(transfer.debit),
        credit=format_id(transfer.credit),
        amount=format_amount(transfer.amount, transfer.ledger.scale),
        ledger=transfer.ledger.code,
        booked_at=format_time(transfer.timestamp),
        effective_at=format_time(transfer.effective_at),
    )


OPERATIONS: Final = (
    build_operation("GET", "/v1/days", list_days),
    build_operation("POST", "/v1/days/{day}/close", close_day, takes_key=False, own_role="operate"),
    build_operation("GET", "/v1/days/{day}/report", get_day_report, own_role="audit"),
)
