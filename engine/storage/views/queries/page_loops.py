"""The compiled steps that find short pages of many accounts at once. `account_pages` explains the algorithm."""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.formats.records import TIMESTAMP, Words
from engine.core.formats.words import SHIFT_32
from engine.core.kernel.u128 import ALL_ONES, ONE, ZERO
from engine.core.placement import hash_id
from engine.storage.jit import U64Argument, copy_row, entry, helper
from engine.storage.views.index.entry_loops import (
    IS_BOUND,
    IS_SERVED,
    LIST,
    MOVEMENTS,
    POSITION,
    SEARCH_ENTRIES,
    START_NS,
    TIME,
    I64Array,
    U32Array,
    U64Array,
    collect_from_run,
    collect_from_tail,
    count_wanted,
    is_in_range,
    precedes,
)

# The bounds of a page start with the four words of its query's range. Rows from JOURNAL_END on are left out.
LIMIT, JOURNAL_END = range(4, 6)
BOUNDS_WORDS: Final = 6

# The states of a page after the cut. The rows of an UNDECIDED page neither exceed its limit nor complete its range.
UNDECIDED, LAST_PAGE, HAS_NEXT_PAGE = range(3)

FINISHED: Final = -1
"""The result of a search in a segment if no query needs that segment or a later one."""

_WORDS: Final = types.uint64[:, ::1]
_U32, _U64 = types.uint32[::1], types.uint64[::1]
_STORED_U32: Final = types.Array(types.uint32, 1, "C", readonly=True)
_STORED_U64: Final = types.Array(types.uint64, 1, "C", readonly=True)
_RUN_LISTS: Final[tuple[types.Type, ...]] = (*[_STORED_U32] * 6, _STORED_U64, _STORED_U32, *[_STORED_U64] * 3)
_SEARCH: Final = (_WORDS, types.int64[:, ::1], types.uint64, types.int64, types.boolean)
_SEGMENT: Final = (_WORDS, types.int64, types.uint64, types.uint64)


@entry("UniTuple(u8, 2)(u8[:, ::1], i8[::1], u8[:, ::1], u8, u8[:, ::1])")
def fill_queries(ids: Words, accounts: I64Array, bounds: Words, seed: U64Argument, queries: Words) -> tuple[int, int]:
    """Write one query per account, and return the earliest and the latest time of their ranges."""
    first_ns, last_ns = ALL_ONES, ZERO
    for item in range(len(queries)):
        query = queries[item]
        query[MOVEMENTS], query[IS_SERVED] = accounts[item], ids[item, 0] != ALL_ONES
        query[SEARCH_ENTRIES] = hash_id(ids[item, 0], ids[item, 1], seed) >> SHIFT_32
        for word in range(LIMIT):
            query[START_NS + word] = bounds[item, word]
        first_ns, last_ns = min(first_ns, bounds[item, 0]), max(last_ns, bounds[item, 2])
    return first_ns, last_ns  # type: ignore[return-value]


@entry(types.boolean(*_SEARCH, *_SEGMENT))
def abandon_in_segment(
    queries: Words,
    wanted_counts: I64Array,
    flip: U64Argument,
    depth: int,
    with_search_entries: bool,
    candidates: Words,
    count: int,
    first_ns: U64Argument,
    last_ns: U64Argument,
) -> bool:
    """Abandon the queries that need a segment. Return whether any query may need this segment or a later one."""
    if not count_wanted(
        queries, candidates[:count], flip, first_ns, last_ns, depth, with_search_entries, wanted_counts
    ):
        return False
    for item in range(len(queries)):
        if wanted_counts[item, MOVEMENTS]:
            queries[item, IS_SERVED] = ZERO
    return True


@entry(types.int64(*_SEARCH, *_SEGMENT, types.uint64, _U32, _WORDS, _U32, _U64, _U32, _WORDS, _U64, _U64, types.int64))
def search_tail(
    queries: Words,
    wanted_counts: I64Array,
    flip: U64Argument,
    depth: int,
    with_search_entries: bool,
    candidates: Words,
    count: int,
    first_ns: U64Argument,
    last_ns: U64Argument,
    first_position: U64Argument,
    movement_heads: U32Array,
    movement_links: Words,
    movement_offsets: U32Array,
    movement_times: U64Array,
    search_heads: U32Array,
    search_links: Words,
    search_words: U64Array,
    search_times: U64Array,
    steps_max: int,
) -> int:
    """Append the tail's candidates to the first `count`, and return the new count or `FINISHED`."""
    if not count_wanted(
        queries, candidates[:count], flip, first_ns, last_ns, depth, with_search_entries, wanted_counts
    ):
        return FINISHED
    search = queries, wanted_counts, flip, first_position
    count += collect_from_tail(
        search,
        MOVEMENTS,
        movement_heads,
        movement_links,
        movement_offsets,
        movement_times,
        steps_max,
        candidates[count:],
    )
    return count + collect_from_tail(
        search, SEARCH_ENTRIES, search_heads, search_links, search_words, search_times, steps_max, candidates[count:]
    )


