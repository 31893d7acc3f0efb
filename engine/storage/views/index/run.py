"""Builds and reads a view run, which indexes several hundred thousand journal rows by account.

A run also stores running sums, so that no statement page has to add up an account's whole history. Runs end on block
boundaries, so `verify` can rebuild any run from the journal.

An entry is one u32: the row's offset from the run's first position << 1, plus 1 if the account was debited. Entries are
grouped by account, and are stored in up to three orders:

- *journal* order, for every account;
- *booked* order with times, for accounts with an entry whose booking time differs from its row's timestamp;
- *value* order with times, for accounts with an entry that has a caller's `effective_at`.

An account without a list in one order uses the order listed before it. For an account with 16 entries or more, the run
stores the total debits and credits of the first 256, 512, ... entries and of all entries. Shorter lists are summed from
the journal.

After bulk traffic between groups, a run stores *booking ranges* (`booking_ranges`) instead of most lists in booked
order, and those lists are computed when they are read. The run stores them only for callers' busiest accounts.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.compiler.prefetch import prefetch
from engine.core.formats.records import Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.u128 import ONE, ZERO
from engine.storage.jit import entry, helper
from engine.storage.read_ahead import preload_if_small
from engine.storage.views.index.booking_ranges import BookingRanges, find_booking_ranges
from engine.storage.views.index.entry_loops import U32Array, U64Array
from engine.storage.views.index.tail import Movements

SUMMED_ENTRIES_MIN: Final = 16
ENTRIES_PER_SUM: Final = 256
COMPUTED_ENTRIES_MAX: Final = 4096
"""The longest list of a caller's account whose booked order is computed from booking ranges when it is read.

Stored runs depend on this value.
"""

SystemAccountCheck: TypeAlias = Callable[[U32Array], npt.NDArray[np.bool_]]
"""A function that returns a mask of the system-owned accounts among some rows of the account table."""


class RunSection(IntEnum):
    """Names the arrays that make up one immutable run of the statement index. Each array is one LMDB value.

    The values are stored, so append members and never renumber.
    """

    ACCOUNTS = 1
    STARTS = 2
    ENTRIES = 3
    SUM_ACCOUNTS = 4
    SUM_STARTS = 5
    SUMS = 6
    SHORT_AMOUNTS = 7
    """See `engine.storage.views.index.short_amounts`. It may be empty, and earlier releases ignore it."""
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
    BOOKED_RANGE_STARTS = 28
    BOOKED_RANGE_TIMES = 29
    BOOKED_RANGE_ACCOUNTS = 30
    """The system-owned accounts whose booked order is computed although they exceed `COMPUTED_ENTRIES_MAX`."""
    MENTIONS = 31
    """The search index (`engine.storage.views.index.search_index`). Runs from the first release have none."""
    MENTION_TIMES = 32


JOURNAL_ORDER: Final = 0
VALUE_ORDER: Final = RunSection.VALUE_ACCOUNTS - RunSection.ACCOUNTS
BOOKED_ORDER: Final = RunSection.BOOKED_ACCOUNTS - RunSection.ACCOUNTS
"""The number to add to the `RunSection` key of an array in journal order to get its counterpart in booking time
order.
"""
_TIMES_SECTION: Final = RunSection.VALUE_TIMES - VALUE_ORDER

RunSections: TypeAlias = dict[RunSection, npt.NDArray[Any]]
"""The arrays of one immutable run of the statement index, keyed by `RunSection`.

Sums, times and the search index are u64, and the other arrays are u32.
"""


class AccountEntries(NamedTuple):
    """One account's debits and credits in one run of the statement index, in journal, booking or value date order."""

    entries: U32Array
    """The account's `c` entries, each packed as its journal row's offset in the run << 1, plus 1 for a debit.

    Shape (c,).
    """
    sums: Words
    """Running totals of the account's debits and credits after every 256 entries and after the last. Shape (s, 4).

    Each total is a low and a high 64-bit word. The array is empty if the account has few entries.
    """
    times: U64Array
    """The ascending booking or value times of the account's `c` entries, or empty for journal order. Shape (c,)."""


