"""Suggests entries for a line that no reference links: entries that add up to it, or that its text mentions loosely.

`SumSearch` and `LooseReferenceIndex` find likely matches. Only `ExhaustiveSumSearch` can prove that no sum exists.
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
"""Most days between the two sides' bookings of a payment that no reference links."""
RUN_DAYS_MAX: Final = 31
"""Most consecutive days whose amounts may be booked as one sum, such as a month of provider fees."""
KEPT_PERCENT_MAX: Final = 3
"""Largest deduction, in percent, for an early-payment discount or intermediary bank charges."""
CHANCE_IN: Final = 100
"""A match is ignored if it would occur by chance more often than once in this many tries."""
FEW_MAX: Final = 4
"""Most amounts whose subsets are tried as approximate matches. With more, some subset is always close by chance."""
SEARCHED_MAX: Final = 28
"""Most amounts whose subsets are all tried in one search."""
SEARCH_STEPS_MAX: Final = 1 << 24
"""Work budget for the subset searches of one account, about a third of a second."""
STEPS_OF_A_PART, STEPS_OF_A_SEARCH = 32, 4096
FIRST_HALF_MAX: Final = 10
"""Most amounts in the first half of a meet-in-the-middle search.

Each lookup scans the sums of this half, while those of the other half are sorted once.
"""
CROWD_PERCENT, CROWD_MAX = 30, 5
"""An approximate match is treated as chance if more than `CROWD_MAX` amounts are within `CROWD_PERCENT` of the
target.
"""
SEARCHED_UNITS_MAX: Final = (1 << 63) // SEARCHED_MAX
SUMS_MAX: Final = 5000
"""Most subset sums cached per date window: all subsets of 12 amounts, triples of 30, or pairs of 100."""
PAIRED_MAX: Final = 1000
"""Most amounts that are tried as the first of a pair in each lookup, if there are too many pairs to cache."""
SLOT: Final = (1 << 20) - 1
"""Mask of the low bits that index the lookup table for pairs. Few amounts share the same bits."""
NAMING_WORDS_MAX: Final = 8
_PIECE: Final = re.compile(r"[^\W\d_]+|[0-9]+")
_DIGIT: Final = re.compile(r"[0-9]")
_AMOUNT: Final = re.compile(r"(?<![0-9.,])[0-9][0-9.,]{0,20}[.,][0-9]{2}(?![.,]?[0-9])")
_SERIAL: Final = re.compile(r"(?<![0-9])(?!20[0-9]{2}(?![0-9]))[0-9]{4,}")
"""Matches a number of four or more digits that could identify an invoice and is not a year."""


class Part(NamedTuple):
    """An open amount on one side, which may be a term of a sum."""

    day: int
    """The date, as a `date.toordinal` value."""
    amount: int
    places: tuple[int, ...]
    """The indexes of the entries or lines that the amount comes from."""


