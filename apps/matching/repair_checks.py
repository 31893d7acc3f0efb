"""Why a repair may make the account wrong although no open entry adds up to its item: the rest of the books say so.

Nobody can list the ways in which two sides tell one payment otherwise: in parts, in a batch, with charges. So a repair
needs no reason against it, but one for it: were all the same money that could be, it would still mend more than it
spoils. What else is looked for here stops who has checked, too.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date, timedelta
from typing import Final, NamedTuple

from apps.matching.entries import Entries, Key
from apps.matching.lines import FEE_OF, Kind, Stored, is_named, is_of_bank, is_own
from apps.matching.matcher import EARLY_DAYS, FREE, NEAR_DAYS, SETTLED, Decision, Item, State
from apps.matching.suggestions import KEPT_PERCENT_MAX, RUN_DAYS_MAX, WITHIN_DAYS, EverySum, Part
from postingengine.ids import IdBytes

PARTS_MAX: Final = 8
"""Of lines that were repaired, so many of the nearest may be parts of one entry; some of more are by chance."""
WHOLE_TIMES_MAX, OWN_TIMES_MAX = 100, 2
"""So many times an amount may that be which has it; and that which has a bank's own fee or interest, as an estimate."""
LIKE_TIMES_MAX: Final = 10
"""Open amounts of up to so many times another one may be booked in one sum with it."""
CHARGE_PERCENT_MAX: Final = 15
"""A line that lacks more of its entry may be a first part."""
WEEKDAYS: Final = 5
_DIGIT: Final = re.compile(r"[0-9]")
_NUMBERED: Final = re.compile(r"[^\W\d_]{2}.*000")
"""The shape of a reference that counts invoices or orders, as no bank's own does by chance."""


class Doubt(NamedTuple):
    """A reason not to repair."""

    words: str
    """For people, with what to do instead."""
    is_likely: bool
    """Whether something in particular looks like it; else it only cannot be ruled out."""


class Open(NamedTuple):
    """Money that one side has, and the other is not known to."""

    side: str
    """`entry` or `reservation`, which are ours, or `line`."""
    id: bytes
    amount: int
    """Minor units; above zero: it came in."""
    reference: Key = ""
    is_own: bool = False
    """Whether the bank calls it its fee, or interest."""


def doubts(
    found: Decision, lines: Sequence[Stored], entries: Entries, item: Item, reserved: Iterable[Open] = ()
) -> Iterator[Doubt]:
    """Yield what speaks against posting what an item lacks."""
    free = [place for place, state in enumerate(found.entries) if state in FREE and place not in entries.repairs]
    yield from _turned(found, lines, entries, item, free)
    asked, under_way = [_open(lines, entries, item)], list[int]()
    if item.lines:
        line = lines[item.lines[0]]
        under_way = _under_way(found, lines, entries, line)
        if not item.entries:
            yield from _told_twice(found, lines, line)
            yield from _last_part(found, lines, entries, line, free)
        else:
            yield from _misnamed(entries, line, free)
            is_its = line.reference and all(entries.keys[place] == line.reference for place in item.entries)
            percent = CHARGE_PERCENT_MAX if is_its and item.difference < 0 else KEPT_PERCENT_MAX
            if 100 * abs(item.difference) > percent * abs(line.amount):  # it may be linked by chance
                asked.append(_of_line(line))
    # What has its very amount on the other side is not repaired, and so is nobody else's.
    unpaired = (
        one for one in found.linked if one.lines and one != item and not found.suggested.has_first(one.lines[0])
    )
    ours = (one for one in (*free, *under_way) if one not in item.entries and not found.suggested.is_first(one))
    others = [*(_open(lines, entries, one) for one in unpaired), *(_of_entry(entries, one) for one in ours), *reserved]
    for one in asked:
        yield from _rivalled(one, _rivals(one, others))


def untold(
    entries: Entries, item: Item, lacking: Iterable[tuple[date, date]], until: date, grace_days: int
) -> Iterator[Doubt]:
    """Yield why lines that are not known yet may have the entry of an item.

    lacking: the first and last days of those that files have left out. until: the last day that they tell.
    """
    if not item.entries or item.difference * entries.amounts[item.entries[0]] > 0:
        return
    day = entries.day(item.entries[0])
    for first, last in lacking:
        if first - timedelta(days=NEAR_DAYS) <= day <= last:
            yield Doubt(f"lines from {first} to {last} are missing, and may have it: take their file", is_likely=True)
    whole, rest = abs(entries.amounts[item.entries[0]]), abs(item.difference)
    is_part = bool(item.lines) and CHARGE_PERCENT_MAX * whole < 100 * rest < 100 * whole
    if (is_part or not item.lines) and item.entries[0] not in entries.repairs:
        passed = sum((until - timedelta(days=back)).weekday() < WEEKDAYS for back in range((until - day).days))
        if day > until or passed < grace_days:
            yield Doubt(f"files have told until {until}, and may still tell it: wait for that", is_likely=False)


def forgotten(entries: Entries, item: Item, gone: Iterable[Stored], told: Collection[date]) -> Iterator[Doubt]:
    """Yield why the repair of a line that was taken back may be right still. told: the days that files have now."""
    if item.lines or item.entries[0] not in entries.repairs:
        return
    day = next((one.day for one in gone if item.entries[0] in entries.places(one.id)), None)
    if day is not None and not min(told, default=date.max) <= day <= max(told, default=date.min):
        words = f"it repaired a line of {day} that was taken back, and no file tells of that day now"
        yield Doubt(f"{words}: take one that does", is_likely=False)


