"""The client side of the binary transport, which routers and recovery workers use to reach one group's replicas.

Requests fall back to gRPC while no connection is available.
"""

import asyncio
import logging
import ssl
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol

from google.rpc.status_pb2 import Status

from engine.config import split_address
from engine.pacing.backoff import Backoff
from engine.rpc import sockets
from engine.rpc.faults import Fault, fault_from_status
from engine.rpc.tcp_transport.frames import (
    ANNOUNCEMENT_CALL,
    CANCEL,
    METHODS,
    READ_FRAME,
    READ_METHODS,
    FrameProtocol,
    MessageParts,
    Metadata,
    ResponseKind,
    decode_response,
    encode_request,
)
from postingengine.common.certificates import why

LOG: Final = logging.getLogger(__name__)

CONNECT_TIMEOUT_S: Final = 1.0
"""Timeout for connecting to a replica over the binary transport and exchanging the opening messages.

A slower replica is reached by gRPC, whose overhead is then negligible.
"""
RECONNECT_DELAY_S_MIN: Final = 0.05
RECONNECT_DELAY_S_MAX: Final = 1.0
UNRESPONSIVE_S_MAX: Final = 4.0
"""How long a replica may send nothing after a request before its connection is aborted.

This is checked only when a call times out.
"""
_METHOD_NUMBERS: Final = {name: number for number, name in enumerate(METHODS)}
_READS: Final = frozenset({*READ_METHODS, READ_FRAME})
_ANSWER: Final = ResponseKind.ANSWER
_PART: Final = ResponseKind.PART
_CALL_NUMBER_MODULUS: Final = 1 << 32


class TransportCallFailed(Exception):
    """A binary transport call failed. `fault` is the replica's fault, or None if the outcome is unknown."""

    def __init__(self, fault: Fault | None) -> None:
        super().__init__(
            "the connection to the replica was lost before the response arrived" if fault is None else fault.message
        )
        self.fault = fault


class ConnectionKey(NamedTuple):
    """Identifies a connection to a replica. Reads have their own connection, so that large pages cannot delay posts."""

    address: str
    """The replica's gRPC address."""
    is_for_reads: bool


class StartedCall:
    """A request that was sent without a task. Its sender either handles it in `on_end`, or awaits `wait` later."""

    outcome: bytes | Exception | None = None
    """The serialized response, the error with which the call failed, or None while the call is pending."""
    on_end: Callable[[], None] | None = None
    """Called once after `outcome` is set, unless `wait` or `abandon` was called first."""
    is_awaited = False

    def __init__(self, link: CallCarrier, number: int, address: str, sent_s: float) -> None:
        """Track the call `number` of `link`, which went to the replica at gRPC `address` at monotonic `sent_s`."""
        self._link, self._number, self.address, self.sent_s = link, number, address, sent_s

    async def wait(self, timeout_s: float) -> bytes:
        """Return the response, waiting for it if necessary. Call this at most once. Raises `TransportCallFailed`."""
        self.is_awaited = True
        if self.outcome is None:
            return await self._link.wait_for_response(self._number, timeout_s)
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome

    def abandon(self) -> None:
        """Stop the call if it is still pending. It may have taken effect."""
        self._link.abandon(self._number)

    # The part of a future's interface through which a connection completes its calls.

    def done(self) -> bool:
        """Return whether the call has an outcome."""
        return self.outcome is not None

    def set_result(self, outcome: bytes | Exception) -> None:
        """Store the outcome and call `on_end`."""
        self.outcome, on_end, self.on_end = outcome, self.on_end, None
        if on_end is not None:
            on_end()

    set_exception = set_result


class FailedCall(NamedTuple):
    """A first attempt that has already failed, with the part of `StartedCall`'s interface that retries use."""

    address: str
    sent_s: float
    fault: Fault | None

    async def wait(self, _timeout_s: float) -> bytes:
        """Raise the attempt's `TransportCallFailed`."""
        raise TransportCallFailed(self.fault)


class CallCarrier(Protocol):
    """The connection on which a `StartedCall` was sent."""

    async def wait_for_response(self, call: int, timeout_s: float) -> bytes:
        """Wait for the response to a pending call."""

    def abandon(self, call: int) -> None:
        """Forget a call, and tell the replica to drop it if it is still pending."""


