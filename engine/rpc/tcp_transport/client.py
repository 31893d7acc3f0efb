"""The client side of the binary transport, which routers and recovery workers use to reach one group's replicas.

Requests fall back to gRPC while no connection is available.
"""

import asyncio
import logging
import ssl
from collections.abc import Mapping
from typing import Final, NamedTuple

from google.rpc.status_pb2 import Status

from engine.config import split_address
from engine.rpc import sockets
from engine.rpc.faults import Fault, fault_of
from engine.rpc.tcp_transport.frames import (
    ANNOUNCEMENT,
    CANCEL,
    FIRST_METHODS,
    METHODS,
    READS,
    FrameProtocol,
    Kind,
    Metadata,
    decode_answer,
    encode_request,
)
from postingengine.certificates import why

LOG: Final = logging.getLogger(__name__)

DIAL_S_MAX: Final = 1.0
"""Timeout for connecting and greeting. A slower replica is reached by gRPC, whose overhead is then negligible."""
DIAL_PAUSE_S_MIN: Final = 0.05
DIAL_PAUSE_S_MAX: Final = 1.0
SILENT_S_MAX: Final = 4.0
"""When a call times out, its connection is aborted if the replica has sent nothing for this long since the request."""
_METHOD_NUMBERS: Final = {name: number for number, name in enumerate(METHODS)}
_READS: Final = frozenset(READS)
_CALLS: Final = 1 << 32


class LinkFailed(Exception):
    """A binary transport call failed. `fault` is the replica's fault, or None if the outcome is unknown."""

    def __init__(self, fault: Fault | None) -> None:
        super().__init__("the link was lost" if fault is None else fault.message)
        self.fault = fault


class Lane(NamedTuple):
    """Identifies a connection to a replica. Reads have their own connection, so that large pages cannot delay posts."""

    address: str
    """The replica's gRPC address."""
    is_for_reads: bool


class Links:
    """The binary transport connections to one group's replicas, each opened on first use and reopened after a loss."""

    def __init__(self, greets_with: bytes, addresses: Mapping[str, str], tls: ssl.SSLContext | None = None) -> None:
        """`addresses` maps each replica's gRPC address to its binary transport address."""
        self._tls = tls
        self._warned: dict[str, str] = {}
        self._greeting, self._addresses = greets_with, dict(addresses)
        self._links: dict[Lane, _Link] = {}
        self._dialling: dict[Lane, asyncio.Task[None]] = {}

    def ready(self, address: str, method: str) -> "_Link | None":
        """Return a connection that can carry `method` now, or None.

        A missing connection is opened in the background.
        """
        if address not in self._addresses or method not in _METHOD_NUMBERS:
            return None
        key = Lane(address, method in _READS)
        link = self._links.get(key)
        if link is None:
            self._dial_soon(key)
            return None
        return link if _METHOD_NUMBERS[method] < link.methods and not link.paused else None

    def know(self, address: str, link: str) -> None:
        """Set the binary transport address of the replica at gRPC `address`. An empty string removes the entry."""
        if link:
            self._addresses[address] = link
        else:
            self._addresses.pop(address, None)

    async def close(self) -> None:
        """Cancel all connection attempts and close every connection."""
        self._addresses.clear()
        for task in self._dialling.values():
            task.cancel()
        await asyncio.gather(*self._dialling.values(), return_exceptions=True)
        for link in list(self._links.values()):
            link.close()

    def opened(self, lane: Lane, link: "_Link") -> None:
        """Register a connection after the replica's greeting has arrived."""
        self._links[lane] = link

    def lost(self, lane: Lane, link: "_Link") -> None:
        """Unregister a closed connection."""
        if self._links.get(lane) is link:
            del self._links[lane]

    def _dial_soon(self, lane: Lane) -> None:
        connect_task = self._dialling.get(lane)
        if connect_task is None or connect_task.done():
            self._dialling[lane] = asyncio.get_running_loop().create_task(self._dial(lane))

    def _tell(self, address: str, reason: str) -> None:
        """Log why a replica cannot be reached, unless the same reason was logged last for that replica."""
        if self._warned.get(address) != reason:
            self._warned[address] = reason
            LOG.warning("there is no link to the replica at %s: %s", address, reason)

    async def _dial(self, lane: Lane) -> None:
        """Connect with exponential backoff until the replica sends its greeting or its address is removed."""
        address, pause_s = lane.address, DIAL_PAUSE_S_MIN
        while address in self._addresses:
            host, port = split_address(self._addresses[address])
            link = _Link(self, lane, self._greeting)
            try:
                async with asyncio.timeout(DIAL_S_MAX):
                    await sockets.dial(link, host, port, self._tls)
                    await link.settled
            except (OSError, TimeoutError) as error:
                if isinstance(error, ssl.SSLError):
                    self._tell(address, why(error))
                link.abort()
            if lane in self._links:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, DIAL_PAUSE_S_MAX)


