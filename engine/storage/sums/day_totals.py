"""Computes what a group booked in one business day, by ledger and account code. The result never changes.

The journal is read from the start of the day to its current end. Subtracting everything booked after the day from the
current balances gives the day's closing balances. A report's cost is therefore proportional to the postings since the
day began.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.business_days import DAY_NS, ClosedDay
from engine.core.cross_group.states import Step
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.core.log_record import RecordKind, read_duplicate_count, read_record_kind
from engine.core.records import (
    COUNTER_MODULUS,
    CREDIT,
    DEBIT,
    LAST_WORD,
    LEDGER,
    TIMESTAMP,
    AccountFlag,
    Kind,
    Words,
    extract_kinds,
    extract_outcomes,
    to_signed,
)
from engine.exit_codes import ExitCode, require
from engine.storage.jit import LOW_32_MASK, SHIFT_32
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import decode_block_steps, read_block_sides, read_booking_times, read_row_steps
from engine.storage.views.tail import Movements, allocate_movements, collect_movements

# Counts of retried transfers per business day. Leaders report them in their log records, which the journal keeps.

_CALLER_RECORD_KINDS: Final = (RecordKind.EVENTS, RecordKind.STEPS)


class DuplicateCount(NamedTuple):
    """The number of retried transfers that one group saw in a business day."""

    transfers: int | None
    """The number of retried transfers, or None if no leader counted them."""
    is_partial: bool
    """Whether the true count may be higher.

    A leader that crashes loses its unreported count, and earlier releases do not count.
    """


class DayDuplicateCounter:
    """Adds up the retry counts that journal blocks report for one business day."""

    def __init__(self, begin_ns: int, cutoff_ns: int) -> None:
        """Count the retries after `begin_ns` and up to `cutoff_ns`."""
        self._begin_ns, self._cutoff_ns = begin_ns, cutoff_ns
        self._count = 0
        self._is_counted = self._is_uncounted = False
        self._term: int | None = None
        """The Raft term of the previous block, which reveals a change of leader."""

    def add(self, block: Block) -> None:
        """Add the retry count from a block's log record. Each record reports retries that were answered before it."""
        if block.header.timestamp_ns <= self._begin_ns:
            return
        reported = read_duplicate_count(block.preamble)
        if reported is not None and self._begin_ns < reported.since_ns <= self._cutoff_ns:
            self._count += reported.transfers
        if block.header.timestamp_ns <= self._cutoff_ns and read_record_kind(block.preamble) in _CALLER_RECORD_KINDS:
            if (extract_kinds(block.rows[:, LAST_WORD]) != Kind.EXPIRE).any():  # No caller requests an EXPIRE.
                self._is_counted |= reported is not None
                self._is_uncounted |= reported is None
            self._is_uncounted |= self._term not in (None, block.header.term)
            self._term = block.header.term

    def total(self) -> DuplicateCount:
        """Return the day's retry count."""
        is_known = self._is_counted or self._count > 0 or not self._is_uncounted
        return DuplicateCount(self._count if is_known else None, is_known and self._is_uncounted)


# Movements are processed in large batches, because NumPy's overhead per call would dominate for single blocks.

MOVEMENTS_PER_BATCH: Final = 1 << 16
"""Number of movements at which a batch is passed on."""


class MovementBatcher:
    """Collects the movements of consecutive blocks into large batches.

    Call `add` for each block in order, and then `finish`.
    """

    def __init__(self, book: LedgerState, on_batch: Callable[[Movements, int], None]) -> None:
        """Pass each batch to `on_batch`, with the position that its offsets count from.

        The arrays are valid only during the callback. The ledger state is used only to look up account rows, so any
        thread may use this class.
        """
        self._book, self._on_batch = book, on_batch
        self._movements, self._count, self._first_position = allocate_movements(2 * MOVEMENTS_PER_BATCH), 0, 0

    def add(self, block: Block) -> None:
        """Add a block's movements, first passing on the current batch if it is full."""
        rows, position = block.rows, block.header.first_position
        if self._count >= MOVEMENTS_PER_BATCH or self._count + len(rows) > len(self._movements.offsets):
            self.finish()
        if len(rows) > len(self._movements.offsets):
            self._movements = allocate_movements(len(rows))
        if not self._count:
            self._first_position = position
        times, sides, offset = read_booking_times(block), read_block_sides(block), position - self._first_position
        self._count = collect_movements(rows, times, sides, offset, self._book, self._movements, self._count)
        require(self._count >= 0, ExitCode.DATA_DAMAGED, f"the block at position {position} names unknown accounts")

    def finish(self) -> None:
        """Pass the collected movements to the callback, and start a new batch."""
        movements, self._count = self._movements.first(self._count), 0
        self._on_batch(movements, self._first_position)


