"""Tests the counts and links of the console's lists."""

from urllib.parse import parse_qsl, urlsplit

import pytest

from apps.console.paging import FETCHES_MAX, PAGE_SIZE, Pager


def follow(link: str) -> Pager:
    return Pager(urlsplit(link).path, parse_qsl(urlsplit(link).query))


@pytest.mark.parametrize(
    ("count", "options", "summaries"),
    [
        (3, {}, ["3"]),
        (100, {}, ["100"]),
        (130, {}, ["1 to 100 of 130", "101 to 130 of 130"]),
        (130, {"is_cut": True}, ["1 to 100, more may follow", "101 to 130, the list is cut here"]),
        (3, {"is_complete": False}, ["3, perhaps incomplete"]),
    ],
)
def test_every_page_has_the_true_count_or_says_why_not(count, options, summaries) -> None:
    pages = [Pager("/list", [("q", "a & b")]).slice("rows", range(count), **options)]
    while pages[-1].next_link:
        assert "q=a+%26+b" in pages[-1].next_link
        pages.append(follow(pages[-1].next_link).slice("rows", range(count), **options))
    assert [page.summary for page in pages] == summaries
    assert [item for page in pages for item in page.items] == list(range(count))


async def test_short_pages_of_the_engine_are_joined_and_an_empty_stretch_has_a_next_page() -> None:
    sizes = [0] * FETCHES_MAX + [PAGE_SIZE // 2] * 3

    async def fetch(token: str, size: int):
        index = int(token or 0)
        return [index] * min(size, sizes[index]), str(index + 1) if index + 1 < len(sizes) else ""

    first = await Pager("/").read("rows", fetch)
    assert (first.items, first.is_empty, first.total) == ([], False, None)
    second = await follow(first.next_link).read("rows", fetch)
    third = await follow(second.next_link).read("rows", fetch)
    assert (second.summary, third.summary, third.next_link) == ("1 to 100, more may follow", "101 to 150 of 150", "")


async def test_a_list_that_could_not_be_read_is_incomplete() -> None:
    async def fetch(*_: object) -> None:
        return None

    page = await Pager("/").read("rows", fetch)
    assert (page.is_complete, page.total) == (False, None)


@pytest.mark.parametrize("cursor", ["x", "-1", "20001", "1" * 10])
def test_an_invalid_or_too_deep_cursor_is_refused(cursor: str) -> None:
    with pytest.raises(ValueError, match=r"not a page|only the first"):
        Pager("/", [("rows", cursor)]).count_needed("rows")
