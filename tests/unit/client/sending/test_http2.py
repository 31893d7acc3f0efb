"""Tests the HTTP/2 client for single posts against a server that writes its frames by hand (RFC 9113)."""

import socket
import struct
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import hpack
import pytest

from postingengine.sending.http2 import StreamCall
from postingengine.sending.link import CallEnded

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
END_STREAM, ACK, END_HEADERS, PADDED = 1, 1, 4, 8
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
WINDOW_BYTES = 65_535
WAIT_S_MAX = 30.0
RESPONSE_HEADERS = (HEADERS, END_HEADERS, 1, hpack.Encoder().encode({":status": "200"}))


def number(value: int) -> bytes:
    return struct.pack(">I", value)


def message(body: bytes) -> bytes:
    return b"\0" + number(len(body)) + body


class Server:
    """The other end, to be asked frame by frame."""

    def __init__(self, end: socket.socket) -> None:
        self._socket, self._bytes = end, end.makefile("rb")
        end.settimeout(WAIT_S_MAX)

    def begin(self) -> list[tuple[int, int, int, bytes]]:
        """Read what a client says first."""
        assert self._bytes.read(len(PREFACE)) == PREFACE
        return [self.frame(), self.frame()]

    def frame(self) -> tuple[int, int, int, bytes]:
        """Read one: kind, flags, stream, body."""
        head = self._bytes.read(9)
        return head[3], head[4], int.from_bytes(head[5:], "big"), self._bytes.read(int.from_bytes(head[:3], "big"))

    def say(self, *frames: tuple[int, int, int, bytes]) -> None:
        self._socket.sendall(
            b"".join(
                number(len(body))[1:] + bytes((kind, flags)) + number(stream) + body
                for kind, flags, stream, body in frames
            )
        )

    def close(self) -> None:
        self._bytes.close()
        self._socket.close()


@pytest.fixture
def ends() -> Iterator[tuple[StreamCall, Server]]:
    here, there = socket.socketpair()
    call, server = StreamCall(here, "books:7000", "/a.Service/Method"), Server(there)
    yield call, server
    call.close()
    server.close()


def soon() -> float:
    return time.monotonic() + WAIT_S_MAX


def at_once() -> float:
    return time.monotonic() + 0.02


def test_call_opens_with_the_headers_of_grpc(ends: tuple[StreamCall, Server]) -> None:
    settings, headers = ends[1].begin()
    assert (settings[:3], headers[:3]) == ((SETTINGS, 0, 0), (HEADERS, END_HEADERS, 1))
    assert dict(hpack.Decoder().decode(headers[3])) == {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/a.Service/Method",
        ":authority": "books:7000",
        "te": "trailers",
        "content-type": "application/grpc",
    }


