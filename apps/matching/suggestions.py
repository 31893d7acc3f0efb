"""What a line may be without a reference that links it: entries that its text names otherwise, or that add up to it.

`Sums` and `Names` find what is likely. That there is no sum only `EverySum` says, where it has tried all.
"""

import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import accumulate, combinations, groupby, islice
from math import comb, gcd
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from apps.matching.entries import WORD_CHARACTERS_MIN, Entries, Key

WITHIN_DAYS: Final = 10
"""How far apart the two sides of a payment may be booked, where no reference says that they are."""
RUN_DAYS_MAX: Final = 31
"""Of how many days in a row all amounts may be booked as one sum: a provider's fees of a month."""
KEPT_PERCENT_MAX: Final = 3
"""What a payer takes off for paying early, or banks on the way."""
CHANCE_IN: Final = 100
"""What fits more often than once in so many says nothing."""
FEW_MAX: Final = 4
"""Among more amounts, some choice is nearly any other one by chance."""
SEARCHED_MAX: Final = 28
"""Of how many amounts each sum is tried, the nearest by their days."""
SEARCH_STEPS_MAX: Final = 1 << 24
"""Of all such searches for one account: a third of a second."""
STEPS_OF_A_PART, STEPS_OF_A_SEARCH = 32, 4096
FIRST_HALF_MAX: Final = 10
"""Where many amounts are looked for, each takes time by the sums of so many; those of the others are kept in order."""
CROWD_PERCENT, CROWD_MAX = 30, 5
"""Among more amounts so near to another one, one is a little above it by chance."""
SEARCHED_UNITS_MAX: Final = (1 << 63) // SEARCHED_MAX
SUMS_MAX: Final = 5000
"""How many sums of amounts near a day are kept: all of 12 amounts, those of three of 30, of two of 100."""
PAIRED_MAX: Final = 1000
"""Of more amounts, how many are tried with another one for each sum that is looked for."""
SLOT: Final = (1 << 20) - 1
"""Bits by which amounts are looked up many at once; few share one."""
NAMING_WORDS_MAX: Final = 8
_PIECE: Final = re.compile(r"[^\W\d_]+|[0-9]+")
_DIGIT: Final = re.compile(r"[0-9]")
_AMOUNT: Final = re.compile(r"(?<![0-9.,])[0-9][0-9.,]{0,20}[.,][0-9]{2}(?![.,]?[0-9])")
_SERIAL: Final = re.compile(r"(?<![0-9])(?!20[0-9]{2}(?![0-9]))[0-9]{4,}")
"""A number by which a payer may name an invoice, and no year."""


class Part(NamedTuple):
    """An amount that is open on one side."""

    day: int
    """An ordinal."""
    amount: int
    places: tuple[int, ...]
    """Of the entries, or lines, that it is of."""


