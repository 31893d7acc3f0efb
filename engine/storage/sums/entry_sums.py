"""Computes weighted sums over the entries of many accounts, by account or by date, for interest and reports.

Each entry adds to one *cell* of the result, which is chosen by its account, its value date, or its booking day and
value date. The entry adds its amount, positive for a credit and negative for a debit, times the *weight* of its date.
Sums have 192 bits, because an amount may need 127 and a weight 63.

A value date that is not a business day counts as the next business day. Interest payments are the exception: they count
from their own date, because they were earned on the balances of that date.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.business_days import DAY_NS, ClosedDay
from engine.core.formats.records import CREDIT, DEBIT, FLAGS_WORD, LEDGER_WORD, TIMESTAMP, AccountFlag, Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U64, ZERO
from engine.core.ledger_state import LedgerState
from engine.exit_codes import ExitCode, require
from engine.formatting import EARLY_DATE_ORDINAL_MAX
from engine.storage.jit import entry, helper
from engine.storage.journal.journal import Journal, Spans
from engine.storage.views.index.block_rows import BlockRows, describe_span
from engine.storage.views.index.tail import Movements, allocate_movements, collect_movements

SUM_WORDS: Final = 3
WEIGHT_MAX: Final = (1 << 63) - 1
_DAY_NS: Final = np.uint64(DAY_NS)
_EARLY_DAYS: Final = np.uint64(EARLY_DATE_ORDINAL_MAX)
_LABEL_MASK: Final = np.uint64(0xFFFF | (AccountFlag.TRANSIT | AccountFlag.SHARE) << 16)
"""Mask for an account's code and its system-owned flags, so that system-owned accounts never match a customer's
code.
"""
_INITIAL_BUFFER_ROWS: Final = 1 << 13
_TOO_LARGE: Final = -1

CellArray = npt.NDArray[np.int64]
BoolArray = npt.NDArray[np.bool_]


class SumsTooLarge(Exception):
    """Raised if a weighted sum does not fit in 192 bits."""


class ClosedDayArrays(NamedTuple):
    """The n closed business days in ascending order. Entries count up to the end of the last day."""

    cutoffs_ns: npt.NDArray[np.uint64]
    """The cutoff time of each of the `n` closed business days. Shape (n,)."""
    dates: CellArray
    """The date of each of the `n` closed business days, in days since 1970. Shape (n,)."""


class EntryWeighting(NamedTuple):
    """Specifies the weight by which each ledger entry is multiplied, and which total of the result it is added to.

    Each total is called a cell. Its index is the sum of three offsets, for the value date, booking day and account.
    """

    first_date: int
    """The first value date that has its own weight, in days since 1970.

    Earlier entries count as if they had this date.
    """
    weights: npt.NDArray[np.uint64]
    """The factor for an entry's amount on each of `m` consecutive value dates from `first_date`. Shape (m,)."""
    date_cells: CellArray
    """For each of the `m` value dates from `first_date`, its offset into the array of result totals. Shape (m,)."""
    day_cells: CellArray
    """For each of the `n` closed days on which an entry can be booked, its offset into the result totals.

    Shape (n,).
    """
    account_cells: CellArray
    """For each account, its offset into the result totals, or a negative number to exclude it. Shape (accounts,)."""
    paid_by: npt.NDArray[np.uint64]
    """The id of the account that pays interest, as two 64-bit words, or zeros if there is none. Shape (2,).

    That account's transfers are also summed separately. Their caller-supplied value dates are not moved to the next
    business day.
    """


class EntrySums(NamedTuple):
    """Sums of ledger entries for interest and reports, with one total ("cell") per account or per date.

    Each array has shape (cells, 3), and holds signed 192-bit integers as little-endian 64-bit words.
    """

    weighed: Words
    paid: Words
    """The net amount that each account received from the interest-paying account, however late it was booked.

    It is not weighted. It omits entries dated on or before the first date, because those pay for earlier days.
    """
    held: Words = np.empty((0, SUM_WORDS), np.uint64)
    """Each account's plain sum of the same entries that `weighed` sums with interest weights.

    The shape is (0, 3) if it is not needed.
    """


def build_closed_day_arrays(days: Sequence[ClosedDay], epoch: int) -> ClosedDayArrays:
    """Convert closed days to arrays for the compiled loop. `epoch` is the ordinal of 1970-01-01."""
    return ClosedDayArrays(
        np.array([day.cut_ns for day in days], np.uint64), np.array([day.day - epoch for day in days], np.int64)
    )


