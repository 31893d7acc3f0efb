"""The report of a closed business day: all groups' parts as one, which never changes, as text, JSON and CSV."""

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
"""Late transfers that people are shown; the other forms have all that the groups name."""
AGES: Final = {0: "0-1", 2: "2-7", 8: "8-30"}
"""Days, by the least of them; what is older has no most."""
_PER_MILLE: Final = 1000


class Line(NamedTuple):
    """One account code of a ledger, in minor units; balances are credits less debits."""

    ledger: Ledger
    code: int
    opening: int
    debits: int
    credits: int
    closing: int
    later: int


class Report(NamedTuple):
    """A business day."""

    date: str
    known_at: str
    """Until the end of which later bookings are told; the day itself: none are."""
    groups: Sequence[GroupDay]
    """Those there were."""
    lines: Sequence[Line]
    """By ledger and code."""
    kinds: Mapping[str, int]
    """How many transfers of each kind took effect, and how many reservations expired."""
    refused: Mapping[str, int]
    """By reason, the most frequent first."""
    late: Sequence[LateTransfer]
    later: Sequence[LateTransfer]
    late_count: int
    later_count: int
    reserved: Mapping[str, int]
    """How many reservations were open at the day's end, by their age in days."""
    ledgers: Mapping[int, Ledger]
    duplicates: int | None
    """Transfers that came again, and moved nothing; None: no group counted them."""
    duplicates_partial: bool
    """Whether some were not counted, as a leader was of an older version."""
    is_even: bool
    """Whether each ledger sums to zero, and nothing is lost between the groups."""
    unmatched: Sequence[Unmatched] = ()
    """What was open between accounts and their banks' statements."""

    @property
    def posted(self) -> int:
        """Transfers that took effect."""
        return sum(count for kind, count in self.kinds.items() if kind != _EXPIRED)

    @property
    def approval(self) -> str:
        """Of all transfers those that took effect, in per cent, rounded down to a tenth; empty without any."""
        asked = self.posted + sum(self.refused.values())
        return amount_text(self.posted * _PER_MILLE // asked, 1) if asked else ""


_EXPIRED: Final = "EXPIRED"


def report_of(date: str, known_at: str, groups: Sequence[GroupDay], today: Mapping[int, Ledger]) -> Report:
    """Join the groups' parts.

    today: the ledgers as they are now, for groups that do not tell how they were. Of groups that closed the day before
    and behind a change, the first one has the word.

    What `match` keeps of banks' statements is no business of the day: it is neither counted nor in the trial balance,
    and must be even all the same.
    """
    ledgers = {**today, **{one.ledger: one for group in reversed(groups) for one in group.ledgers}}
    of_banks = {number for number, one in ledgers.items() if is_of_statements(one.code)}
    kinds, refused = Counter[str](), Counter[str]()
    for one in (one for group in groups for one in group.counts):
        count = one.count - sum(part.count for part in one.ledgers if part.ledger in of_banks)
        if not count:
            continue
        kind = TransferKind.Name(one.kind).removeprefix("TRANSFER_KIND_") if one.kind else _EXPIRED
        if one.outcome == Outcome.OUTCOME_POSTED:
            kinds[kind] += count
        else:
            refused[Outcome.Name(one.outcome).removeprefix("OUTCOME_")] += count
    counted = [group.duplicates for group in groups if group.HasField("duplicates")]
    sums = defaultdict[tuple[int, bool], int](int)
    lines = [line for group in groups for line in group.lines]
    for line in lines:
        sums[line.ledger, line.in_transit] += signed(line.closing)
    return Report(
        date,
        known_at,
        [group for group in groups if group.state_hash],
        _lines((one for one in lines if not one.in_transit and one.ledger not in of_banks), ledgers),
        dict(sorted(kinds.items())),
        dict(sorted(refused.items(), key=lambda one: (-one[1], one[0]))),
        _in_order(one for group in groups for one in group.late),
        _in_order(one for group in groups for one in group.later),
        sum(group.late_count for group in groups),
        sum(group.later_count for group in groups),
        _ages(one for group in groups for one in group.open_reservations),
        ledgers,
        sum(counted) if counted else None,
        any(group.duplicates_partial for group in groups) or 0 < len(counted) < len(groups),
        not any(sums.values()),
    )


def _lines(lines: Iterable[DayLine], ledgers: Mapping[int, Ledger]) -> list[Line]:
    sums = defaultdict[tuple[int, int], list[int]](lambda: [0] * 5)
    for one in lines:
        added = (
            *map(unsigned, (one.debits, one.credits)),
            *map(signed, (one.opening, one.closing, one.later)),
        )
        sums[one.ledger, one.code] = [
            before + more for before, more in zip(sums[one.ledger, one.code], added, strict=True)
        ]
    return [
        Line(ledgers[ledger], code, opening, debits, credits_, closing, later)
        for (ledger, code), (debits, credits_, opening, closing, later) in sorted(sums.items())
        if debits or credits_ or opening or closing or later  # else only groups that gave each other accounts have it
    ]


def _ages(found: Iterable[ReservationAge]) -> dict[str, int]:
    counts = Counter[int]()
    for one in found:
        counts[one.days] += one.count
    return {AGES.get(days, f"{days} or more"): count for days, count in sorted(counts.items())}


def _in_order(found: Iterable[LateTransfer]) -> list[LateTransfer]:
    return sorted(found, key=lambda one: (one.timestamp, one.id))


def print_report(report: Report) -> None:
    """Print it for people."""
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
    for title, found, count in listed(report):
        say("")
        say(f"{title}: {count}")
        if found:
            print_table(LATE_COLUMNS, [late_cells(one, report.ledgers) for one in found[:SHOWN]], numbers=["amount"])
        if count > SHOWN:
            say(f"... and {count - SHOWN} more: --json has them")
    if report.unmatched:
        say("")
        say(UNMATCHED)
        print_table(UNMATCHED_COLUMNS, map(unmatched_cells, report.unmatched), numbers=UNMATCHED_COLUMNS[2:])
    say("")
    print_table(CUT_COLUMNS, map(cut_cells, report.groups))


def period(report: Report) -> str:
    """Say from when to when it went."""
    begin, end = report.groups[0].begin, time_text(report.groups[0].cut + 1)
    return f"from {time_text(begin + 1)} to {end}" if begin else f"from the beginning to {end}"


def cells(line: Line) -> tuple[str, ...]:
    """Write a line in units of its ledger."""
    scale = line.ledger.scale
    return line.ledger.code, str(line.code), *(amount_text(one, scale) for one in line[2:6])


def figures(report: Report) -> list[str]:
    """Say what was asked for, and how that ended."""
    kinds = ", ".join(f"{count} {kind}" for kind, count in report.kinds.items()) or "none"
    refused = ", ".join(f"{count} {reason}" for reason, count in report.refused.items()) or "none"
    rate = f"{report.approval} % of the transfers took effect" if report.approval else "nothing was asked for"
    even = "debits equal credits" if report.is_even else "DEBITS AND CREDITS DIFFER: run `posting-engine reconcile`"
    ages = ", ".join(f"{count} for {days} days" for days, count in report.reserved.items()) or "none"
    reserved = f"open reservations at its end: {ages}"
    return [f"took effect: {kinds}", f"refused: {refused}", _duplicates(report), f"{rate}; {even}", reserved]


def _duplicates(report: Report) -> str:
    if report.duplicates is None:
        return "suppressed duplicates: not counted, as an older version ran"
    least = "at least " if report.duplicates_partial else ""
    why = ", as the leader changed, or an older version ran" if least else ""
    return f"suppressed duplicates: {least}{report.duplicates}{why}"


def listed(report: Report) -> list[tuple[str, Sequence[LateTransfer], int]]:
    """Return what is late, each with its title and how many there are."""
    found = [("booked in this day, dated before it", report.late, report.late_count)]
    if report.known_at != report.date:
        title = f"booked later, until the end of {report.known_at}, and dated in this day or before"
        found.append((title, report.later, report.later_count))
    return found


def restated_cells(report: Report) -> list[tuple[str, ...]]:
    """Write the balances that later bookings change."""
    return [
        (line.ledger.code, str(line.code), *(amount_text(one, line.ledger.scale) for one in sums))
        for line in report.lines
        if line.later
        for sums in [(line.closing, line.closing + line.later, line.later)]
    ]


UNMATCHED: Final = "not matched with the banks' statements at its end, by age in days"
RESTATED_COLUMNS: Final = ("ledger", "code", "closing", "restated", "difference")
LATE_COLUMNS: Final = ("dated", "booked", "debit", "credit", "amount", "ledger", "transfer")
CUT_COLUMNS: Final = ("group", "closed by log record", "state hash")


def late_cells(one: LateTransfer, ledgers: Mapping[int, Ledger]) -> tuple[str, ...]:
    """Write a late transfer. A reversal names the accounts as its original does, and moves the other way."""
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
    """Write by what a group's part is known again."""
    return str(group.group), str(group.log_index), group.state_hash.hex()


def report_json(report: Report) -> dict[str, object]:
    """Return it for programs."""
    restated = {
        "known_at": report.known_at,
        "differences": [dict(zip(RESTATED_COLUMNS, one, strict=True)) for one in restated_cells(report)],
        "transfers": [_late_json(one, report.ledgers) for one in report.later],
        "count": report.later_count,
    }
    unmatched: dict[str, object] = (
        {"unmatched": [unmatched_json(one) for one in report.unmatched]} if report.unmatched else {}
    )
    found: dict[str, object] = {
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
        "late": {"transfers": [_late_json(one, report.ledgers) for one in report.late], "count": report.late_count},
        "restated": restated if report.known_at != report.date else None,
        "groups": [
            dict(zip(("group", "log_index", "state_hash"), cut_cells(one), strict=True)) for one in report.groups
        ],
    }
    return found | unmatched


def _line_json(line: Line) -> dict[str, object]:
    return dict(zip(COLUMNS, cells(line), strict=True))


def _late_json(one: LateTransfer, ledgers: Mapping[int, Ledger]) -> dict[str, object]:
    return dict(zip(LATE_COLUMNS, late_cells(one, ledgers), strict=True))


def report_csv(report: Report) -> str:
    """Write the trial balance for spreadsheets. The day's duplicates are in the first line alone, so that the column
    adds up to them."""
    written = io.StringIO(newline="")
    rows = csv.writer(written)
    is_restated = report.known_at != report.date
    rows.writerow(("day", *COLUMNS, "duplicates", *["restated"] * is_restated))
    for place, line in enumerate(report.lines):
        restated = [amount_text(line.closing + line.later, line.ledger.scale)] * is_restated
        ledger, *numbers = cells(line)
        rows.writerow((report.date, as_cell(ledger), *numbers, None if place else report.duplicates, *restated))
    return written.getvalue()


# The report of a closed business day as one page to print and keep: in the console's style, with nothing to load.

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
"""Of the longest bar."""
_BAR: Final = (
    f'<svg viewBox="0 0 {WIDTH} 10" preserveAspectRatio="none">'
    '<rect width="{}" height="10" fill="var(--line-1)"/></svg>'
)


def report_page(report: Report) -> str:
    """Return the page."""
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
    for heading, found, count in listed(report):
        rows = [late_cells(one, report.ledgers) for one in found]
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
    head = "".join(f"<th{which}>{_text(column)}</th>" for which, column in zip(classes, columns, strict=True))
    body = "".join(
        f"<tr>{''.join(f'<td{which}>{_text(cell)}</td>' for which, cell in zip(classes, row, strict=True))}</tr>\n"
        for row in with_names(columns, list(rows))
    )
    return f"<table><thead><tr>{head}</tr></thead><tbody>\n{body}</tbody></table>"


def _ledgers(report: Report) -> list[Ledger]:
    """Return the ledgers in which something moved."""
    return [*{line.ledger.ledger: line.ledger for line in report.lines if line.debits or line.credits}.values()]


def _moved(report: Report, ledger: Ledger) -> str:
    lines = [line for line in report.lines if line.ledger.ledger == ledger.ledger]
    moved = [(line.code, line.debits + line.credits) for line in lines]
    return _bars([(str(code), amount_text(units, ledger.scale), units) for code, units in moved])


def _counted(counts: Mapping[str, int]) -> str:
    return _bars([(name, str(count), count) for name, count in counts.items()])


def _bars(values: Sequence[tuple[str, str, int]]) -> str:
    """Draw a bar for each (name, value as text, value), the longest as wide as there is room."""
    most = max((value for _, _, value in values), default=0) or 1
    rows = "".join(
        f'<tr><td>{_text(name)}</td><td class="n">{_text(told)}</td>'
        f"<td>{_BAR.format(value * WIDTH // most)}</td></tr>\n"
        for name, told, value in values
    )
    return f'<table class="bars"><tbody>\n{rows}</tbody></table>'


def _text(text: str) -> str:
    return escape(as_text(text))
