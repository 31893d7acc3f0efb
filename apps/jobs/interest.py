"""What accounts have earned, exactly, and what of it is due to them. Pure, and in whole numbers.

An account earns, for each day, on what it holds at the end of it, by value date. So its interest is a sum over its
entries: amount × rate × days from the entry's date until the day behind the last one. The *weight* of a date is the
part that all entries of that date share; a total is a sum of amounts × weights, and `DIVISOR` of it are one minor unit.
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
"""A multiple of each basis's year."""
DIVISOR: Final = 100 * 10**PERCENT_DECIMALS * _YEAR
_DAY: Final = timedelta(days=1)
_SIGN: Final = np.uint64(63)
_FULL: Final = np.uint64((1 << 64) - 1)
_16: Final = np.uint64(16)
_DIGIT: Final = np.uint64(0xFFFF)

Wide = npt.NDArray[np.uint64]
"""Shape (n, 3): signed numbers of 192 bits, as little-endian words."""


class Terms(NamedTuple):
    """What is earned from a day on."""

    since: date
    percent: Decimal
    """A year."""
    basis: str
    """Of `BASES`."""

    def __str__(self) -> str:
        """Name them for people."""
        return f"{self.percent} % {self.basis}"


class Due(NamedTuple):
    """What accounts are to get, or to pay."""

    accounts: Ids
    amounts: Amounts
    owes: npt.NDArray[np.bool_]
    """Shape (n,): who got too much, or was overdrawn: these pay."""


def weights(terms: Sequence[Terms], last: date) -> list[int]:
    """Return the weights of all dates from that of the first terms until `last`, on which interest is told.

    terms: ascending, each until the day before the next.
    """
    found = [0] * ((last - terms[0].since).days + 1)
    ends = [*(one.since for one in terms[1:]), last + _DAY]
    for one, next_since in zip(terms, ends, strict=True):
        end = min(next_since, last + _DAY)
        basis = BASES[one.basis]
        factor = int(one.percent.scaleb(PERCENT_DECIMALS)) * (_YEAR // basis.year)
        since = (one.since - terms[0].since).days
        if one.since > last:
            break
        before = factor * basis.held(one.since, end)
        for place in range(since):
            found[place] += before
        for place in range(since, (end - terms[0].since).days):
            found[place] += factor * basis.earned(terms[0].since + timedelta(days=place), end)
    return found


def due(packed: bytes) -> Due:
    """Return what is due to accounts beyond what was paid, which is not nothing: whole minor units, rounded down.

    packed: rows of 64 bytes as `SumEntriesResponse.accounts` has them, of all groups; an account may be there several
    times. Raises OverflowError where an amount is more than a transfer can move.
    """
    rows = np.frombuffer(packed, "<u8").reshape(-1, 8)
    accounts, sums = _by_account(rows)
    rest = _plus(_whole(sums[:, :3]), _negative(sums[:, 3:]))
    owes = rest[:, 2] >> _SIGN != 0
    rest[owes] = _negative(rest[owes])
    if rest[:, 2].any() or (rest[:, 1] >> _SIGN).any():
        raise OverflowError
    counts = rest.any(axis=1)
    return Due(accounts[counts], rest[counts, :2], owes[counts])


def _by_account(rows: Words) -> tuple[Ids, Words]:
    """Add up the rows of each account: shape (n, 2), and both sums, shape (n, 6)."""
    order = np.lexsort((rows[:, 1], rows[:, 0]))
    ordered = rows[order]
    begins = np.flatnonzero(np.diff(ordered[:, :2], axis=0, prepend=~ordered[:1, :2]).any(axis=1))
    counts = np.diff(begins, append=len(rows))
    sums = ordered[begins, 2:]
    for more in range(1, int(counts.max(initial=1))):
        which = np.flatnonzero(counts > more)
        others = ordered[begins[which] + more, 2:]
        sums[which, :3] = _plus(sums[which, :3], others[:, :3])
        sums[which, 3:] = _plus(sums[which, 3:], others[:, 3:])
    return ordered[begins, :2], sums


def _plus(some: Wide, others: Wide) -> Wide:
    found, carry = np.empty_like(some), np.zeros(len(some), np.uint64)
    for word in range(some.shape[1]):
        partly = some[:, word] + others[:, word]
        found[:, word] = partly + carry
        carry = ((partly < some[:, word]) | (found[:, word] < partly)).astype(np.uint64)
    return found


def _negative(numbers: Wide) -> Wide:
    one = np.zeros_like(numbers)
    one[:, 0] = 1
    return _plus(numbers ^ _FULL, one)


def _whole(totals: Wide) -> Wide:
    """Return totals / DIVISOR, rounded down: digit by digit, each of 16 bits."""
    mask = np.where(totals[:, 2] >> _SIGN != 0, _FULL, np.uint64(0))  # ~(~a // b) is a // b, below zero too
    found, rest, divisor = np.zeros_like(totals), np.zeros(len(totals), np.uint64), np.uint64(DIVISOR)
    for word in (2, 1, 0):
        digits = totals[:, word] ^ mask
        for shift in map(np.uint64, (48, 32, 16, 0)):
            rest = rest << _16 | (digits >> shift & _DIGIT)
            part = rest // divisor
            found[:, word] |= part << shift
            rest -= part * divisor
    found ^= mask[:, None]
    return found
