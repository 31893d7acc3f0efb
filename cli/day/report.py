"""Formats the report of a closed business day as text, JSON, CSV or HTML."""

import csv
import io
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

from apps.matching.session.aging import UnmatchedSummary
from cli.day.matching import COLUMNS as UNMATCHED_COLUMNS
from cli.day.matching import format_unmatched_row, unmatched_to_json
from engine.formatting import escape_for_terminal
from operations.common.account_names import with_names
from operations.common.chart import NO_CHART, ChartOfAccounts, on_side
from operations.common.output import print_line, print_table
from operations.common.values import format_amount, format_timestamp, id_text
from operations.files.spreadsheet import escape_cell
from postingengine import DayReport, GroupCutoff, Kind, LateTransfer, Ledger, TrialBalanceLine

COLUMNS: Final = ("ledger", "code", "opening", "debits", "credits", "closing")
CHART_COLUMNS: Final = ("name", "type", "balance", "side")
"""The trial balance's last columns if the cluster has a chart. `balance` is `closing` on the code's normal side."""
LATE_TRANSFERS_SHOWN_MAX: Final = 20
"""Maximum number of backdated transfers listed in the text report of a business day.

The other formats list all that the groups returned.
"""
UNORDERED_NOTE: Final = (
    "the groups' times are or were over a minute apart, so a group may have its side of a transfer on another day"
)


def print_report(
    report: DayReport, unmatched: Sequence[UnmatchedSummary] = (), chart: ChartOfAccounts = NO_CHART
) -> None:
    """Print the report as text. `unmatched` has the items that were not matched with bank statements at the cutoff."""
    print_line(f"{report.date}, {format_period(report)}")
    print_line("")
    print_table(*_build_trial_balance(report, chart), numbers=(*COLUMNS[1:], "balance"))
    print_line("")
    for line in format_summary_lines(report):
        print_line(line)
    if report.known_at != report.date:
        print_line("")
        print_line(f"restated as known at the end of {report.known_at}:")
        print_table(RESTATED_COLUMNS, format_restated_rows(report, chart), numbers=RESTATED_COLUMNS[1:])
    for title, transfers, count in list_late_sections(report):
        print_line("")
        print_line(f"{title}: {count}")
        if transfers:
            print_table(LATE_COLUMNS, map(format_late_row, transfers[:LATE_TRANSFERS_SHOWN_MAX]), numbers=["amount"])
        if count > LATE_TRANSFERS_SHOWN_MAX:
            print_line(f"... and {count - LATE_TRANSFERS_SHOWN_MAX} more: --json has them")
    if unmatched:
        print_line("")
        print_line(UNMATCHED_TITLE)
        print_table(UNMATCHED_COLUMNS, map(format_unmatched_row, unmatched), numbers=UNMATCHED_COLUMNS[2:])
    print_line("")
    print_table(CUTOFF_COLUMNS, map(format_cutoff_row, report.groups))


def format_period(report: DayReport) -> str:
    """Describe the start and end times of the reported day."""
    start = format_timestamp(report.from_time) if report.from_time else "the beginning"
    return f"from {start} to {format_timestamp(report.until)}"


def format_balance_row(line: TrialBalanceLine, chart: ChartOfAccounts = NO_CHART) -> tuple[str, ...]:
    """Format a trial balance line as table cells, in major units."""
    scale = line.ledger.scale
    return line.ledger.code, chart.format_code(line.code), *(format_amount(amount, scale) for amount in line[2:6])


def _format_chart_cells(line: TrialBalanceLine, chart: ChartOfAccounts) -> tuple[str, ...]:
    entry = chart.look_up(line.code)
    balance = format_amount(on_side(line.closing, entry.normal), line.ledger.scale)
    return (entry.name, entry.type, balance, entry.normal) if chart.entries else ()


def _build_trial_balance(report: DayReport, chart: ChartOfAccounts) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the columns and the rows of the trial balance."""
    rows = [format_balance_row(line, chart) + _format_chart_cells(line, chart) for line in report.lines]
    return COLUMNS + CHART_COLUMNS * bool(chart.entries), rows


class SummaryLabels(NamedTuple):
    """The wording of a report's summary lines."""

    posted: str
    approved: str
    no_requests: str