ACCOUNTS_PER_COPY: Final = 1 << 15
"""Number of accounts that one call copies on the apply thread, while payments wait."""
LISTED_LATE_TRANSFERS_MAX: Final = 10_000
"""Maximum number of backdated transfers that a report lists individually. The totals include all of them."""
_CODE_MASK: Final = np.uint64(0xFFFF)
_FLAGS_SHIFT: Final = np.uint64(16)
_SYSTEM_ACCOUNT_FLAGS: Final = np.uint64(AccountFlag.TRANSIT | AccountFlag.SHARE)
_TRANSIT_FLAG: Final = np.uint64(AccountFlag.TRANSIT)
_IN_TRANSIT_CODE: Final = np.uint64(1 << 16)
"""The value that replaces the account code in the key of a ledger's transit accounts."""
_LEDGER_SHIFT: Final = np.uint64(17)
_KIND_BITS: Final = np.uint64(8)
_KIND_MASK: Final = 0xFF
_OUTCOME_MASK: Final = 0xFFFF
_NO_POSITIONS: Final = np.empty(0, np.uint64)
DECIDED_STEPS: Final = np.array([Step.NONE, Step.DECIDE], np.uint8)
"""The steps whose rows exist in only one group, so that counting them counts each transfer once."""
_IS_DECIDED_STEP: Final = np.isin(np.arange(256), DECIDED_STEPS)
"""Lookup table for `DECIDED_STEPS`, because calling `np.isin` per block would take as long as reading the block."""

TotalsByKey = npt.NDArray[np.object_]
"""An array of unbounded Python integers, with one total per ledger and account code."""


class ReportWindow(NamedTuple):
    """The business day to report on. `known` is the last closed day whose backdated bookings are included."""

    previous_day: ClosedDay
    """The previous closed day, or `NEVER` if there is none."""
    day: ClosedDay
    known: ClosedDay


class AccountTotalsCopy(NamedTuple):
    """A copy of the accounts' posted totals and labels, taken in parts of `ACCOUNTS_PER_COPY` while payments
    continue.
    """

    posted: Words
    """Shape (n, 4): posted debits and credits, each as a low and a high word."""
    labels: Words
    """Shape (n, 2): the word with the ledger, and the word with the code and flags."""
    positions: npt.NDArray[np.uint64]
    """Shape (parts,): the end of the journal at the time each part was copied, ascending."""

    @property
    def position(self) -> int:
        """The end of the journal at the time the last part was copied."""
        return int(self.positions[-1])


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
    """The net amount that was booked after the day with a value date in or before it."""


class GroupDayTotals(NamedTuple):
    """One group's contribution to the report of a business day."""

    lines: list[AccountCodeTotals]
    """The totals in ascending order of ledger and code. Lines that are all zero are omitted."""
    counts: Counter[tuple[int, int, int]]
    """Counts of the transfers that this group decided and the reservations that expired, by (kind, outcome, ledger).

    Ledger 0 stands for all unknown ledgers.
    """
    late: npt.NDArray[np.uint64]
    """Positions of the transfers that were booked in the day with an earlier value date."""
    later: npt.NDArray[np.uint64]
    """Positions of the transfers that were booked after the day with a value date in or before it."""
    duplicates: DuplicateCount


def copy_account_totals(book: LedgerState, first: int = 0) -> AccountTotalsCopy:
    """Copy one part of the account table, from row `first` on.

    Call it on the apply thread, where it delays payments.
    """
    rows = book.account_rows()[first : first + ACCOUNTS_PER_COPY]
    return AccountTotalsCopy(rows[:, 2:6].copy(), rows[:, 13:15].copy(), np.array([book.next_position], np.uint64))


def concatenate_account_totals(parts: Sequence[AccountTotalsCopy]) -> AccountTotalsCopy:
    """Concatenate the copied parts of the account table, in order."""
    return AccountTotalsCopy(*map(np.concatenate, zip(*parts, strict=True)))


