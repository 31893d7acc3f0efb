"""Computes what a group booked in one business day, by ledger and account code. The result never changes.

The journal is read from the start of the day to its current end. Subtracting everything booked after the day from the
current balances gives the day's closing balances. A report's cost is therefore proportional to the postings since the
day began.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.business_days import DAY_NS, ClosedDay
from engine.core.conditions import mask_conditions
from engine.core.cross_group.states import Step
from engine.core.formats.log_record import DUPLICATES, HEADER, RecordKind
from engine.core.formats.records import (
    COUNTER_MODULUS,
    CREDIT,
    DEBIT,
    FLAGS_WORD,
    LAST_WORD,
    LEDGER,
    LEDGER_WORD,
    TIMESTAMP,
    AccountFlag,
    Kind,
    Words,
    extract_kinds,
    extract_outcomes,
    to_signed,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_32
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome
from engine.exit_codes import ExitCode, require
from engine.storage.journal.block import HEADER_BYTES
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.sums.account_copy import AccountTotalsCopy, get_account_rows
from engine.storage.views.index.block_rows import BlockRows, describe_span
from engine.storage.views.index.tail import Movements, allocate_movements, collect_movements

# Counts of retried transfers per business day. Leaders report them in their log records, which the journal keeps.

_DUPLICATES: Final = np.dtype([("since_ns", "<u8"), ("transfers", "<u4"), ("is_counted", "<u4")])
_DUPLICATES_OFFSET: Final = HEADER_BYTES + HEADER.size - DUPLICATES.size
"""The byte offset of `DUPLICATES` in a journal block."""


class DuplicateCount(NamedTuple):
    """The number of retried transfers that one group saw in a business day."""

    transfers: int | None
    """The number of retried transfers, or None if no leader counted them."""
    is_partial: bool
    """Whether the true number of retried transfers may be higher than this count.

    A leader that crashes loses its unreported count, and the journal may have no count for a part of the day.
    """


class DayDuplicateCounter:
    """Adds up the retry counts that journal blocks report for one business day."""

    def __init__(self, begin_ns: int, cutoff_ns: int) -> None:
        """Count the retries after `begin_ns` and up to `cutoff_ns`."""
        self._begin_ns, self._cutoff_ns = begin_ns, cutoff_ns
        self._count = 0
        self._is_counted = self._is_uncounted = False
        self._terms = set[int]()
        """Raft terms of the day's blocks, which reveal a change of leader."""

    def add(self, span: BlockSpan) -> None:
        """Add the numbers of retried transfers that the log records of some journal blocks report.

        Each record reports the retries that were answered before it was logged.
        """
        reports = span.gather(span.offsets + _DUPLICATES_OFFSET, np.full(len(span), DUPLICATES.size)).view(_DUPLICATES)
        is_counted, has_begun = reports["is_counted"] != 0, span.timestamps_ns > self._begin_ns
        is_for_day = (self._begin_ns < reports["since_ns"]) & (reports["since_ns"] <= self._cutoff_ns)
        self._count += int(reports["transfers"][is_counted & has_begun & is_for_day].sum())
        is_in_day = has_begun & (span.timestamps_ns <= self._cutoff_ns)
        is_in_day &= (span.kinds == int(RecordKind.EVENTS)) | (span.kinds == int(RecordKind.STEPS))
        if not len(terms := span.terms[is_in_day]):
            return
        # No caller requests an EXPIRE.
        is_requested = is_in_day.repeat(span.row_counts) & (extract_kinds(span.rows[:, LAST_WORD]) != Kind.EXPIRE)
        are_rows_counted = is_counted.repeat(span.row_counts)[is_requested]
        self._terms.update((terms.item(0), terms.item(-1)))
        self._is_counted |= bool(are_rows_counted.any())
        self._is_uncounted |= not are_rows_counted.all() or len(self._terms) > 1

    def total(self) -> DuplicateCount:
        """Return the day's retry count."""
        is_known = self._is_counted or self._count > 0 or not self._is_uncounted
        return DuplicateCount(self._count if is_known else None, is_known and self._is_uncounted)


