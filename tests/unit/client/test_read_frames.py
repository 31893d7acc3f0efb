"""Tests the frames that carry many reads."""

import pytest

from engine.rpc.read_batches.results import ResultWriter
from engine.rpc.tcp_transport.caller_connections import MESSAGE_BYTES_MAX
from postingengine.common import read_frames as frames

FRAME = frames.encode_requests(2, 7, [1.5, -1, float("inf")], [b"ab", b"", b"c"])


def test_batched_read_request_and_result_frames_keep_their_wire_format():
    assert frames.encode_requests(1, 2, [0.003], [b"a"]).hex() == "01020000000000000001000000030000000100000061"
    assert frames.encode_results([2], [b"a"]).hex() == "0100000002000000000000000100000061"
    assert frames.decode_requests(FRAME) == (2, 7, (1500, 0, frames.TIMEOUT_MS_MAX), [b"ab", b"", b"c"])


def test_malformed_and_oversized_frames_are_rejected():
    count = frames.FRAME_READS_MAX + 1
    for frame in (
        *(FRAME[:size] for size in range(len(FRAME))),
        FRAME + b"x",
        frames.encode_requests(0, frames.FAILED, [1], [b""]),
        frames.encode_requests(0, 0, [1] * count, [b""] * count),
        frames.encode_requests(0, 0, [1], [bytes(frames.REQUEST_BYTES_MAX + 1)]),
    ):
        with pytest.raises(ValueError, match="frame"):
            frames.decode_requests(frame)


def test_largest_batched_read_frame_fits_the_binary_transport_message_limit():
    requests = [bytes(frames.REQUEST_BYTES_MAX)] * frames.FRAME_READS_MAX
    assert len(frames.encode_requests(0, 0, [1] * len(requests), requests)) < MESSAGE_BYTES_MAX


async def test_large_read_results_span_several_frames_and_an_oversized_result_is_marked_as_failed():
    sent, large = [], bytes(range(256)) * (frames.RESULTS_BYTES_MAX // 256)
    writer, decoder, results = ResultWriter(sent.append), frames.ResultDecoder(), (large, b"a", b"x" + large * 2, b"b")
    for number, result in enumerate((*results, bytes(frames.RESULT_BYTES_MAX + 1))):
        writer.add(number, result)
    writer.flush()
    assert [result for frame in sent for result in decoder.decode(frame)] == [
        *enumerate(results),
        (4 | frames.FAILED, b""),
    ]
    assert sum(map(frames.count_results, sent)) == 5
    assert max(map(len, sent)) < frames.RESULTS_BYTES_MAX + 100
