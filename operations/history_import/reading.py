"""Reads the files of one run, and reports every row that cannot be parsed or that is out of order."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import TIMESTAMP, Flag, as_records
from operations.common.output import report_progress
from operations.files.column_check import UnprovenRowsError
from operations.files.errors import MatchingError, list_details
from operations.files.input_files import InputFileError
from operations.files.table_reader import CHUNK_ROWS
from operations.history_import.column_check import check_columns
from operations.history_import.entries import EntryConverter, continue_entries
from operations.history_import.footers import FooterFilter
from operations.history_import.mapping import FileKind, Layout
from operations.history_import.problems import Problems, format_location
from operations.history_import.relay_export import RelayExport
from operations.history_import.report import RowSources, SourceFile
from operations.history_import.rows import AccountDirectory, Accounts, EncodedRows, RowEncoder
from operations.history_import.tables import Chunk, FileFormats, Table
from operations.history_import.times import FileOrder, Times

NEWEST_FIRST: Final = "newest-first"
HISTORY_KINDS: Final = (FileKind.TRANSFERS, FileKind.ENTRIES)
_NUMBER_MAX: Final = (1 << 64) - 1


class ImportFiles(NamedTuple):
    """The input of one run."""

    paths: Mapping[FileKind, Sequence[Path]]
    layouts: Mapping[FileKind, Layout]
    formats: FileFormats = FileFormats()
    sorts: bool = False
    """Whether a file of transfers may be out of time order."""
    order: str | None = None
    """"oldest-first" or "newest-first", or None if the user has not said which."""
    mirrored: str | None = None
    """"merge" or "keep" for rows that mirror each other, or None to refuse them."""
    allows_overdrafts: bool = False


class _OrderCheck:
    """Checks the order of the rows in one file of transfers."""

    def __init__(self, files: ImportFiles, path: Path, problems: Problems) -> None:
        self._files, self._path, self._problems = files, path, problems
        self._previous_ns, self._previous_line, self._is_linked = 0, 0, False
        self._rises, self._falls, self._tie = 0, 0, ""
        self._last_number, self._has_falling_ids = _NUMBER_MAX, True

    def add(self, lines: Sequence[int], encoded: EncodedRows) -> None:
        times: Times = encoded.rows[:, TIMESTAMP].astype(np.int64)
        steps = np.diff(times, prepend=self._previous_ns or times[0])
        links = np.append(self._is_linked, as_records(encoded.rows)["flags"] & Flag.LINKED != 0)
        for index in np.flatnonzero(links[:-1] & (steps != 0)).tolist():
            self._add_problem(
                lines[index], "the previous row is linked to this row, but has another time: correct either"
            )
        is_reversed = self._files.order == NEWEST_FIRST
        for index in () if self._files.sorts else np.flatnonzero(steps > 0 if is_reversed else steps < 0).tolist():
            self._add_problem(
                lines[index],
                "the row is booked after the previous row: omit --order newest-first, or pass --sort"
                if is_reversed
                else "the row is booked before the previous row: pass --order newest-first if the file starts with "
                "its newest row, and otherwise --sort",
            )
        self._rises, self._falls = self._rises + int((steps > 0).sum()), self._falls + int((steps < 0).sum())
        is_tie = (steps == 0) & ~links[:-1]
        is_tie[0] &= bool(self._previous_ns)
        if not self._tie and is_tie.any():
            index = int(is_tie.argmax())
            self._tie = f"lines {lines[index - 1] if index else self._previous_line} and {lines[index]}"
        if self._has_falling_ids:
            self._compare_ids(encoded.rows[~links[:-1], :2].view(">u8"))
        self._previous_ns, self._previous_line, self._is_linked = times.item(-1), lines[-1], links.item(-1)

    def _compare_ids(self, ids: npt.NDArray[np.uint64]) -> None:
        """Record whether the next ids, shape (n, 2), continue a series of falling numbers."""
        numbers = np.append(np.uint64(self._last_number), ids[:, 1])
        self._has_falling_ids = bool(not ids[:, 0].any() and (numbers[1:] < numbers[:-1]).all())
        self._last_number = numbers.item(-1)

    def finish(self, report: Callable[[str], None]) -> None:
        if self._is_linked:
            self._add_problem(self._previous_line, "the last row is linked to no further row: empty its `linked`")
        if self._files.order is not None or not self._tie:
            return
        has_one_time = not (self._rises or self._falls)
        if has_one_time and not self._has_falling_ids:
            report(
                f"{self._path}: all rows have the same time, and are booked from top to bottom: pass --order "
                "newest-first if the file starts with its newest row"
            )
        elif has_one_time or (self._files.sorts and self._falls >= self._rises):
            self._problems.add(
                str(self._path),
                f"{self._tie} have the same time, and the file seems to start with its newest row, so either could be "
                "the earlier one: pass --order newest-first to book the lower line first, or --order oldest-first",
            )

    def _add_problem(self, line: int, message: str) -> None:
        self._problems.add(format_location(self._path, line), message)


class FileReader:
    """Reads the files of one run, and records where each row came from. Its methods may raise `BadRows`."""

    def __init__(
        self, files: ImportFiles, directory: AccountDirectory, problems: Problems, report: Callable[[str], None]
    ) -> None:
        """Prepare to read `files`. `report` receives notes for the user."""
        self._files, self._directory, self._problems, self._report = files, directory, problems, report
        self.sources, self.latest_ns = RowSources(), 0
        """`latest_ns` is the latest time of all transfers so far."""
        self._unmapped_tables, self._mapped_kinds = list[Table](), set[FileKind]()
        self._exports = {kind: RelayExport(paths, kind) for kind, paths in files.paths.items()}

    def read_rows(self, kind: FileKind) -> Iterator[tuple[int, Layout, EncodedRows]]:
        """Yield the good rows of all files of one kind, each part with the number of its first row and its layout."""
        for path in self._files.paths.get(kind, ()):
            with self._report_malformed(path), report_progress(f"Reading {kind}", None, "rows") as advance:
                file, table, encoder, chunks = self._open(path, kind)
                order_check = _OrderCheck(self._files, path, self._problems)
                chunks = FooterFilter(table, self._problems).filter(chunks)
                if kind is FileKind.ENTRIES:
                    chunks = self._convert_entries(file, table, chunks)
                encode = encoder.encode_accounts if kind is FileKind.ACCOUNTS else encoder.encode_transfers
                for lines, encoded in self._parse_chunks(path, chunks, encode):
                    if kind in HISTORY_KINDS:
                        order_check.add(lines, encoded)
                        self.latest_ns = int(encoded.rows[:, TIMESTAMP].max(initial=self.latest_ns))
                    self.sources.add_lines(lines)
                    yield file.numbers.stop - len(lines), table.layout, encoded
                    advance(len(lines))
                order_check.finish(self._report)

    def read_balances(self) -> Iterator[tuple[Path, Sequence[int], Accounts, list[int]]]:
        """Yield the lines, the accounts and the balances in minor units of all files of balances."""
        for path in self._files.paths.get(FileKind.BALANCES, ()):
            with self._report_malformed(path):
                file, _, encoder, chunks = self._open(path, FileKind.BALANCES)
                for lines, (accounts, balances) in self._parse_chunks(path, chunks, encoder.read_balances):
                    file.skipped["compared"].extend(lines)
                    yield path, lines, accounts, balances
                if not file.skipped["compared"]:
                    self._problems.add(str(path), "the file lists no balance, so it checks nothing: export it again")

    def require_used_mapping(self, kind: FileKind, *, is_optional: bool = False) -> None:
        """Report the files of a kind that were read without the mapping, although it was probably meant for them."""
        for table in (table for table in self._unmapped_tables if table.layout.kind is kind):
            may_hide_status = self._files.layouts[kind].decisions.skipped and table.ignored_columns
            if may_hide_status or not (is_optional or kind in self._mapped_kinds):
                self._problems.add(
                    str(table.path),
                    f"the file has no column {table.missing_titles[0]!r}, which the mapping needs: correct [{kind}] in "
                    "--mapping, or remove that table if it is not meant for this file",
                )
            else:
                self._report(f"{table.path}: the file has no column of the mapping, and is read by its own titles")

    @contextmanager
    def _report_malformed(self, path: Path) -> Iterator[None]:
        try:
            yield
        except (MatchingError, InputFileError) as error:
            self._problems.add(str(path), f"{error} (the rest of this file was not checked)", list_details(error))

    def _open(self, path: Path, kind: FileKind) -> tuple[SourceFile, Table, RowEncoder, Iterator[Chunk]]:
        file, export = self.sources.add_file(path, kind), self._exports[kind].open(path)
        table = Table(path, self._files.layouts[kind], self._files.formats, export)
        if export:
            # Each group numbers its own events, so only their times order the transfers of several groups.
            self._files = self._files._replace(sorts=True, order="oldest-first")
        if table.proposed_lines:
            self._report(f"{path}: reading the file with this mapping, which you can save for --mapping:")
            for line in table.proposed_lines:
                self._report(f"  {line}")
        if table.ignored_columns:
            self._report(f"{path}: ignoring the columns {', '.join(table.ignored_columns)}")
        if table.missing_titles:
            self._unmapped_tables.append(table)
        else:
            self._mapped_kinds.add(kind)
        try:
            if export is None:
                check_columns(table, self._files.formats, self._directory)
        except UnprovenRowsError as error:
            if kind not in HISTORY_KINDS or not self._files.paths.get(FileKind.BALANCES):
                raise
            self._problems.add_doubt(str(path), str(error), list_details(error))
        order = FileOrder(not self._files.sorts and self._files.order != NEWEST_FIRST, self.latest_ns)
        encoder = RowEncoder(table, self._files.formats, self._directory, order, time.time_ns())
        return file, table, encoder, table.read_chunks(partial(self._problems.add, str(path)), file)

    def _convert_entries(self, file: SourceFile, table: Table, chunks: Iterable[Chunk]) -> Iterator[Chunk]:
        """Yield the transfers of a file's entries. Each transfer counts as coming from its entry's first line."""
        converter, number = EntryConverter(table, self._files.formats, self._directory), file.numbers.start
        parsed_lines = chain.from_iterable(
            lines for _, lines in self._parse_chunks(file.path, chunks, converter.parse_lines)
        )
        first_lines, rows, expected_problems = list[int](), list[tuple[str, ...]](), len(self._problems)
        for _, group in groupby(continue_entries(parsed_lines), attrgetter("entry")):
            lines = list(group)
            try:
                legs = converter.build_rows(lines)
            except ValueError as error:
                if len(self._problems) == expected_problems:  # Otherwise the entry may be missing a bad line.
                    self._problems.add(format_location(file.path, lines[0].line), str(error))
                    expected_problems = len(self._problems)
                continue
            for line in lines:
                if legs and (line.debit or line.credit):
                    file.entry_lines.append(line.line)
                    file.entry_numbers.append(number)
                else:
                    file.skipped["without effect on any balance"].append(line.line)
            first_lines += [lines[0].line] * len(legs)
            rows += legs
            number += len(legs)
            if len(rows) >= CHUNK_ROWS:
                yield converter.build_chunk(first_lines, rows)
                first_lines, rows = [], []
        if rows:
            yield converter.build_chunk(first_lines, rows)

    def _parse_chunks[T](
        self, path: Path, chunks: Iterable[Chunk], parse: Callable[[Chunk], T]
    ) -> Iterator[tuple[Sequence[int], T]]:
        """Yield the line numbers and the parsed form of all good rows. A chunk is halved until a bad row is alone."""
        for chunk in chunks:
            try:
                parsed = parse(chunk)
            except ValueError as error:
                if (count := len(chunk.lines)) == 1:
                    self._problems.add(format_location(path, chunk.lines[0]), str(error))
                    continue
                masks = ([(index < count // 2) == is_first for index in range(count)] for is_first in (True, False))
                yield from self._parse_chunks(path, map(chunk.select, masks), parse)
            else:
                yield chunk.lines, parsed