# Movements are processed in large batches, because NumPy's overhead per call would dominate for single blocks.

MOVEMENTS_PER_BATCH: Final = 1 << 16
"""Number of posted transfers that are collected from journal blocks before they are summed as one batch."""


class MovementBatcher:
    """Collects the posted transfers of consecutive journal blocks into large batches for summing.

    Call `add` for each block in order, and then `finish`.
    """

    def __init__(self, ledger_state: LedgerState, on_batch: Callable[[Movements, int], None]) -> None:
        """Create a batcher that passes each batch of posted transfers to `on_batch`, with its first journal position.

        The batch's offsets count from that position, and its arrays are valid only during the callback. The ledger
        state is used only to look up account rows, so any thread may use this class.
        """
        self._ledger_state, self._on_batch = ledger_state, on_batch
        self._movements, self._count, self._first_position = allocate_movements(2 * MOVEMENTS_PER_BATCH), 0, 0

    def add(self, block: BlockRows) -> None:
        """Add some blocks' posted transfers to the batch. If the batch is full, first pass it to the callback."""
        rows, position = block.rows, block.header.first_position
        if self._count >= MOVEMENTS_PER_BATCH or self._count + len(rows) > len(self._movements.offsets):
            self.finish()
        if len(rows) > len(self._movements.offsets):
            self._movements = allocate_movements(len(rows))
        if not self._count:
            self._first_position = position
        times, sides, offset = block.times, block.sides, position - self._first_position
        self._count = collect_movements(rows, times, sides, offset, self._ledger_state, self._movements, self._count)
        require(
            self._count >= 0,
            ExitCode.DATA_DAMAGED,
            f"a journal block from position {position} on names unknown accounts"
            ": check this replica with `posting-engine verify FOLDER`",
        )

    def finish(self) -> None:
        """Pass the posted transfers collected so far to the callback, and start a new batch."""
        movements, self._count = self._movements.first(self._count), 0
        self._on_batch(movements, self._first_position)


LISTED_LATE_TRANSFERS_MAX: Final = 10_000
"""Maximum number of backdated transfers that a report lists individually. The totals include all of them."""
_FLAGS_SHIFT: Final = np.uint64(16)
_SYSTEM_ACCOUNT_FLAGS: Final = np.uint64(AccountFlag.TRANSIT | AccountFlag.SHARE)
_TRANSIT_FLAG: Final = np.uint64(AccountFlag.TRANSIT)
_IN_TRANSIT_CODE: Final = np.uint64(1 << 16)
"""The placeholder account code under which a day's report totals a ledger's transit accounts."""
_LEDGER_SHIFT: Final = np.uint64(17)
_KIND_BITS: Final = np.uint64(8)
_KIND_MASK: Final = 0xFF
_OUTCOME_MASK: Final = 0xFFFF
_NO_POSITIONS: Final = np.empty(0, np.uint64)
DECIDED_STEPS: Final = np.array([Step.NONE, Step.DECIDE], np.uint8)
"""The two-phase commit `Step` values whose journal rows exist in only one group: local rows and decisions.

Counting those rows counts each transfer once.
"""
_IS_DECIDED_STEP: Final = np.isin(np.arange(256), DECIDED_STEPS)
"""For each `Step` value, whether it marks a local journal row or a coordinator's decision.

It is a lookup table because calling `np.isin` per block would take as long as reading the block.
"""

TotalsByKey = npt.NDArray[np.object_]
"""An array of unbounded Python integers, with one total per ledger and account code."""


class ReportWindow(NamedTuple):
    """The three business days that define a day's report.

    `day` is the day to report on, and `previous_day` is the closed day before it. Transfers that were backdated to
    `day` or earlier count only if they were booked by the cutoff of `known`.
    """

    previous_day: ClosedDay
    """The previous closed day, or `NEVER` if there is none."""
    day: ClosedDay
    known: ClosedDay