def find_accounts_with_code(ledger_state: LedgerState, count: int, ledger: int, code: int) -> CellArray:
    """Return the rows of the accounts with this ledger and code, among the first `count` accounts.

    Any thread may call this, because an account's ledger and code never change.
    """
    rows = ledger_state.tables.accounts[:count]
    return np.flatnonzero(
        (rows[:, LEDGER_WORD] & LOW_32_MASK == np.uint64(ledger))
        & (rows[:, FLAGS_WORD] & _LABEL_MASK == np.uint64(code))
    )


def list_used_codes(ledger_state: LedgerState) -> list[int]:
    """Return the codes of the accounts that are not system-owned, in ascending order. Any thread may call this."""
    count = ledger_state.account_count  # The table may grow, so it is read after its count.
    labels = ledger_state.tables.accounts[:count, FLAGS_WORD] & _LABEL_MASK
    codes: list[int] = np.flatnonzero(np.bincount(labels[labels <= np.uint64(0xFFFF)].astype(np.intp))).tolist()
    return codes


def sum_entries(
    journal: Journal,
    ledger_state: LedgerState,
    position_range: tuple[int, int],
    cells: int,
    calendar: ClosedDayArrays,
    weighing: EntryWeighting,
) -> EntrySums:
    """Compute weighted sums of the ledger entries in the half-open range of journal positions `position_range`.

    Rows that resharding copied from a source group are skipped. The range must reach far enough that everything booked
    up to the calendar's end has been decided. Any thread that may read the store can call this. Raises `SumsTooLarge`.
    """
    sums = allocate_sums(cells)
    add_position_range(journal, ledger_state, position_range, calendar, weighing, sums)
    return sums


def allocate_sums(cells: int) -> EntrySums:
    """Allocate zeroed 192-bit totals for summing ledger entries. `cells` is the number of totals in each array."""
    return EntrySums(np.zeros((cells, SUM_WORDS), np.uint64), np.zeros((cells, SUM_WORDS), np.uint64))


def add_position_range(
    journal: Journal,
    ledger_state: LedgerState,
    position_range: tuple[int, int],
    calendar: ClosedDayArrays,
    weighing: EntryWeighting,
    sums: EntrySums,
) -> None:
    """Add the weighted ledger entries in the half-open range of journal positions `position_range` to `sums`.

    Rows that resharding copied from a source group are skipped.
    """
    extractor = MovementExtractor(ledger_state)
    for span in read_own_spans(journal, ledger_state, *position_range):
        block = describe_span(span, ledger_state)
        add_entries(block.rows, extractor.extract(block), calendar, weighing, sums)


def read_own_spans(journal: Journal, ledger_state: LedgerState, position: int, end: int) -> Spans:
    """Yield the journal blocks from `position` up to `end`, except those that resharding copied from another group."""
    return journal.spans_from(max(position, ledger_state.first_own_position), end)


def read_closed_blocks(
    journal: Journal, ledger_state: LedgerState, position: int, end: int, last_ns: int
) -> Iterator[BlockRows]:
    """Describe the blocks of `read_own_spans` that have no row after `last_ns`.

    Each result ends with a block that has rows, because a sum cache finds that block by its position.
    """
    with closing(read_own_spans(journal, ledger_state, position, end)) as spans:
        for span in spans:
            indexes = span.row_counts.nonzero()[0]
            closed_indexes = indexes[span.rows[span.row_starts[indexes + 1] - 1, TIMESTAMP] <= np.uint64(last_ns)]
            if len(closed_indexes):
                yield describe_span(span.slice(0, closed_indexes.item(-1) + 1), ledger_state)
            if len(closed_indexes) < len(indexes):
                return


class MovementExtractor:
    """Extracts the posted transfers of journal blocks into reusable arrays."""

    def __init__(self, ledger_state: LedgerState) -> None:
        self._ledger_state, self._buffer = ledger_state, allocate_movements(_INITIAL_BUFFER_ROWS)

    def extract(self, block: BlockRows) -> Movements:
        """Return the accounts, amounts and times of some blocks' posted transfers, valid until the next call."""
        if len(block.rows) > len(self._buffer.offsets):
            self._buffer = allocate_movements(len(block.rows))
        count = collect_movements(
            block.rows, block.times, block.sides, 0, self._ledger_state, self._buffer, 0, block.group
        )
        first_position = block.header.first_position
        require(
            count >= 0,
            ExitCode.DATA_DAMAGED,
            f"a block from position {first_position} on names unknown accounts"
            ": check this replica with `posting-engine verify FOLDER`",
        )
        return self._buffer.first(count)


