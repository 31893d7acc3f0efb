"""Parses the dates and times of an exported file. A bad cell raises `ValueError` with a message for the user."""

import re
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta, tzinfo
from itertools import repeat
from operator import floordiv, itemgetter, sub
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

import numpy as np
import numpy.typing as npt

from operations.files.dates import (
    EPOCH,
    detect_date_order,
    has_ambiguous_order,
    is_epoch_time,
    parse_time,
    require_no_compact_times,
)
from operations.files.errors import MatchingError
from operations.history_import.mapping import Column
from operations.history_import.tables import FileFormats, Table

Times = npt.NDArray[np.int64]
DAY_START_NS: Final = 1000
"""The time after midnight at which a row is booked. A balance as of midnight covers that whole microsecond."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_QUARTER_HOUR_NS: Final = 900 * 10**9
"""Every midnight and every change of the clocks falls on a multiple of this time."""
_YEARS: Final = range(1971, 2262)
_ISO_SEPARATORS: Final = itemgetter(slice(4, 14, 3))
_ISO_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_SERIAL_DIGITS: Final = 5
"""The length of a spreadsheet's day number, which `parse_time` explains."""
_UTC_SUFFIXES: Final = ("Z", "UTC", "GMT")


class FileOrder(NamedTuple):
    """The facts that place a file's transfers in time, apart from their cells."""

    is_ascending: bool
    earlier_files_end_ns: int
    """The latest time of the earlier runs, and of this run's earlier files of transfers."""