@entry(types.int64(*_SEARCH, *_SEGMENT, *[types.uint64] * 3, *_RUN_LISTS, types.int64, types.int64))
def search_run(
    queries: Words,
    wanted_counts: I64Array,
    flip: U64Argument,
    depth: int,
    with_search_entries: bool,
    candidates: Words,
    count: int,
    first_ns: U64Argument,
    last_ns: U64Argument,
    first_position: U64Argument,
    first_booked_ns: U64Argument,
    last_booked_ns: U64Argument,
    accounts: U32Array,
    starts: U32Array,
    entries: U32Array,
    booked_accounts: U32Array,
    booked_starts: U32Array,
    booked_entries: U32Array,
    booked_times: U64Array,
    range_starts: U32Array,
    range_times: U64Array,
    search_words: U64Array,
    search_times: U64Array,
    computed_entries_max: int,
    unclipped_entries_max: int,
) -> int:
    """Do the work of `search_tail` for a run, given its `RunLists`."""
    if not count_wanted(
        queries, candidates[:count], flip, first_ns, last_ns, depth, with_search_entries, wanted_counts
    ):
        return FINISHED
    return count + collect_from_run(
        queries,
        wanted_counts,
        flip,
        first_position,
        first_booked_ns,
        last_booked_ns,
        accounts,
        starts,
        entries,
        booked_accounts,
        booked_starts,
        booked_entries,
        booked_times,
        range_starts,
        range_times,
        search_words,
        search_times,
        computed_entries_max,
        unclipped_entries_max,
        candidates[count:],
    )


@entry("void(u8[:, ::1], u8[:, ::1], u8, u8[::1], u8[:, ::1])")
def list_candidates(ids: Words, candidates: Words, flip: U64Argument, positions: U64Array, accounts: Words) -> None:
    """Write the journal position and the query's account id of the first `len(positions)` candidates."""
    for index in range(len(positions)):
        positions[index] = candidates[index, POSITION] ^ flip
        copy_row(accounts, index, ids, np.int64(candidates[index, LIST] >> ONE))  # type: ignore[arg-type]


@helper
def _sort_candidates(
    queries: Words, candidates: Words, rows: Words, flip: np.uint64, heads: I64Array, successors: I64Array
) -> None:
    """Give the candidates their booking times, and link each query's candidates in the order of its page."""
    for query_index in range(len(queries)):
        heads[query_index] = -1
    for index in range(len(rows) - 1, -1, -1):
        candidate = candidates[index]
        if candidate[IS_BOUND]:
            candidate[TIME] = rows[index, TIMESTAMP] ^ flip
        item = np.int64(candidate[LIST] >> ONE)
        if not (
            queries[item, IS_SERVED] and is_in_range(queries[item], candidate[TIME] ^ flip, candidate[POSITION] ^ flip)
        ):
            continue
        previous, following = -1, heads[item]
        while following >= 0 and precedes(
            candidates[following, TIME], candidates[following, POSITION], candidate[TIME], candidate[POSITION]
        ):
            previous, following = following, successors[following]
        successors[index] = following
        if previous < 0:
            heads[item] = index
        else:
            successors[previous] = index


@entry(
    "i8(u8[:, ::1], u8[:, ::1], u8, i8, u8[:, ::1], u8[:, ::1], b1[::1], i8[::1], "
    "i8[::1], u8[:, ::1], u8[::1], i8[::1], i8[:, ::1])"
)
def cut_pages(
    queries: Words,
    bounds: Words,
    flip: U64Argument,
    depth: int,
    candidates: Words,
    candidate_rows: Words,
    matches: npt.NDArray[np.bool_],
    scratch: I64Array,
    items: I64Array,
    rows: Words,
    positions: U64Array,
    candidate_indexes: I64Array,
    pages: I64Array,
) -> int:
    """Write the rows of all pages with their queries, positions and candidates, and return their number.

    `matches` says which candidates pass the filter. `scratch` needs an element per query and per candidate.
    `pages`, shape (n, 2), receives the end of each page's rows and the page's state.
    """
    heads, successors, count = scratch[: len(queries)], scratch[len(queries) :], 0
    _sort_candidates(queries, candidates, candidate_rows, flip, heads, successors)
    for item in range(len(queries)):
        index, start, movement_count, search_count, state = heads[item], count, 0, 0, UNDECIDED
        while index >= 0 and max(movement_count, search_count) < depth:
            if candidates[index, LIST] & ONE:
                search_count += 1
            else:
                movement_count += 1
            position = candidates[index, POSITION] ^ flip
            if position < bounds[item, JOURNAL_END] and matches[index]:
                if np.uint64(count - start) == bounds[item, LIMIT]:
                    state = HAS_NEXT_PAGE
                    break
                copy_row(rows, count, candidate_rows, index)
                rows[count, TIMESTAMP] = candidates[index, TIME] ^ flip
                items[count], positions[count], candidate_indexes[count] = item, position, index
                count += 1
            index = successors[index]
        if state == UNDECIDED:
            if queries[item, IS_SERVED] and max(movement_count, search_count) < depth:
                state = LAST_PAGE
            else:
                count = start
        pages[item, 0], pages[item, 1] = count, state
    return count