def is_repaired(found: Decision, lines: Sequence[Stored], entries: Entries, item: Item) -> bool:
    """Whether an item is an entry of the day of a line that was repaired before it came: the bank has told it."""
    if item.lines or item.state is not State.DUPLICATE:
        return False
    told = (lines[place] for entry in entries.repairs for place in found.held.get(entry, ()))
    day = entries.day(item.entries[0])
    return any(one.amount == -item.difference and one.day == day for one in told)


def _open(lines: Sequence[Stored], entries: Entries, item: Item) -> Open:
    """Return what is open of an item, on the side that has more."""
    if item.lines and item.difference * lines[item.lines[0]].amount > 0:
        return _of_line(lines[item.lines[0]])._replace(amount=item.difference)
    return _of_entry(entries, item.entries[0])._replace(amount=-item.difference)


def _of_line(line: Stored) -> Open:
    return Open("line", line.id, line.amount, line.reference, is_own(line))


def _of_entry(entries: Entries, place: int) -> Open:
    return Open("entry", entries.id(place), entries.amounts[place], entries.keys[place])


def _under_way(found: Decision, lines: Sequence[Stored], entries: Entries, line: Stored) -> list[int]:
    """Return the last entries from before the first statement, unless its opening balance has just those."""
    earlier = [place for place, state in enumerate(found.entries) if state is State.EARLIER]
    if sum(entries.amounts[one] for one in earlier) == sum(one.amount for one in lines if one.kind == Kind.OPENING):
        return []
    return [one for one in earlier if entries.days[one] >= line.day.toordinal() - EARLY_DAYS]


def _rivals(one: Open, others: Iterable[Open]) -> list[Open]:
    """Return what may have the same money, whole or in part: all of the other side that went the same way, but for
    other numbers of its series, and for that of which it is next to nothing even with its likes."""
    way = [other for other in others if other.amount * one.amount > 0]
    beside = (other for other in way if (other.side == "line", other.is_own) == (one.side == "line", one.is_own))
    likes = sum(other.amount for other in beside if abs(other.amount) <= LIKE_TIMES_MAX * abs(one.amount))
    most = abs(one.amount + likes) * (OWN_TIMES_MAX if one.is_own else WHOLE_TIMES_MAX)
    facing = (other for other in way if (other.side == "line") != (one.side == "line") and abs(other.amount) <= most)
    return [other for other in facing if not _is_another(one.reference, other.reference)]


def _is_another(one: Key, other: Key) -> bool:
    """Whether two references are different numbers of one series."""
    if not (isinstance(one, str) and isinstance(other, str)) or one.casefold() == other.casefold():
        return False
    shape = _DIGIT.sub("0", one.casefold())
    return shape == _DIGIT.sub("0", other.casefold()) and bool(_NUMBERED.search(shape))


def _rivalled(one: Open, others: Sequence[Open]) -> Iterator[Doubt]:
    """Half of it, or more, may be on the other side: then a repair would leave both further apart than they are."""
    if 2 * sum(abs(other.amount) for other in others) < abs(one.amount):
        return
    near = min(others, key=lambda other: (abs(other.amount) < abs(one.amount), abs(other.amount - one.amount)))
    words = f"it may be a part of the open {near.side} {IdBytes(near.id)}, or that with charges"
    if len(others) > 1:
        words += f", or some of {len(others)} open {'entries' if one.side == 'line' else 'lines'}"
    how = "commit that first" if near.side == "reservation" else "`match accept` each line as it comes"
    yield Doubt(f"{words}: if so, {how}", is_likely=False)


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
    found: Decision, lines: Sequence[Stored], entries: Entries, line: Stored, free: Iterable[int]
) -> Iterator[Doubt]:
    """A line that makes up an open entry together with lines that were repaired before it was known."""
    repaired = {place for entry in entries.repairs for place in found.held.get(entry, ())}
    parts = [
        one for one in repaired if lines[one].amount * line.amount > 0 and _is_near(lines[one], line, RUN_DAYS_MAX)
    ]
    parts.sort(key=lambda place: (abs((lines[place].day - line.day).days), place))
    sums = EverySum(Part(0, lines[place].amount, (place,)) for place in parts[:PARTS_MAX])
    wholes = (one for one in free if (entries.amounts[one] - line.amount) * line.amount > 0)
    for whole in wholes if parts and line.kind not in (Kind.FEE, Kind.PAYOUT) else ():
        is_near = abs(entries.days[whole] - line.day.toordinal()) <= RUN_DAYS_MAX
        if is_near and (rest := sums.of(entries.amounts[whole] - line.amount)):
            named = " and ".join(str(IdBytes(lines[one.places[0]].id)) for one in rest)
            words = f"with what was repaired for {named} it adds up to the open entry {IdBytes(entries.id(whole))}"
            yield Doubt(f"{words}: if it is that, reverse the repairs, and `match accept` each line", is_likely=True)


def _misnamed(entries: Entries, line: Stored, free: Iterable[int]) -> Iterator[Doubt]:
    """A line that is linked with another amount while an entry of its own is open: a postcode is a number too."""
    for place in free:
        if entries.amounts[place] == line.amount and abs(entries.days[place] - line.day.toordinal()) <= WITHIN_DAYS:
            words = f"the open entry {IdBytes(entries.id(place))} has just its amount, whatever its text names"
            yield Doubt(f"{words}: if it is that, `match accept` says so", is_likely=True)
