"""Recognizes a statement's currency and running balance by their cells, because banks title them in countless ways.

The functions that take `cells` see only the first rows of a file. They select the columns that are worth reading, and
the checks then examine all rows.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from operations.files.cell_kinds import looks_like_amount
from operations.files.csv_tables import CsvRow
from operations.files.currencies import is_currency, names_currency


def has_currencies(cells: Iterable[str]) -> bool:
    """Return whether most of a column's filled cells are currency codes or symbols."""
    return _is_majority([is_currency(cell) for cell in cells if cell])


def has_amounts(cells: Iterable[str]) -> bool:
    """Return whether most of a column's filled cells could be amounts, such as a running balance."""
    return _is_majority([looks_like_amount(cell) for cell in cells if cell])


def choose_currency_column(rows: Iterable[CsvRow], titles: Sequence[str], currency: str) -> str | None:
    """Return which of these columns of currencies applies to the amounts of `rows`, or None if none seems to.

    A card's export may also give the original currency of foreign purchases. Such a column is mostly empty or varies,
    so a column with a single currency is preferred. If two such columns disagree, the one that is not in the account's
    `currency` is chosen, so that the file is refused until the mapping settles the question.
    """
    cells_by_title = {title: Counter[str]() for title in titles}
    for row in rows if titles else ():
        for title, cells in cells_by_title.items():
            cells[row.cell(title).upper()] += 1
    ranks = {
        title: ("" in cells, len(cells) > 1, all(names_currency(cell, currency) for cell in cells if cell))
        for title, cells in cells_by_title.items()
        if 2 * cells[""] <= cells.total()
    }
    return min(ranks, key=ranks.__getitem__, default=None)


def _is_majority(votes: Sequence[bool]) -> bool:
    return 2 * sum(votes) > len(votes)
