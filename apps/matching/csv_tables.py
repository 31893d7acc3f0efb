"""Reads CSV files as people and spreadsheets save them, with any common separator and with text above the
header row.
"""

import csv
import io
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple

from apps.matching.amounts import CURRENCIES
from apps.matching.decoding import Text, last_of, lines_of_text, pieces_of, start_of
from apps.matching.lines import Refused, clean

SEPARATORS: Final = ",;\t|"
HEADER_ROWS_MAX: Final = 30
"""Number of leading rows that are searched for the header row."""
CELLS_KEPT: Final = 1000
"""Size of the cache that lets rows share the strings of common cells."""
CUT: Final = re.compile(r"[0-9]+(?:\.[0-9]{3})*,[0-9]{1,2}|[0-9]{1,3},[0-9]{3}(?:\.[0-9]+)?")
"""Matches two adjacent cells that may be one amount that was split at an unquoted comma."""
WITH_CENTS: Final = re.compile(r".*(?:,[0-9]{2}|,[0-9]{3}\.[0-9]+)")
DAY: Final = re.compile(r"(?:[0-9]{1,4}[./-][0-9]{1,2}[./-][0-9]{2,4}|20[0-9]{6})(?:[ T][0-9:]+.*)?")
HEADING: Final = re.compile(r"(?i:\bin |\ben |\(|(?:currency|währung|devise|valuta)\W+)([A-Z]{3})\b")
"""Matches a currency named in the text above the header row."""


class Titles(NamedTuple):
    """A candidate for the header row of a CSV file."""

    separator: str
    number: int
    """The row's index in the file, starting at 0."""
    cells: list[str]
    below: list[list[str]]
    """The first non-empty rows below the header."""


class Row(NamedTuple):
    """A data row of a CSV file."""

    place: int
    """The row's line number in the file."""
    cells: tuple[str, ...]
    """The cells of the selected columns."""
    places: Mapping[str, int]
    """The index into `cells` for each lower-case title. All rows share this mapping."""
    length: int
    """The number of cells in the original row, including empty cells beyond the last title."""
    word: str = ""
    """The first of the searched labels that equals one of the row's cells, or empty."""

    def cell(self, title: str) -> str:
        """Return the cell under a title, or an empty string if there is no such column."""
        index = self.places.get(title.lower())
        return "" if index is None else self.cells[index]


def possible_titles(text: Text) -> Iterator[Titles]:
    """Yield each leading row, split with each possible separator, as a header candidate.

    Raise `MatchingError` for invalid CSV.
    """
    head = "\n".join(start_of(text).splitlines()[:HEADER_ROWS_MAX])
    for separator in SEPARATORS:
        rows = list(_read(csv.reader(io.StringIO(head), delimiter=separator)))
        cells = [[cell.strip() for cell in row] for _, row in rows]
        for number, row in enumerate(cells):
            yield Titles(separator, number, row, [later_row for later_row in cells[number + 1 :] if any(later_row)])


def require_heading(text: Text, found: Titles, currency: str) -> None:
    """Raise `MatchingError` if the text above the header row names currencies, but not this one."""
    named = CURRENCIES.intersection(HEADING.findall("\n".join(islice(lines_of_text(text), found.number))))
    if named and currency.upper() not in named:
        raise Refused(f"its heading says {min(named)}, and the accounts are in {currency}")