class _Link(FrameProtocol):
    """One binary transport connection to a replica."""

    def __init__(self, links: Links, lane: Lane, greets_with: bytes) -> None:
        super().__init__(greets_with)
        self._links, self._lane = links, lane
        self.methods = FIRST_METHODS
        """The number of methods that the replica supports. The replica's announcement updates it."""
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._last_call = 0
        self.settled: asyncio.Future[None] = self._loop.create_future()
        """Resolved after the replica's greeting arrives or the connection closes."""

    async def call(self, method: str, request: bytes, timeout_s: float, metadata: Metadata) -> bytes:
        """Send a request, without retries, and return the serialized response. Raises `TransportCallFailed`."""
        self._last_call = call = (self._last_call + 1) % _CALLS or ANNOUNCEMENT + 1
        response: asyncio.Future[bytes] = self._loop.create_future()
        is_alone, self._waiting[call] = not self._waiting, response
        left_ms = int(timeout_s * 1000)
        header = encode_request(call, _METHOD_NUMBERS[method], left_ms, metadata, request)
        self.write(header, request, is_alone=is_alone)
        expiry = self._loop.call_later(timeout_s, self._expired, response, self._loop.time())
        try:
            return await response
        finally:
            expiry.cancel()
            if self._waiting.pop(call, None) is not None:  # Tell the replica to drop the abandoned call.
                self.write(encode_request(call, CANCEL, 0, (), b""), b"")

    def greeted(self) -> None:
        """Make the connection available for calls."""
        self._links.opened(self._lane, self)
        self._settle()

    def frame(self, frame: memoryview) -> None:
        """Complete the call to which a response frame belongs, or record the replica's announcement."""
        response = decode_answer(frame)
        if response.call == ANNOUNCEMENT:
            self.methods = response.data[0] if response.data else FIRST_METHODS
            return
        pending_call = self._waiting.pop(response.call, None)
        if pending_call is None or pending_call.done():
            return
        if response.kind is Kind.ANSWER:
            pending_call.set_result(response.data)
        else:
            pending_call.set_exception(LinkFailed(fault_of(Status.FromString(response.data))))

    def broken(self, reason: str) -> None:
        """Log that the peer is not the expected replica or violated the protocol."""
        LOG.warning("the link to the replica at %s was closed after a protocol error: %s", self._lane.address, reason)

    def lost(self) -> None:
        """Unregister the connection and fail its pending calls with an unknown outcome."""
        self._links.lost(self._lane, self)
        self._settle()
        pending_calls, self._waiting = self._waiting, {}
        for response in pending_calls.values():
            if not response.done():
                response.set_exception(LinkFailed(None))

    def _settle(self) -> None:
        if not self.settled.done():
            self.settled.set_result(None)

    def _expired(self, answer: "asyncio.Future[bytes]", sent_s: float) -> None:
        if not answer.done():
            answer.set_exception(LinkFailed(None))
        if self._loop.time() - max(self.heard_at_s, sent_s) > SILENT_S_MAX:
            self.abort()
