"""Which statements come first: by their days, then by their balances, then by the numbers that the bank gives."""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date
from itertools import pairwise
from typing import Final, NamedTuple

from apps.matching.lines import Refused, Statement

Run = Sequence[Statement]
"""The statements of a file."""


def in_order(runs: Sequence[Run]) -> list[int]:
    """Return the places of files, the oldest first. What a file is called, or where it stands, decides nothing."""
    by_day: dict[date, list[int]] = defaultdict(list)
    for place, run in enumerate(runs):
        by_day[run[0].first_day or date.max].append(place)
    return [place for day in sorted(by_day) for place in _of_a_day(runs, by_day[day])]


def _of_a_day(runs: Sequence[Run], places: Sequence[int]) -> Iterator[int]:
    """Yield files that begin on one day: each opens with what the one before it closed with, if that is there."""
    yield from (place for place in places if _ends(runs[place]) is None)
    left = sorted((place for place in places if _ends(runs[place])), key=lambda place: _rank(runs[place]))
    while left:
        ends = {place: _ends(runs[place]) or (0, 0) for place in left}
        more = Counter(opening for opening, _ in ends.values())
        more.subtract(closing for _, closing in ends.values())
        start = next((opening for opening, _ in ends.values() if more[opening] > 0), ends[left[0]][0])
        trail = _trail(start, ends)
        yield from trail
        left = [place for place in left if place not in trail]


def _trail(start: int, ends: dict[int, tuple[int, int]]) -> list[int]:
    """Return all files that a balance leads to, one after the other (an Eulerian trail, as Hierholzer finds it: the
    account may hold a balance several times a day)."""
    leaving: dict[int, list[int]] = defaultdict(list)
    for place in reversed(ends):
        leaving[ends[place][0]].append(place)
    found, under_way = list[int](), list[int]()
    balance = start
    while True:
        if leaving[balance]:
            under_way.append(leaving[balance].pop())
            balance = ends[under_way[-1]][1]
        elif under_way:
            found.append(under_way.pop())
            balance = ends[found[-1]][0]
        else:
            return found[::-1]


def _ends(run: Run) -> tuple[int, int] | None:
    """Return the balances before and after a file, where it says them."""
    opening, closing = run[0].opening, run[-1].closing
    return None if opening is None or closing is None else (opening, closing)


def _rank(run: Run) -> tuple[bool, int, date, tuple[int, int] | None]:
    """Return what decides where balances do not."""
    number = run[0].sequence
    return number is None, number or 0, run[-1].last_day or date.max, _ends(run)


# The numbers that a bank gives its statements: by them one is missed whose lines add up to nothing, and without which
# the balances fit.

PLACES: Final = 100
YEAR: Final = 1000
LEAP_A_DAY: Final = 3
DAYS_MIN: Final = 5
"""Of fewer statements, the numbers may be those of the days by chance."""


class Numbered(NamedTuple):
    """A statement that was taken."""

    day: date
    """Of its closing balance."""
    number: int


class Gap(NamedTuple):
    """Between two statements that were taken others are missing."""

    before: Numbered
    after: Numbered

    def __str__(self) -> str:
        """Say which, in a sentence."""
        first, last = self.before.number + 1, self.after.number - 1
        which = f"statement {first} is" if first == last else f"statements {first} to {last} are"
        between = f"between {self.before.number} of {self.before.day} and {self.after.number} of {self.after.day}"
        return f"the bank's {which} missing, {between}: take the file, though its lines add up to nothing"


def numbers_of(statements: Iterable[Statement]) -> set[Numbered]:
    """Return the numbers of those statements that have one."""
    return {Numbered(one.last_day, one.sequence) for one in statements if one.last_day and one.sequence}


def told_until(known: Iterable[Numbered]) -> date | None:
    """Return until when the bank told all: also where its last statements have no lines."""
    return max((one.day for one in known), default=None)


def next_of(statements: Sequence[Statement], known: Collection[Numbered]) -> Sequence[Statement]:
    """Return the statements at a file's end that come after all that were taken, as the bank numbers them; none if any
    before these was not taken."""
    last, place = max(known, default=None), len(statements)
    while last and place and (told := numbers_of([statements[place - 1]])) and min(told) > last:
        place -= 1
    return statements[place:] if len(numbers_of(statements[:place]) & set(known)) == place else ()