def build_run(
    movements: Movements, pause: Callable[[], None] = lambda: None, is_system_owned: SystemAccountCheck | None = None
) -> RunSections:
    """Build the per-account entry lists and running sums of one statement index run from its posted transfers.

    `pause` is called between steps to yield the processor. Without `is_system_owned`, the run has no booking ranges.
    """
    keys = _sort_by_account(movements, pause)
    sections = _build_sections(keys, movements, JOURNAL_ORDER)
    pause()
    range_sections, booked_keys = _build_range_sections(keys, movements, sections, is_system_owned)
    for order, order_keys, order_times, is_reordered in (
        (VALUE_ORDER, keys, movements.value_ns, movements.dated),
        (BOOKED_ORDER, booked_keys, movements.booked_ns, movements.late),
    ):
        selected_keys, times = _select_reordered_accounts(is_reordered, order_times, order_keys, movements)
        in_order, times = _sort_by_time(selected_keys, times)
        sections |= _build_sections(in_order, movements, order)
        sections[RunSection(_TIMES_SECTION + order)] = times
    return sections | range_sections | {RunSection.SHORT_AMOUNTS: np.empty(0, np.uint32)}


def _build_range_sections(
    keys: U64Array, movements: Movements, sections: RunSections, is_system_owned: SystemAccountCheck | None
) -> tuple[RunSections, U64Array]:
    """Return the sections of the booking ranges, and the keys of the accounts whose booked order they do not replace.

    `sections` holds the lists in journal order. Transit accounts have up to half of all entries but are rarely read, so
    their order is computed however long their lists are.
    """
    ranges, system_accounts = BookingRanges(_NO_ACCOUNTS, _NO_TIMES), _NO_ACCOUNTS
    if (
        is_system_owned is not None
        and movements.late.any()
        and (found_ranges := find_booking_ranges(movements.offsets, movements.booked_ns)) is not None
    ):
        accounts, starts = sections[RunSection.ACCOUNTS], sections[RunSection.STARTS]
        busy_indexes = np.flatnonzero(np.diff(starts) > COMPUTED_ENTRIES_MAX)
        is_computed = is_system_owned(accounts[busy_indexes])
        ranges, system_accounts = found_ranges, accounts[busy_indexes[is_computed]]
        stored_lists = [keys[starts[index] : starts[index + 1]] for index in busy_indexes[~is_computed].tolist()]
        keys = np.concatenate([keys[:0], *stored_lists])
    return {
        RunSection.BOOKED_RANGE_STARTS: ranges.starts,
        RunSection.BOOKED_RANGE_TIMES: ranges.times,
        RunSection.BOOKED_RANGE_ACCOUNTS: system_accounts,
    }, keys


def find_account_entries(sections: RunSections, account: int, order: int) -> AccountEntries:
    """Return one account's entries in a run of the statement index, in journal, booking time or value date order.

    The arrays are not copied. The result is empty if the run stores no list of the account in that order.
    """
    start, end = _find_account_range(sections, RunSection.ACCOUNTS + order, account)
    sums_start, sums_end = _find_account_range(sections, RunSection.SUM_ACCOUNTS + order, account)
    times = sections[RunSection(_TIMES_SECTION + order)][start:end] if order != JOURNAL_ORDER else _NO_TIMES
    sums = sections[RunSection(RunSection.SUMS + order)].reshape(-1, 4)[sums_start:sums_end]
    return AccountEntries(sections[RunSection(RunSection.ENTRIES + order)][start:end], sums, times)


def compute_booking_times(sections: RunSections, account: int, entries: U32Array) -> U64Array | None:
    """Return the booking times of all of an account's `entries` in journal order, if booking ranges describe them.

    Otherwise the run stores the account's booked order, or every entry is booked at its row's timestamp.
    """
    if not len(entries) or not len(starts := sections[RunSection.BOOKED_RANGE_STARTS]):
        return None
    if len(entries) > COMPUTED_ENTRIES_MAX and account not in sections[RunSection.BOOKED_RANGE_ACCOUNTS]:
        return None
    return BookingRanges(starts, sections[RunSection.BOOKED_RANGE_TIMES]).look_up(entries >> np.uint32(1))


def find_booked_entries(sections: RunSections, account: int) -> AccountEntries:
    """Return an account's entries in booked order with their times, whether that order is stored or computed.

    A computed list has no sums. The result is empty if the journal order and the rows' timestamps apply.
    """
    stored = find_account_entries(sections, account, BOOKED_ORDER)
    if len(stored.entries) or not len(sections[RunSection.BOOKED_RANGE_STARTS]):
        return stored
    entries = find_account_entries(sections, account, JOURNAL_ORDER).entries
    if (times := compute_booking_times(sections, account, entries)) is None:
        return stored
    order = times.argsort(kind="stable")
    return AccountEntries(entries[order], stored.sums, times[order])


