"""A client that accepts its results slowly cannot fill the server's memory."""

import asyncio
from unittest import mock

from engine.reading import streams as read_streams
from postingengine.common.read_frames import FAILED, RESULTS_BYTES_MAX, decode_results, encode_requests


async def test_unsent_results_of_a_stream_are_bounded_by_bytes(monkeypatch):
    monkeypatch.setattr(read_streams, "STREAM_BYTES_MAX", 3 * RESULTS_BYTES_MAX)
    monkeypatch.setattr(read_streams, "get_caller_identity", lambda _: None)
    monkeypatch.setattr(read_streams, "check_reader", lambda _: True)
    requests, responses = asyncio.Queue(), asyncio.Queue()
    queue = mock.Mock(submit=lambda reads: [read.finish(bytes(RESULTS_BYTES_MAX)) for read in reads])
    server = mock.Mock(methods={0: read_streams.ReadMethod(queue.submit, None, mock.Mock())})
    stream = read_streams._ReadStream(server, mock.Mock(spec=[], read=requests.get, write=responses.put, peer=str))
    for message in encode_requests(0, 0, [9] * 20, [b""] * 20), encode_requests(0, 20, [9], [b""]), None:
        requests.put_nowait(message)
    await stream.send_results()
    numbers = [number for _ in range(responses.qsize()) for number, _ in decode_results(responses.get_nowait())]
    assert (len(numbers), [number for number in numbers if number < FAILED]) == (21, [0, 1, 2, 3, 20])