class TimeColumn:
    """Parses one column of dates or times to nanoseconds UTC, with the precision of a microsecond.

    Midnight counts as a date without a time, because spreadsheets, data frames and Oracle write dates that way.
    """

    def __init__(self, table: Table, field: str, formats: FileFormats) -> None:
        """Prepare to parse `field`. Raises `MatchingError` if its times could be in two zones."""
        source = table.layout.sources.get(field)
        self._zone: tzinfo = ZoneInfo(source.zone) if source and source.zone else formats.zone or UTC
        self._table, self._field, self._last_ns = table, field, 0
        self._pattern = formats.dates if "%" in (formats.dates or "") else None
        self._order = None if self._pattern else formats.dates
        self._is_iso_allowed = "%Y-%d" not in (self._pattern or "")
        if source and not source.zone and self._zone.utcoffset(None) != timedelta() and table.has_zoneless_times(field):
            raise MatchingError(
                f"{field} has the type INT96, whose times could be in UTC or in {self._zone}: under "
                f'[{table.layout.kind}] in --mapping, write {field} = {{ column = "{source.column}", zone = "UTC" }}, '
                f'or zone = "{self._zone}"'
            )

    def parse(self, cells: Column) -> Times:
        """Return the times, with 0 for an empty cell. Raises `MatchingError` if the order of dates is ambiguous."""
        if self._is_iso_allowed and set(map(_ISO_SEPARATORS, cells)) <= {"-- :", "--T:"}:
            with suppress(ValueError, TypeError):  # The code below handles mixed formats, and explains bad cells.
                if int(min(cells)[:4]) in _YEARS and int(max(cells)[:4]) in _YEARS:
                    return self._parse_iso_times(cells)
        return self._parse_distinct(cells)

    def parse_bookings(self, cells: Column, order: FileOrder) -> Times:
        """Parse the file's next times, and use their order to place the local times of an hour that occurs twice."""
        times = self.parse(cells)
        if not order.is_ascending:
            self._require_unambiguous(cells, times, "put the oldest row first and omit --sort and --order")
            return times
        if not self._last_ns and times[0] < order.earlier_files_end_ns:
            self._require_unambiguous(cells[:1], times[:1], "let the file start before that hour")
        if (np.diff(times, prepend=self._last_ns) < 0).any():
            for index, time_ns in enumerate(times.tolist()):
                if 0 < time_ns < self._last_ns <= (second_ns := self._parse(cells[index], fold=1)):
                    times[index] = second_ns
                self._last_ns = times.item(index)
        self._last_ns = times.item(-1)
        return times

    def _parse_distinct(self, cells: Column) -> Times:
        times = {cell: self._parse(cell) if cell else 0 for cell in set(cells)}
        return np.fromiter(map(times.__getitem__, cells), np.int64, len(cells))

    def _parse_iso_times(self, cells: Column) -> Times:
        """Parse times without running Python code per cell. Raises `TypeError` if only some have an offset."""
        parsed = list(map(datetime.fromisoformat, cells))
        durations = map(sub, parsed, repeat(_EPOCH if parsed[0].tzinfo else _EPOCH.replace(tzinfo=None)))
        times = np.fromiter(map(floordiv, durations, repeat(_MICROSECOND)), np.int64, len(parsed)) * 1000
        if not parsed[0].tzinfo and self._zone.utcoffset(None) != timedelta():
            _, firsts, indexes = np.unique(times // _QUARTER_HOUR_NS, return_index=True, return_inverse=True)
            examples = [parsed[index] for index in firsts.tolist()]
            if any(self._is_skipped_time(example) and example.time() != time.min for example in examples):
                raise ValueError
            offsets = map(floordiv, map(self._zone.utcoffset, examples), repeat(_MICROSECOND))
            times -= np.fromiter(offsets, np.int64, len(examples))[indexes] * 1000
        if len(round_indexes := np.flatnonzero(times % _QUARTER_HOUR_NS == 0)):
            times[round_indexes] = self._parse_distinct([cells[index] for index in round_indexes.tolist()])
        return times

    def _is_skipped_time(self, local: datetime) -> bool:
        first, second = self._zone.utcoffset(local), self._zone.utcoffset(local.replace(fold=1))
        return first is not None and second is not None and first < second

    def _require_unambiguous(self, cells: Column, times: Times, advice: str) -> None:
        if self._zone.utcoffset(None) is not None:  # The zone's offset never changes.
            return
        for cell, time_ns in dict(zip(cells, times.tolist(), strict=True)).items():
            if cell and self._parse(cell, fold=1) != time_ns:
                raise ValueError(
                    f"{self._field} {cell!r} is ambiguous, because the clocks of {self._zone} changed in that hour: "
                    f"add its UTC offset, or {advice}"
                )

    def _parse(self, text: str, fold: int = 0) -> int:
        parsed = self._parse_text(text)
        if parsed.year not in _YEARS:
            raise ValueError(f"{self._field} {text!r} is not within the years {_YEARS[0]} to {_YEARS[-1]}: correct it")
        local = parsed if parsed.tzinfo is None or parsed.time() == time.min else parsed.astimezone(self._zone)
        if local.time() == time.min:
            # The engine encodes a value date as midnight UTC in every zone.
            midnight = local.replace(tzinfo=UTC if self._field == "value_date" else local.tzinfo or self._zone)
            return (midnight - _EPOCH) // _MICROSECOND * 1000 + DAY_START_NS * (self._field == "booked_at")
        if parsed.tzinfo is None:
            if self._zone.utcoffset(None) is None and self._is_skipped_time(parsed):
                raise ValueError(
                    f"{self._field} {text!r} never occurred in {self._zone}, because the clocks skipped that hour: "
                    "check whether --zone is the file's zone, or add the time's UTC offset"
                )
            parsed = parsed.replace(tzinfo=self._zone, fold=fold)
        return (parsed - _EPOCH) // _MICROSECOND * 1000

    def _parse_text(self, text: str) -> datetime:
        if self._is_iso_allowed and (_ISO_SEPARATORS(text) in ("-- :", "--T:") or _ISO_DATE.fullmatch(text)):
            with suppress(ValueError):
                return datetime.fromisoformat(text)
        if self._pattern:
            try:
                parsed = datetime.strptime(text, self._pattern)
            except ValueError as error:
                raise ValueError(
                    f"{self._field} {text!r} does not fit --dates {self._pattern}: correct either"
                ) from error
            return parsed.replace(tzinfo=UTC) if not parsed.tzinfo and text.upper().endswith(_UTC_SUFFIXES) else parsed
        is_epoch = self._order == EPOCH or is_epoch_time(text)
        if text.isdecimal() and not is_epoch and len(text) not in (_SERIAL_DIGITS, len("yyyymmdd")):
            raise ValueError(
                f"{self._field} {text!r} has an unknown format: pass a pattern such as --dates %y%m%d, or --dates "
                f"{EPOCH} for seconds or milliseconds since 1970"
            )
        if self._order is None and (is_epoch or has_ambiguous_order(text)):
            try:
                require_no_compact_times(self._table.read_column(self._field))
                self._order = detect_date_order(self._table.read_column(self._field))
            except ValueError as error:
                raise MatchingError(f"{self._field}, {error}") from error
        try:
            return parse_time(text, self._order or "dmy")
        except ValueError as error:
            raise ValueError(f"{self._field} {error}") from error
