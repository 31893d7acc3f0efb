"""The wire format of the binary transport, which carries posts, steps and reads to a replica.

Routers and other replicas open the connections. Each side first sends `GREETING`, and closes the connection if the
peer's greeting differs. Little-endian frames follow:

- length (u32): the number of bytes that follow.
- call (u32): the caller's number for this call, which the response repeats.
- In a request: method (u8, an index into `METHODS`, or `CANCEL`), metadata size (u16), remaining time in ms (u32),
  metadata (msgpack) and the request message.
- In a response: kind (u8, `ResponseKind`), then the response message or a serialized `google.rpc.Status`.

The messages are byte for byte those of gRPC, which serves the same methods to all other callers. A gRPC stream is not
used instead because it would still cost half as much as a gRPC call.
"""

import asyncio
import struct
from enum import IntEnum
from functools import lru_cache
from typing import ClassVar, Final, TypeAlias, cast

import msgspec
import numpy as np

from engine.rpc import sockets

POST_TRANSFERS: Final = "/postingengine.v1.PostingService/PostTransfers"
STEP: Final = "/engine.peer.v1.PeerService/Step"
CLAIM_IDS: Final = "/engine.peer.v1.PeerService/ClaimIds"
READ_PAYMENTS: Final = "/engine.peer.v1.PeerService/ReadPayments"
LOG_PAYMENTS: Final = "/engine.peer.v1.PeerService/LogPayments"
PEER_METHODS: Final = (STEP, CLAIM_IDS, READ_PAYMENTS, LOG_PAYMENTS)
READ_METHODS: Final = tuple(
    f"/postingengine.v1.PostingService/{name}"
    for name in (
        *("GetAccounts", "GetTransfers", "GetTransferHistory", "GetBalanceAt"),
        *("ListEntries", "ListTransfers", "ListAccounts"),
    )
)
READ_FRAME: Final = "ReadFrame"
"""The method that carries many reads (`postingengine.common.read_frames`). gRPC does not serve it."""
RETIRED_METHOD: Final = "Retired"
"""Keeps the number of a method that no supported release calls."""
METHODS: Final = (
    *(POST_TRANSFERS, STEP, *READ_METHODS, CLAIM_IDS, RETIRED_METHOD, RETIRED_METHOD, READ_FRAME),
    *(READ_PAYMENTS, LOG_PAYMENTS),
)
"""The methods of the binary transport. The index is the number on the wire, so only append to this tuple."""
ANNOUNCEMENT_CALL: Final = 0
"""The call number of the response after a replica's greeting, whose one byte is the number of its `METHODS`."""
CANCEL: Final = 255
"""The method number that cancels a call because its caller no longer waits for the response."""
FRAME_BYTES_MAX: Final = 4 << 20
"""Maximum size in bytes of one binary transport frame that is sent to or from a replica."""
RECEIVE_BYTES: Final = 64 << 10
LARGE_FRAME_BYTES: Final = RECEIVE_BYTES // 2
IMMEDIATE_SEND_BYTES_MAX: Final = 4096
"""Largest payload that is sent immediately. Larger frames wait to be coalesced with other frames."""
COALESCE_PASSES_MAX: Final = 16
"""Maximum number of event loop iterations for which a socket write is delayed to batch it with further frames."""
WRITE_BUFFER_BYTES: Final = 8 << 20
"""Write buffer size above which the peer is treated as not reading."""

METADATA_CACHE_SIZE: Final = 256
"""Size of the metadata encoding and decoding caches. A router sends the same metadata with each request of a caller."""

Metadata = tuple[tuple[str, str | bytes], ...]
MessageParts: TypeAlias = bytes | tuple[bytes | memoryview, ...]
"""A serialized message, either complete or as consecutive byte buffers that are sent without being joined.

The buffers must never be modified afterwards, because a socket may still be sending them after the call has ended.
"""