def test_messages_are_reassembled_across_frame_boundaries(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    sent = message(b"first") + message(b"") + message(b"third")
    block, priority = hpack.Encoder().encode({":status": "200", "name": "value"}, huffman=True), 0x20
    server.say((HEADERS, PADDED | priority, 1, b"\x01" + bytes(5) + block[:3] + b"\0"))
    server.say((CONTINUATION, END_HEADERS, 1, block[3:]))
    server.say((DATA, 0, 1, sent[:3]), (DATA, PADDED, 1, b"\x02" + sent[3:12] + b"\0\0"), (DATA, 0, 1, sent[12:]))
    call.wait_for_headers(soon())
    assert call.headers == {":status": "200", "name": "value"}
    assert [call.receive(soon()) for _ in range(3)] == [b"first", b"", b"third"]
    with pytest.raises(TimeoutError):
        call.receive(at_once())
    server.say((DATA, 0, 1, message(b"fourth")))
    assert call.receive(soon()) == b"fourth"


def test_settings_and_pings_are_acknowledged_during_receive_and_poll(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    server.begin()
    server.say((SETTINGS, 0, 0, b""), (PING, 0, 0, b"12345678"), (PING, ACK, 0, b"notasked"))
    call.look()
    assert [server.frame(), server.frame()] == [(SETTINGS, ACK, 0, b""), (PING, ACK, 0, b"12345678")]
    server.say(RESPONSE_HEADERS, (PING, 0, 0, b"87654321"), (DATA, 0, 1, message(b"answer")))
    assert call.receive(soon()) == b"answer"
    assert server.frame() == (PING, ACK, 0, b"87654321")


def test_send_respects_the_server_flow_control_window(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    server.begin()
    server.say((SETTINGS, 0, 0, struct.pack(">HI", 4, 15)))
    call.look()
    assert server.frame()[0] == SETTINGS
    call.send(b"x" * 10, soon())
    assert server.frame() == (DATA, 0, 1, message(b"x" * 10))
    with pytest.raises(TimeoutError):
        call.send(b"y" * 10, at_once())
    server.say((WINDOW_UPDATE, 0, 0, number(100)))
    with pytest.raises(TimeoutError):
        call.send(b"y" * 10, at_once())
    server.say((WINDOW_UPDATE, 0, 1, number(15)))
    call.send(b"y" * 10, soon())
    assert server.frame() == (DATA, 0, 1, message(b"y" * 10))


def test_a_message_larger_than_a_frame_is_sent_in_parts(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    server.begin()
    call.send(b"x" * 20_000, soon())
    first, second = server.frame()[3], server.frame()[3]
    assert (len(first), first + second) == (1 << 14, message(b"x" * 20_000))


def test_reserved_bits_are_ignored(ends: tuple[StreamCall, Server]) -> None:
    (call, server), reserved = ends, 1 << 31
    server.say((WINDOW_UPDATE, 0, reserved, number(reserved | 5)), (WINDOW_UPDATE, 0, reserved | 1, number(7)))
    call.look()
    assert call._http2.local_flow_control_window(1) == 65_540
    server.say((GOAWAY, 0, 0, number(reserved) + number(0)))
    with pytest.raises(CallEnded):
        call.look()


def shrink_window(call: StreamCall, server: Server, window_bytes: int) -> None:
    server.begin()
    server.say((SETTINGS, 0, 0, struct.pack(">HI", 4, window_bytes)))
    call.wait_for_settings(soon())
    assert server.frame()[:2] == (SETTINGS, ACK)


@pytest.mark.parametrize("window_bytes", [1, 7, 4096])
def test_a_message_larger_than_the_window_is_sent_in_parts(ends: tuple[StreamCall, Server], window_bytes: int) -> None:
    call, server = ends
    shrink_window(call, server, window_bytes)
    body, received = bytes(index % 251 for index in range(3 * window_bytes)), b""
    with ThreadPoolExecutor(1) as threads:
        sending = threads.submit(call.send, body, soon())
        while len(received) < len(message(body)):
            kind, _, _, part = server.frame()
            assert kind == DATA and 0 < len(part) <= window_bytes
            received += part
            server.say((WINDOW_UPDATE, 0, 1, number(len(part))))
        sending.result(WAIT_S_MAX)
    assert received == message(body)


def test_http2_call_ends_if_a_send_times_out_in_the_middle_of_a_message(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    shrink_window(call, server, 8)
    with pytest.raises(CallEnded, match="complete request"):
        call.send(b"x" * 10, time.monotonic() + 0.5)


def test_window_update_is_sent_before_the_receive_window_is_exhausted(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    server.begin()
    server.say(RESPONSE_HEADERS)
    for _ in range(4):
        server.say((DATA, 0, 1, message(b"z" * 10_000)))
        assert len(call.receive(soon())) == 10_000
    allowed = [server.frame(), server.frame()]
    assert {(kind, stream) for kind, _, stream, _ in allowed} == {(WINDOW_UPDATE, 0), (WINDOW_UPDATE, 1)}
    assert {body for *_, body in allowed} == {number(4 * 10_005)}


@pytest.mark.parametrize(
    "end",
    [(HEADERS, END_HEADERS | END_STREAM, 1, b""), (RST_STREAM, 0, 1, number(8)), (GOAWAY, 0, 0, number(0) * 2)],
    ids=["trailers", "reset", "goaway"],
)
def test_message_received_before_the_stream_ends_is_delivered(
    ends: tuple[StreamCall, Server], end: tuple[int, int, int, bytes]
) -> None:
    call, server = ends
    server.say(RESPONSE_HEADERS, (DATA, 0, 1, message(b"last")), end)
    assert call.receive(soon()) == b"last"
    with pytest.raises(CallEnded):
        call.send(b"next", soon())
    with pytest.raises(CallEnded):
        call.receive(soon())


def test_response_is_still_received_after_goaway(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    server.say(RESPONSE_HEADERS, (GOAWAY, 0, 0, number((1 << 31) - 1) + number(0)), (DATA, 0, 1, message(b"answer")))
    assert call.receive(soon()) == b"answer"
    assert call.is_leaving


@pytest.mark.parametrize(
    "nonsense",
    [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\0\0\x05\0\0\0\0\0\x01\x01\0\0\0\x01", b"\0\0\0\x07\0\0\0\0\0"],
    ids=["http1", "compressed", "cut short"],
)
def test_malformed_frames_end_the_call(ends: tuple[StreamCall, Server], nonsense: bytes) -> None:
    call, server = ends
    server.say(RESPONSE_HEADERS)
    call.wait_for_headers(soon())
    server._socket.sendall(nonsense)
    with pytest.raises(CallEnded):
        call.receive(soon())


def test_a_closed_connection_ends_the_call(ends: tuple[StreamCall, Server]) -> None:
    call, server = ends
    server.begin()
    server.close()
    with pytest.raises(CallEnded, match="closed the connection"):
        call.look()
