"""Ports for the posts of Python clients: the messages of StreamTransfers, each behind its length.

gRPC takes most of what a lone post costs a router, so routers have such a port. Where one replica leads the whole
cluster it has one too, and spares the way through the router. The stream's initial metadata tells of both. Nothing
depends on them: the stream goes on until a connection is there, and again once it is lost, or where none can be made.
"""

import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar

from postingengine.sending.http2 import ANSWER_BYTES_MAX, CallEnded, left_s

KEY: Final = "postingengine-link"
"""Of the initial metadata: the port, and the cluster's id, with which both sides greet."""
LEADERS_KEY: Final = "postingengine-leaders"
"""Likewise: where replicas take posts while they lead, as host:port with commas between."""
POSTS_MIN: Final = 16
"""Whoever posts less by one stream needs nothing quicker."""
CONNECT_S_MAX: Final = 2.0
PAUSE_S: Final = 60.0
"""Where the port cannot be reached, or a connection is lost, posts go by the stream for so long."""
LEADERS_CONNECT_S_MAX: Final = 0.5
"""For all replicas together: there is a router if none can be reached."""
LEADER_SILENT_S_MAX: Final = 0.15
"""A leader that answers nothing for so long may have another one behind it. Routers find it: they are asked then, with
the same ids."""
LEADERS_PAUSE_FIRST_S: Final = 1.0
LEADERS_PAUSE_S_MAX: Final = 600.0
"""Where no replica takes posts, or one was lost, they go through a router for so long: each time twice as long, until
one has taken them for"""
LEADERS_STEADY_S: Final = 10.0
"""so long."""
_GREETING: Final = struct.Struct("<8sI32s")
_MAGIC: Final = b"PE-LINK1"
_ROUTER: Final = (1 << 32) - 1
_LENGTH: Final = struct.Struct("<I")
_RECEIVE_BYTES: Final = 1 << 16
_LENGTH_IN_BYTE_MAX: Final = 126
"""A header's value has its length before it: in a byte, or from 127 on in more. The top bit says: compressed."""


class Offer(NamedTuple):
    """What a server tells of its port."""

    port: int
    greeting: bytes
    leaders: tuple[str, ...] = ()
    """Where replicas take posts while they lead: host:port."""


class LeadersPause:
    """When to look for a leader again. Times are of one monotonic clock."""

    def __init__(self) -> None:
        """At once."""
        self._until_s, self._found_s, self._next_s = 0.0, 0.0, LEADERS_PAUSE_FIRST_S

    def is_over(self, now_s: float) -> bool:
        """Whether to look now."""
        return now_s >= self._until_s

    def found(self, now_s: float) -> None:
        """A leader takes posts."""
        self._found_s = now_s

    def begin(self, now_s: float) -> None:
        """There is none, or it was lost."""
        if self._found_s and now_s - self._found_s >= LEADERS_STEADY_S:
            self._next_s = LEADERS_PAUSE_FIRST_S
        self._until_s, self._found_s = now_s + self._next_s, 0.0
        self._next_s = min(2 * self._next_s, LEADERS_PAUSE_S_MAX)


class LinkCall:
    """A connection to the port. Used as `http2.StreamCall` is, by one thread at a time."""

    is_leaving = False

    def __init__(self, connection: socket.socket, greeting: bytes, until_s: float, *, is_leaders: bool = False) -> None:
        """Greet on a new connection, which is the call's from now on; raises `CallEnded` or OSError, TimeoutError at a
        time of the monotonic clock. is_leaders: it leads to a replica, not to a router."""
        self._socket, self.is_leaders = connection, is_leaders
        self._data = bytearray()
        """What does not make a whole message yet."""
        connection.sendall(greeting)  # at once: a port that takes TLS as well waits for the first byte
        while len(self._data) < len(greeting):
            self._receive(until_s)
        if self._data != greeting:
            raise CallEnded("another server answers there")
        self._data.clear()

    def send(self, message: bytes, until_s: float) -> None:
        """Send a message; raises `CallEnded` or OSError."""
        self._socket.settimeout(left_s(until_s))
        try:
            self._socket.sendall(_LENGTH.pack(len(message)) + message)
        except TimeoutError:
            raise CallEnded("the server takes nothing in") from None

    def receive(self, until_s: float) -> bytes:
        """Return the next message; raises as the constructor."""
        data = self._data
        while len(data) < _LENGTH.size or len(data) < (end := _LENGTH.size + _LENGTH.unpack_from(data)[0]):
            if len(data) > ANSWER_BYTES_MAX:
                raise CallEnded("the server sent a message without end")
            self._receive(until_s)
        message = bytes(data[_LENGTH.size : end])
        del data[:end]
        return message

    def look(self) -> None:
        """Take in what came meanwhile, without waiting; raises `CallEnded` or OSError if the connection is lost."""
        self._socket.settimeout(0)
        try:
            self._take(self._socket.recv(_RECEIVE_BYTES))
        except (BlockingIOError, ssl.SSLWantReadError):
            return

    def close(self) -> None:
        """Close the connection, of this process alone. Idempotent."""
        self._socket.close()

    def _receive(self, until_s: float) -> None:
        self._socket.settimeout(left_s(until_s))
        self._take(self._socket.recv(_RECEIVE_BYTES))

    def _take(self, received: bytes) -> None:
        if not received:
            raise CallEnded("the server closed the connection")
        self._data += received


