"""Encodes stored transfers in the protobuf wire format with one compiled loop.

Building the messages field by field in Python takes many times longer, and would block the event loop that also answers
posts. The caller adds the amounts that only reservations have.
"""

from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.batch_io import ReservationEnd
from engine.core.cross_group.states import State
from engine.core.jit import cache_folder, helper, make_entry_decorator
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.core.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    LEDGER,
    LEG_SHIFT,
    OUTCOME_SHIFT,
    REFERENCE,
    TIMESTAMP,
    Flag,
    Kind,
    Words,
)
from postingengine.v1.finding_pb2 import ListTransfersResponse
from postingengine.v1.transfer_pb2 import ChainState, ReservationState, StoredTransfer

Bytes = npt.NDArray[np.uint8]

TRANSFER_BYTES_MAX: Final = 256
"""Maximum encoded size of one transfer, excluding the amounts that only reservations have."""

_ZERO, _ONE, _SEVEN, _EIGHT = np.uint64(0), np.uint64(1), np.uint64(7), np.uint64(8)
_LOW_7, _BYTE, _CONTINUATION_BIT = np.uint64(0x7F), np.uint64(0xFF), np.uint64(0x80)
_SIXTEEN_BITS, _LEG_MASK = np.uint64(0xFFFF), np.uint64(0x1FFF)
_LOWER, _HALF_BITS = np.uint64(0xFFFFFFFF), np.uint64(32)
_EFFECT_MAX, _POSTED, _CHAIN_FAILED = (
    np.uint64(EFFECTIVE_OUTCOME_MAX),
    np.uint64(Outcome.POSTED),
    np.uint64(Outcome.CHAIN_FAILED),
)
_POST, _RESERVE, _COMMIT = np.uint64(Kind.POST), np.uint64(Kind.RESERVE), np.uint64(Kind.COMMIT)
_ADJUST, _LINKED = np.uint64(Kind.ADJUST), np.uint64(Flag.LINKED)
_STATE_NONE, _STATE_HELD = np.uint8(State.NONE), np.uint8(State.HELD)
_STATE_COMMITTED, _STATE_RELEASED = np.uint8(State.COMMITTED), np.uint8(State.RELEASED)
_STATE_REFUSED, _STATE_TOMBSTONE = np.uint8(State.REFUSED), np.uint8(State.TOMBSTONE)
_CHAIN_OPEN = np.uint64(ChainState.CHAIN_STATE_OPEN)
_CHAIN_POSTED = np.uint64(ChainState.CHAIN_STATE_POSTED)
_CHAIN_REFUSED = np.uint64(ChainState.CHAIN_STATE_REFUSED)
_ENDINGS: Final = {
    ReservationEnd.OPEN: ReservationState.RESERVATION_STATE_OPEN,
    ReservationEnd.COMMITTED: ReservationState.RESERVATION_STATE_COMMITTED,
    ReservationEnd.RELEASED: ReservationState.RESERVATION_STATE_RELEASED,
    ReservationEnd.EXPIRED: ReservationState.RESERVATION_STATE_EXPIRED,
}
_RESERVATION_STATES: Final = np.array([_ENDINGS[ended] for ended in range(len(_ENDINGS))], np.uint64)
"""The protobuf reservation state for each `ReservationEnd` value."""

_entry: Final = make_entry_decorator(cache_folder([Path(__file__)]))


class TransferColumns(NamedTuple):
    """The data of m stored transfers, with one array per attribute."""

    rows: Words
    """The transfer rows, shape (m, 16), holding the amounts that actually moved."""
    requested: Words
    """The requested amounts, shape (m, 2)."""
    reversed: Words
    """The amount of each transfer that has been reversed, shape (m, 2)."""
    positions: npt.NDArray[np.uint64]
    coordinators: npt.NDArray[np.uint16]
    """The coordinator group of each transfer, shape (m,)."""
    states: npt.NDArray[np.uint8]
    """The `State` that this group logged for each transfer's cross-group transaction, shape (m,).

    It is NONE for a local transfer.
    """
    chain_last: npt.NDArray[np.bool_]
    """Whether each transfer is the last leg of its chain or a single transfer, shape (m,)."""
    ended: npt.NDArray[np.uint8]
    """How each reservation ended, shape (m,). See `engine.core.batch_io.ReservationEnd`."""


# -- Protobuf encoding. A field starts with a tag: the field number, and the wire type in the lowest three bits.


@helper
def _write_varint(buffer: Bytes, offset: int, number: np.uint64) -> int:
    """Write a varint, seven bits per byte, and return the offset after it."""
    while number > _LOW_7:
        buffer[offset] = np.uint8((number & _LOW_7) | _CONTINUATION_BIT)
        number >>= _SEVEN
        offset += 1
    buffer[offset] = np.uint8(number)
    return offset + 1


