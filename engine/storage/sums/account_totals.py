"""Adds up one group's selected accounts at the start and at the end of a period, by ledger, code and level.

The totals of each account come from a copy of the account table (`account_copy`), minus the entries that are too late.
A view run whose entries are all too late is subtracted as a whole (`run_totals`), and the remaining entries are read
from the journal. If that would cost more than one lookup per account in the read models, the lookups are used instead.

Every function may run on any thread that may read the store, and calls `pause` between short steps.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import FLAGS_WORD, ID, LEDGER_WORD, Words
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_32, Mask
from engine.core.kernel.u128 import ONE, add, is_less, subtract
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.jit import entry, helper
from engine.storage.journal.journal import Journal
from engine.storage.sums.account_copy import AccountTotalsCopy, allocate_totals, get_account_rows, release_totals
from engine.storage.sums.account_selection import NOT_SELECTED, AccountSelection, TooManyLines
from engine.storage.sums.entry_sums import MovementExtractor
from engine.storage.views.index.block_rows import describe_spans
from engine.storage.views.index.run_list import ViewRunInfo
from engine.storage.views.index.run_totals import RunTotals
from engine.storage.views.index.tail import Movements
from engine.storage.views.queries.query_types import SideTotals, StatementBasis, decode_side_totals, encode_side_totals
from engine.storage.views.views import Views

LINES_MAX: Final = 1 << 14
"""Maximum number of combinations of ledger, code and level in one group's sums."""
STEP_BYTES: Final = 512 << 10
"""Bytes of journal blocks that are read between two pauses."""
LOOKUP_COST_ROWS: Final = 1000
RUN_COST_ROWS: Final = 200
"""One account's lookup takes as long as reading `LOOKUP_COST_ROWS` journal rows, plus this many per view run."""
_LEVEL_BITS: Final = np.uint64(16)
_SUM_WORDS: Final = 3
_SUM_COUNT: Final = 5

Pause = Callable[[], None]


class Period(NamedTuple):
    """The entries that a total covers. All times are inclusive."""

    basis: StatementBasis
    before_ns: int | None
    """The last time before the period, or None if the period has no start."""
    until_ns: int
    booked_until_ns: int
    """Entries that were booked later never count. The group must have decided all transfers up to this time."""


class LineKey(NamedTuple):
    """Identifies the accounts of one line."""

    ledger: int
    code: int
    level_number: int


class LineSums(NamedTuple):
    """The sums over the accounts of one line, in minor units."""

    accounts: int
    opening: SideTotals
    closing: SideTotals
    debit_balance: int
    """Sum of the closing balances of the accounts with more debits than credits, as a positive number."""


class BucketSums(NamedTuple):
    """This group's part of a split account. Its side is known only after all parts have been added."""

    account: bytes
    key: LineKey
    opening: SideTotals
    closing: SideTotals


