"""Carries outgoing gRPC connections over Python's TLS, because gRPC cannot refuse a revoked server.

gRPC connects in plain text to a Unix socket that only this process can use. The tunnel dials the server, checks its
certificate against the revocation list, and then copies bytes in both directions. The check therefore applies to the
very connection that carries the requests. A process uses tunnels only while a certificate is revoked, because they cost
CPU time.
"""

import asyncio
import os
import secrets
import socket
import ssl
import struct
import sys
import tempfile
from typing import Final

import grpc

from engine.config import split_address
from engine.process.logs import REFUSED_CONNECTIONS
from engine.rpc.sockets import HANDSHAKE_S_MAX, dial
from engine.rpc.tls.mixed_tls_port import ProxyEnd
from postingengine.common.certificates import why

_PEER_CREDENTIALS: Final = struct.Struct("3i")
"""The layout of SO_PEERCRED: the ids of the process, the user and the group."""
_ACCEPT_RETRY_S: Final = 0.1


class TlsTunnels(grpc.ChannelCredentials):
    """Credentials with which `engine.rpc.sockets` opens each channel through a tunnel. Use them on the event loop."""

    def __init__(self, context: ssl.SSLContext) -> None:
        """`context` must check revocations and offer HTTP/2."""
        super().__init__(None)
        self._context = context
        self._targets: dict[str, str] = {}
        """The gRPC target of the tunnel to each host:port."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._folder: tempfile.TemporaryDirectory[str] | None = None

    def open_channel(self, address: str, options: tuple[tuple[str, int], ...]) -> grpc.aio.Channel:
        """Open a channel to host:port, without connecting."""
        if address not in self._targets:
            self._targets[address] = self._listen(address)
        # A spare channel must not share the connection attempt of the channel that it may replace.
        return grpc.aio.insecure_channel(self._targets[address], (*options, ("grpc.use_local_subchannel_pool", 1)))

    def close(self) -> None:
        """Stop accepting connections. Established connections stay open until their channels close."""
        for task in self._tasks:
            task.cancel()
        self._targets.clear()
        if self._folder is not None:
            self._folder.cleanup()
            self._folder = None

    def _listen(self, address: str) -> str:
        listener, name = socket.socket(socket.AF_UNIX), f"posting-engine-{secrets.token_hex(8)}"
        if sys.platform == "linux":  # An abstract name needs no writable folder, which a container may not have.
            path, target = f"\0{name}", f"unix-abstract:{name}"
        else:
            self._folder = self._folder or tempfile.TemporaryDirectory()
            path = f"{self._folder.name}/{name}"
            target = f"unix:{path}"
        listener.bind(path)
        listener.listen()
        listener.setblocking(False)
        self._track(asyncio.create_task(self._accept(listener, address)), listener)
        return target

    def _track(self, task: asyncio.Task[None], owned_socket: socket.socket) -> None:
        """Keep a task until it ends, and then close its socket. A transport works on a duplicate."""
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: owned_socket.close())

    async def _accept(self, listener: socket.socket, address: str) -> None:
        while True:
            try:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:  # The process is out of file descriptors.
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            self._track(asyncio.create_task(self._connect(connection, address)), connection)

    async def _connect(self, connection: socket.socket, address: str) -> None:
        if not _is_from_this_process(connection):  # The tunnel would lend it this process's certificate.
            return
        grpc_end, server_end = ProxyEnd(), ProxyEnd()
        grpc_end.other, server_end.other = server_end, grpc_end
        try:
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                await dial(server_end, *split_address(address), self._context)
                await asyncio.get_running_loop().create_unix_connection(lambda: grpc_end, sock=connection.dup())
        except ssl.SSLError as error:
            REFUSED_CONNECTIONS.report(why(error), f"the server at {address}")
        except OSError:
            pass  # gRPC sees that its connection has closed, and retries.
        finally:
            if not (grpc_end.is_open and server_end.is_open):
                grpc_end.close()
                server_end.close()


def _is_from_this_process(connection: socket.socket) -> bool:
    if sys.platform != "linux":
        return True  # The socket is in a private folder.
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    return bool(_PEER_CREDENTIALS.unpack(credentials)[0] == os.getpid())
