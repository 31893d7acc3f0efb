"""Safety checks for `match repair`, which posts a transfer to correct a discrepancy between a statement and the ledger.
They look for signs that the money is already booked in another form.

The bank and the ledger can record one payment differently in more ways than can be listed: in parts, in a batch, or net
of charges. The main check therefore assumes the worst case, that every open amount that could be the same money is the
same money. It passes only if the repair would still reduce the real difference, and `--checked` overrides it. Checks
that find a specific lookalike need `--anyway`.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date, timedelta
from typing import Final, NamedTuple

from apps.matching.entries import EntryTable, ReferenceKey
from apps.matching.lines import (
    FEE_TEXT_PREFIX,
    LineKind,
    StoredLine,
    have_compatible_references,
    is_bank_line,
    is_fee_or_interest,
)
from apps.matching.matcher import (
    EARLY_DAYS,
    NEAR_DAYS,
    SETTLED_STATES,
    UNMATCHED_STATES,
    MatchResult,
    MatchState,
    OpenItem,
)
from apps.matching.suggestions import (
    DEDUCTION_PERCENT_MAX,
    RUN_DAYS_MAX,
    SUGGESTION_WINDOW_DAYS,
    ExhaustiveSumSearch,
    SumTerm,
)
from postingengine.common.id_bytes import IdBytes

REPAIRED_PARTS_MAX: Final = 8
"""The maximum number of already corrected statement lines that are tested as instalments of one ledger entry.

The lines with the nearest dates are used. With more lines, some would add up to the entry by chance.
"""
SUM_RATIO_MAX, FEE_ESTIMATE_RATIO_MAX = 100, 2
"""How many times larger than an unmatched amount a combined payment may be, and still be assumed to contain that
amount.

`FEE_ESTIMATE_RATIO_MAX` applies instead of `SUM_RATIO_MAX` to a bank's fee or interest, which the ledger may have
booked as an estimate.
"""
SIMILAR_AMOUNT_RATIO_MAX: Final = 10
"""Unmatched amounts up to this many times a discrepancy's amount are assumed to be possible parts of the same combined
payment.
"""
CHARGE_PERCENT_MAX: Final = 15
"""Largest shortfall of a statement line against its ledger entry, in percent, that counts as a bank charge.

A line that falls short by more may be a first instalment.
"""
WEEKDAYS: Final = 5
_DIGIT: Final = re.compile(r"[0-9]")
_SERIAL_REFERENCE_SHAPE: Final = re.compile(r"[^\W\d_]{2}.*000")
"""Matches an invoice or order number whose digits have been replaced by zeros, such as `inv-0000`.

