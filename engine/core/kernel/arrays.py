"""The arrays that the kernel works on, and their Numba types.

`LedgerTables` holds the ledger state. `WorkArrays` and `StepArrays` hold the data of one log record.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.accounts.limit_zones import ZONE_NUMBERS
from engine.core.compiler.jit import TupleByAddress
from engine.core.formats import log_record
from engine.core.formats.records import Words

U64Array = npt.NDArray[np.uint64]

# Indices into `LedgerTables.counters`.
ACCOUNT_COUNT: Final = 0
RESERVATION_COUNT: Final = 1
"""The index of the counter of open reservations."""
RESERVATION_HIGH_WATER: Final = 2
"""The index of the counter that holds the reservation table's high-water mark.

Every row below the mark is either open or on the free list.
"""
FREE_RESERVATION_COUNT: Final = 3
DEADLINE_COUNT: Final = 4
LAST_TIMESTAMP: Final = 5
"""The index of the counter that holds the group's current time, which is at least the timestamp of the last journal
row.
"""
NEXT_POSITION: Final = 6
HASH_SEED: Final = 7
GROUP: Final = 8
TRANSACTION_COUNT: Final = 9
"""The index of the counter of cross-group transactions that are prepared here and await a decision."""
TRANSACTION_HIGH_WATER: Final = 10
FREE_TRANSACTION_COUNT: Final = 11
REMOTE_DEADLINE_COUNT: Final = 12
PLACEMENT_HASH: Final = 13
"""The index of the counter that holds the version of the hash that assigns accounts to groups.

The value is 0 if this group owns all placement slots, which skips the ownership check.
"""
CLOSED_THROUGH: Final = 14
"""The index of the counter that holds the last closed business day's cutoff time (ns), or 0 if no day is closed."""
CLOSED_DATE: Final = 15
"""The index of the counter that holds the last closed business day's date, as midnight UTC (ns)."""
VELOCITY_ROW_COUNT: Final = 16
NOW: Final = 17
"""The index of the counter that holds the timestamp of the log record that is being applied or replayed."""
DAY_END_NS: Final = 18
"""The index of the counter that holds the last nanosecond of the current business day."""
MONTH_END_NS: Final = 19
"""The index of the counter that holds the last nanosecond of the current business month.

The counters after it hold the ends of the current day and month in each time zone.
"""
DEFAULT_ZONE: Final = DAY_END_NS + 2 * ZONE_NUMBERS
BALANCE_LOCK_COUNT: Final = DEFAULT_ZONE + 1
"""The index of the counter of all locks but SETTLING. While it is 0, accepted transfers need not read any lock."""
CHAIN_ROUTING: Final = BALANCE_LOCK_COUNT + 1
"""The index of the counter that holds the setting `chain_routing`, which is 0 while it is off."""
LOCKED_THROUGH: Final = CHAIN_ROUTING + 1
"""The index of the first of two counters for the last locked day, which are like `CLOSED_THROUGH` and `CLOSED_DATE`."""
TABLE_COUNTER_WORDS: Final = LOCKED_THROUGH + 2

# Columns of `LedgerTables.locks`. Add 0 for an account's debits, or 1 for its credits.
FLOOR: Final = 0
CEILING: Final = 2
TESTED: Final = 4
SETTLING: Final = 6
LOCK_COLUMNS: Final = 8

# Indices into `WorkArrays.counts`.
RECORD_TIME: Final = 0
FIRST_POSITION: Final = 1
"""The index in `WorkArrays.counts` of the journal position that the batch's first row gets, after any rows for expired
reservations.
"""
FIRST_TIMESTAMP: Final = 2
UNDO_COUNT: Final = 3
INCONSISTENT: Final = 4
"""The index in `WorkArrays.counts` of a flag that is set if the journal rows loaded for a batch contradict the
in-memory ledger state.

The replica then stops.
"""
HAS_AMOUNT_DIFFERENCES: Final = 5
"""The index in `WorkArrays.counts` of a flag that is set if any transfer in the batch may have moved a different amount
than was requested.
"""
RULES_VERSION: Final = 6
"""The index in `WorkArrays.counts` of the log record's format version, which selects the version of the ledger rules to
apply (`engine.core.formats.log_record`).
"""
HAS_ORIGINS: Final = 7
"""The index in `WorkArrays.counts` of a flag that is set if a reversal in the batch may have refunded velocity limit
usage.
"""
WAIT_RANGE_END: Final = 8
"""The index in `WorkArrays.counts` of the batch position up to which transfers may have to wait for an earlier one.

A caller can require that a range of transfers is applied in order. If one of them must wait for a cross-group decision,
this value is set to the end of its range. The value is 0 until that happens.
"""
CHAIN_TOTALS: Final = 9
"""The index in `WorkArrays.counts` of two 128-bit amounts, which are 0 unless a leg of a chain is being validated.

They are what the earlier legs have paid from this leg's debit account and to its credit account, if that side has a
limit per payment (`engine.core.kernel.chain_totals`).
"""
WORK_COUNT_WORDS: Final = CHAIN_TOTALS + 4

