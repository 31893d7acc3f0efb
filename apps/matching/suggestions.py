"""Suggests ledger entries for a bank statement line that could not be matched by its reference.

A suggestion is either a set of entries that add up to the line's amount, or an entry whose reference the line's text
spells loosely. `SumSearch` and `LooseReferenceIndex` find likely matches. Only `ExhaustiveSumSearch` can prove that no
sum exists.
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

from apps.matching.entries import WORD_CHARACTERS_MIN, EntryTable, ReferenceKey

SUGGESTION_WINDOW_DAYS: Final = 10
"""A match that is based only on the amount is suggested if the statement line and the ledger entry are at most this
many days apart.
"""
RUN_DAYS_MAX: Final = 31
"""Most consecutive days whose amounts may be booked as one sum, such as a month of provider fees."""
DEDUCTION_PERCENT_MAX: Final = 3
"""Largest deduction, in percent, for an early-payment discount or intermediary bank charges."""
CHANCE_MATCH_ODDS: Final = 100
"""A combination of amounts is not suggested as a match if it would fit by chance more often than once in this many
tries.
"""
APPROXIMATE_TERMS_MAX: Final = 4
"""Most unmatched amounts for which every subset is tested as an approximate match of a statement line.

With more, some subset is always close by chance.
"""
SEARCHED_TERMS_MAX: Final = 28
"""Most unmatched amounts that one exhaustive subset-sum search covers."""
SEARCH_STEPS_MAX: Final = 1 << 24
"""Work budget for the subset searches of one account, about a third of a second."""
STEPS_PER_TERM, STEPS_PER_SEARCH = 32, 4096
FIRST_HALF_MAX: Final = 10
"""Most amounts in the first half of a meet-in-the-middle subset-sum search.

Each lookup scans the sums of this half, while those of the other half are sorted once.
"""
CROWD_PERCENT, CROWD_MAX = 30, 5
"""An approximate match is treated as chance if more than `CROWD_MAX` amounts are within `CROWD_PERCENT` of the
target.
"""
SEARCHED_UNITS_MAX: Final = (1 << 63) // SEARCHED_TERMS_MAX
CACHED_SUMS_MAX: Final = 5000
"""Most subset sums cached per date window: all subsets of 12 amounts, triples of 30, or pairs of 100."""
PAIR_CANDIDATES_MAX: Final = 1000
"""Most amounts that are tried as the first of two when searching for a pair with a given sum.

It applies if there are too many pairs to cache.
"""
LOOKUP_MASK: Final = (1 << 20) - 1
"""Mask for the low bits of an amount, which index the filter table used to find two amounts with a given sum.