class Sums:
    """What several open amounts add up to: of invoices that are paid at once, or of one that is paid in parts."""

    def __init__(self, parts: Iterable[Part]) -> None:
        self._parts = sorted(parts)
        self._days = [one.day for one in self._parts]
        self._near: dict[tuple[int, int], _Near] = {}
        self._runs: dict[int, dict[int, tuple[list[Part], int, int]]] = {}
        self._steps = SEARCH_STEPS_MAX

    def of(self, amount: int, day: int, *, several: bool = True) -> tuple[Part, ...]:
        """Return amounts from about a day that add up to another one; nothing if none do. several: not one alone."""
        start, end = self._about(day)
        if start == end:
            return ()
        return self._among(start, end).of(amount, several=several) or self._run(amount, day)

    def of_whole(self, amount: int, day: int, tries: int) -> tuple[Part, ...]:
        """Likewise several, for one of so many amounts that are tried; none of both ways where some fit by chance."""
        start, end = self._about(day)
        found = self.of(amount, day)
        is_chance = comb(end - start, len(found)) * tries * CHANCE_IN > abs(amount)
        return self._run(amount, day) if is_chance and any(one.amount * amount < 0 for one in found) else found

    def of_any_day(self, amount: int) -> tuple[Part, ...]:
        """Likewise, one or several, however late the other side is."""
        return self._among(0, len(self._parts)).of(amount, several=False)

    def of_many(self, amount: int, day: int) -> tuple[Part, ...]:
        """Likewise, any number of them that went the same way: some of all, or all of a day but some."""
        start, end = self._about(day)
        if self._steps < end - start:
            return ()
        self._steps -= STEPS_OF_A_PART * (end - start)
        near = [one for one in self._parts[start:end] if 0 < one.amount * amount < amount * amount]
        near.sort(key=lambda one: (abs(one.day - day), one.day))
        days = [list(some) for _, some in groupby(near, lambda one: one.day)]
        for some in [*days, near] if len(days) > 1 else days:
            rest = sum(one.amount for one in some) - amount
            if rest * amount < 0:
                continue
            if abs(rest) >= abs(amount):
                if found := self._searched(some, amount):
                    return found
            elif (others := set(self._searched(some, rest))) or not rest:
                return tuple(one for one in some if one not in others)
        return ()

    def nearly(self, amount: int, day: int) -> tuple[Part, ...]:
        """Return one from about a day of which a little was kept on its way."""
        start, end = self._about(day)
        found = self._among(start, end).above(amount)
        return (found,) if found and (found.amount - amount) * 100 <= abs(found.amount) * KEPT_PERCENT_MAX else ()

    def told_in(self, text: str, amount: int, day: int) -> tuple[Part, ...]:
        """Return one from about a day that went the way of an amount, and that its text tells: what was sent, before
        charges."""
        told = (int(re.sub("[.,]", "", one)) * (1 if amount > 0 else -1) for one in _AMOUNT.findall(text))
        found = (self._among(*self._about(day)).of(one, several=False) for one in told)
        return next((one for one in found if len(one) == 1), ())

    def totals(self) -> "Sums":
        """Return what came in on each day as one amount, and what went out: a payout may be that, less a fee."""
        found = list[Part]()
        for way, _, _ in self._ways[:2]:
            days = (list(some) for _, some in groupby(way, lambda one: one.day))
            found += (_joined(some, some[0].day) for some in days if len(some) > 1)
        return Sums(found)

    def few_of(self, amount: int, day: int) -> "Sums":
        """Return what went the way of an amount until a day as one, and of a few each choice that is about as much: a
        collective payment may be that, with a charge."""
        start, end = self._about(day)[0], bisect_right(self._days, day)
        if self._steps < end - start:
            return Sums(())
        self._steps -= end - start
        way = [one for one in self._parts[start:end] if one.amount * amount > 0]
        sizes = range(2, len(way)) if len(way) <= FEW_MAX else ()
        chosen = [way, *(some for size in sizes for some in combinations(way, size))]
        near = (some for some in chosen if abs(sum(one.amount for one in some) - amount) * 10 <= abs(amount))
        return Sums(_joined(some, day) for some in near)

    def is_crowded(self, amount: int, day: int) -> bool:
        """Whether so many from about a day are about an amount that it says little if one is `nearly` it."""
        by = abs(amount) * CROWD_PERCENT // 100
        return self._among(*self._about(day)).between(amount - by, amount + by) > CROWD_MAX

    def _about(self, day: int) -> tuple[int, int]:
        return bisect_left(self._days, day - WITHIN_DAYS), bisect_right(self._days, day + WITHIN_DAYS)

    def _among(self, start: int, end: int) -> "_Near":
        if (start, end) not in self._near:
            self._near[start, end] = _Near(self._parts[start:end])
        return self._near[start, end]

    @cached_property
    def _ways(self) -> list[tuple[list[Part], list[int], list[int]]]:
        """What came in, what went out, and both: each with its days, and its sums up to each place."""
        ways = [[one for one in self._parts if one.amount * sign >= 0] for sign in (1, -1, 0)]
        return [
            (way, [one.day for one in way], list(accumulate((one.amount for one in way), initial=0))) for way in ways
        ]

    def _run(self, amount: int, day: int) -> tuple[Part, ...]:
        """Return what is often booked as one sum: all of a day, or of days in a row that end about this one."""
        if day not in self._runs:
            runs = self._runs[day] = {}
            for way, days, sums in self._ways:
                ends = {last: bisect_right(days, last) for last in range(day - RUN_DAYS_MAX * 2, day + RUN_DAYS_MAX)}
                for last in range(day - WITHIN_DAYS, day + WITHIN_DAYS + 1):
                    end = ends[last]
                    for before in range(last - 1, last - RUN_DAYS_MAX - 1, -1) if end > ends[last - 1] else ():
                        if end - ends[before] > 1:
                            runs.setdefault(sums[end] - sums[ends[before]], (way, ends[before], end))
        way, start, end = self._runs[day].get(amount, ([], 0, 0))
        return tuple(way[start:end])

    def _searched(self, parts: Sequence[Part], amount: int) -> tuple[Part, ...]:
        """Return the fewest that add up to an amount, unless some would by chance."""
        if alone := next((one for one in parts if one.amount == amount), None):
            return (alone,)
        some = [one for one in parts if abs(one.amount) < abs(amount) < SEARCHED_UNITS_MAX][:SEARCHED_MAX]
        half = len(some) // 2
        if not half or self._steps < 0:
            return ()
        self._steps -= STEPS_OF_A_SEARCH + (4 << half)
        found = _Halves(some, half).of(amount)
        return () if _is_chance(len(found), len(parts), amount // gcd(*(one.amount for one in some))) else found


def _joined(parts: Sequence[Part], day: int) -> Part:
    return Part(day, sum(one.amount for one in parts), tuple(place for one in parts for place in one.places))


def _is_chance(chosen: int, among: int, sums: int) -> bool:
    """Whether there are more such choices than sums up to the one that is looked for: then one fits anyhow."""
    return chosen > 1 and comb(among, chosen) > abs(sums)


class EverySum:
    """All that any number of amounts add up to, of any days, and less those that went the other way."""

    def __init__(self, parts: Iterable[Part]) -> None:
        self.parts = sorted((one for one in parts if one.amount), key=lambda one: abs(one.amount))
        self._alone = {one.amount: one for one in self.parts}
        self._unit = gcd(*self._alone) or 1
        self._ways = {sign: sum(abs(one) for one in self._amounts(0) if one * sign > 0) for sign in (1, -1)}
        """All that came in, and all that went out."""
        self._tried = [one for one in self.parts[:SEARCHED_MAX] if abs(one.amount) < SEARCHED_UNITS_MAX]
        rest = (next((one for one in self._amounts(len(self._tried)) if one * sign > 0), 0) for sign in (1, -1))
        self._untried = [one for one in rest if one]
        """Of each way the least that is not tried."""

    def of(self, amount: int) -> tuple[Part, ...] | None:
        """Return the fewest that add up to an amount; nothing if it is certain that none do, and None if that is not
        known: there are too many to try, or so many that some do by chance."""
        if amount in self._alone:
            return (self._alone[amount],)
        if not amount or amount % self._unit or abs(amount) > self._ways[1 if amount > 0 else -1]:
            return ()
        if abs(amount) < SEARCHED_UNITS_MAX * len(self._tried) and (found := self._halves.of(amount)):
            return None if _is_chance(len(found), len(self.parts), amount // self._unit) else found
        return None if any(self.may_have(amount, one) for one in self._untried) else ()

    def may_have(self, amount: int, part: int) -> bool:
        """Whether a sum may have a part: what went the other way must make up for one that is too great."""
        sign = 1 if part > 0 else -1
        return abs(part) - self._ways[-sign] <= amount * sign

    def _amounts(self, start: int) -> Iterator[int]:
        return (one.amount for one in islice(self.parts, start, None))

    @cached_property
    def _halves(self) -> "_Halves":
        return _Halves(self._tried, min(len(self._tried) // 2, FIRST_HALF_MAX))


class _Halves:
    """Tries each choice of some amounts: each sum of the first ones meets what it lacks among those of the others."""

    def __init__(self, parts: Sequence[Part], first: int) -> None:
        self._parts, self._first = parts, first
        self._left, self._left_sizes = _all_sums(parts[:first])
        right, sizes = _all_sums(parts[first:])
        self._order = np.lexsort((sizes, right))
        self._right, self._right_sizes = right[self._order], sizes[self._order]

    def of(self, amount: int) -> tuple[Part, ...]:
        """Return the fewest that add up to an amount."""
        met = np.minimum(self._right.searchsorted(amount - self._left), len(self._right) - 1)
        (found,) = (self._left + self._right[met] == amount).nonzero()
        if not len(found):
            return ()
        best = found[np.argmin(self._left_sizes[found] + self._right_sizes[met[found]])]
        chosen = int(best) | int(self._order[met[best]]) << self._first
        return tuple(one for place, one in enumerate(self._parts) if chosen >> place & 1)


def _all_sums(parts: Sequence[Part]) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the sum of each choice of amounts, and how many it has; the bits of its place say which."""
    sums, sizes = np.zeros(1, np.int64), np.zeros(1, np.int64)
    for one in parts:
        sums, sizes = np.concatenate((sums, sums + one.amount)), np.concatenate((sizes, sizes + 1))
    return sums, sizes


class _Near:
    """The open amounts about a day, and what few of them add up to."""

    def __init__(self, parts: Sequence[Part]) -> None:
        self._alone = {one.amount: one for one in reversed(parts)}
        self._parts = parts

    @cached_property
    def _sums(self) -> dict[int, tuple[Part, ...]]:
        found, tried, size = dict[int, tuple[Part, ...]](), 0, 2
        while size <= len(self._parts) and (tried := tried + comb(len(self._parts), size)) <= SUMS_MAX:
            for some in combinations(self._parts, size):
                found.setdefault(sum([one.amount for one in some]), some)
            size += 1
        return found

    @cached_property
    def _pairing(self) -> "_Pairing | None":
        return _Pairing(self._alone) if comb(len(self._parts), 2) > SUMS_MAX else None

    @cached_property
    def _ordered(self) -> list[int]:
        return sorted(self._alone)

    def above(self, amount: int) -> Part | None:
        """Return the next greater one."""
        place = bisect_right(self._ordered, amount)
        return self._alone[self._ordered[place]] if place < len(self._ordered) else None

    def between(self, least: int, most: int) -> int:
        """Return how many different ones there are from one amount to another."""
        return bisect_right(self._ordered, most) - bisect_left(self._ordered, least)

    def of(self, amount: int, *, several: bool) -> tuple[Part, ...]:
        """Return the fewest that add up to an amount."""
        if not several and (one := self._alone.get(amount)):
            return (one,)
        if found := self._sums.get(amount):
            return found
        return self._pairing.of(amount) if self._pairing else ()


class _Pairing:
    """Finds two of many amounts by their sum."""

    def __init__(self, alone: Mapping[int, Part]) -> None:
        self._alone = alone
        self._amounts = list(alone)[:PAIRED_MAX]
        self._slots = np.array([one & SLOT for one in self._amounts], np.int32)
        self._is_there = np.zeros(SLOT + 1, np.bool_)
        self._is_there[[one & SLOT for one in alone]] = True

    def of(self, amount: int) -> tuple[Part, ...]:
        """Return two that add up to an amount."""
        for place in np.flatnonzero(self._is_there[(amount & SLOT) - self._slots & SLOT]).tolist():
            one = self._amounts[place]
            other = self._alone.get(amount - one)
            if other is not None and other is not self._alone[one]:
                return self._alone[one], other
        return ()


class Names:
    """Open entries by their references, however a text writes these: `inv 1006` for INV-1006, ORDER-5 for ORDER-5/2."""

    def __init__(self, entries: Entries, free: Iterable[int], recent: Iterable[int]) -> None:
        """recent: those of them that their last number names too, 1007 for RE-2026-1007."""
        self._serials: dict[str, list[int]] = defaultdict(list)
        for place in recent:
            if isinstance(key := entries.keys[place], str) and (numbers := _SERIAL.findall(key)):
                self._serials[numbers[-1].lstrip("0")].append(place)
        self._whole: dict[str, list[int]] = defaultdict(list)
        self._begins: dict[str, list[int]] = defaultdict(list)
        for place in free:
            key = entries.keys[place]
            if not isinstance(key, str) or not key:
                continue
            pieces = _pieces(key)
            for end in range(1, min(len(pieces), NAMING_WORDS_MAX) + 1):
                found = "".join(pieces[:end])
                if len(found) >= WORD_CHARACTERS_MIN and _DIGIT.search(found):
                    (self._whole if end == len(pieces) else self._begins)[found].append(place)

    def within(self, text: str, linked: Iterable[Key] = ()) -> list[int]:
        """Return the entries that a text names. linked: references that it has whole; their numbers name no others."""
        if not (self._whole or self._begins or self._serials):
            return []
        found = dict[int, None]()
        pieces = _pieces(text)
        for start in range(len(pieces)):
            name = ""
            for piece in pieces[start : start + NAMING_WORDS_MAX]:
                name += piece
                found |= dict.fromkeys(self._whole.get(name, ()))
        for word in text.split() if self._begins else ():
            found |= dict.fromkeys(self._begins.get("".join(_pieces(word)), ()))
        spent = {number for key in linked if isinstance(key, str) for number in _SERIAL.findall(key)}
        for number in _SERIAL.findall(text):
            found |= dict.fromkeys(() if number in spent else self._serials.get(number.lstrip("0"), ()))
        return list(found)


def _pieces(text: str) -> list[str]:
    """Return runs of letters and of digits, these without zeros before them."""
    return [one.lstrip("0") or "0" for one in _PIECE.findall(text.casefold())]
