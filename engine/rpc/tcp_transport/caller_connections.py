"""Serves the streams of posts and reads to clients over the binary transport, on routers and leaders.

The transport exists because gRPC accounts for most of the cost of a single post on both sides.

Both sides exchange greetings, as routers and nodes do. Each frame is then one stream message with a length prefix (u32,
little-endian), and an empty frame ends the stream. The gRPC handler of the stream also serves these connections, so
callers are authenticated, counted and rejected in the same way. A rejected client learns the reason from gRPC, to which
it falls back when the connection closes.

A connection for posts also carries reads (`postingengine.common.read_frames`). Their stream starts with the first read,
so a caller needs only the roles that it uses. If either stream ends, the other ends after its pending responses.
"""

import asyncio
import logging
import ssl
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias, cast

import grpc

from engine.config import split_address
from engine.process import process as open_files
from engine.process.capacities import Capacity
from engine.rpc.faults import CallFailed
from engine.rpc.grpc.server import Context
from engine.rpc.tcp_transport.frames import Metadata, encode_greeting
from engine.rpc.tcp_transport.listener import AcceptedConnection, FrameListener
from engine.rpc.tls.certificates import Security
from postingengine.common.read_frames import READS_MAGIC
from postingengine.common.wire import SHARED_HEAD_BYTES, SHARED_TAG

LOG: Final = logging.getLogger(__name__)

LINK_KEY: Final = "postingengine-link"
"""Key of the StreamTransfers response header that tells clients how to reach the binary TCP transport.

Its value is the port, followed by the cluster id that the client must send in its greeting.
"""
LEADERS_KEY: Final = "postingengine-leaders"
"""Key of the response header that tells clients of a single-group cluster where to post without a router.

Its value lists the replicas' binary transport addresses, separated by commas. A replica accepts client connections
there only while it is the leader.
"""
CLIENT_GREETING_GROUP: Final = (1 << 32) - 1
"""Placeholder group number in the first message of a client's connection, which is not tied to any one group."""
CLIENT_CONNECTIONS_MAX: Final = 4096
"""Maximum number of client connections, equal to the limit on streams. `OPEN_FILES_DIVISOR` can lower it."""
OPEN_FILES_DIVISOR: Final = 8
"""Client connections may use at most the open file limit divided by this number."""
MESSAGE_BYTES_MAX: Final = 129 << 10
"""Maximum frame size on a client connection. Clients send larger batches over gRPC."""
RECEIVE_BYTES: Final = 16 << 10
"""Size of each connection's receive buffer."""
WRITE_BUFFER_BYTES: Final = 64 << 10
"""Write buffer size above which responses wait until the client reads."""
QUEUED_MESSAGES_MAX: Final = 16
"""Number of queued messages at which reading from the socket pauses until the stream handler catches up."""
_LENGTH: Final = struct.Struct("<I")

Handler: TypeAlias = "grpc.RpcMethodHandler[bytes, bytes]"
_Stream: TypeAlias = Callable[[None, Context], Awaitable[None]]


