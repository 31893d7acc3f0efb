"""Searches the transfers that one group coordinates by their current annotations, in booking order.

The store has one sorted list per pair (`engine.storage.annotations.tables`). Each step reads the next entries of every
list, and continues with the list that reaches farthest. A common pair is therefore cheap in combination with a rare
pair. The other filters are applied to the journal rows, so a page may be short and still return a cursor.
"""

from typing import Final

import numpy as np

from engine.core.formats.records import RECORD_WORDS, TIMESTAMP, Words
from engine.storage.annotations.tables import SORT_KEY, build_pair_prefix
from engine.storage.journal.journal import Journal
from engine.storage.journal.texts import StoredTexts, restore_references
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.queries.dependents import lacks_reference
from engine.storage.views.queries.entry_ranges import SortKey
from engine.storage.views.queries.query_types import TIME_MAX, ViewsProgress
from engine.storage.views.queries.transfer_search import (
    EXAMINED_ROWS_MAX,
    SearchPageRequest,
    TransferSearchPage,
    TransferSearchQuery,
    match_metadata,
    match_rows,
)

STEP_GROWTH: Final = 4


class AnnotationSearcher:
    """Serves one search that has a filter by annotations, on any thread."""

    def __init__(self, journal: Journal, texts: StoredTexts, group: int, query: TransferSearchQuery) -> None:
        self._journal, self._texts, self._query = journal, texts, query
        self._prefixes = [
            [build_pair_prefix(group, digest) for digest in digests]
            for digests in texts.annotations.find_index_digests(sorted(query.annotations))
        ]
        """For each pair, the prefixes of all its digests and terms. A transfer has at most one of them."""

    def search_page(self, page: SearchPageRequest, covered: ViewsProgress) -> TransferSearchPage:
        """Return one page. The caller must confirm that its transfers without a reference inherit the query's."""
        rows, positions = np.empty((0, RECORD_WORDS), np.uint64), np.empty(0, np.uint64)
        count, examined_count = page.limit + 1, 0
        while len(rows) <= page.limit and examined_count < EXAMINED_ROWS_MAX:
            sort_keys, cursor = self._intersect(page, count)
            new_rows, new_positions = self._read_matches(sort_keys)
            rows, positions = np.concatenate((rows, new_rows)), np.concatenate((positions, new_positions))
            page, examined_count = page._replace(cursor=cursor), examined_count + count
            if cursor is None:
                break
            count = min(STEP_GROWTH * count, EXAMINED_ROWS_MAX)
        if len(rows) > page.limit:
            page = page._replace(cursor=(rows.item(page.limit - 1, TIMESTAMP), positions.item(page.limit - 1)))
        return TransferSearchPage(rows[: page.limit], positions[: page.limit], page.cursor, covered)

    def _intersect(self, page: SearchPageRequest, count: int) -> tuple[list[bytes], SortKey | None]:
        """Return the next sort keys that all lists have, and the cursor up to which they are complete, if any."""
        store, backwards = self._texts.annotations, page.newest_first
        start, end = (
            SORT_KEY.pack(min(time_ns, TIME_MAX), max(0, position))
            for time_ns, position in page.clip(self._query.from_ns, self._query.to_ns)
        )
        lists = [
            sorted(
                {key for prefix in prefixes for key in store.scan(prefix, start, end, count, backwards=backwards)},
                reverse=backwards,
            )[:count]
            for prefixes in self._prefixes
        ]
        sort_keys, cursor = min(lists, key=len), None
        if len(sort_keys) == count:
            sort_keys = (min if backwards else max)(lists, key=lambda keys: keys[-1])
            cursor = SORT_KEY.unpack(sort_keys[-1])
        for prefixes in self._prefixes if len(self._prefixes) > 1 else ():
            listed_keys = {key for prefix in prefixes for key in store.select_existing(prefix, sort_keys)}
            sort_keys = [key for key in sort_keys if key in listed_keys]
        return sort_keys, cursor

    def _read_matches(self, sort_keys: list[bytes]) -> tuple[Words, U64Array]:
        query = self._query
        times, positions = np.frombuffer(b"".join(sort_keys), ">u8").reshape(-1, 2).T.astype(np.uint64, order="C")
        stored_rows = self._journal.rows_at(positions)
        stored_rows[:, TIMESTAMP] = times
        texts = self._texts.open_row_values(stored_rows)
        rows = restore_references(stored_rows, texts)
        matches = match_rows(rows, query)
        if query.reference is not None:
            matches |= match_rows(rows, query._replace(reference=None)) & lacks_reference(rows)
        if query.metadata:
            matches &= match_metadata(texts, len(rows), query.metadata)
        return rows[matches], positions[matches]