class ReplicaConnectionPool:
    """The binary transport connections to one group's replicas, each opened on first use and reopened after a loss."""

    def __init__(self, greets_with: bytes, addresses: Mapping[str, str], tls: ssl.SSLContext | None = None) -> None:
        """Create the pool without connecting.

        `addresses` maps each replica's gRPC address to its binary transport one.
        """
        self._tls = tls
        self._warned: dict[str, str] = {}
        self._greeting, self._addresses = greets_with, dict(addresses)
        self._links: dict[tuple[str, bool], _ReplicaConnection] = {}
        self._connect_tasks: dict[ConnectionKey, asyncio.Task[None]] = {}

    def get_ready_connection(self, address: str, method: str) -> _ReplicaConnection | None:
        """Return a connection that can carry `method` now, or None.

        A missing connection is opened in the background.
        """
        if address not in self._addresses or method not in _METHOD_NUMBERS:
            return None
        connection = self._links.get((address, method in _READS))  # A plain tuple is cheaper than an equal key.
        if connection is None:
            self._dial_soon(ConnectionKey(address, method in _READS))
            return None
        return None if connection.paused or _METHOD_NUMBERS[method] >= connection.method_count else connection

    def set_transport_address(self, address: str, link: str) -> None:
        """Set the binary transport address of the replica at gRPC `address`. An empty string removes the entry."""
        if link:
            self._addresses[address] = link
        else:
            self._addresses.pop(address, None)

    async def close(self) -> None:
        """Cancel all connection attempts and close every connection."""
        self._addresses.clear()
        for task in self._connect_tasks.values():
            task.cancel()
        await asyncio.gather(*self._connect_tasks.values(), return_exceptions=True)
        for connection in list(self._links.values()):
            connection.close()

    def drop_revoked(self, is_revoked: Callable[[Mapping[str, Any]], bool]) -> None:
        """Close each connection whose replica has presented a certificate that is now revoked."""
        for key, connection in list(self._links.items()):
            if connection.transport is not None and is_revoked(connection.transport.get_extra_info("peercert") or {}):
                del self._links[key]
                connection.abort()

    def register(self, key: ConnectionKey, link: _ReplicaConnection) -> None:
        """Register a connection after the replica's greeting has arrived."""
        self._links[key] = link

    def unregister(self, key: ConnectionKey, link: _ReplicaConnection) -> None:
        """Unregister a closed connection."""
        if self._links.get(key) is link:
            del self._links[key]

    def _dial_soon(self, key: ConnectionKey) -> None:
        connect_task = self._connect_tasks.get(key)
        if connect_task is None or connect_task.done():
            self._connect_tasks[key] = asyncio.get_running_loop().create_task(self._dial(key))

    def _warn_once(self, address: str, reason: str) -> None:
        """Log why a replica cannot be reached, unless the same reason was logged last for that replica."""
        if self._warned.get(address) != reason:
            self._warned[address] = reason
            LOG.warning(
                "there is no binary transport connection to the replica at %s: %s; if this persists, check that "
                "replica and the network",
                address,
                reason,
            )

    async def _dial(self, key: ConnectionKey) -> None:
        """Connect with exponential backoff until the replica sends its greeting or its address is removed."""
        address, backoff = key.address, Backoff(RECONNECT_DELAY_S_MIN, RECONNECT_DELAY_S_MAX)
        while address in self._addresses:
            host, port = split_address(self._addresses[address])
            connection = _ReplicaConnection(self, key, self._greeting)
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await sockets.dial(connection, host, port, self._tls)
                    await connection.greeting_done
            except (OSError, TimeoutError) as error:
                if isinstance(error, ssl.SSLError):
                    self._warn_once(address, why(error))
                connection.abort()
                # The greeting may have registered the connection just before the timeout cancelled `dial`
                # (`test_connection_pool_discards_a_connection_whose_dial_timed_out_after_the_handshake`).
                connection.connection_lost(error)
            if key in self._links:
                return
            await asyncio.sleep(backoff.take_s())


