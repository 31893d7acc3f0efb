"""Computes exactly how much interest accounts have earned and how much is due to them, in pure integer arithmetic.

An account earns interest for each day on its end-of-day balance by value date. Its interest is therefore a sum over its
entries of amount × rate × days from the entry's date through the last day. The *weight* of a date is the factor that
all entries of that date share. A total is a sum of amounts × weights, and `WEIGHTED_UNITS_PER_MINOR_UNIT` of it make
one minor unit.
"""

from collections.abc import Sequence
from datetime import date, timedelta
from decimal import Decimal
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from apps.jobs.day_counts import CONVENTIONS
from apps.jobs.transfers import AmountArray, IdArray
from engine.core.formats.records import Words

PERCENT_DECIMALS: Final = 6
PERCENT_MAX: Final = 1000
_COMMON_YEAR_DAYS: Final = 365 * 72
"""A common multiple of the year lengths of all conventions, 360 and 365."""
WEIGHTED_UNITS_PER_MINOR_UNIT: Final = 100 * 10**PERCENT_DECIMALS * _COMMON_YEAR_DAYS
_DAY: Final = timedelta(days=1)
_SIGN_SHIFT: Final = np.uint64(63)
_ALL_BITS: Final = np.uint64((1 << 64) - 1)
_DIGIT_BITS: Final = np.uint64(16)
_DIGIT_MASK: Final = np.uint64(0xFFFF)

Int192Array = npt.NDArray[np.uint64]
"""Signed 192-bit integers as little-endian 64-bit words, shape (n, 3)."""


class InterestTerms(NamedTuple):
    """The interest rate and day count convention that apply from a date onwards."""

    since: date
    percent: Decimal
    """The annual rate in percent."""
    basis: str
    """The short name of the day count convention, such as "ACT/365". It is a key of `CONVENTIONS`."""

    def __str__(self) -> str:
        """Format the rate and the convention for the user."""
        return f"{self.percent} % {self.basis}"


class InterestDue(NamedTuple):
    """The interest that each account is to receive or to pay."""

    accounts: IdArray
    amounts: AmountArray
    owes: npt.NDArray[np.bool_]
    """Whether each account pays, because it was overdrawn or received too much before. Shape (n,)."""


def compute_weights(terms: Sequence[InterestTerms], last: date) -> list[int]:
    """Return one interest factor per date, from the start of `terms[0]` through `last`.

    Multiplying an amount by the factor of its booking date gives its interest through `last`. The factor is rate ×
    days, scaled by `WEIGHTED_UNITS_PER_MINOR_UNIT`.

    `terms` must be in ascending order of date. Each element applies until the day before the next one starts.
    """
    date_weights = [0] * ((last - terms[0].since).days + 1)
    ends = [*(period.since for period in terms[1:]), last + _DAY]
    for period, next_since in zip(terms, ends, strict=True):
        end = min(next_since, last + _DAY)
        basis = CONVENTIONS[period.basis]
        factor = int(period.percent.scaleb(PERCENT_DECIMALS)) * (_COMMON_YEAR_DAYS // basis.days_per_year)
        start_index = (period.since - terms[0].since).days
        if period.since > last:
            break
        held_weight = factor * basis.count_days_held(period.since, end)
        for index in range(start_index):
            date_weights[index] += held_weight
        for index in range(start_index, (end - terms[0].since).days):
            date_weights[index] += factor * basis.count_days_since_arrival(terms[0].since + timedelta(days=index), end)
    return date_weights


def compute_due(packed: bytes) -> InterestDue:
    """Return each account's earned interest, rounded down to minor units, minus the interest already paid. Zero amounts
    are omitted.

    `packed` holds the 64-byte rows of `SumEntriesResponse.accounts` from all groups, so an account may appear several
    times. Raise `OverflowError` if an amount is too large for a transfer.
    """
    rows = np.frombuffer(packed, "<u8").reshape(-1, 8)
    accounts, sums = _sum_by_account(rows)
    unpaid_interest = _add(_to_minor_units(sums[:, :3]), _negate(sums[:, 3:]))
    owes = unpaid_interest[:, 2] >> _SIGN_SHIFT != 0
    unpaid_interest[owes] = _negate(unpaid_interest[owes])
    if unpaid_interest[:, 2].any() or (unpaid_interest[:, 1] >> _SIGN_SHIFT).any():
        raise OverflowError
    is_nonzero = unpaid_interest.any(axis=1)
    return InterestDue(accounts[is_nonzero], unpaid_interest[is_nonzero, :2], owes[is_nonzero])


def _sum_by_account(rows: Words) -> tuple[IdArray, Words]:
    """Add up the partial interest sums that different groups returned for the same account.

    Return the account ids, shape (n, 2), and the earned and paid sums, shape (n, 6).
    """
    order = np.lexsort((rows[:, 1], rows[:, 0]))
    sorted_rows = rows[order]
    run_starts = np.flatnonzero(np.diff(sorted_rows[:, :2], axis=0, prepend=~sorted_rows[:1, :2]).any(axis=1))
    counts = np.diff(run_starts, append=len(rows))
    sums = sorted_rows[run_starts, 2:]
    for repeat in range(1, int(counts.max(initial=1))):
        repeated_indexes = np.flatnonzero(counts > repeat)
        other_sums = sorted_rows[run_starts[repeated_indexes] + repeat, 2:]
        sums[repeated_indexes, :3] = _add(sums[repeated_indexes, :3], other_sums[:, :3])
        sums[repeated_indexes, 3:] = _add(sums[repeated_indexes, 3:], other_sums[:, 3:])
    return sorted_rows[run_starts, :2], sums


def _add(left: Int192Array, right: Int192Array) -> Int192Array:
    total, carry = np.empty_like(left), np.zeros(len(left), np.uint64)
    for word in range(left.shape[1]):
        partial_sum = left[:, word] + right[:, word]
        total[:, word] = partial_sum + carry
        carry = ((partial_sum < left[:, word]) | (total[:, word] < partial_sum)).astype(np.uint64)
    return total


def _negate(numbers: Int192Array) -> Int192Array:
    ones = np.zeros_like(numbers)
    ones[:, 0] = 1
    return _add(numbers ^ _ALL_BITS, ones)


def _to_minor_units(totals: Int192Array) -> Int192Array:
    """Convert scaled 192-bit interest totals to minor units, rounding down, by long division with 16-bit digits."""
    # For a negative a, ~(~a // b) equals a // b.
    mask = np.where(totals[:, 2] >> _SIGN_SHIFT != 0, _ALL_BITS, np.uint64(0))
    quotient = np.zeros_like(totals)
    remainder = np.zeros(len(totals), np.uint64)
    divisor = np.uint64(WEIGHTED_UNITS_PER_MINOR_UNIT)
    for word in (2, 1, 0):
        digits = totals[:, word] ^ mask
        for shift in map(np.uint64, (48, 32, 16, 0)):
            remainder = remainder << _DIGIT_BITS | (digits >> shift & _DIGIT_MASK)
            digit = remainder // divisor
            quotient[:, word] |= digit << shift
            remainder -= digit * divisor
    quotient ^= mask[:, None]
    return quotient
