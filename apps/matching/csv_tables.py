"""CSV as people and spreadsheets save it: columns apart by any sign, and titles that may stand below a heading."""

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
"""How far down the titles may stand: below a heading, say."""
CELLS_KEPT: Final = 1000
"""Rows share those that many have."""
CUT: Final = re.compile(r"[0-9]+(?:\.[0-9]{3})*,[0-9]{1,2}|[0-9]{1,3},[0-9]{3}(?:\.[0-9]+)?")
"""An amount and the next cell that may be one amount, whose comma had no quotes around it."""
WITH_CENTS: Final = re.compile(r".*(?:,[0-9]{2}|,[0-9]{3}\.[0-9]+)")
DAY: Final = re.compile(r"(?:[0-9]{1,4}[./-][0-9]{1,2}[./-][0-9]{2,4}|20[0-9]{6})(?:[ T][0-9:]+.*)?")
HEADING: Final = re.compile(r"(?i:\bin |\ben |\(|(?:currency|währung|devise|valuta)\W+)([A-Z]{3})\b")
"""How a line above the titles names the currency."""


class Titles(NamedTuple):
    """A row that may be that of the titles."""

    separator: str
    number: int
    """Of the row, from 0 on."""
    cells: list[str]
    below: list[list[str]]
    """The first rows below it."""


class Row(NamedTuple):
    """One below the titles."""

    place: int
    """Its line in the file."""
    cells: tuple[str, ...]
    """Of the columns that are read."""
    places: Mapping[str, int]
    """Among these, by title, in small letters; the same for all rows."""
    length: int
    """How many cells it has, empty ones beyond the titles too."""
    word: str = ""
    """One of those that are looked for, which some cell of it is."""

    def cell(self, title: str) -> str:
        """Return what stands in a column; empty where there is none."""
        place = self.places.get(title.lower())
        return "" if place is None else self.cells[place]


def possible_titles(text: Text) -> Iterator[Titles]:
    """Yield the first rows of a file, with each sign that may part its columns; raises `Refused`."""
    head = "\n".join(start_of(text).splitlines()[:HEADER_ROWS_MAX])
    for separator in SEPARATORS:
        rows = list(_read(csv.reader(io.StringIO(head), delimiter=separator)))
        cells = [[one.strip() for one in row] for _, row in rows]
        for number, row in enumerate(cells):
            yield Titles(separator, number, row, [one for one in cells[number + 1 :] if any(one)])


def require_heading(text: Text, found: Titles, currency: str) -> None:
    """Raise `Refused` where the lines above the titles name other currencies only."""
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
    """Yield the rows below the titles that have anything in them; raises `Refused`. may_lack: whether cells of the last
    row may; else the file is torn. only: the titles whose cells are wanted. dated: that of each row's date.
    words: are looked for in all cells, in small letters."""
    lines = (line for piece in pieces_of(text) for line in io.StringIO(piece, newline=""))
    reader = csv.reader(lines, delimiter=found.separator, strict=True)
    columns = {title: at for at, title in enumerate(titles) if only is None or title in only}
    places = {title: at for at, title in enumerate(columns)}
    tidy = lru_cache(CELLS_KEPT)(tidy)
    is_whole = may_lack or last_of(text) in ("\n", "\r")
    place, cells = 0, list[str]()
    for number, (place, cells) in enumerate(_read(reader)):
        if number <= found.number or not any(map(str.strip, cells)):
            continue
        if len(cells) > len(titles) and any(cells[len(titles) :]):
            raise Refused(f"line {place} has more cells than there are titles: is a text without quotes?")
        if dated in columns and "\n" in "".join(cells) and _has_rows(cells, found.separator, columns[dated]):
            raise Refused(f"line {place} ends a cell that has other rows in it: take out the quote that begins it")
        kept = [tidy(cells[at]) if at < len(cells) else "" for at in columns.values()]
        word = min(words.intersection(one.strip(" :").lower() for one in cells), default="") if words else ""
        yield Row(place, tuple(kept), places, len(cells), word)
    if not is_whole and len(cells) < len(titles):
        raise Refused(f"line {place} ends within a row: the file is torn")


def _has_rows(cells: Sequence[str], separator: str, dated: int) -> bool:
    """Whether a stray quote has made rows a part of a cell: they have a date where rows do."""
    within = ((at, line.split(separator)) for at, cell in enumerate(cells) for line in cell.splitlines()[1:])
    return any(len(row) > max(at, dated, 1) and DAY.fullmatch(row[dated]) for at, row in within)


class Commas:
    """Finds amounts that a comma cut in two: without quotes `1,234.50` is an amount of 1, and a reference."""

    def __init__(self, titles: Sequence[str], amount: str, *, has_numbers: bool = False) -> None:
        """amount: the title of a column that is not the last. has_numbers: whether the next is known to."""
        self._amount = amount
        self.behind, self._shortest = titles[titles.index(amount) + 1], len(titles)
        self._longest: Row | None = None
        self._with_cents: Row | None = None
        """Of the rows that may be cut."""
        self._has_numbers = has_numbers
        """Whether the next column has a number that is no part of an amount."""

    def see(self, row: Row) -> None:
        """Look at the next row."""
        both = self._both(row)
        self._shortest = min(self._shortest, row.length)
        if not CUT.fullmatch(both):
            self._has_numbers |= row.cell(self.behind).replace(".", "").isdecimal()
            return
        if self._longest is None or row.length > self._longest.length:
            self._longest = row
        self._has_numbers |= len(row.cell(self.behind)) == 1  # lines that are counted
        if self._with_cents is None and WITH_CENTS.fullmatch(both):
            self._with_cents = row

    def require_whole(self) -> None:
        """Refuse a row that may be cut, and is longer than others, or has cents in a column without numbers."""
        is_longer = self._longest is not None and self._longest.length > self._shortest
        row = self._longest if is_longer else None if self._has_numbers else self._with_cents
        if row is not None:
            words = f"line {row.place}: {self._both(row)} could be one amount, or two cells"
            raise Refused(f"{words}: put it in quotes if it is one, and give all amounts decimals")

    def _both(self, row: Row) -> str:
        return f"{row.cell(self._amount)},{row.cell(self.behind)}"


def _read(reader: Any) -> Iterator[tuple[int, list[str]]]:
    """Yield rows with the lines on which they end."""
    try:
        for cells in reader:
            yield reader.line_num, cells
    except csv.Error as error:
        if "field limit" in str(error):
            words = f"a cell has more than {csv.field_size_limit()} characters: is a quote not closed?"
            raise Refused(f"line {reader.line_num}: {words}") from error
        raise Refused(f"line {reader.line_num}: {error}") from error