class _ReplicaConnection(FrameProtocol):
    """One binary transport connection to a replica."""

    def __init__(self, links: ReplicaConnectionPool, key: ConnectionKey, greets_with: bytes) -> None:
        super().__init__(greets_with)
        self._pool, self._key = links, key
        self._pending_calls: dict[int, asyncio.Future[bytes] | StartedCall] = {}
        self._part_receivers: dict[int, Callable[[bytes], None]] = {}
        self._last_call = 0
        self.method_count = _METHOD_NUMBERS[READ_FRAME] + 1
        """The number of `METHODS` that the replica serves. Every supported release serves the initial count."""
        self.greeting_done: asyncio.Future[None] = self._loop.create_future()
        """Resolved after the replica's greeting arrives or the connection closes."""

    async def call(self, method: str, request: MessageParts, timeout_s: float, metadata: Metadata) -> bytes:
        """Send a request, without retries, and return the serialized response. Raises `TransportCallFailed`."""
        return await self.wait_for_response(self._send(method, request, timeout_s, metadata), timeout_s)

    async def call_in_parts(
        self, method: str, request: bytes, timeout_s: float, metadata: Metadata, on_part: Callable[[bytes], None]
    ) -> bytes:
        """Do the work of `call`, and pass each part that precedes the response to `on_part`."""
        number = self._send(method, request, timeout_s, metadata)
        self._part_receivers[number] = on_part
        try:
            return await self.wait_for_response(number, timeout_s)
        finally:
            del self._part_receivers[number]

    def start_call(self, method: str, request: MessageParts, timeout_s: float, metadata: Metadata) -> StartedCall:
        """Send a request without waiting. The call has no timer, so its sender must soon await it or abandon it."""
        number = self._send(method, request, timeout_s, metadata)
        self._pending_calls[number] = call = StartedCall(self, number, self._key.address, time.monotonic())
        return call

    def _send(self, method: str, request: MessageParts, timeout_s: float, metadata: Metadata) -> int:
        self._last_call = call = (self._last_call + 1) % _CALL_NUMBER_MODULUS or ANNOUNCEMENT_CALL + 1
        header = encode_request(call, _METHOD_NUMBERS[method], int(timeout_s * 1000), metadata, request)
        self.write(header, request, is_alone=not self._pending_calls)
        return call

    async def wait_for_response(self, call: int, timeout_s: float) -> bytes:
        """Wait for the response to a call that was sent and has not ended. Raises `TransportCallFailed`."""
        response: asyncio.Future[bytes] = self._loop.create_future()
        self._pending_calls[call] = response
        timeout_timer = self._loop.call_later(timeout_s, self._on_timeout, response, self._loop.time())
        try:
            return await response
        finally:
            timeout_timer.cancel()
            self.abandon(call)

    def abandon(self, call: int) -> None:
        """Forget a call, and tell the replica to drop it if it is still pending."""
        if self._pending_calls.pop(call, None) is not None:
            self.write(encode_request(call, CANCEL, 0, (), b""), b"")

    def on_greeting(self) -> None:
        """Make the connection available for calls."""
        self._pool.register(self._key, self)
        self._finish_greeting()

    def on_frame(self, frame: memoryview) -> None:
        """Complete the call that a response frame belongs to. The replica's announcement belongs to no call."""
        response = decode_response(frame)
        if response.call == ANNOUNCEMENT_CALL:
            self.method_count = response.data[0]
            return
        if response.kind is _PART:
            if (on_part := self._part_receivers.get(response.call)) is not None:
                on_part(response.data)
            return
        pending_call = self._pending_calls.pop(response.call, None)
        if pending_call is None or pending_call.done():
            return
        if response.kind is _ANSWER:
            pending_call.set_result(response.data)
        else:
            pending_call.set_exception(TransportCallFailed(fault_from_status(Status.FromString(response.data))))

    def on_protocol_error(self, reason: str) -> None:
        """Log that the peer is not the expected replica or violated the protocol."""
        LOG.warning(
            "the binary transport connection to the replica at %s was closed after a protocol error: %s; if this "
            "repeats, compare the release and cluster.yml of both sides",
            self._key.address,
            reason,
        )

    def on_disconnect(self) -> None:
        """Unregister the connection and fail its pending calls with an unknown outcome."""
        self._pool.unregister(self._key, self)
        self._finish_greeting()
        pending_calls, self._pending_calls = self._pending_calls, {}
        for response in pending_calls.values():
            if not response.done():
                response.set_exception(TransportCallFailed(None))

    def _finish_greeting(self) -> None:
        if not self.greeting_done.done():
            self.greeting_done.set_result(None)

    def _on_timeout(self, response: asyncio.Future[bytes], sent_s: float) -> None:
        if not response.done():
            response.set_exception(TransportCallFailed(None))
        if self._loop.time() - max(self.last_received_at_s, sent_s) > UNRESPONSIVE_S_MAX:
            self.abort()