IN_DOUBT_RULES: Final = np.uint64(log_record.IN_DOUBT_RULES)
PEAK_NEED_RULES: Final = np.uint64(log_record.PEAK_NEED_RULES)
MEASURED_STEP_RULES: Final = np.uint64(log_record.MEASURED_STEP_RULES)
BUCKET_RULES: Final = np.uint64(log_record.BUCKET_RULES)
TENTATIVE_RULES: Final = np.uint64(log_record.TENTATIVE_RULES)
MARK_RULES: Final = np.uint64(log_record.MARK_RULES)
REPLANNING_RULES: Final = np.uint64(log_record.REPLANNING_RULES)
VARIABLE_LEG_RULES: Final = np.uint64(log_record.VARIABLE_LEG_RULES)
WITHDRAWAL_RULES: Final = np.uint64(log_record.WITHDRAWAL_RULES)
CONTROL_RULES: Final = np.uint64(log_record.CONTROL_RULES)
ISOLATION_RULES: Final = np.uint64(log_record.ISOLATION_RULES)
ROUTE_RULES: Final = np.uint64(log_record.ROUTE_RULES)
FAR_TIME_RULES: Final = np.uint64(log_record.FAR_TIME_RULES)
PAYMENT_RULES: Final = np.uint64(log_record.PAYMENT_RULES)
STORED_PAYMENT_RULES: Final = np.uint64(log_record.STORED_PAYMENT_RULES)
IN_ORDER: Final = np.uint64(log_record.IN_ORDER)
TENTATIVE: Final = np.uint64(log_record.TENTATIVE)
UNROUTED: Final = np.uint64(log_record.UNROUTED)

# Word offsets in an entry of `WorkArrays.marks`.
MARK_HEAD: Final = 0
MARK_IS_EXACT: Final = 1
MARK_IS_NEGATIVE: Final = 2
MARK_AMOUNT: Final = 3
NO_MARKS: Final[U64Array] = np.empty((0, MARK_AMOUNT + 2), np.uint64)


class LedgerTables(NamedTuple):
    """The arrays that hold one group's ledger state. `engine.core.ledger_state` describes the row layouts."""

    accounts: Words
    account_slots: U64Array
    reservations: Words
    reservation_slots: U64Array
    free_reservations: U64Array
    deadlines: U64Array
    slot_is_ours: npt.NDArray[np.bool_]
    ledgers: U64Array
    dirty_accounts: npt.NDArray[np.uint8]
    dirty_reservations: npt.NDArray[np.uint8]
    counters: U64Array
    transactions: Words
    transaction_slots: U64Array
    free_transactions: U64Array
    in_doubt: Words
    remote_deadlines: U64Array
    velocity_rows: Words
    deadline_moves: U64Array
    """For each row of `reservations`, how often a deadline in `remote_deadlines` has moved. It is not saved."""
    controls: Words
    """For each row of `accounts`, its blocks and maximum balance (`engine.core.accounts.controls`)."""
    locks: npt.NDArray[np.int32]
    """For each row of `accounts`, the number of locks of each kind (`engine.core.cross_group.balance_locks`). It is not
    saved.
    """
    home_exceptions: Words
    """The sorted ids of the pinned accounts for which `slot_is_ours` does not tell whether this group is the home.

    Shape (n, 2). It is derived from the settings (`engine.core.pinned_accounts`).
    """


