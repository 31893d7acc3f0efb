"""An asyncio connection for the binary TCP transport.

It has the interface of a gRPC call, so that `PostingStream` can use either.
"""

import asyncio
import ssl
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, cast

from postingengine.common.wire import PROCESS_QUERY, SHARED_TAG
from postingengine.sending.link import RESPONSE_BYTES_MAX, TransportOffer, expect_greeting
from postingengine.sending.routes import Routes
from postingengine.wire import ACCEPTS, ACCEPTS_KEY

RECEIVE_BUFFER_BYTES: Final = 64 << 10
"""Size of the receive buffer."""
IMMEDIATE_WRITE_BYTES_MAX: Final = 4096
"""Largest message that is written immediately. Larger messages wait for the end of the loop iteration."""
_LENGTH: Final = struct.Struct("<I")
_END: Final = _LENGTH.pack(0)
"""An empty frame, which marks the end of the requests."""


class TransportHost(NamedTuple):
    """The host name and TLS context with which the client reached a router."""

    name: str
    tls: ssl.SSLContext | None
    allows_leaders: bool = True
    """Whether posts may bypass the router and go directly to a leader."""
    links_by_process: dict[bytes, AsyncBinaryConnection] | None = None
    """The client's connections to the processes behind the router's port, by process id."""
    fetch_routes: Callable[[str], Awaitable[Routes | None]] | None = None
    """Gets the router's current routes from a stream of the given RPC, or None if it offers none or is unresponsive."""