def _find_account_range(sections: RunSections, accounts_section: int, account: int) -> tuple[int, int]:
    accounts, starts = sections[RunSection(accounts_section)], sections[RunSection(accounts_section + 1)]
    index = int(accounts.searchsorted(np.uint32(account)))
    if index == len(accounts) or accounts[index] != account:
        return 0, 0
    start, end = preload_if_small(starts[index : index + 2]).tolist()
    return start, end


_PREFETCH_DISTANCE: Final = 24
"""Number of entries that a loop looks ahead to prefetch their amounts or times into the CPU cache."""
_DIGIT_BITS: Final = 11
_ONLY_DIGIT_BITS_MAX: Final = 14
"""Account rows with at most this many bits are sorted in one pass, because a cache line per account fits the cache."""
_DIGIT_MASK: Final = np.uint64((1 << _DIGIT_BITS) - 1)
_NO_TIMES: Final = np.empty(0, np.uint64)
_NO_ACCOUNTS: Final = np.empty(0, np.uint32)
_MOVES_PER_ENTRY: Final = 8
_MOVES_MIN: Final = 64
_INDIVIDUALLY_SORTED_MAX: Final = 1024
"""Maximum number of accounts whose entries are sorted by time one account at a time when an index run is built.

With more, all entries are sorted at once.
"""


def _sort_by_account(movements: Movements, pause: Callable[[], None]) -> U64Array:
    """Return a sort key for the debit and for the credit of each posted transfer, ordered by account and position.

    For `n` transfers, the shape is (2n,). A key is `account << 32 | transfer index << 1 | debited`.
    """
    count = len(movements.offsets)
    account_bits = int(max(movements.debited.max(), movements.credited.max())).bit_length() if count else 0
    first_digit_bits = account_bits if account_bits <= _ONLY_DIGIT_BITS_MAX else _DIGIT_BITS
    keys = np.empty(2 * count, np.uint64)
    _make_keys(movements.debited, movements.credited, np.zeros(1 << first_digit_bits, np.int64), keys)
    for shift in range(first_digit_bits, account_bits, _DIGIT_BITS):
        pause()
        sorted_keys = np.empty_like(keys)
        _sort_by_digit(keys, np.uint64(32 + shift), np.zeros(1 << _DIGIT_BITS, np.int64), sorted_keys)
        keys = sorted_keys
    return keys


def _sort_by_time(keys: U64Array, times: U64Array) -> tuple[U64Array, U64Array]:
    """Sort each account's entries by time, keeping journal order for equal times. Return the keys and their times.

    The arguments are overwritten. Insertion sort handles most accounts, because another group's decision is only
    milliseconds late. Very busy accounts, such as transit accounts, would need too many moves and are sorted
    individually. If callers backdate widely, all entries are sorted at once.
    """
    unsorted_ranges = np.empty((_INDIVIDUALLY_SORTED_MAX, 2), np.int64)
    unsorted_count = _insertion_sort_by_time(keys, times, unsorted_ranges)
    if unsorted_count < 0:
        in_order = np.lexsort((times, keys >> SHIFT_32))  # This sort is stable.
        return keys[in_order], times[in_order]
    for start, end in unsorted_ranges[:unsorted_count].tolist():
        order = np.argsort(times[start:end], kind="stable")
        keys[start:end], times[start:end] = keys[start:end][order], times[start:end][order]
    return keys, times


@entry("i8(u8[::1], u8[::1], i8[:, ::1])")
def _insertion_sort_by_time(keys: U64Array, times: U64Array, unsorted_ranges: npt.NDArray[np.int64]) -> int:
    """Insertion-sort each account's entries by time, in place in `keys` and `times`.

    Accounts that need too many moves are left unsorted, and their (start, end) ranges go to `unsorted_ranges`, shape
    (a, 2). Returns their count, or -1 if they do not fit.
    """
    count, start = 0, 0
    while start < len(keys):
        account, end, moves_left = keys[start] >> SHIFT_32, start + 1, _MOVES_MIN
        while end < len(keys) and keys[end] >> SHIFT_32 == account:
            if moves_left > 0:
                key, time, index = keys[end], times[end], end
                while index > start and times[index - 1] > time:
                    keys[index], times[index] = keys[index - 1], times[index - 1]
                    index -= 1
                keys[index], times[index] = key, time
                moves_left += _MOVES_PER_ENTRY - (end - index)
            end += 1
        if moves_left <= 0:
            if count == len(unsorted_ranges):
                return -1
            unsorted_ranges[count, 0], unsorted_ranges[count, 1] = start, end
            count += 1
        start = end
    return count


