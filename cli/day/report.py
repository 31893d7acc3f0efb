"""Combines the groups' data for a closed business day into one report, and formats it as text, JSON, CSV or HTML."""

import csv
import io
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

from apps.common.account_names import with_names
from apps.common.output import print_line, print_table
from apps.common.values import format_amount, format_timestamp, id_text
from apps.matching.statement_ledger import is_statement_ledger
from apps.matching_session.aging import UnmatchedSummary
from apps.statements.spreadsheet import escape_cell
from cli.day.matching import COLUMNS as UNMATCHED_COLUMNS
from cli.day.matching import format_unmatched_row, unmatched_to_json
from engine.formatting import escape_for_terminal
from postingengine.amounts import signed, unsigned
from postingengine.v1.day_report_pb2 import DayLine, GroupDay, LateTransfer, ReservationAge
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Ledger

COLUMNS: Final = ("ledger", "code", "opening", "debits", "credits", "closing")
LATE_TRANSFERS_SHOWN_MAX: Final = 20
"""Maximum number of backdated transfers listed in the text report of a business day.

The other formats list all that the groups returned.
"""
AGE_RANGE_LABELS: Final = {0: "0-1", 2: "2-7", 8: "8-30"}
"""Maps the minimum age in days of each reservation age range to its label. The oldest range has no upper bound."""
_PER_MILLE: Final = 1000


class TrialBalanceLine(NamedTuple):
    """The trial balance of one account code in one ledger, in minor units. Balances are credits minus debits."""

    ledger: Ledger
    code: int
    opening: int
    debits: int
    credits: int
    closing: int
    restatement: int