class AsyncBinaryConnection(asyncio.BufferedProtocol):
    """A binary transport connection, which connects when `initial_metadata` is called.

    It supplies its own receive buffer, because with TLS the event loop would otherwise map 256 KiB for each response.
    """

    def __init__(self, host: TransportHost, offer: TransportOffer, *, needs_own_process: bool = False) -> None:
        """Create the protocol without connecting.

        With `needs_own_process`, connecting fails if the client already has a connection to the same router process.
        """
        self._needs_own_process, self.is_duplicate = needs_own_process, False
        self._host, self._offer = host, offer
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._greeted: asyncio.Future[None] = self._loop.create_future()
        self._received = memoryview(bytearray(RECEIVE_BUFFER_BYTES))
        """The buffer into which the event loop reads."""
        self._data = bytearray()
        """Received bytes that do not form a complete message yet."""
        self._messages: deque[bytes] = deque()
        self._arrival: asyncio.Future[None] | None = None
        self._is_lost = self._is_cancelled = False
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._pending_requests = 0
        self._unsent: list[bytes] = []
        self.on_message: Callable[[bytes], None] | None = None
        """If set, it receives each message at once, and `read` returns only after the connection has ended."""

    @property
    def has_room(self) -> bool:
        """Whether `write` returns without waiting."""
        return self._has_room.is_set()

    # The interface of a gRPC streaming call.

    async def initial_metadata(self) -> tuple[tuple[str, str]]:
        """Connect, exchange greetings, and return the metadata that a gRPC stream would send. May raise OSError."""
        await self._loop.create_connection(
            lambda: self,
            self._host.name,
            self._offer.port,
            ssl=self._host.tls,
            server_hostname=self._host.name if self._host.tls else None,
        )
        await self._greeted
        if self._offer.processes > 1 and self._host.links_by_process is not None:
            await self._claim_process(self._host.links_by_process)
        return ((ACCEPTS_KEY, ACCEPTS),)

    async def _claim_process(self, links: dict[bytes, AsyncBinaryConnection]) -> None:
        """Ask which router process accepted this connection, and record the connection in `links`."""
        await self.write(PROCESS_QUERY)
        process_id = await self.read()
        if process_id is None:
            raise ConnectionResetError("the server closed the connection")
        for closed_id in [key for key, link in links.items() if link._is_lost or link._is_cancelled]:
            del links[closed_id]
        self.is_duplicate = links.setdefault(process_id, self) is not self
        if self.is_duplicate and self._needs_own_process:
            raise ConnectionError(
                "the client already has a connection to this router process, so the duplicate connection is closed"
            )

    async def write(self, message: bytes) -> None:
        """Wait for room in the send buffer, and then send a message as `write_now` does."""
        if not self._has_room.is_set():
            await self._has_room.wait()
        self.write_now(message)

    def write_now(self, message: bytes) -> None:
        """Send a message. Raise InvalidStateError if the connection is lost.

        A small message is written at once if no other is pending. Other messages are written together at the end of the
        loop iteration, so that the server logs them together.
        """
        if self._is_lost or self._transport is None:
            raise asyncio.InvalidStateError("the connection to the server is lost")
        is_alone, self._pending_requests = not self._pending_requests, self._pending_requests + 1
        if is_alone and len(message) <= IMMEDIATE_WRITE_BYTES_MAX:
            self._transport.write(_LENGTH.pack(len(message)) + message)
            return
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent += (_LENGTH.pack(len(message)), message)

    def write_at_once(self, *messages: bytes) -> None:
        """Send batches with one write. They are dropped if the connection is lost, which `read` reports."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join([_LENGTH.pack(len(message)) + message for message in messages]))

    async def read(self) -> bytes | None:
        """Return the next message, or None after the connection has ended."""
        while not self._messages and not self._is_lost:
            self._arrival = self._loop.create_future()
            await self._arrival
        return self._messages.popleft() if self._messages else None

    async def done_writing(self) -> None:
        """Flush pending messages and send the end marker."""
        self._flush()
        if self._transport is not None:
            self._transport.write(_END)

    def cancel(self) -> None:
        """Abort the connection, even if it is still being established."""
        self._is_cancelled = True
        if self._transport is not None:
            self._transport.abort()

    # Callbacks from the event loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the greeting, or abort if the connection was cancelled while connecting."""
        self._transport = cast(asyncio.Transport, transport)
        if self._is_cancelled:
            self._transport.abort()
        else:
            self._transport.write(self._offer.greeting)

    def connection_lost(self, exc: Exception | None) -> None:
        """Wake all readers and writers, and fail a pending greeting."""
        self._is_lost = True
        self._has_room.set()
        self._wake()
        if not self._greeted.done():
            self._greeted.set_exception(exc or ConnectionResetError("the server closed the connection"))

    def pause_writing(self) -> None:
        """Block writers, because the send buffer is full."""
        self._has_room.clear()

    def resume_writing(self) -> None:
        """Unblock writers."""
        self._has_room.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the receive buffer."""
        return self._received

    def buffer_updated(self, nbytes: int) -> None:
        """Process `nbytes` newly received bytes."""
        self._data += self._received[:nbytes]
        if self._greeted.done() or self._consume_greeting():
            self._split_messages()
            if self.on_message is None:
                self._wake()
            while self.on_message is not None and self._messages:
                self.on_message(self._messages.popleft())

    def _flush(self) -> None:
        """Write the messages that were queued in this loop iteration."""
        unsent_chunks, self._unsent = self._unsent, []
        if unsent_chunks and self._transport is not None:
            self._transport.writelines(unsent_chunks)

    def _split_messages(self) -> None:
        offset = 0
        while len(self._data) - offset >= _LENGTH.size:
            end = offset + _LENGTH.size + _LENGTH.unpack_from(self._data, offset)[0]
            if end - offset > RESPONSE_BYTES_MAX:
                self.cancel()
            if len(self._data) < end:
                break
            self._messages.append(message := bytes(self._data[offset + _LENGTH.size : end]))
            if self._pending_requests and not message.startswith(SHARED_TAG):
                self._pending_requests -= 1
            offset = end
        del self._data[:offset]

    def _consume_greeting(self) -> bool:
        """Consume the server's greeting and return whether it is complete and valid. Abort if it is invalid."""
        greeting = expect_greeting(self._offer.greeting)
        if len(self._data) < len(greeting):
            return False
        if self._data[: len(greeting)] != greeting:
            self.cancel()
            return False
        del self._data[: len(greeting)]
        self._greeted.set_result(None)
        return True

    def _wake(self) -> None:
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)