class AccountCodeTotals(NamedTuple):
    """One day's totals for one ledger and account code, in minor units. Balances are credits minus debits."""

    ledger: int
    code: int | None
    """The account code, or None for money in transit between groups."""
    opening: int
    debits: int
    """The day's debits from callers' transfers. Moves between the buckets of one account are excluded."""
    credits: int
    closing: int
    later: int
    """The net amount that was backdated: booked after the reported day, with a value date in or before that day."""


class GroupDayTotals(NamedTuple):
    """One group's contribution to the report of a business day."""

    lines: list[AccountCodeTotals]
    """The day's totals per ledger and account code, in ascending order. Totals that are all zero are omitted."""
    counts: Counter[tuple[int, int, int]]
    """Counts of the transfers that this group decided and the reservations that expired, by (kind, outcome, ledger).

    Ledger 0 stands for all unknown ledgers.
    """
    late: npt.NDArray[np.uint64]
    """Journal positions of the transfers that were booked in the reported day with an earlier value date."""
    later: npt.NDArray[np.uint64]
    """Journal positions of the transfers that were booked after the reported day with a value date in or before it."""
    duplicates: DuplicateCount


def compute_day_totals(
    journal: Journal,
    ledger_state: LedgerState,
    accounts: AccountTotalsCopy,
    window: ReportWindow,
    ledgers: Sequence[int],
    own_from: int,
) -> GroupDayTotals:
    """Compute one group's totals for a business day. Any thread that may read the store can call this.

    `accounts` must have been copied after the whole day was booked, and the saved journal must reach their last
    position. The ledger state is used only to look up account rows.

    `ledgers` lists the existing ledgers in order. Transfers that name any other ledger are counted together. `own_from`
    is the first position of the group's own rows. The source group reports the rows before it
    (`engine.core.reshard_history`).
    """
    accumulator = _DayAccumulator(accounts, window, ledgers, ledger_state)
    start_position = journal.position_after_time(window.previous_day.cut_ns) if window.previous_day.cut_ns else 0
    # Start one row earlier, because the blocks without rows that follow it may count retries.
    start_position = max(own_from, start_position - 1)
    with closing(journal.spans_from(start_position, accounts.position, needs_hashes=False)) as spans:
        for span in spans:
            accumulator.add(span)
    return accumulator.total()


