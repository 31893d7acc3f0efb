"""Maintains the connections between a group's replicas. It replaces PySyncObj's transport (flaws 13, 17 and 18).

In each pair of replicas, the one with the greater id connects to the other. The other also connects after
`REVERSE_DIAL_DELAY_S`, because a peer that was started earlier may not know a moved replica's new address. Each side
first sends a `Hello`, and the `Handshake` accepts or refuses it. Refusals are logged. Connections use TLS if SSL
contexts are given. Queued messages are sent at the end of each turn, in one write per peer.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from engine.replication.transport.connection import UNKNOWN_PEER_ADVICE, PeerConnection
from engine.replication.transport.frames import Buffer, encode_frame
from engine.replication.transport.messages import (
    AnyMessage,
    Hello,
    HelloRefusal,
    Ping,
    ReplacementRefusal,
    ReplicaProgress,
    build_too_old_refusal,
)
from engine.rpc import sockets
from engine.upgrade_gate.levels import is_too_old
from postingengine.common.certificates import why

HANDSHAKE_TIMEOUT_S: Final = 2.0
PENDING_HANDSHAKES_MAX: Final = 64
"""Maximum number of open connections that have not completed the handshake."""
DIAL_S_MAX: Final = 1.0
DIAL_PAUSE_S: Final = 0.05
DIAL_PAUSE_REFUSED_S: Final = 1.0
TOO_OLD_PAUSE_S: Final = 3.0
"""How long a peer's handshakes are refused after it has reported a format level that is too old."""
REVERSE_DIAL_DELAY_S: Final = 2.0
"""Delay before each attempt to connect to a peer with a greater replica id, which normally connects first."""
PING_INTERVAL_S: Final = 1.0
"""A connection gets a ping if it has sent no other message in this interval."""
SILENCE_S_MAX: Final = 3.0
"""A connection that receives nothing for this long is closed, even if TCP still considers it open."""

log = logging.getLogger(__name__)


class PeerAddress(NamedTuple):
    """The host and port on which a replica listens for its peers."""

    host: str
    port: int

    def __str__(self) -> str:
        """Format the address as it is written in cluster.yml."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class PeerSecurity(NamedTuple):
    """Mutual TLS settings for the peer port.

    `authorise` receives the peer's certificate (from `getpeercert()`) and the replica id claimed in its `Hello`, and
    returns whether they match.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext | None
    """The context for outgoing connections, or None to connect in plain text while the peers still accept that."""
    authorise: Callable[[Mapping[str, Any], str], bool]
    takes_plain: bool = False


class Receiver(Protocol):
    """The callbacks through which the transport reports events to the log. They run on the event loop."""

    def connected(self, peer: str) -> None:
        """Handle a peer whose handshake has succeeded."""

    def disconnected(self, peer: str) -> None:
        """Handle the end of a peer's connection."""

    def drained(self, peer: str) -> None:
        """Handle a peer's connection becoming writable again."""

    def receiving(self, peer: str) -> None:
        """Handle the arrival of a part of a large message, which shows that the peer is alive."""

    def received(self, peer: str, message: AnyMessage, payload: memoryview) -> None:
        """Handle a peer's message. Raises `FrameRefused` if the payload does not match the header."""


class Handshake(Protocol):
    """Introduces this replica to its peers and decides which peers to accept."""

    def hello(self) -> Hello:
        """Build the `Hello` that introduces this replica."""

    def validate_hello(self, hello: Hello) -> HelloRefusal | None:
        """Return a refusal if the sender of `hello` must not connect, or None to accept it."""

    def refused(self, peer: str, refusal: HelloRefusal) -> None:
        """Handle a peer's rejection of this replica's handshake."""


class Transport(Protocol):
    """The network interface that the Raft log uses. The simulation provides its own implementation."""

    async def start(self, receiver: Receiver, handshake: Handshake) -> None:
        """Start listening and connecting to peers. Raises `EngineStopped` if the address is in use."""

    def peers(self) -> Collection[str]:
        """Return the ids of the currently connected peers."""

    def send(self, peer: str, message: AnyMessage, payload: Sequence[Buffer] = ()) -> None:
        """Queue a message for a peer. The message is dropped if the peer is not connected."""

    def send_now(self, peer: str, message: AnyMessage, payload: Sequence[Buffer] = ()) -> None:
        """Send a small message without waiting for `flush`, after the messages that are queued for that peer."""

    def writable(self, peer: str) -> bool:
        """Return whether the peer is connected and its write buffer has room."""

    def drop(self, peer: str) -> None:
        """Abort any connection to a peer. One of the two sides will reconnect."""

    def flush(self) -> None:
        """Send all queued messages. Call this at the end of each pass of the Raft event loop."""

    async def stop(self) -> None:
        """Close the listener and all connections. Idempotent."""


