"""Encodes and decodes a `PostTransfersResponse` around results that are already serialized."""

from functools import cache
from typing import Final

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.rpc.wire.fields import (
    encode_varint,
    split_leading_field,
)
from postingengine.v1.posting_service_pb2 import PostTransfersResponse

_RESULTS_TAG: Final = b"\x0a"
_PACKED_RESULTS_TAG: Final = b"\x12"
_LOG_INDEXES_TAG: Final = b"\x22"
_PACKED_MOVED_TAG: Final = b"\x2a"
SINGLE_RESULT_PREFIX: Final = _PACKED_RESULTS_TAG + encode_varint(RESULT_DTYPE.itemsize)
"""The bytes that precede the result in a response with exactly one packed result."""


def serialize_packed_results(packed_results: bytes | bytearray, other_fields: bytes) -> bytes:
    """Serialize a response from its packed results and its serialized other fields."""
    return b"".join((_PACKED_RESULTS_TAG, encode_varint(len(packed_results)), packed_results, other_fields))


def serialize_typed_result(result: bytes, other_fields: bytes) -> bytes:
    """Serialize a response from one serialized `TransferResult` and its serialized other fields."""
    return _RESULTS_TAG + encode_varint(len(result)) + result + other_fields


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
