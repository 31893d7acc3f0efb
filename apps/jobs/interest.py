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

from apps.jobs.day_counts import BASES
from apps.jobs.transfers import Amounts, Ids
from engine.core.records import Words

PERCENT_DECIMALS: Final = 6
PERCENT_MAX: Final = 1000
_YEAR: Final = 365 * 72
"""A common multiple of the year lengths of all conventions, 360 and 365."""
DIVISOR: Final = 100 * 10**PERCENT_DECIMALS * _YEAR
_DAY: Final = timedelta(days=1)
_SIGN: Final = np.uint64(63)
_FULL: Final = np.uint64((1 << 64) - 1)
_16: Final = np.uint64(16)
_DIGIT: Final = np.uint64(0xFFFF)

Wide = npt.NDArray[np.uint64]
"""Signed 192-bit integers as little-endian 64-bit words, shape (n, 3)."""


class Terms(NamedTuple):
    """The interest rate and day count convention that apply from a date onwards."""

    since: date
    percent: Decimal
    """The annual rate in percent."""
    basis: str
    """A key of `CONVENTIONS`."""

    def __str__(self) -> str:
        """Format the rate and the convention for the user."""
        return f"{self.percent} % {self.basis}"


class Due(NamedTuple):
    """The interest that each account is to receive or to pay."""

    accounts: Ids
    amounts: Amounts
    owes: npt.NDArray[np.bool_]
    """Whether each account pays, because it was overdrawn or received too much before. Shape (n,)."""


def weights(terms: Sequence[Terms], last: date) -> list[int]:
    """Return the weight of each date from the start of the first terms through `last`, for interest earned through
    `last`.

    `terms` must be in ascending order. Each applies until the day before the next one starts.
    """
    date_weights = [0] * ((last - terms[0].since).days + 1)
    ends = [*(period.since for period in terms[1:]), last + _DAY]
    for period, next_since in zip(terms, ends, strict=True):
        end = min(next_since, last + _DAY)
        basis = BASES[period.basis]
        factor = int(period.percent.scaleb(PERCENT_DECIMALS)) * (_YEAR // basis.year)
        since = (period.since - terms[0].since).days
        if period.since > last:
            break
        held_weight = factor * basis.held(period.since, end)
        for index in range(since):
            date_weights[index] += held_weight
        for index in range(since, (end - terms[0].since).days):
            date_weights[index] += factor * basis.earned(terms[0].since + timedelta(days=index), end)
    return date_weights


def due(packed: bytes) -> Due:
    """Return each account's earned interest, rounded down to minor units, minus the interest already paid. Zero amounts
    are omitted.

    `packed` holds the 64-byte rows of `SumEntriesResponse.accounts` from all groups, so an account may appear several
    times. Raise `OverflowError` if an amount is too large for a transfer.
    """
    rows = np.frombuffer(packed, "<u8").reshape(-1, 8)
    accounts, sums = _by_account(rows)
    unpaid = _plus(_whole(sums[:, :3]), _negative(sums[:, 3:]))
    owes = unpaid[:, 2] >> _SIGN != 0
    unpaid[owes] = _negative(unpaid[owes])
    if unpaid[:, 2].any() or (unpaid[:, 1] >> _SIGN).any():
        raise OverflowError
    is_nonzero = unpaid.any(axis=1)
    return Due(accounts[is_nonzero], unpaid[is_nonzero, :2], owes[is_nonzero])


def _by_account(rows: Words) -> tuple[Ids, Words]:
    """Add up the rows of each account.

    Return the account ids, shape (n, 2), and the earned and paid sums, shape (n, 6).
    """
    order = np.lexsort((rows[:, 1], rows[:, 0]))
    ordered = rows[order]
    run_starts = np.flatnonzero(np.diff(ordered[:, :2], axis=0, prepend=~ordered[:1, :2]).any(axis=1))
    counts = np.diff(run_starts, append=len(rows))
    sums = ordered[run_starts, 2:]
    for repeat in range(1, int(counts.max(initial=1))):
        repeated = np.flatnonzero(counts > repeat)
        others = ordered[run_starts[repeated] + repeat, 2:]
        sums[repeated, :3] = _plus(sums[repeated, :3], others[:, :3])
        sums[repeated, 3:] = _plus(sums[repeated, 3:], others[:, 3:])
    return ordered[run_starts, :2], sums


def _plus(some: Wide, others: Wide) -> Wide:
    total, carry = np.empty_like(some), np.zeros(len(some), np.uint64)
    for word in range(some.shape[1]):
        partial_sum = some[:, word] + others[:, word]
        total[:, word] = partial_sum + carry
        carry = ((partial_sum < some[:, word]) | (total[:, word] < partial_sum)).astype(np.uint64)
    return total


def _negative(numbers: Wide) -> Wide:
    ones = np.zeros_like(numbers)
    ones[:, 0] = 1
    return _plus(numbers ^ _FULL, ones)


def _whole(totals: Wide) -> Wide:
    """Convert weighted totals to minor units, rounding down, by long division with 16-bit digits."""
    # For a negative a, ~(~a // b) equals a // b.
    mask = np.where(totals[:, 2] >> _SIGN != 0, _FULL, np.uint64(0))
    quotient, remainder, divisor = np.zeros_like(totals), np.zeros(len(totals), np.uint64), np.uint64(DIVISOR)
    for word in (2, 1, 0):
        digits = totals[:, word] ^ mask
        for shift in map(np.uint64, (48, 32, 16, 0)):
            remainder = remainder << _16 | (digits >> shift & _DIGIT)
            digit = remainder // divisor
            quotient[:, word] |= digit << shift
            remainder -= digit * divisor
    quotient ^= mask[:, None]
    return quotient