class AccountSummer:
    """Computes the sums of one selection of accounts for one period."""

    def __init__(
        self, journal: Journal, ledger_state: LedgerState, selection: AccountSelection, period: Period, pause: Pause
    ) -> None:
        self._journal, self._ledger_state, self._selection = journal, ledger_state, selection
        self._period, self._pause, self._table = period, pause, get_account_rows(ledger_state)
        self.copy = AccountTotalsCopy(len(selection.level_numbers))
        """The caller must copy the `parts` before it calls `add_up`."""
        self.parts, self._selected_count = list[int](), 0
        self._is_summed = np.zeros(self.copy.count, np.bool_)
        self._is_summed[selection.buckets] = True
        for part in range(self.copy.part_count):
            rows = self.copy.slice_part(part)
            self._is_summed[rows] |= selection.level_numbers[rows] != NOT_SELECTED
            if count := np.count_nonzero(self._is_summed[rows]):
                self.copy.allocate_part(part)
                self.parts.append(part)
                self._selected_count += int(count)
            pause()
        self._closing, self._opening = self.copy.posted, allocate_totals(self.copy.count)
        self._targets = [(self._closing, period.until_ns)]
        """Each array of totals, with the time up to which it must include entries."""
        if period.before_ns is not None:
            self._targets.append((self._opening, period.before_ns))
        self._late_starts = self._find_late_starts()

    def add_up(self, views: Views, *, by_code: bool) -> tuple[dict[LineKey, LineSums], list[BucketSums]]:
        """Return the sums of the accounts that are not split, and of each bucket. Raises `TooManyLines`.

        Without `by_code`, all codes are reported as 0. The views must cover every entry of the period.
        """
        ranges = self._find_later_ranges(views)
        lookup_cost = self._selected_count * len(self._targets) * (LOOKUP_COST_ROWS + RUN_COST_ROWS * views.run_count)
        if lookup_cost < sum(map(len, ranges)):
            self._look_up_totals(views)
        else:
            self._undo_later_entries(views, ranges)
        buckets = self._selection.buckets
        bucket_sums = []
        for row, key in zip(buckets.tolist(), self._pack_keys(buckets, by_code=by_code).tolist(), strict=True):
            totals = decode_side_totals(self._opening[row]), decode_side_totals(self._closing[row])
            bucket_sums.append(BucketSums(self._table[row, ID : ID + 2].tobytes(), _unpack_key(key), *totals))
            self._pause()
        self._selection.level_numbers[buckets] = NOT_SELECTED
        lines = self._sum_lines(by_code=by_code)
        release_totals(self._opening, self._pause)
        release_totals(self._closing, self._pause)
        return lines, bucket_sums

    # The totals of each account.

    def _find_late_starts(self) -> dict[int, npt.NDArray[np.int64]]:
        """Return the buckets whose earlier entries another group reports after resharding, by their first position."""
        view, buckets = self._ledger_state.reshard_view, self._selection.buckets
        if view is None or not len(buckets):
            return {}
        positions = view.first_reported_positions(self._table[buckets, ID : ID + 2])
        return {position: buckets[positions == position] for position in set(positions.tolist()) - {0}}

    def _find_later_ranges(self, views: Views) -> list[range]:
        """Return disjoint ranges of journal positions with all entries that the copy has and the totals must omit."""
        period, end = self._period, self.copy.position
        earliest_ns = min(time_ns for _, time_ns in self._targets)
        if period.basis is StatementBasis.BOOKED:  # No row is booked later than it is stored.
            return [range(self._journal.position_after_time(earliest_ns), end)]
        later_runs, tail_position = views.find_runs_dated_after(earliest_ns)
        start = min(tail_position, self._journal.position_after_time(period.booked_until_ns), end)
        return [*(range(run.first_position, min(run.end_position, start)) for run in later_runs), range(start, end)]

    def _undo_later_entries(self, views: Views, ranges: list[range]) -> None:
        """Turn the copied totals into the closing totals, and compute the opening totals from them too."""
        if self._period.before_ns is not None:
            for part in self.parts:
                self._opening[self.copy.slice_part(part)] = self._closing[self.copy.slice_part(part)]
                self._pause()
        for positions in ranges:
            first = positions.start
            while first < positions.stop:
                first = self._undo_next_run(views, range(first, positions.stop))

    def _undo_next_run(self, views: Views, positions: range) -> int:
        """Undo the later entries of a range up to the end of its first view run, and return the next position."""
        with views.open_run(positions.start) as (run, sections):
            end = positions.stop if run is None else min(run.end_position, positions.stop)
            is_complete = run is not None and (run.first_position, run.end_position) == (positions.start, end)
            if run and is_complete and sections is not None and (targets := self._find_targets_before(run)):
                run_totals = RunTotals(run, sections, self._journal, self._is_summed, self._pause)
                for totals in targets:
                    run_totals.add_to(totals, negated=True)
                return end
        self._undo_rows(range(positions.start, end))
        return end

    def _find_targets_before(self, run: ViewRunInfo) -> list[Words]:
        """Return the totals that must omit a whole run, or no totals if its entries must be examined one by one."""
        first_ns, last_ns = run.first_booked_ns, run.last_booked_ns
        if self._period.basis is StatementBasis.VALUE:
            first_ns, last_ns = run.first_value_ns, run.last_value_ns
        if (
            run.end_position > self.copy.common_position
            or (run.last_booked_ns > self._period.booked_until_ns and first_ns <= self._period.until_ns)
            or run.first_position < max(self._late_starts, default=0)
            or any(first_ns <= time_ns < last_ns for _, time_ns in self._targets)
        ):
            return []
        return [totals for totals, time_ns in self._targets if time_ns < first_ns]

    def _undo_rows(self, rows: range) -> None:
        """Subtract each entry in a range of the journal from the totals that must omit it."""
        for movements, positions in self._read_movements(rows):
            is_unknown = movements.booked_ns > np.uint64(self._period.booked_until_ns)
            times = movements.value_ns if self._period.basis is StatementBasis.VALUE else movements.booked_ns
            for side, accounts in enumerate((movements.debited, movements.credited)):
                is_copied = self.copy.includes(accounts, positions) & self._is_reported(accounts, positions)
                for totals, time_ns in self._targets:
                    is_undone = is_copied & (is_unknown | (times > np.uint64(time_ns)))
                    _subtract_entries(totals, 2 * side, accounts, movements.amounts, is_undone)

    def _look_up_totals(self, views: Views) -> None:
        """Read the opening and closing totals of each selected account from the read models."""
        period = self._period
        rows = np.flatnonzero(self._is_summed)
        covered_ends = [np.zeros(self.copy.count + 1, np.uint64) for _ in self._targets]
        end = 0
        for row in rows.tolist():
            for (totals, time_ns), ends in zip(self._targets, covered_ends, strict=True):
                result = views.balance_at(self._table[row, ID : ID + 2].tobytes(), period.basis, time_ns)
                if result is None:
                    raise EngineStopped(
                        ExitCode.FAILED,
                        f"row {row} of the account table is not indexed, so no total was computed: report this as a "
                        "bug",
                    )
                end = result[1].position
                totals[row], ends[row] = encode_side_totals(result[0]), end
                self._pause()
        if period.basis is StatementBasis.BOOKED:
            return
        # The lookups include the backdated transfers that were booked in the meantime.
        start = self._journal.position_after_time(period.booked_until_ns)
        for movements, positions in self._read_movements(range(start, end)):
            is_unknown = movements.booked_ns > np.uint64(period.booked_until_ns)
            for side, accounts in enumerate((movements.debited, movements.credited)):
                for (totals, time_ns), ends in zip(self._targets, covered_ends, strict=True):
                    is_included = (positions < ends.take(accounts, mode="clip")) & (movements.value_ns <= time_ns)
                    is_undone = is_unknown & is_included & self._is_reported(accounts, positions)
                    _subtract_entries(totals, 2 * side, accounts, movements.amounts, is_undone)

    def _is_reported(self, accounts: npt.NDArray[np.uint32], positions: Words) -> Mask:
        """Return which entries belong to this group's totals, although resharding may have copied them here."""
        is_reported = np.ones(len(accounts), np.bool_)
        for first_position, buckets in self._late_starts.items():
            is_reported &= (positions >= first_position) | ~np.isin(accounts, buckets)
        return is_reported

    def _read_movements(self, positions: range) -> Iterator[tuple[Movements, Words]]:
        """Yield batches of the posted transfers in a range of the journal, with their positions."""
        if not positions:
            return
        extractor = MovementExtractor(self._ledger_state)
        with closing(
            self._journal.spans_from(
                positions.start, positions.stop, applied=True, bytes_max=STEP_BYTES, needs_hashes=False
            )
        ) as spans:
            for block in describe_spans(spans, self._ledger_state):
                self._pause()
                movements = extractor.extract(block)
                row_positions = movements.offsets + np.uint64(block.header.first_position)
                wanted = slice(*row_positions.searchsorted(np.array([positions.start, positions.stop], np.uint64)))
                self._pause()
                yield Movements._make(column[wanted] for column in movements), row_positions[wanted]
                self._pause()

    # The sums per line.

    def _pack_keys(self, rows: npt.NDArray[np.int64], *, by_code: bool) -> Words:
        keys: Words = self._table[rows, LEDGER_WORD] << SHIFT_32 | self._selection.level_numbers[rows]
        if by_code:
            keys |= (self._table[rows, FLAGS_WORD] & LOW_16_MASK) << _LEVEL_BITS
        return keys

    def _sum_lines(self, *, by_code: bool) -> dict[LineKey, LineSums]:
        keys, sums = np.empty(0, np.uint64), np.zeros((0, _SUM_COUNT * _SUM_WORDS + 1), np.uint64)
        for part in self.parts:
            part_rows = self.copy.slice_part(part)
            rows = part_rows.start + np.flatnonzero(self._selection.level_numbers[part_rows])
            row_keys = self._pack_keys(rows, by_code=by_code)
            lines = keys.searchsorted(row_keys)
            if not len(keys) or (keys.take(lines, mode="clip") != row_keys).any():
                new_keys = np.setdiff1d(row_keys, keys)
                if len(keys) + len(new_keys) > LINES_MAX:
                    raise TooManyLines
                places = keys.searchsorted(new_keys)
                keys, sums = np.insert(keys, places, new_keys), np.insert(sums, places, 0, axis=0)
                lines = keys.searchsorted(row_keys)
            _add_accounts(sums, lines, rows, self._opening, self._closing)
            self._pause()
        result = dict[LineKey, LineSums]()
        for key, words in zip(keys.tolist(), sums, strict=True):
            values = [int.from_bytes(value.tobytes(), "little") for value in words[:-1].reshape(-1, _SUM_WORDS)]
            opening, closing = SideTotals(*values[:2]), SideTotals(*values[2:4])
            result[_unpack_key(key)] = LineSums(int(words[-1]), opening, closing, values[4])
            self._pause()
        return result