TEXT_LABELS: Final = SummaryLabels("posted", "were posted", "no transfers were requested")
HTML_LABELS: Final = SummaryLabels("took effect", "took effect", "nothing was asked for")
"""The wording of the HTML report, which stays fixed because users compare the page with their stored copies."""


def format_summary_lines(report: DayReport, labels: SummaryLabels = TEXT_LABELS) -> list[str]:
    """Return the report's summary lines: transfer counts, duplicates, approval rate and open reservations."""
    kinds = ", ".join(f"{count} {kind}" for kind, count in report.kinds.items()) or "none"
    refusals_text = ", ".join(f"{count} {reason}" for reason, count in report.refused.items()) or "none"
    rate = (
        f"{report.approval_percent} % of the transfers {labels.approved}"
        if report.approval_percent
        else labels.no_requests
    )
    balance_status = (
        "debits equal credits" if report.is_balanced else "DEBITS AND CREDITS DIFFER: run `posting-engine reconcile`"
    )
    ages = ", ".join(f"{count} for {days} days" for days, count in report.reserved.items()) or "none"
    reservations_line = f"open reservations at its end: {ages}"
    return [
        f"{labels.posted}: {kinds}",
        f"refused: {refusals_text}",
        _format_duplicates(report),
        f"{rate}; {balance_status}",
        reservations_line,
        *[UNORDERED_NOTE] * report.is_unordered,
    ]


def _format_duplicates(report: DayReport) -> str:
    if report.duplicates is None:
        return "suppressed duplicates: not counted, as an older version ran"
    prefix = "at least " if report.duplicates_partial else ""
    reason = ", as the leader changed, or an older version ran" if prefix else ""
    return f"suppressed duplicates: {prefix}{report.duplicates}{reason}"


def list_late_sections(report: DayReport) -> list[tuple[str, Sequence[LateTransfer], int]]:
    """Return (title, transfers, total count) for each list of backdated transfers in the report."""
    sections = [("booked in this day, dated before it", report.late, report.late_count)]
    if report.known_at != report.date:
        title = f"booked later, until the end of {report.known_at}, and dated in this day or before"
        sections.append((title, report.later, report.later_count))
    return sections


def format_restated_rows(report: DayReport, chart: ChartOfAccounts = NO_CHART) -> list[tuple[str, ...]]:
    """Format a table row for each balance that later backdated bookings changed."""
    return [
        (line.ledger.code, chart.format_code(line.code), *(format_amount(amount, line.ledger.scale) for amount in sums))
        for line in report.lines
        if line.restatement
        for sums in [(line.closing, line.closing + line.restatement, line.restatement)]
    ]


UNMATCHED_TITLE: Final = "not matched with the banks' statements at its end, by age in days"
RESTATED_COLUMNS: Final = ("ledger", "code", "closing", "restated", "difference")
LATE_COLUMNS: Final = ("dated", "booked", "debit", "credit", "amount", "ledger", "transfer")
CUTOFF_COLUMNS: Final = ("group", "closed by log record", "state hash")


def format_late_row(transfer: LateTransfer) -> tuple[str, ...]:
    """Format a backdated transfer as a table row.

    A reversal's accounts are swapped to show the direction of the money.
    """
    ledger, sides = transfer.ledger, (transfer.debit, transfer.credit)
    debit, credit = reversed(sides) if transfer.kind is Kind.REVERSE else sides
    return (
        format_timestamp(transfer.effective_at),
        format_timestamp(transfer.timestamp),
        id_text(debit),
        id_text(credit),
        format_amount(transfer.amount, ledger.scale),
        ledger.code,
        id_text(transfer.id),
    )


def format_cutoff_row(group: GroupCutoff) -> tuple[str, ...]:
    """Format the log index and state hash that identify a group's state at the cutoff."""
    return str(group.group), str(group.log_index), group.state_hash.hex()