Few amounts share the same bits.
"""
REFERENCE_PIECES_MAX: Final = 8
_PIECE: Final = re.compile(r"[^\W\d_]+|[0-9]+")
_DIGIT: Final = re.compile(r"[0-9]")
_AMOUNT: Final = re.compile(r"(?<![0-9.,])[0-9][0-9.,]{0,20}[.,][0-9]{2}(?![.,]?[0-9])")
_SERIAL: Final = re.compile(r"(?<![0-9])(?!20[0-9]{2}(?![0-9]))[0-9]{4,}")
"""Matches a number of four or more digits that could identify an invoice and is not a year."""


class SumTerm(NamedTuple):
    """An unmatched amount from the ledger or the statement, with its date, as input to a subset-sum search."""

    day: int
    """The date, as a `date.toordinal` value."""
    amount: int
    indexes: tuple[int, ...]
    """The indexes of the entries or lines that the amount comes from."""


class SumSearch:
    """Heuristic searches for open amounts that add up to a target, such as invoices paid together or one invoice paid
    in parts.
    """

    def __init__(self, parts: Iterable[SumTerm]) -> None:
        self._parts = sorted(parts)
        self._days = [term.day for term in self._parts]
        self._windows: dict[tuple[int, int], _DateWindow] = {}
        self._runs: dict[int, dict[int, tuple[list[SumTerm], int, int]]] = {}
        self._steps_left = SEARCH_STEPS_MAX

    def find(self, amount: int, day: int, *, several: bool = True) -> tuple[SumTerm, ...]:
        """Return unmatched amounts dated near `day` that add up to `amount`, or an empty tuple.

        If `several` is set, a single equal amount does not count.
        """
        start, end = self._window_bounds(day)
        if start == end:
            return ()
        return self._get_window(start, end).find(amount, several=several) or self._find_day_run(amount, day)

    def find_instalments(self, amount: int, day: int, tries: int) -> tuple[SumTerm, ...]:
        """Return several unmatched amounts dated near `day` that add up to `amount`, as instalments of one payment
        would.

        A combination with mixed signs is discarded if it could fit by chance. `tries` is the number of targets that the
        caller searches for, which raises that chance.
        """
        start, end = self._window_bounds(day)
        combination = self.find(amount, day)
        is_chance = comb(end - start, len(combination)) * tries * CHANCE_MATCH_ODDS > abs(amount)
        return (
            self._find_day_run(amount, day)
            if is_chance and any(term.amount * amount < 0 for term in combination)
            else combination
        )

    def find_on_any_day(self, amount: int) -> tuple[SumTerm, ...]:
        """Return one or more unmatched amounts of any date that add up to `amount`, or an empty tuple."""
        return self._get_window(0, len(self._parts)).find(amount, several=False)

    def find_large_subset(self, amount: int, day: int) -> tuple[SumTerm, ...]:
        """Return any number of same-signed unmatched amounts dated near `day` that add up to `amount`, or an empty
        tuple.

        The search looks either for the amounts to include or, if their total is smaller, for the amounts to leave out.
        """
        start, end = self._window_bounds(day)
        if self._steps_left < end - start:
            return ()
        self._steps_left -= STEPS_PER_TERM * (end - start)
        nearby_terms = [term for term in self._parts[start:end] if 0 < term.amount * amount < amount * amount]
        nearby_terms.sort(key=lambda term: (abs(term.day - day), term.day))
        days = [list(subset) for _, subset in groupby(nearby_terms, lambda term: term.day)]
        for subset in [*days, nearby_terms] if len(days) > 1 else days:
            excess = sum(term.amount for term in subset) - amount
            if excess * amount < 0:
                continue
            if abs(excess) >= abs(amount):
                if combination := self._search_subsets(subset, amount):
                    return combination
            elif (excluded_terms := set(self._search_subsets(subset, excess))) or not excess:
                return tuple(term for term in subset if term not in excluded_terms)
        return ()

    def find_with_deduction(self, amount: int, day: int) -> tuple[SumTerm, ...]:
        """Return an unmatched amount dated near `day` that exceeds `amount` by at most `DEDUCTION_PERCENT_MAX` percent,
        or an empty tuple.
        """
        start, end = self._window_bounds(day)
        term = self._get_window(start, end).find_next_greater(amount)
        return (term,) if term and (term.amount - amount) * 100 <= abs(term.amount) * DEDUCTION_PERCENT_MAX else ()

    def find_quoted_amount(self, text: str, amount: int, day: int) -> tuple[SumTerm, ...]:
        """Return an unmatched amount dated near `day` that a statement line's text quotes, because banks quote the
        amount that was sent before charges.
        """
        quoted_amounts = (
            int(re.sub("[.,]", "", amount_text)) * (1 if amount > 0 else -1) for amount_text in _AMOUNT.findall(text)
        )
        matches = (
            self._get_window(*self._window_bounds(day)).find(quoted_amount, several=False)
            for quoted_amount in quoted_amounts
        )
        return next((match for match in matches if len(match) == 1), ())

    def build_day_totals(self) -> SumSearch:
        """Return a new `SumSearch` whose candidates are each day's total incoming and total outgoing amount, because a
        payout may be such a total minus a fee.
        """
        day_totals = list[SumTerm]()
        for same_sign, _, _ in self._terms_by_sign[:2]:
            days = (list(subset) for _, subset in groupby(same_sign, lambda term: term.day))
            day_totals += (_merge_terms(subset, subset[0].day) for subset in days if len(subset) > 1)
        return SumSearch(day_totals)

    def build_close_sums(self, amount: int, day: int) -> SumSearch:
        """Return a new `SumSearch` whose candidates are sums that come within 10% of `amount`, because a bulk payment
        may be such a sum plus a charge.

        The sums are built from the unmatched amounts in the date window that have the sign of `amount` and are dated up
        to `day`. The total of those amounts is always tried. Their subsets are tried only if there are few amounts.
        """
        start, end = self._window_bounds(day)[0], bisect_right(self._days, day)
        if self._steps_left < end - start:
            return SumSearch(())
        self._steps_left -= end - start
        same_sign = [term for term in self._parts[start:end] if term.amount * amount > 0]
        sizes = range(2, len(same_sign)) if len(same_sign) <= APPROXIMATE_TERMS_MAX else ()
        candidate_subsets = [same_sign, *(subset for size in sizes for subset in combinations(same_sign, size))]
        close_subsets = (
            subset
            for subset in candidate_subsets
            if abs(sum(term.amount for term in subset) - amount) * 10 <= abs(amount)
        )
        return SumSearch(_merge_terms(subset, day) for subset in close_subsets)

    def is_crowded(self, amount: int, day: int) -> bool:
        """Return whether so many unmatched amounts dated near `day` are close to `amount` that an approximate match is
        probably chance.
        """
        margin = abs(amount) * CROWD_PERCENT // 100
        return self._get_window(*self._window_bounds(day)).count_between(amount - margin, amount + margin) > CROWD_MAX

    def _window_bounds(self, day: int) -> tuple[int, int]:
        return bisect_left(self._days, day - SUGGESTION_WINDOW_DAYS), bisect_right(
            self._days, day + SUGGESTION_WINDOW_DAYS
        )

    def _get_window(self, start: int, end: int) -> _DateWindow:
        if (start, end) not in self._windows:
            self._windows[start, end] = _DateWindow(self._parts[start:end])
        return self._windows[start, end]

    @cached_property
    def _terms_by_sign(self) -> list[tuple[list[SumTerm], list[int], list[int]]]:
        """Three lists of the unmatched amounts (incoming, outgoing and all), each with its dates and prefix sums."""
        by_sign = [[term for term in self._parts if term.amount * sign >= 0] for sign in (1, -1, 0)]
        return [
            (
                same_sign,
                [term.day for term in same_sign],
                list(accumulate((term.amount for term in same_sign), initial=0)),
            )
            for same_sign in by_sign
        ]

    def _find_day_run(self, amount: int, day: int) -> tuple[SumTerm, ...]:
        """Return all unmatched amounts of one day, or of consecutive days ending near `day`, if they add up to
        `amount`.

        Otherwise return an empty tuple.
        """
        if day not in self._runs:
            runs = self._runs[day] = {}
            for same_sign, days, sums in self._terms_by_sign:
                ends = {
                    last_day: bisect_right(days, last_day)
                    for last_day in range(day - RUN_DAYS_MAX * 2, day + RUN_DAYS_MAX)
                }
                for last_day in range(day - SUGGESTION_WINDOW_DAYS, day + SUGGESTION_WINDOW_DAYS + 1):
                    end = ends[last_day]
                    for day_before_run in (
                        range(last_day - 1, last_day - RUN_DAYS_MAX - 1, -1) if end > ends[last_day - 1] else ()
                    ):
                        if end - ends[day_before_run] > 1:
                            runs.setdefault(
                                sums[end] - sums[ends[day_before_run]], (same_sign, ends[day_before_run], end)
                            )
        same_sign, start, end = self._runs[day].get(amount, ([], 0, 0))
        return tuple(same_sign[start:end])

    def _search_subsets(self, parts: Sequence[SumTerm], amount: int) -> tuple[SumTerm, ...]:
        """Return the smallest subset of `parts` that adds up to `amount`.

        Return an empty tuple if none is found or if it could fit by chance.
        """
        if single := next((term for term in parts if term.amount == amount), None):
            return (single,)
        subset = [term for term in parts if abs(term.amount) < abs(amount) < SEARCHED_UNITS_MAX][:SEARCHED_TERMS_MAX]
        half = len(subset) // 2
        if not half or self._steps_left < 0:
            return ()
        self._steps_left -= STEPS_PER_SEARCH + (4 << half)
        combination = _MeetInTheMiddle(subset, half).find(amount)
        return (
            ()
            if _is_chance_match(len(combination), len(parts), amount // gcd(*(term.amount for term in subset)))
            else combination
        )


def _merge_terms(parts: Sequence[SumTerm], day: int) -> SumTerm:
    return SumTerm(day, sum(term.amount for term in parts), tuple(index for term in parts for index in term.indexes))


def _is_chance_match(subset_size: int, term_count: int, possible_sums: int) -> bool:
    """Return whether a subset of amounts could add up to a target by chance, because there are more subsets of its size
    than possible sums up to the target.
    """
    return subset_size > 1 and comb(term_count, subset_size) > abs(possible_sums)


class ExhaustiveSumSearch:
    """A subset-sum search over unmatched amounts of any date and sign, which can prove that no subset adds up to a
    target.
    """

    def __init__(self, parts: Iterable[SumTerm]) -> None:
        self.parts = sorted((term for term in parts if term.amount), key=lambda term: abs(term.amount))
        self._term_by_amount = {term.amount: term for term in self.parts}
        self._unit = gcd(*self._term_by_amount) or 1
        self._total_by_sign = {
            sign: sum(abs(amount) for amount in self._amounts(0) if amount * sign > 0) for sign in (1, -1)
        }
        """The total of all incoming and of all outgoing amounts, by sign."""
        self._searched_terms = [
            term for term in self.parts[:SEARCHED_TERMS_MAX] if abs(term.amount) < SEARCHED_UNITS_MAX
        ]
        smallest_untried = (
            next((amount for amount in self._amounts(len(self._searched_terms)) if amount * sign > 0), 0)
            for sign in (1, -1)
        )
        self._untried = [amount for amount in smallest_untried if amount]
        """The smallest incoming and the smallest outgoing amount among those that the subset-sum search leaves out
        because of its size limits.
        """

    def find(self, amount: int) -> tuple[SumTerm, ...] | None:
        """Return the fewest unmatched amounts that add up to `amount`, or an empty tuple if certainly none do.

        Return None if the answer is unknown, because there are too many amounts to try or so many that some fit by
        chance.
        """
        if amount in self._term_by_amount:
            return (self._term_by_amount[amount],)
        if not amount or amount % self._unit or abs(amount) > self._total_by_sign[1 if amount > 0 else -1]:
            return ()
        if abs(amount) < SEARCHED_UNITS_MAX * len(self._searched_terms) and (combination := self._halves.find(amount)):
            return None if _is_chance_match(len(combination), len(self.parts), amount // self._unit) else combination
        return None if any(self.may_include(amount, untried_amount) for untried_amount in self._untried) else ()

    def may_include(self, amount: int, part: int) -> bool:
        """Return whether a subset of the unmatched amounts that adds up to `amount` could include the amount `part`.

        Amounts of the opposite sign must be able to offset any excess.
        """
        sign = 1 if part > 0 else -1
        return abs(part) - self._total_by_sign[-sign] <= amount * sign

    def _amounts(self, start: int) -> Iterator[int]:
        return (term.amount for term in islice(self.parts, start, None))

    @cached_property
    def _halves(self) -> _MeetInTheMiddle:
        return _MeetInTheMiddle(self._searched_terms, min(len(self._searched_terms) // 2, FIRST_HALF_MAX))


class _MeetInTheMiddle:
    """A meet-in-the-middle subset-sum search, which looks up the complement of each first-half sum among the
    second-half sums.
    """

    def __init__(self, parts: Sequence[SumTerm], first_half_size: int) -> None:
        self._parts, self._first_half_size = parts, first_half_size
        self._left, self._left_sizes = _compute_subset_sums(parts[:first_half_size])
        right_sums, sizes = _compute_subset_sums(parts[first_half_size:])
        self._order = np.lexsort((sizes, right_sums))
        self._right, self._right_sizes = right_sums[self._order], sizes[self._order]

    def find(self, amount: int) -> tuple[SumTerm, ...]:
        """Return the smallest subset of the candidate amounts that adds up to `amount`, or an empty tuple."""
        complements = np.minimum(self._right.searchsorted(amount - self._left), len(self._right) - 1)
        (hits,) = (self._left + self._right[complements] == amount).nonzero()
        if not len(hits):
            return ()
        best_left_mask = hits[np.argmin(self._left_sizes[hits] + self._right_sizes[complements[hits]])]
        subset_mask = int(best_left_mask) | int(self._order[complements[best_left_mask]]) << self._first_half_size
        return tuple(term for index, term in enumerate(self._parts) if subset_mask >> index & 1)


def _compute_subset_sums(parts: Sequence[SumTerm]) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the sum and the size of every subset of the given amounts.

    The bits of an array index say which amounts the subset contains.
    """
    sums, sizes = np.zeros(1, np.int64), np.zeros(1, np.int64)
    for term in parts:
        sums, sizes = np.concatenate((sums, sums + term.amount)), np.concatenate((sizes, sizes + 1))
    return sums, sizes


