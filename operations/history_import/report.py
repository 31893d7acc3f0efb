"""Accounts for every line of an import's files, and totals the imported amounts."""

from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import AMOUNT, Kind, Words, as_records
from engine.core.settings import Ledger
from engine.exit_codes import ExitCode, require
from operations.common.values import format_amount
from operations.history_import.mapping import FileKind
from operations.history_import.problems import format_location
from operations.history_import.tables import LineTally

RANGES_SHOWN_MAX: Final = 8
_PAYMENT_KINDS: Final = {"transfers": (Kind.POST, Kind.REVERSE), "holds": (Kind.RESERVE,)}


class LineGroup(msgspec.Struct):
    """The lines of a file that had the same outcome."""

    outcome: str
    count: int
    lines: str
    """The lines' numbers, as in "2-5, 9"."""


class FileReport(msgspec.Struct):
    """The outcome of every line of one file. The counts of the groups add up to `lines`."""

    path: str
    lines: int
    groups: list[LineGroup]


class ForcedRow(msgspec.Struct):
    """A transfer or hold of an earlier run that exceeds a balance limit after the history was written again."""

    id: str
    booked_at: str
    debit: str
    credit: str
    amount: str


class ChangedValueDate(msgspec.Struct):
    """A row that was merged into the other side of its payment, and thereby got that side's value date."""

    row: str
    value_date: str
    kept_row: str
    kept_value_date: str


class ImportReport(msgspec.Struct):
    """The details of one run."""

    files: list[FileReport] = []
    totals: dict[str, dict[str, str]] = {}
    """The sums of the new transfers and of the new holds in major units, by ledger code."""
    forced_earlier_rows: list[ForcedRow] = []
    changed_value_dates: list[ChangedValueDate] = []
    notes: list[str] = []

    def format_lines(self) -> Iterator[str]:
        """Yield the report as text, with the first line numbers of each group."""
        for file in self.files:
            yield f"{file.path}: {file.lines} {'line' if file.lines == 1 else 'lines'}"
            for group in file.groups:
                ranges = group.lines.split(", ", RANGES_SHOWN_MAX)
                ranges[RANGES_SHOWN_MAX:] = ["... (--json lists all)"] * (len(ranges) > RANGES_SHOWN_MAX)
                yield f"  {group.count} {group.outcome}: {'line' if group.count == 1 else 'lines'} {', '.join(ranges)}"
        yield from _shorten(
            f"forced beyond a balance limit: {row.id} of an earlier run, {row.amount} from {row.debit} to {row.credit} "
            f"at {row.booked_at}"
            for row in self.forced_earlier_rows
        )
        yield from self.notes
        yield from _shorten(
            f"{change.row}: the value date {change.value_date} becomes {change.kept_value_date}, "
            f"as in {change.kept_row}"
            for change in self.changed_value_dates
        )
        for code, totals in self.totals.items():
            yield from (f"total of the new {name}: {total} {code}" for name, total in totals.items())


class SourceFile(LineTally):
    """One file of a run, with the lines that its rows came from."""

    def __init__(self, path: Path, kind: FileKind, first_number: int) -> None:
        super().__init__()
        self.path, self.kind, self.numbers = path, kind, range(first_number, first_number)
        self.entry_lines, self.entry_numbers = array("I"), array("q")
        """For a file of entries, each line that has an amount, and the number of its entry's first transfer."""


class RowSources:
    """The files and lines of a run's rows, which are numbered in the order in which they were read."""

    def __init__(self) -> None:
        self.files, self.lines = list[SourceFile](), array("I")

    def add_file(self, path: Path, kind: FileKind) -> SourceFile:
        """Start the next file."""
        self.files.append(SourceFile(path, kind, len(self.lines)))
        return self.files[-1]

    def add_lines(self, lines: Sequence[int]) -> None:
        """Record the lines of the current file's next rows."""
        self.lines.fromlist(list(lines))
        self.files[-1].numbers = range(self.files[-1].numbers.start, len(self.lines))

    def locate(self, number: int) -> str:
        """Name the file and the line of a row."""
        file = self.files[bisect_right(self.files, number, key=lambda file: file.numbers.start) - 1]
        return format_location(file.path, self.lines[number])

    def build_reports(self, outcomes: npt.NDArray[np.uint8], names: Sequence[str]) -> list[FileReport]:
        """Describe all files, given each row's outcome as an index into `names`.

        Raises `EngineStopped` if a line has no outcome, which would be a bug.
        """
        reports = []
        for file in self.files:
            numbers: slice | npt.NDArray[np.int64] = slice(file.numbers.start, file.numbers.stop)
            lines = np.frombuffer(self.lines, np.uint32)[numbers]
            if file.kind is FileKind.ENTRIES:
                lines, numbers = np.frombuffer(file.entry_lines, np.uint32), np.frombuffer(file.entry_numbers, np.int64)
            groups = {name: lines[outcomes[numbers] == index] for index, name in enumerate(names)}
            groups |= {reason: np.sort(np.frombuffer(skipped, np.uint32)) for reason, skipped in file.skipped.items()}
            line_groups = [
                LineGroup(name, len(part), _format_ranges(part)) for name, part in groups.items() if len(part)
            ]
            require(
                sum(group.count for group in line_groups) == file.line_count,
                ExitCode.FAILED,
                f"not all {file.line_count} lines of {file.path} are accounted for: report this bug",
            )
            reports.append(FileReport(str(file.path), file.line_count, line_groups))
        return reports


class LedgerTotals:
    """Adds up the amounts of transfers and of holds per ledger."""

    def __init__(self) -> None:
        self._totals = Counter[tuple[int, str]]()

    def add(self, rows: Words) -> None:
        """Add rows of any kind, shape (n, 16)."""
        fields, digits = as_records(rows), rows[:, AMOUNT : AMOUNT + 2].view(np.uint32)
        for name, kinds in _PAYMENT_KINDS.items():
            is_of_kind = np.isin(fields["kind"], kinds)
            for ledger in np.unique(fields["ledger"][is_of_kind]).tolist():
                sums = digits[is_of_kind & (fields["ledger"] == ledger)].sum(axis=0, dtype=np.uint64).tolist()
                self._totals[ledger, name] += sum(total << 32 * index for index, total in enumerate(sums))

    def format(self, ledgers: Mapping[int, Ledger]) -> dict[str, dict[str, str]]:
        """Return the value of `ImportReport.totals`."""
        totals = dict[str, dict[str, str]]()
        for (number, name), total in sorted(self._totals.items(), key=lambda item: (item[0][0], item[0][1] == "holds")):
            totals.setdefault(ledgers[number].code, {})[name] = format_amount(total, ledgers[number].scale)
        return totals


def _shorten(lines: Iterator[str]) -> Iterator[str]:
    yield from islice(lines, RANGES_SHOWN_MAX)
    if next(lines, None):
        yield "... (--json lists all)"


def _format_ranges(lines: npt.NDArray[np.uint32]) -> str:
    breaks = np.flatnonzero(np.diff(lines) != 1)
    ranges = zip(lines[np.append(0, breaks + 1)].tolist(), lines[np.append(breaks, -1)].tolist(), strict=True)
    return ", ".join(f"{first}-{last}" if first < last else str(first) for first, last in ranges)