class WorkArrays(NamedTuple):
    """The input, scratch and output arrays for applying one batch of n records, with m preloaded rows.

    A *stored index* identifies a stored record with one i64. A value below m is an index into `preloaded_rows`. A
    higher value is m plus the index of a journal row that this batch has written.

    `batch` is overwritten with the journal rows in place. This is safe because a record becomes at most one row, so the
    row being written never overtakes the record being read.
    """

    batch: Words
    results: U64Array
    """The result of each of the batch's `n` records, as three 64-bit words laid out like `batch_io.RESULT_DTYPE`.

    Shape (n, 3).
    """
    id_row: npt.NDArray[np.int64]
    original_row: npt.NDArray[np.int64]
    preloaded_rows: Words
    preloaded_positions: U64Array
    preloaded_requested: U64Array
    preloaded_is_last_leg: npt.NDArray[np.bool_]
    preloaded_ended: npt.NDArray[np.uint8]
    preloaded_reversed: U64Array
    hashes: U64Array
    """The hash of the id of each of the batch's `n` records. Shape (n,)."""
    debit_rows: npt.NDArray[np.int64]
    """The account table index of the debit account of each of the batch's `n` records.

    The value may also be `ACCOUNT_NOT_FOUND`, `ACCOUNT_REMOTE` or `LEG_REMOTE`. For CREATE_ACCOUNT, it refers to the
    account to create. Shape (n,).
    """
    credit_rows: npt.NDArray[np.int64]
    stored_indices: npt.NDArray[np.int64]
    """For each of the batch's `n` records, the index of the existing journal row with the same id, or -1 if the id is
    new.

    The index counts preloaded journal rows first, and then the rows that this batch has written. Shape (n,).
    """
    requested: U64Array
    """The amount that the caller requested, for each journal row that the batch writes.

    Shape (n, 2) for `n` records.
    """
    ended: npt.NDArray[np.uint8]
    """How each reservation that the batch opened has ended so far, as a `ReservationEnd` code per new journal row.

    Shape (n,) for `n` records.
    """
    reversed: U64Array
    """The total amount reversed so far, for each transfer that the batch has written to the journal.

    Shape (n, 2) for `n` records.
    """
    id_slots: npt.NDArray[np.uint32]
    """A hash table of the ids that this batch has stored. An entry is the row index plus one, or 0 if empty."""
    undo: U64Array
    counts: U64Array
    preloaded_state: npt.NDArray[np.uint8]
    preloaded_digest: U64Array
    preloaded_sides: npt.NDArray[np.uint16]
    preloaded_coordinator: npt.NDArray[np.uint16]
    preloaded_expected_return: U64Array
    row_state: npt.NDArray[np.uint8]
    """The `State` of the cross-group transaction of each journal row that the batch writes.

    Shape (n,) for `n` records. Empty unless the log record carries two-phase commit steps.
    """
    row_step: npt.NDArray[np.int64]
    """For each journal row that the batch writes, the index of the two-phase commit step that wrote it.

    Shape (n,) for `n` records. Empty unless the log record carries such steps.
    """
    sides: npt.NDArray[np.uint16]
    """The groups that own the debit and credit accounts of each of the batch's `n` transfers. Shape (n, 2).

    An entry moves along with its transfer's row. Empty unless the log record carries two-phase commit steps.
    """
    origins: U64Array
    """For each preloaded or newly written journal row, the time at which velocity limits counted the underlying
    payment.

    It is set for COMMIT and REVERSE transfers, and for the legs of a HOLD step. Shape (m + n,): the `m` preloaded rows
    come first, and then the batch's `n` rows.
    """
    ordered_ranges: U64Array
    """The ranges of the batch whose caller has the flag `IN_ORDER`, or a flag of `engine.core.replanning`.

    Each of the `r` ranges holds the first record, the length and the caller's flags, in ascending order. Shape (r, 3).
    """
    wait_table: U64Array
    """A hash table of the ids and accounts of transfers that are deferred until a cross-group transaction is decided.

    See `engine.core.cross_group.kernel.in_doubt`. The table has more than four entries per record of the longest range
    that must stay in order. Shape (2^k, 3).
    """
    marks: U64Array = NO_MARKS
    """The log record's marks of split accounts, each as one entry for debits followed by one for credits.

    An entry holds the head's account table index and a `ResolvedMark`, with the amount as sign and magnitude. The
    entries are sorted by that index.
    """