def compute_day_totals(
    journal: Journal,
    book: LedgerState,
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
    sums = _DayAccumulator(accounts, window, ledgers, book)
    first = journal.position_after_time(window.previous_day.cut_ns) if window.previous_day.cut_ns else 0
    # Start one row earlier, because blocks without rows sort after the last row.
    first = max(own_from, first, 1) - 1
    for block in journal.blocks_within(first, accounts.position):
        if block.header.first_position >= own_from:
            sums.add(block)
    return sums.total()


class _DayAccumulator:
    """Accumulates one business day's totals from journal blocks."""

    def __init__(
        self, accounts: AccountTotalsCopy, window: ReportWindow, ledgers: Sequence[int], book: LedgerState
    ) -> None:
        self._window, self._group, self._copied_at = window, book.group, accounts.positions
        self._ledgers = np.array(ledgers, np.uint64)
        flags = accounts.labels[:, 1] >> _FLAGS_SHIFT & _CODE_MASK
        code = np.where(flags & _TRANSIT_FLAG != 0, _IN_TRANSIT_CODE, accounts.labels[:, 1] & _CODE_MASK)
        keys, key_indexes = np.unique(
            (accounts.labels[:, 0] & LOW_32_MASK) << _LEDGER_SHIFT | code, return_inverse=True
        )
        self._keys, self._key_indexes, self._is_system_account = (
            keys,
            key_indexes.reshape(-1),
            flags & _SYSTEM_ACCOUNT_FLAGS != 0,
        )
        self._balances = self._sum_by_key(key_indexes, accounts.posted[:, 2:]) - self._sum_by_key(
            key_indexes, accounts.posted[:, :2]
        )
        self._net_after_day, self._net_within_day, self._net_backdated, self._debits, self._credits = (
            0 * self._balances for _ in range(5)
        )
        self._batcher = MovementBatcher(book, self._add_batch)
        self._untallied_keys: list[npt.NDArray[np.uint64]] = []
        self._counts = Counter[tuple[int, int, int]]()
        self._late_positions: list[npt.NDArray[np.uint64]] = []
        self._later_positions: list[npt.NDArray[np.uint64]] = []
        self._duplicates = DayDuplicateCounter(window.previous_day.cut_ns, window.day.cut_ns)

    def add(self, block: Block) -> None:
        """Add a block's movements, outcome counts and retry count."""
        self._batcher.add(block)
        self._untallied_keys.append(self._pack_counted_rows(block))
        self._duplicates.add(block)

    def total(self) -> GroupDayTotals:
        """Return the day's totals, after all blocks have been added."""
        self._batcher.finish()
        closing_ = self._balances - self._net_after_day
        lines = [
            AccountCodeTotals(
                key >> int(_LEDGER_SHIFT),
                None if key & int(_IN_TRANSIT_CODE) else key & int(_CODE_MASK),
                to_signed(closing_[index] - self._net_within_day[index]),
                self._debits[index] % COUNTER_MODULUS,
                self._credits[index] % COUNTER_MODULUS,
                to_signed(closing_[index]),
                to_signed(self._net_backdated[index]),
            )
            for index, key in enumerate(self._keys.tolist())
        ]
        late, later = (
            np.concatenate([_NO_POSITIONS, *position_arrays])
            for position_arrays in (self._late_positions, self._later_positions)
        )
        return GroupDayTotals(
            [line for line in lines if any(line[2:])], self._counts, late, later, self._duplicates.total()
        )

    def _pack_counted_rows(self, block: Block) -> npt.NDArray[np.uint64]:
        """Return kind, outcome and ledger, packed in one word, for each row to count in the day.

        Those rows are the callers' transfers that this group decided, and the reservations that expired.
        """
        rows, window = block.rows, self._window
        begin, cutoff = np.uint64(window.previous_day.cut_ns), np.uint64(window.day.cut_ns)
        within = (rows[:, TIMESTAMP] > begin) & (rows[:, TIMESTAMP] <= cutoff)
        if not within.any():
            return _NO_POSITIONS
        kinds, steps = extract_kinds(rows[:, LAST_WORD]), read_row_steps(rows)
        decided = _IS_DECIDED_STEP[steps] & ((kinds <= Kind.REVERSE) | (kinds == Kind.EXPIRE))
        aborted = np.flatnonzero(steps == Step.ABORT)
        record = decode_block_steps(block) if len(aborted) else None
        if record is not None:
            coordinators = np.repeat(record.steps["decider"], record.steps["rows"])
            decided[aborted] = coordinators[aborted - (len(rows) - len(record.rows))] == self._group
        is_move = (rows[:, DEBIT] == ALL_ONES) & (
            rows[:, CREDIT] == ALL_ONES
        )  # Callers never see moves between buckets.
        is_counted = decided & within & ~is_move
        packed_keys: npt.NDArray[np.uint64] = (
            rows[is_counted, LEDGER] << SHIFT_32
            | extract_outcomes(rows[is_counted, LAST_WORD]) << _KIND_BITS
            | kinds[is_counted]
        )
        return packed_keys

    def _add_batch(self, movements: Movements, first_position: int) -> None:
        """Add one batch of movements to the totals, and tally the outcome counts collected so far."""
        window = self._window
        booked, cutoff = movements.booked_ns, np.uint64(window.day.cut_ns)
        within, after = (booked > np.uint64(window.previous_day.cut_ns)) & (booked <= cutoff), booked > cutoff
        later = after & (booked <= np.uint64(window.known.cut_ns)) & _is_dated_by(movements, window.day)
        positions = movements.offsets.astype(np.uint64) + np.uint64(first_position)
        debited, credited = (  # An account's copied balance does not include rows after its part was copied.
            after & (positions < self._copied_at[side // ACCOUNTS_PER_COPY])
            for side in (movements.debited, movements.credited)
        )
        self._net_after_day += self._net_change(movements, debited, credited)
        self._net_within_day += self._net_change(movements, within, within)
        self._net_backdated += self._net_change(movements, later, later)
        is_customer_transfer = within & ~(
            self._is_system_account[movements.debited] & self._is_system_account[movements.credited]
        )
        self._debits += self._sum_by_key(
            self._key_indexes[movements.debited[is_customer_transfer]], movements.amounts[is_customer_transfer]
        )
        self._credits += self._sum_by_key(
            self._key_indexes[movements.credited[is_customer_transfer]], movements.amounts[is_customer_transfer]
        )
        self._late_positions.append(positions[within & _is_dated_by(movements, window.previous_day)])
        self._later_positions.append(positions[later])
        packed_keys = np.concatenate([_NO_POSITIONS, *self._untallied_keys])
        packed_keys[~np.isin(packed_keys >> SHIFT_32, self._ledgers)] &= LOW_32_MASK
        packed_keys, counts = np.unique(packed_keys, return_counts=True)
        for packed_key, count in zip(packed_keys.tolist(), counts.tolist(), strict=True):
            self._counts[
                packed_key & _KIND_MASK, packed_key >> int(_KIND_BITS) & _OUTCOME_MASK, packed_key >> int(SHIFT_32)
            ] += count
        self._untallied_keys = []

    def _net_change(
        self, movements: Movements, debited: npt.NDArray[np.bool_], credited: npt.NDArray[np.bool_]
    ) -> TotalsByKey:
        """Return the net balance change per key.

        The two masks select the movements whose debit and whose credit count.
        """
        credit_totals = self._sum_by_key(self._key_indexes[movements.credited[credited]], movements.amounts[credited])
        net_change: TotalsByKey = credit_totals - self._sum_by_key(
            self._key_indexes[movements.debited[debited]], movements.amounts[debited]
        )
        return net_change

    def _sum_by_key(self, key_indexes: npt.NDArray[np.int64], amounts: Words) -> TotalsByKey:
        """Sum `amounts`, shape (n, 2), by key. The amounts are added in 32-bit pieces, so that no carry is lost."""
        totals: TotalsByKey = np.zeros(len(self._keys), np.object_)
        for word in range(2):
            for half, values in enumerate((amounts[:, word] & LOW_32_MASK, amounts[:, word] >> SHIFT_32)):
                sums = np.zeros(len(self._keys), np.uint64)
                np.add.at(sums, key_indexes, values)
                totals += sums.astype(np.object_) * (1 << (64 * word + 32 * half))
        return totals


def _is_dated_by(movements: Movements, day: ClosedDay) -> npt.NDArray[np.bool_]:
    """Return which movements have a caller's value date in or before `day`, by the same rule as `ClosedDay`."""
    latest_ns = np.where(movements.value_ns % np.uint64(DAY_NS) == 0, np.uint64(day.date_ns), np.uint64(day.cut_ns))
    dated: npt.NDArray[np.bool_] = movements.dated & (movements.value_ns <= latest_ns)
    return dated
