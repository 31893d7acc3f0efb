"""Encodes and decodes a `PostTransfersRequest` with packed transfers, without copying them."""

from typing import Final

from engine.core.formats.records import RECORD_BYTES, Words
from engine.rpc.wire.fields import (
    decode_varint,
    encode_varint,
    prepend_field,
    read_fields,
)
from engine.rpc.wire.message_parts import MessageParts
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.wire import DIRECT_POST, DIRECT_POSTS_TAG

_PACKED_TAG: Final = 0x12
_ATTEMPT_TAG: Final = 0x18
_SHARED_TAG: Final = 0x20
_BATCH_TAGS: Final = frozenset({_PACKED_TAG, _ATTEMPT_TAG, _SHARED_TAG})
TYPED_TRANSFER_TAG: Final = b"\x0a"
"""The byte that begins a PostTransfers request whose first field is a `Transfer` message."""
SINGLE_RECORD_PREFIX: Final = b"\x12\x80\x01"
"""The protobuf bytes that begin a PostTransfers request with exactly one packed 128-byte transfer record.

Clients and routers encode such a request this way. The attempt number follows the record.
"""
_ROW_START: Final = len(SINGLE_RECORD_PREFIX)
_ROW_END: Final = _ROW_START + RECORD_BYTES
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


def decode_single_attempt(data: bytes) -> int:
    """Return the attempt number of a request that holds only that number and one record, and otherwise 0."""
    is_single = len(data) == _ROW_END + 2 and data[:_ROW_START] == SINGLE_RECORD_PREFIX and data[-2] == _ATTEMPT_TAG
    return data[-1] if is_single and data[-1] < 0x80 else 0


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