class ClientTransportServer(FrameListener["_ClientConnection"]):
    """Serves a gRPC stream handler over the binary transport. End its streams before `stop`."""

    def __init__(
        self,
        address: str | None,
        cluster_id: str,
        handler: Handler,
        security: Security | None,
        is_open: Callable[[], bool] = lambda: True,
        greeting_number: Callable[[], int] = lambda: CLIENT_GREETING_GROUP,
        read_handler: Handler | None = None,
    ) -> None:
        """Create the server, which does not listen until `start`.

        `handler` is the stream's gRPC handler. `is_open` returns whether to accept new connections, and
        `greeting_number` returns the number that their greeting must have now. `read_handler` is the gRPC handler of
        the stream of reads.
        """
        links_max = min(CLIENT_CONNECTIONS_MAX, open_files.open_files_limit() // OPEN_FILES_DIVISOR)
        super().__init__(address, security, lambda: _ClientConnection(self), links_max)
        self.cluster_id, self.is_open, self.greeting_number = cluster_id, is_open, greeting_number
        self.serve = cast(_Stream, handler.stream_stream)
        self.serve_reads = None if read_handler is None else cast(_Stream, read_handler.stream_stream)

    def measure(self) -> Capacity:
        """Return the number of connections and its limit."""
        return Capacity("binary_connections", len(self.links), self.links_max)

    def drain(self) -> None:
        """End each connection after its pending batches have been answered."""
        for connection in list(self.links):
            connection.drain()


def build_transport_metadata(address: str | None, cluster_id: str, leaders: Sequence[str] = ()) -> Metadata:
    """Return the initial metadata that advertises the binary transport at `address` and at the `leaders` addresses."""
    if address is None:
        return ()
    port_entry = (LINK_KEY, f"{split_address(address)[1]} {cluster_id}")
    return (port_entry, (LEADERS_KEY, ",".join(leaders))) if leaders else (port_entry,)


class _ClientConnection(AcceptedConnection):
    """The server side of one client's binary transport connection."""

    frame_bytes_max = MESSAGE_BYTES_MAX
    receive_bytes = RECEIVE_BYTES
    write_buffer_bytes = WRITE_BUFFER_BYTES

    def __init__(self, server: ClientTransportServer) -> None:
        self._greeting_number = server.greeting_number()
        super().__init__(server, encode_greeting(server.cluster_id, self._greeting_number))
        self._server, self._handler, self._is_draining = server, server.serve, False
        self._streams: dict[_Stream, _StreamContext] = {}
        """The streams that have started, by their handlers."""
        self.tasks: set[asyncio.Task[None]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Close the connection without a greeting if the server is not accepting connections."""
        if self._server.is_open():
            super().connection_made(transport)
        else:
            transport.close()

    def accept_greeting(self, greeting: bytes) -> bool:
        """Check the client's greeting, which can reserve the connection for reads."""
        if self._server.serve_reads is not None and greeting == READS_MAGIC + self._greeting[len(READS_MAGIC) :]:
            self._handler = self._server.serve_reads
            return True
        return super().accept_greeting(greeting)

    def on_greeting(self) -> None:
        """Start the stream's handler, after the client's valid opening message has arrived."""
        super().on_greeting()
        self._start_stream(self._handler)

    def drain(self) -> None:
        """Ignore further requests, and close the connection after the pending requests have their responses."""
        if not self._streams:
            self.abort()
        elif not self.tasks:
            self.close()
        elif not self._is_draining:
            for stream in self._streams.values():
                stream.enqueue(b"")
        self._is_draining = True

    def on_frame(self, frame: memoryview) -> None:
        """Pass a received message to the stream handler, and end the stream if its greeting is outdated.

        After accounts have moved, a client that kept the connection would get the same fault for every retry.
        """
        message, serve_reads = frame[_LENGTH.size :].tobytes(), self._server.serve_reads
        if self._is_draining:
            return
        if serve_reads is not None and message.startswith(SHARED_TAG):
            stream = self._streams.get(serve_reads) or self._start_stream(serve_reads)
            stream.tag = SHARED_TAG
            stream.receive(message[SHARED_HEAD_BYTES:])
        else:
            self._streams[self._handler].receive(message)
        if self._server.greeting_number() != self._greeting_number:
            self.drain()

    def resume_writing(self) -> None:
        """Wake the stream handler, because the write buffer has drained."""
        super().resume_writing()
        for stream in self._streams.values():
            stream.has_room.set()

    def _start_stream(self, handler: _Stream) -> _StreamContext:
        stream = self._streams[handler] = _StreamContext(self, handler is self._server.serve_reads)
        task = self._loop.create_task(self._serve(handler, stream))
        self.tasks.add(task)
        task.add_done_callback(self._end_stream)
        return stream

    async def _serve(self, handler: _Stream, stream: _StreamContext) -> None:
        try:
            await handler(None, cast(Context, stream))
        except CallFailed as error:
            LOG.info("a caller's binary transport connection was refused: %s", error)
        except Exception:
            LOG.exception(
                "a caller's binary transport connection failed with an unexpected error: report this as a bug"
            )

    def _end_stream(self, task: asyncio.Task[None]) -> None:
        self.tasks.remove(task)
        self.drain()


class _StreamContext:
    """Implements the part of gRPC's servicer context that the stream handler uses, for a binary transport
    connection.
    """

    def __init__(self, link: _ClientConnection, carries_reads: bool) -> None:
        self._carries_reads = carries_reads
        self.tag = b""
        """The bytes that precede each response."""
        self._link, self._auth_context = link, build_auth_context(link.transport)
        self._messages: deque[bytes] = deque()
        self._unanswered = 0
        self._receiver: Callable[[bytes], bool] | None = None
        self._arrival: asyncio.Future[None] | None = None
        """The future on which the stream handler waits for the next message."""
        self.has_room = asyncio.Event()
        """Set whenever the connection's write buffer drains."""

    async def read(self) -> object:
        """Return the next message, or `grpc.aio.EOF` at the end of the stream."""
        if not self._messages:
            self._arrival = asyncio.get_running_loop().create_future()
            await self._arrival
        if len(self._messages) == QUEUED_MESSAGES_MAX and self._link.transport is not None:
            self._link.transport.resume_reading()
        return self._messages.popleft() or grpc.aio.EOF

    def set_receiver(self, receive: Callable[[bytes], bool]) -> None:
        """Offer messages to `receive` before they are queued for `read` (`engine.rpc.streams.DirectStream`)."""
        self._receiver = receive

    def receive(self, message: bytes) -> None:
        """Offer a message to the receiver, or queue it.

        It is not offered if it would overtake a queued message, or if the client is not reading its responses.
        """
        if self._receiver is not None and not self._messages and not self._link.paused:
            self._unanswered += 1
            if self._receiver(message):
                return
            self._unanswered -= 1
        self.enqueue(message)

    def write_now(self, message: bytes) -> None:
        """Send a message without waiting for the write buffer to drain."""
        self._unanswered -= 1
        head = _LENGTH.pack(len(self.tag) + len(message)) + self.tag
        self._link.write(head, message, is_alone=not self._unanswered or self._carries_reads)

    def try_write(self, message: bytes) -> bool:
        """Send a message and return True, unless the write buffer is full."""
        if self._link.paused:
            return False
        self.write_now(message)
        return True

    def enqueue(self, message: bytes) -> None:
        """Queue a message for `read`, and pause the socket if the queue is full."""
        self._messages.append(message)
        self._unanswered += 1
        if len(self._messages) >= QUEUED_MESSAGES_MAX and self._link.transport is not None:
            self._link.transport.pause_reading()
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    async def write(self, message: bytes) -> None:
        """Send a message, and wait for the write buffer to drain if it is full."""
        self.write_now(message)
        if self._link.paused:
            self.has_room.clear()
            await self.has_room.wait()

    async def send_initial_metadata(self, _: Metadata) -> None:
        """Do nothing, because the client already received the initial metadata over gRPC."""

    async def abort(self, *_: object) -> None:
        """Do nothing, because closing the connection signals the failure to the client."""

    def invocation_metadata(self) -> Metadata:
        """Return no metadata, because clients send none on this transport."""
        return ()

    def time_remaining(self) -> None:
        """Return None, because a stream has no deadline. Each message carries its own timeout."""

    def peer(self) -> str:
        """Return the client's network address."""
        return self._link.peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the client's certificate details in the format of gRPC's auth context."""
        return self._auth_context


def build_auth_context(transport: asyncio.BaseTransport | None) -> dict[str, list[bytes]]:
    """Return the peer's certificate details in the format of gRPC's auth context, or {} without a certificate."""
    ssl_object: ssl.SSLObject | None = None if transport is None else transport.get_extra_info("ssl_object")
    certificate = None if ssl_object is None else ssl_object.getpeercert(binary_form=True)
    if ssl_object is None or certificate is None:
        return {}
    details: Mapping[str, Any] = ssl_object.getpeercert() or {}
    alt_names = details.get("subjectAltName", ())
    subject = [pair for pairs in details.get("subject", ()) for pair in pairs]
    return {
        "x509_pem_cert": [ssl.DER_cert_to_PEM_cert(certificate).encode()],
        "peer_uri": [value.encode() for kind, value in alt_names if kind == "URI"],
        "peer_dns": [value.encode() for kind, value in alt_names if kind == "DNS"],
        "x509_common_name": [value.encode() for kind, value in subject if kind == "commonName"],
    }
