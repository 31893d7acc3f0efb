"""Finds the commits, releases and reversals that may inherit a reference from their original transfers.

A dependent transfer without a reference inherits that of its original, but its row and the search index do not record
this. The index lists it under its original's id, so a search by reference walks down from the transfers that carry the
reference:

1. Read the ids of the transfers with the reference.
2. Look up the dependent transfers of those ids.
3. Look up the dependent transfers of the commits among them, because a commit can be reversed.

The result is a superset. The caller confirms each transfer against its original
(`engine.service.reading.inherited_references`).

The walk is repeated for every page, so it gives up at a fixed budget. The search then examines every dependent transfer
in the page's time range instead, which takes more pages but bounds the work of each.

Every group of a cross-group transaction stores its rows, but only one may report a transfer. For an inherited reference
that is the group that ran the credit side, because a dependent transfer runs in the groups of its original. The
coordinator would not do, because the coordinator of a chain may never have seen a leg's original.
"""

from collections.abc import Collection, Sequence
from itertools import chain
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.formats.records import (
    DEPENDENT_KINDS,
    ID,
    LAST_WORD,
    REFERENCE,
    Kind,
    Words,
    copy_word_pairs,
    extract_kinds,
    extract_outcomes,
)
from engine.core.formats.words import LOW_32_MASK, Mask
from engine.core.kernel.u128 import ONE
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome
from engine.core.routing.id_tables import hash_ids
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.run import RunSection
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.run_store import ViewRunReader
from engine.storage.views.index.search_index import HASH_MASK, ORIGINAL_SALT, concatenate_ranges, find_term_slice
from engine.storage.views.queries.query_types import ViewsSnapshot

WALKED_ROWS_MAX: Final = 1 << 15
"""Maximum number of journal rows that one step of the walk reads."""
WALKED_LOOKUPS_MAX: Final = 1 << 20
"""Maximum number of index lookups in one step of the walk, which is its number of ids times its number of runs."""
_INTERPOLATED_TERMS_MAX: Final = 8
"""Up to this many terms are looked up one by one, which touches fewer pages of a run than a binary search."""
_IS_DEPENDENT_KIND: Final = np.isin(np.arange(256), list(DEPENDENT_KINDS))


class IndexedRows(NamedTuple):
    """The journal positions and booking times of n rows that the search index lists. Both have shape (n,)."""

    positions: U64Array
    times: U64Array

    def in_time_order(self) -> IndexedRows:
        """Return the rows without repeats, sorted by booking time and then by position."""
        positions, first_indexes = np.unique(self.positions, return_index=True)
        times = self.times[first_indexes]
        order = np.argsort(times, kind="stable")
        return IndexedRows(positions[order], times[order])


_NO_ROWS: Final = IndexedRows(np.empty(0, np.uint64), np.empty(0, np.uint64))


class Dependents(NamedTuple):
    """The result of the walk from a reference down to its dependent transfers."""

    rows: IndexedRows | None
    """The dependent transfers in time order, or None if the walk exceeded its budget."""
    may_have_undecided: bool = False
    """Whether this group may have prepared a dependent transfer that it must report, and still awaits the decision."""


NO_DEPENDENTS: Final = Dependents(_NO_ROWS)


