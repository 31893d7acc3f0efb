"""Splits CSV text into rows, and finds the header of a file that has any common separator and text above that row."""

import csv
import io
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, chain, islice
from typing import Final, NamedTuple

from operations.files.cell_kinds import count_figures
from operations.files.currencies import CURRENCIES
from operations.files.decoding import FileText, get_first_chunk, split_into_chunks, split_into_lines
from operations.files.errors import MatchingError
from postingengine.texts import fitted

SEPARATORS: Final = ",;\t|"
HEADER_ROWS_MAX: Final = 30
"""Number of leading rows that are searched for the header row."""
LINE_END: Final = re.compile(r"\r\n|\r|\n")
QUOTE_MODES: Final = ("csv", "text")
SPLIT_AMOUNT: Final = re.compile(r"[0-9]+(?:\.[0-9]{3})*,[0-9]{1,2}|[0-9]{1,3},[0-9]{3}(?:\.[0-9]+)?")
"""Matches two adjacent cells that may be one amount that was split at an unquoted comma."""
WITH_CENTS: Final = re.compile(r".*(?:,[0-9]{2}|,[0-9]{3}\.[0-9]+)")
HEADING_CURRENCY: Final = re.compile(r"(?i:\bin |\ben |\(|(?:currency|währung|devise|valuta)\W+)([A-Z]{3})\b")
"""Matches a currency named in the text above the header row."""
MAPPING_BYTES_MAX, MAPPING_LINE_BYTES_MAX = 1 << 16, 1 << 11
"""Size limits for a mapping and for each of its lines, because TOML parsing is quadratic in the depth of keys."""
SIGN_BY_SIDE: Final = dict.fromkeys(("c", "cr", "crdt", "credit", "crédit", "h", "haben", "bij", "in", "+"), 1)
SIGN_BY_SIDE.update({"deposit": 1, "withdrawal": -1})
SIGN_BY_SIDE.update(dict.fromkeys(("d", "dr", "db", "dbit", "debit", "débit", "s", "soll", "af", "out", "-"), -1))
"""The sign of a row's amount, keyed by the lower-case text in the CSV's debit/credit indicator column."""


def quote_toml(text: str, *, is_key: bool = False) -> str:
    """Return a text as a mapping must write it, for advice that the user can paste."""
    if is_key and re.fullmatch("[A-Za-z0-9_-]+", text):
        return text
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def normalize_whitespace(text: str) -> str:
    """Return the text on one line with single spaces, because spreadsheets write other kinds of whitespace."""
    return " ".join(text.split()) if text.isprintable() else fitted(text, sys.maxsize)


class CsvDialect(NamedTuple):
    """The user's choices for what a CSV file may leave ambiguous."""

    quotes: str | None = None
    """One of `QUOTE_MODES`. None is like "csv", but refuses a quoted cell whose lines also make sense as rows."""
    nulls: tuple[str, ...] = ()
    """The texts that mean an empty cell. If there is any, even an empty one, no other text is ambiguous."""
    sheet: str | None = None
    """The sheet of a workbook. None means its only visible sheet with amounts."""


DETECTED_DIALECT: Final = CsvDialect()


class HeaderRow(NamedTuple):
    """A candidate for the header row of a CSV file."""

    separator: str
    number: int
    """The row's index in the file, starting at 0. A file without a header has -1, and titles such as `column 1`."""
    cells: list[str]
    sample_rows: list[list[str]]
    """The first non-empty rows below the header."""
    dialect: CsvDialect = DETECTED_DIALECT

    def list_samples(self, index: int) -> list[str]:
        """Return the first cells of a column."""
        return [row[index] for row in self.sample_rows if index < len(row)]


class CsvRow(NamedTuple):
    """A data row of a CSV file."""

    line_number: int
    cells: tuple[str, ...]
    """The cells of the selected columns."""
    index_by_title: Mapping[str, int]
    """Maps each lower-case column title to its index in `cells`. All rows of a file share this dictionary."""
    length: int
    """The number of cells in the original row, including empty cells beyond the last title."""
    label: str = ""
    """The one of the `labels` of `TableReader.read_rows` that a cell holds, such as "total", or empty."""

    def cell(self, title: str) -> str:
        """Return the row's cell in the column with this title, or an empty string if there is no such column."""
        index = self.index_by_title.get(title.lower())
        return "" if index is None else self.cells[index]


def list_header_candidates(text: FileText, dialect: CsvDialect) -> Iterator[HeaderRow]:
    """Yield each of a file's first rows as a possible header, once per separator. Raises `MatchingError`."""
    head = "".join(islice(io.StringIO(get_first_chunk(text), newline=""), HEADER_ROWS_MAX))
    splitters = {separator: RowSplitter(head, separator, dialect, is_strict=False) for separator in SEPARATORS}
    tables = {key: [[*map(str.strip, row)] for row in item.read(HEADER_ROWS_MAX)[1]] for key, item in splitters.items()}
    # A comma is the last choice among equals, because it may be a decimal separator.
    separator = max(reversed(SEPARATORS), key=lambda key: sum(map(count_figures, tables[key])))
    if (rows := list(filter(any, tables[separator]))) and all(row[1:] and count_figures(row) for row in rows[:5]):
        titles = [f"column {number + 1}" for number in range(max(map(len, rows)))]
        yield HeaderRow(separator, -1, titles, rows, dialect)
    for separator, rows in tables.items():
        for index, row in enumerate(rows):
            yield HeaderRow(separator, index, row, list(filter(any, rows[index + 1 :])), dialect)


