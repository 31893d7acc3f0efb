"""Stored transfers as messages of the contract, written in protobuf's format by one compiled loop.

To build them field by field takes many times as long, and the event loop, which does it, has posts to answer. What only
reservations have is added by the caller.
"""

from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.batch_io import Ended
from engine.core.cross_group.states import State
from engine.core.jit import cache_folder, entries_kept_in, helper
from engine.core.outcomes import EFFECT_MAX, Outcome
from engine.core.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST,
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

BYTES_MAX: Final = 256
"""Of one transfer, without what only reservations have."""

_ZERO, _ONE, _SEVEN, _EIGHT = np.uint64(0), np.uint64(1), np.uint64(7), np.uint64(8)
_LOW_7, _BYTE, _GOES_ON = np.uint64(0x7F), np.uint64(0xFF), np.uint64(0x80)
_SIXTEEN_BITS, _LEG_MASK = np.uint64(0xFFFF), np.uint64(0x1FFF)
_LOWER, _HALF_BITS = np.uint64(0xFFFFFFFF), np.uint64(32)
_EFFECT_MAX, _POSTED, _CHAIN_FAILED = np.uint64(EFFECT_MAX), np.uint64(Outcome.POSTED), np.uint64(Outcome.CHAIN_FAILED)
_POST, _RESERVE, _COMMIT = np.uint64(Kind.POST), np.uint64(Kind.RESERVE), np.uint64(Kind.COMMIT)
_REVERSE, _LINKED = np.uint64(Kind.REVERSE), np.uint64(Flag.LINKED)
_STATE_NONE, _STATE_HELD = np.uint8(State.NONE), np.uint8(State.HELD)
_STATE_COMMITTED, _STATE_RELEASED = np.uint8(State.COMMITTED), np.uint8(State.RELEASED)
_STATE_REFUSED, _STATE_BURNED = np.uint8(State.REFUSED), np.uint8(State.TOMBSTONE)
_CHAIN_OPEN = np.uint64(ChainState.CHAIN_STATE_OPEN)
_CHAIN_POSTED = np.uint64(ChainState.CHAIN_STATE_POSTED)
_CHAIN_REFUSED = np.uint64(ChainState.CHAIN_STATE_REFUSED)
_ENDINGS: Final = {
    Ended.OPEN: ReservationState.RESERVATION_STATE_OPEN,
    Ended.COMMITTED: ReservationState.RESERVATION_STATE_COMMITTED,
    Ended.RELEASED: ReservationState.RESERVATION_STATE_RELEASED,
    Ended.EXPIRED: ReservationState.RESERVATION_STATE_EXPIRED,
}
_RESERVATION_STATES: Final = np.array([_ENDINGS[ended] for ended in range(len(_ENDINGS))], np.uint64)
"""By how a reservation ended."""

_entry: Final = entries_kept_in(cache_folder([Path(__file__)]))


class Columns(NamedTuple):
    """What is known of m stored transfers, in arrays of their own."""

    rows: Words
    """Shape (m, 16), with the amounts that moved."""
    requested: Words
    """Shape (m, 2): the amounts asked for."""
    reversed: Words
    """Shape (m, 2): what was reversed of each."""
    positions: npt.NDArray[np.uint64]
    deciders: npt.NDArray[np.uint16]
    """Shape (m,): the groups that decide."""
    states: npt.NDArray[np.uint8]
    """Shape (m,): the `State` that this group logged of each one's cross-group transaction; NONE for local ones."""
    chain_last: npt.NDArray[np.bool_]
    """Shape (m,): whether it is the last leg of its chain, or alone."""
    ended: npt.NDArray[np.uint8]
    """Shape (m,): see `engine.core.batch_io.Ended`."""


# -- the format: a field begins with its number, and in the lowest three bits how it is written


@helper
def _varint(out: Bytes, at: int, number: np.uint64) -> int:
    """Write a number, seven bits a byte; return where to go on."""
    while number > _LOW_7:
        out[at] = np.uint8((number & _LOW_7) | _GOES_ON)
        number >>= _SEVEN
        at += 1
    out[at] = np.uint8(number)
    return at + 1


@helper
def _number(out: Bytes, at: int, field: int, number: np.uint64) -> int:
    """Write a field, unless it is 0."""
    if number == _ZERO:
        return at
    out[at] = np.uint8(field << 3)
    return _varint(out, at + 1, number)


@helper
def _word(out: Bytes, at: int, word: np.uint64) -> int:
    for byte in range(8):
        out[at + byte] = np.uint8((word >> (_EIGHT * np.uint64(byte))) & _BYTE)
    return at + 8


@helper
def _fixed(out: Bytes, at: int, field: int, word: np.uint64) -> int:
    """Write a field of 64 bits, unless it is 0."""
    if word == _ZERO:
        return at
    out[at] = np.uint8(field << 3 | 1)
    return _word(out, at + 1, word)


@helper
def _name(out: Bytes, at: int, field: int, low: np.uint64, high: np.uint64) -> int:
    """Write an id."""
    out[at], out[at + 1] = np.uint8(field << 3 | 2), np.uint8(16)
    return _word(out, _word(out, at + 2, low), high)


@helper
def _name_if_any(out: Bytes, at: int, field: int, low: np.uint64, high: np.uint64) -> int:
    return at if low | high == _ZERO else _name(out, at, field, low, high)


@helper
def _amount(out: Bytes, at: int, field: int, low: np.uint64, high: np.uint64) -> int:
    """Write a Uint128."""
    end = _fixed(out, _fixed(out, at + 2, 1, low), 2, high)
    out[at], out[at + 1] = np.uint8(field << 3 | 2), np.uint8(end - at - 2)
    return end


