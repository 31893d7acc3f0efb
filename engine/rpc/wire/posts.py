"""Encodes and decodes the messages of PostTransfers and StreamTransfers, without copying their transfers."""

import re
from functools import cache
from typing import Final

from engine.core.formats.records import RECORD_BYTES, Words
from engine.rpc.faults import parse_request
from engine.rpc.tcp_transport.frames import MessageParts
from engine.rpc.wire.fields import decode_varint, encode_varint, prepend_field, read_fields, split_leading_field
from postingengine.common.wire import DIRECT_POST, DIRECT_POSTS_TAG
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse, StreamTransfersRequest

# A `PostTransfersRequest` with packed transfers.

_PACKED_TAG: Final = 0x12
_ATTEMPT_TAG: Final = 0x18
_SHARED_TAG: Final = 0x20
_BATCH_TAGS: Final = frozenset({_PACKED_TAG, _ATTEMPT_TAG, _SHARED_TAG})
TYPED_TRANSFER_TAG: Final = b"\x0a"
"""The byte that begins a PostTransfers request whose first field is a `Transfer` message."""
_SHARED_FIELD: Final = bytes((_SHARED_TAG, 1))
FIRST_ATTEMPT: Final = bytes((_ATTEMPT_TAG, 1))
"""The fields after the records of a request that has no texts and is not a retry."""
SHARED_FIRST_ATTEMPT: Final = FIRST_ATTEMPT + _SHARED_FIELD
"""The same fields in a request that several callers share."""
_ANNOUNCEMENT_LENGTH_BYTES_MAX: Final = 2
"""An announcement has at most 16 KiB, so its length is a varint of at most this many bytes."""


def encode_packed_request(transfers: Words, attempt: int, texts: bytes, *, is_shared: bool) -> MessageParts:
    """Serialize a request for transfers of shape (n, 16). `texts` is the serialized field of that name."""
    other_fields = b"%c%b%b%b" % (_ATTEMPT_TAG, encode_varint(attempt), _SHARED_FIELD if is_shared else b"", texts)
    return prepend_field(PostTransfersRequest.PACKED_FIELD_NUMBER, transfers, other_fields)


def encode_packed_header(row_count: int) -> bytes:
    """Return the bytes that precede the rows of a request that starts with `row_count` packed transfers."""
    return b"%c%b" % (_PACKED_TAG, encode_varint(row_count * RECORD_BYTES))


def decode_packed_request(data: bytes) -> tuple[memoryview, int, bool] | None:
    """Return the fields `packed`, `attempt` and `shared`, or None if the request needs the generated class."""
    fields = read_fields(data, _BATCH_TAGS)
    if fields is None or _PACKED_TAG not in fields[1]:
        return None
    numbers, byte_fields = fields
    return byte_fields[_PACKED_TAG], numbers.get(_ATTEMPT_TAG, 0) & 0xFFFFFFFF, bool(numbers.get(_SHARED_TAG))


def split_direct_posts(request: bytes) -> tuple[bytes, bytes]:
    """Split a request that starts with `DIRECT_POSTS_TAG` into its `DIRECT_POST` entries and its other fields.

    A malformed announcement has no entries, and stays in the request.
    """
    size, start = decode_varint(request, len(DIRECT_POSTS_TAG), _ANNOUNCEMENT_LENGTH_BYTES_MAX)
    if size < 0 or size % DIRECT_POST.size or start + size > len(request):
        return b"", request
    return request[start : start + size], request[start + size :]


# A `PostTransfersResponse` around results that are already serialized.

_PACKED_RESULTS_TAG: Final = b"\x12"
_LOG_INDEXES_TAG: Final = b"\x22"
_PACKED_MOVED_TAG: Final = b"\x2a"


def serialize_packed_results(packed_results: bytes | bytearray, other_fields: bytes) -> bytes:
    """Serialize a response from its packed results and its serialized other fields."""
    return b"".join((_PACKED_RESULTS_TAG, encode_varint(len(packed_results)), packed_results, other_fields))