class DependentFinder:
    """Finds dependent transfers in one snapshot of the search index. Create one per request, on any thread."""

    def __init__(
        self, snapshot: ViewsSnapshot, reader: ViewRunReader, journal: Journal, ledger_state: LedgerState
    ) -> None:
        """Search in `snapshot`. The LMDB read transaction of `reader` must stay open."""
        self._snapshot, self._reader, self._journal, self._ledger_state = snapshot, reader, journal, ledger_state

    def walk(self, reference_hashes: Collection[np.uint64]) -> Dependents:
        """Return the dependent transfers of the transfers that are indexed under these hashed references."""
        over_budget = Dependents(None, may_have_undecided=True)
        originals = self._look_up(np.array(sorted(reference_hashes), np.uint64), 0)
        if originals is None:
            return over_budget
        original_rows, original_positions = self._journal.rows_at(originals.positions), originals.positions
        found, may_have_undecided = [_NO_ROWS], False
        for _ in range(2):
            if not len(original_rows):
                break
            id_hashes = hash_ids(copy_word_pairs(original_rows, ID), self._ledger_state.hash_seed ^ ORIGINAL_SALT)
            dependents = self._look_up(np.unique(id_hashes & HASH_MASK), int(original_positions.min()))
            if dependents is None:
                return over_budget
            if not len(dependents.positions):
                break
            found.append(dependents)
            rows = self._journal.rows_at(dependents.positions)
            may_have_undecided |= bool(self.select_undecided(rows, dependents.positions).any())
            is_commit = extract_kinds(rows[:, LAST_WORD]) == Kind.COMMIT
            original_rows, original_positions = rows[is_commit], dependents.positions[is_commit]
        return Dependents(_concatenate(found).in_time_order(), may_have_undecided)

    def list_ids(self, original_ids: Words, first_position: int, end_position: int) -> list[bytes]:
        """Return the ids of the transfers that may depend on `original_ids`, shape (n, 2), in journal order.

        Only rows from `first_position` up to but excluding `end_position` count. No budget limits the result.
        """
        hashes = np.sort(hash_ids(original_ids, self._ledger_state.hash_seed ^ ORIGINAL_SALT) & HASH_MASK)
        hashes, matches = hashes[np.append(True, hashes[1:] != hashes[:-1])], list[U64Array]()
        for run in chain(self._snapshot.runs.select(lambda run: run.end_position > first_position), [None]):
            matches.append(self.find_rows(run, hashes).positions)
        positions = np.concatenate(matches)
        positions = np.sort(positions[(positions >= np.uint64(first_position)) & (positions < np.uint64(end_position))])
        if not len(positions):
            return []
        rows = self._journal.rows_at(positions)
        return list(dict.fromkeys(copy_word_pairs(rows[is_dependent(rows)], ID).view("V16").reshape(-1).tolist()))

    def list_possible_dependents(self, run: ViewRunInfo | None, from_ns: int, until_ns: int) -> tuple[IndexedRows, int]:
        """Return a superset of the dependent transfers in a run, or in the tail, and the number of entries examined.

        Both bounds on the booking time are inclusive. An entry does not name its kind of term, so this selects all
        entries that are not marked as a reference that this group reports.
        """
        first_position, words, times = self.read_entries(run)
        is_selected = (words & ONE == 0) & (times >= np.uint64(from_ns)) & (times <= np.uint64(until_ns))
        rows = IndexedRows(_positions(words[is_selected], first_position), times[is_selected])
        return rows.in_time_order(), len(words)

    def select_reported(self, rows: Words, positions: U64Array, substituted_groups: Collection[int]) -> Mask:
        """Return which rows, shape (n, 16), are decided dependent transfers without a reference, reported here.

        The rows must have the references that their callers sent. The group also reports the transfers whose credit
        side ran in one of the `substituted_groups`.
        """
        is_reported = lacks_reference(rows) & ~_is_prepared(rows)
        is_reported[is_reported] = self._is_credited_in(positions[is_reported], substituted_groups)
        return is_reported

    def select_undecided(self, rows: Words, positions: U64Array) -> Mask:
        """Return which rows prepare a transfer that this group must report and that has no later row among `rows`."""
        is_prepared = _is_prepared(rows)
        if not is_prepared.any():
            return is_prepared
        ids = copy_word_pairs(rows, ID).view("V16").reshape(-1)
        is_undecided: Mask = is_prepared & ~np.isin(ids, ids[~is_prepared])
        is_undecided[is_undecided] = self._is_credited_in(positions[is_undecided], ())
        return is_undecided

    def _is_credited_in(self, positions: U64Array, other_groups: Collection[int]) -> Mask:
        """Return which rows come from this group's own log, and ran their credit side here or in `other_groups`."""
        ledger_state = self._ledger_state
        steps = self._journal.read_steps(positions, ledger_state.group)
        is_own = (positions >= np.uint64(ledger_state.first_own_position)) & (not ledger_state.future_groups)
        is_credited: Mask = is_own & np.isin(steps.sides[:, 1], [ledger_state.group, *other_groups])
        return is_credited

    def _look_up(self, term_hashes: U64Array, first_position: int) -> IndexedRows | None:
        """Return the rows under the sorted `term_hashes`, or None if that exceeds the budget.

        Runs that end before `first_position` are skipped.
        """

        def is_wanted(run: ViewRunInfo) -> bool:
            return run.end_position > first_position

        runs = self._snapshot.runs
        if len(term_hashes) * (len(runs) - runs.count_before(is_wanted)) > WALKED_LOOKUPS_MAX:
            return None
        parts, count = [_NO_ROWS], 0
        for run in chain(runs.select(is_wanted), [None]):
            if len((rows := self.find_rows(run, term_hashes)).positions):
                parts.append(rows)
                count += len(rows.positions)
            if count > WALKED_ROWS_MAX:
                return None
        return _concatenate(parts)

    def find_rows(self, run: ViewRunInfo | None, term_hashes: U64Array) -> IndexedRows:
        """Return the rows that a run, or the tail, lists under the sorted `term_hashes`, which must not be empty."""
        first_position, words, times = self.read_entries(run)
        indexes = self._snapshot.find_search_entries(term_hashes) if run is None else _find_in_run(words, term_hashes)
        return IndexedRows(_positions(words[indexes], first_position), times[indexes]) if len(indexes) else _NO_ROWS

    def read_entries(self, run: ViewRunInfo | None) -> tuple[int, U64Array, U64Array]:
        """Return the first journal position of a run, or of the tail, with its index entries and their times."""
        if run is None:
            return self._snapshot.tail_position, *self._snapshot.search_entries
        sections = self._reader.sections(run)
        return run.first_position, sections[RunSection.MENTIONS], sections[RunSection.MENTION_TIMES]


