"""The arrays that the kernel works on, and their Numba types.

`LedgerTables` holds the ledger state. `WorkArrays` and `StepArrays` hold the data of one log record.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core import log_record
from engine.core.jit import TupleByAddress
from engine.core.limit_zones import ZONE_NUMBERS
from engine.core.records import Words

U64Array = npt.NDArray[np.uint64]

# Indices into `LedgerTables.counters`.
ACCOUNT_COUNT: Final = 0
RESERVATION_COUNT: Final = 1
"""The index of the counter of open reservations."""
RESERVATION_HIGH_WATER: Final = 2
"""The index of the reservation table's high-water mark. Every row below the mark is either open or on the free list."""
FREE_RESERVATION_COUNT: Final = 3
DEADLINE_COUNT: Final = 4
LAST_TIMESTAMP: Final = 5
"""The index of the group's time, which is at least the timestamp of the last journal row."""
NEXT_POSITION: Final = 6
HASH_SEED: Final = 7
GROUP: Final = 8
TRANSACTION_COUNT: Final = 9
"""The index of the counter of cross-group transactions that are prepared here and await a decision."""
TRANSACTION_HIGH_WATER: Final = 10
FREE_TRANSACTION_COUNT: Final = 11
REMOTE_DEADLINE_COUNT: Final = 12
PLACEMENT_HASH: Final = 13
"""The index of the placement hash version. The value is 0 if this group owns all slots, which skips the slot check."""
CLOSED_THROUGH: Final = 14
"""The index of the last closed business day's cutoff time (ns). The value is 0 if no day is closed."""
CLOSED_DATE: Final = 15
"""The index of the last closed business day's date, as midnight UTC (ns)."""
VELOCITY_ROW_COUNT: Final = 16
NOW: Final = 17
"""The index of the time of the log record that is being applied or replayed."""
DAY_END_NS: Final = 18
"""The index of the last nanosecond of the current business day."""
MONTH_END_NS: Final = 19
"""The index of the last nanosecond of the current business month. A day and month pair per time zone follows it."""
DEFAULT_ZONE: Final = DAY_END_NS + 2 * ZONE_NUMBERS
TABLE_COUNTER_WORDS: Final = DEFAULT_ZONE + 1

# Indices into `WorkArrays.counts`.
RECORD_TIME: Final = 0
FIRST_POSITION: Final = 1
"""The index of the journal position of the batch's first row, which comes after any expiry rows."""
FIRST_TIMESTAMP: Final = 2
UNDO_COUNT: Final = 3
INCONSISTENT: Final = 4
"""The index of a flag that is set if the preloaded rows contradict the ledger state. The replica then stops."""
HAS_AMOUNT_DIFFERENCES: Final = 5
"""The index of a flag that is set if any row may have moved a different amount than was requested."""
RULES_VERSION: Final = 6
"""The index of the log record's format version, which selects the rules (`engine.core.log_record`)."""
HAS_ORIGINS: Final = 7
"""The index of a flag that is set if a REVERSE may have refunded velocity limit usage."""
WAIT_RANGE_END: Final = 8
"""The index of the end of the latest ordered range that has a record in doubt. The value is 0 if there is none."""
WORK_COUNT_WORDS: Final = 9

RULES_2: Final = np.uint64(log_record.RULES_2)
RULES_3: Final = np.uint64(log_record.RULES_3)
RULES_5: Final = np.uint64(log_record.RULES_5)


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


