"""A connection to a router's port for posts, on an event loop: `stream.Stream` uses it as it does gRPC's call."""

import asyncio
import ssl
import struct
from collections import deque
from typing import Final, NamedTuple, cast

from postingengine.sending.http2 import ANSWER_BYTES_MAX
from postingengine.sending.link import Offer
from postingengine.wire import ACCEPTS, ACCEPTS_KEY

RECEIVED_BYTES: Final = 64 << 10
"""Taken from the socket at once."""
LONE_BYTES_MAX: Final = 4096
"""A larger message is in no such hurry that it cannot wait for the end of this pass of the loop."""
_LENGTH: Final = struct.Struct("<I")
_END: Final = _LENGTH.pack(0)
"""A frame without a message: no more comes."""


class Host(NamedTuple):
    """Where a client has reached a router."""

    name: str
    tls: ssl.SSLContext | None
    takes_leaders: bool = True
    """Whether posts may go to a leader itself."""


class LinkConnection(asyncio.BufferedProtocol):
    """One connection, made when its `initial_metadata` is asked for.

    It brings the buffer: by TLS, event loops would else have 256 KiB of memory mapped anew for each answer.
    """

    def __init__(self, host: Host, offer: Offer) -> None:
        """Nothing is connected yet."""
        self._host, self._offer = host, offer
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._greeted: asyncio.Future[None] = self._loop.create_future()
        self._received = memoryview(bytearray(RECEIVED_BYTES))
        """What came last."""
        self._data = bytearray()
        """What does not make a whole message yet."""
        self._messages: deque[bytes] = deque()
        self._arrival: asyncio.Future[None] | None = None
        self._is_lost = self._is_cancelled = False
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._unanswered = 0
        self._unsent: list[bytes] = []

    @property
    def has_room(self) -> bool:
        """Whether `write` returns without waiting."""
        return self._has_room.is_set()

    # -- as gRPC's call

    async def initial_metadata(self) -> tuple[tuple[str, str]]:
        """Connect, and return once the server has greeted what a stream would tell; raises OSError."""
        await self._loop.create_connection(
            lambda: self,
            self._host.name,
            self._offer.port,
            ssl=self._host.tls,
            server_hostname=self._host.name if self._host.tls else None,
        )
        await self._greeted
        return ((ACCEPTS_KEY, ACCEPTS),)

    async def write(self, message: bytes) -> None:
        """Send a message: a small one by itself at once, others with those that follow in this pass of the loop, which
        the server then logs together. Raises InvalidStateError where the connection is lost."""
        if not self._has_room.is_set():
            await self._has_room.wait()
        if self._is_lost or self._transport is None:
            raise asyncio.InvalidStateError("the connection is lost")
        is_alone, self._unanswered = not self._unanswered, self._unanswered + 1
        if is_alone and len(message) <= LONE_BYTES_MAX:
            self._transport.write(_LENGTH.pack(len(message)) + message)
            return
        if not self._unsent:
            self._loop.call_soon(self._send)
        self._unsent += (_LENGTH.pack(len(message)), message)

    async def read(self) -> bytes | None:
        """Return the next message; None at the end."""
        while not self._messages and not self._is_lost:
            self._arrival = self._loop.create_future()
            await self._arrival
        return self._messages.popleft() if self._messages else None

    async def done_writing(self) -> None:
        """Say that no more comes."""
        self._send()
        if self._transport is not None:
            self._transport.write(_END)

    def cancel(self) -> None:
        """Disconnect, also where the connection is only coming."""
        self._is_cancelled = True
        if self._transport is not None:
            self._transport.abort()

    # -- called by the loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See `asyncio.BaseProtocol`."""
        self._transport = cast(asyncio.Transport, transport)
        if self._is_cancelled:
            self._transport.abort()
        else:
            self._transport.write(self._offer.greeting)

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.BaseProtocol`."""
        self._is_lost = True
        self._has_room.set()
        self._wake()
        if not self._greeted.done():
            self._greeted.set_exception(exc or ConnectionResetError("the server closed the connection"))

    def pause_writing(self) -> None:
        """See `asyncio.BaseProtocol`."""
        self._has_room.clear()

    def resume_writing(self) -> None:
        """See `asyncio.BaseProtocol`."""
        self._has_room.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        """See `asyncio.BufferedProtocol`."""
        return self._received

    def buffer_updated(self, nbytes: int) -> None:
        """See `asyncio.BufferedProtocol`."""
        self._data += self._received[:nbytes]
        if self._greeted.done() or self._greet():
            self._take_messages()
            self._wake()

    def _send(self) -> None:
        """Send what was written in this pass."""
        unsent, self._unsent = self._unsent, []
        if unsent and self._transport is not None:
            self._transport.writelines(unsent)

    def _take_messages(self) -> None:
        at = 0
        while len(self._data) - at >= _LENGTH.size:
            end = at + _LENGTH.size + _LENGTH.unpack_from(self._data, at)[0]
            if end - at > ANSWER_BYTES_MAX:
                self.cancel()
            if len(self._data) < end:
                break
            self._messages.append(bytes(self._data[at + _LENGTH.size : end]))
            self._unanswered -= 1
            at = end
        del self._data[:at]

    def _greet(self) -> bool:
        """Whether the server has greeted, and as it should."""
        greeting = self._offer.greeting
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