class DayReport(NamedTuple):
    """The report of one closed business day, combined from all groups."""

    date: str
    known_at: str
    """The last day whose backdated bookings are included. It equals `date` unless the report is restated."""
    groups: Sequence[GroupDay]
    """The report data from each shard group that existed on that business day."""
    lines: Sequence[TrialBalanceLine]
    """The trial balance, sorted by ledger and account code."""
    kinds: Mapping[str, int]
    """Number of posted transfers of each kind, and of expired reservations."""
    refused: Mapping[str, int]
    """Number of refused transfers per reason, most frequent first."""
    late: Sequence[LateTransfer]
    later: Sequence[LateTransfer]
    late_count: int
    later_count: int
    reserved: Mapping[str, int]
    """Number of reservations open at the cutoff, per age range."""
    ledgers: Mapping[int, Ledger]
    duplicates: int | None
    """Number of duplicate requests that moved no money, or None if no group counted them."""
    duplicates_partial: bool
    """Whether the count of duplicate requests is only a lower bound, because a leader changed or ran an older
    version.
    """
    is_balanced: bool
    """Whether each ledger sums to zero and the transit balances between groups cancel out."""
    unmatched: Sequence[UnmatchedSummary] = ()
    """The items that were not matched with bank statements at the cutoff."""

    @property
    def posted(self) -> int:
        """Number of transfers that were posted, excluding expired reservations."""
        return sum(count for kind, count in self.kinds.items() if kind != _EXPIRED)

    @property
    def approval_percent(self) -> str:
        """Percentage of transfers that were posted, rounded down to one decimal. Empty if there were no transfers."""
        total = self.posted + sum(self.refused.values())
        return format_amount(self.posted * _PER_MILLE // total, 1) if total else ""


_EXPIRED: Final = "EXPIRED"


def build_report(
    date: str, known_at: str, groups: Sequence[GroupDay], current_ledgers: Mapping[int, Ledger]
) -> DayReport:
    """Combine the groups' data for a business day into one report.

    `current_ledgers` supplies the ledger definitions if the groups do not report them as of that day. Groups may report
    different definitions if a ledger changed while they were closing the day. The first group's definition is then
    used.

    The internal ledgers in which the `match` command stores bank statements are left out of the counts and the trial
    balance, because they are not business activity. They must still balance.
    """
    ledgers = {**current_ledgers, **{ledger.ledger: ledger for group in reversed(groups) for ledger in group.ledgers}}
    statement_ledgers = {ledger_number for ledger_number, ledger in ledgers.items() if is_statement_ledger(ledger.code)}
    kinds, refusal_counts = Counter[str](), Counter[str]()
    for tally in (entry for group in groups for entry in group.counts):
        count = tally.count - sum(
            ledger_count.count for ledger_count in tally.ledgers if ledger_count.ledger in statement_ledgers
        )
        if not count:
            continue
        kind = TransferKind.Name(tally.kind).removeprefix("TRANSFER_KIND_") if tally.kind else _EXPIRED
        if tally.outcome == Outcome.OUTCOME_POSTED:
            kinds[kind] += count
        else:
            refusal_counts[Outcome.Name(tally.outcome).removeprefix("OUTCOME_")] += count
    duplicate_counts = [group.duplicates for group in groups if group.HasField("duplicates")]
    sums = defaultdict[tuple[int, bool], int](int)
    lines = [line for group in groups for line in group.lines]
    for line in lines:
        sums[line.ledger, line.in_transit] += signed(line.closing)
    return DayReport(
        date,
        known_at,
        [group for group in groups if group.state_hash],
        _sum_trial_balance(
            (day_line for day_line in lines if not day_line.in_transit and day_line.ledger not in statement_ledgers),
            ledgers,
        ),
        dict(sorted(kinds.items())),
        dict(sorted(refusal_counts.items(), key=lambda entry: (-entry[1], entry[0]))),
        _sort_by_booking_time(transfer for group in groups for transfer in group.late),
        _sort_by_booking_time(transfer for group in groups for transfer in group.later),
        sum(group.late_count for group in groups),
        sum(group.later_count for group in groups),
        _count_by_age(age for group in groups for age in group.open_reservations),
        ledgers,
        sum(duplicate_counts) if duplicate_counts else None,
        any(group.duplicates_partial for group in groups) or 0 < len(duplicate_counts) < len(groups),
        not any(sums.values()),
    )


def _sum_trial_balance(lines: Iterable[DayLine], ledgers: Mapping[int, Ledger]) -> list[TrialBalanceLine]:
    sums = defaultdict[tuple[int, int], list[int]](lambda: [0] * 5)
    for line in lines:
        line_amounts = (
            *map(unsigned, (line.debits, line.credits)),
            *map(signed, (line.opening, line.closing, line.later)),
        )
        sums[line.ledger, line.code] = [
            total + amount for total, amount in zip(sums[line.ledger, line.code], line_amounts, strict=True)
        ]
    return [
        TrialBalanceLine(ledgers[ledger], code, opening_balance, debits, credits_, closing_balance, backdated_net)
        for (ledger, code), (debits, credits_, opening_balance, closing_balance, backdated_net) in sorted(sums.items())
        if debits
        or credits_
        or opening_balance
        or closing_balance
        or backdated_net  # An all-zero line is only an effect of resharding.
    ]


def _count_by_age(ages: Iterable[ReservationAge]) -> dict[str, int]:
    counts = Counter[int]()
    for age in ages:
        counts[age.days] += age.count
    return {AGE_RANGE_LABELS.get(days, f"{days} or more"): count for days, count in sorted(counts.items())}


def _sort_by_booking_time(transfers: Iterable[LateTransfer]) -> list[LateTransfer]:
    return sorted(transfers, key=lambda transfer: (transfer.timestamp, transfer.id))


def print_report(report: DayReport) -> None:
    """Print the report as text."""
    print_line(f"{report.date}, {format_period(report)}")
    print_line("")
    print_table(COLUMNS, map(format_balance_row, report.lines), numbers=COLUMNS[1:])
    print_line("")
    for line in format_summary_lines(report):
        print_line(line)
    if report.known_at != report.date:
        print_line("")
        print_line(f"restated as known at the end of {report.known_at}:")
        print_table(RESTATED_COLUMNS, format_restated_rows(report), numbers=RESTATED_COLUMNS[1:])
    for title, transfers, count in list_late_sections(report):
        print_line("")
        print_line(f"{title}: {count}")
        if transfers:
            print_table(
                LATE_COLUMNS,
                [format_late_row(transfer, report.ledgers) for transfer in transfers[:LATE_TRANSFERS_SHOWN_MAX]],
                numbers=["amount"],
            )
        if count > LATE_TRANSFERS_SHOWN_MAX:
            print_line(f"... and {count - LATE_TRANSFERS_SHOWN_MAX} more: --json has them")
    if report.unmatched:
        print_line("")
        print_line(UNMATCHED_TITLE)
        print_table(UNMATCHED_COLUMNS, map(format_unmatched_row, report.unmatched), numbers=UNMATCHED_COLUMNS[2:])
    print_line("")
    print_table(CUTOFF_COLUMNS, map(format_cutoff_row, report.groups))


def format_period(report: DayReport) -> str:
    """Describe the start and end times of the reported day."""
    begin, end = report.groups[0].begin, format_timestamp(report.groups[0].cut + 1)
    return f"from {format_timestamp(begin + 1)} to {end}" if begin else f"from the beginning to {end}"


def format_balance_row(line: TrialBalanceLine) -> tuple[str, ...]:
    """Format a trial balance line as table cells, in major units."""
    scale = line.ledger.scale
    return line.ledger.code, str(line.code), *(format_amount(amount, scale) for amount in line[2:6])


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


def format_restated_rows(report: DayReport) -> list[tuple[str, ...]]:
    """Format a table row for each balance that later backdated bookings changed."""
    return [
        (line.ledger.code, str(line.code), *(format_amount(amount, line.ledger.scale) for amount in sums))
        for line in report.lines
        if line.restatement
        for sums in [(line.closing, line.closing + line.restatement, line.restatement)]
    ]


UNMATCHED_TITLE: Final = "not matched with the banks' statements at its end, by age in days"
RESTATED_COLUMNS: Final = ("ledger", "code", "closing", "restated", "difference")
LATE_COLUMNS: Final = ("dated", "booked", "debit", "credit", "amount", "ledger", "transfer")
CUTOFF_COLUMNS: Final = ("group", "closed by log record", "state hash")


def format_late_row(transfer: LateTransfer, ledgers: Mapping[int, Ledger]) -> tuple[str, ...]:
    """Format a backdated transfer as a table row.

    A reversal's accounts are swapped to show the direction of the money.
    """
    ledger, sides = ledgers[transfer.ledger], (transfer.debit_account, transfer.credit_account)
    debit, credit = reversed(sides) if transfer.kind == TransferKind.TRANSFER_KIND_REVERSE else sides
    return (
        format_timestamp(transfer.effective_at),
        format_timestamp(transfer.timestamp),
        id_text(debit),
        id_text(credit),
        format_amount(unsigned(transfer.amount), ledger.scale),
        ledger.code,
        id_text(transfer.id),
    )


def format_cutoff_row(group: GroupDay) -> tuple[str, ...]:
    """Format the log index and state hash that identify a group's state at the cutoff."""
    return str(group.group), str(group.log_index), group.state_hash.hex()


def report_to_json(report: DayReport) -> dict[str, object]:
    """Convert the report to JSON output."""
    restatement = {
        "known_at": report.known_at,
        "differences": [dict(zip(RESTATED_COLUMNS, row, strict=True)) for row in format_restated_rows(report)],
        "transfers": [_late_transfer_to_json(transfer, report.ledgers) for transfer in report.later],
        "count": report.later_count,
    }
    unmatched_fields: dict[str, object] = (
        {"unmatched": [unmatched_to_json(summary) for summary in report.unmatched]} if report.unmatched else {}
    )
    fields: dict[str, object] = {
        "day": report.date,
        "from": format_timestamp(report.groups[0].begin + 1) if report.groups[0].begin else None,
        "until": format_timestamp(report.groups[0].cut + 1),
        "trial_balance": [_line_to_json(line) for line in report.lines],
        "balanced": report.is_balanced,
        "took_effect": report.kinds,
        "refused": report.refused,
        "approval_percent": report.approval_percent or None,
        "duplicates": report.duplicates,
        "duplicates_partial": report.duplicates_partial,
        "open_reservations": report.reserved,
        "late": {
            "transfers": [_late_transfer_to_json(transfer, report.ledgers) for transfer in report.late],
            "count": report.late_count,
        },
        "restated": restatement if report.known_at != report.date else None,
        "groups": [
            dict(zip(("group", "log_index", "state_hash"), format_cutoff_row(group), strict=True))
            for group in report.groups
        ],
    }
    return fields | unmatched_fields


def _line_to_json(line: TrialBalanceLine) -> dict[str, object]:
    return dict(zip(COLUMNS, format_balance_row(line), strict=True))


def _late_transfer_to_json(transfer: LateTransfer, ledgers: Mapping[int, Ledger]) -> dict[str, object]:
    return dict(zip(LATE_COLUMNS, format_late_row(transfer, ledgers), strict=True))


def format_report_csv(report: DayReport) -> str:
    """Format the trial balance as CSV.

    The day's duplicate count appears only in the first row, so that the column's sum is correct.
    """
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)
    is_restated = report.known_at != report.date
    writer.writerow(("day", *COLUMNS, "duplicates", *["restated"] * is_restated))
    for index, line in enumerate(report.lines):
        restated_cells = [format_amount(line.closing + line.restatement, line.ledger.scale)] * is_restated
        ledger, *numbers = format_balance_row(line)
        writer.writerow(
            (report.date, escape_cell(ledger), *numbers, None if index else report.duplicates, *restated_cells)
        )
    return buffer.getvalue()


