"""Combines the groups' data for a closed business day into one report, and formats it as text, JSON, CSV or HTML."""

import csv
import io
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

from apps.common.account_names import with_names
from apps.common.output import print_table, say
from apps.common.values import amount_text, id_text, time_text
from apps.matching.statement_ledger import is_of_statements
from apps.statements.spreadsheet import as_cell
from cli.day.matching import COLUMNS as UNMATCHED_COLUMNS
from cli.day.matching import Unmatched, unmatched_cells, unmatched_json
from engine.formatting import as_text
from postingengine.amounts import signed, unsigned
from postingengine.v1.day_report_pb2 import DayLine, GroupDay, LateTransfer, ReservationAge
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import TransferKind
from postingengine.v1.types_pb2 import Ledger

COLUMNS: Final = ("ledger", "code", "opening", "debits", "credits", "closing")
SHOWN: Final = 20
"""Number of late transfers in the text report. The other formats list all that the groups returned."""
AGES: Final = {0: "0-1", 2: "2-7", 8: "8-30"}
"""Maps the minimum age in days of each reservation age range to its label. The oldest range has no upper bound."""
_PER_MILLE: Final = 1000


class Line(NamedTuple):
    """The trial balance of one account code in one ledger, in minor units. Balances are credits minus debits."""

    ledger: Ledger
    code: int
    opening: int
    debits: int
    credits: int
    closing: int
    later: int


