"""Reads the cross-group details of journal rows, such as transaction id and coordinator, from STEPS blocks.

A local row is described in the same form: it has no transaction id, and this group owns both accounts and coordinates.

Each step that changed state leaves these rows in the journal:

=============  ====================================================  ==================================================
step           rows                                                  outcome
=============  ====================================================  ==================================================
RESERVE        all legs                                              SECURED (callers never see it), or the refusal
DECIDE         all legs                                              POSTED, or the refusal
ABORT          all legs                                              the refusal, which uses up the ids
COMMIT, HOLD   this group's legs, with the decided amounts           POSTED
RELEASE        this group's legs                                     CHAIN_FAILED
withdrawal     as for its ABORT or RELEASE                           WITHDRAWN (callers never see it)
expiry         one row of kind EXPIRE                                POSTED
=============  ====================================================  ==================================================
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.cross_group.batched_transactions import compute_stored_digests
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    Sides,
    StepRecord,
    StepsDecodeError,
    decode_steps,
)
from engine.core.cross_group.step_summary import decision_times as decided_times
from engine.core.cross_group.step_summary import sides_of_payload
from engine.core.formats.log_record import IN_DOUBT_RULES, RecordKind, read_format_version, read_record_kind
from engine.core.formats.records import (
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    STEP_SHIFT,
    TIMESTAMP,
    Words,
    extract_outcomes,
)
from engine.core.kernel.constants import OUTCOME_SECURED, OUTCOME_WITHDRAWN, STEP_HOLD
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.jit import entry
from engine.storage.journal.block import Block
from engine.storage.journal.row_reader import (
    COORDINATOR,
    DIGEST,
    FIRST_POSITION,
    HAS_RESERVATION,
    LEG_COUNT,
    RELEASED_AMOUNT,
    SIDES,
    TRANSACTION_ID,
    RowBuffers,
)

LATER_STEPS: Final = frozenset({int(step) for step in (Step.COMMIT, Step.RELEASE, Step.HOLD)})
"""The two-phase commit steps that commit or abort a transaction that this group prepared earlier."""
FIRST_STEPS: Final = frozenset({int(step) for step in (Step.RESERVE, Step.DECIDE, Step.ABORT)})
"""The two-phase commit steps through which a group can first learn of a cross-group transaction."""
IS_LATER_STEP: Final = np.isin(np.arange(256), list(LATER_STEPS))
"""For each two-phase commit `Step` value, whether it commits or aborts a prepared transaction. Shape (256,)."""
ALL_ROWS: Final = np.empty(0, np.bool_)
"""The value of a mask argument that selects every row."""
_ROW_COUNT_OFFSET: Final = 8
"""The byte offset of the transfer row count within the payload of a log record of two-phase commit steps."""


class StepRows(NamedTuple):
    """The two-phase commit details of `m` journal rows, such as transaction id and coordinator.

    They are stored in the journal block's payload rather than in the rows.
    """

    step: npt.NDArray[np.uint8]
    """For each of the `m` journal rows, the two-phase commit `Step` that stored it, or NONE if local. Shape (m,)."""
    first_position: npt.NDArray[np.int64]
    """For each of the `m` journal rows, the position of the first row of its two-phase commit step. Shape (m,).

    For a local transfer, it is the position of the first leg in its chain of linked transfers.
    """
    transaction_id: Words
    """For each of the `m` journal rows, its cross-group transaction's id, or zeros if it is local. Shape (m, 2)."""
    digest: Words
    """For each of the `m` journal rows, the hash of its cross-group transaction's contents. Shape (m, 2).

    It is zeros for a local transfer.
    """
    sides: npt.NDArray[np.uint16]
    """For each of the `m` transfers, the groups that own its debit account and its credit account. Shape (m, 2)."""
    coordinator: npt.NDArray[np.uint16]
    """For each of the `m` journal rows, the group that coordinates its transaction. Shape (m,)."""
    leg_count: npt.NDArray[np.uint16]
    """For each of the `m` journal rows, the number of legs in its cross-group transaction, or 0 if local.

    Shape (m,).
    """
    has_reservation: npt.NDArray[np.bool_]
    """For each of the `m` journal rows, whether any leg of its two-phase commit step is a reservation. Shape (m,)."""
    released_amount: Words
    """For each of the `m` transfers, the amount that it released from a reservation. Shape (m, 2)."""


def read_row_steps(rows: Words) -> npt.NDArray[np.uint8]:
    """Return the two-phase commit `Step` that stored each journal row, or NONE if local. `rows` has shape (m, 16)."""
    return (rows[:, LAST_WORD] >> STEP_SHIFT).astype(np.uint8)