def rows_below(
    text: Text,
    found: Titles,
    titles: Sequence[str],
    tidy: Callable[[str], str] = clean,
    *,
    may_lack: bool = False,
    only: Collection[str] | None = None,
    dated: str | None = None,
    words: frozenset[str] = frozenset(),
) -> Iterator[Row]:
    """Yield the non-empty rows below the header. Raise `MatchingError` if the file is malformed.

    - `allow_short_last_row`: accept a last row with missing cells instead of treating the file as truncated.
    - `only`: the titles of the columns to keep, or None for all.
    - `date_title`: the title of the date column, which is used to detect stray quotes.
    - `labels`: lower-case labels to search for in all cells.
    """
    lines = (line for chunk in pieces_of(text) for line in io.StringIO(chunk, newline=""))
    reader = csv.reader(lines, delimiter=found.separator, strict=True)
    columns = {title: index for index, title in enumerate(titles) if only is None or title in only}
    index_by_title = {title: index for index, title in enumerate(columns)}
    tidy = lru_cache(CELLS_KEPT)(tidy)
    is_complete = may_lack or last_of(text) in ("\n", "\r")
    line_number, cells = 0, list[str]()
    for number, (line_number, cells) in enumerate(_read(reader)):
        if number <= found.number or not any(map(str.strip, cells)):
            continue
        if len(cells) > len(titles) and any(cells[len(titles) :]):
            raise Refused(f"line {line_number} has more cells than there are titles: is a text without quotes?")
        if dated in columns and "\n" in "".join(cells) and _has_rows(cells, found.separator, columns[dated]):
            raise Refused(f"line {line_number} ends a cell that has other rows in it: remove the quote that begins it")
        selected = [tidy(cells[index]) if index < len(cells) else "" for index in columns.values()]
        label = min(words.intersection(cell.strip(" :").lower() for cell in cells), default="") if words else ""
        yield Row(line_number, tuple(selected), index_by_title, len(cells), label)
    if not is_complete and len(cells) < len(titles):
        raise Refused(f"line {line_number} ends within a row: the file is truncated")


def _has_rows(cells: Sequence[str], separator: str, dated: int) -> bool:
    """Return whether a stray quote has swallowed other rows into a cell, recognized by a date in the date column's
    position.
    """
    within = ((index, line.split(separator)) for index, cell in enumerate(cells) for line in cell.splitlines()[1:])
    return any(len(row) > max(index, dated, 1) and DAY.fullmatch(row[dated]) for index, row in within)


class Commas:
    """Detects amounts that were split at an unquoted comma, as when `1,234.50` is read as the amount 1 and a
    reference.
    """

    def __init__(self, titles: Sequence[str], amount: str, *, has_numbers: bool = False) -> None:
        """Watch the column titled `amount`, which must not be the last.

        `has_numbers` says whether the next column is known to hold numbers.
        """
        self._amount = amount
        self.behind, self._shortest = titles[titles.index(amount) + 1], len(titles)
        self._longest: Row | None = None
        self._with_cents: Row | None = None
        """The first row that may be split and whose second part looks like cents."""
        self._has_numbers = has_numbers
        """Whether the next column holds a number that cannot be part of an amount."""

    def see(self, row: Row) -> None:
        """Examine the next row."""
        joined = self._both(row)
        self._shortest = min(self._shortest, row.length)
        if not CUT.fullmatch(joined):
            self._has_numbers |= row.cell(self.behind).replace(".", "").isdecimal()
            return
        if self._longest is None or row.length > self._longest.length:
            self._longest = row
        self._has_numbers |= len(row.cell(self.behind)) == 1  # A single digit is probably a row counter.
        if self._with_cents is None and WITH_CENTS.fullmatch(joined):
            self._with_cents = row

    def require_whole(self) -> None:
        """Raise `MatchingError` if a row that may be split is longer than other rows, or has cents in a column without
        numbers.
        """
        is_longer = self._longest is not None and self._longest.length > self._shortest
        row = self._longest if is_longer else None if self._has_numbers else self._with_cents
        if row is not None:
            reason = f"line {row.place}: {self._both(row)} could be one amount, or two cells"
            raise Refused(f"{reason}: put it in quotes if it is one, and give all amounts decimals")

    def _both(self, row: Row) -> str:
        return f"{row.cell(self._amount)},{row.cell(self.behind)}"


def _read(reader: Any) -> Iterator[tuple[int, list[str]]]:
    """Yield each row with the number of the line on which it ends."""
    try:
        for cells in reader:
            yield reader.line_num, cells
    except csv.Error as error:
        if "field limit" in str(error):
            reason = f"a cell has more than {csv.field_size_limit()} characters: is a quote not closed?"
            raise Refused(f"line {reader.line_num}: {reason}") from error
        raise Refused(f"line {reader.line_num}: {error}") from error
