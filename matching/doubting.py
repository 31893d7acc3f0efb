"""Why a repair may make the account wrong although no open entry adds up to its item: the rest of the books say so."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from matching.deciding import FREE, NEAR_DAYS, SETTLED, Decision, Item, State
from matching.entries import WORD_CHARACTERS_MIN, Entries
from matching.lines import FEE_OF, Kind, Stored, is_named, is_of_bank
from matching.summing import FEW_MAX, RUN_DAYS_MAX, WITHIN_DAYS, EverySum, Part
from postingengine.ids import IdBytes

PARTS_MAX: Final = 8
"""Of lines that were repaired, so many of the nearest may be parts of one entry; some of more are by chance."""
SHARE_PERCENT_MIN: Final = 20
ROUND_SHARES: Final = (3, 20)
"""What is paid in parts is paid in thirds, or by fives of a hundred."""
CHARGE_STEP, CHARGE_PERCENT_MAX = 50, 15
"""Banks on the way keep round amounts, minor units, which are much of a small payment."""
_PART: Final = re.compile(r"\b(?:part(?:ial)?\b|instal|teil(?:zahl|betr)|anzahl|rate\b|acompte|acconto|parcial)", re.I)
_DIGIT: Final = re.compile(r"[0-9]")


class Doubt(NamedTuple):
    """A reason not to repair."""

    words: str
    """For people, with what to do instead."""
    is_likely: bool
    """Whether something in particular looks like it; else it only cannot be ruled out."""


def doubts(found: Decision, lines: Sequence[Stored], entries: Entries, item: Item) -> Iterator[Doubt]:
    """Yield what speaks against posting what an item lacks."""
    free = [place for place, state in enumerate(found.entries) if state in FREE and place not in entries.repairs]
    yield from _turned(found, lines, entries, item, free)
    if not item.lines:
        return
    line = lines[item.lines[0]]
    day, amount = line.day.toordinal(), line.amount
    free = [one for one in free if entries.amounts[one] * amount > 0]
    near = [one for one in free if abs(day - entries.days[one]) <= WITHIN_DAYS]
    if item.entries:
        yield from _misnamed(entries, line, near)
        return
    yield from _told_twice(found, lines, line)
    if line.kind not in (Kind.FEE, Kind.PAYOUT):
        wholes = [one for one in free if abs(entries.amounts[one]) > abs(amount)]
        yield from _last_part(found, lines, entries, line, wholes)
        before = [one for one in near if entries.days[one] <= day]
        yield from _in_part(entries, line, before)
        yield from _collective(line, [abs(entries.amounts[one]) for one in before])


def turned_of(found: Decision, entries: Entries) -> list[Item]:
    """Return what is linked and the other way round, if nothing that was posted shows on which side money comes in."""
    if any(place not in entries.repairs for place in found.held):
        return []
    differing = (one for one in found.linked if one.state is State.AMOUNT_DIFFERS)
    return [one for one in differing if one.difference == -2 * sum(entries.amounts[place] for place in one.entries)]


def _turned(
    found: Decision, lines: Sequence[Stored], entries: Entries, item: Item, free: Iterable[int]
) -> Iterator[Doubt]:
    if any(place not in entries.repairs for place in found.held):
        return
    if item.lines:
        day = lines[item.lines[0]].day.toordinal()
        others = ((entries.days[place], -entries.amounts[place]) for place in free)
    else:
        day = entries.days[item.entries[0]]
        others = ((lines[one.lines[0]].day.toordinal(), one.difference) for one in found.linked if one.lines)
    is_linked = item in turned_of(found, entries)
    if is_linked or any(one == item.difference and abs(when - day) <= NEAR_DAYS for when, one in others):
        words = "the other side has this amount the other way round, and nothing matches: was --money-in wrong?"
        yield Doubt(f"{words} If the entry is, reverse it", is_linked)


def _told_twice(found: Decision, lines: Sequence[Stored], line: Stored) -> Iterator[Doubt]:
    """A bank's CSV beside its statements: rows without a payout or a fee explain no line of the bank's, but are one."""
    rows = [place for place, one in enumerate(lines) if not is_of_bank(one) and not one.batch]
    if line.batch or not rows or any(lines[one].kind == Kind.PAYOUT or FEE_OF in lines[one].text for one in rows):
        return
    banks = [one for one in lines if is_of_bank(one)]
    near = [one for one in banks if one.kind == Kind.BANK and one != line and _is_near(one, line)]
    if is_of_bank(line):
        booked = [lines[one] for one in rows if found.lines[one] in SETTLED and _is_near(lines[one], line)]
        left = Counter(one.amount for one in booked) - Counter(one.amount for one in near)
        others = [one for one in booked if left[one.amount]]
        is_told = any(one.day == line.day and one.amount * line.amount > 0 for one in others)
    else:
        others = near
        is_told = bool(banks) and min(one.day for one in banks) <= line.day <= max(one.day for one in banks)
    if is_told or any(one.amount == line.amount and is_named(one, line) for one in others):
        words = "a statement and a CSV file both tell of these days, and may tell this payment twice"
        yield Doubt(f"{words}: take the CSV file back with --forget", is_likely=True)


def _is_near(one: Stored, other: Stored, days: int = NEAR_DAYS) -> bool:
    return abs((one.day - other.day).days) <= days


def _last_part(
    found: Decision, lines: Sequence[Stored], entries: Entries, line: Stored, wholes: Iterable[int]
) -> Iterator[Doubt]:
    """A line that makes up an open entry together with lines that were repaired before it was known."""
    repaired = {place for entry in entries.repairs for place in found.held.get(entry, ())}
    parts = [
        one for one in repaired if lines[one].amount * line.amount > 0 and _is_near(lines[one], line, RUN_DAYS_MAX)
    ]
    parts.sort(key=lambda place: (abs((lines[place].day - line.day).days), place))
    sums = EverySum(Part(0, lines[place].amount, (place,)) for place in parts[:PARTS_MAX])
    for whole in wholes if parts else ():
        is_near = abs(entries.days[whole] - line.day.toordinal()) <= RUN_DAYS_MAX
        if is_near and (rest := sums.of(entries.amounts[whole] - line.amount)):
            named = " and ".join(str(IdBytes(lines[one.places[0]].id)) for one in rest)
            words = f"with what was repaired for {named} it adds up to the open entry {IdBytes(entries.id(whole))}"
            yield Doubt(f"{words}: if it is that, reverse the repairs, and `match accept` each line", is_likely=True)


def _misnamed(entries: Entries, line: Stored, near: Iterable[int]) -> Iterator[Doubt]:
    """A line that is linked with another amount while an entry of its own is open: a postcode is a number too."""
    for place in near:
        if entries.amounts[place] == line.amount:
            words = f"the open entry {IdBytes(entries.id(place))} has just its amount, whatever its text names"
            yield Doubt(f"{words}: if it is that, `match accept` says so", is_likely=True)


def _in_part(entries: Entries, line: Stored, near: Iterable[int]) -> Iterator[Doubt]:
    """A line that is an open entry less charges, or a part whose rest the bank may still tell: it says so, or the
    amounts are too round for chance."""
    says_so, shape = _PART.search(line.text), _shape(line.reference)
    for place in near:
        whole, part, key = abs(entries.amounts[place]), abs(line.amount), entries.keys[place]
        words = f"the open entry {IdBytes(entries.id(place))}"
        if isinstance(key, str) and len(shape) >= WORD_CHARACTERS_MIN and shape == _shape(key):  # of another invoice
            continue
        kept = entries.amounts[place] - line.amount
        if kept > 0 and not kept % CHARGE_STEP and 100 * kept <= CHARGE_PERCENT_MAX * whole:
            yield Doubt(f"it may be {words} with charges: if so, `match accept` says so", is_likely=False)
        is_round = any(min(rest := part * one % whole, whole - rest) < one for one in ROUND_SHARES)
        if part < whole and (says_so or (is_round and 100 * part >= SHARE_PERCENT_MIN * whole)):
            yield Doubt(f"it may be a part of {words}: if so, `match accept` each part as it comes", is_likely=False)


def _collective(line: Stored, amounts: Sequence[int]) -> Iterator[Doubt]:
    """A line that is more than most open entries of its days, and less than all: with a charge, no sum of them fits."""
    smaller = [one for one in amounts if one < abs(line.amount)]
    if len(smaller) > FEW_MAX and sum(smaller) >= abs(line.amount):
        words = f"it may be some of {len(smaller)} open entries of its days, with a charge"
        yield Doubt(f"{words}: if so, `match accept` those", is_likely=False)


def _shape(reference: str) -> str:
    return _DIGIT.sub("0", reference.casefold())