class Sums:
    """Heuristic searches for open amounts that add up to a target, such as invoices paid together or one invoice paid
    in parts.
    """

    def __init__(self, parts: Iterable[Part]) -> None:
        self._parts = sorted(parts)
        self._days = [term.day for term in self._parts]
        self._near: dict[tuple[int, int], _Near] = {}
        self._runs: dict[int, dict[int, tuple[list[Part], int, int]]] = {}
        self._steps = SEARCH_STEPS_MAX

    def of(self, amount: int, day: int, *, several: bool = True) -> tuple[Part, ...]:
        """Return terms dated near the day that add up to the amount, or an empty tuple.

        If `several` is set, a single term does not count.
        """
        start, end = self._about(day)
        if start == end:
            return ()
        return self._among(start, end).of(amount, several=several) or self._run(amount, day)

    def of_whole(self, amount: int, day: int, tries: int) -> tuple[Part, ...]:
        """Return several terms near the day that add up to the amount, which is one of `tries` amounts being tried.

        A combination with mixed signs is discarded if it could fit by chance.
        """
        start, end = self._about(day)
        combination = self.of(amount, day)
        is_chance = comb(end - start, len(combination)) * tries * CHANCE_IN > abs(amount)
        return (
            self._run(amount, day)
            if is_chance and any(term.amount * amount < 0 for term in combination)
            else combination
        )

    def of_any_day(self, amount: int) -> tuple[Part, ...]:
        """Return one or more terms of any date that add up to the amount, or an empty tuple."""
        return self._among(0, len(self._parts)).of(amount, several=False)

    def of_many(self, amount: int, day: int) -> tuple[Part, ...]:
        """Return any number of same-signed terms near the day that add up to the amount: a subset, or a whole day
        except a subset.
        """
        start, end = self._about(day)
        if self._steps < end - start:
            return ()
        self._steps -= STEPS_OF_A_PART * (end - start)
        nearby = [term for term in self._parts[start:end] if 0 < term.amount * amount < amount * amount]
        nearby.sort(key=lambda term: (abs(term.day - day), term.day))
        days = [list(subset) for _, subset in groupby(nearby, lambda term: term.day)]
        for subset in [*days, nearby] if len(days) > 1 else days:
            excess = sum(term.amount for term in subset) - amount
            if excess * amount < 0:
                continue
            if abs(excess) >= abs(amount):
                if combination := self._searched(subset, amount):
                    return combination
            elif (others := set(self._searched(subset, excess))) or not excess:
                return tuple(term for term in subset if term not in others)
        return ()

    def nearly(self, amount: int, day: int) -> tuple[Part, ...]:
        """Return a term near the day that exceeds the amount by at most `DEDUCTION_PERCENT_MAX`, or an empty tuple."""
        start, end = self._about(day)
        term = self._among(start, end).above(amount)
        return (term,) if term and (term.amount - amount) * 100 <= abs(term.amount) * KEPT_PERCENT_MAX else ()

    def told_in(self, text: str, amount: int, day: int) -> tuple[Part, ...]:
        """Return a term near the day whose amount is quoted in the text, as banks quote the amount sent before
        charges.
        """
        quoted_amounts = (
            int(re.sub("[.,]", "", number)) * (1 if amount > 0 else -1) for number in _AMOUNT.findall(text)
        )
        matches = (self._among(*self._about(day)).of(quoted, several=False) for quoted in quoted_amounts)
        return next((match for match in matches if len(match) == 1), ())

    def totals(self) -> "Sums":
        """Return a search over each day's incoming total and outgoing total, because a payout may be such a total minus
        a fee.
        """
        day_totals = list[Part]()
        for same_sign, _, _ in self._ways[:2]:
            days = (list(subset) for _, subset in groupby(same_sign, lambda term: term.day))
            day_totals += (_joined(subset, subset[0].day) for subset in days if len(subset) > 1)
        return Sums(day_totals)

    def few_of(self, amount: int, day: int) -> "Sums":
        """Return a search over sums of same-signed terms up to the day that are within 10% of the amount.

        A bulk payment may be such a sum plus a charge. The total is always tried, and subsets only if there are few
        terms.
        """
        start, end = self._about(day)[0], bisect_right(self._days, day)
        if self._steps < end - start:
            return Sums(())
        self._steps -= end - start
        same_sign = [term for term in self._parts[start:end] if term.amount * amount > 0]
        sizes = range(2, len(same_sign)) if len(same_sign) <= FEW_MAX else ()
        chosen = [same_sign, *(subset for size in sizes for subset in combinations(same_sign, size))]
        close_subsets = (
            subset for subset in chosen if abs(sum(term.amount for term in subset) - amount) * 10 <= abs(amount)
        )
        return Sums(_joined(subset, day) for subset in close_subsets)

    def is_crowded(self, amount: int, day: int) -> bool:
        """Return whether so many terms near the day are close to the amount that an approximate match means little."""
        margin = abs(amount) * CROWD_PERCENT // 100
        return self._among(*self._about(day)).between(amount - margin, amount + margin) > CROWD_MAX

    def _about(self, day: int) -> tuple[int, int]:
        return bisect_left(self._days, day - WITHIN_DAYS), bisect_right(self._days, day + WITHIN_DAYS)

    def _among(self, start: int, end: int) -> "_Near":
        if (start, end) not in self._near:
            self._near[start, end] = _Near(self._parts[start:end])
        return self._near[start, end]

    @cached_property
    def _ways(self) -> list[tuple[list[Part], list[int], list[int]]]:
        """The incoming terms, the outgoing terms and all terms, each with their dates and prefix sums."""
        by_sign = [[term for term in self._parts if term.amount * sign >= 0] for sign in (1, -1, 0)]
        return [
            (
                same_sign,
                [term.day for term in same_sign],
                list(accumulate((term.amount for term in same_sign), initial=0)),
            )
            for same_sign in by_sign
        ]

    def _run(self, amount: int, day: int) -> tuple[Part, ...]:
        """Return all terms of one day, or of consecutive days ending near this day, if they add up to the amount."""
        if day not in self._runs:
            runs = self._runs[day] = {}
            for same_sign, days, sums in self._ways:
                ends = {last: bisect_right(days, last) for last in range(day - RUN_DAYS_MAX * 2, day + RUN_DAYS_MAX)}
                for last in range(day - WITHIN_DAYS, day + WITHIN_DAYS + 1):
                    end = ends[last]
                    for before in range(last - 1, last - RUN_DAYS_MAX - 1, -1) if end > ends[last - 1] else ():
                        if end - ends[before] > 1:
                            runs.setdefault(sums[end] - sums[ends[before]], (same_sign, ends[before], end))
        same_sign, start, end = self._runs[day].get(amount, ([], 0, 0))
        return tuple(same_sign[start:end])

    def _searched(self, parts: Sequence[Part], amount: int) -> tuple[Part, ...]:
        """Return the fewest terms that add up to the amount, unless such a combination would exist by chance."""
        if single := next((term for term in parts if term.amount == amount), None):
            return (single,)
        subset = [term for term in parts if abs(term.amount) < abs(amount) < SEARCHED_UNITS_MAX][:SEARCHED_MAX]
        half = len(subset) // 2
        if not half or self._steps < 0:
            return ()
        self._steps -= STEPS_OF_A_SEARCH + (4 << half)
        combination = _Halves(subset, half).of(amount)
        return (
            ()
            if _is_chance(len(combination), len(parts), amount // gcd(*(term.amount for term in subset)))
            else combination
        )


def _joined(parts: Sequence[Part], day: int) -> Part:
    return Part(day, sum(term.amount for term in parts), tuple(index for term in parts for index in term.places))


def _is_chance(chosen: int, among: int, sums: int) -> bool:
    """Return whether there are more combinations of this size than possible sums up to the target, so that one fits by
    chance.
    """
    return chosen > 1 and comb(among, chosen) > abs(sums)


class EverySum:
    """A subset-sum search over terms of any date and sign, which can prove that no subset adds up to an amount."""

    def __init__(self, parts: Iterable[Part]) -> None:
        self.parts = sorted((term for term in parts if term.amount), key=lambda term: abs(term.amount))
        self._alone = {term.amount: term for term in self.parts}
        self._unit = gcd(*self._alone) or 1
        self._ways = {sign: sum(abs(amount) for amount in self._amounts(0) if amount * sign > 0) for sign in (1, -1)}
        """The total of all incoming and of all outgoing amounts, by sign."""
        self._tried = [term for term in self.parts[:SEARCHED_MAX] if abs(term.amount) < SEARCHED_UNITS_MAX]
        smallest_untried = (
            next((amount for amount in self._amounts(len(self._tried)) if amount * sign > 0), 0) for sign in (1, -1)
        )
        self._untried = [amount for amount in smallest_untried if amount]
        """The smallest amount of each sign that the search leaves out."""

    def of(self, amount: int) -> tuple[Part, ...] | None:
        """Return the fewest terms that add up to the amount, or an empty tuple if certainly none do.

        Return None if the answer is unknown, because there are too many terms to try or so many that some fit by
        chance.
        """
        if amount in self._alone:
            return (self._alone[amount],)
        if not amount or amount % self._unit or abs(amount) > self._ways[1 if amount > 0 else -1]:
            return ()
        if abs(amount) < SEARCHED_UNITS_MAX * len(self._tried) and (combination := self._halves.of(amount)):
            return None if _is_chance(len(combination), len(self.parts), amount // self._unit) else combination
        return None if any(self.may_have(amount, untried) for untried in self._untried) else ()

    def may_have(self, amount: int, part: int) -> bool:
        """Return whether a sum equal to `amount` could include `part`.

        Terms of the opposite sign must be able to offset any excess.
        """
        sign = 1 if part > 0 else -1
        return abs(part) - self._ways[-sign] <= amount * sign

    def _amounts(self, start: int) -> Iterator[int]:
        return (term.amount for term in islice(self.parts, start, None))

    @cached_property
    def _halves(self) -> "_Halves":
        return _Halves(self._tried, min(len(self._tried) // 2, FIRST_HALF_MAX))


class _Halves:
    """A meet-in-the-middle subset-sum search, which looks up the complement of each first-half sum among the
    second-half sums.
    """

    def __init__(self, parts: Sequence[Part], first: int) -> None:
        self._parts, self._first = parts, first
        self._left, self._left_sizes = _all_sums(parts[:first])
        right, sizes = _all_sums(parts[first:])
        self._order = np.lexsort((sizes, right))
        self._right, self._right_sizes = right[self._order], sizes[self._order]

    def of(self, amount: int) -> tuple[Part, ...]:
        """Return the fewest terms that add up to the amount, or an empty tuple."""
        complements = np.minimum(self._right.searchsorted(amount - self._left), len(self._right) - 1)
        (hits,) = (self._left + self._right[complements] == amount).nonzero()
        if not len(hits):
            return ()
        best = hits[np.argmin(self._left_sizes[hits] + self._right_sizes[complements[hits]])]
        subset_mask = int(best) | int(self._order[complements[best]]) << self._first
        return tuple(term for index, term in enumerate(self._parts) if subset_mask >> index & 1)


def _all_sums(parts: Sequence[Part]) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the sum and the size of every subset. The bits of an array index say which terms the subset contains."""
    sums, sizes = np.zeros(1, np.int64), np.zeros(1, np.int64)
    for term in parts:
        sums, sizes = np.concatenate((sums, sums + term.amount)), np.concatenate((sizes, sizes + 1))
    return sums, sizes


class _Near:
    """The open amounts within a date window, with the sums of their small subsets."""

    def __init__(self, parts: Sequence[Part]) -> None:
        self._alone = {term.amount: term for term in reversed(parts)}
        self._parts = parts

    @cached_property
    def _sums(self) -> dict[int, tuple[Part, ...]]:
        subsets_by_sum, tried, size = dict[int, tuple[Part, ...]](), 0, 2
        while size <= len(self._parts) and (tried := tried + comb(len(self._parts), size)) <= SUMS_MAX:
            for subset in combinations(self._parts, size):
                subsets_by_sum.setdefault(sum([term.amount for term in subset]), subset)
            size += 1
        return subsets_by_sum

    @cached_property
    def _pairing(self) -> "_Pairing | None":
        return _Pairing(self._alone) if comb(len(self._parts), 2) > SUMS_MAX else None

    @cached_property
    def _ordered(self) -> list[int]:
        return sorted(self._alone)

    def above(self, amount: int) -> Part | None:
        """Return the smallest term that is greater than the amount, or None."""
        index = bisect_right(self._ordered, amount)
        return self._alone[self._ordered[index]] if index < len(self._ordered) else None

    def between(self, least: int, most: int) -> int:
        """Return the number of distinct amounts above `least` and up to `most`."""
        return bisect_right(self._ordered, most) - bisect_left(self._ordered, least)

    def of(self, amount: int, *, several: bool) -> tuple[Part, ...]:
        """Return the fewest terms that add up to the amount, or an empty tuple."""
        if not several and (term := self._alone.get(amount)):
            return (term,)
        if combination := self._sums.get(amount):
            return combination
        return self._pairing.of(amount) if self._pairing else ()


class _Pairing:
    """Finds two amounts with a given sum among many amounts."""

    def __init__(self, alone: Mapping[int, Part]) -> None:
        self._alone = alone
        self._amounts = list(alone)[:PAIRED_MAX]
        self._slots = np.array([amount & SLOT for amount in self._amounts], np.int32)
        self._is_there = np.zeros(SLOT + 1, np.bool_)
        self._is_there[[amount & SLOT for amount in alone]] = True

    def of(self, amount: int) -> tuple[Part, ...]:
        """Return two terms that add up to the amount, or an empty tuple."""
        for index in np.flatnonzero(self._is_there[(amount & SLOT) - self._slots & SLOT]).tolist():
            first_amount = self._amounts[index]
            other = self._alone.get(amount - first_amount)
            if other is not None and other is not self._alone[first_amount]:
                return self._alone[first_amount], other
        return ()


class Names:
    """Finds open entries whose reference a text spells loosely, such as `inv 1006` for INV-1006 or ORDER-5 for
    ORDER-5/2.
    """

    def __init__(self, entries: Entries, free: Iterable[int], recent: Iterable[int]) -> None:
        """Index the open entries.

        Those in `recent` can also be found by their last number alone, such as 1007 for RE-2026-1007.
        """
        self._serials: dict[str, list[int]] = defaultdict(list)
        for index in recent:
            if isinstance(key := entries.keys[index], str) and (numbers := _SERIAL.findall(key)):
                self._serials[numbers[-1].lstrip("0")].append(index)
        self._whole: dict[str, list[int]] = defaultdict(list)
        self._begins: dict[str, list[int]] = defaultdict(list)
        for index in free:
            key = entries.keys[index]
            if not isinstance(key, str) or not key:
                continue
            pieces = _pieces(key)
            for end in range(1, min(len(pieces), NAMING_WORDS_MAX) + 1):
                prefix = "".join(pieces[:end])
                if len(prefix) >= WORD_CHARACTERS_MIN and _DIGIT.search(prefix):
                    (self._whole if end == len(pieces) else self._begins)[prefix].append(index)

    def within(self, text: str, linked: Iterable[Key] = ()) -> list[int]:
        """Return the entries that the text mentions.

        `linked` holds references that already matched exactly, whose numbers are ignored.
        """
        if not (self._whole or self._begins or self._serials):
            return []
        mentioned = dict[int, None]()
        pieces = _pieces(text)
        for start in range(len(pieces)):
            name = ""
            for piece in pieces[start : start + NAMING_WORDS_MAX]:
                name += piece
                mentioned |= dict.fromkeys(self._whole.get(name, ()))
        for word in text.split() if self._begins else ():
            mentioned |= dict.fromkeys(self._begins.get("".join(_pieces(word)), ()))
        used_numbers = {number for key in linked if isinstance(key, str) for number in _SERIAL.findall(key)}
        for number in _SERIAL.findall(text):
            mentioned |= dict.fromkeys(() if number in used_numbers else self._serials.get(number.lstrip("0"), ()))
        return list(mentioned)


def _pieces(text: str) -> list[str]:
    """Split the text into runs of letters and runs of digits, without leading zeros."""
    return [piece.lstrip("0") or "0" for piece in _PIECE.findall(text.casefold())]
