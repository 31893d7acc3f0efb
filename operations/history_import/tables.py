"""Applies a mapping to a CSV, .xlsx or Parquet file of any size, and yields its rows as columns of text."""

import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress, islice
from operator import not_
from pathlib import Path
from typing import IO, Final, NamedTuple
from zoneinfo import ZoneInfo

from operations.files.csv_tables import (
    DETECTED_DIALECT,
    CsvDialect,
    HeaderRow,
    SplitAmountDetector,
    list_header_candidates,
    read_heading,
    require_heading_currency,
)
from operations.files.decoding import decode_file
from operations.files.errors import MatchingError
from operations.files.input_files import InputFile, require_short_lines
from operations.files.proposals import choose_header
from operations.files.table_reader import SkippedLines, TableReader, TableRules, clear_nulls
from operations.history_import.known_exports import apply_known_export
from operations.history_import.mapping import LINE_TITLE, Column, FileKind, Layout, normalize_title, parse_layout
from operations.history_import.parquet import ParquetReader, is_parquet
from operations.history_import.proposals import propose_layout
from operations.history_import.relay_export import ExportReader

SPLIT_AMOUNT_SAMPLE_ROWS: Final = 1000
"""After this many rows, an amount with an unquoted comma is recognized only by the length of its row."""


class FileFormats(NamedTuple):
    """The user's choices for formats that a file may leave ambiguous. None means that the format is detected."""

    encoding: str | None = None
    decimal: str | None = None
    dates: str | None = None
    """One of `DATE_ORDERS`, or a pattern for `datetime.strptime`."""
    zone: ZoneInfo | None = None
    """The zone of dates, and of times without an offset. None means the previous run's zone, or UTC."""
    dialect: CsvDialect = DETECTED_DIALECT


