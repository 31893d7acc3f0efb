"""Decodes the responses of Subscribe."""

from typing import Final

from postingengine.v1.event_pb2 import SubscribeResponse
from postingengine.wire.fields import locate_first_field

_PACKED_TAG: Final = b"\x12"
"""Protobuf tag of `SubscribeResponse.packed`. Servers serialize this field first."""


def read_answer(data: bytes) -> tuple[SubscribeResponse, bytes]:
    """Decode a `SubscribeResponse`, returning its packed records separately because protobuf would copy them twice.

    Raises `google.protobuf.message.DecodeError`.
    """
    response, packed = view_answer(data)
    return response, bytes(packed)


def view_answer(data: bytes) -> tuple[SubscribeResponse, bytes | memoryview]:
    """Do the work of `read_answer` without copying the packed records."""
    packed_offset, size = locate_first_field(data) if data.startswith(_PACKED_TAG) else (0, 0)
    if not packed_offset or (end := packed_offset + size) > len(data):
        response = SubscribeResponse.FromString(data)
        return response, response.packed
    return SubscribeResponse.FromString(data[end:]), memoryview(data)[packed_offset:end]