class _DateWindow:
    """The open amounts within a date window, with the sums of their small subsets."""

    def __init__(self, parts: Sequence[SumTerm]) -> None:
        self._term_by_amount = {term.amount: term for term in reversed(parts)}
        self._parts = parts

    @cached_property
    def _sums(self) -> dict[int, tuple[SumTerm, ...]]:
        subsets_by_sum, subset_count, size = dict[int, tuple[SumTerm, ...]](), 0, 2
        while (
            size <= len(self._parts)
            and (subset_count := subset_count + comb(len(self._parts), size)) <= CACHED_SUMS_MAX
        ):
            for subset in combinations(self._parts, size):
                subsets_by_sum.setdefault(sum([term.amount for term in subset]), subset)
            size += 1
        return subsets_by_sum

    @cached_property
    def _pairing(self) -> _PairSearch | None:
        return _PairSearch(self._term_by_amount) if comb(len(self._parts), 2) > CACHED_SUMS_MAX else None

    @cached_property
    def _sorted_amounts(self) -> list[int]:
        return sorted(self._term_by_amount)

    def find_next_greater(self, amount: int) -> SumTerm | None:
        """Return the smallest unmatched amount in the date window that is greater than `amount`, or None."""
        index = bisect_right(self._sorted_amounts, amount)
        return self._term_by_amount[self._sorted_amounts[index]] if index < len(self._sorted_amounts) else None

    def count_between(self, least: int, most: int) -> int:
        """Return the number of distinct amounts above `least` and up to `most`."""
        return bisect_right(self._sorted_amounts, most) - bisect_left(self._sorted_amounts, least)

    def find(self, amount: int, *, several: bool) -> tuple[SumTerm, ...]:
        """Return the fewest unmatched amounts in the date window that add up to `amount`, or an empty tuple."""
        if not several and (term := self._term_by_amount.get(amount)):
            return (term,)
        if combination := self._sums.get(amount):
            return combination
        return self._pairing.find(amount) if self._pairing else ()