@helper
def _close(out: Bytes, begin: int, field: int, end: int) -> int:
    """Write what is before a message, for which three bytes were left: its length takes two, needed or not."""
    length = np.uint64(end - begin - 3)
    out[begin], out[begin + 1] = np.uint8(field << 3 | 2), np.uint8((length & _LOW_7) | _GOES_ON)
    out[begin + 2] = np.uint8(length >> _SEVEN)
    return end


@helper
def _flags(out: Bytes, at: int, field: int, flags: np.uint64) -> int:
    """Write each bit that is set as a number of its own: none is above the seventh."""
    if flags == _ZERO:
        return at
    end = at + 2
    for bit in range(7):
        flag = flags & (_ONE << np.uint64(bit))
        if flag != _ZERO:
            out[end] = np.uint8(flag)
            end += 1
    out[at], out[at + 1] = np.uint8(field << 3 | 2), np.uint8(end - at - 2)
    return end


# -- what is told


@helper
def _asked(out: Bytes, at: int, row: npt.NDArray[np.uint64], low: np.uint64, high: np.uint64) -> int:
    """Write a Transfer as it was asked for, of that amount."""
    last = row[LAST]
    kind, end = (last >> KIND_SHIFT) & _BYTE, at + 3
    end = _name(out, end, 1, row[ID], row[ID + 1])
    end = _name(out, end, 2, row[DEBIT], row[DEBIT + 1])
    end = _name(out, end, 3, row[CREDIT], row[CREDIT + 1])
    end = _amount(out, end, 4, low, high)
    end = _number(out, end, 5, row[LEDGER] & _LOWER)
    end = _number(out, end, 6, kind if kind <= _REVERSE else _ZERO)
    end = _flags(out, end, 7, (last >> FLAGS_SHIFT) & _BYTE)
    end = _name_if_any(out, end, 8, row[FOLLOWED], row[FOLLOWED + 1])
    end = _name_if_any(out, end, 9, row[REFERENCE], row[REFERENCE + 1])
    end = _number(out, end, 10, last & _SIXTEEN_BITS)
    end = _number(out, end, 11, row[LEDGER] >> _HALF_BITS)
    return _close(out, at, 1, _fixed(out, end, 12, row[EFFECTIVE_AT]))


@helper
def _outcome(stored: np.uint64, state: np.uint8, decides: bool) -> np.uint64:
    """Return how a transfer ended as far as this group knows; 0 if it does not.

    What another group decides it says only to be refused: that one may know an earlier reason.
    """
    if decides or state == _STATE_NONE:
        return stored
    if state in (_STATE_COMMITTED, _STATE_HELD):
        return _POSTED
    return _CHAIN_FAILED if state in (_STATE_RELEASED, _STATE_REFUSED, _STATE_BURNED) else _ZERO


@helper
def _chain_state(outcome: np.uint64, took_effect: bool | np.bool_, is_alone: bool | np.bool_) -> np.uint64:
    """Of a chain all legs took effect, or none did."""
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
def _write(
    rows: Words,
    requested: Words,
    reversed_: Words,
    positions: npt.NDArray[np.uint64],
    deciders: npt.NDArray[np.uint16],
    states: npt.NDArray[np.uint8],
    chain_last: npt.NDArray[np.bool_],
    ended: npt.NDArray[np.uint8],
    reservation_states: npt.NDArray[np.uint64],
    group: np.uint16,
    out: Bytes,
) -> int:
    """Write each transfer as a StoredTransfer, in field 1 of the message around them; return how many bytes that is."""
    end = 0
    for at in range(len(rows)):
        last, begin, decides = rows[at, LAST], end, deciders[at] == group
        kind, leg = (last >> KIND_SHIFT) & _BYTE, (last >> LEG_SHIFT) & _LEG_MASK
        outcome = _outcome((last >> OUTCOME_SHIFT) & _SIXTEEN_BITS, states[at], decides)
        took_effect = outcome != _ZERO and outcome <= _EFFECT_MAX
        is_alone = chain_last[at] and leg == _ZERO and (last >> FLAGS_SHIFT) & _LINKED == _ZERO
        # What was reversed of a POST or COMMIT is known to the group that decided it, and to no other one.
        is_known = decides or kind not in (_POST, _COMMIT) or (outcome != _ZERO and not took_effect)
        moved = rows[at, AMOUNT : AMOUNT + 2]
        end = _asked(out, end + 3, rows[at], requested[at, 0], requested[at, 1])
        end = _amount(out, end, 2, moved[0] if took_effect else _ZERO, moved[1] if took_effect else _ZERO)
        end = _number(out, end, 3, outcome)
        end = _fixed(out, end, 4, rows[at, TIMESTAMP])
        end = _number(out, end, 5, np.uint64(group))
        end = _number(out, end, 6, positions[at])
        end = _number(out, end, 7, leg)
        end = _number(out, end, 8, _chain_state(outcome, took_effect, is_alone))
        if kind == _RESERVE and took_effect:
            end = _number(out, end, 9, reservation_states[ended[at]])
        if is_known:
            end = _amount(out, end, 10, reversed_[at, 0], reversed_[at, 1])
        out[end] = np.uint8(13 << 3)
        end = _close(out, begin, 1, _varint(out, end + 1, np.uint64(deciders[at])))
    return end


def stored_transfers(columns: Columns, group: int) -> list[StoredTransfer]:
    """Return what `group` tells of each."""
    out = np.empty(BYTES_MAX * len(columns.rows), np.uint8)
    end = _write(
        columns.rows,
        columns.requested,
        columns.reversed,
        columns.positions,
        columns.deciders,
        columns.states,
        columns.chain_last,
        columns.ended,
        _RESERVATION_STATES,
        np.uint16(group),
        out,
    )
    return list(ListTransfersResponse.FromString(out[:end].tobytes()).transfers)
