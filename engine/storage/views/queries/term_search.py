"""Finds the transfers of many searches by reference or metadata at once, with one pass over the index per step.

1. Look up all terms. A search by several pairs of metadata uses its rarest pair.
2. Follow each reference down to the dependent transfers that may inherit it, as `dependents` explains.
3. Check the rows against each search, because terms can have the same hash.

A search gets a result only if its terms are rare, as an order number is, and none of its transfers is undecided. The
caller pages through any other search with `TransferSearcher`.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

import numpy as np

from engine.core.formats.records import ID, LAST_WORD, REFERENCE, TIMESTAMP, Kind, Words, copy_word_pairs, extract_kinds
from engine.core.formats.texts import extract_encoded_pairs
from engine.core.ledger_state import LedgerState
from engine.core.routing.id_tables import hash_ids
from engine.storage.journal.journal import Journal
from engine.storage.journal.texts import StoredTexts, restore_references
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.run_store import ViewRunReader
from engine.storage.views.index.search_index import HASH_MASK, ORIGINAL_SALT, REFERENCE_SALT, concatenate_ranges
from engine.storage.views.queries.dependents import DependentFinder
from engine.storage.views.queries.query_types import ViewsSnapshot
from engine.storage.views.queries.transfer_search import TransferSearchQuery, match_rows

RARE_ENTRIES_MAX: Final = 16
"""The most index entries that one step of a search may find."""
_HASH_BITS: Final = int(HASH_MASK)


class SearchTerms(NamedTuple):
    """The terms of one search. A transfer must have one of the references, if there are any, and all pairs."""

    references: tuple[bytes, ...]
    pairs: frozenset[bytes]


class TermMatches(NamedTuple):
    """The journal rows that a batch of searches has examined, and the matches among them."""

    rows: Words
    """The rows with booking times and the callers' references. Shape (m, 16)."""
    positions: U64Array
    indexes: dict[int, list[int]]
    """The indexes of each search's matches in `rows`, in booking order. A search without a result is omitted.

    The caller must confirm that the dependent transfers without a reference inherit the search's reference.
    """


class _Entry(NamedTuple):
    time_ns: int
    position: int
    is_reported: bool