@helper
def _write_varint_field(buffer: Bytes, offset: int, field: int, number: np.uint64) -> int:
    """Write a varint field, unless its value is 0."""
    if number == _ZERO:
        return offset
    buffer[offset] = np.uint8(field << 3)
    return _write_varint(buffer, offset + 1, number)


@helper
def _write_word(buffer: Bytes, offset: int, word: np.uint64) -> int:
    for byte in range(8):
        buffer[offset + byte] = np.uint8((word >> (_EIGHT * np.uint64(byte))) & _BYTE)
    return offset + 8


@helper
def _write_fixed64_field(buffer: Bytes, offset: int, field: int, word: np.uint64) -> int:
    """Write a fixed64 field, unless its value is 0."""
    if word == _ZERO:
        return offset
    buffer[offset] = np.uint8(field << 3 | 1)
    return _write_word(buffer, offset + 1, word)


@helper
def _write_id(buffer: Bytes, offset: int, field: int, low: np.uint64, high: np.uint64) -> int:
    """Write a 16-byte id field."""
    buffer[offset], buffer[offset + 1] = np.uint8(field << 3 | 2), np.uint8(16)
    return _write_word(buffer, _write_word(buffer, offset + 2, low), high)


@helper
def _write_optional_id(buffer: Bytes, offset: int, field: int, low: np.uint64, high: np.uint64) -> int:
    return offset if low | high == _ZERO else _write_id(buffer, offset, field, low, high)


@helper
def _write_amount(buffer: Bytes, offset: int, field: int, low: np.uint64, high: np.uint64) -> int:
    """Write a Uint128 message field."""
    end = _write_fixed64_field(buffer, _write_fixed64_field(buffer, offset + 2, 1, low), 2, high)
    buffer[offset], buffer[offset + 1] = np.uint8(field << 3 | 2), np.uint8(end - offset - 2)
    return end


@helper
def _write_message_header(buffer: Bytes, begin: int, field: int, end: int) -> int:
    """Write the tag and length of a nested message into the three bytes left free at `begin`.

    The length is always padded to two bytes.
    """
    length = np.uint64(end - begin - 3)
    buffer[begin], buffer[begin + 1] = np.uint8(field << 3 | 2), np.uint8((length & _LOW_7) | _CONTINUATION_BIT)
    buffer[begin + 2] = np.uint8(length >> _SEVEN)
    return end


@helper
def _write_flags(buffer: Bytes, offset: int, field: int, flags: np.uint64) -> int:
    """Write a bit mask as a packed repeated field, with one value per set bit of its lowest byte."""
    if flags == _ZERO:
        return offset
    end = offset + 2
    for bit in range(8):
        flag = flags & (_ONE << np.uint64(bit))
        if flag != _ZERO:
            end = _write_varint(buffer, end, flag)
    buffer[offset], buffer[offset + 1] = np.uint8(field << 3 | 2), np.uint8(end - offset - 2)
    return end


# -- The messages


@helper
def _write_requested_transfer(
    buffer: Bytes, offset: int, row: npt.NDArray[np.uint64], low: np.uint64, high: np.uint64
) -> int:
    """Write the Transfer message as it was requested, with the amount given by `low` and `high`."""
    last_word = row[LAST_WORD]
    kind, end = (last_word >> KIND_SHIFT) & _BYTE, offset + 3
    end = _write_id(buffer, end, 1, row[ID], row[ID + 1])
    end = _write_id(buffer, end, 2, row[DEBIT], row[DEBIT + 1])
    end = _write_id(buffer, end, 3, row[CREDIT], row[CREDIT + 1])
    end = _write_amount(buffer, end, 4, low, high)
    end = _write_varint_field(buffer, end, 5, row[LEDGER] & _LOWER)
    end = _write_varint_field(buffer, end, 6, kind if kind <= _ADJUST else _ZERO)
    end = _write_flags(buffer, end, 7, (last_word >> FLAGS_SHIFT) & _BYTE)
    end = _write_optional_id(buffer, end, 8, row[FOLLOWED], row[FOLLOWED + 1])
    end = _write_optional_id(buffer, end, 9, row[REFERENCE], row[REFERENCE + 1])
    end = _write_varint_field(buffer, end, 10, last_word & _SIXTEEN_BITS)
    end = _write_varint_field(buffer, end, 11, row[LEDGER] >> _HALF_BITS)
    return _write_message_header(buffer, offset, 1, _write_fixed64_field(buffer, end, 12, row[EFFECTIVE_AT]))


