"""Links to callers, of routers and leaders: StreamTransfers without gRPC, which takes most of what a lone post costs
both sides.

Both greet as on the links between routers and nodes; then each frame is a message of the stream, its length (u32,
little-endian) before it; one without any is the last. The handler that gRPC has for the stream serves a link too, so
that callers are known, counted and refused alike. Whoever is refused hears why from gRPC, to which it returns when the
connection ends.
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
from engine.rpc import sockets
from engine.rpc.faults import CallFailed
from engine.rpc.process import process as open_files
from engine.rpc.security.certificates import Security
from engine.rpc.server import Context
from engine.rpc.tcp_transport.frames import FrameProtocol, Metadata, greeting

LOG: Final = logging.getLogger(__name__)

LINK_KEY: Final = "postingengine-link"
"""Initial metadata of StreamTransfers: the port of these links, and the cluster's id, with which both sides greet."""
LEADERS_KEY: Final = "postingengine-leaders"
"""Likewise: at which addresses, with commas between, replicas of the only group serve such links while they lead."""
ROUTER: Final = (1 << 32) - 1
"""Both greet with it instead of a group."""
LINKS_MAX: Final = 4096
"""As many as streams, but no more than"""
FILES_SHARE: Final = 8
"""this part of the files that the process may open."""
GREETING_S_MAX: Final = 2.0
MESSAGE_BYTES_MAX: Final = 129 << 10
"""Larger batches go by calls of their own."""
RECEIVE_BYTES: Final = 16 << 10
"""At a time, for each link."""
WRITE_BUFFER_BYTES: Final = 64 << 10
"""With more that the caller has not read, it gets no more batches answered."""
UNREAD_MAX: Final = 16
"""With more messages than these the socket is left alone until the stream has read them."""
_LENGTH: Final = struct.Struct("<I")

Handler: TypeAlias = "grpc.RpcMethodHandler[bytes, bytes]"
_Stream: TypeAlias = Callable[[None, Context], Awaitable[None]]