class AsyncioTransport:
    """Implements `Transport` with asyncio TCP sockets and optional TLS."""

    def __init__(
        self, replica: str, addresses: Mapping[str, PeerAddress], security: PeerSecurity | None = None
    ) -> None:
        """Create the transport without opening any socket.

        `addresses` is a live mapping of all replicas in the group, including this one.
        """
        self.replica = replica
        self._addresses = addresses
        self._bind = addresses[replica]
        self._security = security
        self._connections: dict[str, PeerConnection] = {}
        self._pending_handshakes: set[PeerConnection] = set()
        self._dial_tasks: dict[str, asyncio.Task[None]] = {}
        self._server: sockets.Listener | None = None
        self._ping_timer: asyncio.TimerHandle | None = None
        self._warned: dict[str, str] = {}
        self._too_old_until_s: dict[str, float] = {}
        self._stopped = False

    async def start(self, receiver: Receiver, handshake: Handshake) -> None:
        """Listen on the peer port, connect to every peer and start sending pings."""
        self._receiver, self._handshake = receiver, handshake
        self._loop = asyncio.get_running_loop()
        tls, takes_plain = (
            (None, True) if self._security is None else (self._security.server, self._security.takes_plain)
        )
        self._server = await sockets.listen(
            lambda: PeerConnection(self, None), *self._bind, tls, accepts_plain=takes_plain
        )
        for peer in self._addresses:
            if self.replica != peer:
                self._dial_soon(peer)
        self._ping()

    def peers(self) -> Collection[str]:
        """Return the ids of the currently connected peers."""
        return self._connections.keys()

    def send(self, peer: str, message: AnyMessage, payload: Sequence[Buffer] = ()) -> None:
        """Queue a message for a peer, or drop it if the peer is not connected."""
        connection = self._connections.get(peer)
        if connection is not None:
            connection.write(encode_frame(message, payload), payload)

    def send_now(self, peer: str, message: AnyMessage, payload: Sequence[Buffer] = ()) -> None:
        """Send a small message to a peer immediately, or drop it if the peer is not connected."""
        connection = self._connections.get(peer)
        if connection is not None:
            connection.send_now(message, payload)

    def writable(self, peer: str) -> bool:
        """Return whether the peer is connected and its write buffer has room."""
        connection = self._connections.get(peer)
        return connection is not None and not connection.paused

    def drop(self, peer: str) -> None:
        """Abort any connection to a peer."""
        connection = self._connections.get(peer)
        if connection is not None:
            connection.abort()

    def flush(self) -> None:
        """Send the queued messages of every connection."""
        for connection in self._connections.values():
            connection.flush()

    async def stop(self) -> None:
        """Stop pinging and connecting, and close the listener and all connections."""
        self._stopped = True
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        for task in self._dial_tasks.values():
            task.cancel()
        await asyncio.gather(*self._dial_tasks.values(), return_exceptions=True)
        for connection in [*self._connections.values(), *self._pending_handshakes]:
            connection.close()
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    # Callbacks from connections.

    def on_opened(self, connection: PeerConnection) -> None:
        """Start the handshake timeout for a new socket. The connecting side sends its `Hello` first."""
        if len(self._pending_handshakes) >= PENDING_HANDSHAKES_MAX:
            return connection.refuse(f"too many connections have not completed the handshake; {UNKNOWN_PEER_ADVICE}")
        self._pending_handshakes.add(connection)
        sockets.configure_socket(connection.raw_socket(), pings=True)
        self._loop.call_later(HANDSHAKE_TIMEOUT_S, self._on_handshake_timeout, connection)
        if connection.dialled is not None:
            connection.send_now(self._handshake.hello())
        return None

    def on_handshake(self, connection: PeerConnection, message: AnyMessage) -> None:
        """Accept the peer if its first frame is a valid `Hello`, and otherwise close the connection."""
        if isinstance(message, HelloRefusal) and connection.dialled is not None:
            return self._handle_refusal(connection, connection.dialled, message)
        if not isinstance(message, Hello):
            return connection.refuse(f"the peer's first message was not a handshake; {UNKNOWN_PEER_ADVICE}")
        refusal = self._validate_hello(connection, message)
        if refusal is not None:
            connection.send_now(refusal)
            return connection.refuse(refusal.reason)
        return self._accept(connection, message.replica)

    def received(self, connection: PeerConnection, message: AnyMessage, payload: memoryview) -> None:
        """Pass a message from an accepted peer to the Raft log.

        A handshake refusal can still arrive here, because the connecting side validates the handshake last.
        """
        if connection.peer is None or type(message) is Ping:
            return
        if type(message) is HelloRefusal or type(message) is ReplacementRefusal:
            self._handle_refusal(connection, connection.peer, message)
        elif type(message) is ReplicaProgress and is_too_old(message.format_level):
            # The handshake has no room for a level, but this report precedes the peer's votes and records.
            self._too_old_until_s[connection.peer] = self._loop.time() + TOO_OLD_PAUSE_S
            connection.send_now(refusal := build_too_old_refusal(connection.peer))
            connection.refuse(refusal.reason)
        else:
            self._receiver.received(connection.peer, message, payload)

    def receiving(self, connection: PeerConnection) -> None:
        """Notify the receiver that a part of a large message has arrived."""
        if connection.peer is not None:
            self._receiver.receiving(connection.peer)

    def drained(self, connection: PeerConnection) -> None:
        """Notify the receiver that a peer's write buffer has room again."""
        if connection.peer is not None:
            self._receiver.drained(connection.peer)

    def on_closed(self, connection: PeerConnection) -> None:
        """Remove a closed connection and schedule a reconnection."""
        self._pending_handshakes.discard(connection)
        self._forget(connection)
        peer = connection.dialled or connection.peer
        if peer is not None:
            self._dial_soon(peer, 0.0 if connection.peer is not None else DIAL_PAUSE_REFUSED_S)

    def refused(self, connection: PeerConnection, reason: str) -> None:
        """Log why a connection was refused, unless the same reason was just logged for that host."""
        host = connection.remote_host()
        self._warn_once(host, f"refused a connection with {host}: {reason}")

    # Private methods.

    def _handle_refusal(self, connection: PeerConnection, peer: str, refusal: HelloRefusal) -> None:
        self._warn_once(peer, f"replica {peer} refused this replica's connection: {refusal.reason}")
        self._handshake.refused(peer, refusal)
        connection.close()

    def _validate_hello(self, connection: PeerConnection, hello: Hello) -> HelloRefusal | None:
        if connection.dialled is not None and hello.replica != connection.dialled:
            reason = (
                f"expected replica {connection.dialled}, found {hello.replica[:80]!r}: check its address in cluster.yml"
            )
            return HelloRefusal(reason, hello.incarnation, False)
        if not self._is_authorised(connection, hello.replica):
            return HelloRefusal(
                f"the peer's certificate was not issued for replica {hello.replica}"[:200], hello.incarnation, False
            )
        if self._loop.time() < self._too_old_until_s.get(hello.replica, 0.0):
            return build_too_old_refusal(hello.replica)
        return self._handshake.validate_hello(hello)

    def _is_authorised(self, connection: PeerConnection, replica: str | None = None) -> bool:
        """Return whether the connection's TLS certificate is valid for `replica`.

        `replica` defaults to the peer that was accepted on this connection. Accepted peers are checked repeatedly,
        because a certificate can be revoked.
        """
        peer = replica or connection.peer
        return self._security is None or peer is None or self._security.authorise(connection.certificate(), peer)

    def _forget(self, connection: PeerConnection) -> None:
        """Unregister a connection and report the disconnect, if it is still the peer's current connection."""
        peer = connection.peer
        if peer is not None and self._connections.get(peer) is connection:
            del self._connections[peer]
            self._receiver.disconnected(peer)

    def _accept(self, connection: PeerConnection, peer: str) -> None:
        previous_connection = self._connections.get(peer)
        if previous_connection is not None:
            previous_connection.abort()
            self._forget(previous_connection)  # do not reconnect, or the two sides would replace connections endlessly
        self._pending_handshakes.discard(connection)
        if connection.dialled is None:
            connection.send_now(self._handshake.hello())
        connection.peer = peer
        self._connections[peer] = connection
        self._warned.pop(peer, None)
        self._receiver.connected(peer)

    def _on_handshake_timeout(self, connection: PeerConnection) -> None:
        if connection in self._pending_handshakes:
            connection.refuse(f"the peer did not complete the handshake in time; {UNKNOWN_PEER_ADVICE}")

    def _dial_soon(self, peer: str, pause_s: float = 0.0) -> None:
        previous_task = self._dial_tasks.get(peer)
        if not self._stopped and peer not in self._connections and (previous_task is None or previous_task.done()):
            self._dial_tasks[peer] = self._loop.create_task(self._dial(peer, pause_s))

    async def _dial(self, peer: str, pause_s: float) -> None:
        tls = None if self._security is None else self._security.client
        pause_s_min = 0.0 if self.replica > peer else REVERSE_DIAL_DELAY_S
        while True:
            await asyncio.sleep(max(pause_s, pause_s_min))
            if peer in self._connections:
                return
            pause_s = DIAL_PAUSE_S
            connection = PeerConnection(self, peer)
            try:
                async with asyncio.timeout(DIAL_S_MAX):
                    await sockets.dial(connection, *self._addresses[peer], tls)
            except ssl.SSLError as error:
                self._warn_once(
                    peer,
                    f"there is no connection to replica {peer}: {why(error)}; check that replica and its address in "
                    "cluster.yml",
                )
            except OSError, TimeoutError:
                connection.abort()  # the timeout can expire just after the socket has opened
                self.on_closed(connection)  # uvloop does not report this closing (`sockets.dial`)
            if connection.is_open or peer in self._connections:
                return

    def _ping(self) -> None:
        now = self._loop.time()
        for connection in list(self._connections.values()):
            if now - connection.last_received_at_s > SILENCE_S_MAX or not self._is_authorised(connection):
                connection.abort()
            elif not connection.has_sent:
                connection.send_now(Ping())
            connection.has_sent = False
        self._ping_timer = self._loop.call_later(PING_INTERVAL_S, self._ping)

    def _warn_once(self, subject: str, message: str) -> None:
        if self._warned.get(subject) != message:
            if len(self._warned) > PENDING_HANDSHAKES_MAX:
                self._warned.clear()
            self._warned[subject] = message
            log.warning(message)
