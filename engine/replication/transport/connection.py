"""Sends and receives frames on one socket between two replicas. The transport decides which peers are allowed.

A large frame is received directly into the buffer that will hold its records. Small frames are copied out of a fixed
buffer. Until the handshake completes, frames larger than `HELLO_BYTES_MAX` are refused.
"""

import asyncio
import socket
from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol, cast

import numpy as np

from engine.replication.transport.frames import (
    FRAME_BYTES_MAX,
    HELLO_BYTES_MAX,
    PREFIX_BYTES,
    Buffer,
    FramePrefix,
    FrameRefused,
    decode_body,
    encode_frame,
    parse_prefix,
)
from engine.replication.transport.messages import AnyMessage

RECEIVE_BYTES: Final = 64 << 10
WRITE_BUFFER_BYTES: Final = 8 << 20
"""A peer counts as not writable while more than this many bytes are waiting to be passed to the kernel."""
LARGE_FRAME_BYTES: Final = RECEIVE_BYTES // 2
JOIN_BYTES_MAX: Final = 4096
"""Buffers smaller than this are concatenated before a write. Larger ones are not copied."""
UNKNOWN_PEER_ADVICE: Final = "restrict the peer port to this group's replicas, and check their releases"
CORRUPT_FRAME_ADVICE: Final = "reconnecting; if this keeps happening, check the network and the memory of both machines"


class ConnectionOwner(Protocol):
    """The callbacks through which a `PeerConnection` reports events to its transport."""

    def on_opened(self, connection: PeerConnection) -> None:
        """Handle a newly opened socket."""

    def on_handshake(self, connection: PeerConnection, message: AnyMessage) -> None:
        """Handle a message that arrived before the peer was accepted, which should be its `Hello` handshake."""

    def received(self, connection: PeerConnection, message: AnyMessage, payload: memoryview) -> None:
        """Handle a frame from an accepted peer."""

    def receiving(self, connection: PeerConnection) -> None:
        """Handle the arrival of a part of a large frame."""

    def drained(self, connection: PeerConnection) -> None:
        """Handle the event that a connection's write buffer, which was full, has room again."""

    def refused(self, connection: PeerConnection, reason: str) -> None:
        """Report that the connection is being closed because of `reason`."""

    def on_closed(self, connection: PeerConnection) -> None:
        """Handle a closed socket."""


