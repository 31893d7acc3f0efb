"""A copy of the accounts' posted totals that is taken while payments continue, for day reports and for totals.

The apply thread copies a few thousand accounts at a time, and payments run between those parts. The copy is therefore
not a snapshot, but it records where the journal ended for each part. A reader gets the totals at an earlier time by
subtracting the later entries that the copy includes.

For example, Alice is in the first part and Bob is in the second. Alice pays Bob between the two copies, so only Bob's
totals include the payment. `includes` says so, and the reader subtracts the payment only from Bob.
"""

import mmap
from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import CREDITS_POSTED, DEBITS_POSTED, Words
from engine.core.ledger_state import LedgerState
from engine.storage.read_ahead import advise

ACCOUNTS_PER_COPY: Final = 1 << 12
"""Number of accounts that one call copies on the apply thread, while payments wait."""
RELEASED_BYTES_PER_STEP: Final = 1 << 20


class AccountTotalsCopy:
    """The posted totals of the first `count` rows of the account table. Parts that are not copied use no memory."""

    def __init__(self, count: int) -> None:
        self.count, self.part_count = count, max(1, -(-count // ACCOUNTS_PER_COPY))
        self.posted = allocate_totals(count)
        """The debits and the credits of each account, each as a low and a high word. Shape (count, 4)."""
        self.position = 0
        """The position at which the journal ended when the latest part was copied."""
        self.common_position = 0
        """The position at which the journal ended when the first part was copied. All parts have the earlier rows."""
        self._positions = np.zeros(self.part_count + 1, np.uint64)

    def allocate_part(self, part: int) -> None:
        """Touch the memory of a part before it is copied, because payments would wait for those page faults."""
        self.posted[self.slice_part(part)] = 0

    def copy_part(self, ledger_state: LedgerState, part: int) -> None:
        """Copy one part of the account table. Call it on the apply thread."""
        rows = self.slice_part(part)
        self.posted[rows] = ledger_state.account_rows()[rows, DEBITS_POSTED : CREDITS_POSTED + 2]
        self._positions[part] = self.position = ledger_state.next_position
        self.common_position = self.common_position or self.position

    def slice_part(self, part: int) -> slice:
        """Return the rows of the account table that form one part."""
        return slice(part * ACCOUNTS_PER_COPY, min(self.count, (part + 1) * ACCOUNTS_PER_COPY))

    def includes(self, accounts: npt.NDArray[np.uint32], positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
        """Return which entries the copy includes, given their rows in the account table and their journal positions."""
        copied_at = self._positions.take(accounts // ACCOUNTS_PER_COPY, mode="clip")
        is_included: npt.NDArray[np.bool_] = (positions < copied_at) & (accounts < self.count)
        return is_included


def allocate_totals(count: int) -> Words:
    """Return zeroed totals, shape (count, 4), whose pages are cleared one at a time on first use.

    `np.zeros` may clear megabytes at once, and payments would wait that long for the processor.
    """
    memory = mmap.mmap(-1, max(1, 32 * count), mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    return np.frombuffer(memory, np.uint64, 4 * count).reshape(count, 4)


def release_totals(totals: Words, pause: Callable[[], None]) -> None:
    """Discard an array of `allocate_totals` in short steps, because freeing it at once would block the event loop."""
    for offset in range(0, totals.nbytes, RELEASED_BYTES_PER_STEP):
        advise(totals.ctypes.data + offset, min(RELEASED_BYTES_PER_STEP, totals.nbytes - offset), mmap.MADV_DONTNEED)
        pause()


def get_account_rows(ledger_state: LedgerState) -> Words:
    """Return the account table on any thread. Only the fields that never change, such as the ledger, are reliable."""
    # A running kernel counts an account before it writes the row, and may remove the account again.
    with ledger_state.kernel_lock:
        count = ledger_state.account_count
    # The table may grow concurrently, and the later table contains at least that many rows.
    return ledger_state.tables.accounts[:count]
