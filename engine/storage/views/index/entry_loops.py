"""The compiled loops that link the tail's entries, and that search the tail and the runs for many accounts at once.

`tail_links`, `account_pages` (through `page_loops`) and `past_totals` call them, and explain the algorithms.
"""

from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.u128 import ALL_ONES, ONE, ZERO
from engine.storage.jit import copy_row, entry, helper

I64Array: TypeAlias = npt.NDArray[np.int64]
U32Array: TypeAlias = npt.NDArray[np.uint32]
U64Array: TypeAlias = npt.NDArray[np.uint64]

# A link has two words. The first is its entry's key << 32 | the number of the previous entry in the same slot. Entries
# are numbered from 1, so that 0 ends a list. The second word is the latest booking time of any entry up to this one.
KEY_AND_PREVIOUS, LATEST_NS = range(2)
LINK_WORDS: Final = 2

# The two lists of an account: its movements, and its entries in the search index.
MOVEMENTS, SEARCH_ENTRIES = range(2)

# A query starts with its key in each list. Its range includes (START_NS, START_POSITION) and excludes the end.
START_NS, START_POSITION, END_NS, END_POSITION = range(2, 6)
# A loop clears IS_SERVED to abandon a query that would take too many steps.
IS_SERVED: Final = 6
QUERY_WORDS: Final = 7

# A candidate's LIST is twice the index of its query, plus MOVEMENTS or SEARCH_ENTRIES. Its TIME and POSITION are
# XORed with `flip`, which is all ones for newest first, so that the smallest values always come first on a page.
# If IS_BOUND is 1, the index does not have the booking time, and TIME is an upper bound.
TIME, POSITION, LIST, IS_BOUND = range(4)
CANDIDATE_WORDS: Final = 4

ABANDONED: Final = -1
"""The count of ties for a point that would take too many steps."""


@entry("void(u4[:], u4[:], i8, u8[::1], i8, i8, u4[::1], u8[:, ::1])")
def link_entries(
    keys: U32Array,
    second_keys: U32Array,
    width: int,
    times: U64Array,
    start: int,
    end: int,
    heads: U32Array,
    links: Words,
) -> None:
    """Append the links of the rows from `start` up to `end`. A row has `width` keys, which is 1 or 2."""
    count = width * start
    latest_ns, slot_mask = links[count - 1, LATEST_NS] if count else ZERO, np.uint64(len(heads) - 1)
    for row in range(start, end):
        latest_ns = max(latest_ns, times[row])
        for column in range(width):
            key = np.uint64(second_keys[row] if column else keys[row])
            links[count, KEY_AND_PREVIOUS] = key << SHIFT_32 | np.uint64(heads[key & slot_mask])
            links[count, LATEST_NS] = latest_ns
            count += 1
            heads[key & slot_mask] = count


@helper
def _find_previous(links: Words, index: np.int64) -> np.int64:
    return np.int64(links[index, KEY_AND_PREVIOUS] & LOW_32_MASK) - 1


@entry("i8(u8[::1], u8, u4[::1], u8[:, ::1], i8[::1])")
def list_linked(keys: U64Array, from_ns: np.uint64, heads: U32Array, links: Words, indexes: I64Array) -> int:
    """List the entries of each key, newest first, until all earlier entries precede `from_ns`.

    Returns their number, which may exceed the length of `indexes`.
    """
    count = 0
    for item in range(len(keys)):
        index = np.int64(heads[item]) - 1
        while index >= 0 and links[index, LATEST_NS] >= from_ns:
            if links[index, KEY_AND_PREVIOUS] >> SHIFT_32 == keys[item]:
                if count < len(indexes):
                    indexes[count] = index
                count += 1
            index = _find_previous(links, index)
    return count


@helper
def precedes(time_ns: np.uint64, position: np.uint64, other_ns: np.uint64, other_position: np.uint64) -> bool:
    """Return whether an entry sorts before another, by time and then by position."""
    return bool(time_ns < other_ns or (time_ns == other_ns and position < other_position))