GREETING: Final = struct.Struct("<8sI32s")
_ALIGNMENT: Final = 8
_MAGIC: Final = b"PE-LINK1"
_LENGTH: Final = struct.Struct("<I")
_LENGTH_BYTES: Final = _LENGTH.size
_REQUEST_HEADER: Final = struct.Struct("<IIBHI")
_RESPONSE_HEADER: Final = struct.Struct("<IIB")
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = lru_cache(METADATA_CACHE_SIZE)(msgspec.msgpack.Decoder(tuple[tuple[str, str], ...]).decode)


class TransportProtocolError(ValueError):
    """The peer violated the binary transport protocol. The message is logged and the connection is closed."""


class ResponseKind(IntEnum):
    """Says whether a response frame holds a response message or a fault."""

    ANSWER = 0
    FAULT = 1
    PART = 2
    """Some results of a `READ_FRAME` call. The call's response follows."""


_KINDS: Final = tuple(ResponseKind)


class RequestFrame(msgspec.Struct, frozen=True):
    """A decoded request frame."""

    call: int
    method: int
    left_ms: int
    metadata: Metadata
    data: memoryview


class ResponseFrame(msgspec.Struct, frozen=True):
    """A decoded response frame."""

    call: int
    kind: ResponseKind
    data: bytes


def join_parts(message: MessageParts) -> bytes:
    """Return a message as one `bytes` object."""
    return b"".join(message) if isinstance(message, tuple) else message


def count_bytes(message: MessageParts) -> int:
    """Return the size of a message in bytes."""
    return sum(map(len, message)) if isinstance(message, tuple) else len(message)


def encode_greeting(cluster_id: str, group: int) -> bytes:
    """Return the opening message that identifies the cluster and group, which both ends of a connection send first."""
    return GREETING.pack(_MAGIC, group, cluster_id.encode())


def encode_request(call: int, method: int, left_ms: int, metadata: Metadata, data: MessageParts) -> bytes:
    """Return the header and metadata of a request frame. The caller sends `data` after them unchanged.

    Metadata entries with binary values are dropped.
    """
    encoded_metadata = _encode_metadata(metadata)
    length = _REQUEST_HEADER.size - _LENGTH_BYTES + len(encoded_metadata) + count_bytes(data)
    return _REQUEST_HEADER.pack(length, call, method, len(encoded_metadata), left_ms) + encoded_metadata


def request_data_offset(frame_start: memoryview) -> int:
    """Return the offset of the request message in a frame, or 0 if `frame_start` is shorter than the header."""
    return (
        _REQUEST_HEADER.size + _REQUEST_HEADER.unpack_from(frame_start)[3]
        if len(frame_start) >= _REQUEST_HEADER.size
        else 0
    )


def decode_request(frame: memoryview) -> RequestFrame:
    """Decode a request frame. Raises `TransportProtocolError`."""
    if len(frame) < _REQUEST_HEADER.size:
        raise TransportProtocolError(f"a request of {len(frame)} bytes is shorter than its header")
    _, call, method, metadata_bytes, left_ms = _REQUEST_HEADER.unpack_from(frame)
    data_offset = _REQUEST_HEADER.size + metadata_bytes
    try:
        metadata: Metadata = _decode(frame[_REQUEST_HEADER.size : data_offset].tobytes()) if metadata_bytes else ()
    except msgspec.DecodeError as error:
        raise TransportProtocolError(f"a request's metadata cannot be read: {error}") from error
    return RequestFrame(call, method, left_ms, metadata, frame[data_offset:])


def encode_response(call: int, kind: ResponseKind, data: bytes) -> bytes:
    """Return the header of a response frame. The caller sends `data` after it unchanged."""
    return _RESPONSE_HEADER.pack(_RESPONSE_HEADER.size - _LENGTH_BYTES + len(data), call, kind)


