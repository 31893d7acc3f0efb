"""A run: the entries of some 256 thousand journal rows by account, with sums, so that no page adds up from genesis.

Runs end where the journal says, not where somebody asked: `verify` can make any run again.

An entry is one u32: offset from the run's first position << 1 | 1 if the account was debited. Entries lie by account,
in each account in the order of the *journal*; for accounts with entries that are booked at another time than their
rows' once more as *booked*, and for accounts with a caller's `effective_at` among them once more by *value*, with the
times. An account without a list of its own is in the order of the one before. Accounts with 16 entries or more have
sums: what their first 256, 512, ... and all entries of this run debited and credited; a shorter list is added up from
the journal."""

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.kernel.tables import prefetch
from engine.core.kernel.u128 import ONE, ZERO
from engine.core.records import Words
from engine.storage.jit import HALF, SHIFT_32, entry, helper
from engine.storage.read_ahead import fetched
from engine.storage.views.tail import Movements

SUMMED_ENTRIES_MIN: Final = 16
ENTRIES_PER_SUM: Final = 256

U32Array = npt.NDArray[np.uint32]
U64Array = npt.NDArray[np.uint64]


class Section(IntEnum):
    """Parts of a run, each one LMDB value. Format of the views: append members, never renumber."""

    ACCOUNTS = 1
    STARTS = 2
    ENTRIES = 3
    SUM_ACCOUNTS = 4
    SUM_STARTS = 5
    SUMS = 6
    VALUE_ACCOUNTS = 11
    VALUE_STARTS = 12
    VALUE_ENTRIES = 13
    VALUE_SUM_ACCOUNTS = 14
    VALUE_SUM_STARTS = 15
    VALUE_SUMS = 16
    VALUE_TIMES = 17
    BOOKED_ACCOUNTS = 21
    BOOKED_STARTS = 22
    BOOKED_ENTRIES = 23
    BOOKED_SUM_ACCOUNTS = 24
    BOOKED_SUM_STARTS = 25
    BOOKED_SUMS = 26
    BOOKED_TIMES = 27
    MENTIONS = 31
    """See `engine.storage.views.search_index`; older engines made none."""
    MENTION_TIMES = 32


JOURNAL: Final = 0
VALUE: Final = Section.VALUE_ACCOUNTS - Section.ACCOUNTS
BOOKED: Final = Section.BOOKED_ACCOUNTS - Section.ACCOUNTS
"""Added to the first six sections."""
_TIMES: Final = Section.VALUE_TIMES - VALUE

Sections: TypeAlias = dict[Section, npt.NDArray[Any]]
"""u64 words in sections of sums and of times, u32 in the others."""


class AccountEntries(NamedTuple):
    """One account's entries in one run, c of them, in one order."""

    entries: U32Array
    """Shape (c,)."""
    sums: Words
    """Shape (s, 4): debits and credits (low, high each) of the first 256, 512, ... and of all entries; s may be 0."""
    times: U64Array
    """Shape (c,): on the clock of the order, ascending; empty in the order of the journal."""


def build_run(movements: Movements, rest: Callable[[], None] = lambda: None) -> Sections:
    """Lay out the entries of n movements. Between two steps it may `rest`."""
    keys = _by_account(movements, rest)
    sections = _sections(keys, movements, JOURNAL)
    rest()
    for order, clock, differ in (
        (VALUE, movements.value_ns, movements.dated),
        (BOOKED, movements.booked_ns, movements.late),
    ):
        chosen = keys[_of_accounts_with(differ, keys, movements)] if differ.any() else keys[:0]
        in_order, times = _by_time(chosen, clock[_movement_of(chosen)])
        sections |= _sections(in_order, movements, order)
        sections[Section(_TIMES + order)] = times
    return sections


def entries_of(sections: Sections, account: int, order: int) -> AccountEntries:
    """Find one account's entries, as views; in an order other than the journal's only where it has a list there."""
    start, end = _range_of(sections, Section.ACCOUNTS + order, account)
    first, last = _range_of(sections, Section.SUM_ACCOUNTS + order, account)
    times = sections[Section(_TIMES + order)][start:end] if order != JOURNAL else _NO_TIMES
    sums = sections[Section(Section.SUMS + order)].reshape(-1, 4)[first:last]
    return AccountEntries(sections[Section(Section.ENTRIES + order)][start:end], sums, times)


def _range_of(sections: Sections, accounts_section: int, account: int) -> tuple[int, int]:
    accounts, starts = sections[Section(accounts_section)], sections[Section(accounts_section + 1)]
    at = int(accounts.searchsorted(np.uint32(account)))
    if at == len(accounts) or accounts[at] != account:
        return 0, 0
    start, end = fetched(starts[at : at + 2]).tolist()
    return start, end


