"""Removes the id index matches whose cold rows a lookup does not need, so that applying a record fetches nothing.

The leader thaws the rows that its own index matches. Another replica can have more matches, because it has its own
fingerprint seed and may have several entries for an id that a chain reused. Every rule here proves from local data that
a match cannot change the lookup's result. No rule assumes that the leader thawed the right rows, so a mistake in
thawing still cannot hide an id. Use this module only on the apply thread.

For example, the new id N shares this replica's fingerprint with the cold id C at position 500. The id check at 500
differs from the check of N, so the match is removed and N is posted. A retry of C passes that check, and reads row 500
from the chunk that the leader thawed.
"""

from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import ID, LAST_WORD, LEG_MASK, LEG_SHIFT, Words, copy_word_pairs, extract_outcomes
from engine.core.outcomes import Outcome
from engine.storage.cold.id_checks import compute_end_checks, compute_id_checks
from engine.storage.ids.index import IdSearch, IndexMatches
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import IS_LATER_STEP, mask_withdrawable_rows, read_row_steps


def narrow_by_id_checks(journal: Journal, ids: Words, matches: IndexMatches) -> IndexMatches:
    """Remove the cold matches whose row provably has another id or ends a transaction. `ids` has shape (n, 2)."""
    return _narrow_by_checks(journal, ids, matches, compute_id_checks)


def narrow_to_ends(journal: Journal, transaction_ids: Words, matches: IndexMatches) -> IndexMatches:
    """Remove the cold matches that provably do not end their transaction. `transaction_ids` has shape (n, 2)."""
    return _narrow_by_checks(journal, transaction_ids, matches, compute_end_checks)


def narrow_to_first_rows(journal: Journal, ids: Words, matches: IndexMatches) -> IndexMatches:
    """Remove the cold matches that cannot be the first row stored under their id. `ids` has shape (n, 2).

    A match is removed if its row's id check differs, or if the earliest remaining match has the id.
    """
    cold_end = journal.cold_catalog.dropping_end
    if not cold_end or not (matches.entries[:, 1] < cold_end).any():
        return matches
    matches = narrow_by_id_checks(journal, ids, matches)
    is_later = (matches.entries[:, 1] < cold_end) & ~_mask_earliest(matches)
    if not is_later.any():
        return matches
    contested = matches.select(np.isin(matches.key_indexes, matches.key_indexes[is_later]))
    return matches.select(~(is_later & _mask_found_ids(journal, ids, contested)[matches.key_indexes]))


def mask_stored_ids(journal: Journal, ids: Words, matches: IndexMatches, find_ids: IdSearch) -> npt.NDArray[np.bool_]:
    """Return which of `ids`, shape (n, 2), certainly belong to their first row, which no withdrawal has given up."""
    matches = narrow_to_first_rows(journal, ids, matches)
    is_stored = _mask_found_ids(journal, ids, matches)
    key_indexes, entries = matches.select(_mask_earliest(matches) & is_stored[matches.key_indexes])
    is_stored[key_indexes] = ~_mask_possibly_withdrawn(journal, entries[:, 1], find_ids)
    return is_stored


def _narrow_by_checks(
    journal: Journal, ids: Words, matches: IndexMatches, compute_checks: Callable[[Words], npt.NDArray[np.uint32]]
) -> IndexMatches:
    catalog = journal.cold_catalog
    if not catalog.dropping_end or not (is_cold := matches.entries[:, 1] < catalog.dropping_end).any():
        return matches
    is_kept, wanted_checks = ~is_cold, compute_checks(ids[matches.key_indexes[is_cold]])
    is_kept[is_cold] = catalog.may_have_checks(matches.entries[is_cold, 1], wanted_checks)
    return matches.select(is_kept)


def _mask_possibly_withdrawn(
    journal: Journal, positions: npt.NDArray[np.uint64], find_ids: IdSearch
) -> npt.NDArray[np.bool_]:
    """Return which local rows belong to a chain that was ever withdrawn, or whose steps would need a fetch."""
    rows, may_be_withdrawn = journal.rows_at(positions), np.zeros(len(positions), np.bool_)
    if len(indexes := np.flatnonzero(mask_withdrawable_rows(rows))):
        first_rows = journal.rows_at(positions[indexes] - ((rows[indexes, LAST_WORD] >> LEG_SHIFT) & LEG_MASK))
        key_indexes, entries = find_ids(copy_word_pairs(first_rows, ID))
        is_local = journal.cold_catalog.mask_local_rows(entries[:, 1])
        is_suspect = ~is_local
        is_suspect[is_local] = (
            extract_outcomes(journal.rows_at(entries[is_local, 1])[:, LAST_WORD]) == Outcome.WITHDRAWN
        )
        may_be_withdrawn[indexes[key_indexes[is_suspect]]] = True
    return may_be_withdrawn


def _mask_found_ids(journal: Journal, ids: Words, matches: IndexMatches) -> npt.NDArray[np.bool_]:
    """Return for each id whether its earliest match is a row that is stored under that id."""
    is_found = np.zeros(len(ids), np.bool_)
    if len(matches.key_indexes):
        key_indexes, entries = matches.select(_mask_earliest(matches))
        rows = journal.rows_at(entries[:, 1])
        has_id = (rows[:, ID : ID + 2] == ids[key_indexes]).all(axis=1)
        is_found[key_indexes] = has_id & ~IS_LATER_STEP[read_row_steps(rows)]
    return is_found


def _mask_earliest(matches: IndexMatches) -> npt.NDArray[np.bool_]:
    order = np.lexsort((matches.entries[:, 1], matches.key_indexes))
    is_earliest = np.zeros(len(order), np.bool_)
    is_earliest[order[np.unique(matches.key_indexes[order], return_index=True)[1]]] = True
    return is_earliest
