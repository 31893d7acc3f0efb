"""A sorted table that is changed by copying only the affected pages, so that a change costs the same at any size."""

from collections.abc import Iterator
from itertools import pairwise
from typing import Final, Self

import numpy as np
import numpy.typing as npt

PAGE_ROWS_MAX: Final = 4096

type Rows = npt.NDArray[np.void]
type Leaves = npt.NDArray[np.uint64]


class PagedRows:
    """Immutable rows in ascending order of their unique field `first_leaf`. Any thread may use them."""

    def __init__(self, pages: list[Rows], starts: list[int]) -> None:
        """Call `divide` instead. `starts` has the first leaf of each page."""
        self.pages, self._starts = pages, np.array(starts, np.uint64)

    @classmethod
    def divide(cls, rows: Rows) -> Self:
        """Copy sorted rows into pages."""
        return cls(*_divide(rows))

    def find(self, leaves: Leaves) -> Rows:
        """Return the last row that starts at or before each leaf, or any row if none does. A row must exist."""
        if len(self.pages) == 1:
            return _find_in_page(self.pages[0], leaves)
        rows = np.empty(len(leaves), self.pages[0].dtype)
        for number, indexes in self._group_by_page(leaves):
            rows[indexes] = _find_in_page(self.pages[number], leaves[indexes])
        return rows

    def replace(self, dropped: Leaves, added: Rows) -> PagedRows:
        """Return a table without the rows that start at `dropped`, and with rows that lie within the dropped ones."""
        pages, starts = self.pages.copy(), self._starts.tolist()
        added_indexes = dict(self._group_by_page(added["first_leaf"]))
        for number, indexes in reversed(list(self._group_by_page(dropped))):
            rows = np.delete(pages[number], pages[number]["first_leaf"].searchsorted(dropped[indexes]))
            if number in added_indexes:
                rows = np.concatenate((rows, added[added_indexes[number]]))
            pages[number : number + 1], starts[number : number + 1] = _divide(sort_rows(rows))
        return PagedRows(pages, starts)

    def _group_by_page(self, leaves: Leaves) -> Iterator[tuple[int, npt.NDArray[np.intp]]]:
        """Yield the number of each page that covers some leaves in ascending order, with the indexes of the leaves."""
        numbers = np.maximum(self._starts.searchsorted(leaves, "right"), 1) - 1
        order = numbers.argsort(kind="stable")
        distinct_numbers, firsts = np.unique(numbers[order], return_index=True)
        for number, (first, end) in zip(distinct_numbers.tolist(), pairwise([*firsts, len(order)]), strict=True):
            yield number, order[first:end]


def sort_rows(rows: Rows) -> Rows:
    """Return rows in ascending order of `first_leaf`."""
    return rows.take(rows["first_leaf"].argsort(kind="stable"))


def _find_in_page(page: Rows, leaves: Leaves) -> Rows:
    return page.take(page["first_leaf"].searchsorted(leaves, "right") - 1)


def _divide(rows: Rows) -> tuple[list[Rows], list[int]]:
    pages = [page.copy() for page in np.array_split(rows, -(-len(rows) // PAGE_ROWS_MAX))] if len(rows) else []
    return pages, [page["first_leaf"].item(0) for page in pages]