class _FileOnDisk(InputFile):
    """An input file that is read again for each pass, because it may be larger than memory."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def open(self) -> IO[bytes]:
        return self._path.open("rb")


class Chunk(NamedTuple):
    """Consecutive rows of a file, by column. Parsing whole columns is several times faster than parsing rows."""

    lines: Sequence[int]
    columns: Mapping[str, Column]
    layout: Layout

    def has(self, field: str) -> bool:
        """Return whether the file has a field."""
        return field in self.layout.sources

    def read(self, field: str) -> Column:
        """Return a field of each row, which is empty if the file does not have it. Raises `ValueError`."""
        return (
            self.layout.sources[field].read(self.columns, len(self.lines))
            if self.has(field)
            else [""] * len(self.lines)
        )

    def select(self, is_kept: Sequence[bool]) -> Chunk:
        """Return the rows that a mask selects."""
        columns = {title: list(compress(cells, is_kept)) for title, cells in self.columns.items()}
        return Chunk(list(compress(self.lines, is_kept)), columns, self.layout)


class LineTally:
    """The lines that one pass over a file has read. A row of a Parquet file counts as a line."""

    def __init__(self) -> None:
        self.line_count, self.skipped = 0, SkippedLines()

    def select(self, chunk: Chunk, is_kept: Sequence[bool], reason: str) -> Chunk:
        """Return the rows that a mask selects, and record the other rows as skipped."""
        if all(is_kept):
            return chunk
        self.skipped[reason].extend(compress(chunk.lines, map(not_, is_kept)))
        return chunk.select(is_kept)


def _list_titles(names: Sequence[str]) -> list[str]:
    """Return the normalized titles. A column without a title of its own is named by its number, as in `column_3`."""
    titles = dict[str, None]()
    for number, title in enumerate(map(normalize_title, names), 1):
        unique_title = title or f"column_{number}"
        while unique_title in titles:
            unique_title += f"_{number}"
        titles[unique_title] = None
    return list(titles)


class Table:
    """One input file with its mapping. Its methods raise `MatchingError` or `InputFileError` if it is malformed."""

    def __init__(self, path: Path, layout: Layout, formats: FileFormats, export: ExportReader | None = None) -> None:
        """Open a file. `export` reads it if `relay parquet` wrote it, and then replaces the mapping."""
        self.path, self._dialect = path, CsvDialect(nulls=("",)) if export else formats.dialect
        layout = export.layout if export else layout
        self._header = HeaderRow(",", 0, [], [])
        self._parquet = export or (ParquetReader(path) if is_parquet(path) else None)
        names = self._parquet.names if self._parquet else self._open_csv(layout, layout.encoding or formats.encoding)
        titles = _list_titles(names)
        self.layout, self.proposed_lines = layout.complete(titles), list[str]()
        """`proposed_lines` is the mapping with which the file is read, if the user's mapping omits required fields."""
        if self.layout.find_missing(titles):
            names = self._apply_proposal(layout, names)
            titles = _list_titles(names)
        self.layout = apply_known_export(self.layout, layout.sources, titles)
        plain_titles = list(map(normalize_title, names))
        if repeated := [title for title in self.layout.titles if plain_titles.count(title) > 1]:
            raise MatchingError(f"the file has several columns {min(repeated)!r}: rename all but one")
        self.names = {title: name or title for title, name in zip(titles, names, strict=True)}
        """The name of each column as the file writes it, by normalized title."""
        self.missing_titles = sorted(layout.titles.difference(titles, [LINE_TITLE]))
        """The columns of the mapping, if the file has none of them and is therefore read by its default titles."""
        self.ignored_columns = [name for name in names if name and normalize_title(name) not in self.layout.titles]
        self._text_titles = {
            title
            for field, source in self.layout.sources.items()
            for title in (source.titles if source.values is None and field != "limit" else ())
        }

    def has_typed_numbers(self, field: str) -> bool:
        """Return whether a field comes from a numeric Parquet column, whose text always has a decimal point."""
        return self._parquet is not None and not self._parquet.number_names.isdisjoint(self._list_names(field))

    def has_zoneless_times(self, field: str) -> bool:
        """Return whether a field comes from a Parquet column whose times could be local or in UTC."""
        return self._parquet is not None and not self._parquet.zoneless_names.isdisjoint(self._list_names(field))

    def find_exact_bound(self, field: str) -> int | None:
        """Return the number of minor units from which a floating-point field is inexact, or None for other fields."""
        bounds = self._parquet.exact_bounds if self._parquet else {}
        return min((bounds[name] for name in self._list_names(field) if name in bounds), default=None)

    def read_chunks(self, report: Callable[[str], None], tally: LineTally) -> Iterator[Chunk]:
        """Yield all rows except blank and skipped rows. `report` receives a message per row with too many cells."""
        return self._read_chunks([title for title in self.names if title in self.layout.titles], report, tally)

    def read_all_columns(self) -> Iterator[Chunk]:
        """Yield the rows of `read_chunks` with the ignored columns too."""
        return self._read_chunks(list(self.names), lambda _: None, LineTally())

    def _read_chunks(self, titles: Sequence[str], report: Callable[[str], None], tally: LineTally) -> Iterator[Chunk]:
        decisions, mapped_titles = self.layout.decisions, self.layout.titles
        chunks = (
            self._read_parquet(self._parquet, titles, tally) if self._parquet else self._read_csv(titles, report, tally)
        )
        for chunk in chunks:
            kept, columns = chunk, [cells for title, cells in chunk.columns.items() if title in mapped_titles]
            if LINE_TITLE in mapped_titles:
                kept = chunk._replace(columns={**chunk.columns, LINE_TITLE: list(map(str, chunk.lines))})
            if not any(map(all, columns)):
                kept = tally.select(kept, list(map(any, zip(*columns, strict=True))), "empty in all imported columns")
            for title in decisions.skipped:
                cells = kept.columns[title]
                is_kept = {cell: not decisions.is_skipped(title, cell) for cell in set(cells)}
                kept = tally.select(
                    kept, [*map(is_kept.__getitem__, cells)], f"skipped by the mapping for their {title}"
                )
            if kept.lines:
                yield kept

    def read_column(self, field: str) -> Iterator[tuple[int, str]]:
        """Yield the line number and one field of each row."""
        for chunk in self.read_chunks(lambda _: None, LineTally()):
            yield from zip(chunk.lines, chunk.read(field), strict=True)

    def read_heading(self) -> list[str]:
        """Return the lines above the header."""
        return [] if self._parquet else read_heading(self._text, self._header)

    def require_currency(self, currency: str) -> None:
        """Refuse a file whose text above the header names only other currencies."""
        if not self._parquet:
            require_heading_currency(self._text, self._header, currency)

    def _apply_proposal(self, layout: Layout, names: list[str]) -> list[str]:
        """Map the missing fields, and return the names of the columns. Raises `MatchingError` if there is a choice."""
        missing = self.layout.find_missing(_list_titles(names))[0]
        message = f"the file has no column {missing!r}: rename a column, or map it under [{layout.kind}] in --mapping"
        if self._parquet:
            samples = self._parquet.read_samples()
        else:
            candidates = list_header_candidates(self._text, self._dialect)
            self._header = (None if layout.titles else choose_header(candidates)) or self._header
            names = self._header.cells
            samples = {name: self._header.list_samples(index) for index, name in enumerate(names)}
        if missing in layout.titles:
            raise MatchingError(message, [f"# The file has the columns {', '.join(map(repr, samples))}."])
        proposal = propose_layout(self.path, layout, samples)
        if proposal.is_certain:
            sources = parse_layout(layout.kind, tomllib.loads(proposal.text)[layout.kind]).sources
            self.layout = layout._replace(sources={**sources, **layout.sources}).complete(_list_titles(names))
        if self.layout.find_missing(_list_titles(names)):
            raise MatchingError(
                message, ["# Check these lines, complete them, and save them as the mapping:", *proposal.lines]
            )
        self.proposed_lines = proposal.lines
        return names

    def _list_names(self, field: str) -> list[str]:
        source = self.layout.sources.get(field)
        return [self.names.get(title, title) for title in source.titles] if source else []

    def _open_csv(self, layout: Layout, encoding: str | None) -> list[str]:
        def rank(header: HeaderRow) -> tuple[int, int, int]:
            titles = _list_titles(header.cells)
            completed = layout.complete(titles)
            return len(completed.find_missing(titles)), header.number, -len(completed.sources)

        data = _FileOnDisk(self.path)
        wanted_sheets = {kind.value: kind is layout.kind for kind in FileKind}
        self._text = decode_file(data, encoding, layout.sheet or self._dialect.sheet, wanted_sheets)
        require_short_lines(data, data.line_end)
        candidates = list_header_candidates(self._text, self._dialect)
        self._header = min(candidates, key=rank, default=self._header)
        return self._header.cells

    def _find_title(self, *fields: str) -> str | None:
        sources = self.layout.sources
        return next((title for field in fields if field in sources for title in sources[field].titles), None)

    def _read_csv(self, selected: Sequence[str], report: Callable[[str], None], tally: LineTally) -> Iterator[Chunk]:
        titles, amount_title = list(self.names), self._find_title("amount", "balance", "overdraft")
        rules = TableRules(
            allows_repeated_header=True,
            allows_padding=False,
            # Any text is a valid account, whereas a part of another row fails to parse.
            allows_fragments=self.layout.kind is not FileKind.ACCOUNTS,
            allows_footer=self.layout.kind in (FileKind.TRANSFERS, FileKind.ENTRIES),
        )
        if self._header.separator == "," and amount_title and amount_title != titles[-1]:
            is_text_next = titles[titles.index(amount_title) + 1] == self._find_title("description")
            detector = SplitAmountDetector(titles, amount_title, has_numbers=not is_text_next)
            sample = TableReader(self._text, self._header, titles, rules, (amount_title, detector.next_title))
            with suppress(MatchingError):  # The pass below reports malformed rows.
                for row in islice(sample.read_rows(), SPLIT_AMOUNT_SAMPLE_ROWS):
                    detector.observe(row)
            detector.require_no_split_amount()
        reader = TableReader(self._text, self._header, titles, rules._replace(text_titles=self._text_titles), selected)
        reader.skipped = tally.skipped
        for lines, columns, _ in reader.read_chunks(report):
            yield Chunk(lines, columns, self.layout)
        tally.line_count = reader.line_count

    def _read_parquet(self, reader: ParquetReader, titles: Sequence[str], tally: LineTally) -> Iterator[Chunk]:
        names = dict(zip(self.names, reader.names, strict=True))
        ignored_names = {names[title] for title in titles if title not in self.layout.titles}
        for numbers, columns in reader.read_chunks([names[title] for title in titles], ignored_names):
            tally.line_count += len(numbers)
            cleared = {
                title: clear_nulls(cells, numbers, title, self._dialect, is_text=title in self._text_titles)
                for title, cells in zip(titles, columns, strict=True)
            }
            yield Chunk(numbers, cleared, self.layout)
