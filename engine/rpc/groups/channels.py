"""Holds the gRPC channels to a group's replicas, and follows a replica whose host name gets a new address.

A channel that has lost its connection dials the address that it resolved last. After a pod has restarted, that address
drops all packets, and gRPC resolves the name again only after `DEAD_PEER_TIMEOUT_S`. A shorter timeout would cut off
replicas behind a slow network.

While the channel to a host name is not connected, calls therefore use a *spare channel*, which resolves the name again.
The spare is renewed every `SPARE_INTERVAL_S`, and replaces the channel if it connects. The first channel keeps dialing
meanwhile, so neither a slow handshake nor a failed name server can prevent a connection.
"""

import asyncio
import functools
import ipaddress
import time
from collections.abc import Iterable
from typing import Final

import grpc

from engine.rpc.sockets import open_channel, open_stream_channel

SPARE_INTERVAL_S: Final = 0.5
CHANNEL_DRAIN_S_MAX: Final = 30.0
"""Time that calls in flight get to finish on a channel that has been replaced."""
_READY: Final = grpc.ChannelConnectivity.READY


class ReplicaChannels:
    """The gRPC channels of one group's client, by host:port. Use it only on the event loop."""

    def __init__(
        self, addresses: Iterable[str], credentials: grpc.ChannelCredentials | None, *, for_streams: bool = False
    ) -> None:
        """Open one channel per address, without connecting. Without credentials the channels use plain text."""
        self._credentials, self._for_streams = credentials, for_streams
        self._channels = {address: self._open(address, credentials) for address in addresses}
        self._spares: dict[str, grpc.aio.Channel] = {}
        self._spare_due_s: dict[str, float] = {}
        """The monotonic time from which an address may get a new spare channel."""
        self._retiring: dict[asyncio.Task[None], grpc.aio.Channel] = {}
        self._is_closed = False

    def choose(self, address: str) -> grpc.aio.Channel:
        """Return the channel for the next call to an address, opening it if needed.

        Channels to former addresses stay open, because calls may still be waiting on them.
        """
        if address not in self._channels:
            self._channels[address] = self._open(address, self._credentials)
        channel, now_s = self._channels[address], time.monotonic()
        if self._is_closed or not _has_host_name(address):
            return channel
        due_s = self._spare_due_s.setdefault(address, now_s + SPARE_INTERVAL_S)
        if address in self._spares and self._spares[address].get_state() is _READY:
            self._retire(channel)
            self._channels[address] = self._spares.pop(address)
        elif channel.get_state(try_to_connect=True) is _READY:
            self._retire(self._spares.pop(address, None))
        elif now_s >= due_s:
            self._retire(self._spares.get(address))
            self._spares[address] = self._open(address, self._credentials)
            self._spare_due_s[address] = now_s + SPARE_INTERVAL_S
        return self._spares.get(address, self._channels[address])

    def reopen(self, addresses: Iterable[str], credentials: grpc.ChannelCredentials) -> None:
        """Open new channels with new credentials. Calls in flight may finish on the old channels."""
        for channel in (*self._channels.values(), *self._spares.values()):
            self._retire(channel)
        self._credentials, self._spares, self._spare_due_s = credentials, {}, {}
        self._channels = {address: self._open(address, credentials) for address in addresses}

    async def close(self) -> None:
        """Close every channel, and cancel the calls in flight."""
        self._is_closed = True
        channels = [*self._channels.values(), *self._spares.values(), *self._retiring.values()]
        for task in self._retiring:
            task.cancel()
        await asyncio.gather(*(channel.close() for channel in channels))

    def _open(self, address: str, credentials: grpc.ChannelCredentials | None) -> grpc.aio.Channel:
        return (open_stream_channel if self._for_streams else open_channel)(address, credentials)

    def _retire(self, channel: grpc.aio.Channel | None) -> None:
        if channel is not None:
            task = asyncio.get_running_loop().create_task(channel.close(CHANNEL_DRAIN_S_MAX))
            self._retiring[task] = channel
            task.add_done_callback(self._retiring.pop)


@functools.lru_cache(maxsize=1024)
def _has_host_name(address: str) -> bool:
    try:
        ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
    except ValueError:
        return True
    return False
