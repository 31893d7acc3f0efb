"""Encodes stored transfers in the protobuf wire format with one compiled loop.

Building the messages field by field in Python takes many times longer, and would block the event loop that also answers
posts.
"""

from collections.abc import Callable, Collection, Mapping
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import ReservationEnd
from engine.core.bounds import ID_BYTES
from engine.core.compiler.jit import entry, helper, outlined
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    LEDGER,
    REFERENCE,
    TIMESTAMP,
    Flag,
    Kind,
    Words,
)
from engine.core.formats.status_columns import (
    ADJUSTED_DEADLINE_NS,
    ADJUSTED_TOTAL,
    COMMITTED,
    GIVEN_BACK,
    KNOWN,
    KNOWS_ADJUSTMENT,
    KNOWS_COMMITTED,
    KNOWS_EXPIRY_EVERYWHERE,
    KNOWS_GIVEN_BACK,
    KNOWS_MOVED,
    KNOWS_RESERVATION,
    KNOWS_REVERSED,
    LEG,
    MOVED,
    OUTCOME,
    REMAINING,
    RESERVATION_END,
    REVERSED,
)
from engine.core.formats.texts import TextKind, extract_reference, find_text_keys
from engine.core.kernel.scheme_options import NAMED_EXPECTATION, extract_named_flags, has_two_totals
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.rpc.wire.fields import encode_field_header
from postingengine.v1.transfer_pb2 import ChainState, ReservationState, TransferFlag

Bytes = npt.NDArray[np.uint8]
ReadTexts = Callable[[Collection[bytes]], Mapping[bytes, bytes]]
"""A function like `StoredTexts.read_stored_values`."""

TRANSFER_BYTES_MAX: Final = 400
"""Maximum encoded size of one transfer, excluding the contents of its texts."""
TEXT_GROWTH_MAX: Final = 9
"""Maximum number of encoded bytes per stored byte of text. A pair of metadata needs three headers of three bytes."""

_ZERO, _ONE, _SEVEN, _EIGHT = np.uint64(0), np.uint64(1), np.uint64(7), np.uint64(8)
_LOW_7, _BYTE, _CONTINUATION_BIT = np.uint64(0x7F), np.uint64(0xFF), np.uint64(0x80)
_SIXTEEN_BITS, _EFFECT_MAX = np.uint64(0xFFFF), np.uint64(EFFECTIVE_OUTCOME_MAX)
_LOWER, _HALF_BITS = np.uint64(0xFFFFFFFF), np.uint64(32)
_ADJUST, _LINKED = np.uint64(Kind.ADJUST), np.uint64(Flag.LINKED)
_REFERENCE_TEXT, _DESCRIPTION, _METADATA = int(TextKind.REFERENCE), int(TextKind.DESCRIPTION), int(TextKind.METADATA)
_FLAG_BITS: Final = max(TransferFlag.values()).bit_length()
_EQUALS_SIGN: Final = ord("=")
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
_OPTIONAL_AMOUNTS: Final = (
    (KNOWS_MOVED, 2, MOVED),
    (KNOWS_REVERSED, 10, REVERSED),
    (KNOWS_RESERVATION, 11, REMAINING),
    (KNOWS_COMMITTED, 12, COMMITTED),
    (KNOWS_GIVEN_BACK, 14, GIVEN_BACK),
    (KNOWS_ADJUSTMENT, 16, ADJUSTED_TOTAL),
)
"""For each amount of a StoredTransfer: the bit that marks it as known, its field number, and its column in a status."""
_NO_TEXTS: Final = np.empty(0, np.uint8)


class TransferColumns(NamedTuple):
    """The contiguous arrays that describe the m transfers of a lookup."""

    items: npt.NDArray[np.int64]
    """The index of each transfer in the request, ascending."""
    positions: npt.NDArray[np.uint64]
    rows: Words
    requested: Words
    is_last_leg: npt.NDArray[np.bool_]
    coordinators: npt.NDArray[np.uint64]
    statuses: Words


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
    return _write_word(buffer, _write_varint(buffer, offset, np.uint64(field << 3 | 1)), word)


@helper
def _write_id(buffer: Bytes, offset: int, field: int, low: np.uint64, high: np.uint64) -> int:
    """Write a 16-byte id field."""
    buffer[offset], buffer[offset + 1] = np.uint8(field << 3 | 2), np.uint8(16)
    return _write_word(buffer, _write_word(buffer, offset + 2, low), high)


@helper
def _write_optional_id(buffer: Bytes, offset: int, field: int, low: np.uint64, high: np.uint64) -> int:
    return offset if low | high == _ZERO else _write_id(buffer, offset, field, low, high)


@outlined
def _write_amount(buffer: Bytes, offset: int, field: int, low: np.uint64, high: np.uint64) -> int:
    """Write a Uint128 message field."""
    start = _write_varint(buffer, offset, np.uint64(field << 3 | 2)) + 1
    end = _write_fixed64_field(buffer, _write_fixed64_field(buffer, start, 1, low), 2, high)
    buffer[start - 1] = np.uint8(end - start)
    return end