Made = TypeVar("Made", socket.socket, LinkCall)
Dial = Callable[[str, int, float], socket.socket]
"""Connects to a port of a host, of the stream's own where none is named, within so many seconds."""


class Linking:
    """The way from a stream to a link, and on to a leader's, made while posts go on. One thread at a time."""

    def __init__(self, *, takes_leaders: bool = True) -> None:
        """Nothing is offered yet. takes_leaders: whether to go to replicas that lead, or to routers only."""
        self._takes_leaders = takes_leaders
        self._offer: Offer | None = None
        self._posts = 0
        self._asked = Offer(0, b"")
        """What is being connected to."""
        self._coming: Future[LinkCall] | None = None
        self._resume_s, self._leaders_pause = 0.0, LeadersPause()

    def begin(self, headers: bytes) -> None:
        """A stream has begun; `headers`: its initial metadata, packed as they came."""
        self.end()
        self._offer, self._posts = offer_in(headers), 0

    def posted(self, dial: Dial, *, is_linked: bool) -> LinkCall | None:
        """Another post went by the stream, or by a router's link; return the link to use from now on, if there is a
        better one."""
        if self._coming is not None:
            return self._come(self._coming) if self._coming.done() else None
        if self._offer is not None and (wanted := self._wanted(self._offer, is_linked)) is not None:
            self._posts += 1
            if self._posts >= POSTS_MIN:
                self._asked, self._coming = wanted, connecting(partial(_best_link, wanted, dial))
        return None

    def lost(self, call: LinkCall) -> None:
        """Leave links of its kind alone for a while."""
        if call.is_leaders:
            self._leaders_pause.begin(time.monotonic())
        else:
            self._resume_s = time.monotonic() + PAUSE_S

    def end(self) -> None:
        """The stream has ended: nobody waits for a link any more."""
        coming, self._coming, self._offer = self._coming, None, None
        if coming is not None:
            coming.add_done_callback(close_late)

    def _wanted(self, offer: Offer, is_linked: bool) -> Offer | None:
        """Return what of an offer would be better than what there is."""
        now_s = time.monotonic()
        port = 0 if is_linked or now_s < self._resume_s else offer.port
        leaders = offer.leaders if self._takes_leaders and self._leaders_pause.is_over(now_s) else ()
        return offer._replace(port=port, leaders=leaders) if port or leaders else None

    def _come(self, coming: "Future[LinkCall]") -> LinkCall | None:
        self._coming = None
        call = None if coming.exception() is not None else coming.result()
        if call is not None and call.is_leaders:
            self._leaders_pause.found(time.monotonic())
        elif self._asked.leaders:
            self._leaders_pause.begin(time.monotonic())
        if call is None and self._asked.port:
            self._resume_s = time.monotonic() + PAUSE_S
        return call


def offer_in(headers: bytes) -> Offer | None:
    """Return what a server's initial metadata, as it came, tells of its ports; nothing where a proxy compressed it."""
    return offer_of(_value_in(headers, KEY), _value_in(headers, LEADERS_KEY))


def offer_of(told: bytes, leaders: bytes = b"") -> Offer | None:
    """Return what a server tells of its port under `KEY`, and under `LEADERS_KEY`; None if that is nothing."""
    port, _, cluster = told.partition(b" ")
    if not port.isdigit():
        return None
    named = tuple(filter(None, leaders.decode("ascii", "replace").split(",")))
    return Offer(int(port), _GREETING.pack(_MAGIC, _ROUTER, cluster), named)


def _value_in(headers: bytes, key: str) -> bytes:
    """Return the plain value of a header; nothing if there is none."""
    _, _, rest = headers.partition(key.encode())
    if not rest or rest[0] > _LENGTH_IN_BYTE_MAX + 1:
        return b""
    length, at = rest[0], 1
    if length > _LENGTH_IN_BYTE_MAX:
        for shift in (0, 7):
            length += (rest[at] & 0x7F) << shift
            at += 1
            if rest[at - 1] < 0x80:
                break
    return rest[at : at + length]


def connecting(connect: Callable[[], Made]) -> "Future[Made]":
    """Connect in a thread of its own, as nothing bounds how long the name of a host may take."""
    made: Future[Made] = Future()

    def run() -> None:
        try:
            made.set_result(connect())
        except BaseException as error:
            made.set_exception(error)

    threading.Thread(target=run, name="posting-engine-connect", daemon=True).start()
    return made


def close_late(made: "Future[Made]") -> None:
    """Close what was connected when nobody waited for it any more."""
    if made.exception() is None:
        made.result().close()


def _best_link(offer: Offer, dial: Dial) -> LinkCall:
    """Ask one replica after the other, as only who leads greets; then the router."""
    until_s = time.monotonic() + LEADERS_CONNECT_S_MAX
    for address in offer.leaders:
        host, _, port = address.rpartition(":")
        with suppress(OSError, CallEnded, ValueError):
            return _greeted(offer, dial, host.strip("[]"), int(port), left_s(until_s))
    return _greeted(offer, dial, "", offer.port, CONNECT_S_MAX)


def _greeted(offer: Offer, dial: Dial, host: str, port: int, timeout_s: float) -> LinkCall:
    """Connect, and greet; raises `CallEnded` or OSError."""
    if not port:
        raise CallEnded("nothing else is offered")
    connection = dial(host, port, timeout_s)
    try:
        return LinkCall(connection, offer.greeting, time.monotonic() + timeout_s, is_leaders=bool(host))
    except BaseException:
        connection.close()
        raise
