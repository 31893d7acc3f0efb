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
expiry         one row of kind EXPIRE                                POSTED
=============  ====================================================  ==================================================
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply_batch import as_kernel_array
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    Sides,
    StepRecord,
    StepsDecodeError,
    decode_steps,
    dense_amounts,
    step_words,
)
from engine.core.cross_group.step_summary import decision_times as decided_times
from engine.core.cross_group.step_summary import sides_of_payload
from engine.core.kernel.constants import STEP_HOLD
from engine.core.log_record import RULES_2, RecordKind, read_format_version, read_record_kind
from engine.core.records import KIND_SHIFT, LEG_SHIFT, STEP_SHIFT, Kind, Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.jit import BYTE_MASK, LOW_16_MASK, SHIFT_32, SHIFT_48, entry
from engine.storage.journal.block import Block, decode_block
from engine.storage.journal.rows import BlockLocator, group_by_block

LEG_MASK: Final = np.uint64(0x1FFF)
LATER_STEPS: Final = frozenset({int(step) for step in (Step.COMMIT, Step.RELEASE, Step.HOLD)})
"""The steps that continue a cross-group transaction that this group has already recorded under its id."""
FIRST_STEPS: Final = frozenset({int(step) for step in (Step.RESERVE, Step.DECIDE, Step.ABORT)})
"""The steps through which a group can first learn of a cross-group transaction."""
IS_LATER_STEP: Final = np.isin(np.arange(256), list(LATER_STEPS))
"""Lookup table by `Step` value, shape (256,): whether the step is in `LATER_STEPS`."""
DECISION_DELIVERY_STEPS: Final = np.array([Step.COMMIT, Step.HOLD], np.uint8)
"""The steps that deliver the coordinator's decision to post, and its time, to a participant."""
_FIRST_ROW_MASK: Final = np.uint64(0xFFFFFFFF)
_ROW_COUNT_OFFSET: Final = 8
"""The byte offset of the row count within a STEPS payload."""


class StepRows(NamedTuple):
    """The cross-group details of m journal rows, which are stored in the block's payload rather than in the rows."""

    step: npt.NDArray[np.uint8]
    """Shape (m,): the `Step` that stored the row, or NONE for a local row."""
    first_position: npt.NDArray[np.int64]
    """Shape (m,): the position of the step's first row. For a local row, the position of its chain's first leg."""
    transaction_id: Words
    """Shape (m, 2): the id of the row's cross-group transaction, or zeros for a local row."""
    digest: Words
    """Shape (m, 2): the digest of the row's cross-group transaction, or zeros for a local row."""
    sides: npt.NDArray[np.uint16]
    """Shape (m, 2): the groups that own the row's debit account and credit account."""
    coordinator: npt.NDArray[np.uint16]
    """Shape (m,): the group that coordinates the row's transaction."""
    leg_count: npt.NDArray[np.uint16]
    """Shape (m,): the number of legs in the whole transaction, or 0 for a local row."""
    has_reservation: npt.NDArray[np.bool_]
    """Shape (m,): whether any row of the same step is a reservation."""
    released_amount: Words
    """Shape (m, 2): the amount that the row released from a reservation."""


def read_row_steps(rows: Words) -> npt.NDArray[np.uint8]:
    """Return the `Step` that stored each of the rows, shape (m, 16)."""
    return (rows[:, 15] >> STEP_SHIFT).astype(np.uint8)


