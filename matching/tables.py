"""CSV as people and spreadsheets save it: columns apart by any sign, and titles that may stand below a heading."""

import csv
import io
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from matching.decoding import pieces_of
from matching.lines import Refused, clean

SEPARATORS: Final = ",;\t|"
HEADER_ROWS_MAX: Final = 30
"""How far down the titles may stand: below a heading, say."""
CELLS_KEPT: Final = 1000
"""Rows share those that many have."""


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

    def cell(self, title: str) -> str:
        """Return what stands in a column; empty where there is none."""
        place = self.places.get(title.lower())
        return "" if place is None else self.cells[place]


def possible_titles(text: str) -> Iterator[Titles]:
    """Yield the first rows of a file, with each sign that may part its columns; raises `Refused`."""
    head = "\n".join(text[: 1 << 20].splitlines()[:HEADER_ROWS_MAX])
    for separator in SEPARATORS:
        rows = list(_read(csv.reader(io.StringIO(head), delimiter=separator)))
        cells = [[one.strip() for one in row] for _, row in rows]
        for number, row in enumerate(cells):
            yield Titles(separator, number, row, [one for one in cells[number + 1 :] if any(one)])


def rows_below(
    text: str,
    found: Titles,
    titles: Sequence[str],
    tidy: Callable[[str], str] = clean,
    *,
    may_lack: bool = False,
    only: Collection[str] | None = None,
) -> Iterator[Row]:
    """Yield the rows below the titles that have anything in them; raises `Refused`. may_lack: whether cells of the last
    row may; else the file is torn. only: the titles whose cells are wanted."""
    lines = (line for piece in pieces_of(text) for line in io.StringIO(piece, newline=""))
    reader = csv.reader(lines, delimiter=found.separator, strict=True)
    columns = {title: at for at, title in enumerate(titles) if only is None or title in only}
    places = {title: at for at, title in enumerate(columns)}
    tidy = lru_cache(CELLS_KEPT)(tidy)
    is_whole = may_lack or text.endswith(("\n", "\r"))
    place, cells = 0, list[str]()
    for number, (place, cells) in enumerate(_read(reader)):
        if number <= found.number or not any(map(str.strip, cells)):
            continue
        if len(cells) > len(titles) and any(cells[len(titles) :]):
            raise Refused(f"line {place} has more cells than there are titles: is a text without quotes?")
        kept = [tidy(cells[at]) if at < len(cells) else "" for at in columns.values()]
        yield Row(place, tuple(kept), places, len(cells))
    if not is_whole and len(cells) < len(titles):
        raise Refused(f"line {place} ends within a row: the file is torn")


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
