"""Adds to the search index what rows hold only through their texts: the callers' references, and metadata.

A transfer gets one entry per pair of its metadata, under the hash of `key=value`. Each entry is a copy of the entry
that the row would get for a reference, so the same group reports the transfer in both kinds of search
(`engine.storage.views.index.search_index`). Accounts have their own index, because their metadata can change
(`engine.storage.accounts.account_texts`).
"""

from collections.abc import Mapping
from itertools import chain

import numpy as np

from engine.core.formats.records import REFERENCE, Words, copy_word_pairs
from engine.core.formats.words import LOW_32_MASK
from engine.core.kernel.u128 import ONE
from engine.core.ledger_state import LedgerState
from engine.core.routing.id_tables import hash_ids
from engine.storage.erasure.transfer_sealing import list_pair_digests
from engine.storage.journal.texts import StoredTexts, restore_references
from engine.storage.views.index.block_rows import BlockRows
from engine.storage.views.index.pair_hashes import hash_pair_digests
from engine.storage.views.index.search_index import HASH_MASK, REFERENCE_SALT, SearchEntries, SearchIndexTail
from engine.storage.views.index.tail import RUN_ROWS, ViewsTail


class TextIndexTail(SearchIndexTail):
    """The search index entries of the newest journal rows, including the entries that come from their texts."""

    def __init__(self, texts: StoredTexts) -> None:
        """Start empty. `texts` holds the descriptions, text references and metadata of the rows."""
        super().__init__()
        self._texts = texts

    def append(self, block: BlockRows, offset: int, ledger_state: LedgerState) -> None:
        """Append the entries of a journal block, whose rows must be as the journal stores them."""
        values = self._texts.read_row_values(block.rows)
        restored_block = block._replace(rows=restore_references(block.rows, values)) if values else block
        super().append(restored_block, offset, ledger_state)
        pairs = {row: digests for row, value in values.items() if (digests := list_pair_digests(value))}
        if pairs:
            # As stored, each of these rows has a reference: the key of its text.
            stored_entries = SearchIndexTail()
            stored_entries.append(block, offset, ledger_state)
            self._extend(
                _build_pair_entries(stored_entries.snapshot(), block.rows, offset, pairs, ledger_state.hash_seed)
            )

    def _extend(self, entries: SearchEntries) -> None:
        self._ensure_capacity(len(entries.words))
        end = self._count + len(entries.words)
        self._entries.words[self._count : end], self._entries.times[self._count : end] = entries
        self._count = end


class ViewsTailWithTexts(ViewsTail):
    """The in-memory part of the statement and search indexes, for blocks whose rows may have texts."""

    def __init__(self, first_position: int, texts: StoredTexts, rows: int = RUN_ROWS) -> None:
        """Prepare to index about `rows` journal rows in memory."""
        super().__init__(first_position, rows)
        self._search_entries = TextIndexTail(texts)


def _build_pair_entries(
    entries: SearchEntries, rows: Words, offset: int, pairs: Mapping[int, list[bytes]], seed: int
) -> SearchEntries:
    """Return a copy of each row's reference entry for each digest of its `pairs`, which are keyed by row index."""
    entry_rows = ((entries.words & LOW_32_MASK) >> ONE).astype(np.int64) - offset
    reference_hashes = hash_ids(copy_word_pairs(rows, REFERENCE), seed ^ REFERENCE_SALT) & HASH_MASK
    indexes = np.flatnonzero(entries.words & HASH_MASK == reference_hashes[entry_rows])
    pair_lists = [pairs.get(row, ()) for row in entry_rows[indexes].tolist()]
    indexes = np.repeat(indexes, np.fromiter(map(len, pair_lists), np.int64, len(pair_lists)))
    words = hash_pair_digests(chain.from_iterable(pair_lists), seed) | (entries.words[indexes] & LOW_32_MASK)
    # If two pairs of one row have the same hash, a search must not find the row twice.
    words, first_indexes = np.unique(words, return_index=True)
    return SearchEntries(words, entries.times[indexes[first_indexes]])
