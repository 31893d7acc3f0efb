"""Remembers the two-phase commit prepare requests that this group refused, until their coordinators know of it.

A refused prepare (a RESERVE step) leaves nothing open, and only the coordinator reports a refusal to callers. If the
refusal never reached the coordinator, the transfer would have no outcome.
"""

from contextlib import closing
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import as_kernel_array
from engine.core.formats.records import CREDIT, ID, LAST_WORD, LINKED_BIT, OUTCOME_SHIFT, STEP_SHIFT, TIMESTAMP, Words
from engine.core.formats.words import LOW_16_MASK
from engine.core.kernel.constants import OUTCOME_SECURED, STEP_RESERVE
from engine.storage.jit import entry
from engine.storage.journal.journal import Journal

REFUSALS_MAX: Final = 1 << 16
"""Capacity of the ring buffer of refusals, about 4 MB. A new refusal overwrites the oldest."""
STARTUP_SCAN_ROWS: Final = 1 << 13
"""Number of rows at the end of the journal that startup scans, to recover refusals that were in flight during a total
power failure.
"""
ENTRY_WORDS: Final = 6
POSITION_WORD: Final = 4
"""Index of the 64-bit word in a refusal's entry that holds the journal position of the transaction's last leg.

The words before it hold that leg's id and its credit account's id.
"""
COORDINATOR_WORD: Final = 5
"""Index of the 64-bit word in a refusal's entry that holds the coordinator's group number plus 1.

The word is 0 if the coordinator has not been looked up.
"""
_ZERO: Final = np.uint64(0)
RefusalSlots = npt.NDArray[np.int64]


class UnreportedRefusals:
    """A ring buffer of refused prepare steps that their coordinators may not know about.

    Use it only on the state machine's thread.
    """

    def __init__(self) -> None:
        """Allocate an empty ring buffer."""
        self._entries, self._times = np.zeros((REFUSALS_MAX, ENTRY_WORDS), np.uint64), np.zeros(REFUSALS_MAX, np.uint64)
        """The ring buffer's entries, and the time of each refusal in ns.

        The time is 0 if the entry is unused or the coordinator has been informed.
        """
        self._count = 0
        """The number of refusals recorded since the process started."""

    def record_rows(self, rows: Words, first_position: int) -> None:
        """Record the refused prepare steps among consecutive journal rows, shape (k, 16)."""
        rows, position = as_kernel_array(rows, np.uint64), np.uint64(first_position)
        self._count = _append_refusals(rows, position, self._entries, self._times, self._count)

    def scan_journal_end(self, journal: Journal, end: int) -> None:
        """Record the refused prepare steps among the last journal rows before position `end`."""
        with closing(
            journal.spans_from(max(journal.hot_start.position, end - STARTUP_SCAN_ROWS), needs_hashes=False)
        ) as spans:
            for span in spans:
                self.record_rows(span.rows, span.first_position)

    def list_refusals(self, first_position: int, until_ns: int) -> tuple[RefusalSlots, Words]:
        """Return the ring buffer indexes, shape (n,), and the entries of the unreported refusals.

        Only refusals from journal position `first_position` on and up to time `until_ns` are returned.
        """
        times = self._times[: self._count]
        slots = np.flatnonzero((times != _ZERO) & (times <= np.uint64(until_ns)))
        slots = slots[self._entries[slots, POSITION_WORD] >= np.uint64(first_position)]
        return slots, self._entries[slots]

    def remove(self, slots: RefusalSlots, entries: Words) -> None:
        """Remove refusals from the ring buffer, skipping entries that have been overwritten since they were read."""
        self._times[slots[self._entries[slots, POSITION_WORD] == entries[:, POSITION_WORD]]] = _ZERO

    def set_coordinator(self, slot: int, entry: npt.NDArray[np.uint64], group: int) -> None:
        """Store the coordinating group of a refused transaction, unless its ring buffer entry has been overwritten."""
        if self._entries[slot, POSITION_WORD] == entry[POSITION_WORD]:
            self._entries[slot, COORDINATOR_WORD] = group + 1


@entry("i8(u8[:, ::1], u8, u8[:, ::1], u8[::1], i8)")
def _append_refusals(
    rows: Words, position: np.uint64, entries: Words, times: npt.NDArray[np.uint64], count: int
) -> int:
    """Append the last leg of each refused prepare step to the ring buffer, and return the new total count."""
    for row in range(len(rows)):
        last_word = rows[row, LAST_WORD]
        if last_word >> STEP_SHIFT != STEP_RESERVE or last_word & LINKED_BIT != _ZERO:
            continue
        if (last_word >> OUTCOME_SHIFT) & LOW_16_MASK != OUTCOME_SECURED:
            slot = count % len(entries)
            for word in range(2):
                entries[slot, word], entries[slot, 2 + word] = rows[row, ID + word], rows[row, CREDIT + word]
            entries[slot, POSITION_WORD], entries[slot, COORDINATOR_WORD] = position + np.uint64(row), _ZERO
            times[slot] = rows[row, TIMESTAMP]
            count += 1
    return count
