"""Tests that messages with an uncopied leading field are ordinary protobuf messages."""

import numpy as np
import pytest

from engine.rpc.tcp_transport.frames import count_bytes, join_parts
from engine.rpc.wire.fields import prepend_field, split_leading_field
from postingengine.v1.posting_service_pb2 import PostTransfersRequest

PACKED = PostTransfersRequest.PACKED_FIELD_NUMBER
OTHER_FIELDS = PostTransfersRequest(attempt=3).SerializeToString()


@pytest.mark.parametrize("count", [0, 1, 128, 129, 8189])
@pytest.mark.parametrize("step", [1, 2])
def test_zero_copy_prepended_field_is_readable_by_protobuf_and_by_the_zero_copy_parser(count: int, step: int) -> None:
    rows = np.arange(count * step * 16, dtype=np.uint64).reshape(-1, 16)[::step]
    parts = prepend_field(PACKED, rows, OTHER_FIELDS)
    message = join_parts(parts)
    assert count_bytes(parts) == len(message)
    assert PostTransfersRequest.FromString(message) == PostTransfersRequest(packed=rows.tobytes(), attempt=3)
    assert split_leading_field(PACKED, message) == (memoryview(rows.tobytes()), memoryview(OTHER_FIELDS))


def test_large_protobuf_field_is_encoded_and_decoded_without_copying() -> None:
    rows = np.zeros((1000, 16), np.uint64)
    parts = prepend_field(PACKED, rows, OTHER_FIELDS)
    assert isinstance(parts, tuple) and np.shares_memory(np.asarray(parts[1]), rows)
    message = join_parts(parts)
    field, _ = split_leading_field(PACKED, message)
    assert field is not None and field.obj is message


@pytest.mark.parametrize("message", [b"", OTHER_FIELDS, b"\x12", b"\x12\x80", b"\x12\x02a", b"\x12" + b"\xff" * 9])
def test_zero_copy_parser_falls_back_to_protobuf_if_the_leading_field_is_missing_or_truncated(message: bytes) -> None:
    assert split_leading_field(PACKED, message) == (None, memoryview(message))