class _DayAccumulator:
    """Accumulates one business day's totals from journal blocks."""

    def __init__(
        self, accounts: AccountTotalsCopy, window: ReportWindow, ledgers: Sequence[int], ledger_state: LedgerState
    ) -> None:
        self._window, self._ledger_state, self._accounts = window, ledger_state, accounts
        self._ledgers = np.array(ledgers, np.uint64)
        table = get_account_rows(ledger_state)  # It also has the accounts that were created during the copy.
        flags = table[:, FLAGS_WORD] >> _FLAGS_SHIFT & LOW_16_MASK
        code = np.where(flags & _TRANSIT_FLAG != 0, _IN_TRANSIT_CODE, table[:, FLAGS_WORD] & LOW_16_MASK)
        keys = (table[:, LEDGER_WORD] & LOW_32_MASK) << _LEDGER_SHIFT | code
        self._keys, self._key_indexes = np.unique(keys, return_inverse=True)
        self._is_system_account = flags & _SYSTEM_ACCOUNT_FLAGS != 0
        copied_keys, key_count = self._key_indexes[: accounts.count], len(self._keys)
        self._balances = sum_by_key(accounts.posted[:, 2:], copied_keys, key_count)
        self._balances -= sum_by_key(accounts.posted[:, :2], copied_keys, key_count)
        self._net_after_day, self._net_within_day, self._net_backdated, self._debits, self._credits = (
            0 * self._balances for _ in range(5)
        )
        self._batcher = MovementBatcher(ledger_state, self._add_batch)
        self._untallied_keys: list[npt.NDArray[np.uint64]] = []
        self._counts = Counter[tuple[int, int, int]]()
        self._late_positions = [_NO_POSITIONS]
        self._later_positions = [_NO_POSITIONS]
        self._duplicates = DayDuplicateCounter(window.previous_day.cut_ns, window.day.cut_ns)

    def add(self, span: BlockSpan) -> None:
        """Add some blocks' posted amounts, outcome counts and retry counts to the business day's totals."""
        block = describe_span(span, self._ledger_state)
        self._batcher.add(block)
        self._untallied_keys.append(self._pack_counted_rows(block))
        self._duplicates.add(span)

    def total(self) -> GroupDayTotals:
        """Return the day's totals, after all blocks have been added."""
        self._batcher.finish()
        closing_balances = self._balances - self._net_after_day
        lines = [
            AccountCodeTotals(
                key >> int(_LEDGER_SHIFT),
                None if key & int(_IN_TRANSIT_CODE) else key & int(LOW_16_MASK),
                to_signed(closing_balances[index] - self._net_within_day[index]),
                self._debits[index] % COUNTER_MODULUS,
                self._credits[index] % COUNTER_MODULUS,
                to_signed(closing_balances[index]),
                to_signed(self._net_backdated[index]),
            )
            for index, key in enumerate(self._keys.tolist())
        ]
        return GroupDayTotals(
            [line for line in lines if any(line[2:])],
            self._counts,
            np.concatenate(self._late_positions),
            np.concatenate(self._later_positions),
            self._duplicates.total(),
        )

    def _pack_counted_rows(self, block: BlockRows) -> npt.NDArray[np.uint64]:
        """Return the kind, outcome and ledger, packed in 64 bits, of each journal row that counts in the day's
        statistics.

        Those rows are the callers' transfers that this group decided, and the reservations that expired.
        """
        rows, window = block.rows, self._window
        begin, cutoff = np.uint64(window.previous_day.cut_ns), np.uint64(window.day.cut_ns)
        is_in_day = (rows[:, TIMESTAMP] > begin) & (rows[:, TIMESTAMP] <= cutoff)
        if not is_in_day.any():
            return _NO_POSITIONS
        kinds, steps = extract_kinds(rows[:, LAST_WORD]), read_row_steps(rows)
        is_decided = _IS_DECIDED_STEP[steps] & ((kinds <= Kind.ADJUST) | (kinds == Kind.EXPIRE))
        abort_indexes = np.flatnonzero(steps == Step.ABORT)
        if block.is_reported is not None:
            is_decided[abort_indexes] = block.is_reported[abort_indexes - len(rows)]
            is_decided[abort_indexes] &= extract_outcomes(rows[abort_indexes, LAST_WORD]) != Outcome.WITHDRAWN
        # Callers never see moves between buckets.
        is_move = (rows[:, DEBIT] == ALL_ONES) & (rows[:, CREDIT] == ALL_ONES)
        is_counted = is_decided & is_in_day & ~is_move & ~mask_conditions(rows[:, LAST_WORD])
        packed_keys: npt.NDArray[np.uint64] = (
            rows[is_counted, LEDGER] << SHIFT_32
            | extract_outcomes(rows[is_counted, LAST_WORD]) << _KIND_BITS
            | kinds[is_counted]
        )
        return packed_keys

    def _add_batch(self, movements: Movements, first_position: int) -> None:
        """Add one batch of posted transfers to the day's totals, and tally the outcome counts collected so far."""
        window = self._window
        booked_ns, cutoff = movements.booked_ns, np.uint64(window.day.cut_ns)
        is_in_day = (booked_ns > np.uint64(window.previous_day.cut_ns)) & (booked_ns <= cutoff)
        is_after_day = booked_ns > cutoff
        is_backdated = (
            is_after_day & (booked_ns <= np.uint64(window.known.cut_ns)) & _is_dated_by(movements, window.day)
        )
        positions = movements.offsets.astype(np.uint64) + np.uint64(first_position)
        counts_debit, counts_credit = (
            is_after_day & self._accounts.includes(side, positions) for side in (movements.debited, movements.credited)
        )
        self._net_after_day += self._net_change(movements, counts_debit, counts_credit)
        self._net_within_day += self._net_change(movements, is_in_day, is_in_day)
        self._net_backdated += self._net_change(movements, is_backdated, is_backdated)
        is_customer_transfer = is_in_day & ~(
            self._is_system_account[movements.debited] & self._is_system_account[movements.credited]
        )
        self._debits += self._sum_side(movements, movements.debited, is_customer_transfer)
        self._credits += self._sum_side(movements, movements.credited, is_customer_transfer)
        self._late_positions.append(positions[is_in_day & _is_dated_by(movements, window.previous_day)])
        self._later_positions.append(positions[is_backdated])
        packed_keys = np.concatenate([_NO_POSITIONS, *self._untallied_keys])
        packed_keys[~np.isin(packed_keys >> SHIFT_32, self._ledgers)] &= LOW_32_MASK
        packed_keys, counts = np.unique(packed_keys, return_counts=True)
        for packed_key, count in zip(packed_keys.tolist(), counts.tolist(), strict=True):
            self._counts[
                packed_key & _KIND_MASK, packed_key >> int(_KIND_BITS) & _OUTCOME_MASK, packed_key >> int(SHIFT_32)
            ] += count
        self._untallied_keys = []

    def _net_change(
        self, movements: Movements, debit_mask: npt.NDArray[np.bool_], credit_mask: npt.NDArray[np.bool_]
    ) -> TotalsByKey:
        """Return credits minus debits per ledger and account code, for a batch of posted transfers.

        The masks `debit_mask` and `credit_mask` select the transfers whose debit and whose credit count.
        """
        net_change = self._sum_side(movements, movements.credited, credit_mask)
        net_change -= self._sum_side(movements, movements.debited, debit_mask)
        return net_change

    def _sum_side(self, movements: Movements, side: npt.NDArray[np.uint32], mask: npt.NDArray[np.bool_]) -> TotalsByKey:
        """Sum the amounts that `mask` selects, by the ledger and account code of the account rows in `side`."""
        return sum_by_key(movements.amounts[mask], self._key_indexes[side[mask]], len(self._keys))