def decode_block_steps(block: Block) -> StepRecord | None:
    """Decode the cross-group steps recorded in a block, or return None if it has none.

    The steps' rows are views of the block's last rows. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    if not block.extra or read_record_kind(block.preamble) != RecordKind.STEPS:
        return None
    try:
        return decode_steps(_slice_step_rows(block), block.extra)
    except StepsDecodeError as error:
        raise _build_damaged_error(block, error) from error


def read_block_sides(block: Block) -> Sides | None:
    """Return the debit and credit groups, shape (n, 2), of a block's step rows, which are its last n rows.

    Returns None if the block has no steps. Raises `EngineStopped(DATA_DAMAGED)`.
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
    (`engine.service.writing.clock`). Raises `EngineStopped(DATA_DAMAGED)`.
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
    if read_format_version(block.preamble) < RULES_2:
        decision_times[rows[:, 15] >> STEP_SHIFT == STEP_HOLD] = 0
    uses_decision_time = (decision_times != 0) & (decision_times <= np.uint64(block.header.timestamp_ns))
    if not uses_decision_time.any():
        return None
    booking_times = block.rows[:, 13].copy()
    legs = (rows[:, 15] >> LEG_SHIFT) & LEG_MASK
    booking_times[len(booking_times) - len(rows) :][uses_decision_time] = (decision_times + legs)[uses_decision_time]
    return booking_times


def _slice_step_rows(block: Block) -> Words:
    row_count = int.from_bytes(block.extra[_ROW_COUNT_OFFSET : _ROW_COUNT_OFFSET + 4], "little")
    return block.rows[max(0, len(block.rows) - row_count) :]


def _build_damaged_error(block: Block, error: StepsDecodeError) -> EngineStopped:
    location = f"the block at position {block.header.first_position}"
    return EngineStopped(ExitCode.DATA_DAMAGED, f"{location}: {error}; restore or replace this replica")


def describe_local_rows(rows: Words, positions: npt.NDArray[np.uint64], group: int) -> StepRows:
    """Return the `StepRows` that describe all `rows` as local. The caller may then overwrite the cross-group rows."""
    count = len(rows)
    leg = (rows[:, 15] >> LEG_SHIFT) & LEG_MASK
    return StepRows(
        np.zeros(count, np.uint8),
        (positions - leg).astype(np.int64),
        np.zeros((count, 2), np.uint64),
        np.zeros((count, 2), np.uint64),
        np.full((count, 2), group, np.uint16),
        np.full(count, group, np.uint16),
        np.zeros(count, np.uint16),
        np.zeros(count, np.bool_),
        np.zeros((count, 2), np.uint64),
    )


def fill_steps(
    locate_block: BlockLocator, positions: npt.NDArray[np.uint64], targets: npt.NDArray[np.int64], into: StepRows
) -> None:
    """Fill `into` at the indexes `targets` with the details of the step rows at the ascending `positions`.

    Both arrays have shape (k,).
    """
    for data, part in group_by_block(locate_block, positions):
        _fill_from_block(decode_block(data), positions[part].astype(np.int64), targets[part], into)


def fill_booking_times(
    locate_block: BlockLocator,
    positions: npt.NDArray[np.uint64],
    targets: npt.NDArray[np.int64],
    into: npt.NDArray[np.uint64],
) -> None:
    """Write the booking times of the rows at the ascending `positions` to `into` at the indexes `targets`.

    Both arrays have shape (k,). Blocks whose rows are all booked at their own timestamps are skipped.
    """
    for data, part in group_by_block(locate_block, positions):
        block = decode_block(data)
        booking_times = read_booking_times(block)
        if booking_times is not None:
            into[targets[part]] = booking_times[positions[part].astype(np.int64) - block.header.first_position]


def _fill_from_block(
    block: Block, positions: npt.NDArray[np.int64], targets: npt.NDArray[np.int64], into: StepRows
) -> None:
    record = decode_block_steps(block)
    if record is None:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"the row at position {positions[0]} belongs to a cross-group step, but its block has no "
            "steps: restore or replace this replica",
        )
    first_position = block.header.end_position - len(record.rows)
    row_indexes = positions - first_position
    _copy_step_details(
        as_kernel_array(step_words(record.steps), np.uint64),
        steps_with_reservations(record),
        np.array(record.sides),
        row_indexes,
        first_position,
        targets,
        *into[:-1],
    )
    if len(record.amounts):
        into.released_amount[targets] = dense_amounts(record.rows[:, 6:8], record.amounts)[1][row_indexes]


