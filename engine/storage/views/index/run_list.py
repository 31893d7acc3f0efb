"""The list of view runs, of which only the newest part is in memory.

Ten years of history have millions of runs, so the manifest lists only the newest ones. Older runs move into immutable
*pages* of 128 runs. After 128 pages of one size have accumulated, their descriptions move into a page too, so the pages
form a tree. A page's description has bounds on the positions and times below it, which let a query skip the page.

For example, a manifest of 20,000 runs lists one page of 128 pages, 21 pages of runs, and the newest 928 runs.

A page is committed together with the first manifest that refers to it. It is deleted only with all of the views, so a
query can keep using an earlier manifest.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from typing import Final, TypeAlias

import msgspec

from engine.storage.journal.block import GENESIS_HASH

MANIFEST_VERSION: Final = 1
PAGED_MANIFEST_VERSION: Final = 2
SEARCH_INDEX_VERSION: Final = 2
"""Current format version of the transfer search index, which fixes the indexed fields and the hash.

`engine.storage.migrations` deletes the views of an older version.
"""
MANIFEST_RUNS_MAX: Final = 1024
"""Maximum number of runs in the manifest. It must be at least `PAGE_ITEMS`, so that the last run is never in a page."""
PAGE_ITEMS: Final = 128
_PAGED_HASH_SUFFIX: Final = b"paged"


class ViewRunInfo(msgspec.Struct, frozen=True):
    """Describes one immutable run of the statement index: the journal positions and the times that it covers."""

    first_position: int
    end_position: int
    first_value_ns: int
    """The earliest value time of the posted transfers in this index run.

    It and `last_value_ns` are 0 if the run has no posted transfers.
    """
    last_value_ns: int
    last_ns: int
    """The timestamp of the last journal row that this index run covers."""
    first_booked_ns: int = -1
    """The earliest booking time of the posted transfers in this index run.

    The defaults of this field and the following fields let `engine.storage.migrations` recognize an old run.
    """
    last_booked_ns: int = -1
    mentions: int = 0
    """The format version of this index run's transfer search index."""
    first_mentioned_ns: int = 0
    """The earliest booking time of any transfer in the run's search index."""


class RunPageInfo(msgspec.Struct, frozen=True):
    """Describes a page, below which are the `run_count` runs that precede `end_index` in the list of all runs."""

    end_index: int
    run_count: int
    bounds: ViewRunInfo
    """The description that those runs would have if they were a single run."""


class RunPage(msgspec.Struct, frozen=True):
    """A stretch of the list of runs: the runs below `pages`, and then `runs`. A stored page has only one of the two."""

    pages: tuple[RunPageInfo, ...] = ()
    runs: tuple[ViewRunInfo, ...] = ()
    first_index: int = 0
    """The index of `runs[0]` in the list of all runs."""
    previous_ns: int = 0
    """The `last_ns` of the run before `runs[0]`. Only earlier releases read it."""


class ViewsManifest(msgspec.Struct, frozen=True):
    """The stored list of the statement index's immutable runs, which cover the journal from position 0 without gaps."""

    runs: tuple[ViewRunInfo, ...] = ()
    """The newest runs, which follow those in `pages`. Use `RunList` to read all runs."""
    log_index: int = 0
    """The Raft log index of the last journal block that the stored statement index covers."""
    hash: bytes = GENESIS_HASH
    """`block_hash`, followed by a suffix if the manifest has pages.

    A reader that ignores `version` and `pages` would omit the older runs from statements. The suffix makes it treat the
    views as those of another journal, which it drops and rebuilds.
    """
    version: int = MANIFEST_VERSION
    pages: tuple[RunPageInfo, ...] = ()

    @property
    def block_hash(self) -> bytes:
        """The hash of the last journal block that the stored statement index covers."""
        return self.hash[: len(GENESIS_HASH)]

    @property
    def end_position(self) -> int:
        """The first journal position that the stored statement index does not cover."""
        return self.runs[-1].end_position if self.runs else 0


RunFilter: TypeAlias = Callable[[ViewRunInfo], bool]
"""Selects runs. It also receives the bounds of pages, and must accept those of every page that has a wanted run."""