class Report(NamedTuple):
    """The report of one closed business day, combined from all groups."""

    date: str
    known_at: str
    """The last day whose backdated bookings are included. It equals `date` unless the report is restated."""
    groups: Sequence[GroupDay]
    """The data of each group that existed on that day."""
    lines: Sequence[Line]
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
    """Whether `duplicates` is only a lower bound, because a leader changed or ran an older version."""
    is_even: bool
    """Whether each ledger sums to zero and the transit balances between groups cancel out."""
    unmatched: Sequence[Unmatched] = ()
    """The items that were not matched with bank statements at the cutoff."""

    @property
    def posted(self) -> int:
        """Number of transfers that were posted, excluding expired reservations."""
        return sum(count for kind, count in self.kinds.items() if kind != _EXPIRED)

    @property
    def approval(self) -> str:
        """Percentage of transfers that were posted, rounded down to one decimal. Empty if there were no transfers."""
        total = self.posted + sum(self.refused.values())
        return amount_text(self.posted * _PER_MILLE // total, 1) if total else ""


_EXPIRED: Final = "EXPIRED"


def report_of(date: str, known_at: str, groups: Sequence[GroupDay], today: Mapping[int, Ledger]) -> Report:
    """Combine the groups' data for a day into one report.

    `current_ledgers` is the fallback for groups that do not report the ledgers as of that day. If groups closed the day
    on both sides of a ledger change, the first group's version is used.

    The ledgers in which `match` stores bank statements are left out of the counts and the trial balance, because they
    are not business activity. They must still balance.
    """
    ledgers = {**today, **{ledger.ledger: ledger for group in reversed(groups) for ledger in group.ledgers}}
    statement_ledgers = {number for number, ledger in ledgers.items() if is_of_statements(ledger.code)}
    kinds, refused = Counter[str](), Counter[str]()
    for tally in (entry for group in groups for entry in group.counts):
        count = tally.count - sum(part.count for part in tally.ledgers if part.ledger in statement_ledgers)
        if not count:
            continue
        kind = TransferKind.Name(tally.kind).removeprefix("TRANSFER_KIND_") if tally.kind else _EXPIRED
        if tally.outcome == Outcome.OUTCOME_POSTED:
            kinds[kind] += count
        else:
            refused[Outcome.Name(tally.outcome).removeprefix("OUTCOME_")] += count
    duplicate_counts = [group.duplicates for group in groups if group.HasField("duplicates")]
    sums = defaultdict[tuple[int, bool], int](int)
    lines = [line for group in groups for line in group.lines]
    for line in lines:
        sums[line.ledger, line.in_transit] += signed(line.closing)
    return Report(
        date,
        known_at,
        [group for group in groups if group.state_hash],
        _lines(
            (day_line for day_line in lines if not day_line.in_transit and day_line.ledger not in statement_ledgers),
            ledgers,
        ),
        dict(sorted(kinds.items())),
        dict(sorted(refused.items(), key=lambda entry: (-entry[1], entry[0]))),
        _in_order(transfer for group in groups for transfer in group.late),
        _in_order(transfer for group in groups for transfer in group.later),
        sum(group.late_count for group in groups),
        sum(group.later_count for group in groups),
        _ages(age for group in groups for age in group.open_reservations),
        ledgers,
        sum(duplicate_counts) if duplicate_counts else None,
        any(group.duplicates_partial for group in groups) or 0 < len(duplicate_counts) < len(groups),
        not any(sums.values()),
    )


def _lines(lines: Iterable[DayLine], ledgers: Mapping[int, Ledger]) -> list[Line]:
    sums = defaultdict[tuple[int, int], list[int]](lambda: [0] * 5)
    for line in lines:
        added = (
            *map(unsigned, (line.debits, line.credits)),
            *map(signed, (line.opening, line.closing, line.later)),
        )
        sums[line.ledger, line.code] = [
            total + amount for total, amount in zip(sums[line.ledger, line.code], added, strict=True)
        ]
    return [
        Line(ledgers[ledger], code, opening, debits, credits_, closing, later)
        for (ledger, code), (debits, credits_, opening, closing, later) in sorted(sums.items())
        if debits or credits_ or opening or closing or later  # An all-zero line is only an effect of resharding.
    ]


def _ages(found: Iterable[ReservationAge]) -> dict[str, int]:
    counts = Counter[int]()
    for age in found:
        counts[age.days] += age.count
    return {AGES.get(days, f"{days} or more"): count for days, count in sorted(counts.items())}


def _in_order(found: Iterable[LateTransfer]) -> list[LateTransfer]:
    return sorted(found, key=lambda transfer: (transfer.timestamp, transfer.id))


def print_report(report: Report) -> None:
    """Print the report as text."""
    say(f"{report.date}, {period(report)}")
    say("")
    print_table(COLUMNS, map(cells, report.lines), numbers=COLUMNS[1:])
    say("")
    for line in figures(report):
        say(line)
    if report.known_at != report.date:
        say("")
        say(f"restated as known at the end of {report.known_at}:")
        print_table(RESTATED_COLUMNS, restated_cells(report), numbers=RESTATED_COLUMNS[1:])
    for title, transfers, count in listed(report):
        say("")
        say(f"{title}: {count}")
        if transfers:
            print_table(
                LATE_COLUMNS,
                [late_cells(transfer, report.ledgers) for transfer in transfers[:SHOWN]],
                numbers=["amount"],
            )
        if count > SHOWN:
            say(f"... and {count - SHOWN} more: --json has them")
    if report.unmatched:
        say("")
        say(UNMATCHED)
        print_table(UNMATCHED_COLUMNS, map(unmatched_cells, report.unmatched), numbers=UNMATCHED_COLUMNS[2:])
    say("")
    print_table(CUT_COLUMNS, map(cut_cells, report.groups))


def period(report: Report) -> str:
    """Describe the start and end times of the reported day."""
    begin, end = report.groups[0].begin, time_text(report.groups[0].cut + 1)
    return f"from {time_text(begin + 1)} to {end}" if begin else f"from the beginning to {end}"


def cells(line: Line) -> tuple[str, ...]:
    """Format a trial balance line as table cells, in major units."""
    scale = line.ledger.scale
    return line.ledger.code, str(line.code), *(amount_text(amount, scale) for amount in line[2:6])


def figures(report: Report) -> list[str]:
    """Return the report's summary lines: transfer counts, duplicates, approval rate and open reservations."""
    kinds = ", ".join(f"{count} {kind}" for kind, count in report.kinds.items()) or "none"
    refused = ", ".join(f"{count} {reason}" for reason, count in report.refused.items()) or "none"
    rate = f"{report.approval} % of the transfers took effect" if report.approval else "nothing was asked for"
    balance_status = (
        "debits equal credits" if report.is_even else "DEBITS AND CREDITS DIFFER: run `posting-engine reconcile`"
    )
    ages = ", ".join(f"{count} for {days} days" for days, count in report.reserved.items()) or "none"
    reserved = f"open reservations at its end: {ages}"
    return [f"took effect: {kinds}", f"refused: {refused}", _duplicates(report), f"{rate}; {balance_status}", reserved]


def _duplicates(report: Report) -> str:
    if report.duplicates is None:
        return "suppressed duplicates: not counted, as an older version ran"
    prefix = "at least " if report.duplicates_partial else ""
    reason = ", as the leader changed, or an older version ran" if prefix else ""
    return f"suppressed duplicates: {prefix}{report.duplicates}{reason}"


def listed(report: Report) -> list[tuple[str, Sequence[LateTransfer], int]]:
    """Return (title, transfers, total count) for each list of backdated transfers in the report."""
    sections = [("booked in this day, dated before it", report.late, report.late_count)]
    if report.known_at != report.date:
        title = f"booked later, until the end of {report.known_at}, and dated in this day or before"
        sections.append((title, report.later, report.later_count))
    return sections


def restated_cells(report: Report) -> list[tuple[str, ...]]:
    """Format a table row for each balance that later backdated bookings changed."""
    return [
        (line.ledger.code, str(line.code), *(amount_text(amount, line.ledger.scale) for amount in sums))
        for line in report.lines
        if line.later
        for sums in [(line.closing, line.closing + line.later, line.later)]
    ]


UNMATCHED: Final = "not matched with the banks' statements at its end, by age in days"
RESTATED_COLUMNS: Final = ("ledger", "code", "closing", "restated", "difference")
LATE_COLUMNS: Final = ("dated", "booked", "debit", "credit", "amount", "ledger", "transfer")
CUT_COLUMNS: Final = ("group", "closed by log record", "state hash")


def late_cells(one: LateTransfer, ledgers: Mapping[int, Ledger]) -> tuple[str, ...]:
    """Format a late transfer as a table row. A reversal's accounts are swapped to show the direction of the money."""
    ledger, sides = ledgers[one.ledger], (one.debit_account, one.credit_account)
    debit, credit = reversed(sides) if one.kind == TransferKind.TRANSFER_KIND_REVERSE else sides
    return (
        time_text(one.effective_at),
        time_text(one.timestamp),
        id_text(debit),
        id_text(credit),
        amount_text(unsigned(one.amount), ledger.scale),
        ledger.code,
        id_text(one.id),
    )


def cut_cells(group: GroupDay) -> tuple[str, ...]:
    """Format the log index and state hash that identify a group's state at the cutoff."""
    return str(group.group), str(group.log_index), group.state_hash.hex()


def report_json(report: Report) -> dict[str, object]:
    """Convert the report to JSON output."""
    restated = {
        "known_at": report.known_at,
        "differences": [dict(zip(RESTATED_COLUMNS, row, strict=True)) for row in restated_cells(report)],
        "transfers": [_late_json(transfer, report.ledgers) for transfer in report.later],
        "count": report.later_count,
    }
    unmatched: dict[str, object] = (
        {"unmatched": [unmatched_json(summary) for summary in report.unmatched]} if report.unmatched else {}
    )
    fields: dict[str, object] = {
        "day": report.date,
        "from": time_text(report.groups[0].begin + 1) if report.groups[0].begin else None,
        "until": time_text(report.groups[0].cut + 1),
        "trial_balance": [_line_json(line) for line in report.lines],
        "balanced": report.is_even,
        "took_effect": report.kinds,
        "refused": report.refused,
        "approval_percent": report.approval or None,
        "duplicates": report.duplicates,
        "duplicates_partial": report.duplicates_partial,
        "open_reservations": report.reserved,
        "late": {
            "transfers": [_late_json(transfer, report.ledgers) for transfer in report.late],
            "count": report.late_count,
        },
        "restated": restated if report.known_at != report.date else None,
        "groups": [
            dict(zip(("group", "log_index", "state_hash"), cut_cells(group), strict=True)) for group in report.groups
        ],
    }
    return fields | unmatched


def _line_json(line: Line) -> dict[str, object]:
    return dict(zip(COLUMNS, cells(line), strict=True))


def _late_json(one: LateTransfer, ledgers: Mapping[int, Ledger]) -> dict[str, object]:
    return dict(zip(LATE_COLUMNS, late_cells(one, ledgers), strict=True))


def report_csv(report: Report) -> str:
    """Format the trial balance as CSV.

    The day's duplicate count appears only in the first row, so that the column's sum is correct.
    """
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)
    is_restated = report.known_at != report.date
    writer.writerow(("day", *COLUMNS, "duplicates", *["restated"] * is_restated))
    for index, line in enumerate(report.lines):
        restated = [amount_text(line.closing + line.later, line.ledger.scale)] * is_restated
        ledger, *numbers = cells(line)
        writer.writerow((report.date, as_cell(ledger), *numbers, None if index else report.duplicates, *restated))
    return buffer.getvalue()


