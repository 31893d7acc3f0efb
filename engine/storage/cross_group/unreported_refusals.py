"""What this group refused to reserve for other groups, as long as it is not known that these have heard of it.

A refused RESERVE leaves nothing open, and its coordinator alone tells callers a refusal: if nobody carries it there,
the transfer has no outcome.
"""

from contextlib import closing
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.apply_batch import plain
from engine.core.kernel.constants import OUTCOME_SECURED, STEP_RESERVE
from engine.core.records import CREDIT, ID, LAST, LINKED_BIT, OUTCOME_SHIFT, STEP_SHIFT, TIMESTAMP, Words
from engine.storage.jit import SIXTEEN_BITS, entry
from engine.storage.journal.journal import Journal

KEPT_MAX: Final = 1 << 16
"""Chains kept, some 4 MB; a newer one takes the place of the oldest."""
READ_ROWS: Final = 1 << 13
"""Of the journal's end, read at a start: what was on its way when all replicas and routers lost power."""
WORDS: Final = 6
POSITION: Final = 4
"""Word of an entry: where the last leg stands in the journal. Before it: the ids of that leg and its credit account."""
DECIDER: Final = 5
"""The group that decides, and 1; 0: that was not looked up."""
_STEP_SHIFT: Final = int(STEP_SHIFT)
_NONE: Final = np.uint64(0)
Places = npt.NDArray[np.int64]


class RefusedSteps:
    """Used by whoever has the machine."""

    def __init__(self) -> None:
        """Nothing was refused yet."""
        self._entries, self._times = np.zeros((KEPT_MAX, WORDS), np.uint64), np.zeros(KEPT_MAX, np.uint64)
        """When each was refused, ns; 0: there is none, or its coordinator knows it."""
        self._count = 0
        """Since the start."""

    def note(self, rows: Words, first_position: int) -> None:
        """Look through one record's journal rows, shape (k, 16)."""
        if len(rows) and rows.item(-1, LAST) >> _STEP_SHIFT:  # else all are local, as mostly
            rows, position = plain(rows, np.uint64), np.uint64(first_position)
            self._count = _note(rows, position, self._entries, self._times, self._count)

    def read_end(self, journal: Journal, end: int) -> None:
        """Note what the last rows before position `end` tell."""
        with closing(journal.blocks_from(max(0, end - READ_ROWS))) as blocks:
            for block in blocks:
                self.note(block.rows, block.header.first_position)

    def since(self, first_position: int, until_ns: int) -> tuple[Places, Words]:
        """Return what was refused until a moment, from a position on: places, shape (n,), and entries."""
        times = self._times[: self._count]
        places = np.flatnonzero((times != _NONE) & (times <= np.uint64(until_ns)))
        places = places[self._entries[places, POSITION] >= np.uint64(first_position)]
        return places, self._entries[places]

    def forget(self, places: Places, entries: Words) -> None:
        """Forget those that are still in their places."""
        self._times[places[self._entries[places, POSITION] == entries[:, POSITION]]] = _NONE

    def is_decided_by(self, place: int, entry: npt.NDArray[np.uint64], group: int) -> None:
        """Note which group decides one of them."""
        if self._entries[place, POSITION] == entry[POSITION]:
            self._entries[place, DECIDER] = group + 1


@entry("i8(u8[:, ::1], u8, u8[:, ::1], u8[::1], i8)")
def _note(rows: Words, position: np.uint64, entries: Words, times: npt.NDArray[np.uint64], count: int) -> int:
    """Put the last legs of chains whose RESERVE was refused behind the `count` before them; return how many there
    are."""
    for row in range(len(rows)):
        meta = rows[row, LAST]
        if meta >> STEP_SHIFT != STEP_RESERVE or meta & LINKED_BIT != _NONE:
            continue
        if (meta >> OUTCOME_SHIFT) & SIXTEEN_BITS != OUTCOME_SECURED:
            at = count % len(entries)
            for word in range(2):
                entries[at, word], entries[at, 2 + word] = rows[row, ID + word], rows[row, CREDIT + word]
            entries[at, POSITION], entries[at, DECIDER] = position + np.uint64(row), _NONE
            times[at] = rows[row, TIMESTAMP]
            count += 1
    return count