def read_heading(text: FileText, header: HeaderRow) -> list[str]:
    """Return the lines above the header row."""
    return [line.strip(f'{header.separator}" \r\n') for line in islice(split_into_lines(text), max(header.number, 0))]


def require_heading_currency(text: FileText, header: HeaderRow, currency: str) -> bool:
    """Return whether the text above the header names this currency. Raises `MatchingError` if it names only others."""
    named_currencies = CURRENCIES.intersection(HEADING_CURRENCY.findall("\n".join(read_heading(text, header))))
    if named_currencies and currency.upper() not in named_currencies:
        reason = f"the file's heading says {min(named_currencies)}, but the accounts are in {currency}"
        raise MatchingError(f"{reason}: check the file and the account")
    return bool(named_currencies)


class RowSplitter:
    """Splits lines of CSV text into rows of cells."""

    def __init__(self, text: FileText, separator: str, dialect: CsvDialect, *, is_strict: bool = True) -> None:
        quoting: Final = csv.QUOTE_NONE if dialect.quotes == "text" else csv.QUOTE_MINIMAL
        mark = re.escape(separator)
        # Some banks write a tab after a closing quote, so that a spreadsheet keeps the cell as text.
        padded = re.compile(rf'((?<![^{mark}\r\n]) *"(?:[^"]|"")*+")(?:(?!{mark})[ \t])*')
        blanks = re.compile(rf'"(?!{mark})[ \t]+(?![^{mark}\r\n])')
        chunks = split_into_chunks(text)
        if quoting != csv.QUOTE_NONE:
            chunks = (padded.sub(r"\1", chunk) if blanks.search(chunk) else chunk for chunk in chunks)
        lines = chain.from_iterable(io.StringIO(chunk, newline="") for chunk in chunks)
        self._reader = csv.reader(lines, delimiter=separator, quoting=quoting, skipinitialspace=True, strict=is_strict)

    def read(self, rows_max: int) -> tuple[Sequence[int], list[list[str]]]:
        """Return the number of the line on which each of the next rows ends, and the rows. Raises `MatchingError`."""
        first_line = self._reader.line_num + 1
        try:
            rows = list(islice(self._reader, rows_max))
        except csv.Error as error:
            reason = str(error).replace("\t", "\\t")
            if "field limit" in reason:
                reason = f"a cell has more than {csv.field_size_limit()} characters"
            advice = "look for a stray or missing quote, or pass --quotes text if quotes are ordinary characters"
            raise MatchingError(f"line {self._reader.line_num}: {reason}: {advice}") from error
        if len(lines := range(first_line, self._reader.line_num + 1)) == len(rows):
            return lines, rows
        line_counts = (len(LINE_END.findall(" ".join(cells))) + 1 for cells in rows)
        return list(accumulate(line_counts, initial=first_line - 1))[1:], rows


class SplitAmountDetector:
    """Detects amounts that were split at an unquoted comma, as when `1,234.50` is read as 1 and a reference."""

    def __init__(self, titles: Sequence[str], amount: str, *, has_numbers: bool = False) -> None:
        """Prepare to check the column `amount`. `has_numbers` says that the next column is known to hold numbers."""
        self._amount, self.next_title, self._shortest = amount, titles[titles.index(amount) + 1], len(titles)
        self._longest: CsvRow | None = None
        self._with_cents: CsvRow | None = None
        """The first row whose next cell looks like the cents of its amount."""
        self._has_numbers = has_numbers
        """Whether the next column holds a number that cannot be the second half of a split amount."""

    def observe(self, row: CsvRow) -> None:
        """Check one CSV row for an amount that may have been split at a comma, and remember the evidence."""
        joined_cells = self._join_cells(row)
        self._shortest = min(self._shortest, row.length)
        if not SPLIT_AMOUNT.fullmatch(joined_cells):
            self._has_numbers |= row.cell(self.next_title).replace(".", "").isdecimal()
            return
        if self._longest is None or row.length > self._longest.length:
            self._longest = row
        self._has_numbers |= len(row.cell(self.next_title)) == 1  # A single digit is probably a row counter.
        if self._with_cents is None and WITH_CENTS.fullmatch(joined_cells):
            self._with_cents = row

    def require_no_split_amount(self) -> None:
        """Raise `MatchingError` if an observed row seems to have its amount split across two cells.

        One sign is that the suspect row has more cells than other rows. The other is that its next cell looks like
        cents in a column that otherwise holds no numbers.
        """
        is_longer = self._longest is not None and self._longest.length > self._shortest
        row = self._longest if is_longer else None if self._has_numbers else self._with_cents
        if row is not None:
            reason = f"line {row.line_number}: {self._join_cells(row)} could be one amount, or two cells"
            raise MatchingError(f"{reason}: put it in quotes if it is one amount, and write all amounts with decimals")

    def _join_cells(self, row: CsvRow) -> str:
        return f"{row.cell(self._amount)},{row.cell(self.next_title)}"
