"""Carried totals: every account's debits and credits up to the end of a view run.

Without them, an opening balance adds up all earlier runs, and reads the journal for each run in which the account has
few entries. Even today's statement would then need cold storage. Only a replica with cold history stores them.
"""

from typing import Final

import numpy as np

from engine.core.formats.records import Words
from engine.storage.journal.journal import Journal
from engine.storage.views.index.run import RunSection, RunSections
from engine.storage.views.index.run_list import RunList, ViewRunInfo
from engine.storage.views.index.run_store import ViewStore
from engine.storage.views.index.run_totals import RunTotals

ROWS_PER_ACCOUNT: Final = 32
"""Journal rows per account between two stored sets of totals, which therefore take one byte per row."""


def add_run(totals: Words, run: ViewRunInfo, sections: RunSections, journal: Journal) -> Words:
    """Add a run's entries to `totals`, shape (accounts, 4), modulo 2^128. Return that array, or a longer copy."""
    accounts = sections[RunSection.ACCOUNTS]
    if len(accounts) and accounts[-1] >= len(totals):
        totals = np.pad(totals, ((0, int(accounts[-1]) + 1 - len(totals)), (0, 0)))
    RunTotals(run, sections, journal, np.ones(len(totals), np.bool_)).add_to(totals)
    return totals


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
