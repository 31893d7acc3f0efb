"""A minimal blocking HTTP/2 client (RFC 9113) for one bidirectional gRPC call on its own connection.

gRPC channels pass each message between threads, which costs a blocking caller several times as much as the rest of a
post. Here a message takes one system call in each direction. The module supports only what one long call needs, so it
opens no second stream. The `hpack` library decodes the response headers, because a proxy may compress them.

Behind a load balancer this call carries every single blocking post, because the binary transport is unreachable there.
Measured in client CPU time per post, the `h2` library costs about 1.5 times as much and gRPC 3 to 5 times as much.
"""

import socket
import ssl
import struct
from typing import Final

import hpack

from postingengine.sending.link import RESPONSE_BYTES_MAX, CallEnded, left_s
from postingengine.wire import varint

MESSAGE_BYTES_MAX: Final = 15 << 10
"""Largest gRPC message that this client sends. It keeps every DATA frame below the 16 KiB that all receivers accept."""

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER: Final = struct.Struct(">BHBBI")
"""Frame header layout: length (high, low), type, flags, stream id."""
_DATA: Final = 0x0
_HEADERS: Final = 0x1
_RST_STREAM: Final = 0x3
_SETTINGS: Final = 0x4
_PUSH_PROMISE: Final = 0x5
_PING: Final = 0x6
_GOAWAY: Final = 0x7
_WINDOW_UPDATE: Final = 0x8
_CONTINUATION: Final = 0x9
_END_STREAM: Final = 0x1
_ACK: Final = 0x1
_END_HEADERS: Final = 0x4
_PADDED: Final = 0x8
_PRIORITY: Final = 0x20
_PRIORITY_BYTES: Final = 5
_LOW_31_BITS: Final = 0x7FFF_FFFF
"""Removes the reserved bit of a stream id or a window increment, which a receiver must ignore."""
_STREAM: Final = 1
"""The stream id of the call, which is the first id that a client may use."""
_HEADER_TABLE_SIZE: Final = 0x1
_ENABLE_PUSH: Final = 0x2
_INITIAL_WINDOW_SIZE: Final = 0x4
_SETTING: Final = struct.Struct(">HI")
_UINT32: Final = struct.Struct(">I")
_WINDOW_BYTES: Final = 65_535
"""HTTP/2's initial flow-control window in each direction."""
_WINDOW_UPDATE_THRESHOLD_BYTES: Final = _WINDOW_BYTES // 2
_FRAME_BYTES_MAX: Final = 1 << 14
_HEADERS_BYTES_MAX: Final = 1 << 16
_RECEIVE_BYTES: Final = 1 << 16
_REPLY_S_MAX: Final = 1.0
_MESSAGE_HEAD: Final = struct.Struct(">BI")
"""gRPC's message prefix: a compression flag and the length."""
_METHOD_POST: Final = b"\x83"
_SCHEME_HTTP: Final = b"\x86"
_SCHEME_HTTPS: Final = b"\x87"
_LITERAL: Final = b"\x00"
_LENGTH_IN_BYTE_MAX: Final = 126


