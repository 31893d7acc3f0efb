"""Divides every list of the console into pages. The macro `listing` in parts.html prints a page.

Each list of a web page has a name, which is also the URL parameter for its cursor. A cursor is the number of earlier
items, followed by a dot and the engine's page token if the engine does the paging.
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple
from urllib.parse import urlencode

PAGE_SIZE: Final = 100
FETCHES_MAX: Final = 8
"""The most requests for one page. The engine's pages can be short or empty without being the last."""
REREAD_ITEMS_MAX: Final = 20_000
"""The most items of a list without page tokens, which is read from its start for every page."""
_CURSOR: Final = re.compile(r"(?P<offset>[0-9]{1,9})(\.(?P<token>.+))?")

type Fetch[Item] = Callable[[str, int], Awaitable[tuple[Sequence[Item], str] | None]]
"""Takes a page token and a size. Returns items and the next token, or None if the items could not be read."""


class Page[Item](NamedTuple):
    """One page of a list."""

    name: str
    items: Sequence[Item]
    offset: int
    """The number of items on earlier pages."""
    total: int | None
    """The number of items on all pages, or None if the list goes on for an unknown length."""
    first_link: str
    """The URL of the first page, or "" on that page."""
    next_link: str
    is_complete: bool
    """Whether every source of the list responded. Otherwise items may be missing on any page."""

    @property
    def is_empty(self) -> bool:
        """Whether the entire list has no item, as far as its sources responded."""
        return not (self.items or self.first_link or self.next_link)

    @property
    def summary(self) -> str:
        """The count of the items, such as "3" or "101 to 130 of 130". It is "" for a page without items."""
        if not self.items:
            return ""
        text = f"{self.offset + 1:,} to {self.offset + len(self.items):,}"
        if self.total is None:
            text += ", more may follow" if self.next_link else ", the list is cut here"
        else:
            text = f"{self.total:,}" if self.total == len(self.items) else f"{text} of {self.total:,}"
        return text if self.is_complete else f"{text}, perhaps incomplete"


class Pager:
    """Builds the pages that one URL asks for. Its methods raise ValueError for an invalid cursor."""

    def __init__(self, path: str, parameters: Sequence[tuple[str, str]] = ()) -> None:
        self._path, self._parameters = path, parameters

    def is_first(self, *names: str) -> bool:
        """Return whether the URL asks for the first page of all these lists."""
        return not any(self._parse_cursor(name) != (0, "") for name in names)

    def count_needed(self, name: str) -> int:
        """Return how many of a list's first items `slice` needs, which includes one to show that more follow."""
        if (offset := self._parse_cursor(name)[0]) > REREAD_ITEMS_MAX:
            raise ValueError(f"the console lists only the first {REREAD_ITEMS_MAX:,} items: use the command line")
        return offset + PAGE_SIZE + 1

    def slice[Item](
        self, name: str, items: Sequence[Item], *, is_cut: bool = False, is_complete: bool = True
    ) -> Page[Item]:
        """Return a page of a list in memory. `is_cut` says that `items` are only the first items of that list."""
        offset = self._parse_cursor(name)[0]
        end, total = offset + PAGE_SIZE, None if is_cut else len(items)
        links = self._build_links(name, str(end) if end < len(items) else "")
        return Page(name, items[offset:end], offset, total, *links, is_complete)

    async def read[Item](self, name: str, fetch: Fetch[Item], *, is_complete: bool = True) -> Page[Item]:
        """Return a page of a list that the engine divides with page tokens."""
        (offset, token), items, has_ended = self._parse_cursor(name), list[Item](), False
        for _ in range(FETCHES_MAX):
            if (fetched := await fetch(token, PAGE_SIZE - len(items))) is None:
                is_complete = False
                break
            items += fetched[0]
            token, has_ended = fetched[1], not fetched[1]
            if has_ended or len(items) >= PAGE_SIZE:
                break
        end = offset + len(items)
        links = self._build_links(name, f"{end}.{token}" if token else "")
        return Page(name, items, offset, end if has_ended else None, *links, is_complete)

    def _parse_cursor(self, name: str) -> tuple[int, str]:
        text = dict(self._parameters).get(name) or "0"
        if (cursor := _CURSOR.fullmatch(text)) is None:
            raise ValueError(f"{text[:40]!r} is not a page of this list: start again at the first page")
        return int(cursor["offset"]), cursor["token"] or ""

    def _build_links(self, name: str, next_cursor: str) -> tuple[str, str]:
        others = [(key, value) for key, value in self._parameters if key != name and value]
        first_link = f"{self._path}?{urlencode(others)}".removesuffix("?") + f"#{name}"
        next_link = f"{self._path}?{urlencode([*others, (name, next_cursor)])}#{name}"
        return "" if self.is_first(name) else first_link, next_link if next_cursor else ""
