"""One blocking, bidirectional gRPC call on its own HTTP/2 connection, through the `h2` library.

Behind a load balancer this call carries every single blocking post, because the binary transport is unreachable there.
It does not use a gRPC channel, which passes each message between threads and costs several times as much CPU time.
"""

import socket
import ssl
import struct
from typing import Any, Final

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error

from postingengine.sending.link import RESPONSE_BYTES_MAX, CallEnded, left_s

MESSAGE_BYTES_MAX: Final = 15 << 10
"""Largest chain that this call carries, so that it normally fits into one DATA frame of 16 KiB."""
_NOT_HTTP2: Final = "the server's response is not HTTP/2: check the address and port"
_STREAM: Final = 1
"""The stream id of the call, which is the first id that a client may use."""
_RECEIVE_BYTES: Final = 1 << 16
_REPLY_S_MAX: Final = 1.0
_MESSAGE_HEAD: Final = struct.Struct(">BI")
"""gRPC's message prefix: a compression flag and the length."""


class _Connection(H2Connection):
    """An HTTP/2 connection that still receives after GOAWAY, as RFC 9113 (section 6.8) allows.

    `h2` would reject the response to the post in flight whenever a router or a proxy shuts down gracefully.
    """

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        event = events.ConnectionTerminated()
        event.last_stream_id = frame.last_stream_id
        return [], [event]


class StreamCall:
    """One blocking, bidirectional gRPC call. Use it from one thread at a time.

    After any exception other than TimeoutError, the call can only be closed.
    """

    def __init__(self, connection: socket.socket, authority: str, path: str, *, is_secure: bool = False) -> None:
        """Start the call and take ownership of `connection`.

        `is_secure` says whether it uses TLS. May raise OSError.
        """
        self._socket, self._http2 = connection, _Connection(H2Configuration(header_encoding="latin-1"))
        self._data = bytearray()
        """DATA payload that does not form a complete message yet."""
        self.headers: dict[str, str] = {}
        """The response headers."""
        self.has_headers = self.is_leaving = False
        """Whether the response headers arrived, and whether the server sent GOAWAY."""
        self._has_settings = False
        self._end_reason = ""
        """The reason that the call ended, or "" while it is open."""
        scheme = "https" if is_secure else "http"
        target = {":method": "POST", ":scheme": scheme, ":path": path, ":authority": authority}
        self._http2.initiate_connection()
        self._http2.send_headers(_STREAM, [*target.items(), ("te", "trailers"), ("content-type", "application/grpc")])
        connection.sendall(self._http2.data_to_send())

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
        """Send a message. Raises as `wait_for_headers`.

        The message is split to fit the flow-control window, because a peer may keep its window smaller than a message
        (RFC 9113, section 6.9). A timeout after the first byte ends the call, because the message is then incomplete.
        """
        unsent_bytes, has_started = _MESSAGE_HEAD.pack(0, len(message)) + message, False
        try:
            while unsent_bytes:
                while self._end_reason or (window := self._http2.local_flow_control_window(_STREAM)) <= 0:
                    self._receive(until_s)
                size = min(window, self._http2.max_outbound_frame_size)
                self._socket.settimeout(left_s(until_s))
                has_started = True
                self._http2.send_data(_STREAM, unsent_bytes[:size])
                self._socket.sendall(self._http2.data_to_send())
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
            except BlockingIOError, ssl.SSLWantReadError:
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
        if not self._has_settings and received.startswith(b"HTTP/1"):  # `h2` would wait for the rest of a long frame.
            raise CallEnded(_NOT_HTTP2)
        try:
            for event in self._http2.receive_data(received):
                self._handle_event(event)
        except H2Error:
            raise CallEnded(_NOT_HTTP2) from None
        if replies := self._http2.data_to_send():
            self._socket.settimeout(_REPLY_S_MAX)
            self._socket.sendall(replies)

    def _handle_event(self, event: events.Event) -> None:
        match event:
            case events.DataReceived():
                self._data += event.data
                self._http2.acknowledge_received_data(event.flow_controlled_length, _STREAM)
            case events.ResponseReceived():
                self.headers, self.has_headers = {str(name): str(value) for name, value in event.headers}, True
            case events.RemoteSettingsChanged():
                self._has_settings = True
            case events.ConnectionTerminated():
                self.is_leaving = True
                if not event.last_stream_id:
                    self._end_reason = "the server takes no more calls on this connection"
            case events.PushedStreamReceived():
                raise CallEnded("the server pushed a response: check any proxy in front of it")
            case events.StreamReset():
                self._end_reason = "the server reset the call"
            case events.StreamEnded():
                self._end_reason = "the server ended the call"