# The HTML report is one self-contained page that uses the console's style sheet.

STYLE: Final = Path(__file__).parents[2] / "apps" / "console" / "static" / "console.css"
PRINTED: Final = """
svg { display: block; width: 100%; height: .7rem; }
.bars td:last-child { width: 45%; }
@media print { :root { font-size: 10px; } section { border: 0; padding: 0; } tr { break-inside: avoid; } }
"""
NUMBERS: Final = frozenset(
    ["code", "opening", "debits", "credits", "closing", "amount", "restated", "difference", *UNMATCHED_COLUMNS[2:]]
)
WIDTH: Final = 1000
"""Width of the longest bar, in SVG units."""
_BAR: Final = (
    f'<svg viewBox="0 0 {WIDTH} 10" preserveAspectRatio="none">'
    '<rect width="{}" height="10" fill="var(--line-1)"/></svg>'
)


def report_page(report: Report) -> str:
    """Render the report as a self-contained HTML page."""
    title = f"Business day {report.date}"
    parts = [
        f"<h1>{_text(title)} <small>{_text(period(report))}</small></h1>",
        _section("Trial balance", _table(COLUMNS, map(cells, report.lines))),
        *(_section(f"Moved in {ledger.code}, by account code", _moved(report, ledger)) for ledger in _ledgers(report)),
        _section("Transfers", "".join(f"<p>{_text(line)}</p>" for line in figures(report)) + _counted(report.kinds)),
        _section("Refused, by reason", _counted(report.refused)) if report.refused else "",
    ]
    if report.known_at != report.date:
        parts.append(
            _section(
                f"Restated as known at the end of {report.known_at}", _table(RESTATED_COLUMNS, restated_cells(report))
            )
        )
    for heading, transfers, count in listed(report):
        rows = [late_cells(transfer, report.ledgers) for transfer in transfers]
        parts.append(_section(f"{heading}: {count}", _table(LATE_COLUMNS, rows) if rows else ""))
    if report.unmatched:
        parts.append(_section(UNMATCHED, _table(UNMATCHED_COLUMNS, map(unmatched_cells, report.unmatched))))
    parts.append(_section("The cut", _table(CUT_COLUMNS, map(cut_cells, report.groups))))
    style = STYLE.read_text() + PRINTED
    head = f'<meta charset="utf-8"><title>{_text(title)}</title><style>{style}</style>'
    return (
        f'<!doctype html>\n<html lang="en"><head>{head}</head>\n<body><main>\n{"".join(parts)}</main></body></html>\n'
    )