def report_to_json(
    report: DayReport, unmatched: Sequence[UnmatchedSummary] = (), chart: ChartOfAccounts = NO_CHART
) -> dict[str, object]:
    """Convert the report to JSON output."""
    restatement = {
        "known_at": report.known_at,
        "differences": [dict(zip(RESTATED_COLUMNS, row, strict=True)) for row in format_restated_rows(report, chart)],
        "transfers": [_late_transfer_to_json(transfer) for transfer in report.later],
        "count": report.later_count,
    }
    columns, rows = _build_trial_balance(report, chart)
    fields: dict[str, object] = {
        "day": report.date,
        "from": format_timestamp(report.from_time) if report.from_time else None,
        "until": format_timestamp(report.until),
        "trial_balance": [dict(zip(columns, row, strict=True)) for row in rows],
        "balanced": report.is_balanced,
        "took_effect": report.kinds,
        "refused": report.refused,
        "approval_percent": report.approval_percent or None,
        "duplicates": report.duplicates,
        "duplicates_partial": report.duplicates_partial,
        "open_reservations": report.reserved,
        "late": {
            "transfers": [_late_transfer_to_json(transfer) for transfer in report.late],
            "count": report.late_count,
        },
        "restated": restatement if report.known_at != report.date else None,
        "groups": [
            dict(zip(("group", "log_index", "state_hash"), format_cutoff_row(group), strict=True))
            for group in report.groups
        ],
    }
    if unmatched:
        fields["unmatched"] = [unmatched_to_json(summary) for summary in unmatched]
    return fields | ({"is_unordered": True} if report.is_unordered else {})


def _late_transfer_to_json(transfer: LateTransfer) -> dict[str, object]:
    return dict(zip(LATE_COLUMNS, format_late_row(transfer), strict=True))


def format_report_csv(report: DayReport, chart: ChartOfAccounts = NO_CHART) -> str:
    """Format the trial balance as CSV.

    The day's duplicate count appears only in the first row, so that the column's sum is correct.
    """
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)
    is_restated = report.known_at != report.date
    writer.writerow(("day", *COLUMNS, "duplicates", *["restated"] * is_restated, *CHART_COLUMNS * bool(chart.entries)))
    for index, line in enumerate(report.lines):
        restated_cells = [format_amount(line.closing + line.restatement, line.ledger.scale)] * is_restated
        ledger, *numbers = format_balance_row(line, chart)
        chart_cells = _format_chart_cells(line, chart)
        last_cells = (*restated_cells, *map(escape_cell, chart_cells[:1]), *chart_cells[1:])
        writer.writerow((report.date, escape_cell(ledger), *numbers, None if index else report.duplicates, *last_cells))
    return buffer.getvalue()


# The HTML report is one self-contained page that uses the console's style sheet.

STYLE_SHEET_PATH: Final = Path(__file__).parents[2] / "apps" / "console" / "static" / "console.css"
PRINT_CSS: Final = """
svg { display: block; width: 100%; height: .7rem; }
.bars td:last-child { width: 45%; }
@media print { :root { font-size: 10px; } section { border: 0; padding: 0; } tr { break-inside: avoid; } }
"""
NUMERIC_COLUMNS: Final = frozenset([*COLUMNS[1:], *RESTATED_COLUMNS[1:], *UNMATCHED_COLUMNS[2:], "balance", "amount"])
BAR_WIDTH_MAX: Final = 1000
"""Width of the longest bar, in SVG units."""
_BAR_TEMPLATE: Final = (
    f'<svg viewBox="0 0 {BAR_WIDTH_MAX} 10" preserveAspectRatio="none">'
    '<rect width="{}" height="10" fill="var(--line-1)"/></svg>'
)


