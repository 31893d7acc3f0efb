"""Reads the rows below the header of a CSV file, for imported history, bank statements and payrolls alike.

The standard library's `csv` splits the text, because it reports physical line numbers and rejects malformed quotes.
This module adds the checks that a valid CSV file can still fail: rows hidden inside quotes or above the header, a
second header, a truncated last row, and markers for null.
"""

from array import array
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import compress, zip_longest
from typing import Final, NamedTuple

from operations.files import cell_kinds
from operations.files.cell_kinds import NULL_MARKER, NULL_WORDS, SUBTOTAL_LABEL, TOTAL_LABELS, CellKind, classify_cell
from operations.files.csv_tables import LINE_END, CsvDialect, CsvRow, HeaderRow, RowSplitter, normalize_whitespace
from operations.files.decoding import FileText, get_last_character
from operations.files.errors import MatchingError

CHUNK_ROWS: Final = 2048
CELL_CACHE_SIZE: Final = 1000
"""Number of distinct CSV cell values that are cached, so that rows with equal cells share one string in memory."""
_BOM: Final = "\ufeff"


class SkippedLines(defaultdict[str, "array[int]"]):
    """The numbers of the lines that hold no row of their own, by a reason such as "blank"."""

    def __init__(self) -> None:
        super().__init__(partial(array, "I"))


class TableRules(NamedTuple):
    """The checks in which the users of `TableReader` differ."""

    allows_short_last_row: bool = False
    """Whether a last row with missing cells and no line end is accepted, although the file may be truncated."""
    allows_repeated_header: bool = False
    allows_padding: bool = True
    """Whether a row may have more empty cells at its end than the header and the first row."""
    allows_fragments: bool = True
    """Whether a short row is accepted although it would exactly complete the previous row."""
    allows_footer: bool = False
    """Whether the last lines are left out if they have a sentence, but neither a date nor an amount."""
    text_titles: Collection[str] = ()
    """The columns in which a word such as NULL is refused as ambiguous, because their texts are stored permanently."""


class RowChunk(NamedTuple):
    """Consecutive rows of a file that are not blank."""

    lines: Sequence[int]
    """The number of the line on which each row ends."""
    columns: dict[str, list[str]]
    """The trimmed cells of the selected columns, by title. A missing or null cell is empty."""
    rows: Sequence[list[str]]
    """All cells of each row, as the file has them."""


def clear_nulls(cells: list[str], lines: Sequence[int], title: str, dialect: CsvDialect, *, is_text: bool) -> list[str]:
    """Return a column with its null markers emptied. Raises `MatchingError` for a text that may be such a marker."""
    markers = {NULL_MARKER, *filter(None, dialect.nulls)}
    if (NULL_WORDS | markers).isdisjoint(cells):
        return cells
    if is_text and not dialect.nulls and not NULL_WORDS.isdisjoint(cells):
        line, word = next((line, cell) for line, cell in zip(lines, cells, strict=True) if cell in NULL_WORDS)
        raise MatchingError(
            f"line {line}: {word!r} under {title!r} could mean an empty cell or that text: pass --null '{word}' if it "
            "is empty, and --null '' if it is text"
        )
    return ["" if cell in markers else cell for cell in cells]