def sum_by_key(amounts: Words, key_indexes: npt.NDArray[np.intp], count: int) -> TotalsByKey:
    """Sum the 128-bit `amounts`, shape (n, 2), into `count` totals, where `key_indexes` gives each amount's total.

    The amounts are added in 32-bit pieces, so that no carry is lost.
    """
    totals: TotalsByKey = np.zeros(count, np.object_)
    for word in range(2):
        for half, values in enumerate((amounts[:, word] & LOW_32_MASK, amounts[:, word] >> SHIFT_32)):
            sums = np.zeros(count, np.uint64)
            np.add.at(sums, key_indexes, values)
            totals += sums.astype(np.object_) * (1 << (64 * word + 32 * half))
    return totals


def _is_dated_by(movements: Movements, day: ClosedDay) -> npt.NDArray[np.bool_]:
    """Return which posted transfers have a caller-supplied value date in or before the closed business day `day`.

    A value time at exactly midnight UTC is compared with the day's date, and any other with the day's cutoff.
    `ClosedDay` uses the same rule.
    """
    latest_ns = np.where(movements.value_ns % np.uint64(DAY_NS) == 0, np.uint64(day.date_ns), np.uint64(day.cut_ns))
    is_dated_by_day: npt.NDArray[np.bool_] = movements.dated & (movements.value_ns <= latest_ns)
    return is_dated_by_day