def _unpack_key(key: int) -> LineKey:
    return LineKey(key >> int(SHIFT_32), (key & int(LOW_32_MASK)) >> int(_LEVEL_BITS), key & int(LOW_16_MASK))


@entry("void(u8[:, ::1], i8, u4[::1], u8[:, ::1], b1[::1])")
def _subtract_entries(
    totals: Words, column: int, accounts: npt.NDArray[np.uint32], amounts: Words, is_subtracted: Mask
) -> None:
    """Subtract the marked `amounts` from their accounts' debits (`column` 0) or credits (2), modulo 2^128."""
    for index in range(len(accounts)):
        if is_subtracted[index]:
            row = accounts[index]
            totals[row, column], totals[row, column + 1] = subtract(
                totals[row, column], totals[row, column + 1], amounts[index, 0], amounts[index, 1]
            )


@helper
def _add_to_sum(sums: Words, line: int, number: int, low: np.uint64, high: np.uint64) -> None:
    """Add a 128-bit amount to one of a line's 192-bit sums."""
    word = _SUM_WORDS * number
    sums[line, word], sums[line, word + 1] = add(sums[line, word], sums[line, word + 1], low, high)
    if is_less(sums[line, word], sums[line, word + 1], low, high):
        sums[line, word + 2] += ONE


@entry("void(u8[:, ::1], i8[::1], i8[::1], u8[:, ::1], u8[:, ::1])")
def _add_accounts(
    sums: Words, lines: npt.NDArray[np.int64], rows: npt.NDArray[np.int64], opening: Words, closing: Words
) -> None:
    """Add the accounts `rows` to their `lines`, which hold the amounts of `LineSums` and then the count."""
    for index in range(len(rows)):
        line, row = lines[index], rows[index]
        for side in range(2):
            _add_to_sum(sums, line, side, opening[row, 2 * side], opening[row, 2 * side + 1])
            _add_to_sum(sums, line, 2 + side, closing[row, 2 * side], closing[row, 2 * side + 1])
        if is_less(closing[row, 2], closing[row, 3], closing[row, 0], closing[row, 1]):
            low, high = subtract(closing[row, 0], closing[row, 1], closing[row, 2], closing[row, 3])
            _add_to_sum(sums, line, 4, low, high)
        sums[line, _SUM_COUNT * _SUM_WORDS] += ONE