def add_entries(
    rows: Words,
    movements: Movements,
    calendar: ClosedDayArrays,
    weighing: EntryWeighting,
    sums: EntrySums,
    *,
    is_final: bool = True,
) -> BoolArray:
    """Add the weighted debits and credits of posted transfers to `sums`. Raises `SumsTooLarge`.

    `movements.offsets` gives each transfer's index in the journal rows `rows`. If `is_final` is false, a transfer is
    skipped if its booking time or value date is after the days being summed. The returned mask marks the skipped
    transfers.
    """
    is_deferred = np.zeros(0 if is_final else len(movements.offsets), np.bool_)
    if not len(movements.offsets):
        return is_deferred
    entries = (movements.offsets, movements.debited, movements.credited, movements.amounts)
    times = (movements.value_ns, movements.booked_ns, movements.dated)
    loop_arguments: tuple[Any, ...] = (*calendar, *weighing, *sums, is_deferred)
    if (
        _add_movements(
            rows if rows.flags.aligned else np.array(rows), *entries, *times, len(movements.offsets), *loop_arguments
        )
        < 0
    ):
        raise SumsTooLarge
    return is_deferred


def increase_weights(sums: EntrySums, extra_weight: int) -> None:
    """Update interest sums as if every ledger entry in them had been weighted `extra_weight` higher.

    Raises `SumsTooLarge`.
    """
    if extra_weight and _increase_weights(sums.held, np.uint64(extra_weight), sums.weighed) < 0:
        raise SumsTooLarge


@helper
def _multiply_words(a: U64, b: U64) -> tuple[U64, U64]:
    """Return the 128-bit product of two u64 values as (low, high)."""
    low, high = (a & LOW_32_MASK) * (b & LOW_32_MASK), (a >> SHIFT_32) * (b >> SHIFT_32)
    high_low, low_high = (a >> SHIFT_32) * (b & LOW_32_MASK), (a & LOW_32_MASK) * (b >> SHIFT_32)
    middle = (low >> SHIFT_32) + (high_low & LOW_32_MASK) + (low_high & LOW_32_MASK)
    return (middle << SHIFT_32) | (low & LOW_32_MASK), high + (high_low >> SHIFT_32) + (low_high >> SHIFT_32) + (
        middle >> SHIFT_32
    )


@helper
def _multiply_amount(low: U64, high: U64, weight: U64) -> tuple[U64, U64, U64]:
    """Return the 192-bit product of a 128-bit amount and a weight, as three words with the lowest first."""
    low_word, middle_word = _multiply_words(low, weight)
    if high == ZERO:
        return low_word, middle_word, ZERO
    carry_word, high_word = _multiply_words(high, weight)
    middle_word += carry_word
    return low_word, middle_word, high_word + (ONE if middle_word < carry_word else ZERO)


@helper
def _add_to_cell(sums: Words, cell: I64, low: U64, middle: U64, high: U64, is_debit: bool) -> bool:
    """Add a value below 2^191 to the 192-bit total `sums[cell]`, or subtract it for a debit.

    Return False on overflow.
    """
    carry = ZERO
    if is_debit:
        low, middle, high, carry = low ^ ALL_ONES, middle ^ ALL_ONES, high ^ ALL_ONES, ONE
    sign = sums[cell, 2] & TOP_BIT
    for word, addend in enumerate((low, middle, high)):
        old_word = sums[cell, word]
        new_word = old_word + addend
        next_carry = ONE if new_word < old_word else ZERO
        new_word += carry
        if new_word < carry:
            next_carry = ONE
        sums[cell, word], carry = new_word, next_carry
    return bool(sign != high & TOP_BIT or sign == sums[cell, 2] & TOP_BIT)


@helper
def _add_to_both_sides(sums: Words, cell: I64, debit: I64, credit: I64, low: U64, middle: U64, high: U64) -> bool:
    """Subtract a 192-bit value from the debited account's total in `sums` and add it to the credited account's total.

    `debit` and `credit` are offsets from index `cell`, and a negative offset excludes that account. Returns False on
    overflow.
    """
    fits = debit < 0 or _add_to_cell(sums, cell + debit, low, middle, high, True)
    return (credit < 0 or _add_to_cell(sums, cell + credit, low, middle, high, False)) and fits


@helper
def _involves_account(row: npt.NDArray[np.uint64], account: npt.NDArray[np.uint64]) -> bool:
    """Return whether a transfer's journal row debits or credits `account`."""
    is_debited = row[DEBIT] == account[0] and row[DEBIT + 1] == account[1]
    return bool(is_debited or (row[CREDIT] == account[0] and row[CREDIT + 1] == account[1]))


@helper
def _find_day_index(ends: npt.NDArray[np.uint64] | CellArray, value: U64 | I64) -> int:
    """Return the index of the first closed day whose cutoff or date is at least `value`, or the number of days."""
    low, high = 0, len(ends)
    while low < high:
        middle = (low + high) >> 1
        if ends[middle] < value:
            low = middle + 1
        else:
            high = middle
    return low