def decode_response(frame: memoryview) -> ResponseFrame:
    """Decode a response frame. Raises `TransportProtocolError`."""
    if len(frame) < _RESPONSE_HEADER.size:
        raise TransportProtocolError(f"a response of {len(frame)} bytes is shorter than its header")
    _, call, kind = _RESPONSE_HEADER.unpack_from(frame)
    if kind >= len(_KINDS):
        raise TransportProtocolError(f"response kind {kind} is unknown: the peer may run another release")
    return ResponseFrame(call, _KINDS[kind], frame[_RESPONSE_HEADER.size :].tobytes())


@lru_cache(METADATA_CACHE_SIZE)
def _encode_metadata(metadata: Metadata) -> bytes:
    return _encode([pair for pair in metadata if isinstance(pair[1], str)]) if metadata else b""


class FrameProtocol(asyncio.BufferedProtocol):
    """One binary transport connection: exchanges greetings, then sends and receives frames that a subclass interprets.

    A large frame is received directly into its own buffer. Small frames are copied out of a fixed buffer.
    """

    frame_bytes_max: ClassVar[int] = FRAME_BYTES_MAX
    receive_bytes: ClassVar[int] = RECEIVE_BYTES
    write_buffer_bytes: ClassVar[int] = WRITE_BUFFER_BYTES

    def __init__(self, greets_with: bytes) -> None:
        """Create the protocol on the running event loop. Both sides must send the same greeting."""
        self.paused = False
        self.last_received_at_s = 0.0
        self._greeting, self._greeted = greets_with, False
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._small_buffer = memoryview(bytearray(self.receive_bytes))
        self._large_buffer: memoryview | None = None
        self._filled_bytes = 0
        self._unsent: list[bytes | memoryview] = []

    # -- hooks for subclasses

    def accept_greeting(self, greeting: bytes) -> bool:
        """Return whether the peer's greeting is valid."""
        return greeting == self._greeting

    def on_greeting(self) -> None:
        """Handle the arrival of a valid greeting from the peer."""

    def on_frame(self, frame: memoryview) -> None:
        """Handle one complete frame, including its length prefix. May raise `TransportProtocolError`."""

    def payload_offset(self, start: memoryview) -> int:
        """Return the offset of the data in a large frame that should be 8-byte aligned in memory for NumPy.

        `start` holds the first bytes of the frame.
        """
        return 0

    def on_protocol_error(self, reason: str) -> None:
        """Handle a protocol violation by the peer. The connection has already been aborted."""

    def on_disconnect(self) -> None:
        """Handle the closing of the socket."""

    # -- for subclasses

    def write(self, head: bytes, data: MessageParts, *, is_alone: bool = True) -> None:
        """Send one frame, either immediately or together with the frames of the next event loop iterations.

        A small frame is sent immediately if `is_alone` is true and no other frame is queued. Other frames are batched,
        because each write wakes the peer and costs more than processing most frames. Batching also lets the peer log
        several requests together.
        """
        if self._transport is None:
            return
        if type(data) is bytes and is_alone and not self._unsent and len(data) <= IMMEDIATE_SEND_BYTES_MAX:
            self._transport.write(head + data)
            return
        if isinstance(data, tuple):
            frame, size = (head, *filter(len, data)), count_bytes(data)
        else:
            frame, size = (head + data,) if len(data) <= LARGE_FRAME_BYTES else (head, data), len(data)
        if is_alone and not self._unsent and size <= IMMEDIATE_SEND_BYTES_MAX:
            self._transport.write(b"".join(frame))
            return
        if not self._unsent:
            self._loop.call_soon(self._coalesce, len(frame), COALESCE_PASSES_MAX)
        self._unsent += frame

    def close(self) -> None:
        """Close the connection after the queued frames have been sent."""
        self._flush()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        if self._transport is not None:
            self._transport.abort()

    @property
    def transport(self) -> asyncio.Transport | None:
        """The socket's transport, or None if the socket is not connected."""
        return self._transport

    # -- called by the loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Configure the socket and send the greeting."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=self.write_buffer_bytes)
        self.last_received_at_s = self._loop.time()
        sockets.configure_socket(self._transport.get_extra_info("socket"))
        self._transport.write(self._greeting)

    def connection_lost(self, exc: Exception | None) -> None:
        """Drop the transport and notify the subclass."""
        self._transport = None
        self.on_disconnect()

    def pause_writing(self) -> None:
        """Record that the write buffer is full because the peer is not reading."""
        self.paused = True

    def resume_writing(self) -> None:
        """Record that the write buffer has drained."""
        self.paused = False

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the free part of the current receive buffer."""
        buffer = self._small_buffer if self._large_buffer is None else self._large_buffer
        return buffer[self._filled_bytes :] if self._filled_bytes else buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Process `nbytes` received bytes and dispatch every complete frame."""
        self.last_received_at_s = self._loop.time()
        self._filled_bytes += nbytes
        try:
            if self._large_buffer is None:
                self._parse_small_frames()
            elif self._filled_bytes == len(self._large_buffer):
                large_frame, self._large_buffer, self._filled_bytes = self._large_buffer, None, 0
                self.on_frame(large_frame)
        except TransportProtocolError as error:
            self.abort()
            self.on_protocol_error(str(error))

    # -- internals

    def _coalesce(self, previous_count: int, passes_left: int) -> None:
        """Write the queued frames to the socket, or wait one more event loop iteration if frames are still arriving.

        `passes_left` limits the number of further iterations.
        """
        queued_count = len(self._unsent)
        if queued_count > previous_count and passes_left:
            self._loop.call_soon(self._coalesce, queued_count, passes_left - 1)
        else:
            self._flush()

    def _flush(self) -> None:
        """Write all queued frames to the transport."""
        unsent_frames, self._unsent = self._unsent, []
        if unsent_frames and self._transport is not None:
            self._transport.writelines(unsent_frames)

    def _parse_small_frames(self) -> None:
        offset = 0 if self._greeted else self._parse_greeting()
        while self._greeted and self._filled_bytes - offset >= _LENGTH_BYTES:
            size = _LENGTH_BYTES + _LENGTH.unpack_from(self._small_buffer, offset)[0]
            if size > self.frame_bytes_max:
                raise TransportProtocolError(
                    f"a frame of {size} bytes is over the limit of {self.frame_bytes_max} bytes"
                )
            if offset + size > self._filled_bytes:
                if size > self.receive_bytes // 2:
                    return self._start_large_frame(offset, size)
                break
            self.on_frame(memoryview(self._small_buffer[offset : offset + size].tobytes()))
            offset += size
        remaining_bytes = self._filled_bytes - offset
        if offset and remaining_bytes:
            self._small_buffer[:remaining_bytes] = bytes(self._small_buffer[offset : self._filled_bytes])
        self._filled_bytes = remaining_bytes
        return None

    def _parse_greeting(self) -> int:
        if self._filled_bytes < GREETING.size:
            return 0
        if not self.accept_greeting(self._small_buffer[: GREETING.size].tobytes()):
            raise TransportProtocolError(
                "the peer's handshake does not match this cluster and group, so the peer may be misconfigured"
            )
        self._greeted = True
        self.on_greeting()
        return GREETING.size

    def _start_large_frame(self, offset: int, size: int) -> None:
        buffer = np.empty(size + _ALIGNMENT, np.uint8)  # A bytearray would be zero-filled first.
        aligned_start = (
            -(buffer.ctypes.data + self.payload_offset(self._small_buffer[offset : self._filled_bytes])) % _ALIGNMENT
        )
        self._large_buffer = buffer[aligned_start : aligned_start + size].data
        received_bytes = self._filled_bytes - offset
        self._large_buffer[:received_bytes] = self._small_buffer[offset : self._filled_bytes]
        self._filled_bytes = received_bytes