class PeerConnection(asyncio.BufferedProtocol):
    """The asyncio protocol for one connection to another replica.

    `dialled` is the replica that this side called, or None for an incoming connection. `peer` is set after the
    handshake succeeds.
    """

    def __init__(self, owner: ConnectionOwner, dialled_peer: str | None) -> None:
        """Create the protocol object for a socket that is not connected yet."""
        self.dialled = dialled_peer
        self.peer: str | None = None
        self.paused = self.has_sent = False
        self.last_received_at_s = 0.0
        self._owner = owner
        self._now = asyncio.get_running_loop().time
        self._socket: asyncio.Transport | None = None
        self._receive_buffer = memoryview(bytearray(RECEIVE_BYTES))
        self._filled = 0
        self._large_frame: memoryview | None = None
        self._large_filled = 0
        self._outgoing: list[Buffer] = []
        self._closing = False

    # Callbacks from asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Configure the new socket and notify the transport that owns this connection."""
        self._socket = cast(asyncio.Transport, transport)
        self.last_received_at_s = self._now()
        self._socket.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self._owner.on_opened(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Discard unsent frames and notify the transport that the socket has closed."""
        self._closing = True
        self._outgoing.clear()
        self._owner.on_closed(self)

    def pause_writing(self) -> None:
        """Mark the connection as not writable, because its write buffer is full."""
        self.paused = True

    def resume_writing(self) -> None:
        """Mark the connection as writable again and notify the transport that owns it."""
        self.paused = False
        self._owner.drained(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer into which asyncio should receive the next bytes."""
        if self._large_frame is not None:
            return self._large_frame[self._large_filled :]
        return self._receive_buffer[self._filled :] if self._filled else self._receive_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Process the frames that the received bytes complete, and close the connection if one is invalid."""
        self.last_received_at_s = self._now()
        try:
            if self._large_frame is not None:
                self._fill_large(nbytes)
            else:
                self._filled += nbytes
                self._parse_frames()
            if self._large_frame is not None:
                self._owner.receiving(self)
        except FrameRefused as error:
            self.refuse(f"{error}; {UNKNOWN_PEER_ADVICE if self.peer is None else CORRUPT_FRAME_ADVICE}")

    # Methods that the transport calls.

    def send_now(self, message: AnyMessage, payload: Sequence[Buffer] = ()) -> None:
        """Send a small message immediately, after any frames that are queued."""
        if self._outgoing:
            self.flush()
        if self._socket is not None and not self._closing:
            frame = encode_frame(message, payload)
            for buffer in payload:
                frame += buffer
            self._socket.write(frame)
            self.has_sent = True

    def write(self, head: bytes, payload: Sequence[Buffer]) -> None:
        """Queue one frame until the next `flush`."""
        self._outgoing.append(head)
        self._outgoing.extend(payload)

    def flush(self) -> None:
        """Pass all queued frames to the socket in one write."""
        if not self._outgoing or self._socket is None:
            return
        queued_buffers, self._outgoing = self._outgoing, []
        if not self._closing:
            self._socket.writelines(join_small_buffers(queued_buffers))
            self.has_sent = True

    def refuse(self, reason: str) -> None:
        """Log `reason` and close the connection."""
        if not self._closing:
            self._owner.refused(self, reason)
            self.close()

    def close(self) -> None:
        """Close the socket after its buffered data has been sent."""
        self._closing = True
        if self._socket is not None:
            self._socket.close()

    def abort(self) -> None:
        """Close the socket immediately, discarding buffered data."""
        self._closing = True
        if self._socket is not None:
            self._socket.abort()

    @property
    def is_open(self) -> bool:
        """Whether the socket is connected and is not being closed."""
        return self._socket is not None and not self._closing

    def raw_socket(self) -> socket.socket | None:
        """Return the underlying socket for setting options, or None before it is connected."""
        return None if self._socket is None else self._socket.get_extra_info("socket")

    def remote_host(self) -> str:
        """Return the remote host's address for log messages."""
        name = None if self._socket is None else self._socket.get_extra_info("peername")
        return str(name[0]) if isinstance(name, tuple) else "a closed socket"

    def certificate(self) -> Mapping[str, Any]:
        """Return the peer's TLS certificate, or an empty mapping without TLS."""
        return {} if self._socket is None else self._socket.get_extra_info("peercert") or {}

    # Private methods.

    def _parse_frames(self) -> None:
        start = 0
        while self._filled - start >= PREFIX_BYTES and not self._closing:
            length_max = HELLO_BYTES_MAX if self.peer is None else FRAME_BYTES_MAX
            prefix = parse_prefix(self._receive_buffer, start, length_max)
            end = start + PREFIX_BYTES + prefix[0]
            if end > self._filled:
                if end - start > LARGE_FRAME_BYTES:
                    return self._begin_large(start, end)
                break
            self._handle(memoryview(self._receive_buffer[start:end].tobytes()), prefix)
            start = end
        remaining_bytes = self._filled - start
        if start and remaining_bytes:
            self._receive_buffer[:remaining_bytes] = bytes(self._receive_buffer[start : self._filled])
        self._filled = remaining_bytes
        return None

    def _begin_large(self, start: int, end: int) -> None:
        self._large_frame = np.empty(end - start, np.uint8).data  # A bytearray would be filled with zeros first.
        self._large_filled = self._filled - start
        self._large_frame[: self._large_filled] = self._receive_buffer[start : self._filled]
        self._filled = 0

    def _fill_large(self, nbytes: int) -> None:
        self._large_filled += nbytes
        if self._large_frame is not None and self._large_filled == len(self._large_frame):
            frame, self._large_frame = self._large_frame, None
            self._handle(frame, parse_prefix(frame, 0, FRAME_BYTES_MAX))

    def _handle(self, frame: memoryview, prefix: FramePrefix) -> None:
        message, payload = decode_body(frame, prefix)
        if self.peer is None:
            self._owner.on_handshake(self, message)
        else:
            self._owner.received(self, message, payload)


def join_small_buffers(buffers: list[Buffer]) -> list[Buffer]:
    """Concatenate adjacent small buffers, because copying them is cheaper than writing each separately."""
    joined_buffers: list[Buffer] = []
    small_buffers: list[Buffer] = []
    for buffer in buffers:
        if len(buffer) < JOIN_BYTES_MAX:
            small_buffers.append(buffer)
            continue
        if small_buffers:
            joined_buffers.append(b"".join(small_buffers))
            small_buffers.clear()
        joined_buffers.append(buffer)
    if small_buffers:
        joined_buffers.append(b"".join(small_buffers))
    return joined_buffers
