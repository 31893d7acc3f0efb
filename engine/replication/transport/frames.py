"""The frame format between replicas: a checksummed msgpack header followed by raw record bytes.

A frame has these fields, in little-endian order:

- length (u32): the size of the header and payload together.
- checksum (u32): the CRC-32C of the header, seeded with the length so that a corrupt length is detected too.
- header length (u16).
- header: one message from `messages`, as a msgpack array whose first item is its tag.
- payload: the records of an `Append` or the data of a `SnapshotPiece`. Other messages have none.

Each record keeps the checksum that the leader computed. The receiver verifies it once and stores it in its own log.
Invalid input raises `FrameRefused`. Frames are never pickled or compressed.
"""

import struct
from collections.abc import Sequence
from typing import Final

import msgspec
from crc32c import crc32c

from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.replication.transport.messages import AnyMessage, Append

Buffer = bytes | bytearray | memoryview
"""Any buffer type that can hold record bytes."""
PREFIX: Final = struct.Struct("<IIH")
PREFIX_BYTES: Final = PREFIX.size
APPEND_RECORDS_MAX: Final = 512
APPEND_BYTES_MAX: Final = 1 << 20
"""Maximum total size of the records in one `Append`. A single larger record is sent on its own."""
SNAPSHOT_PIECE_BYTES: Final = 256 << 10
HEADER_BYTES_MAX: Final = 60_000
FRAME_BYTES_MAX: Final = max(APPEND_BYTES_MAX, LOG_RECORD_BYTES_MAX) + HEADER_BYTES_MAX
HELLO_BYTES_MAX: Final = 2048
"""Maximum size of a frame received before the handshake, which limits the memory that an unknown peer can use."""


class FrameRefused(ValueError):
    """The received bytes are not a valid frame. The message is logged and the connection is closed."""


_encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[AnyMessage] = msgspec.msgpack.Decoder(AnyMessage)


ReceivedRecord = tuple[Buffer, int, int, int]
"""A record from an `Append` whose checksum has been verified, as (data, log index, term, checksum)."""
FramePrefix = tuple[int, int, int]
"""The fixed-size start of a frame, as (length of the remainder, the header's checksum, the header's length)."""


def encode_frame(message: AnyMessage, payload: Sequence[Buffer] = ()) -> bytes:
    """Encode a frame's prefix and header. The caller sends the payload separately, so that it is not copied."""
    header = _encode(message)
    length = len(header)
    for buffer in payload:
        length += len(buffer)
    return PREFIX.pack(length, crc32c(header, length), len(header)) + header


def parse_prefix(view: Buffer, offset: int, length_max: int) -> FramePrefix:
    """Parse the frame prefix at `offset`. Raises `FrameRefused` if its lengths are invalid."""
    length, _, header_length = prefix = PREFIX.unpack_from(view, offset)
    if length > length_max:
        raise FrameRefused(f"a peer's frame of {length} bytes is over the limit of {length_max} bytes")
    if not 0 < header_length <= length or header_length > HEADER_BYTES_MAX:
        raise FrameRefused(
            f"a peer's frame is malformed: a frame of {length} bytes cannot have a header of {header_length} bytes"
        )
    return prefix


def decode_body(frame: memoryview, prefix: FramePrefix) -> tuple[AnyMessage, memoryview]:
    """Verify and decode the header of a complete frame, and return the message and a view of the payload.

    Raises `FrameRefused` unless the header is a valid message.
    """
    length, checksum, header_length = prefix
    header_end = PREFIX_BYTES + header_length
    header = frame[PREFIX_BYTES:header_end]
    if crc32c(header, length) != checksum:
        raise FrameRefused("a frame's checksum is wrong: it is not from a replica, or was damaged in transit")
    try:
        return _decoder.decode(header), frame[header_end:]
    except msgspec.DecodeError as error:
        raise FrameRefused(f"a peer sent a frame whose header is not a message of this protocol: {error}") from error


def split_records(append: Append, payload: memoryview) -> list[ReceivedRecord]:
    """Split the payload of an `Append` message into log records.

    Raises `FrameRefused` if a length or checksum does not match.
    """
    if not len(append.lengths) == len(append.terms) == len(append.checksums) <= APPEND_RECORDS_MAX:
        raise FrameRefused("a Raft append message has an invalid list of records")
    if len(append.lengths) == 1 and append.lengths[0] == len(payload) and append.checksums[0] == crc32c(payload):
        return [(payload, append.previous_index + 1, append.terms[0], append.checksums[0])]
    if sum(append.lengths) != len(payload):
        raise FrameRefused("the records of a Raft append message do not match the length of its payload")
    records: list[ReceivedRecord] = []
    start, index = 0, append.previous_index
    for term, length, checksum in zip(append.terms, append.lengths, append.checksums, strict=True):
        index += 1
        data = payload[start : start + length]
        if crc32c(data) != checksum:
            raise FrameRefused(f"record {index} was damaged on the way: its checksum does not match")
        start += length
        records.append((data, index, term, checksum))
    return records