def split_packed_results(response: bytes) -> tuple[memoryview | None, memoryview]:
    """Return a response's leading packed results and its other fields (`split_leading_field`)."""
    return split_leading_field(PostTransfersResponse.PACKED_RESULTS_FIELD_NUMBER, response)


def packed_moved_field(amounts: bytes) -> bytes:
    """Serialize the `packed_moved` field of a `PostTransfersResponse`."""
    return _PACKED_MOVED_TAG + encode_varint(len(amounts)) + amounts


def serialize_log_index(group: int, log_index: int) -> bytes:
    """Serialize one (group, log index) entry of a response's `log_indexes` field to protobuf by hand.

    Every response has such an entry, and building a message object is slower.
    """
    body = _encode_group_field(group) + encode_varint(log_index)
    return b"%b%c%b" % (_LOG_INDEXES_TAG, len(body), body)


@cache
def _encode_group_field(group: int) -> bytes:
    """Return the `group` field of a `GroupLogIndex` message, followed by the tag of its `log_index` field."""
    return b"\x08" + encode_varint(group) + b"\x10"


# The messages of a stream. The batches and responses inside them stay serialized.

_NUMBER_TAG: Final = 0x08
_BATCH_TAG: Final = 0x12
_TIMEOUT_MS_TAG: Final = 0x18
_TRACEPARENT_TAG: Final = 0x22
_IN_PARTS_TAG: Final = 0x28
_STREAM_TAGS: Final = frozenset({_NUMBER_TAG, _BATCH_TAG, _TIMEOUT_MS_TAG, _TRACEPARENT_TAG, _IN_PARTS_TAG})
_match_head: Final = re.compile(rb"(\x08[\x80-\xff]{0,8}[\x00-\x7f])\x12([\x80-\xff][\x00-\x7f])").match
_match_timeout: Final = re.compile(rb"\x18[\x80-\xff]{0,4}[\x00-\x7f]").fullmatch
_RESPONSE_TAG: Final = b"\x12"
REST_FOLLOWS: Final = b"\x20\x01"
"""The serialized field that marks a response as partial."""


def decode_request(data: bytes) -> tuple[int, bytes, int, str, bool]:
    """Return a request's batch number, batch, timeout in milliseconds, traceparent and `in_parts`.

    Raises `CallFailed` (INVALID_ARGUMENT).
    """
    if (fields := read_fields(data, _STREAM_TAGS)) is not None:
        numbers, byte_fields = fields
        trace = byte_fields.get(_TRACEPARENT_TAG)
        return (
            numbers.get(_NUMBER_TAG, 0) & (1 << 64) - 1,
            bytes(byte_fields.get(_BATCH_TAG, b"")),
            numbers.get(_TIMEOUT_MS_TAG, 0) & (1 << 32) - 1,
            "" if trace is None else bytes(trace).decode("ascii", "replace"),
            numbers.get(_IN_PARTS_TAG, 0) != 0,
        )
    request = parse_request(StreamTransfersRequest, data)
    batch = request.batch.SerializeToString()
    return request.batch_number, batch, request.timeout_ms, request.traceparent, request.in_parts


def split_short_request(data: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Return the number field, the batch and the timeout field of a short message, or None if it has another shape."""
    if (head := _match_head(data)) is None:
        return None
    (number_field, (low, high)), start = head.groups(), head.end()
    end = start + (low & 0x7F | high << 7)
    return (number_field, data[start:end], data[end:]) if _match_timeout(data, end) else None


def encode_number(number: int) -> bytes:
    """Serialize the field `batch_number`, which is the same in a request and in its response."""
    return b"%c%b" % (_NUMBER_TAG, encode_varint(number)) if number else b""


def encode_results(number_field: bytes, response: bytes) -> bytes:
    """Serialize a response from its serialized batch number and a serialized `PostTransfersResponse`."""
    return b"".join((number_field, _RESPONSE_TAG, encode_varint(len(response)), response))