@entry(
    "void(u8[:, ::1], b1[::1], u2[:, ::1], i8[::1], i8, i8[::1], u1[::1], i8[::1], u8[:, ::1], u8[:, ::1], "
    "u2[:, ::1], u2[::1], u2[::1], b1[::1])"
)
def _copy_step_details(
    steps: Words,
    step_has_reservation: npt.NDArray[np.bool_],
    row_sides: Sides,
    row_indexes: npt.NDArray[np.int64],
    first_position: int,
    targets: npt.NDArray[np.int64],
    step: npt.NDArray[np.uint8],
    first_positions: npt.NDArray[np.int64],
    transaction_id: Words,
    digest: Words,
    sides: Sides,
    coordinator: npt.NDArray[np.uint16],
    legs: npt.NDArray[np.uint16],
    has_reservation: npt.NDArray[np.bool_],
) -> None:
    """Copy the details of the ascending `row_indexes` from a block's `steps`, shape (s, 8), into the `StepRows`
    arrays.
    """
    step_index = 0
    for index in range(len(row_indexes)):
        row_index, target = row_indexes[index], targets[index]
        if len(steps) == len(row_sides):
            step_index = row_index  # Each step has exactly one row.
        while step_index + 1 < len(steps) and np.int64(steps[step_index + 1, 5] & _FIRST_ROW_MASK) <= row_index:
            step_index += 1
        row_first, step_word = np.int64(steps[step_index, 5] & _FIRST_ROW_MASK), steps[step_index, 6]
        step[target] = np.uint8((step_word >> SHIFT_48) & BYTE_MASK)
        first_positions[target] = first_position + row_first
        for word in range(2):
            transaction_id[target, word], digest[target, word] = steps[step_index, word], steps[step_index, 2 + word]
            sides[target, word] = row_sides[row_index, word]
        coordinator[target] = np.uint16(steps[step_index, 5] >> SHIFT_48)
        legs[target] = np.uint16((step_word >> SHIFT_32) & LOW_16_MASK)
        has_reservation[target] = step_has_reservation[step_index]


def steps_with_reservations(record: StepRecord) -> npt.NDArray[np.bool_]:
    """Return, for each step, whether any of its rows is a reservation. The shape is (s,)."""
    is_reservation = (record.rows[:, 15] >> KIND_SHIFT) & BYTE_MASK == Kind.RESERVE
    if not is_reservation.any():
        return np.zeros(len(record.steps), np.bool_)
    has_reservation: npt.NDArray[np.bool_] = np.logical_or.reduceat(
        is_reservation, record.steps["first_row"].astype(np.int64)
    )
    return has_reservation


def ids_to_words(ids: npt.NDArray[np.void]) -> Words:
    """Convert ids or digests of dtype V16, shape (s,), to a new u64 array of shape (s, 2)."""
    return np.array(ids, order="C").view(np.uint64).reshape(-1, 2)


# Some steps carry a timestamp from another group. Those timestamps put the records of all groups in one order.

_CARRIES_TIME: Final = np.isin(np.arange(256), [int(step) for step in (Step.DECIDE, Step.COMMIT, Step.HOLD)])
"""Lookup table by `Step` value, shape (256,): whether the step carries another group's timestamp."""
_NO_TIMES: Final = np.empty(0, np.uint64)


def carries_remote_time(steps: npt.NDArray[np.void]) -> npt.NDArray[np.bool_]:
    """Return, for each of the steps, shape (s,), whether it carries another group's timestamp."""
    carries_time: npt.NDArray[np.bool_] = _CARRIES_TIME[steps["step"]]
    return carries_time


def read_remote_times(record: StepRecord) -> npt.NDArray[np.uint64]:
    """Return the other groups' timestamps that this record's time must not precede.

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
