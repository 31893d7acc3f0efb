"""Tests the console's queries for the newest lines of a statement and for accounts by name."""

from collections.abc import Callable

import pytest

from apps.console.queries import (
    STATEMENT_ENTRIES_MIN,
    STATEMENT_PAGE_SIZE,
    read_latest_entries,
)
from operations.common.values import NS_PER_S
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse
from postingengine.v1.statement_pb2 import Entry

NOW_NS = 1_700_000_000 * NS_PER_S
HOUR_NS = 3600 * NS_PER_S


class Statement:
    """A server with one account's entries, at these times; it answers so many questions."""

    def __init__(self, times: list[int], answers_max: int = 100) -> None:
        self.times, self.answers_left = times, answers_max

    def __call__(
        self, rpc: str, request: ListEntriesRequest, nothing: ListEntriesResponse, /
    ) -> Callable[[], ListEntriesResponse]:
        assert (rpc, request.to_time) == ("ListEntries", NOW_NS)
        self.answers_left -= 1
        if self.answers_left < 0:
            return lambda: nothing
        wanted = [one for one in self.times if request.from_time <= one < request.to_time]
        first = int(request.page_token or 0)
        end = first + request.page_size
        entries = [Entry(timestamp=one) for one in wanted[first:end]]
        return lambda: ListEntriesResponse(entries=entries, next_page_token=str(end) if end < len(wanted) else "")


@pytest.mark.parametrize("apart_ns", [0, 1000, NS_PER_S // 100, HOUR_NS])
@pytest.mark.parametrize("ago_ns", [1, 40 * 24 * HOUR_NS])
def test_console_recent_entries_query_includes_the_newest_entry_at_any_posting_rate(apart_ns: int, ago_ns: int) -> None:
    count = 2001
    times = [NOW_NS - ago_ns - number * apart_ns for number in reversed(range(count))]
    lines, is_whole = read_latest_entries(Statement(times), b"a", NOW_NS, None)
    found = [one.timestamp for one in lines]
    assert found == times[-len(found) :]
    assert len(found) >= STATEMENT_ENTRIES_MIN
    assert len(found) == count or not is_whole
    assert len(found) <= STATEMENT_PAGE_SIZE or count * apart_ns < NS_PER_S


def test_console_returns_all_entries_of_a_short_statement_and_marks_it_complete() -> None:
    assert read_latest_entries(Statement([5, NOW_NS - 1]), b"a", NOW_NS, None) == (
        [Entry(timestamp=5), Entry(timestamp=NOW_NS - 1)],
        True,
    )


@pytest.mark.parametrize("answers", range(3))
def test_console_shows_no_recent_entries_if_it_cannot_page_to_the_newest_one(answers: int) -> None:
    crowded = Statement([NOW_NS - 1] * 3000, answers)
    assert read_latest_entries(crowded, b"a", NOW_NS, None) == ([], False)
