"""Carried totals: every account's debits and credits up to the end of a view run.

Without them, an opening balance adds up all earlier runs, and reads the journal for each run in which the account has
few entries. Even today's statement would then need cold storage. Only a replica with cold history stores them.
"""

from typing import Final

import numpy as np

from engine.core.formats.records import AMOUNT, Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.storage.journal.journal import Journal
from engine.storage.views.run import SUMMED_ENTRIES_MIN, RunSection, RunSections
from engine.storage.views.run_list import RunList, ViewRunInfo
from engine.storage.views.run_store import ViewStore

ROWS_PER_ACCOUNT: Final = 32
"""Journal rows per account between two stored sets of totals, which therefore take one byte per row."""
ROWS_PER_READ: Final = 1 << 15


def add_run(totals: Words, run: ViewRunInfo, sections: RunSections, journal: Journal) -> Words:
    """Add a run's entries to `totals`, shape (accounts, 4), modulo 2^128. Return that array, or a longer copy."""
    accounts, counts = sections[RunSection.ACCOUNTS], np.diff(sections[RunSection.STARTS]).astype(np.int64)
    if not len(accounts):
        return totals
    sums, is_short = np.zeros((len(accounts), 4), np.uint64), counts < SUMMED_ENTRIES_MIN
    sums[~is_short] = sections[RunSection.SUMS].reshape(-1, 4)[sections[RunSection.SUM_STARTS][1:] - 1]
    if is_short.any():
        entries = sections[RunSection.ENTRIES][np.repeat(is_short, counts)]
        amounts = _read_amounts(journal, (entries >> 1).astype(np.uint64) + np.uint64(run.first_position))
        starts, is_debit = np.append(0, np.cumsum(counts[is_short])[:-1]), (entries & 1).astype(np.bool_)
        for column, is_side in ((0, is_debit), (2, ~is_debit)):
            low, high = amounts[:, 0] * is_side, amounts[:, 1] * is_side
            upper = np.add.reduceat(low >> SHIFT_32, starts) + (np.add.reduceat(low & LOW_32_MASK, starts) >> SHIFT_32)
            sums[is_short, column] = np.add.reduceat(low, starts)
            sums[is_short, column + 1] = np.add.reduceat(high, starts) + (upper >> SHIFT_32)
    if accounts[-1] >= len(totals):
        totals = np.pad(totals, ((0, int(accounts[-1]) + 1 - len(totals)), (0, 0)))
    new_totals = totals[accounts] + sums
    new_totals[:, 1::2] += new_totals[:, ::2] < sums[:, ::2]
    totals[accounts] = new_totals
    return totals


def _read_amounts(journal: Journal, positions: Words) -> Words:
    distinct, indexes = np.unique(positions, return_inverse=True)
    amounts = np.empty((len(distinct), 2), np.uint64)
    for first in range(0, len(distinct), ROWS_PER_READ):
        part = slice(first, first + ROWS_PER_READ)
        amounts[part] = journal.rows_at(distinct[part])[:, AMOUNT : AMOUNT + 2]
    return amounts[indexes]


class TotalsCarrier:
    """Adds up the stored runs in memory, and stores the totals at intervals. Use it only on the indexing thread."""

    def __init__(self, store: ViewStore, journal: Journal) -> None:
        """Continue from the latest stored totals."""
        self._store, self._journal = store, journal
        with store.open_reader() as reader:
            self.stored_position = self._position = reader.find_totals_around(1 << 63)[0]
            self._totals = reader.read_totals(self._position).copy()
            self._earlier_position = reader.find_totals_around(max(0, self._position - 1))[0]

    def advance(self, runs: RunList, wanted_position: int) -> bool:
        """Add the next run and return True, or return False if there is none.

        The totals are stored early if none are stored after `wanted_position`. The next totals replace such early ones.
        """
        run = runs.find(self._position)
        if run is not None:
            with self._store.open_reader() as reader:
                self._totals = add_run(self._totals, run, reader.sections(run), self._journal)
            self._position = run.end_position
        interval = ROWS_PER_ACCOUNT * max(1, len(self._totals))
        is_early = self.stored_position - self._earlier_position < interval
        kept_position = self._earlier_position if is_early else self.stored_position
        if self._position - kept_position >= interval or self.stored_position <= wanted_position < self._position:
            self._store.write_totals(self._position, self._totals, self.stored_position if is_early else 0)
            self._earlier_position, self.stored_position = kept_position, self._position
        return run is not None