@helper
def _known_outcome(stored: np.uint64, state: np.uint8, is_coordinator: bool) -> np.uint64:
    """Return a transfer's outcome as far as this group knows it, or 0 if it is undecided.

    A participant reports any refusal as CHAIN_FAILED, because the coordinator may know an earlier reason.
    """
    if is_coordinator or state == _STATE_NONE:
        return stored
    if state in (_STATE_COMMITTED, _STATE_HELD):
        return _POSTED
    return _CHAIN_FAILED if state in (_STATE_RELEASED, _STATE_REFUSED, _STATE_TOMBSTONE) else _ZERO


@helper
def _chain_state(outcome: np.uint64, took_effect: bool | np.bool_, is_alone: bool | np.bool_) -> np.uint64:
    """Return the protobuf chain state of a transfer.

    One leg determines it, because either all legs of a chain take effect or none does.
    """
    if outcome == _ZERO:
        return _CHAIN_OPEN
    if is_alone:
        return _ZERO
    return _CHAIN_POSTED if took_effect else _CHAIN_REFUSED


@_entry(
    types.int64(
        *(types.uint64[:, ::1], types.uint64[:, ::1], types.uint64[:, ::1], types.uint64[::1]),
        *(types.uint16[::1], types.uint8[::1], types.boolean[::1], types.uint8[::1]),
        *(types.uint64[::1], types.uint16, types.uint8[::1]),
    )
)
def _write_transfers(
    rows: Words,
    requested: Words,
    reversed_: Words,
    positions: npt.NDArray[np.uint64],
    coordinators: npt.NDArray[np.uint16],
    states: npt.NDArray[np.uint8],
    chain_last: npt.NDArray[np.bool_],
    reservation_ends: npt.NDArray[np.uint8],
    reservation_states: npt.NDArray[np.uint64],
    group: np.uint16,
    buffer: Bytes,
) -> int:
    """Write each transfer as a StoredTransfer in field 1 of the enclosing message, and return the number of bytes
    written.
    """
    end = 0
    for index in range(len(rows)):
        last_word, begin, is_coordinator = rows[index, LAST_WORD], end, coordinators[index] == group
        kind, leg = (last_word >> KIND_SHIFT) & _BYTE, (last_word >> LEG_SHIFT) & _LEG_MASK
        outcome = _known_outcome((last_word >> OUTCOME_SHIFT) & _SIXTEEN_BITS, states[index], is_coordinator)
        took_effect = outcome != _ZERO and outcome <= _EFFECT_MAX
        is_alone = chain_last[index] and leg == _ZERO and (last_word >> FLAGS_SHIFT) & _LINKED == _ZERO
        # Only the coordinator of a POST or COMMIT knows how much of it was reversed.
        is_known = is_coordinator or kind not in (_POST, _COMMIT) or (outcome != _ZERO and not took_effect)
        moved_amount = requested[index] if kind == _ADJUST else rows[index, AMOUNT : AMOUNT + 2]
        end = _write_requested_transfer(buffer, end + 3, rows[index], requested[index, 0], requested[index, 1])
        end = _write_amount(
            buffer, end, 2, moved_amount[0] if took_effect else _ZERO, moved_amount[1] if took_effect else _ZERO
        )
        end = _write_varint_field(buffer, end, 3, outcome)
        end = _write_fixed64_field(buffer, end, 4, rows[index, TIMESTAMP])
        end = _write_varint_field(buffer, end, 5, np.uint64(group))
        end = _write_varint_field(buffer, end, 6, positions[index])
        end = _write_varint_field(buffer, end, 7, leg)
        end = _write_varint_field(buffer, end, 8, _chain_state(outcome, took_effect, is_alone))
        if kind == _RESERVE and took_effect:
            end = _write_varint_field(buffer, end, 9, reservation_states[reservation_ends[index]])
        if is_known:
            end = _write_amount(buffer, end, 10, reversed_[index, 0], reversed_[index, 1])
        buffer[end] = np.uint8(13 << 3)
        end = _write_message_header(buffer, begin, 1, _write_varint(buffer, end + 1, np.uint64(coordinators[index])))
    return end


def stored_transfers(columns: TransferColumns, group: int) -> list[StoredTransfer]:
    """Return the StoredTransfer messages that `group` reports for the transfers in `columns`."""
    buffer = np.empty(TRANSFER_BYTES_MAX * len(columns.rows), np.uint8)
    end = _write_transfers(
        columns.rows,
        columns.requested,
        columns.reversed,
        columns.positions,
        columns.coordinators,
        columns.states,
        columns.chain_last,
        columns.ended,
        _RESERVATION_STATES,
        np.uint16(group),
        buffer,
    )
    return list(ListTransfersResponse.FromString(buffer[:end].tobytes()).transfers)
