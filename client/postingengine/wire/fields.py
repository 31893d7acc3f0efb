"""The primitives of the protobuf wire format."""

from typing import Final

_LENGTH_BYTES_MAX: Final = 5
_BYTES: Final = tuple(bytes((byte,)) for byte in range(256))


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    if number <= 0x7F:
        return _BYTES[number]
    if number <= 0x3FFF:
        return _BYTES[number & 0x7F | 0x80] + _BYTES[number >> 7]
    encoded_bytes = b""
    while number > 0x7F:
        encoded_bytes += _BYTES[number & 0x7F | 0x80]
        number >>= 7
    return encoded_bytes + _BYTES[number]


def locate_first_field(data: bytes) -> tuple[int, int]:
    """Return the offset and length of a message's first field, or zeros if the length is malformed."""
    size = 0
    for byte_index, byte in enumerate(data[1 : 1 + _LENGTH_BYTES_MAX]):
        size |= (byte & 0x7F) << 7 * byte_index
        if byte < 0x80:
            return 2 + byte_index, size
    return 0, 0
