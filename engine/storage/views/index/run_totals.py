"""Adds up each account's debits and credits in one view run, for carried totals and for totals at a past time.

A run lists its entries in the order of the account table, so no account has to be looked up by its id. The run stores
the sums of its busy accounts. Only the amounts of the other wanted accounts are read from the journal.
"""

from collections.abc import Callable, Iterator
from typing import Final

import numpy as np
from numba import types

from engine.core.compiler.prefetch import prefetch
from engine.core.formats.amount_arrays import subtract_amounts
from engine.core.formats.records import AMOUNT, Words
from engine.core.kernel.u128 import add, subtract
from engine.exit_codes import ExitCode, require
from engine.storage.jit import entry, helper
from engine.storage.journal.journal import Journal
from engine.storage.journal.range_reader import read_in_steps
from engine.storage.journal.row_reader import Mask
from engine.storage.read_ahead import read_ahead
from engine.storage.views.index.entry_loops import U32Array
from engine.storage.views.index.run import SUMMED_ENTRIES_MIN, RunSection, RunSections
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.short_amounts import read_short_amounts

ACCOUNTS_PER_STEP: Final = 1 << 12
_PREFETCH_DISTANCE: Final = 24
_SECTION_TYPE: Final = types.Array(types.uint32, 1, "C", readonly=True)
_LIST_TYPES: Final = (_SECTION_TYPE, _SECTION_TYPE, _SECTION_TYPE, types.boolean[::1])


class RunTotals:
    """The debits and credits of some accounts in a run that is not cold. It is valid as long as the run's arrays."""

    def __init__(
        self,
        run: ViewRunInfo,
        sections: RunSections,
        journal: Journal,
        is_wanted: Mask,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        """Read the amounts of the rows of the account table that `is_wanted` marks. Rows beyond its end are omitted.

        `pause` is called between short steps. Raises `EngineStopped` if the run or the journal is damaged.
        """
        self._sections, self._is_wanted, self._pause = sections, is_wanted, pause
        for section in (RunSection.ACCOUNTS, RunSection.STARTS, RunSection.ENTRIES):
            read_ahead(sections[section].ctypes.data, sections[section].nbytes)
        positions = range(run.first_position, run.end_position)
        is_needed, self._amounts = np.zeros(len(positions), np.bool_), np.empty((len(positions), 2), np.uint64)
        require(
            all(_mark_needed_rows(*lists, is_needed) for lists in self._iterate_steps()),
            ExitCode.DATA_DAMAGED,
            f"the read models are damaged at journal position {run.first_position}: stop this replica and delete its "
            "folder `views`, which it then rebuilds",
        )
        if is_needed.any() and read_short_amounts(sections, self._amounts, pause):
            return
        for offsets, stored in read_in_steps(journal, positions, is_wanted=is_needed):
            for word in range(2):  # NumPy copies single columns several times as fast as short rows.
                self._amounts[:, word][offsets] = stored.rows[:, AMOUNT + word]
            pause()

    def add_to(self, totals: Words, *, negated: bool = False) -> None:
        """Add the debits and credits to `totals`, modulo 2^128. That array has four words per item of `is_wanted`."""
        for lists in self._iterate_steps():
            _add_short_lists(*lists, self._amounts, totals, negated)
        accounts, ends = self._sections[RunSection.SUM_ACCOUNTS], self._sections[RunSection.SUM_STARTS][1:]
        for first in range(0, len(accounts), ACCOUNTS_PER_STEP):
            items = first + np.flatnonzero(accounts[first : first + ACCOUNTS_PER_STEP] < len(self._is_wanted))
            items = items[self._is_wanted[accounts[items]]]
            sums = self._sections[RunSection.SUMS].reshape(-1, 4)[ends[items] - 1]
            subtrahends = sums if negated else subtract_amounts(np.zeros_like(sums), sums)
            totals[accounts[items]] = subtract_amounts(totals[accounts[items]], subtrahends)
            self._pause()

    def _iterate_steps(self) -> Iterator[tuple[U32Array, U32Array, U32Array, Mask]]:
        """Yield the first four arguments of the compiled loops for each step, and pause after it."""
        accounts, starts = self._sections[RunSection.ACCOUNTS], self._sections[RunSection.STARTS]
        for first in range(0, len(accounts), ACCOUNTS_PER_STEP):
            end = first + ACCOUNTS_PER_STEP
            yield accounts[first:end], starts[first : end + 1], self._sections[RunSection.ENTRIES], self._is_wanted
            self._pause()


@helper
def _is_short_and_wanted(accounts: U32Array, starts: U32Array, is_wanted: Mask, index: int) -> bool:
    is_short = starts[index + 1] < starts[index] + SUMMED_ENTRIES_MIN
    return bool(is_short and accounts[index] < len(is_wanted) and is_wanted[accounts[index]])


@entry(types.boolean(*_LIST_TYPES, types.boolean[::1]))
def _mark_needed_rows(
    accounts: U32Array, starts: U32Array, entries: U32Array, is_wanted: Mask, is_needed: Mask
) -> bool:
    """Mark the journal rows of the wanted accounts without stored sums. Return False if an index is out of bounds."""
    for index in range(len(accounts)):
        if _is_short_and_wanted(accounts, starts, is_wanted, index):
            for item in range(np.int64(starts[index]), np.int64(starts[index + 1])):
                if item >= len(entries) or np.int64(entries[item]) >> 1 >= len(is_needed):
                    return False
                is_needed[entries[item] >> 1] = True
    return True


@entry(types.void(*_LIST_TYPES, types.uint64[:, ::1], types.uint64[:, ::1], types.boolean))
def _add_short_lists(
    accounts: U32Array,
    starts: U32Array,
    entries: U32Array,
    is_wanted: Mask,
    amounts: Words,
    totals: Words,
    negated: bool,
) -> None:
    """Add the entries that `_mark_needed_rows` has checked to `totals`. `amounts` has a row per journal row."""
    for index in range(len(accounts)):
        if _is_short_and_wanted(accounts, starts, is_wanted, index):
            later_row = np.int64(accounts[min(index + _PREFETCH_DISTANCE, len(accounts) - 1)])
            prefetch(totals, min(int(later_row), len(totals) - 1), 0)
            for item in range(np.int64(starts[index]), np.int64(starts[index + 1])):
                later_entry = np.int64(entries[min(item + _PREFETCH_DISTANCE, len(entries) - 1)])
                prefetch(amounts, min(int(later_entry >> 1), len(amounts) - 1), 0)
                row, offset, word = accounts[index], entries[item] >> 1, 2 - 2 * (entries[item] & 1)
                operands = totals[row, word], totals[row, word + 1], amounts[offset, 0], amounts[offset, 1]
                totals[row, word], totals[row, word + 1] = subtract(*operands) if negated else add(*operands)
