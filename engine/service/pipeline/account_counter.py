"""Counts the callers' accounts whose home is this group, so that the counts of all groups add up to the cluster's.

The account table also has system accounts, buckets of other groups' split accounts, and accounts that resharding moved.
"""

import asyncio
from typing import Final

import numpy as np

from engine.core.formats.records import ID
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.storage.sums.account_copy import get_account_rows

ROWS_PER_STEP: Final = 1 << 14
"""Number of rows of the account table that are examined before other tasks run."""


class AccountCounter:
    """Examines each account once per placement of the slots. Use it only on the event loop."""

    def __init__(self) -> None:
        self._own_slots, self._scanned_rows = np.empty(0, np.bool_), 0
        self.count = 0
        """The number of accounts. It is complete from the return of `update` until the caller next awaits."""
        self.other_count = 0
        """The number of examined rows that are not such accounts."""

    async def update(self, ledger_state: LedgerState) -> None:
        """Count the new accounts. Concurrent calls share the scan, and a cancelled call keeps its progress."""
        while True:
            own_slots = ledger_state.tables.slot_is_ours
            if not np.array_equal(own_slots, self._own_slots):
                self._own_slots, self._scanned_rows, self.count = own_slots, 0, 0
            ids = get_account_rows(ledger_state)[self._scanned_rows :][:ROWS_PER_STEP, ID : ID + 2]
            self.count += int(np.count_nonzero(ledger_state.mask_home_accounts(ids) & (ids[:, 0] != ALL_ONES)))
            self._scanned_rows += len(ids)
            self.other_count = self._scanned_rows - self.count
            if len(ids) < ROWS_PER_STEP:
                return
            await asyncio.sleep(0)