@helper
def is_in_range(query: U64Array, time_ns: np.uint64, position: np.uint64) -> bool:
    """Return whether an entry lies in the range of a query."""
    is_early = precedes(time_ns, position, query[START_NS], query[START_POSITION])
    return not is_early and precedes(time_ns, position, query[END_NS], query[END_POSITION])


@helper
def count_wanted(
    queries: Words,
    candidates: Words,
    flip: np.uint64,
    first_ns: np.uint64,
    last_ns: np.uint64,
    depth: int,
    with_search_entries: bool,
    wanted_counts: I64Array,
) -> bool:
    """Write how many entries each list needs from the segment with these times, given the earlier `candidates`.

    Returns whether any query may need this segment or a later one.
    """
    border, has_open = (last_ns if flip else first_ns) ^ flip, False
    for item in range(len(queries)):
        wanted_counts[item, MOVEMENTS] = wanted_counts[item, SEARCH_ENTRIES] = depth
    for index in range(len(candidates)):
        if candidates[index, TIME] < border:
            wanted_counts[candidates[index, LIST] >> ONE, candidates[index, LIST] & ONE] -= 1
    for item in range(len(queries)):
        query, counts = queries[item], wanted_counts[item]
        is_short = query[IS_SERVED] != ZERO and min(counts[MOVEMENTS], counts[SEARCH_ENTRIES]) > 0
        has_open |= is_short and border <= max(query[START_NS] ^ flip, query[END_NS] ^ flip)
        if not is_short or query[START_NS] > last_ns or query[END_NS] < first_ns:
            counts[MOVEMENTS] = counts[SEARCH_ENTRIES] = 0
        elif not with_search_entries:
            counts[SEARCH_ENTRIES] = 0
    return has_open