class _PairSearch:
    """Finds two amounts with a given sum among many amounts."""

    def __init__(self, term_by_amount: Mapping[int, SumTerm]) -> None:
        self._term_by_amount = term_by_amount
        self._amounts = list(term_by_amount)[:PAIR_CANDIDATES_MAX]
        self._slots = np.array([amount & LOOKUP_MASK for amount in self._amounts], np.int32)
        self._is_slot_used = np.zeros(LOOKUP_MASK + 1, np.bool_)
        self._is_slot_used[[amount & LOOKUP_MASK for amount in term_by_amount]] = True

    def find(self, amount: int) -> tuple[SumTerm, ...]:
        """Return two of the candidate amounts that add up to `amount`, or an empty tuple."""
        for index in np.flatnonzero(self._is_slot_used[(amount & LOOKUP_MASK) - self._slots & LOOKUP_MASK]).tolist():
            first_amount = self._amounts[index]
            second_term = self._term_by_amount.get(amount - first_amount)
            if second_term is not None and second_term is not self._term_by_amount[first_amount]:
                return self._term_by_amount[first_amount], second_term
        return ()


class LooseReferenceIndex:
    """Finds open entries whose reference a text spells loosely, such as `inv 1006` for INV-1006 or ORDER-5 for
    ORDER-5/2.
    """

    def __init__(self, entries: EntryTable, free_entries: Iterable[int], recent: Iterable[int]) -> None:
        """Index the unmatched ledger entries by their references, ignoring case, punctuation and leading zeros.

        Those in `recent` can also be found by their last number alone, such as 1007 for RE-2026-1007.
        """
        self._serials: dict[str, list[int]] = defaultdict(list)
        for index in recent:
            if isinstance(key := entries.keys[index], str) and (numbers := _SERIAL.findall(key)):
                self._serials[numbers[-1].lstrip("0")].append(index)
        self._by_full_reference: dict[str, list[int]] = defaultdict(list)
        self._by_prefix: dict[str, list[int]] = defaultdict(list)
        for index in free_entries:
            key = entries.keys[index]
            if not isinstance(key, str) or not key:
                continue
            pieces = _split_letters_and_digits(key)
            for end in range(1, min(len(pieces), REFERENCE_PIECES_MAX) + 1):
                prefix = "".join(pieces[:end])
                if len(prefix) >= WORD_CHARACTERS_MIN and _DIGIT.search(prefix):
                    (self._by_full_reference if end == len(pieces) else self._by_prefix)[prefix].append(index)

    def find_mentioned(self, text: str, linked: Iterable[ReferenceKey] = ()) -> list[int]:
        """Return the indexes of the unmatched ledger entries whose references appear, loosely spelled, in a statement
        line's text.

        `linked` holds references that already matched exactly, whose numbers are ignored.
        """
        if not (self._by_full_reference or self._by_prefix or self._serials):
            return []
        mentioned_entries = dict[int, None]()
        pieces = _split_letters_and_digits(text)
        for start in range(len(pieces)):
            name = ""
            for piece in pieces[start : start + REFERENCE_PIECES_MAX]:
                name += piece
                mentioned_entries |= dict.fromkeys(self._by_full_reference.get(name, ()))
        for word in text.split() if self._by_prefix else ():
            mentioned_entries |= dict.fromkeys(self._by_prefix.get("".join(_split_letters_and_digits(word)), ()))
        used_numbers = {
            serial_number for key in linked if isinstance(key, str) for serial_number in _SERIAL.findall(key)
        }
        for serial_number in _SERIAL.findall(text):
            mentioned_entries |= dict.fromkeys(
                () if serial_number in used_numbers else self._serials.get(serial_number.lstrip("0"), ())
            )
        return list(mentioned_entries)


def _split_letters_and_digits(text: str) -> list[str]:
    """Split the text into runs of letters and runs of digits, without leading zeros."""
    return [piece.lstrip("0") or "0" for piece in _PIECE.findall(text.casefold())]