class TermSearcher:
    """Serves one batch of searches from one snapshot of the views, on any thread."""

    def __init__(
        self, snapshot: ViewsSnapshot, reader: ViewRunReader, journal: Journal, state: LedgerState, texts: StoredTexts
    ) -> None:
        """Search in `snapshot`. The LMDB read transaction of `reader` must stay open."""
        self._snapshot, self._journal, self._state, self._texts = snapshot, journal, state, texts
        self._dependents = DependentFinder(snapshot, reader, journal, state)
        self._abandoned = set[int]()

    def find(self, searches: Sequence[SearchTerms], criteria: TransferSearchQuery) -> TermMatches:
        """Return the matches of searches that share `criteria`, which must have no reference and no metadata."""
        found, stored_rows = self._read(self._look_up_searches(searches))
        first_dependent, first_parent = len(found), 0
        is_parent = [bool(searches[item].references) for item, _ in found]
        for _ in range(2):
            if not (parents := [index for index, is_wanted in enumerate(is_parent, first_parent) if is_wanted]):
                break
            added, added_rows = self._read(
                self._look_up_ids(
                    [found[index][0] for index in parents], copy_word_pairs(stored_rows[parents], ID), ORIGINAL_SALT
                )
            )
            first_parent, is_parent = len(found), (extract_kinds(added_rows[:, LAST_WORD]) == Kind.COMMIT).tolist()
            found, stored_rows = found + added, np.concatenate((stored_rows, added_rows))
        positions = np.array([entry.position for _, entry in found], np.uint64)
        stored_rows = self._texts.hide_redacted(stored_rows)
        texts = self._texts.open_row_values(stored_rows)
        rows = restore_references(stored_rows, texts)
        is_match = match_rows(rows, criteria)
        if first_dependent < len(found):
            dependents = rows[first_dependent:], positions[first_dependent:]
            is_match[first_dependent:] &= self._dependents.select_reported(*dependents, ())
            undecided = self._dependents.select_undecided(*dependents).nonzero()[0] + first_dependent
            self._abandoned.update(found[index][0] for index in undecided.tolist())
        matches = {item: dict[_Entry, int]() for item in range(len(searches)) if item not in self._abandoned}
        for index in is_match.nonzero()[0].tolist():
            item, entry = found[index]
            references, pairs = searches[item]
            has_reference = not references or rows[index, REFERENCE : REFERENCE + 2].tobytes() in references
            has_pairs = not pairs or (index in texts and pairs.issubset(extract_encoded_pairs(texts[index])))
            if item in matches and has_pairs and (index >= first_dependent or (has_reference and entry.is_reported)):
                matches[item][entry._replace(is_reported=True)] = index  # Two terms can lead to the same row.
        indexes = {item: [index for _, index in sorted(entries.items())] for item, entries in matches.items()}
        return TermMatches(rows, positions, indexes)

    def _look_up_searches(self, searches: Sequence[SearchTerms]) -> dict[int, list[_Entry]]:
        entries = dict[int, list[_Entry]]()
        if items := [item for item, search in enumerate(searches) for _ in search.references]:
            packed = b"".join(chain.from_iterable(search.references for search in searches))
            entries = self._look_up_ids(items, np.frombuffer(packed, np.uint64).reshape(-1, 2), REFERENCE_SALT)
        if pairs := [(item, pair) for item, (references, own) in enumerate(searches) if not references for pair in own]:
            term_lists = self._texts.find_pair_terms([pair for _, pair in pairs], self._state.hash_seed)
            lists = iter(self._look_up(np.concatenate(term_lists)))
            for (item, _), terms in zip(pairs, term_lists, strict=True):
                listed = list(chain.from_iterable(islice(lists, len(terms))))
                entries[item] = min(entries.get(item, listed), listed, key=len)
        return entries

    def _look_up_ids(self, items: list[int], ids: Words, salt: int) -> dict[int, list[_Entry]]:
        """Return the entries under 16-byte terms, shape (n, 2), joined by the search that each term belongs to."""
        entries = defaultdict[int, list[_Entry]](list)
        lists = self._look_up(hash_ids(ids, self._state.hash_seed ^ salt) & HASH_MASK)
        for item, listed in zip(items, lists, strict=True):
            entries[item] += listed
        return entries

    def _look_up(self, term_hashes: U64Array) -> list[list[_Entry]]:
        """Return each term's entries. The list of a common term is incomplete, but longer than `RARE_ENTRIES_MAX`."""
        entries, wanted = defaultdict[int, list[_Entry]](list), np.unique(term_hashes)
        first_own_position = self._state.first_own_position
        for run in chain(self._snapshot.runs, [None]):
            first_position, words, times = self._dependents.read_entries(run)
            if run is None:
                indexes = self._snapshot.find_search_entries(wanted)
                indexes = indexes[words[indexes].argsort(kind="stable")]
                words, times = words[indexes], times[indexes]
            starts, ends = words.searchsorted(wanted), words.searchsorted(wanted | ~HASH_MASK, "right")
            indexes = concatenate_ranges(starts, np.minimum(ends, starts + RARE_ENTRIES_MAX + 1))
            for word, time_ns in zip(words[indexes].tolist(), times[indexes].tolist(), strict=True):
                position = first_position + ((word & ~_HASH_BITS) >> 1)
                is_reported = bool(word & 1) and position >= first_own_position
                entries[word & _HASH_BITS].append(_Entry(time_ns, position, is_reported))
            if not len(wanted := wanted[ends - starts <= RARE_ENTRIES_MAX]):
                break
        return [entries[term_hash] for term_hash in term_hashes.tolist()]

    def _read(self, entries: dict[int, list[_Entry]]) -> tuple[list[tuple[int, _Entry]], Words]:
        """Abandon the searches with many entries, and return the other searches' entries with their journal rows."""
        self._abandoned.update(item for item, listed in entries.items() if len(listed) > RARE_ENTRIES_MAX)
        found = [(item, entry) for item, listed in entries.items() if item not in self._abandoned for entry in listed]
        rows = self._journal.rows_at(np.array([entry.position for _, entry in found], np.uint64))
        rows[:, TIMESTAMP] = [entry.time_ns for _, entry in found]
        return found, rows