@helper
def _write_bytes(buffer: Bytes, offset: int, field: int, data: Bytes) -> int:
    for index in range(len(data)):
        buffer[offset + 3 + index] = data[index]
    return _write_message_header(buffer, offset, field, offset + 3 + len(data))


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
    """Write a bit mask as a packed repeated field, with one value per set bit."""
    if flags == _ZERO:
        return offset
    end = offset + 2
    for bit in range(_FLAG_BITS):
        flag = flags & (_ONE << np.uint64(bit))
        if flag != _ZERO:
            end = _write_varint(buffer, end, flag)
    buffer[offset], buffer[offset + 1] = np.uint8(field << 3 | 2), np.uint8(end - offset - 2)
    return end


# -- The messages


@helper
def _find_byte(data: Bytes, start: int, byte: int) -> int:
    """Return the index of the first `byte` from `start` on, or the length of `data` if there is none."""
    while start < len(data) and data[start] != byte:
        start += 1
    return start


@helper
def _write_reference_and_texts(buffer: Bytes, end: int, row: Words, text: Bytes, linked_text: Bytes) -> int:
    """Write a transfer's reference and texts, with the same result as `engine.core.formats.texts.resolve_reference`.

    `text` is stored under the row's reference, and `linked_text` under the reference inside `text`. Both may be empty.
    """
    if not len(text) or text[0] == _REFERENCE_TEXT:
        end = _write_optional_id(buffer, end, 9, row[REFERENCE], row[REFERENCE + 1])
        return _write_bytes(buffer, end, 13, text[1:]) if len(text) else end
    start, has_reference = 1 if text[0] == _DESCRIPTION else 1 + ID_BYTES, False
    for byte in text[1:start]:
        has_reference |= byte != 0
    if has_reference:
        end = _write_bytes(buffer, end, 9, text[1:start])
    if len(linked_text) and linked_text[0] == _REFERENCE_TEXT:
        end = _write_bytes(buffer, end, 13, linked_text[1:])
    separator = _find_byte(text, start, 0)
    if text[0] <= _METADATA:
        end = _write_bytes(buffer, end, 14, text[start:separator])
    while separator < len(text):
        pair = text[separator + 1 : _find_byte(text, separator + 1, 0)]
        key_bytes, separator = _find_byte(pair, 0, _EQUALS_SIGN), separator + 1 + len(pair)
        key_end = _write_bytes(buffer, end + 3, 1, pair[:key_bytes])
        end = _write_message_header(buffer, end, 15, _write_bytes(buffer, key_end, 2, pair[key_bytes + 1 :]))
    return end


@helper
def _write_requested_transfer(
    buffer: Bytes, offset: int, row: Words, requested: Words, text: Bytes, linked_text: Bytes
) -> int:
    """Write the Transfer message as it was requested."""
    last_word = row[LAST_WORD]
    kind, end = (last_word >> KIND_SHIFT) & _BYTE, offset + 3
    end = _write_id(buffer, end, 1, row[ID], row[ID + 1])
    end = _write_id(buffer, end, 2, row[DEBIT], row[DEBIT + 1])
    end = _write_id(buffer, end, 3, row[CREDIT], row[CREDIT + 1])
    high, timeout_s = requested[1], row[LEDGER] >> _HALF_BITS
    flags = extract_named_flags(last_word, timeout_s)
    if has_two_totals(last_word):
        end, high = _write_amount(buffer, end, 16, high, _ZERO), _ZERO
    elif flags & NAMED_EXPECTATION:
        end, timeout_s = _write_amount(buffer, end, 16, timeout_s - _ONE, _ZERO), _ZERO
    end = _write_amount(buffer, end, 4, requested[0], high)
    end = _write_varint_field(buffer, end, 5, row[LEDGER] & _LOWER)
    end = _write_varint_field(buffer, end, 6, kind)
    end = _write_flags(buffer, end, 7, flags)
    end = _write_optional_id(buffer, end, 8, row[FOLLOWED], row[FOLLOWED + 1])
    end = _write_reference_and_texts(buffer, end, row, text, linked_text)
    end = _write_varint_field(buffer, end, 10, last_word & _SIXTEEN_BITS)
    end = _write_varint_field(buffer, end, 11, timeout_s)
    return _write_message_header(buffer, offset, 1, _write_fixed64_field(buffer, end, 12, row[EFFECTIVE_AT]))


@helper
def _chain_state(outcome: np.uint64, is_alone: bool | np.bool_) -> np.uint64:
    """Return the protobuf chain state of a transfer.

    One leg determines it, because either all legs of a chain take effect or none does.
    """
    if outcome == _ZERO:
        return _CHAIN_OPEN
    if is_alone:
        return _ZERO
    return _CHAIN_POSTED if outcome <= _EFFECT_MAX else _CHAIN_REFUSED