def gaps(known: Iterable[Numbered], retold: Collection[tuple[date, date]] = ()) -> list[Gap]:
    """Return where statements are missing, if the bank counts them one by one.

    Numbers that fall begin anew, as each year, and equal ones are of pages. retold: the first and last days of files
    that repeat others. A month's statement beside those of its days has a number of another series.
    """
    ordered = sorted(known)
    around = zip(ordered, ordered[1:], ordered[2:], strict=False)
    others = {one for before, one, after in around if _is_of_other_series(before, one, after)}
    ordered = [one for one in ordered if one not in others]
    pairs = [Gap(*pair) for pair in pairwise(ordered)]
    steps = [one.after.number - one.before.number for one in pairs]
    if (1 not in steps and sum(step > 1 for step in steps) > 1) or _are_days(ordered):
        return []
    found = (one for one, step in zip(pairs, steps, strict=True) if step > 1 and not _is_next_day(one))
    found = (one for one in found if not _is_leap(one, ordered))
    return [one for one in found if not any(first <= one.before.day < last for first, last in retold)]


def _is_leap(gap: Gap, known: Sequence[Numbered]) -> bool:
    """Whether a bank that wrote no more than one statement a day skips far more numbers than days: it counts another
    series then, as with another format."""
    skipped, days = gap.after.number - gap.before.number - 1, (gap.after.day - gap.before.day).days
    before = [one.day for one in known if one <= gap.before]
    return skipped > LEAP_A_DAY * days > 0 and len(set(before)) == len(before) > 1


def _is_of_other_series(before: Numbered, one: Numbered, after: Numbered) -> bool:
    is_between = before.number <= one.number <= after.number
    return not is_between and before.number < after.number and before.day.year == after.day.year


def _is_next_day(gap: Gap) -> bool:
    """Whether both numbers are made of their days."""
    return gap.before.day != gap.after.day and all(map(_names_day, gap))


def _names_day(one: Numbered) -> bool:
    """Whether a number is the day in the year with the statement's place in it behind (35001), or with the year before
    (26350, 2026350)."""
    day = one.day.timetuple().tm_yday
    year, rest = divmod(one.number, YEAR)
    return one.number // PLACES == day or (rest == day and year in (one.day.year, one.day.year % 100))


def _are_days(known: Sequence[Numbered]) -> bool:
    """Whether the numbers are those of the days in the year, which go on while the bank rests."""
    return len(known) >= DAYS_MIN and all(one.number == one.day.timetuple().tm_yday for one in known)


# Which account at the bank a statement is of: another one's may fit by its balance, and would be booked here.

_BETWEEN: Final = re.compile(r"[^0-9A-Z]+")
_CURRENCY: Final = re.compile(r"(?<=[0-9])[^0-9A-Z]*[A-Z]{3}$")
"""Behind a number, as German banks write it in MT940."""
_BIC: Final = re.compile(r"[A-Z]{6}[0-9A-Z]{2}([0-9A-Z]{3})?")


def numbers_in(statements: Iterable[Statement]) -> set[str]:
    """Return the account's numbers in what a bank tells; payment providers have their own."""
    banks = (one for one in statements if one.opening is not None or one.is_plain)
    return {number for one in banks if (number := " ".join(one.number.split()))}


def new_number(statements: Iterable[Statement], known: Collection[str], *, chosen: bool) -> str | None:
    """Return the number of the account if it is not known yet; raises `Refused` where another one is, unless somebody
    chose this one."""
    number = min(numbers_in(statements), default=None)
    if number is None or any(is_same(number, one) for one in known):
        return None
    if known and not chosen:
        others = ", ".join(sorted(known))
        words = f"it is about the bank's account {number}, and all that was taken before about {others}"
        raise Refused(f"{words}: choose the --account that it belongs to, or say --number '{number}' if it has two")
    return number


def is_same(one: str, other: str) -> bool:
    """Whether two spellings are of one account: an IBAN has the bank's code and the number that older formats write,
    and some add the currency, or the bank's BIC."""
    return _is_in(one, other) or _is_in(other, one)


def _is_in(one: str, other: str) -> bool:
    whole = "".join(_parts(other))
    return all(part.lstrip("0") in whole for part in _parts(one))


def _parts(number: str) -> list[str]:
    bare = _CURRENCY.sub("", "".join(number.upper().split()))
    parts = [part for part in _BETWEEN.split(bare) if part]
    return [part for part in parts if not _BIC.fullmatch(part)] or parts
