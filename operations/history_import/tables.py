"""Applies a mapping to a CSV or Parquet file of any size, and yields its rows as columns of text."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress, islice
from operator import not_
from pathlib import Path
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from operations.files.cell_kinds import (
    ANY_SET_CELL,
    FAILED_STATUS,
    STATUS_TITLE,
    VALID_TITLE,
    is_listed,
    is_void_flag_title,
    marks_void_row,
)
from operations.files.csv_tables import (
    DETECTED_DIALECT,
    CsvDialect,
    HeaderRow,
    SplitAmountDetector,
    find_debit_words,
    list_header_candidates,
    quote_toml,
)
from operations.files.decoding import decode_file
from operations.files.errors import MatchingError
from operations.files.input_files import CHUNK_BYTES, InputFile, require_short_lines
from operations.files.table_reader import SkippedLines, TableReader, TableRules, clear_nulls
from operations.history_import.mapping import ID_FIELDS, Column, FileKind, Layout, normalize_title
from operations.history_import.parquet import ParquetReader, is_parquet

SPLIT_AMOUNT_SAMPLE_ROWS: Final = 1000
"""After this many rows, an amount with an unquoted comma is recognized only by the length of its row."""
_UNBOOKED_STATUS: Final = re.compile(f"{FAILED_STATUS.pattern}|pending|draft|unposted", re.IGNORECASE)
_DOUBTFUL_STATUSES: Final = {
    FileKind.ACCOUNTS: re.compile("frozen|blocked|closed|suspended|locked|gesperrt", re.IGNORECASE),
    FileKind.TRANSFERS: _UNBOOKED_STATUS,
    FileKind.ENTRIES: _UNBOOKED_STATUS,
    FileKind.HOLDS: re.compile(f"{FAILED_STATUS.pattern}|expired|released|captured", re.IGNORECASE),
}
"""The values of a status column that must not be ignored, by kind of file."""
_STATE_FLAG_TITLES: Final = {
    FileKind.ACCOUNTS: re.compile("(?:is|date)?_?(?:frozen|blocked|closed|suspended|locked)_?(?:at|on|date|flag)?"),
    FileKind.HOLDS: re.compile("(?:is|date)?_?(?:expired|released|captured)_?(?:at|on|date|flag)?"),
}
"""The titles of further flags and times that must not be ignored if they are set, by kind of file."""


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

    def __iter__(self) -> Iterator[bytes]:
        with self._path.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk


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

    def select(self, is_kept: Sequence[bool]) -> "Chunk":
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


class Table:
    """One input file with its mapping. Its methods raise `MatchingError` or `InputFileError` if it is malformed."""

    def __init__(self, path: Path, layout: Layout, formats: FileFormats) -> None:
        self.path, self._dialect = path, formats.dialect
        self._parquet = ParquetReader(path) if is_parquet(path) else None
        names = self._parquet.names if self._parquet else self._open_csv(layout, formats.encoding)
        self._all_titles = titles = list(map(normalize_title, names))
        self.layout = layout.complete(titles)
        if missing := self.layout.find_missing(titles):
            raise MatchingError(
                f"the file has no column {missing[0]!r}: rename a column, or map it under [{layout.kind}] in --mapping"
            )
        self.missing_titles = sorted(layout.titles.difference(titles))
        """The columns of the mapping, if the file has none of them and is therefore read by its default titles."""
        mapped_titles = {title for source in self.layout.sources.values() for title in source.titles}
        self._status_titles = [
            title
            for title in titles
            if title in self.layout.skipped or (STATUS_TITLE.fullmatch(title) and title not in mapped_titles)
        ]
        state_title = _STATE_FLAG_TITLES.get(layout.kind)
        self._flag_titles = [
            title
            for title in titles
            if title not in mapped_titles
            and (is_void_flag_title(title) or (state_title and state_title.fullmatch(title)))
        ]
        self._debit_words = self._find_side_columns(names)
        if repeated := [title for title in self.layout.titles if titles.count(title) > 1]:
            raise MatchingError(f"the file has several columns {min(repeated)!r}: rename all but one")
        self._names = {
            title: name
            for title, name in zip(titles, names, strict=True)
            if title in self.layout.titles or title in (*self._status_titles, *self._flag_titles, *self._debit_words)
        }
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
        for chunk in self._read_parquet(self._parquet, tally) if self._parquet else self._read_csv(report, tally):
            kept = chunk
            if not any(map(all, chunk.columns.values())):
                is_filled = list(map(any, zip(*chunk.columns.values(), strict=True)))
                kept = tally.select(kept, is_filled, "empty in all imported columns")
            for title, skipped_cells in self.layout.skipped.items():
                cells = kept.columns[title]
                is_kept = {cell: not is_listed(cell, skipped_cells) for cell in set(cells)}
                kept = tally.select(
                    kept, [*map(is_kept.__getitem__, cells)], f"skipped by the mapping for their {title}"
                )
            self._require_known_statuses(kept)
            if kept.lines:
                yield kept

    def read_column(self, field: str) -> Iterator[tuple[int, str]]:
        """Yield the line number and one field of each row."""
        for chunk in self.read_chunks(lambda _: None, LineTally()):
            yield from zip(chunk.lines, chunk.read(field), strict=True)

    def require_signed_debits(self, chunk: Chunk, amounts: Sequence[int]) -> None:
        """Refuse a statement's positive amount if a column that is not mapped as `side` calls its row a debit."""
        for title, words in self._debit_words.items():
            cells = chunk.columns[title]
            debit_cells = {
                cell for cell in set(cells) if cell.lower() in words and not self.layout.is_kept(title, cell)
            }
            are_debits = list(map(debit_cells.__contains__, cells))
            if max(compress(amounts, are_debits), default=0) > 0:
                index = next(index for index, amount in enumerate(amounts) if amount > 0 and are_debits[index])
                raise MatchingError(
                    f"line {chunk.lines[index]} has {cells[index]!r} under {title!r} and a positive amount, so it "
                    f"could be a withdrawal or a deposit: under [{self.layout.kind}] in --mapping, write side = "
                    f"{quote_toml(title)} if that column decides, or {self.layout.format_rule('keep', title)} if the "
                    "amount's sign decides"
                )

    def _find_side_columns(self, names: Sequence[str]) -> dict[str, frozenset[str]]:
        """Return the cells that mean a debit by title, for a statement whose sides depend only on its signs."""
        sources = self.layout.sources
        is_payment = self.layout.kind in (FileKind.TRANSFERS, FileKind.HOLDS)
        if not (is_payment and self.layout.is_one_sided) or "side" in sources:
            return {}
        samples = (
            self._parquet.read_samples()
            if self._parquet
            else {name: self._header.list_samples(index) for index, name in enumerate(names)}
        )
        id_titles = {title for field in ID_FIELDS & sources.keys() for title in sources[field].titles}
        words_by_title = {normalize_title(name): find_debit_words(cells) for name, cells in samples.items()}
        return {title: words for title, words in words_by_title.items() if words and title not in id_titles}

    def _require_known_statuses(self, chunk: Chunk) -> None:
        layout, kind = self.layout, self.layout.kind
        for title in dict.fromkeys(self._status_titles + self._flag_titles) if kind in _DOUBTFUL_STATUSES else ():
            cells, is_flag = chunk.columns[title], title in self._flag_titles
            for cell in dict.fromkeys(cells) if ANY_SET_CELL not in layout.kept.get(title, ()) else ():
                is_doubtful = marks_void_row(title, cell) if is_flag else _DOUBTFUL_STATUSES[kind].match(cell)
                if is_doubtful and not layout.is_kept(title, cell):
                    listed_cell = None if is_flag and not VALID_TITLE.fullmatch(title) else cell
                    advice = f"{layout.format_rule('skip', title, listed_cell)} to leave such rows out"
                    if kind is FileKind.ACCOUNTS:
                        advice = (
                            f"a `status` that reflects it, {advice}"
                            if is_flag
                            else f"status = {quote_toml(title)} to respect that value"
                        )
                    raise MatchingError(
                        f"line {chunk.lines[cells.index(cell)]} has {cell!r} under {title!r}, which the import would "
                        f"ignore: under [{kind}] in --mapping, write {advice}, or "
                        f"{layout.format_rule('keep', title, listed_cell)} to import them like all others"
                    )

    def _list_names(self, field: str) -> list[str]:
        source = self.layout.sources.get(field)
        return [self._names[title] for title in source.titles] if source else []

    def _open_csv(self, layout: Layout, encoding: str | None) -> list[str]:
        def rank(header: HeaderRow) -> tuple[int, int, int]:
            titles = list(map(normalize_title, header.cells))
            completed = layout.complete(titles)
            return len(completed.find_missing(titles)), header.number, -len(completed.sources)

        data = _FileOnDisk(self.path)
        self._text = decode_file(data, encoding, self._dialect.sheet)
        require_short_lines(data, data.line_end)
        candidates = list_header_candidates(self._text, self._dialect)
        self._header = min(candidates, key=rank, default=HeaderRow(",", 0, [], []))
        return self._header.cells

    def _find_title(self, *fields: str) -> str | None:
        sources = self.layout.sources
        return next((title for field in fields if field in sources for title in sources[field].titles), None)

    def _read_csv(self, report: Callable[[str], None], tally: LineTally) -> Iterator[Chunk]:
        titles, amount_title = self._all_titles, self._find_title("amount", "balance", "overdraft")
        rules = TableRules(
            allows_repeated_header=True,
            allows_padding=False,
            # Any text is a valid account, whereas a part of another row fails to parse.
            allows_fragments=self.layout.kind is not FileKind.ACCOUNTS,
        )
        if self._header.separator == "," and amount_title and amount_title != titles[-1]:
            is_text_next = titles[titles.index(amount_title) + 1] == self._find_title("description")
            detector = SplitAmountDetector(titles, amount_title, has_numbers=not is_text_next)
            sample = TableReader(self._text, self._header, titles, rules, (amount_title, detector.next_title))
            with suppress(MatchingError):  # The pass below reports malformed rows.
                for row in islice(sample.read_rows(), SPLIT_AMOUNT_SAMPLE_ROWS):
                    detector.observe(row)
            detector.require_no_split_amount()
        reader = TableReader(
            self._text, self._header, titles, rules._replace(text_titles=self._text_titles), self._names
        )
        reader.skipped = tally.skipped
        for lines, columns, _ in reader.read_chunks(report):
            yield Chunk(lines, columns, self.layout)
        tally.line_count = reader.line_count

    def _read_parquet(self, reader: ParquetReader, tally: LineTally) -> Iterator[Chunk]:
        for numbers, columns in reader.read_chunks(list(self._names.values())):
            tally.line_count += len(numbers)
            cleared = {
                title: clear_nulls(cells, numbers, title, self._dialect, is_text=title in self._text_titles)
                for title, cells in zip(self._names, columns, strict=True)
            }
            yield Chunk(numbers, cleared, self.layout)
