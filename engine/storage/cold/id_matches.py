"""Removes the id index matches whose cold rows a lookup does not need, so that applying a record fetches nothing.

The leader thaws the rows that its own index matches. Another replica can have more matches, because it has its own
fingerprint seed and may have several entries for an id that a chain reused. Every rule here proves from local data that
a match cannot change the lookup's result. No rule assumes that the leader thawed the right rows, so a mistake in
thawing still cannot hide an id. Use this module only on the apply thread.

For example, the new id N shares this replica's fingerprint with the cold id C at position 500. The id check at 500
differs from the check of N, so the match is removed and N is posted. A retry of C passes that check, and reads row 500
from the chunk that the leader thawed.
"""

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from engine.core.records import ID, Words
from engine.storage.ids.index import IndexMatches
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import IS_LATER_STEP, read_row_steps


def narrow_to_first_rows(journal: Journal, ids: Words, matches: IndexMatches) -> IndexMatches:
    """Remove the cold matches that cannot be the first row stored under their id. `ids` has shape (n, 2).

    A match is removed if its row's id check differs, or if the earliest remaining match has the id.
    """
    catalog = journal.cold_catalog
    if not (is_cold := matches.entries[:, 1] < catalog.dropping_end).any():
        return matches
    is_kept = ~is_cold
    is_kept[is_cold] = catalog.may_have_ids(matches.entries[is_cold, 1], ids[matches.key_indexes[is_cold]])
    matches, is_cold = _select(matches, is_kept), is_cold[is_kept]
    is_later = is_cold & ~_mask_earliest(matches)
    if not is_later.any():
        return matches
    contested = _select(matches, np.isin(matches.key_indexes, matches.key_indexes[is_later]))
    return _select(matches, ~(is_later & _mask_found_ids(journal, ids, contested)[matches.key_indexes]))


def mask_stored_ids(journal: Journal, ids: Words, matches: IndexMatches) -> npt.NDArray[np.bool_]:
    """Return which of `ids`, shape (n, 2), are certainly stored. This reads at most one row per id."""
    return _mask_found_ids(journal, ids, narrow_to_first_rows(journal, ids, matches))


def split_local_first(journal: Journal, matches: IndexMatches) -> Iterator[IndexMatches]:
    """Yield the matches whose rows need no fetch, and then the others. Neither part is empty.

    This serves a lookup that has only one correct match, and can therefore stop after the first part.
    """
    is_local = journal.cold_catalog.mask_local_rows(matches.entries[:, 1])
    return (_select(matches, is_selected) for is_selected in (is_local, ~is_local) if is_selected.any())


def _mask_found_ids(journal: Journal, ids: Words, matches: IndexMatches) -> npt.NDArray[np.bool_]:
    """Return for each id whether its earliest match is a row that is stored under that id."""
    is_found = np.zeros(len(ids), np.bool_)
    if len(matches.key_indexes):
        key_indexes, entries = _select(matches, _mask_earliest(matches))
        rows = journal.rows_at(entries[:, 1])
        has_id = (rows[:, ID : ID + 2] == ids[key_indexes]).all(axis=1)
        is_found[key_indexes] = has_id & ~IS_LATER_STEP[read_row_steps(rows)]
    return is_found


def _mask_earliest(matches: IndexMatches) -> npt.NDArray[np.bool_]:
    order = np.lexsort((matches.entries[:, 1], matches.key_indexes))
    is_earliest = np.zeros(len(order), np.bool_)
    is_earliest[order[np.unique(matches.key_indexes[order], return_index=True)[1]]] = True
    return is_earliest


def _select(matches: IndexMatches, is_selected: npt.NDArray[np.bool_]) -> IndexMatches:
    return IndexMatches(matches.key_indexes[is_selected], matches.entries[is_selected])
