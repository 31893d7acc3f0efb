"""The index of account updates, which leads from an account to the journal rows of its history.

An entry is the account's row in the account table and the journal position of an update that took effect. Each run
stores one sorted array of them, and the tail has the newest in memory.

An account's version says how many updates it has, so a search goes back only as far as the oldest update that it needs.
"""

from typing import Final

import numpy as np

from engine.core.formats.records import DEBIT, KIND_BYTE, LAST_WORD, Kind, Words, copy_word_pairs, extract_outcomes
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.ledger_state import LedgerState
from engine.storage.jit import LAST_EFFECTIVE_OUTCOME
from engine.storage.views.index.run_list import ViewRunInfo

NO_UPDATES: Final[Words] = np.empty((0, 2), np.uint64)
"""An empty array of entries, each an account's row and a journal position."""


def collect_updates(rows: Words, first_position: int, ledger_state: LedgerState) -> Words | None:
    """Return the entries for consecutive journal rows, or None if an account is not in the ledger state yet."""
    (indexes,) = (rows.view(np.uint8)[:, KIND_BYTE] == int(Kind.UPDATE_ACCOUNT)).nonzero()
    if not len(indexes):
        return NO_UPDATES
    indexes = indexes[extract_outcomes(rows[indexes, LAST_WORD]) <= LAST_EFFECTIVE_OUTCOME]
    accounts = ledger_state.find_accounts(copy_word_pairs(rows[indexes], DEBIT))
    return None if (accounts < 0).any() else np.column_stack((accounts, indexes + first_position)).astype(np.uint64)


def pack_updates(run: ViewRunInfo, entries: Words) -> Words:
    """Return the stored form of a run's entries: the run's end, and then account << 32 | offset in ascending order.

    The end identifies the run, because an earlier release may have replaced a run whose write was interrupted.
    """
    words = entries[:, 0] << SHIFT_32 | entries[:, 1] - np.uint64(run.first_position)
    return np.append(np.uint64(run.end_position), np.sort(words))


def are_updates_of(run: ViewRunInfo, stored: Words) -> bool:
    """Return whether a stored array, which may be empty, is the result of `pack_updates` for a run."""
    return len(stored) > 0 and stored.item(0) == run.end_position


def find_stored_updates(run: ViewRunInfo, stored: Words, account: int) -> Words:
    """Return the ascending positions of an account's updates in a run, given the run's array."""
    first, end = stored[1:].searchsorted(np.array([account << 32, account + 1 << 32], np.uint64))
    positions: Words = (stored[1:][first:end] & LOW_32_MASK) + np.uint64(run.first_position)
    return positions