def mask_withdrawable_rows(rows: Words) -> npt.NDArray[np.bool_]:
    """Return which journal rows, shape (m, 16), prepare a transfer or record a withdrawal."""
    outcomes = extract_outcomes(rows[:, LAST_WORD])
    is_withdrawable: npt.NDArray[np.bool_] = (outcomes == OUTCOME_WITHDRAWN) | (outcomes == OUTCOME_SECURED)
    return is_withdrawable


def decode_block_steps(block: Block) -> StepRecord | None:
    """Decode the two-phase commit steps recorded in a journal block, or return None if it has none.

    The steps' rows are views of the block's last rows. Their digests may be zero (`StepRecord.stores_digests`). Raises
    `EngineStopped(DATA_DAMAGED)`.
    """
    if not block.extra or read_record_kind(block.preamble) != RecordKind.STEPS:
        return None
    try:
        return decode_steps(_slice_step_rows(block), block.extra)
    except StepsDecodeError as error:
        raise _build_damaged_error(block, error) from error


def read_block_sides(block: Block) -> Sides | None:
    """Return the groups that own the debit and credit accounts of each cross-group transfer in a journal block.

    The result has shape (n, 2) and describes the block's last n rows. It is None if the block has no two-phase commit
    steps. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    if not block.extra or read_record_kind(block.preamble) != RecordKind.STEPS:
        return None
    try:
        return sides_of_payload(_slice_step_rows(block), block.extra)
    except StepsDecodeError as error:
        raise _build_damaged_error(block, error) from error


def read_booking_times(block: Block) -> npt.NDArray[np.uint64] | None:
    """Return the booking time of each row of a block, shape (k,), or None if every row is booked at its own timestamp.

    A row that another group decided is booked at the time of that decision, however late this group learned of it. The
    exception is a decision so far ahead of this group's clock that the log record's time did not catch up with it
    (`engine.service.clocks.clock`). Raises `EngineStopped(DATA_DAMAGED)`.
    """
    if not block.extra or read_record_kind(block.preamble) != RecordKind.STEPS:
        return None
    rows = _slice_step_rows(block)
    try:
        decision_times = decided_times(rows, block.extra)
    except StepsDecodeError as error:
        raise _build_damaged_error(block, error) from error
    if decision_times is None:
        return None
    if read_format_version(block.preamble) < IN_DOUBT_RULES:
        decision_times[rows[:, LAST_WORD] >> STEP_SHIFT == STEP_HOLD] = 0
    booking_times, all_rows = np.empty(len(block.rows), np.uint64), block.rows
    has_decision_time = _choose_booking_times(
        all_rows if all_rows.flags.aligned else np.array(all_rows),
        decision_times,
        np.uint64(block.header.timestamp_ns),
        booking_times,
    )
    return booking_times if has_decision_time else None


@entry(
    types.boolean(types.Array(types.uint64, 2, "C", readonly=True), types.uint64[::1], types.uint64, types.uint64[::1])
)
def _choose_booking_times(
    rows: Words, decision_times: npt.NDArray[np.uint64], record_ns: np.uint64, booking_times: npt.NDArray[np.uint64]
) -> bool:
    """Write the booking time of each row, and return whether any is the time of another group's decision.

    `decision_times` describes the last rows, and holds 0 for a row that was not decided elsewhere.
    """
    local_row_count, has_decision_time = len(rows) - len(decision_times), False
    for index in range(len(rows)):
        booking_times[index] = rows[index, TIMESTAMP]
        if index >= local_row_count and np.uint64(0) < decision_times[index - local_row_count] <= record_ns:
            booking_times[index] = decision_times[index - local_row_count] + (
                (rows[index, LAST_WORD] >> LEG_SHIFT) & LEG_MASK
            )
            has_decision_time = True
    return has_decision_time


def _slice_step_rows(block: Block) -> Words:
    row_count = int.from_bytes(block.extra[_ROW_COUNT_OFFSET : _ROW_COUNT_OFFSET + 4], "little")
    return block.rows[max(0, len(block.rows) - row_count) :]


def _build_damaged_error(block: Block, error: StepsDecodeError) -> EngineStopped:
    location = f"the journal block at position {block.header.first_position} cannot be decoded"
    return EngineStopped(ExitCode.DATA_DAMAGED, f"{location}: {error}; restore or replace this replica")


def describe_steps(
    stored: RowBuffers, positions: npt.NDArray[np.uint64], group: int, needs_digest: npt.NDArray[np.bool_] = ALL_ROWS
) -> StepRows:
    """Return the two-phase commit details of rows that `Journal.read` has read with their details.

    `group` owns the local rows. A digest that is not stored is computed only if `needs_digest` selects its row.
    """
    count = len(positions)
    steps = StepRows(
        np.empty(count, np.uint8),
        positions.astype(np.int64),
        np.empty((count, 2), np.uint64),
        np.empty((count, 2), np.uint64),
        np.empty((count, 2), np.uint16),
        np.empty(count, np.uint16),
        np.empty(count, np.uint16),
        np.empty(count, np.bool_),
        np.empty((count, 2), np.uint64),
    )
    indexes = np.empty(count, np.int64)
    if missing_count := _split_details(stored.rows, stored.details, group, needs_digest, indexes, *steps):
        indexes = indexes[:missing_count]
        steps.digest[indexes] = compute_stored_digests(stored.rows.take(indexes, 0), steps.sides.take(indexes, 0))
    return steps


@entry(
    "i8(u8[:, ::1], u8[:, ::1], u8, b1[::1], i8[::1], "
    "u1[::1], i8[::1], u8[:, ::1], u8[:, ::1], u2[:, ::1], u2[::1], u2[::1], b1[::1], u8[:, ::1])"
)
def _split_details(
    rows: Words,
    details: Words,
    group: int,
    needs_digest: npt.NDArray[np.bool_],
    missing_digests: npt.NDArray[np.int64],
    step: npt.NDArray[np.uint8],
    first_position: npt.NDArray[np.int64],
    transaction_id: Words,
    digest: Words,
    sides: Sides,
    coordinator: npt.NDArray[np.uint16],
    leg_count: npt.NDArray[np.uint16],
    has_reservation: npt.NDArray[np.bool_],
    released_amount: Words,
) -> int:
    """Fill the fields of `StepRows`, given each row's own position in `first_position`.

    List the rows whose digest must still be computed, and return their number.
    """
    missing_count = 0
    for row in range(len(rows)):
        step[row] = rows[row, LAST_WORD] >> STEP_SHIFT
        leg_count[row], has_reservation[row] = details[row, LEG_COUNT], details[row, HAS_RESERVATION]
        coordinator[row] = details[row, COORDINATOR] if step[row] else group
        for word in range(2):
            transaction_id[row, word] = details[row, TRANSACTION_ID + word]
            digest[row, word] = details[row, DIGEST + word]
            released_amount[row, word] = details[row, RELEASED_AMOUNT + word]
            sides[row, word] = details[row, SIDES + word] if step[row] else group
        if not step[row]:
            first_position[row] -= np.int64((rows[row, LAST_WORD] >> LEG_SHIFT) & LEG_MASK)
            continue
        first_position[row] = details[row, FIRST_POSITION]
        if not digest[row, 0] | digest[row, 1] and (not len(needs_digest) or needs_digest[row]):
            missing_digests[missing_count] = row
            missing_count += 1
    return missing_count


def ids_to_words(ids: npt.NDArray[np.void]) -> Words:
    """Convert `s` ids or hashes of 16 bytes each (dtype V16) to a new array of 64-bit words, shape (s, 2)."""
    return np.array(ids, order="C").view(np.uint64).reshape(-1, 2)


# Some steps carry a timestamp from another group. Those timestamps put the records of all groups in one order.

_CARRIES_TIME: Final = np.isin(np.arange(256), [int(step) for step in (Step.DECIDE, Step.COMMIT, Step.HOLD)])
"""For each two-phase commit `Step` value, whether that step carries another group's timestamp. Shape (256,)."""
_NO_TIMES: Final = np.empty(0, np.uint64)


def carries_remote_time(steps: npt.NDArray[np.void]) -> npt.NDArray[np.bool_]:
    """For each two-phase commit step in `steps`, shape (s,), return whether it carries another group's timestamp."""
    carries_time: npt.NDArray[np.bool_] = _CARRIES_TIME[steps["step"]]
    return carries_time


def read_remote_times(record: StepRecord) -> npt.NDArray[np.uint64]:
    """Return the other groups' timestamps in a log record's two-phase commit steps, which its time must not precede.

    For a coordinator, that is when the transaction was prepared. For a participant, it is when the last leg was
    decided.
    """
    carries_time = carries_remote_time(record.steps)
    if not carries_time.any():
        return _NO_TIMES
    steps = record.steps  # Work field by field, because selecting whole steps takes seven times as long.
    last_leg_offsets = (steps["legs"] - np.uint16(1)) * ((steps["step"] != Step.DECIDE) & (steps["time"] != 0))
    times: npt.NDArray[np.uint64] = (steps["time"] + last_leg_offsets)[carries_time]
    return times