A bank's own references rarely match.
"""


class RepairObjection(NamedTuple):
    """A reason not to post a correcting transfer for a discrepancy between a statement and the ledger."""

    message: str
    """The message for the user, including what to do instead."""
    is_likely: bool
    """True if specific evidence suggests that the correction would be wrong.

    False if that merely cannot be ruled out.
    """


class OpenAmount(NamedTuple):
    """An amount in the ledger or on the bank statement that has no known counterpart in the other."""

    side: str
    """Where the amount appears: `entry` or `reservation` for our ledger, or `line` for the bank statement."""
    id: bytes
    amount: int
    """Amount in minor units, positive if money came in."""
    reference: ReferenceKey = ""
    is_fee_or_interest: bool = False
    """Whether the bank labels the amount as its own fee or interest."""


def check_repair(
    result: MatchResult,
    lines: Sequence[StoredLine],
    entries: EntryTable,
    item: OpenItem,
    reserved: Iterable[OpenAmount] = (),
) -> Iterator[RepairObjection]:
    """Yield the reasons not to post a correcting transfer for a discrepancy between a statement and the ledger."""
    free_entries = [
        index
        for index, state in enumerate(result.entries)
        if state in UNMATCHED_STATES and index not in entries.repairs
    ]
    yield from _check_money_in_side(result, lines, entries, item, free_entries)
    open_amounts, in_transit = [_item_to_open_amount(lines, entries, item)], list[int]()
    if item.lines:
        line = lines[item.lines[0]]
        in_transit = _find_entries_in_transit(result, lines, entries, line)
        if not item.entries:
            yield from _check_csv_overlap(result, lines, line)
            yield from _check_last_instalment(result, lines, entries, line, free_entries)
        else:
            yield from _check_accidental_link(entries, line, free_entries)
            has_same_reference = line.reference and all(entries.keys[index] == line.reference for index in item.entries)
            percent = CHARGE_PERCENT_MAX if has_same_reference and item.difference < 0 else DEDUCTION_PERCENT_MAX
            # The reference may have matched by chance.
            if 100 * abs(item.difference) > percent * abs(line.amount):
                open_amounts.append(_line_to_open_amount(line))
    # An amount with an exact counterpart on the other side is accounted for, so it cannot explain this item.
    unpaired_items = (
        linked_item
        for linked_item in result.linked_items
        if linked_item.lines and linked_item != item and not result.suggested.has_first_choice(linked_item.lines[0])
    )
    our_entries = (
        entry
        for entry in (*free_entries, *in_transit)
        if entry not in item.entries and not result.suggested.is_first_choice(entry)
    )
    other_amounts = [
        *(_item_to_open_amount(lines, entries, candidate) for candidate in unpaired_items),
        *(_entry_to_open_amount(entries, candidate) for candidate in our_entries),
        *reserved,
    ]
    for open_amount in open_amounts:
        yield from _check_counterparts(open_amount, _find_possible_counterparts(open_amount, other_amounts))


def check_statement_coverage(
    entries: EntryTable, item: OpenItem, gaps: Iterable[tuple[date, date]], last_covered_day: date, grace_days: int
) -> Iterator[RepairObjection]:
    """Yield objections to correcting a discrepancy if statements that are not imported yet could still report its
    ledger entry.

    `gaps` holds the first and last day of each period that the files omit. `last_covered_day` is the last day that the
    files cover.
    """
    if not item.entries or item.difference * entries.amounts[item.entries[0]] > 0:
        return
    day = entries.day(item.entries[0])
    for first_day, last_day in gaps:
        if first_day - timedelta(days=NEAR_DAYS) <= day <= last_day:
            yield RepairObjection(
                f"lines from {first_day} to {last_day} are missing, and may include it: import their file",
                is_likely=True,
            )
    entry_amount, difference = abs(entries.amounts[item.entries[0]]), abs(item.difference)
    is_part = bool(item.lines) and CHARGE_PERCENT_MAX * entry_amount < 100 * difference < 100 * entry_amount
    if (is_part or not item.lines) and item.entries[0] not in entries.repairs:
        weekdays_passed = sum(
            (last_covered_day - timedelta(days=days_back)).weekday() < WEEKDAYS
            for days_back in range((last_covered_day - day).days)
        )
        if day > last_covered_day or weekdays_passed < grace_days:
            yield RepairObjection(
                f"the statements end on {last_covered_day}, and a later one may include it: wait for that statement",
                is_likely=False,
            )


def check_withdrawn_line(
    entries: EntryTable, item: OpenItem, withdrawn: Iterable[StoredLine], covered_days: Collection[date]
) -> Iterator[RepairObjection]:
    """Yield an objection if the discrepancy is an earlier correction whose statement line was withdrawn, and no
    imported file covers that line's day.

    The earlier correction may then still be right. `covered_days` are the days that the imported files cover now.
    """
    if item.lines or item.entries[0] not in entries.repairs:
        return
    day = next((line.day for line in withdrawn if item.entries[0] in entries.find_by_key(line.id)), None)
    if day is not None and not min(covered_days, default=date.max) <= day <= max(covered_days, default=date.min):
        reason = f"the entry repaired a line of {day} that was withdrawn, and no imported file covers that day now"
        yield RepairObjection(f"{reason}: import a file that does", is_likely=False)


def is_duplicate_of_repair(
    result: MatchResult, lines: Sequence[StoredLine], entries: EntryTable, item: OpenItem
) -> bool:
    """Return whether the discrepancy is a ledger entry that duplicates an earlier correction, which `match repair`
    posted for a statement line of the same day and amount.
    """
    if item.lines or item.state is not MatchState.DUPLICATE:
        return False
    repaired_lines = (
        lines[index] for entry in entries.repairs for index in result.settled_lines_by_entry.get(entry, ())
    )
    day = entries.day(item.entries[0])
    return any(line.amount == -item.difference and line.day == day for line in repaired_lines)


def _item_to_open_amount(lines: Sequence[StoredLine], entries: EntryTable, item: OpenItem) -> OpenAmount:
    """Return a discrepancy's unexplained amount, attributed to the bank statement or to the ledger, whichever shows
    more money.
    """
    if item.lines and item.difference * lines[item.lines[0]].amount > 0:
        return _line_to_open_amount(lines[item.lines[0]])._replace(amount=item.difference)
    return _entry_to_open_amount(entries, item.entries[0])._replace(amount=-item.difference)


def _line_to_open_amount(line: StoredLine) -> OpenAmount:
    return OpenAmount("line", line.id, line.amount, line.reference, is_fee_or_interest(line))


def _entry_to_open_amount(entries: EntryTable, index: int) -> OpenAmount:
    return OpenAmount("entry", entries.id(index), entries.amounts[index], entries.keys[index])


def _find_entries_in_transit(
    result: MatchResult, lines: Sequence[StoredLine], entries: EntryTable, line: StoredLine
) -> list[int]:
    """Return the ledger entries dated before the first statement that may still have been in transit shortly before the
    line's date.

    The result is empty if all entries from before the first statement add up to its opening balance.
    """
    earlier_entries = [index for index, state in enumerate(result.entries) if state is MatchState.EARLIER]
    if sum(entries.amounts[member] for member in earlier_entries) == sum(
        member.amount for member in lines if member.kind == LineKind.OPENING
    ):
        return []
    return [entry for entry in earlier_entries if entries.days[entry] >= line.day.toordinal() - EARLY_DAYS]


def _find_possible_counterparts(subject: OpenAmount, others: Iterable[OpenAmount]) -> list[OpenAmount]:
    """Return the unmatched amounts that could contain some or all of the same money as `subject`.

    If `subject` is a statement line, the candidates are ledger amounts, and vice versa. They must move money in the
    same direction as `subject`.

    A candidate is excluded if its reference is another number of the same series, such as INV-1002 for INV-1001. It is
    also excluded if it is far larger than `subject` and the similar unmatched amounts together.
    """
    same_direction = [candidate for candidate in others if candidate.amount * subject.amount > 0]
    same_side = (
        candidate
        for candidate in same_direction
        if (candidate.side == "line", candidate.is_fee_or_interest)
        == (subject.side == "line", subject.is_fee_or_interest)
    )
    similar_total = sum(
        candidate.amount
        for candidate in same_side
        if abs(candidate.amount) <= SIMILAR_AMOUNT_RATIO_MAX * abs(subject.amount)
    )
    amount_max = abs(subject.amount + similar_total) * (
        FEE_ESTIMATE_RATIO_MAX if subject.is_fee_or_interest else SUM_RATIO_MAX
    )
    opposite_side = (
        candidate
        for candidate in same_direction
        if (candidate.side == "line") != (subject.side == "line") and abs(candidate.amount) <= amount_max
    )
    return [
        candidate for candidate in opposite_side if not _is_other_serial_number(subject.reference, candidate.reference)
    ]


def _is_other_serial_number(reference: ReferenceKey, other: ReferenceKey) -> bool:
    """Return whether two references are different numbers of one series, such as INV-1001 and INV-1002."""
    if not (isinstance(reference, str) and isinstance(other, str)) or reference.casefold() == other.casefold():
        return False
    shape = _DIGIT.sub("0", reference.casefold())
    return shape == _DIGIT.sub("0", other.casefold()) and bool(_SERIAL_REFERENCE_SHAPE.search(shape))


def _check_counterparts(subject: OpenAmount, others: Sequence[OpenAmount]) -> Iterator[RepairObjection]:
    """Yield an objection if the possible counterparts in `others` add up to at least half of the unmatched amount,
    because a correction could then widen the real difference.
    """
    if not others or 2 * sum(abs(counterpart.amount) for counterpart in others) < abs(subject.amount):
        return
    closest = min(
        others,
        key=lambda counterpart: (
            abs(counterpart.amount) < abs(subject.amount),
            abs(counterpart.amount - subject.amount),
        ),
    )
    reason = f"the item may be a part of the open {closest.side} {IdBytes(closest.id)}, or all of it with charges"
    if len(others) > 1:
        reason += f", or some of {len(others)} open {'entries' if subject.side == 'line' else 'lines'}"
    advice = "commit that first" if closest.side == "reservation" else "`match accept` each line as it comes"
    yield RepairObjection(f"{reason}: if so, {advice}", is_likely=False)


def find_opposite_sign_items(result: MatchResult, entries: EntryTable) -> list[OpenItem]:
    """Return the discrepancies whose statement lines and ledger entries have equal amounts with opposite signs, which
    suggests a wrong `--money-in` setting.

    The result is empty if any existing match confirms that setting.
    """
    if any(index not in entries.repairs for index in result.settled_lines_by_entry):
        return []
    differing_items = (item for item in result.linked_items if item.state is MatchState.AMOUNT_DIFFERS)
    return [
        item
        for item in differing_items
        if item.difference == -2 * sum(entries.amounts[index] for index in item.entries)
    ]


def _check_money_in_side(
    result: MatchResult, lines: Sequence[StoredLine], entries: EntryTable, item: OpenItem, free_entries: Iterable[int]
) -> Iterator[RepairObjection]:
    if any(index not in entries.repairs for index in result.settled_lines_by_entry):
        return
    if item.lines:
        day = lines[item.lines[0]].day.toordinal()
        opposite_amounts = ((entries.days[index], -entries.amounts[index]) for index in free_entries)
    else:
        day = entries.days[item.entries[0]]
        opposite_amounts = (
            (lines[linked_item.lines[0]].day.toordinal(), linked_item.difference)
            for linked_item in result.linked_items
            if linked_item.lines
        )
    is_linked = item in find_opposite_sign_items(result, entries)
    if is_linked or any(
        amount == item.difference and abs(other_day - day) <= NEAR_DAYS for other_day, amount in opposite_amounts
    ):
        reason = "the other side has this amount with the opposite sign, and nothing matches: was --money-in wrong?"
        yield RepairObjection(f"{reason} If the entry is wrong, reverse it", is_linked)


def _check_csv_overlap(result: MatchResult, lines: Sequence[StoredLine], line: StoredLine) -> Iterator[RepairObjection]:
    """Yield an objection if the same booking may have been imported twice, from a bank's CSV export and from its
    statement.

    CSV rows without a payout or a fee do not itemize a bank line. They are bank lines themselves.
    """
    rows = [index for index, other in enumerate(lines) if not is_bank_line(other) and not other.batch]
    if (
        line.batch
        or not rows
        or any(lines[other].kind == LineKind.PAYOUT or FEE_TEXT_PREFIX in lines[other].text for other in rows)
    ):
        return
    bank_lines = [other for other in lines if is_bank_line(other)]
    nearby_lines = [
        other for other in bank_lines if other.kind == LineKind.BANK and other != line and _is_near(other, line)
    ]
    if is_bank_line(line):
        booked_lines = [
            lines[other] for other in rows if result.lines[other] in SETTLED_STATES and _is_near(lines[other], line)
        ]
        unmatched_amounts = Counter(other.amount for other in booked_lines) - Counter(
            other.amount for other in nearby_lines
        )
        overlapping_lines = [other for other in booked_lines if unmatched_amounts[other.amount]]
        is_covered = any(other.day == line.day and other.amount * line.amount > 0 for other in overlapping_lines)
    else:
        overlapping_lines = nearby_lines
        is_covered = bool(bank_lines) and min(other.day for other in bank_lines) <= line.day <= max(
            other.day for other in bank_lines
        )
    if is_covered or any(
        other.amount == line.amount and have_compatible_references(other, line) for other in overlapping_lines
    ):
        reason = "a statement and a CSV file both cover these days, and may report this payment twice"
        yield RepairObjection(f"{reason}: withdraw the CSV file with --forget", is_likely=True)


def _is_near(line: StoredLine, other: StoredLine, days: int = NEAR_DAYS) -> bool:
    return abs((line.day - other.day).days) <= days


def _check_last_instalment(
    result: MatchResult, lines: Sequence[StoredLine], entries: EntryTable, line: StoredLine, free_entries: Iterable[int]
) -> Iterator[RepairObjection]:
    """Yield an objection if this statement line and some lines that were already repaired add up to an unmatched ledger
    entry, so that they may be its instalments.
    """
    repaired_lines = {index for entry in entries.repairs for index in result.settled_lines_by_entry.get(entry, ())}
    instalment_lines = [
        part_line
        for part_line in repaired_lines
        if lines[part_line].amount * line.amount > 0 and _is_near(lines[part_line], line, RUN_DAYS_MAX)
    ]
    instalment_lines.sort(key=lambda index: (abs((lines[index].day - line.day).days), index))
    sums = ExhaustiveSumSearch(
        SumTerm(0, lines[index].amount, (index,)) for index in instalment_lines[:REPAIRED_PARTS_MAX]
    )
    larger_entries = (entry for entry in free_entries if (entries.amounts[entry] - line.amount) * line.amount > 0)
    for larger_entry in larger_entries if instalment_lines and line.kind not in (LineKind.FEE, LineKind.PAYOUT) else ():
        is_near = abs(entries.days[larger_entry] - line.day.toordinal()) <= RUN_DAYS_MAX
        if is_near and (combination := sums.find(entries.amounts[larger_entry] - line.amount)):
            line_ids = " and ".join(str(IdBytes(lines[term.indexes[0]].id)) for term in combination)
            reason = (
                f"together with the repaired lines {line_ids} it adds up to the open entry "
                f"{IdBytes(entries.id(larger_entry))}"
            )
            yield RepairObjection(
                f"{reason}: if they are that entry, reverse the repairs, and `match accept` each line", is_likely=True
            )


def _check_accidental_link(
    entries: EntryTable, line: StoredLine, free_entries: Iterable[int]
) -> Iterator[RepairObjection]:
    """Yield an objection if an unmatched ledger entry has exactly the statement line's amount, although a reference
    links the line to another entry.

    The link may be accidental, because a postcode can look like an invoice number.
    """
    for index in free_entries:
        if (
            entries.amounts[index] == line.amount
            and abs(entries.days[index] - line.day.toordinal()) <= SUGGESTION_WINDOW_DAYS
        ):
            reason = (
                f"the open entry {IdBytes(entries.id(index))} has exactly its amount, although its text "
                "refers to another entry"
            )
            yield RepairObjection(f"{reason}: if they are the same payment, use `match accept`", is_likely=True)