class StreamCall:
    """One blocking, bidirectional gRPC call. Use it from one thread at a time.

    After any exception other than TimeoutError, the call can only be closed.
    """

    def __init__(self, connection: socket.socket, authority: str, path: str, *, is_secure: bool = False) -> None:
        """Start the call and take ownership of `connection`.

        `is_secure` says whether it uses TLS. May raise OSError.
        """
        self._socket = connection
        self._received = bytearray()
        """Received bytes that do not form a complete frame yet."""
        self._data = bytearray()
        """DATA payload that does not form a complete message yet."""
        self._replies = bytearray()
        self._header_block = bytearray()
        self.headers: dict[str, str] = {}
        """The response headers."""
        self.has_headers = self.is_leaving = False
        """Whether the response headers arrived, and whether the server sent GOAWAY."""
        self._has_settings = False
        self._server_initial_window = self._call_window = self._connection_window = _WINDOW_BYTES
        self._unacknowledged_bytes = 0
        """DATA bytes received since the last WINDOW_UPDATE was sent."""
        self._end_reason = ""
        """The reason that the call ended, or "" while it is open."""
        settings = _SETTING.pack(_HEADER_TABLE_SIZE, 0) + _SETTING.pack(_ENABLE_PUSH, 0)
        headers = (
            _METHOD_POST
            + (_SCHEME_HTTPS if is_secure else _SCHEME_HTTP)
            + _encode_header(":path", path)
            + _encode_header(":authority", authority)
        )
        headers += _encode_header("te", "trailers") + _encode_header("content-type", "application/grpc")
        opening_frames = _encode_frame(_SETTINGS, 0, 0, settings) + _encode_frame(
            _HEADERS, _END_HEADERS, _STREAM, headers
        )
        connection.sendall(_PREFACE + opening_frames)

    def wait_for_settings(self, until_s: float) -> None:
        """Wait for the first SETTINGS frame, which shows that the peer is alive. Raises as `wait_for_headers`."""
        while not self._has_settings:
            self._receive(until_s)

    def wait_for_headers(self, until_s: float) -> None:
        """Wait for the response headers.

        Raise `CallEnded`, OSError, or TimeoutError at the monotonic time `until_s`.
        """
        while not self.has_headers:
            self._receive(until_s)

    def send(self, message: bytes, until_s: float) -> None:
        """Send a message of at most `MESSAGE_BYTES_MAX`. Raises as `wait_for_headers`.

        The message is split to fit the flow-control window, because a peer may keep its window smaller than a message
        (RFC 9113, section 6.9). A timeout after the first byte ends the call, because the message is then incomplete.
        """
        unsent_bytes, has_started = _MESSAGE_HEAD.pack(0, len(message)) + message, False
        try:
            while unsent_bytes:
                while (size := min(len(unsent_bytes), self._call_window, self._connection_window)) <= 0:
                    self._receive(until_s)
                self._socket.settimeout(left_s(until_s))
                has_started = True
                self._call_window -= size
                self._connection_window -= size
                self._socket.sendall(_FRAME_HEADER.pack(0, size, _DATA, 0, _STREAM) + unsent_bytes[:size])
                unsent_bytes = unsent_bytes[size:]
        except TimeoutError:
            if has_started:
                raise CallEnded("the server did not accept the complete request in time") from None
            raise

    def receive(self, until_s: float) -> bytes:
        """Wait for the next message and return it. Raises as `wait_for_headers`."""
        while (message := self._pop_message()) is None:
            self._receive(until_s)
        return message

    def look(self) -> None:
        """Process pending input without blocking. Raise `CallEnded` or OSError if the call has ended."""
        while True:
            self._socket.settimeout(0)
            try:
                received_bytes = self._socket.recv(_RECEIVE_BYTES)
            except (BlockingIOError, ssl.SSLWantReadError):
                break
            self._process_bytes(received_bytes)
        if self._end_reason:
            raise CallEnded(self._end_reason)

    def close(self) -> None:
        """Close this process's copy of the socket. Idempotent."""
        self._socket.close()

    def _pop_message(self) -> bytes | None:
        data = self._data
        if len(data) < _MESSAGE_HEAD.size:
            return None
        is_compressed, size = _MESSAGE_HEAD.unpack_from(data)
        if is_compressed or size > RESPONSE_BYTES_MAX:
            raise CallEnded(
                f"the server sent a compressed or oversized message of {size} bytes: check any proxy in front of the "
                "server"
            )
        end = _MESSAGE_HEAD.size + size
        if len(data) < end:
            return None
        message = bytes(data[_MESSAGE_HEAD.size : end])
        del data[:end]
        return message

    def _receive(self, until_s: float) -> None:
        """Wait for more bytes and process the frames that they complete."""
        if self._end_reason:
            raise CallEnded(self._end_reason)
        self._socket.settimeout(left_s(until_s))
        self._process_bytes(self._socket.recv(_RECEIVE_BYTES))

    def _process_bytes(self, received: bytes) -> None:
        if not received:
            raise CallEnded("the server closed the connection")
        frames = self._received
        frames += received
        offset = 0
        while len(frames) - offset >= _FRAME_HEADER.size:
            high, low, kind, flags, stream = _FRAME_HEADER.unpack_from(frames, offset)
            size = high << 16 | low
            if size > _FRAME_BYTES_MAX:
                raise CallEnded("the server's response is not HTTP/2: check the address and port")
            end = offset + _FRAME_HEADER.size + size
            if len(frames) < end:
                break
            try:
                self._handle_frame(kind, flags, stream & _LOW_31_BITS, bytes(frames[offset + _FRAME_HEADER.size : end]))
            except (struct.error, IndexError, hpack.HPACKError):
                raise CallEnded("the server's response is not HTTP/2: check the address and port") from None
            offset = end
        del frames[:offset]
        if self._replies:
            self._socket.settimeout(_REPLY_S_MAX)
            self._socket.sendall(self._replies)
            self._replies.clear()

    def _handle_frame(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == _DATA:
            self._unacknowledged_bytes += len(body)
            if self._unacknowledged_bytes >= _WINDOW_UPDATE_THRESHOLD_BYTES:
                window_increment = _UINT32.pack(self._unacknowledged_bytes)
                self._replies += _encode_frame(_WINDOW_UPDATE, 0, 0, window_increment) + _encode_frame(
                    _WINDOW_UPDATE, 0, _STREAM, window_increment
                )
                self._unacknowledged_bytes = 0
            self._data += _strip_padding(body) if flags & _PADDED else body
        elif kind in {_HEADERS, _CONTINUATION}:
            self._add_headers(kind, flags, body)
        elif kind == _WINDOW_UPDATE:
            self._grow_window(stream, _UINT32.unpack(body)[0] & _LOW_31_BITS)
        elif kind == _SETTINGS and not flags & _ACK:
            self._apply_settings(body)
            self._replies += _encode_frame(_SETTINGS, _ACK, 0, b"")
        elif kind == _PING and not flags & _ACK:
            self._replies += _encode_frame(_PING, _ACK, 0, body)
        elif kind == _GOAWAY:
            self.is_leaving = True
            if _UINT32.unpack_from(body)[0] & _LOW_31_BITS < _STREAM:
                self._end_reason = "the server takes no more calls on this connection"
        elif kind in {_RST_STREAM, _PUSH_PROMISE}:
            self._end_reason = "the server reset the call"
        if kind in {_DATA, _HEADERS} and flags & _END_STREAM:
            self._end_reason = "the server ended the call"

    def _add_headers(self, kind: int, flags: int, body: bytes) -> None:
        """Collect a fragment of the response headers, and decode them after the last fragment. Trailers are ignored."""
        if self.has_headers:
            return
        if kind == _HEADERS:
            body = (_strip_padding(body) if flags & _PADDED else body)[_PRIORITY_BYTES if flags & _PRIORITY else 0 :]
        self._header_block += body
        if len(self._header_block) > _HEADERS_BYTES_MAX:
            raise CallEnded("the server's response headers are too large: check any proxy in front of it")
        if flags & _END_HEADERS:
            fields = hpack.Decoder(_HEADERS_BYTES_MAX).decode(bytes(self._header_block), raw=True)
            self.headers = {str(name, "latin-1"): str(value, "latin-1") for name, value in fields}
            self.has_headers = True

    def _apply_settings(self, body: bytes) -> None:
        self._has_settings = True
        for name, value in _SETTING.iter_unpack(body):
            if name == _INITIAL_WINDOW_SIZE:
                self._call_window += value - self._server_initial_window
                self._server_initial_window = value

    def _grow_window(self, stream: int, more: int) -> None:
        if stream:
            self._call_window += more
        else:
            self._connection_window += more


def _strip_padding(body: bytes) -> bytes:
    return body[1 : len(body) - body[0]]


def _encode_frame(kind: int, flags: int, stream: int, body: bytes | bytearray) -> bytes:
    return _FRAME_HEADER.pack(0, len(body), kind, flags, stream) + body


def _encode_header(name: str, value: str) -> bytes:
    """Encode a header as an HPACK literal, without Huffman coding or indexing."""
    return _LITERAL + _encode_string(name) + _encode_string(value)


def _encode_string(text: str) -> bytes:
    octets = text.encode()
    if len(octets) <= _LENGTH_IN_BYTE_MAX:
        return bytes((len(octets),)) + octets
    return b"\x7f" + varint(len(octets) - _LENGTH_IN_BYTE_MAX - 1) + octets