class StepArrays(NamedTuple):
    """The additional input, scratch and output arrays for applying a log record of two-phase commit steps.

    In the array shapes, `s` is the number of steps and `n` is the number of transfers.
    """

    steps: U64Array
    """The log record's `s` two-phase commit steps, each as eight 64-bit words (`cross_group.step_record`).

    Shape (s, 8).
    """
    returned: U64Array
    """For each of the log record's `n` transfers, the unused amount that it frees from the reservation that it settles.

    For RESERVE and RELEASE steps, it is the amount that the transaction expected when it was prepared. Shape (n, 2).
    """
    responses: U64Array
    """The response to each of the `s` two-phase commit steps, as six 64-bit words (`cross_group.step_responses`).

    Shape (s, 6).
    """
    changed: npt.NDArray[np.bool_]
    """For each of the `s` two-phase commit steps in the record, whether it changed its transaction's state.

    Shape (s,).
    """
    nets: U64Array
    """Scratch space for one transaction's running totals per account and per ledger
    (`engine.core.cross_group.kernel.prepare`).
    """
    net_slots: npt.NDArray[np.uint32]
    """A scratch hash table that maps an account's table index to its running totals for one transaction (in `nets`).

    It is all zeros between transactions.
    """
    original_coordinators: U64Array
    """For each of the `n` transfers, 1 plus the coordinator of its original if it is a resolved leg, and otherwise 0.

    Shape (n,), or empty if the log record has no resolved leg. It keeps the order of the log record's transfers.
    """
    spent_later: npt.NDArray[np.uint8]
    """For each of the `n` transfers, the sides that a later leg of its step draws on: 1 for debit, plus 2 for credit.

    Shape (n,), or empty if no commit or release precedes such a leg. It keeps the order of the log record's transfers.
    """


ID_CLAIMED: Final = np.int64(-2)
"""The `id_row` of an unclaimed transfer whose id has a claim, but no journal row."""
ACCOUNT_NOT_FOUND: Final = np.int64(-1)
"""The lookup result for an account that belongs to this group but does not exist."""
ACCOUNT_REMOTE: Final = np.int64(-2)
"""The lookup result for an account that belongs to another group."""
LEG_REMOTE: Final = np.int64(-3)
"""The account lookup result for a transfer whose debit and credit accounts both belong to other groups."""

_U64_1: Final = types.Array(types.uint64, 1, "C")
_U64_2: Final = types.Array(types.uint64, 2, "C")
_I64_1: Final = types.Array(types.int64, 1, "C")
_I32_2: Final = types.Array(types.int32, 2, "C")
_U32_1: Final = types.Array(types.uint32, 1, "C")
_U16_1: Final = types.Array(types.uint16, 1, "C")
_U16_2: Final = types.Array(types.uint16, 2, "C")
_U8_1: Final = types.Array(types.uint8, 1, "C")
_BOOL_1: Final = types.Array(types.boolean, 1, "C")

WORDS_TYPE: Final = _U64_2
U64_TYPE: Final = _U64_1
I64_TYPE: Final = _I64_1
U64_NUMBER: Final = types.uint64
I64_NUMBER: Final = types.int64
TABLES_TYPE: Final = TupleByAddress(
    [
        *(_U64_2, _U64_1, _U64_2, _U64_1, _U64_1, _U64_2, _BOOL_1, _U64_1, _U8_1, _U8_1, _U64_1),
        *(_U64_2, _U64_1, _U64_1, _U64_2, _U64_2, _U64_2, _U64_1, _U64_2, _I32_2, _U64_2),
    ],
    LedgerTables,
)
WORK_TYPE: Final = TupleByAddress(
    [
        *(_U64_2, _U64_2, _I64_1, _I64_1, _U64_2, _U64_1, _U64_2, _BOOL_1, _U8_1, _U64_2),
        *(_U64_1, _I64_1, _I64_1, _I64_1, _U64_2, _U8_1, _U64_2, _U32_1, _U64_2, _U64_1),
        *(_U8_1, _U64_2, _U16_2, _U16_1, _U64_2, _U8_1, _I64_1, _U16_2, _U64_1, _U64_2, _U64_2, _U64_2),
    ],
    WorkArrays,
)
STEPS_TYPE: Final = TupleByAddress([_U64_2, _U64_2, _U64_2, _BOOL_1, _U64_2, _U32_1, _U64_1, _U8_1], StepArrays)