@helper
def _convert_counts_to_starts(counts: npt.NDArray[np.int64]) -> None:
    start = 0
    for digit in range(len(counts)):
        counts[digit], start = start, start + counts[digit]


@entry("void(u4[::1], u4[::1], i8[::1], u8[::1])")
def _make_keys(
    debit_accounts: U32Array, credit_accounts: U32Array, starts: npt.NDArray[np.int64], keys: U64Array
) -> None:
    """Fill `keys` in the order of the lowest digit of their accounts, which is the first pass of the radix sort.

    `starts` must have one zero per value of that digit, and its length must be a power of two.
    """
    mask = np.uint64(len(starts) - 1)
    for index in range(len(debit_accounts)):
        starts[np.uint64(credit_accounts[index]) & mask] += 1
        starts[np.uint64(debit_accounts[index]) & mask] += 1
    _convert_counts_to_starts(starts)
    for index in range(len(debit_accounts)):
        for account, side in ((np.uint64(credit_accounts[index]), ZERO), (np.uint64(debit_accounts[index]), ONE)):
            keys[starts[account & mask]] = (account << SHIFT_32) | (np.uint64(index) << ONE) | side
            starts[account & mask] += 1


@entry("void(u8[::1], u8, i8[::1], u8[::1])")
def _sort_by_digit(keys: U64Array, shift: np.uint64, starts: npt.NDArray[np.int64], sorted_keys: U64Array) -> None:
    """Run one stable radix sort pass on the digit at `shift`, from `keys` into `sorted_keys`.

    `starts` must be zeroed.
    """
    for index in range(len(keys)):
        starts[(keys[index] >> shift) & _DIGIT_MASK] += 1
    _convert_counts_to_starts(starts)
    for index in range(len(keys)):
        digit = (keys[index] >> shift) & _DIGIT_MASK
        sorted_keys[starts[digit]] = keys[index]
        starts[digit] += 1


def _select_reordered_accounts(
    is_reordered: npt.NDArray[np.bool_], order_times: U64Array, keys: U64Array, movements: Movements
) -> tuple[U64Array, U64Array]:
    """Return new arrays with the keys and times of all entries of the accounts that have a reordered transfer."""
    if not len(keys) or not is_reordered.any():
        return keys[:0], order_times[:0]
    is_selected = np.zeros(int(max(movements.debited.max(), movements.credited.max())) + 1, np.bool_)
    _mark_accounts(is_reordered, movements.debited, movements.credited, is_selected)
    selected_keys, times = np.empty(len(keys), np.uint64), np.empty(len(keys), np.uint64)
    count = _copy_selected_entries(keys, is_selected, order_times, selected_keys, times)
    return selected_keys[:count], times[:count]


@entry("void(b1[::1], u4[::1], u4[::1], b1[::1])")
def _mark_accounts(
    is_marked: npt.NDArray[np.bool_], debited: U32Array, credited: U32Array, accounts: npt.NDArray[np.bool_]
) -> None:
    for index in range(len(is_marked)):
        if is_marked[index]:
            accounts[debited[index]] = accounts[credited[index]] = True


@entry("i8(u8[::1], b1[::1], u8[::1], u8[::1], u8[::1])")
def _copy_selected_entries(
    keys: U64Array, is_selected: npt.NDArray[np.bool_], order_times: U64Array, selected_keys: U64Array, times: U64Array
) -> int:
    """Copy the keys of the selected accounts, look up their transfers' times, and return the number copied."""
    count = 0
    for index in range(len(keys)):
        if index + _PREFETCH_DISTANCE < len(keys):
            prefetch(order_times, np.int64((keys[index + _PREFETCH_DISTANCE] & LOW_32_MASK) >> ONE), 0)
        key = keys[index]
        if is_selected[key >> SHIFT_32]:
            selected_keys[count], times[count] = key, order_times[(key & LOW_32_MASK) >> ONE]
            count += 1
    return count