# The HTML report is one self-contained page that uses the console's style sheet.

STYLE_SHEET_PATH: Final = Path(__file__).parents[2] / "apps" / "console" / "static" / "console.css"
PRINT_CSS: Final = """
svg { display: block; width: 100%; height: .7rem; }
.bars td:last-child { width: 45%; }
@media print { :root { font-size: 10px; } section { border: 0; padding: 0; } tr { break-inside: avoid; } }
"""
NUMERIC_COLUMNS: Final = frozenset(
    ["code", "opening", "debits", "credits", "closing", "amount", "restated", "difference", *UNMATCHED_COLUMNS[2:]]
)
BAR_WIDTH_MAX: Final = 1000
"""Width of the longest bar, in SVG units."""
_BAR_TEMPLATE: Final = (
    f'<svg viewBox="0 0 {BAR_WIDTH_MAX} 10" preserveAspectRatio="none">'
    '<rect width="{}" height="10" fill="var(--line-1)"/></svg>'
)


def render_report_html(report: DayReport) -> str:
    """Render the report as a self-contained HTML page."""
    title = f"Business day {report.date}"
    blocks = [
        f"<h1>{_escape_html(title)} <small>{_escape_html(format_period(report))}</small></h1>",
        _render_section("Trial balance", _render_table(COLUMNS, map(format_balance_row, report.lines))),
        *(
            _render_section(f"Moved in {ledger.code}, by account code", _render_turnover_chart(report, ledger))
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
        blocks.append(
            _render_section(
                f"Restated as known at the end of {report.known_at}",
                _render_table(RESTATED_COLUMNS, format_restated_rows(report)),
            )
        )
    for heading, transfers, count in list_late_sections(report):
        rows = [format_late_row(transfer, report.ledgers) for transfer in transfers]
        blocks.append(_render_section(f"{heading}: {count}", _render_table(LATE_COLUMNS, rows) if rows else ""))
    if report.unmatched:
        blocks.append(
            _render_section(
                UNMATCHED_TITLE, _render_table(UNMATCHED_COLUMNS, map(format_unmatched_row, report.unmatched))
            )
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


def _render_turnover_chart(report: DayReport, ledger: Ledger) -> str:
    lines = [line for line in report.lines if line.ledger.ledger == ledger.ledger]
    turnovers = [(line.code, line.debits + line.credits) for line in lines]
    return _render_bars([(str(code), format_amount(units, ledger.scale), units) for code, units in turnovers])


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
