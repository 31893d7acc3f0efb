"""Finds the payments that appear in the statements of both their accounts, also across runs.

Two rows *mirror* each other if one is a debit in the payer's statement, the other is a credit of the same amount in the
payee's statement, and their times are at most `MIRROR_DAYS` apart. Each row mirrors at most one other row. A merge
keeps the debit row, unless an earlier run imported the credit row.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from datetime import UTC, date, datetime, tzinfo
from itertools import groupby
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from xxhash import xxh3_64_intdigest

from engine.core.business_days import DAY_NS
from engine.core.formats.records import AMOUNT, DEBIT, Kind, Words, as_records
from engine.host.paths import exists
from operations.history_import.repeats import EARLIER_RUN
from operations.history_import.spool import BatchFiles, read_sections, write_sections

MIRROR_DAYS: Final = 7
_SECTION_ROWS: Final = 1 << 20
_OPEN, _PAIRED, _DROPPED = range(3)
_SIDE: Final = np.dtype(
    [
        ("payment", "<u8"),
        ("row", "<u8"),
        ("time", "<i8"),
        ("value_date", "<i8"),
        ("number", "<i8"),
        ("is_debit", "?"),
        ("state", "u1"),
    ]
)
"""One row of a statement. `payment` hashes its accounts and amount, and `row` also hashes its id and side."""


class MirrorPair(NamedTuple):
    """The numbers of two rows that mirror each other."""

    dropped: int
    kept: int
    """The row that a merge books, which may be `EARLIER_RUN`."""
    value_dates: tuple[date, date] | None
    """The value dates of the dropped and the kept row, if they differ."""


class MirrorFinder:
    """Collects the rows of all files that have the form of a statement."""

    def __init__(self, earlier_batches: Sequence[BatchFiles]) -> None:
        paths = [batch.statement_rows for batch in earlier_batches[-1:] if exists(batch.statement_rows)]
        self._sides = bytearray().join(section for path in paths for section in read_sections(path))

    def add(self, rows: Words, are_debits: npt.NDArray[np.bool_], first_number: int) -> None:
        """Record rows, shape (n, 16). `are_debits` says whether each is a debit of the statement's account."""
        fields, sides = as_records(rows), np.zeros(len(rows), _SIDE)
        keys = np.column_stack((rows[:, DEBIT : AMOUNT + 2], fields["kind"] == Kind.RESERVE, rows[:, :2], are_debits))
        is_reversal = fields["kind"] == Kind.REVERSE
        keys[is_reversal, :4] = keys[is_reversal][:, [2, 3, 0, 1]]
        for name, columns in (("payment", keys[:, :7]), ("row", keys)):
            packed = np.ascontiguousarray(columns).view(f"V{8 * columns.shape[1]}").ravel().tolist()
            sides[name] = list(map(xxh3_64_intdigest, packed))
        sides["time"], sides["is_debit"] = fields["timestamp"], are_debits
        sides["value_date"] = fields["effective_at"]
        sides["number"] = first_number + np.arange(len(rows))
        self._sides += sides.tobytes()

    def resolve(
        self, batch: BatchFiles, zone: tzinfo, *, merges: bool
    ) -> tuple[list[MirrorPair], npt.NDArray[np.int64]]:
        """Pair the rows, and save them for the next run.

        Return the new pairs, and the numbers of the rows to leave out. Booking times count as days of `zone`.
        """
        all_sides, pairs = np.frombuffer(self._sides, _SIDE), list[MirrorPair]()
        _, firsts, indexes = np.unique(all_sides["row"], return_index=True, return_inverse=True)
        sides = all_sides[firsts]
        numbers, states, value_dates_ns, times_ns = (sides[name] for name in ("number", "state", "value_date", "time"))
        for debit, credit in _pair_sides(sides):
            dropped, kept = (debit, credit) if numbers[credit] == EARLIER_RUN else (credit, debit)
            states[dropped], states[kept] = _DROPPED if merges else _PAIRED, _PAIRED
            first, second = ((value_dates_ns.item(index), times_ns.item(index)) for index in (dropped, kept))
            value_dates = _compare_value_dates(first, second, zone)
            pairs.append(MirrorPair(numbers.item(dropped), numbers.item(kept), value_dates))
        dropped_numbers = all_sides["number"][(states[indexes] == _DROPPED) & (all_sides["number"] != EARLIER_RUN)]
        numbers[:] = EARLIER_RUN
        starts = range(0, len(sides), _SECTION_ROWS)
        write_sections(batch.statement_rows, (sides[start : start + _SECTION_ROWS].tobytes() for start in starts))
        return sorted(pairs), dropped_numbers


def _compare_value_dates(first: tuple[int, int], second: tuple[int, int], zone: tzinfo) -> tuple[date, date] | None:
    """Return the value dates of two rows if they differ, given each row's value date or 0, and its booking time."""
    if (first[0] or first) == (second[0] or second):
        return None
    first_day, second_day = (
        # A value date without a time is midnight UTC in every zone.
        datetime.fromtimestamp(
            (value_ns or time_ns) // 10**9, UTC if value_ns and not value_ns % DAY_NS else zone
        ).date()
        for value_ns, time_ns in (first, second)
    )
    return None if first_day == second_day else (first_day, second_day)


def _pair_sides(sides: npt.NDArray[np.void]) -> Iterator[tuple[int, int]]:
    """Yield the indexes of each debit and the credit that mirrors it. Equal times are paired first."""
    is_open, payments = sides["state"] == _OPEN, sides["payment"]
    shared = np.intersect1d(payments[is_open & sides["is_debit"]], payments[is_open & ~sides["is_debit"]])
    candidates = np.flatnonzero(is_open & np.isin(payments, shared))
    candidates = candidates[np.lexsort([sides[name][candidates] for name in ("number", "time", "payment")])]
    for _, group in groupby(candidates, payments.item):
        unpaired = [(int(index), int(sides["time"][index]), bool(sides["is_debit"][index])) for index in group]
        for distance_ns in (0, MIRROR_DAYS * DAY_NS):
            waiting, paired = defaultdict[bool, deque[tuple[int, int]]](deque), set[int]()
            for index, time_ns, is_debit in unpaired:
                others = waiting[not is_debit]
                while others and time_ns - others[0][1] > distance_ns:
                    others.popleft()
                if others:
                    other = others.popleft()[0]
                    paired |= {index, other}
                    yield (index, other) if is_debit else (other, index)
                else:
                    waiting[is_debit].append((index, time_ns))
            unpaired = [side for side in unpaired if side[0] not in paired]