class ClientLinks:
    """Serves a stream on one address, or nowhere without one."""

    def __init__(
        self,
        address: str | None,
        cluster_id: str,
        handler: Handler,
        security: Security | None,
        is_open: Callable[[], bool] = lambda: True,
        metadata: Metadata = (),
    ) -> None:
        """`handler`: gRPC's of the stream. Nothing listens before `start`. `is_open`: whether to take new links now;
        `metadata`: what the handler is to find beside each of them."""
        self._address, self._security, self.is_open, self.metadata = address, security, is_open, metadata
        self.greets_with = greeting(cluster_id, ROUTER)
        self.serve = cast(_Stream, handler.stream_stream)
        self.links: set[_ClientLink] = set()
        self.links_max = min(LINKS_MAX, open_files.limit() // FILES_SHARE)
        self._server: sockets.Listening | None = None

    async def start(self, *, joins: bool = False) -> None:
        """Listen; raises `EngineStopped` (ADDRESS_IN_USE). joins: as for `sockets.listen`."""
        if self._address is not None:
            host, port = split_address(self._address)
            tls, takes_plain = (None, True) if self._security is None else self._security.port
            self._server = await sockets.listen(
                lambda: _ClientLink(self), host, port, tls, takes_plain=takes_plain, joins=joins
            )

    def leave(self) -> None:
        """End each link once what it brought is answered."""
        for link in list(self.links):
            link.leave()

    async def stop(self, grace_s: float) -> None:
        """Take no new links; let the streams, which were told to end, do so within `grace_s`."""
        if self._server is None:
            return
        self._server.close()
        serving = [link.serving for link in self.links if link.serving is not None]
        if serving:
            await asyncio.wait(serving, timeout=grace_s)
        for link in list(self.links):
            link.close()
        await self._server.wait_closed()


def told_of(address: str | None, cluster_id: str, leaders: Sequence[str] = ()) -> Metadata:
    """Return the initial metadata that tells callers of the links at an address, and at those of replicas."""
    if address is None:
        return ()
    told = (LINK_KEY, f"{split_address(address)[1]} {cluster_id}")
    return (told, (LEADERS_KEY, ",".join(leaders))) if leaders else (told,)


class _ClientLink(FrameProtocol):
    """One caller's connection."""

    frame_bytes_max = MESSAGE_BYTES_MAX
    receive_bytes = RECEIVE_BYTES
    write_buffer_bytes = WRITE_BUFFER_BYTES

    def __init__(self, server: ClientLinks) -> None:
        super().__init__(server.greets_with)
        self._server = server
        self._call: _Call
        self.serving: asyncio.Task[None] | None = None
        """Of the stream, once the caller has greeted."""
        self._ungreeted: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Count it in, unless there are too many, or callers should go elsewhere: then it is not even greeted."""
        if not self._server.is_open():
            transport.close()
            return
        super().connection_made(transport)
        self._ungreeted = self._loop.call_later(GREETING_S_MAX, self.abort)
        self._server.links.add(self)
        if len(self._server.links) > self._server.links_max:
            LOG.warning("a caller's link was refused, which goes on by gRPC: %s is the most", self._server.links_max)
            self.abort()

    def greeted(self) -> None:
        """Serve the stream."""
        if self._ungreeted is not None:
            self._ungreeted.cancel()
        self._call = _Call(self, self._server.metadata)
        self.serving = self._loop.create_task(self._serve())

    def leave(self) -> None:
        """Let the stream end as if its caller had said so."""
        if self.serving is None:
            self.abort()
        else:
            self._call.arrived(b"")

    def frame(self, frame: memoryview) -> None:
        """Hand a message to the stream."""
        self._call.arrived(bytes(frame[_LENGTH.size :]))

    def send(self, message: bytes, *, is_alone: bool) -> None:
        """Send a message of the stream."""
        self.write(_LENGTH.pack(len(message)), message, is_alone=is_alone)

    def resume_writing(self) -> None:
        """The caller reads again."""
        super().resume_writing()
        self._call.has_room.set()

    def broken(self, reason: str) -> None:
        """Say so once, and go on without it."""
        LOG.warning("a caller's link was closed: %s", reason)

    def lost(self) -> None:
        """Nobody waits for what runs: as if the call had been cancelled."""
        self._server.links.discard(self)
        for ending in (self._ungreeted, self.serving):
            if ending is not None:
                ending.cancel()

    async def _serve(self) -> None:
        try:
            await self._server.serve(None, cast(Context, self._call))
        except CallFailed as failed:
            LOG.info("a caller's link was refused: %s", failed)
        except Exception:
            LOG.exception("a caller's link failed")
        finally:
            self.close()


class _Call:
    """What the stream's handler asks of gRPC's context, of a link."""

    def __init__(self, link: _ClientLink, metadata: Metadata) -> None:
        self._metadata = metadata
        self._link, self._peer, self._shown = link, sockets.peer_of(link.transport), shown_in(link.transport)
        self._messages: deque[bytes] = deque()
        self._unanswered = 0
        self._arrival: asyncio.Future[None] | None = None
        """Resolved by the next message: the stream waits for it."""
        self.has_room = asyncio.Event()
        """Set whenever the caller reads again."""

    async def read(self) -> object:
        """Return the next message, or gRPC's mark of the end."""
        if not self._messages:
            self._arrival = asyncio.get_running_loop().create_future()
            await self._arrival
        if len(self._messages) == UNREAD_MAX and self._link.transport is not None:
            self._link.transport.resume_reading()
        return self._messages.popleft() or grpc.aio.EOF

    def arrived(self, message: bytes) -> None:
        """Keep a message until it is read."""
        self._messages.append(message)
        self._unanswered += 1
        if len(self._messages) == UNREAD_MAX and self._link.transport is not None:
            self._link.transport.pause_reading()
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    async def write(self, message: bytes) -> None:
        """Send a message; return once the caller reads what it was sent."""
        self._unanswered -= 1
        self._link.send(message, is_alone=not self._unanswered)
        if self._link.paused:
            self.has_room.clear()
            await self.has_room.wait()

    async def send_initial_metadata(self, _: Metadata) -> None:
        """Whoever comes by a link was told already."""

    async def abort(self, *_: object) -> None:
        """The end of the connection tells it."""

    def invocation_metadata(self) -> Metadata:
        """What this side says of the link: its caller says nothing."""
        return self._metadata

    def time_remaining(self) -> None:
        """A stream has no end; its messages say how long their callers wait."""

    def peer(self) -> str:
        """Where the caller is."""
        return self._peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """What the caller's certificate says, as gRPC shows it."""
        return self._shown


def shown_in(transport: asyncio.BaseTransport | None) -> dict[str, list[bytes]]:
    """Return what gRPC would show of the certificate of a connection's other side; nothing in plain text."""
    agreed: ssl.SSLObject | None = None if transport is None else transport.get_extra_info("ssl_object")
    certificate = None if agreed is None else agreed.getpeercert(binary_form=True)
    if agreed is None or certificate is None:
        return {}
    read: Mapping[str, Any] = agreed.getpeercert() or {}
    named = read.get("subjectAltName", ())
    subject = [pair for pairs in read.get("subject", ()) for pair in pairs]
    return {
        "x509_pem_cert": [ssl.DER_cert_to_PEM_cert(certificate).encode()],
        "peer_uri": [value.encode() for kind, value in named if kind == "URI"],
        "peer_dns": [value.encode() for kind, value in named if kind == "DNS"],
        "x509_common_name": [value.encode() for kind, value in subject if kind == "commonName"],
    }