def is_dependent(rows: Words) -> Mask:
    """Return which rows, shape (n, 16), are commits, releases or reversals."""
    return _IS_DEPENDENT_KIND[extract_kinds(rows[:, LAST_WORD])]


def lacks_reference(rows: Words) -> Mask:
    """Return which rows, shape (n, 16), are dependent transfers without a reference of their own.

    The rows must have the references that their callers sent (`StoredTexts.restore_references`).
    """
    is_lacking: Mask = is_dependent(rows) & (rows[:, REFERENCE] | rows[:, REFERENCE + 1] == 0)
    return is_lacking


def _is_prepared(rows: Words) -> Mask:
    is_prepared: Mask = (read_row_steps(rows) == Step.RESERVE) & (
        extract_outcomes(rows[:, LAST_WORD]) == Outcome.SECURED
    )
    return is_prepared


def _find_in_run(words: U64Array, term_hashes: U64Array) -> npt.NDArray[np.int64]:
    """Return the indexes of the entries of a run, which are sorted by hash, that match any of `term_hashes`."""
    if len(term_hashes) > _INTERPOLATED_TERMS_MAX:
        return concatenate_ranges(
            words.searchsorted(term_hashes), words.searchsorted(term_hashes | LOW_32_MASK, "right")
        )
    slices = [find_term_slice(words, term_hash) for term_hash in term_hashes]
    return np.concatenate([np.arange(term_slice.start, term_slice.stop) for term_slice in slices])


def _positions(words: U64Array, first_position: int) -> U64Array:
    return ((words & LOW_32_MASK) >> ONE) + np.uint64(first_position)


def _concatenate(parts: Sequence[IndexedRows]) -> IndexedRows:
    return IndexedRows._make(map(np.concatenate, zip(*parts, strict=True)))