class TableReader:
    """One pass over a CSV file. Its methods raise `MatchingError` if the file is malformed or ambiguous."""

    def __init__(
        self,
        text: FileText,
        header: HeaderRow,
        titles: Sequence[str],
        rules: TableRules,
        only: Collection[str] | None = None,
    ) -> None:
        """Prepare to read the columns in `only`, or all columns. `titles` holds the caller's name for each column."""
        self._text, self._header, self._rules, self._width = text, header, rules, len(titles)
        self._indexes = {title: index for index, title in enumerate(titles) if only is None or title in only}
        self._header_cells = [cell.lower() for cell in header.cells]
        spellings = {spell(cell) for cell in header.cells if cell for spell in (str, str.lower, str.upper, str.title)}
        self._spellings = spellings | {_BOM + title for title in spellings}
        self._previous_width, self.skipped = self._width, SkippedLines()
        self.line_count = 0
        """The number of physical lines that were read so far."""

    def read_chunks(self, report: Callable[[str], None] | None = None) -> Iterator[RowChunk]:
        """Yield all rows by column. `report` receives the message for a row with too many cells instead of raising it.

        Single rows are examined only in a chunk that has an irregular row, which keeps large files fast.
        """
        splitter, last_width = RowSplitter(self._text, self._header.separator, self._header.dialect), self._width
        self._skip_heading(zip(*splitter.read(self._header.number + 1), strict=True))
        while (chunk := splitter.read(CHUNK_ROWS))[1]:
            lines, rows = chunk
            if len(rows) < CHUNK_ROWS and self._rules.allows_footer and not (rows := self._drop_footer(lines, rows)):
                break
            lines, last_width, columns = lines[: len(rows)], len(rows[-1]), None
            if lines[-1] - self.line_count == len(rows) and set(map(len, rows)) == {self._width}:
                columns = self._select_columns(rows)
            if columns is None or self._may_have_other_lines(rows, columns):
                is_kept = [self._check_row(line, cells, report) for line, cells in zip(lines, rows, strict=True)]
                lines, rows = list(compress(lines, is_kept)), list(compress(rows, is_kept))
                columns = self._select_columns(rows)
            else:
                self.line_count, self._previous_width = lines[-1], self._width
            for title, cells in columns.items():
                is_text = title in self._rules.text_titles
                columns[title] = clear_nulls(cells, lines, title, self._header.dialect, is_text=is_text)
            if lines:
                yield RowChunk(lines, columns, rows)
        self.line_count = max((self.line_count, *self.skipped.get("footer", ())))
        may_be_short = self._rules.allows_short_last_row or "footer" in self.skipped
        usual_width = min(self._width, max(map(len, self._header.sample_rows[:-1]), default=self._width))
        if last_width < usual_width and not may_be_short and get_last_character(self._text) not in ("\n", "\r"):
            advice = "the file is truncated, so download it again"
            raise MatchingError(f"line {self.line_count} ends within a row: {advice}")

    def read_rows(
        self, tidy: Callable[[str], str] = normalize_whitespace, labels: frozenset[str] = frozenset()
    ) -> Iterator[CsvRow]:
        """Yield the rows of `read_chunks` one by one. `labels` holds lower-case words to search for in all cells."""
        index_by_title = {title: index for index, title in enumerate(self._indexes)}
        tidy = lru_cache(CELL_CACHE_SIZE)(tidy)
        for lines, columns, rows in self.read_chunks():
            selections = zip(*(map(tidy, column) for column in columns.values()), strict=True)
            for line, selected, cells in zip(lines, selections, rows, strict=True):
                found_labels = labels.intersection(cell.strip(" :").lower() for cell in cells) if labels else labels
                label = min(found_labels - TOTAL_LABELS or found_labels) if found_labels else ""
                yield CsvRow(line, selected, index_by_title, len(cells), label)

    def _drop_footer(self, lines: Sequence[int], rows: list[list[str]]) -> list[list[str]]:
        end = len(rows)
        while end and not cell_kinds.count_figures(list(map(str.strip, rows[end - 1]))):
            end -= 1
        start = next((index for index in range(end, len(rows)) if "".join(rows[index]).count(" ") > 1), len(rows))
        if rows[start:]:
            self.skipped["footer"].extend(range(lines[start - 1] + 1 if start else self.line_count + 1, lines[-1] + 1))
        return rows[:start]

    def _select_columns(self, rows: Sequence[list[str]]) -> dict[str, list[str]]:
        columns = list(zip_longest(*rows, fillvalue=""))
        columns += [("",) * len(rows)] * (self._width - len(columns))
        return {title: list(map(str.strip, columns[index])) for title, index in self._indexes.items()}

    def _may_have_other_lines(self, rows: Sequence[list[str]], columns: Mapping[str, list[str]]) -> bool:
        """Return whether some of these complete rows could be blank, or another header."""
        if not any(map(all, columns.values())) or not self._spellings.isdisjoint([cells[0] for cells in rows]):
            return True
        own_titles = ((self._header.cells[self._indexes[title]], cells) for title, cells in columns.items())
        return any(title and title in cells for title, cells in own_titles)

    def _skip_heading(self, numbered_rows: Iterable[tuple[int, list[str]]]) -> None:
        """Pass the header, and refuse a line above it that has the form of the first row below it."""
        samples = self._header.sample_rows
        row_kinds = list(map(classify_cell, samples[0])) if samples else []
        for index, (line, cells) in enumerate(numbered_rows):
            is_header = index == self._header.number
            self.skipped["header" if is_header else "above the header"].extend(range(self.line_count + 1, line + 1))
            self.line_count = line
            pairs = [pair for pair in zip(map(classify_cell, cells), row_kinds, strict=False) if all(pair)]
            kinds = {kind for kind, _ in pairs}
            is_distinctive = kinds & {CellKind.DATE, CellKind.DECIMAL} or (CellKind.INTEGER in kinds and pairs[2:])
            is_alike = 2 * len(pairs) > sum(map(bool, row_kinds)) and all(kind is other for kind, other in pairs)
            has_label = any(map(SUBTOTAL_LABEL.match, cells))
            if is_distinctive and is_alike and pairs[1:] and not (is_header or has_label):
                raise MatchingError(
                    f"line {line} could be a heading or a row, because it precedes the header but has the form of the "
                    "rows: move it below the header, or remove it"
                )

    def _check_row(self, line: int, cells: list[str], report: Callable[[str], None] | None) -> bool:
        """Return whether a row holds data, and record the lines that do not."""
        first_line, self.line_count = self.line_count + 1, line
        previous_width, self._previous_width = self._previous_width, len(cells)
        if first_line < line:
            self._require_no_hidden_rows(first_line, line, cells)
            self.skipped["continued on the next line"].extend(range(first_line, line))
        if not any(map(str.strip, cells)):
            self.skipped["blank"].append(line)
            return False
        if not self._spellings.isdisjoint(map(str.strip, cells)) and self._is_repeated_header(line, cells):
            self.skipped["header"].append(line)
            return False
        is_padded = len(cells) > max(map(len, (self._header.cells, *self._header.sample_rows[:1])))
        if len(cells) > self._width and (any(cells[self._width :]) or (is_padded and not self._rules.allows_padding)):
            message = f"line {line} has more cells than the header: put quotes around text that contains the separator"
            if report is None:
                raise MatchingError(message)
            report(message)
            return False
        if len(cells) < self._width == previous_width + len(cells) - 1 and not self._rules.allows_fragments:
            raise MatchingError(
                f"line {line} has {len(cells)} of {self._width} cells, so it could be a row, a footer or the rest of "
                "the previous line: give a row all its separators, remove a footer, or quote a cell with a line break"
            )
        return True

    def _is_repeated_header(self, line: int, cells: list[str]) -> bool:
        titles = [cell.strip().lstrip(_BOM).strip('"').lower() for cell in cells]
        filled = list(filter(None, titles))
        is_header = 2 * sum(title in self._header_cells for title in filled) >= len(filled)
        if not is_header or any(classify_cell(title) is not CellKind.TEXT for title in filled):
            return False
        is_same = all(title in ("", other) for title, other in zip_longest(titles, self._header_cells, fillvalue=""))
        if not (is_same and self._rules.allows_repeated_header):
            reason = f"line {line} is a second header{'' if is_same else ' with other columns'}"
            raise MatchingError(f"{reason}: save each table as a file of its own")
        return True

    def _require_no_hidden_rows(self, first_line: int, last_line: int, cells: list[str]) -> None:
        """Refuse a cell of several lines if those lines also make sense as rows, because its quotes may be text."""
        separator = self._header.separator
        first, *others = (line.split(separator) for line in LINE_END.split(separator.join(cells)))
        others = [other for other in others if any(other)]
        kinds = list(map(classify_cell, first))
        dates = [index for index, kind in enumerate(kinds) if kind is CellKind.DATE]
        numbers = [index for index, kind in enumerate(kinds) if kind.is_number]
        key_indexes = dates[:1] or numbers

        def is_alike(other: list[str], index: int) -> bool:
            return (kind := classify_cell(other[index])) is kinds[index] or (kind.is_number and kinds[index].is_number)

        def resembles_row(other: list[str]) -> bool:
            if min(len(first), len(other)) < self._width:
                has_keys = bool(key_indexes) and len(other) > max(1, *key_indexes)
                return has_keys and all(is_alike(other, index) for index in key_indexes)
            # One column is enough for lines of full width, because any other column may hold a word for "no value".
            has_empty_keys = not any(classify_cell(other[index]) for index in key_indexes if index < len(other))
            return has_empty_keys or any(is_alike(other, index) for index in dates + numbers if index < len(other))

        if any(map(resembles_row, others)) and self._header.dialect.quotes is None:
            raise MatchingError(
                f"line {last_line} ends a quoted cell that starts in line {first_line}, so these lines could be "
                f"one row or {len(others) + 1} rows: remove the stray opening quote, or pass --quotes text if "
                "quotes are ordinary characters, or --quotes csv if they enclose cells"
            )