def _build_sections(keys: U64Array, movements: Movements, order: int) -> RunSections:
    """Build the per-account entry lists and running sums of a statement index run, for one sort order.

    `keys` must be sorted in that order. A key is `account << 32 | transfer index << 1 | debited`.
    """
    accounts_max = min(len(keys), int(keys[-1] >> SHIFT_32) + 1) if len(keys) else 0
    accounts, starts = np.empty(accounts_max, np.uint32), np.empty(accounts_max + 1, np.uint32)
    entries = np.empty(len(keys), np.uint32)
    account_count = _list_entries(keys, movements.offsets, accounts, starts, entries)
    accounts, starts = accounts[:account_count].copy(), starts[: account_count + 1].copy()
    lengths = np.diff(starts)
    summed_account_indexes = np.flatnonzero(lengths >= SUMMED_ENTRIES_MIN)
    counts = -(-lengths[summed_account_indexes].astype(np.int64) // ENTRIES_PER_SUM)
    sum_starts = np.concatenate(([0], np.cumsum(counts))).astype(np.uint32)
    sums = np.zeros((int(sum_starts[-1]), 4), np.uint64)
    _compute_running_sums(keys, movements.amounts, starts, summed_account_indexes, sum_starts, sums)
    return {
        RunSection(RunSection.ACCOUNTS + order): accounts,
        RunSection(RunSection.STARTS + order): starts,
        RunSection(RunSection.ENTRIES + order): entries,
        RunSection(RunSection.SUM_ACCOUNTS + order): accounts[summed_account_indexes],
        RunSection(RunSection.SUM_STARTS + order): sum_starts,
        RunSection(RunSection.SUMS + order): sums.reshape(-1),
    }


@entry("i8(u8[::1], u4[::1], u4[::1], u4[::1], u4[::1])")
def _list_entries(keys: U64Array, offsets: U32Array, accounts: U32Array, starts: U32Array, entries: U32Array) -> int:
    """Split sorted keys into a list of packed entries, a list of accounts, and the index of each account's first entry.

    Return the number of accounts.
    """
    count = 0
    for index in range(len(keys)):
        account = np.uint32(keys[index] >> SHIFT_32)
        if count == 0 or accounts[count - 1] != account:
            accounts[count], starts[count] = account, np.uint32(index)
            count += 1
        low = keys[index] & LOW_32_MASK
        entries[index] = np.uint32((np.uint64(offsets[np.int64(low >> ONE)]) << ONE) | (low & ONE))
    starts[count] = np.uint32(len(keys))
    return count


@helper
def add_to_side(total: U64Array, side: int, low: np.uint64, high: np.uint64) -> None:
    """Add an amount to the debits (side 0) or the credits (side 1) of `total`, shape (4,)."""
    low_word = 2 * side
    total[low_word] += low
    carry = np.uint64(1) if total[low_word] < low else np.uint64(0)
    total[low_word + 1] += high + carry


@entry("void(u8[::1], u8[:, ::1], u4[::1], i8[::1], u4[::1], u8[:, ::1])")
def _compute_running_sums(
    keys: U64Array,
    amounts: Words,
    starts: U32Array,
    summed_accounts: npt.NDArray[np.int64],
    sum_starts: U32Array,
    sums: Words,
) -> None:
    for summed_index in range(len(summed_accounts)):
        start, end = (
            np.int64(starts[summed_accounts[summed_index]]),
            np.int64(starts[summed_accounts[summed_index] + 1]),
        )
        debits_low = debits_high = credits_low = credits_high = ZERO
        for index in range(start, end):
            if index + _PREFETCH_DISTANCE < len(keys):
                prefetch(amounts, np.int64((keys[index + _PREFETCH_DISTANCE] & LOW_32_MASK) >> ONE), 0)
            movement = np.int64((keys[index] & LOW_32_MASK) >> ONE)
            # Use a mask, because the processor cannot predict a branch on the side.
            debit_mask = ZERO - (keys[index] & ONE)
            low, high = amounts[movement, 0], amounts[movement, 1]
            debits_low += low & debit_mask
            debits_high += (high & debit_mask) + np.uint64(debits_low < low & debit_mask)
            credits_low += low & ~debit_mask
            credits_high += (high & ~debit_mask) + np.uint64(credits_low < low & ~debit_mask)
            entries_done = index + 1 - start
            if entries_done % ENTRIES_PER_SUM == 0 or index + 1 == end:
                total = sums[sum_starts[summed_index] + (entries_done - 1) // ENTRIES_PER_SUM]
                total[0], total[1], total[2], total[3] = debits_low, debits_high, credits_low, credits_high
