"""The primitives of the protobuf wire format: varints, field headers, and large fields that are not copied.

The generated classes copy a field on every assignment, serialization, parse and access. Protobuf allows fields in
any order, so a sender can instead put a large field first and append the other fields, serialized as usual. The
result is an ordinary message, which receivers of any release can parse.

The binary transport aligns a large request's leading field in memory, so that NumPy can use the field in place.
"""

from collections.abc import Set
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from engine.rpc.tcp_transport.frames import MessageParts

JOINED_FIELD_BYTES_MAX: Final = 16 << 10
"""A field of at most this size is copied into its message, because that is cheaper than sending separate buffers."""
_LENGTH_DELIMITED: Final = 2
_VARINT_BYTES_MAX: Final = 10
_LENGTH_BYTES_MAX: Final = 5
_BYTES: Final = tuple(bytes((byte,)) for byte in range(256))


def encode_varint(number: int) -> bytes:
    """Return a non-negative number as protobuf's varint."""
    varint_bytes = b""
    while number > 0x7F:
        varint_bytes += _BYTES[number & 0x7F | 0x80]
        number >>= 7
    return varint_bytes + _BYTES[number]


def decode_varint(data: bytes | memoryview, offset: int, bytes_max: int = _VARINT_BYTES_MAX) -> tuple[int, int]:
    """Return the varint at `offset` and the offset after it. The value is -1 if it is truncated or too long."""
    number = shift = 0
    for byte in data[offset : offset + bytes_max]:
        number, shift, offset = number | (byte & 0x7F) << shift, shift + 7, offset + 1
        if byte < 0x80:
            return number, offset
    return -1, offset


def encode_field_header(number: int, size: int) -> bytes:
    """Return the tag and the length that precede the `bytes` field `number`, which holds `size` bytes."""
    return encode_varint(number << 3 | _LENGTH_DELIMITED) + encode_varint(size)


def prepend_field(number: int, array: npt.NDArray[Any], other_fields: bytes) -> MessageParts:
    """Return a message that holds an array's bytes in the field `number`, followed by the serialized `other_fields`."""
    header = encode_field_header(number, array.nbytes)
    if array.nbytes <= JOINED_FIELD_BYTES_MAX:
        return header + array.tobytes() + other_fields
    return header, np.ascontiguousarray(array).reshape(-1).view(np.uint8).data, other_fields


def split_leading_field(number: int, message: bytes | memoryview) -> tuple[memoryview | None, memoryview]:
    """Return views of the `bytes` field `number` and of the rest of the message, if the message starts with that field.

    Otherwise return None and the whole message. Parse the second view with the generated class, which also detects
    malformed input. If the parsed message has the field too, that later value is the valid one.
    """
    view, tag = memoryview(message), encode_varint(number << 3 | _LENGTH_DELIMITED)
    if view[: len(tag)] != tag:
        return None, view
    size, start = decode_varint(view, len(tag), _LENGTH_BYTES_MAX)
    return (view[start : start + size], view[start + size :]) if 0 <= size <= len(view) - start else (None, view)


def read_fields(data: bytes, allowed_tags: Set[int]) -> tuple[dict[int, int], dict[int, memoryview]] | None:
    """Return the varint fields and the length-delimited fields of a protobuf message, each keyed by tag.

    Returns None if the message is malformed, repeats a field or has a tag outside `allowed_tags`. The caller then falls
    back to the generated class.
    """
    varint_fields: dict[int, int] = {}
    byte_fields: dict[int, memoryview] = {}
    view = memoryview(data)
    offset, end = 0, len(view)
    while offset < end:
        tag, (value, offset) = data[offset], decode_varint(data, offset + 1)
        if value < 0 or tag not in allowed_tags or tag in varint_fields or tag in byte_fields:
            return None
        if tag & 7 != _LENGTH_DELIMITED:
            varint_fields[tag] = value
            continue
        if offset + value > end:
            return None
        byte_fields[tag] = view[offset : offset + value]
        offset += value
    return varint_fields, byte_fields
