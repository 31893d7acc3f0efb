"""A proxy that carries the connections between simulated hosts, and delays each direction as a `DelayTable` says.

Each host has its own port on the proxy, which identifies it as the sender. A connection starts with HTTP's CONNECT,
because gRPC supports that. The proxy connects only to the addresses of its own cluster.

A partition holds data back and resets nothing, as a network that drops packets does. The data arrives after the
partition if the connection is still open, like TCP's retransmissions. A new connection needs both directions.
"""

import asyncio
import select
import selectors
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, cast

from chaos.fault_injection.delays import POLL_INTERVAL_S, DelayTable

HEADER_END: Final = b"\r\n\r\n"
CONNECTED: Final = b"HTTP/1.0 200 OK" + HEADER_END
HEADER_BYTES_MAX: Final = 4096
CONNECT_S_MAX: Final = 120.0
HELD_BYTES_MAX: Final = 4 << 20
"""The most data in flight in one direction of a connection, which is about the largest TCP window."""


class PreciseSelector(selectors.EpollSelector):
    """An epoll selector with timeouts of microseconds. Epoll itself rounds up to whole milliseconds."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for events for at most `timeout` seconds."""
        if not timeout:
            return super().select(timeout)
        select.select([self], [], [], max(0.0, timeout))
        return super().select(0)


class _ConnectionEnd(asyncio.Protocol):
    """One socket of a proxied connection, which forwards its data and its closing to the other socket after a delay."""

    transport: asyncio.Transport

    def __init__(self, other_end: _ConnectionEnd | None = None, get_delay_s: Callable[[], float] = float) -> None:
        self._loop, self.other_end, self._get_delay_s = asyncio.get_running_loop(), other_end, get_delay_s
        self._held, self._held_bytes = deque[tuple[float, bytes]](), 0
        """The data that is in flight, with its time of arrival at the proxy. Empty data closes the connection."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._held.append((self._loop.time(), data))
        self._held_bytes += len(data)
        if self._held_bytes > HELD_BYTES_MAX:
            self.transport.pause_reading()
        if len(self._held) == 1:
            self._forward()

    def connection_lost(self, _: Exception | None) -> None:
        if self.other_end is not None:
            self.data_received(b"")

    def _forward(self) -> None:
        receiver = cast("_ConnectionEnd", self.other_end).transport
        while self._held and not receiver.is_closing():
            arrived_s, data = self._held[0]
            is_full = receiver.get_write_buffer_size() > HELD_BYTES_MAX
            if (wait_s := POLL_INTERVAL_S if is_full else arrived_s + self._get_delay_s() - self._loop.time()) > 0:
                self._loop.call_later(min(wait_s, POLL_INTERVAL_S), self._forward)
                break
            self._held.popleft()
            self._held_bytes -= len(data)
            if data:
                receiver.write(data)
            else:
                receiver.close()
        if self._held_bytes <= HELD_BYTES_MAX:
            self.transport.resume_reading()


class ProxyConnection(_ConnectionEnd):
    """A connection that a host has opened to the proxy."""

    def __init__(self, table: DelayTable, hosts_by_address: Mapping[str, str], sender: str) -> None:
        super().__init__()
        self._table, self._hosts_by_address, self._sender = table, hosts_by_address, sender
        self._header = b""
        self._connect_task: asyncio.Task[None] | None = None

    def data_received(self, data: bytes) -> None:
        """Collect the CONNECT request, and forward everything after it."""
        if self.other_end is not None:
            super().data_received(data)
            return
        self._header += data
        if self._connect_task is not None or len(self._header) > HEADER_BYTES_MAX:
            self.transport.close()
        elif self._header.endswith(HEADER_END):
            address = self._header.decode(errors="replace").removeprefix("CONNECT ").partition(" ")[0]
            if address in self._hosts_by_address:
                self._connect_task = self._loop.create_task(self._connect(address))
            else:
                self.transport.close()

    async def _connect(self, address: str) -> None:
        receiver, (host, _, port) = self._hosts_by_address[address], address.rpartition(":")
        self._get_delay_s = partial(self._table.get_network_delay, self._sender, receiver)
        far_end = _AcceptingEnd(self, partial(self._table.get_network_delay, receiver, self._sender))
        started_s = self._loop.time()
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                while (wait_s := started_s + self._get_delay_s() - self._loop.time()) > 0:
                    await asyncio.sleep(min(wait_s, POLL_INTERVAL_S))
                    if self.transport.is_closing():
                        return
                await self._loop.create_connection(lambda: far_end, host.strip("[]"), int(port))
        except OSError:
            self.transport.close()


class _AcceptingEnd(_ConnectionEnd):
    """The proxy's socket to the host that accepts a connection."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        caller_end = cast("_ConnectionEnd", self.other_end)
        caller_end.other_end = self
        if caller_end.transport.is_closing():
            transport.close()
        else:
            self.data_received(CONNECTED)
