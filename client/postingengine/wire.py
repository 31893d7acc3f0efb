"""The protobuf messages that only the client codes by hand.

Posts and frames of reads bypass the generated classes, because those would copy the payload.
"""

import re
import struct
from collections.abc import Iterable
from typing import Final, TypeAlias

from postingengine.common.wire import DIRECT_POSTS_TAG, SHARED_TAG

ACCEPTS_KEY: Final = "postingengine-stream"
ACCEPTS: Final = "timeout_ms"
"""Initial metadata with which a server announces per-batch timeouts on its streams (see posting_service.proto)."""

_PACKED_TAG: Final = b"\x12"
"""PostTransfersRequest.packed: field 2, length-delimited."""
_ATTEMPT_TAG: Final = b"\x18"
"""PostTransfersRequest.attempt: field 3, varint."""
_SHARED: Final = b"\x20\x01"
"""PostTransfersRequest.shared: field 4, true."""
STRICT_ORDER: Final = b"\x38\x01"
"""The serialized field `PostTransfersRequest.strict_order`."""
BATCH_NUMBER_TAG: Final = b"\x08"
"""StreamTransfersRequest.batch_number: field 1, varint."""
_BATCH_TAG: Final = b"\x12"
"""StreamTransfersRequest.batch: field 2, length-delimited."""
_TIMEOUT_MS_TAG: Final = b"\x18"
"""StreamTransfersRequest.timeout_ms: field 3, varint."""
_TRACEPARENT_TAG: Final = b"\x22"
"""StreamTransfersRequest.traceparent: field 4, length-delimited."""
_IN_PARTS: Final = b"\x28\x01"
"""StreamTransfersRequest.in_parts: field 5, true."""
_SINGLE_HEAD: Final = _BATCH_TAG + b"\x85\x01" + _PACKED_TAG + b"\x80\x01"
"""The start of a batch of 133 bytes, whose packed field has 128 bytes."""
_SINGLE_TAIL: Final = _ATTEMPT_TAG + b"\x01" + _TIMEOUT_MS_TAG
_RESULTS_TAG: Final = b"\x12"
"""StreamTransfersResponse.results: field 2, length-delimited."""
_LOG_INDEX: Final = rb"\x22(.\x08[\x00-\x7f]\x10[\x80-\xff]{0,9}[\x00-\x7f])"
"""An entry of `log_indexes` for a group below 128. It captures the length, a tag, the group, a tag and the index."""
_SINGLE_RESULT: Final = re.compile(rb".\x12\x18(.{24})%b(?:%b)?" % (_LOG_INDEX, _LOG_INDEX), re.DOTALL)
"""The length and contents of a response with one packed result and the log indexes of one or two groups."""
_RESULT: Final = struct.Struct("<QQHHI")
_BYTE_VARINT_MAX: Final = 0x7F

SingleResult: TypeAlias = tuple[tuple[int, int, int, int, int], list[tuple[int, int]]]
"""The fields of one transfer's packed result, with the number and log index of each group that applied it."""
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


def packed_request(
    packed: bytes | bytearray, attempt: int, *, is_shared: bool = False, texts: Iterable[bytes] = ()
) -> bytes:
    """Serialize a `PostTransfersRequest` for packed transfers, copying them once instead of twice as protobuf does.

    `texts` holds their serialized descriptions and text references, as in `postingengine.common.texts.Record`.
    """
    shared_field = _SHARED if is_shared else b""
    return b"".join((_PACKED_TAG, varint(len(packed)), packed, _ATTEMPT_TAG, varint(attempt), shared_field, *texts))


def direct_posts_field(entries: bytes) -> bytes:
    """Serialize the field that announces direct posts to a router (see `DIRECT_POSTS_TAG`)."""
    return DIRECT_POSTS_TAG + varint(len(entries)) + entries


def single_request(number: int, record: bytes | bytearray, timeout_ms: int) -> bytes:
    """Serialize the `StreamTransfersRequest` for the first attempt of one transfer without texts."""
    return b"".join((BATCH_NUMBER_TAG, varint(number), _SINGLE_HEAD, record, _SINGLE_TAIL, varint(timeout_ms)))


def numbered_request(
    number: int, request: bytes, timeout_ms: int, traceparent: str = "", *, in_parts: bool = False
) -> bytes:
    """Wrap a serialized `PostTransfersRequest` in a serialized `StreamTransfersRequest`."""
    head, tail = BATCH_NUMBER_TAG + varint(number), _TIMEOUT_MS_TAG + varint(timeout_ms)
    if traceparent:
        tail += _TRACEPARENT_TAG + varint(len(traceparent)) + traceparent.encode()
    if in_parts:
        tail += _IN_PARTS
    return b"".join((head, _BATCH_TAG, varint(len(request)), request, tail))


def decode_single_result(message: bytes, number: int) -> SingleResult | None:
    """Decode the `StreamTransfersResponse` for a one-transfer batch, or return None if it has any other shape.

    The generated classes could decode it too, but would add about a sixth to the CPU time of a single post.
    """
    head = BATCH_NUMBER_TAG + varint(number) + _RESULTS_TAG
    start = len(head)
    shape = _SINGLE_RESULT.fullmatch(message, start)
    if shape is None or message[:start] != head or message[start] != len(message) - start - 1:
        return None
    packed_result, first, second = shape.groups()
    fields, log_indexes = _RESULT.unpack(packed_result), []
    for entry in (first,) if second is None else (first, second):
        if entry[0] != len(entry) - 1:
            return None
        log_index = 0
        for byte in entry[:3:-1]:
            log_index = log_index << 7 | byte & _BYTE_VARINT_MAX
        log_indexes.append((entry[2], log_index))
    return (fields, log_indexes) if fields[2] else None


def wrap_request(frame: bytes) -> bytes:
    """Wrap a frame of reads as a field with a three-byte size, so that it can share a connection with posts."""
    size = len(frame)
    return b"%b%c%c%c%b" % (SHARED_TAG, size & 0x7F | 0x80, size >> 7 & 0x7F | 0x80, size >> 14, frame)