@helper
def _write_known_amounts(buffer: Bytes, end: int, status: Words) -> int:
    """Write the fields of a StoredTransfer that not every transfer has, or that not every group knows."""
    for bit, field, column in _OPTIONAL_AMOUNTS:
        if status[KNOWN] & bit:
            end = _write_amount(buffer, end, field, status[column], status[column + 1])
    if status[KNOWN] & KNOWS_RESERVATION:
        end = _write_varint_field(buffer, end, 9, _RESERVATION_STATES[status[RESERVATION_END]])
        end = _write_varint_field(buffer, end, 15, _ONE if status[KNOWN] & KNOWS_EXPIRY_EVERYWHERE else _ZERO)
        end = _write_fixed64_field(buffer, end, 17, status[ADJUSTED_DEADLINE_NS])
    return end


@entry(
    "void(i8[::1], u8[::1], u8[:, ::1], u8[:, ::1], b1[::1], u8[::1], u8[:, ::1], u8, u1[::1], i8[:, ::1], "
    "u1[::1], i8[::1])"
)
def _write_transfers(
    items: npt.NDArray[np.int64],
    positions: npt.NDArray[np.uint64],
    rows: Words,
    requested: Words,
    is_last_leg: npt.NDArray[np.bool_],
    coordinators: npt.NDArray[np.uint64],
    statuses: Words,
    group: int,
    texts: Bytes,
    text_lengths: npt.NDArray[np.int64],
    buffer: Bytes,
    offsets: npt.NDArray[np.int64],
) -> None:
    """Write the message of item i to `buffer`, from `offsets[i]` up to `offsets[i + 1]`. The offsets must be zeros.

    `texts` holds each row's text and linked text one after another, and `text_lengths`, shape (m, 2), their lengths.
    """
    end = 0
    for index in range(len(rows)):
        row, status, begin = rows[index], statuses[index], end
        text, texts = texts[: text_lengths[index, 0]], texts[text_lengths[index, 0] :]
        linked_text, texts = texts[: text_lengths[index, 1]], texts[text_lengths[index, 1] :]
        if (row[LAST_WORD] >> KIND_SHIFT) & _BYTE > _ADJUST:  # The id belongs to an account command.
            continue
        is_alone = is_last_leg[index] and status[LEG] == _ZERO and (row[LAST_WORD] >> FLAGS_SHIFT) & _LINKED == _ZERO
        end = _write_requested_transfer(buffer, end + 3, row, requested[index], text, linked_text)
        end = _write_varint_field(buffer, end, 3, status[OUTCOME])
        end = _write_fixed64_field(buffer, end, 4, row[TIMESTAMP])
        end = _write_varint_field(buffer, end, 5, np.uint64(group))
        end = _write_varint_field(buffer, end, 6, positions[index])
        end = _write_varint_field(buffer, end, 7, status[LEG])
        end = _write_varint_field(buffer, end, 8, _chain_state(status[OUTCOME], is_alone))
        end = _write_known_amounts(buffer, end, status)
        buffer[end] = np.uint8(13 << 3)
        end = _write_message_header(buffer, begin, 1, _write_varint(buffer, end + 1, coordinators[index]))
        offsets[items[index] + 1] = end
    for item in range(1, len(offsets)):
        offsets[item] = max(offsets[item], offsets[item - 1])


def encode_records(records: TransferColumns, item_count: int, group: int, read_texts: ReadTexts) -> list[bytes]:
    """Return a StoredTransfer as field 1 of an enclosing message for each item of a lookup, or b"" if it has none."""
    packed_texts, text_lengths = _pack_texts(records.rows, read_texts)
    buffer = np.empty(TRANSFER_BYTES_MAX * len(records.rows) + TEXT_GROWTH_MAX * len(packed_texts), np.uint8)
    offsets = np.zeros(item_count + 1, np.int64)
    _write_transfers(*records, group, packed_texts, text_lengths, buffer, offsets)
    data = buffer[: offsets.item(-1)].tobytes()
    return [data[start:end] for start, end in pairwise(offsets.tolist())]


def extend_record(message: bytes, fields: bytes) -> bytes:
    """Return a result of `encode_records` with further serialized fields of its StoredTransfer."""
    body = message[2 if message[1] < _CONTINUATION_BIT else 3 :] + fields  # The length has one or two bytes.
    return encode_field_header(1, len(body)) + body


def _pack_texts(rows: Words, read_texts: ReadTexts) -> tuple[Bytes, npt.NDArray[np.int64]]:
    """Return the arguments `texts` and `text_lengths` of `_write_transfers`."""
    keys, lengths = find_text_keys(rows), np.zeros((len(rows), 2), np.int64)
    if not (keys and (texts := read_texts(set(keys.values())))):
        return _NO_TEXTS, lengths
    packed, length_view = bytearray(), lengths.data
    for index, key in keys.items():
        if text := texts.get(key):
            linked_text = texts.get(extract_reference(text), b"")
            length_view[index, 0], length_view[index, 1] = len(text), len(linked_text)
            packed += text + linked_text
    return np.frombuffer(packed, np.uint8), lengths


@cache  # A result has less than 16 KiB.
def encode_result_header(length: int) -> bytes:
    """Return the bytes that precede a result of this length in `GetTransfersResponse.transfers`."""
    return encode_field_header(1, length)
