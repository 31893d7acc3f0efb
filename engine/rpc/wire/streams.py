"""Decodes the requests of StreamTransfers and encodes its responses, leaving the batches inside them serialized."""

import re
from typing import Final

from google.protobuf.message import DecodeError

from engine.rpc.faults import CallFailed, unreadable
from engine.rpc.wire.fields import encode_varint, read_fields
from postingengine.v1.posting_service_pb2 import StreamTransfersRequest

_NUMBER_TAG: Final = 0x08
_BATCH_TAG: Final = 0x12
_TIMEOUT_MS_TAG: Final = 0x18
_TRACEPARENT_TAG: Final = 0x22
_IN_PARTS_TAG: Final = 0x28
_TAGS: Final = frozenset({_NUMBER_TAG, _BATCH_TAG, _TIMEOUT_MS_TAG, _TRACEPARENT_TAG, _IN_PARTS_TAG})
_match_head: Final = re.compile(rb"(\x08[\x80-\xff]{0,8}[\x00-\x7f])\x12([\x80-\xff][\x00-\x7f])").match
_match_timeout: Final = re.compile(rb"\x18[\x80-\xff]{0,4}[\x00-\x7f]").fullmatch
_RESULTS_TAG: Final = b"\x12"
REST_FOLLOWS: Final = b"\x20\x01"
"""The serialized field that marks a response as partial."""


def decode_request(data: bytes) -> tuple[int, bytes, int, str, bool]:
    """Return a request's batch number, batch, timeout in milliseconds, traceparent and `in_parts`.

    Raises `CallFailed` (INVALID_ARGUMENT).
    """
    if (fields := read_fields(data, _TAGS)) is not None:
        numbers, byte_fields = fields
        trace = byte_fields.get(_TRACEPARENT_TAG)
        return (
            numbers.get(_NUMBER_TAG, 0) & (1 << 64) - 1,
            bytes(byte_fields.get(_BATCH_TAG, b"")),
            numbers.get(_TIMEOUT_MS_TAG, 0) & (1 << 32) - 1,
            "" if trace is None else bytes(trace).decode("ascii", "replace"),
            numbers.get(_IN_PARTS_TAG, 0) != 0,
        )
    try:
        request = StreamTransfersRequest.FromString(data)
    except DecodeError as error:
        raise CallFailed(unreadable("StreamTransfersRequest")) from error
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
    return b"".join((number_field, _RESULTS_TAG, encode_varint(len(response)), response))