class RunList:
    """An immutable list of a manifest's runs in journal order, which reads pages on demand.

    Any thread may use it while the store is open. Reading a damaged page raises `EngineStopped`.
    """

    def __init__(self, manifest: ViewsManifest, read_page: Callable[[RunPageInfo], RunPage]) -> None:
        """List the runs of `manifest`."""
        self._read_page = read_page
        self._root = RunPage(manifest.pages, manifest.runs, *_find_end(manifest.pages))
        self._end_index = self._root.first_index + len(manifest.runs)
        self.first_index = 0
        """The number of older runs that `from_position` has left out."""

    def __len__(self) -> int:
        """Return the number of runs, without reading a page."""
        return self._end_index - self.first_index

    def __iter__(self) -> Iterator[ViewRunInfo]:
        """Yield all runs in journal order."""
        return self.select(lambda _: True)

    def __getitem__(self, index: int) -> ViewRunInfo:
        """Return one run, reading at most one page per level of the tree."""
        index, page = range(self.first_index, self._end_index)[index], self._root
        while (child := bisect_right(page.pages, index, key=lambda info: info.end_index)) < len(page.pages):
            page = self._read_page(page.pages[child])
        return page.runs[index - page.first_index]

    def count_before(self, is_reached: RunFilter) -> int:
        """Return the number of runs before the first that `is_reached` accepts. It must accept all later runs too."""
        page = self._root
        while (child := bisect_left(page.pages, True, key=lambda info: is_reached(info.bounds))) < len(page.pages):
            page = self._read_page(page.pages[child])
        return max(0, page.first_index + bisect_left(page.runs, True, key=is_reached) - self.first_index)

    def find(self, position: int) -> ViewRunInfo | None:
        """Return the first run that ends after a journal position, or None if there is no such run."""
        index = self.count_before(lambda run: run.end_position > position)
        return self[index] if index < len(self) else None

    def from_position(self, position: int) -> RunList:
        """Return the list without the runs that start before a journal position."""
        if not position:
            return self
        index, later_runs = self.count_before(lambda run: run.end_position > position), copy(self)
        later_runs.first_index += index + (index < len(self) and self[index].first_position < position)
        return later_runs

    def select(self, is_wanted: RunFilter) -> Iterator[ViewRunInfo]:
        """Yield the wanted runs in journal order."""
        return self._select_below(self._root, is_wanted)

    def select_sorted(self, is_wanted: RunFilter, key: Callable[[ViewRunInfo], int]) -> Iterator[ViewRunInfo]:
        """Yield the wanted runs ordered by `key` and then by position, reading each page only when its turn comes.

        The key of a page's bounds must not exceed the key of any wanted run below the page.
        """
        heap: list[tuple[int, int, ViewRunInfo | RunPageInfo]] = []

        def push_items(page: RunPage) -> None:
            for info in page.pages:
                if info.end_index > self.first_index and is_wanted(info.bounds):
                    heapq.heappush(heap, (key(info.bounds), info.end_index - info.run_count, info))
            for index, run in enumerate(page.runs, page.first_index):
                if index >= self.first_index and is_wanted(run):
                    heapq.heappush(heap, (key(run), index, run))

        push_items(self._root)
        while heap:
            _, _, item = heapq.heappop(heap)
            if isinstance(item, RunPageInfo):
                push_items(self._read_page(item))
            else:
                yield item

    def _select_below(self, page: RunPage, is_wanted: RunFilter) -> Iterator[ViewRunInfo]:
        for info in page.pages:
            if info.end_index > self.first_index and is_wanted(info.bounds):
                yield from self._select_below(self._read_page(info), is_wanted)
        yield from filter(is_wanted, page.runs[max(0, self.first_index - page.first_index) :])


def page_out(manifest: ViewsManifest) -> tuple[ViewsManifest, dict[RunPageInfo, RunPage]]:
    """Move a manifest's excess runs into pages, and return the manifest and the new pages to store together."""
    pages, new_pages, moved_count = list(manifest.pages), dict[RunPageInfo, RunPage](), 0

    def append(page: RunPage) -> None:
        pages.append(describe_page(page))
        new_pages[pages[-1]] = page

    while len(manifest.runs) - moved_count > MANIFEST_RUNS_MAX:
        append(RunPage((), manifest.runs[moved_count : moved_count + PAGE_ITEMS], *_find_end(pages)))
        moved_count += PAGE_ITEMS
        while len(pages) >= PAGE_ITEMS and pages[-PAGE_ITEMS].run_count == pages[-1].run_count:
            parent = RunPage(tuple(pages[-PAGE_ITEMS:]))
            del pages[-PAGE_ITEMS:]
            append(parent)
    if not pages:
        return manifest, new_pages
    runs, marked_hash = manifest.runs[moved_count:], manifest.block_hash + _PAGED_HASH_SUFFIX
    return ViewsManifest(runs, manifest.log_index, marked_hash, PAGED_MANIFEST_VERSION, tuple(pages)), new_pages


def describe_page(page: RunPage) -> RunPageInfo:
    """Compute the description of a stored page from its contents."""
    items = [info.bounds for info in page.pages] or page.runs
    bounds = ViewRunInfo(
        items[0].first_position,
        items[-1].end_position,
        min((item.first_value_ns for item in items if item.last_value_ns), default=0),
        max(item.last_value_ns for item in items),
        max(item.last_ns for item in items),
        min((item.first_booked_ns for item in items if item.last_booked_ns), default=0),
        max(item.last_booked_ns for item in items),
        min(item.mentions for item in items),
        min(item.first_mentioned_ns for item in items),
    )
    if page.pages:
        return RunPageInfo(page.pages[-1].end_index, sum(info.run_count for info in page.pages), bounds)
    return RunPageInfo(page.first_index + len(page.runs), len(page.runs), bounds)


def _find_end(pages: Sequence[RunPageInfo]) -> tuple[int, int]:
    """Return the `first_index` and `previous_ns` of the runs that follow `pages`."""
    return (pages[-1].end_index, pages[-1].bounds.last_ns) if pages else (0, 0)