def _section(heading: str, content: str) -> str:
    return f"<section><h2>{_text(heading[:1].upper() + heading[1:])}</h2>{content}</section>\n"


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    classes = [' class="n"' if column in NUMBERS else "" for column in columns]
    head = "".join(f"<th{style}>{_text(column)}</th>" for style, column in zip(classes, columns, strict=True))
    body = "".join(
        f"<tr>{''.join(f'<td{style}>{_text(cell)}</td>' for style, cell in zip(classes, row, strict=True))}</tr>\n"
        for row in with_names(columns, list(rows))
    )
    return f"<table><thead><tr>{head}</tr></thead><tbody>\n{body}</tbody></table>"


def _ledgers(report: Report) -> list[Ledger]:
    """Return the ledgers that had any debit or credit during the day."""
    return [*{line.ledger.ledger: line.ledger for line in report.lines if line.debits or line.credits}.values()]


def _moved(report: Report, ledger: Ledger) -> str:
    lines = [line for line in report.lines if line.ledger.ledger == ledger.ledger]
    moved = [(line.code, line.debits + line.credits) for line in lines]
    return _bars([(str(code), amount_text(units, ledger.scale), units) for code, units in moved])


def _counted(counts: Mapping[str, int]) -> str:
    return _bars([(name, str(count), count) for name, count in counts.items()])


def _bars(values: Sequence[tuple[str, str, int]]) -> str:
    """Render a bar chart of (name, formatted value, value) rows, scaled so that the largest value fills the width."""
    largest = max((value for _, _, value in values), default=0) or 1
    rows = "".join(
        f'<tr><td>{_text(name)}</td><td class="n">{_text(label)}</td>'
        f"<td>{_BAR.format(value * WIDTH // largest)}</td></tr>\n"
        for name, label, value in values
    )
    return f'<table class="bars"><tbody>\n{rows}</tbody></table>'


def _text(text: str) -> str:
    return escape(as_text(text))