class WorkArrays(NamedTuple):
    """The input, scratch and output arrays for applying one batch of n records, with m preloaded rows.

    A *stored index* identifies a stored record with one i64. A value below m is an index into `preloaded_rows`. A
    higher value is m plus the index of a journal row that this batch has written.

    `batch` is overwritten with the journal rows in place. This is safe because a record becomes at most one row, so the
    row being written never overtakes the record being read.
    """

    batch: Words
    results: U64Array
    """Shape (n, 3): the result of each record, as the words of `batch_io.RESULT_DTYPE`."""
    id_row: npt.NDArray[np.int64]
    original_row: npt.NDArray[np.int64]
    preloaded_rows: Words
    preloaded_positions: U64Array
    preloaded_requested: U64Array
    preloaded_is_last_leg: npt.NDArray[np.bool_]
    preloaded_ended: npt.NDArray[np.uint8]
    preloaded_reversed: U64Array
    hashes: U64Array
    """Shape (n,): the hash of each record's id."""
    debit_rows: npt.NDArray[np.int64]
    """Shape (n,): the row of each record's debit account, or `ACCOUNT_NOT_FOUND`, `ACCOUNT_REMOTE` or `LEG_REMOTE`.

    For CREATE_ACCOUNT, it is the row of the account to create.
    """
    credit_rows: npt.NDArray[np.int64]
    stored_indices: npt.NDArray[np.int64]
    """Shape (n,): the stored index of the record that already has each id, or -1."""
    requested: U64Array
    """Shape (n, 2): the requested amount of each journal row."""
    ended: npt.NDArray[np.uint8]
    """Shape (n,): the `ReservationEnd` of each journal row that is a RESERVE."""
    reversed: U64Array
    """Shape (n, 2): the total amount reversed of each journal row."""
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
    """Shape (n,): the `State` of each journal row's cross-group transaction. Empty for EVENTS records."""
    row_step: npt.NDArray[np.int64]
    """Shape (n,): the index of the step that stored each journal row. Empty for EVENTS records."""
    sides: npt.NDArray[np.uint16]
    """Shape (n, 2): the debit and credit group of each record, moved along with its row. Empty for EVENTS records."""
    origins: U64Array
    """Shape (m + n,), by stored index: the time at which velocity limits counted the underlying payment.

    It is set for COMMIT and REVERSE transfers, and for the legs of a HOLD step.
    """
    ordered_ranges: U64Array
    """Shape (r, 2), ascending: the first record and the length of each range whose records must stay in order."""
    wait_table: U64Array
    """Shape (2^k, 3): a hash table of the ids and accounts of waiting records (`engine.core.kernel.in_doubt`).

    It has more than four entries per record of the longest ordered range.
    """


class StepArrays(NamedTuple):
    """The additional input, scratch and output arrays for a STEPS record with s steps and n rows."""

    steps: U64Array
    """Shape (s, 8): the steps, as the words of the step dtype in `cross_group.step_record`."""
    returned: U64Array
    """Shape (n, 2): the amount that each leg returns from its reservation.

    For RESERVE and RELEASE steps, it is the amount that the transaction expected when it was prepared.
    """
    responses: U64Array
    """Shape (s, 6): the response to each step, as the words of the dtype in `cross_group.step_responses`."""
    changed: npt.NDArray[np.bool_]
    """Shape (s,): whether each step changed the state."""
    nets: U64Array
    """Scratch space for one transaction's running totals per account and per ledger (`engine.core.kernel.prepare`)."""
    net_slots: npt.NDArray[np.uint32]
    """A scratch hash table from account row to entry of `nets`. It is all zeros between transactions."""


ACCOUNT_NOT_FOUND: Final = np.int64(-1)
"""The lookup result for an account that belongs to this group but does not exist."""
ACCOUNT_REMOTE: Final = np.int64(-2)
"""The lookup result for an account whose slot belongs to another group."""
LEG_REMOTE: Final = np.int64(-3)
"""The account row of both sides of a leg that involves only other groups."""

_U64_1: Final = types.Array(types.uint64, 1, "C")
_U64_2: Final = types.Array(types.uint64, 2, "C")
_I64_1: Final = types.Array(types.int64, 1, "C")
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
        *(_U64_2, _U64_1, _U64_1, _U64_2, _U64_2, _U64_2),
    ],
    LedgerTables,
)
WORK_TYPE: Final = TupleByAddress(
    [
        *(_U64_2, _U64_2, _I64_1, _I64_1, _U64_2, _U64_1, _U64_2, _BOOL_1, _U8_1, _U64_2),
        *(_U64_1, _I64_1, _I64_1, _I64_1, _U64_2, _U8_1, _U64_2, _U32_1, _U64_2, _U64_1),
        *(_U8_1, _U64_2, _U16_2, _U16_1, _U64_2, _U8_1, _I64_1, _U16_2, _U64_1, _U64_2, _U64_2),
    ],
    WorkArrays,
)
STEPS_TYPE: Final = TupleByAddress([_U64_2, _U64_2, _U64_2, _BOOL_1, _U64_2, _U32_1], StepArrays)
