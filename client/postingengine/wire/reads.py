"""Wraps frames of reads (`postingengine.read_frames`) as protobuf fields, so that they can share a stream of posts."""

from typing import Final

SHARED_TAG: Final = b"\x7a"
"""The protobuf tag of field 15, which the messages of StreamTransfers must never use."""
SHARED_HEAD_BYTES: Final = 4


def wrap_request(frame: bytes) -> bytes:
    """Return the message that carries a request frame on a connection for posts. The size is a three-byte varint."""
    size = len(frame)
    return b"%b%c%c%c%b" % (SHARED_TAG, size & 0x7F | 0x80, size >> 7 & 0x7F | 0x80, size >> 14, frame)