@helper
def _resolve_entry_date(
    value_ns: U64, is_dated: bool, keeps_date: bool, cuts_ns: npt.NDArray[np.uint64], dates: CellArray
) -> I64:
    """Return the value date from which a ledger entry counts, in days since 1970, or -1 if it is after all
    closed days.
    """
    if value_ns <= _EARLY_DAYS:
        return 0
    if is_dated and value_ns % _DAY_NS == ZERO:
        date = np.int64(value_ns // _DAY_NS)
        if keeps_date:
            return date
        day = _find_day_index(dates, date)
    else:
        day = _find_day_index(cuts_ns, value_ns)
    return dates[day] if day < len(dates) else -1


@entry(
    types.int64(
        types.Array(types.uint64, 2, "C", readonly=True),
        *(types.uint32[::1], types.uint32[::1], types.uint32[::1], types.uint64[:, ::1]),
        *(types.uint64[::1], types.uint64[::1], types.boolean[::1], types.int64),
        *(types.uint64[::1], types.int64[::1]),
        *(types.int64, types.uint64[::1], types.int64[::1], types.int64[::1], types.int64[::1], types.uint64[::1]),
        *(types.uint64[:, ::1], types.uint64[:, ::1], types.uint64[:, ::1], types.boolean[::1]),
    )
)
def _add_movements(
    rows: Words,
    offsets: npt.NDArray[np.uint32],
    debit_accounts: npt.NDArray[np.uint32],
    credit_accounts: npt.NDArray[np.uint32],
    amounts: Words,
    value_ns: npt.NDArray[np.uint64],
    booked_ns: npt.NDArray[np.uint64],
    dated: npt.NDArray[np.bool_],
    count: int,
    cuts_ns: npt.NDArray[np.uint64],
    dates: CellArray,
    first_date: int,
    weights: npt.NDArray[np.uint64],
    date_cells: CellArray,
    day_cells: CellArray,
    account_cells: CellArray,
    paid_by: npt.NDArray[np.uint64],
    weighted_sums: Words,
    paid: Words,
    unweighted_sums: Words,
    is_deferred: BoolArray,
) -> int:
    """Add the weighted debits and credits of posted transfers to the totals, as the compiled loop of `add_entries`.

    Return the number of transfers, or `_TOO_LARGE` on overflow.
    """
    has_payer = paid_by[0] != ZERO or paid_by[1] != ZERO
    for index in range(count):
        debit, credit = account_cells[debit_accounts[index]], account_cells[credit_accounts[index]]
        if debit < 0 and credit < 0:
            continue
        is_paid = has_payer and _involves_account(rows[offsets[index]], paid_by)
        date = _resolve_entry_date(value_ns[index], dated[index], is_paid, cuts_ns, dates)
        column, day = max(date - first_date, 0), _find_day_index(cuts_ns, booked_ns[index])
        is_after_last_day = date < 0 or column >= len(weights)
        if len(is_deferred) and (is_after_last_day or day >= len(cuts_ns)):
            is_deferred[index] = True
            continue
        if is_after_last_day:
            continue
        low, high, fits = amounts[index, 0], amounts[index, 1], True
        if day < len(cuts_ns):
            cell = date_cells[column] + day_cells[day]
            fits = _add_to_both_sides(weighted_sums, cell, debit, credit, *_multiply_amount(low, high, weights[column]))
            if len(unweighted_sums):
                fits = _add_to_both_sides(unweighted_sums, 0, debit, credit, low, high, ZERO) and fits
        if is_paid and column > 0:
            fits = _add_to_both_sides(paid, 0, debit, credit, low, high, ZERO) and fits
        if not fits:
            return _TOO_LARGE
    return count


@entry(types.int64(types.uint64[:, ::1], types.uint64, types.uint64[:, ::1]))
def _increase_weights(unweighted_sums: Words, extra_weight: U64, weighted_sums: Words) -> int:
    """Add each account's unweighted sum of entries, times `extra_weight`, to its interest-weighted sum.

    Return the number of accounts, or `_TOO_LARGE` on overflow.
    """
    for index in range(len(unweighted_sums)):
        low, middle, high = unweighted_sums[index, 0], unweighted_sums[index, 1], unweighted_sums[index, 2]
        is_debit = high & TOP_BIT != ZERO
        if is_debit:
            low, middle, high = ~low + ONE, ~middle, ~high
            if low == ZERO:
                middle += ONE
                high += ONE if middle == ZERO else ZERO
        if high != ZERO or not _add_to_cell(
            weighted_sums, index, *_multiply_amount(low, middle, extra_weight), is_debit
        ):
            return _TOO_LARGE
    return len(unweighted_sums)
