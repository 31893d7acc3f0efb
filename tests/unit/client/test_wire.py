"""Tests that the client's hand-written response parser agrees with the generated protobuf classes."""

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.messages.responses import BatchResponse, serialize_post_response
from engine.rpc.wire.fields import encode_varint
from postingengine.results import PACKED_RESULT
from postingengine.v1.posting_service_pb2 import PostTransfersResponse, StreamTransfersResponse
from postingengine.wire import decode_single_result

LARGE = (1 << 64) - 1


def answer(number: int, response: bytes) -> bytes:
    """A message as the engine writes it."""
    return b"\x08" + encode_varint(number) + b"\x12" + encode_varint(len(response)) + response


def response_with(seen: list[tuple[int, int]], *, results: int = 1, group: int = 0, outcome: int = 1) -> bytes:
    rows = np.array([(LARGE, LARGE - 1, outcome, 3, group)] * results, RESULT_DTYPE)
    return serialize_post_response(BatchResponse(rows, [], seen), is_packed=True)


@pytest.mark.parametrize("number", [1, 127, 128, 300_000, LARGE])
@pytest.mark.parametrize(("group", "log_index"), [(0, 1), (127, 127), (5, 128), (3, LARGE)])
def test_single_result_decoder_agrees_with_generated_protobuf(number: int, group: int, log_index: int) -> None:
    message = answer(number, response_with([(group, log_index)], group=group))
    read = StreamTransfersResponse.FromString(message)
    (seen,) = read.results.log_indexes
    fields = PACKED_RESULT.unpack(read.results.packed_results)
    assert decode_single_result(message, read.batch_number) == (fields, [(seen.group, seen.log_index)])
    assert fields == (LARGE, LARGE - 1, 1, 3, group)


@pytest.mark.parametrize(
    "response",
    [
        response_with([(0, 7)], results=2),
        response_with([]),
        response_with([(0, 7), (1, 8), (2, 9)]),
        response_with([(128, 7)]),
        response_with([(16 << 7, 7)]),
        response_with([(0, 7)], outcome=0),
        response_with([(0, 7)]) + PostTransfersResponse(faults=[{"index": 0}]).SerializeToString(),
        response_with([(0, 7)])[:-1],
        b"",
    ],
    ids=["two", "no index", "three indexes", "group 128", "group 2048", "no outcome", "fault", "cut short", "empty"],
)
def test_single_result_decoder_returns_none_for_other_response_shapes(response: bytes) -> None:
    assert decode_single_result(answer(9, response), 9) is None


def test_the_response_to_a_cross_group_post_is_decoded_with_both_log_indexes() -> None:
    log_indexes = [(0, LARGE), (10, 300)]
    message = answer(9, response_with(log_indexes, group=10))
    assert decode_single_result(message, 9) == ((LARGE, LARGE - 1, 1, 3, 10), log_indexes)


def test_single_result_decoder_ignores_a_response_to_another_batch() -> None:
    assert decode_single_result(answer(9, response_with([(0, 7)])), 9) is not None
    assert decode_single_result(answer(9, response_with([(0, 7)])), 8) is None
    assert decode_single_result(b"", 9) is None