@helper
def _offer(heap: Words, size: int, query: U64Array, flip: np.uint64, time_ns: np.uint64, position: np.uint64) -> int:
    """Add an entry in the query's range to a max-heap that keeps its smallest candidates, and return the new size."""
    if not is_in_range(query, time_ns, position):
        return size
    time_ns, position, hole = time_ns ^ flip, position ^ flip, 0
    new_size = min(size + 1, len(heap))
    if size < len(heap):
        hole = size
        while hole and precedes(heap[(hole - 1) // 2, TIME], heap[(hole - 1) // 2, POSITION], time_ns, position):
            copy_row(heap, hole, heap, (hole - 1) // 2)
            hole = (hole - 1) // 2
    elif precedes(time_ns, position, heap[0, TIME], heap[0, POSITION]):
        while 2 * hole + 1 < size:
            child = 2 * hole + 1
            if child + 1 < size and precedes(
                heap[child, TIME], heap[child, POSITION], heap[child + 1, TIME], heap[child + 1, POSITION]
            ):
                child += 1
            if not precedes(time_ns, position, heap[child, TIME], heap[child, POSITION]):
                break
            copy_row(heap, hole, heap, child)
            hole = child
    else:
        return size
    heap[hole, TIME], heap[hole, POSITION], heap[hole, IS_BOUND] = time_ns, position, ZERO
    return new_size


@helper
def _label(candidates: Words, count: int, added_count: int, list_number: int) -> int:
    """Assign the candidates that were added after the first `count` to a list, and return the new count."""
    for index in range(count, count + added_count):
        candidates[index, LIST] = list_number
    return count + added_count


@helper
def collect_from_tail(
    search: tuple[Words, I64Array, np.uint64, np.uint64],
    kind: int,
    heads: U32Array,
    links: Words,
    offsets: npt.NDArray[Any],
    times: U64Array,
    steps_max: int,
    candidates: Words,
) -> int:
    """Write the first `wanted_counts[query, kind]` entries of one list per query to `candidates`, and count them.

    `search` holds the queries, the wanted counts, the flip and the tail's first position. `heads` is the whole hash
    table of the links. `offsets` and `times` describe the snapshot's movements, or are its search entries.
    """
    queries, wanted_counts, flip, first_position = search
    count = 0
    for item in range(len(queries)):
        query, heap = queries[item], candidates[count : count + wanted_counts[item, kind]]
        index, size, steps = np.int64(heads[query[kind] & np.uint64(len(heads) - 1)]) - 1, 0, 0
        while len(heap) and index >= 0 and links[index, LATEST_NS] >= query[START_NS]:
            if flip and size == len(heap) and links[index, LATEST_NS] ^ flip > heap[0, TIME]:
                break
            if steps == steps_max:
                query[IS_SERVED] = ZERO
                break
            row = index >> 1 if kind == MOVEMENTS else index
            if row < len(times) and links[index, KEY_AND_PREVIOUS] >> SHIFT_32 == query[kind]:
                offset = (
                    np.uint64(offsets[row]) if kind == MOVEMENTS else (np.uint64(offsets[row]) & LOW_32_MASK) >> ONE
                )
                size = _offer(heap, size, query, flip, times[row], first_position + offset)
            index, steps = _find_previous(links, index), steps + 1
        count = _label(candidates, count, size, 2 * item + kind)
    return count


@helper
def _count_below(values: npt.NDArray[Any], limit: np.uint64) -> int:
    low, high = 0, len(values)
    while low < high:
        middle = (low + high) >> 1
        if np.uint64(values[middle]) < limit:
            low = middle + 1
        else:
            high = middle
    return low


@helper
def _find_list(accounts: U32Array, starts: U32Array, account: np.uint64) -> tuple[np.int64, np.int64]:
    index = _count_below(accounts, account)
    if index == len(accounts) or np.uint64(accounts[index]) != account:
        return np.int64(0), np.int64(0)
    return np.int64(starts[index]), np.int64(starts[index + 1])


@helper
def _offer_sorted(
    heap: Words, query: U64Array, flip: np.uint64, first_position: np.uint64, entries: npt.NDArray[Any], times: U64Array
) -> int:
    """Fill `heap` from entries that are sorted by time and position, and return its size."""
    start, end, size = _count_below(times, query[START_NS]), _count_below(times, query[END_NS]), 0
    while end < len(times) and times[end] == query[END_NS]:
        end += 1
    for step in range(end - start):
        if size == len(heap):
            break
        index = end - 1 - step if flip else start + step
        position = first_position + ((np.uint64(entries[index]) & LOW_32_MASK) >> ONE)
        size = _offer(heap, size, query, flip, times[index], position)
    return size


@helper
def _offer_by_ranges(
    heap: Words,
    query: U64Array,
    flip: np.uint64,
    first_position: np.uint64,
    entries: U32Array,
    range_starts: U32Array,
    range_times: U64Array,
) -> int:
    """Fill `heap` from entries in journal order whose times are given by booking ranges, and return its size."""
    size = 0
    for step in range(len(entries)):
        offset = np.uint64(entries[len(entries) - 1 - step if flip else step]) >> ONE
        index = _count_below(range_starts, offset + ONE) - 1
        time_ns = range_times[index] + (offset - np.uint64(range_starts[index]))
        size = _offer(heap, size, query, flip, time_ns, first_position + offset)
    return size


@helper
def collect_from_run(
    queries: Words,
    wanted_counts: I64Array,
    flip: np.uint64,
    first_position: np.uint64,
    first_booked_ns: np.uint64,
    last_booked_ns: np.uint64,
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
    candidates: Words,
) -> int:
    """Do the work of `collect_from_tail` for both lists of callers' accounts in a run.

    A list without times is written completely if the query's range starts or ends inside the run.
    """
    count = 0
    for item in range(len(queries)):
        query = queries[item]
        if wanted_counts[item, SEARCH_ENTRIES]:
            heap, term = candidates[count : count + wanted_counts[item, SEARCH_ENTRIES]], query[SEARCH_ENTRIES]
            low = _count_below(search_words, term << SHIFT_32)
            high = _count_below(search_words, term << SHIFT_32 | LOW_32_MASK)
            size = _offer_sorted(heap, query, flip, first_position, search_words[low:high], search_times[low:high])
            count = _label(candidates, count, size, 2 * item + SEARCH_ENTRIES)
        heap = candidates[count : count + wanted_counts[item, MOVEMENTS]]
        if not len(heap) or query[START_NS] > last_booked_ns or query[END_NS] < first_booked_ns:
            continue
        start, end = _find_list(booked_accounts, booked_starts, query[MOVEMENTS])
        if start < end:
            size = _offer_sorted(heap, query, flip, first_position, booked_entries[start:end], booked_times[start:end])
            count = _label(candidates, count, size, 2 * item + MOVEMENTS)
            continue
        start, end = _find_list(accounts, starts, query[MOVEMENTS])
        listed = entries[start:end]
        if len(range_starts) and len(listed) <= computed_entries_max:
            size = _offer_by_ranges(heap, query, flip, first_position, listed, range_starts, range_times)
            count = _label(candidates, count, size, 2 * item + MOVEMENTS)
            continue
        size, bound = min(len(listed), len(heap)), max(first_booked_ns ^ flip, last_booked_ns ^ flip)
        if query[START_NS] >= first_booked_ns or query[END_NS] <= last_booked_ns:
            size, bound = len(listed), ALL_ONES
            if size > unclipped_entries_max:
                size, query[IS_SERVED] = 0, ZERO
        for step in range(size):
            offset = np.uint64(listed[len(listed) - 1 - step if flip else step]) >> ONE
            candidate = candidates[count + step]
            candidate[TIME], candidate[POSITION], candidate[IS_BOUND] = bound, (first_position + offset) ^ flip, ONE
        count = _label(candidates, count, size, 2 * item + MOVEMENTS)
    return count


@helper
def _add_amount(totals: U64Array, word: int | np.int64, low: np.uint64, high: np.uint64) -> None:
    totals[word] += low
    totals[word + 1] += high + np.uint64(totals[word] < low)


@entry("void(u8[::1], u8[::1], u4[::1], u8[:, ::1], u8[::1], u8[:, ::1], i8, u8[:, ::1], i8[::1], i8[::1])")
def sum_later_entries(
    accounts: U64Array,
    times: U64Array,
    heads: U32Array,
    links: Words,
    booked_ns: U64Array,
    amounts: Words,
    steps_max: int,
    sums: Words,
    tie_counts: I64Array,
    tie_rows: I64Array,
) -> None:
    """Add up the debits and credits that the tail books after each point. Points are sorted by account and time.

    `tie_counts` receives the number of entries booked exactly at each point, and `tie_rows` the movement of one such
    entry. `sums`, shape (n, 4), and `tie_counts` must be zeroed. Each account's list is walked once.
    """
    first = 0
    while first < len(accounts):
        end = first + _count_below(accounts[first:], accounts[first] + ONE)
        index, steps_left = np.int64(heads[first]) - 1, steps_max + end - first
        while index >= 0 and links[index, LATEST_NS] >= times[first] and steps_left:
            row = index >> 1
            if row < len(booked_ns) and links[index, KEY_AND_PREVIOUS] >> SHIFT_32 == accounts[first]:
                point = first + _count_below(times[first:end], booked_ns[row])
                if point > first:
                    _add_amount(sums[point - 1], 2 * (index & 1), amounts[row, 0], amounts[row, 1])
                while point < end and times[point] == booked_ns[row]:
                    tie_counts[point], tie_rows[point] = tie_counts[point] + 1, row
                    point += 1
            index, steps_left = _find_previous(links, index), steps_left - 1
        for point in range(end - 1, first - 1, -1):
            if not steps_left:
                tie_counts[point] = ABANDONED
            if point > first:
                _add_amount(sums[point - 1], 0, sums[point, 0], sums[point, 1])
                _add_amount(sums[point - 1], 2, sums[point, 2], sums[point, 3])
        first = end