_AHEAD: Final = 24
"""So many entries before its amount is added up, it is fetched."""
_DIGIT_BITS: Final = 11
_DIGIT_MASK: Final = np.uint64((1 << _DIGIT_BITS) - 1)
_NO_TIMES: Final = np.empty(0, np.uint64)
_MOVES_AN_ENTRY: Final = 8
_MOVES_MIN: Final = 64
_SORTED_APART_MAX: Final = 1024
"""Accounts of one run."""


def _by_account(movements: Movements, rest: Callable[[], None]) -> U64Array:
    """Return a key for each entry, shape (2n,), in the order of the journal within each account: see `_sections`."""
    count = len(movements.offsets)
    keys, spare = np.empty(2 * count, np.uint64), np.empty(2 * count, np.uint64)
    _make_keys(movements.debited, movements.credited, keys)
    rows = 1 + int(max(movements.debited.max(), movements.credited.max())) if count else 0
    for digit in range(-(-rows.bit_length() // _DIGIT_BITS)):
        rest()
        _sort_by_digit(keys, np.uint64(32 + digit * _DIGIT_BITS), np.zeros(1 << _DIGIT_BITS, np.int64), spare)
        keys, spare = spare, keys
    return keys


def _by_time(keys: U64Array, times: U64Array) -> tuple[U64Array, U64Array]:
    """Return the entries of each account, whose keys are in order, by their times, and these; those of one time stay in
    the order of the journal.

    Nearly all are in order already: what other groups decided is late by milliseconds. That is much for the few
    accounts that have a good part of all entries, transit accounts first of all: these are sorted by themselves. Where
    callers date back by days, all are, at once.
    """
    moved, their_times = keys.copy(), times.copy()
    left = np.empty((_SORTED_APART_MAX, 2), np.int64)
    found = _insert_by_time(moved, their_times, left)
    if found < 0:
        in_order = np.lexsort((times, keys >> SHIFT_32))  # it is stable
        return keys[in_order], times[in_order]
    for start, end in left[:found].tolist():
        order = np.argsort(their_times[start:end], kind="stable")
        moved[start:end], their_times[start:end] = moved[start:end][order], their_times[start:end][order]
    return moved, their_times


@entry("i8(u8[::1], u8[::1], i8[:, ::1])")
def _insert_by_time(keys: U64Array, times: U64Array, left: npt.NDArray[np.int64]) -> int:
    """Sort both in place, by time within each account. Those that take too many moves are `left`, shape (a, 2), half
    sorted: (first, end) of each. Return how many these are, -1 if too many."""
    count, start = 0, 0
    while start < len(keys):
        account, end, moves_left = keys[start] >> SHIFT_32, start + 1, _MOVES_MIN
        while end < len(keys) and keys[end] >> SHIFT_32 == account:
            if moves_left > 0:
                key, time, at = keys[end], times[end], end
                while at > start and times[at - 1] > time:
                    keys[at], times[at] = keys[at - 1], times[at - 1]
                    at -= 1
                keys[at], times[at] = key, time
                moves_left += _MOVES_AN_ENTRY - (end - at)
            end += 1
        if moves_left <= 0:
            if count == len(left):
                return -1
            left[count, 0], left[count, 1] = start, end
            count += 1
        start = end
    return count


@entry("void(u4[::1], u4[::1], u8[::1])")
def _make_keys(debited: U32Array, credited: U32Array, keys: U64Array) -> None:
    for number in range(len(debited)):
        low = np.uint64(number) << ONE
        keys[2 * number] = (np.uint64(credited[number]) << SHIFT_32) | low
        keys[2 * number + 1] = (np.uint64(debited[number]) << SHIFT_32) | low | ONE


@entry("void(u8[::1], u8, i8[::1], u8[::1])")
def _sort_by_digit(keys: U64Array, shift: np.uint64, starts: npt.NDArray[np.int64], out: U64Array) -> None:
    """Copy the keys in order of the digit at `shift`, equal ones as they came. `starts`: zeros."""
    for number in range(len(keys)):
        starts[(keys[number] >> shift) & _DIGIT_MASK] += 1
    start = 0
    for digit in range(len(starts)):
        count = starts[digit]
        starts[digit] = start
        start += count
    for number in range(len(keys)):
        digit = (keys[number] >> shift) & _DIGIT_MASK
        out[starts[digit]] = keys[number]
        starts[digit] += 1


def _of_accounts_with(differ: npt.NDArray[np.bool_], keys: U64Array, movements: Movements) -> npt.NDArray[np.bool_]:
    """Return which entries, by their keys, are of accounts with one of the movements that `differ`."""
    accounts = np.zeros(int(keys[-1] >> SHIFT_32) + 1, np.bool_)
    accounts[movements.debited[differ]] = True
    accounts[movements.credited[differ]] = True
    found: npt.NDArray[np.bool_] = accounts[(keys >> SHIFT_32).astype(np.int64)]
    return found


def _movement_of(keys: U64Array) -> npt.NDArray[np.int64]:
    return ((keys & HALF) >> ONE).astype(np.int64)


def _sections(keys: U64Array, movements: Movements, order: int) -> Sections:
    """Make the six sections of entries that are in order; a key is account << 32 | movement << 1 | debited."""
    accounts, starts = np.empty(len(keys), np.uint32), np.empty(len(keys) + 1, np.uint32)
    entries = np.empty(len(keys), np.uint32)
    found = _list_entries(keys, movements.offsets, accounts, starts, entries)
    accounts, starts = accounts[:found].copy(), starts[: found + 1].copy()
    lengths = np.diff(starts)
    summed = np.flatnonzero(lengths >= SUMMED_ENTRIES_MIN)
    counts = -(-lengths[summed].astype(np.int64) // ENTRIES_PER_SUM)
    sum_starts = np.concatenate(([0], np.cumsum(counts))).astype(np.uint32)
    sums = np.zeros((int(sum_starts[-1]), 4), np.uint64)
    _add_up(keys, movements.amounts, starts, summed, sum_starts, sums)
    return {
        Section(Section.ACCOUNTS + order): accounts,
        Section(Section.STARTS + order): starts,
        Section(Section.ENTRIES + order): entries,
        Section(Section.SUM_ACCOUNTS + order): accounts[summed],
        Section(Section.SUM_STARTS + order): sum_starts,
        Section(Section.SUMS + order): sums.reshape(-1),
    }


@entry("i8(u8[::1], u4[::1], u4[::1], u4[::1], u4[::1])")
def _list_entries(keys: U64Array, offsets: U32Array, accounts: U32Array, starts: U32Array, entries: U32Array) -> int:
    """Write the entries, and for each account its number and its first entry; return how many accounts there are."""
    count = 0
    for at in range(len(keys)):
        account = np.uint32(keys[at] >> SHIFT_32)
        if count == 0 or accounts[count - 1] != account:
            accounts[count], starts[count] = account, np.uint32(at)
            count += 1
        low = keys[at] & HALF
        entries[at] = np.uint32((np.uint64(offsets[np.int64(low >> ONE)]) << ONE) | (low & ONE))
    starts[count] = np.uint32(len(keys))
    return count


@helper
def add_to(total: U64Array, side: int, low: np.uint64, high: np.uint64) -> None:
    """Add an amount to the debits (side 0) or credits (1) of `total`, shape (4,)."""
    at = 2 * side
    total[at] += low
    carry = np.uint64(1) if total[at] < low else np.uint64(0)
    total[at + 1] += high + carry


@entry("void(u8[::1], u8[:, ::1], u4[::1], i8[::1], u4[::1], u8[:, ::1])")
def _add_up(
    keys: U64Array,
    amounts: Words,
    starts: U32Array,
    summed: npt.NDArray[np.int64],
    sum_starts: U32Array,
    sums: Words,
) -> None:
    for number in range(len(summed)):
        start, end = np.int64(starts[summed[number]]), np.int64(starts[summed[number] + 1])
        debits_low = debits_high = credits_low = credits_high = ZERO
        for at in range(start, end):
            if at + _AHEAD < len(keys):
                prefetch(amounts, np.int64((keys[at + _AHEAD] & HALF) >> ONE), 0)
            movement = np.int64((keys[at] & HALF) >> ONE)
            debited = ZERO - (keys[at] & ONE)  # a mask: which side it is cannot be guessed, so nothing branches
            low, high = amounts[movement, 0], amounts[movement, 1]
            debits_low += low & debited
            debits_high += (high & debited) + np.uint64(debits_low < low & debited)
            credits_low += low & ~debited
            credits_high += (high & ~debited) + np.uint64(credits_low < low & ~debited)
            done = at + 1 - start
            if done % ENTRIES_PER_SUM == 0 or at + 1 == end:
                total = sums[sum_starts[number] + (done - 1) // ENTRIES_PER_SUM]
                total[0], total[1], total[2], total[3] = debits_low, debits_high, credits_low, credits_high