def render_report_html(
    report: DayReport, unmatched: Sequence[UnmatchedSummary] = (), chart: ChartOfAccounts = NO_CHART
) -> str:
    """Render the report as a self-contained HTML page."""
    title = f"Business day {report.date}"
    blocks = [
        f"<h1>{_escape_html(title)} <small>{_escape_html(format_period(report))}</small></h1>",
        _render_section("Trial balance", _render_table(*_build_trial_balance(report, chart))),
        *(
            _render_section(f"Moved in {ledger.code}, by account code", _render_turnover_chart(report, ledger, chart))
            for ledger in _find_active_ledgers(report)
        ),
        _render_section(
            "Transfers",
            "".join(f"<p>{_escape_html(line)}</p>" for line in format_summary_lines(report, HTML_LABELS))
            + _render_count_chart(report.kinds),
        ),
        _render_section("Refused, by reason", _render_count_chart(report.refused)) if report.refused else "",
    ]
    if report.known_at != report.date:
        table = _render_table(RESTATED_COLUMNS, format_restated_rows(report, chart))
        blocks.append(_render_section(f"Restated as known at the end of {report.known_at}", table))
    for heading, transfers, count in list_late_sections(report):
        rows = [format_late_row(transfer) for transfer in transfers]
        blocks.append(_render_section(f"{heading}: {count}", _render_table(LATE_COLUMNS, rows) if rows else ""))
    if unmatched:
        blocks.append(
            _render_section(UNMATCHED_TITLE, _render_table(UNMATCHED_COLUMNS, map(format_unmatched_row, unmatched)))
        )
    blocks.append(_render_section("The cut", _render_table(CUTOFF_COLUMNS, map(format_cutoff_row, report.groups))))
    style = STYLE_SHEET_PATH.read_text() + PRINT_CSS
    head = f'<meta charset="utf-8"><title>{_escape_html(title)}</title><style>{style}</style>'
    return (
        f'<!doctype html>\n<html lang="en"><head>{head}</head>\n<body><main>\n{"".join(blocks)}</main></body></html>\n'
    )


def _render_section(heading: str, content: str) -> str:
    return f"<section><h2>{_escape_html(heading[:1].upper() + heading[1:])}</h2>{content}</section>\n"


def _render_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    classes = [' class="n"' if column in NUMERIC_COLUMNS else "" for column in columns]
    head = "".join(f"<th{style}>{_escape_html(column)}</th>" for style, column in zip(classes, columns, strict=True))
    body = "".join(
        (
            "<tr>"
            + "".join(f"<td{style}>{_escape_html(cell)}</td>" for style, cell in zip(classes, row, strict=True))
            + "</tr>\n"
        )
        for row in with_names(columns, list(rows))
    )
    return f"<table><thead><tr>{head}</tr></thead><tbody>\n{body}</tbody></table>"


def _find_active_ledgers(report: DayReport) -> list[Ledger]:
    """Return the ledgers that had any debit or credit during the day."""
    return [*{line.ledger.ledger: line.ledger for line in report.lines if line.debits or line.credits}.values()]


def _render_turnover_chart(report: DayReport, ledger: Ledger, chart: ChartOfAccounts) -> str:
    lines = [line for line in report.lines if line.ledger.ledger == ledger.ledger]
    turnovers = [(line.code, line.debits + line.credits) for line in lines]
    return _render_bars(
        [(chart.format_code(code), format_amount(units, ledger.scale), units) for code, units in turnovers]
    )


def _render_count_chart(counts: Mapping[str, int]) -> str:
    return _render_bars([(name, str(count), count) for name, count in counts.items()])


def _render_bars(values: Sequence[tuple[str, str, int]]) -> str:
    """Render a bar chart of (name, formatted value, value) rows, scaled so that the largest value fills the width."""
    largest = max((value for _, _, value in values), default=0) or 1
    rows = "".join(
        f'<tr><td>{_escape_html(name)}</td><td class="n">{_escape_html(label)}</td>'
        f"<td>{_BAR_TEMPLATE.format(value * BAR_WIDTH_MAX // largest)}</td></tr>\n"
        for name, label, value in values
    )
    return f'<table class="bars"><tbody>\n{rows}</tbody></table>'


def _escape_html(text: str) -> str:
    return escape(escape_for_terminal(text))
