"""The blocking side of the binary transport, which carries length-prefixed posts and reads over TCP.

gRPC accounts for most of a router's cost for a single post, so routers offer this transport on a separate port. Leaders
offer it too, which saves the hop through the router (see `routes`). The gRPC stream's initial metadata announces both.
The transport is only an optimization: posts use the gRPC stream whenever it is unavailable.
"""

import encodings.idna  # noqa: F401 - resolving the first host name would otherwise import it during a post
import socket
import ssl
import struct
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Final, NamedTuple

from postingengine.common import read_frames, real_time
from postingengine.common.wire import SHARED_TAG
from postingengine.sending.connection_policy import UpgradeSchedule
from postingengine.sending.read_batcher import ReadResult, decode_failure
from postingengine.wire import ACCEPTS_KEY, wrap_request

_HAS_DESCRIPTORS: Final = sys.platform != "win32"
if sys.platform != "win32":  # eventlet replaces the functions of `os` with functions that wait.
    from posix import read as _read
    from posix import write as _write

PORT_KEY: Final = "postingengine-link"
"""gRPC metadata key under which a router announces its binary transport port and the cluster id.

Client and server send that id in their greetings.
"""
LEADERS_KEY: Final = "postingengine-leaders"
"""Metadata key for the comma-separated host:port addresses at which the replicas of the only group accept posts."""
CONNECT_S_MAX: Final = 2.0
RESPONSE_BYTES_MAX: Final = 1 << 20
_GREETING: Final = struct.Struct("<8sI32s")
_MAGIC: Final = b"PE-LINK1"
_ROUTER: Final = (1 << 32) - 1
_LENGTH: Final = struct.Struct("<I")
_RECEIVE_BYTES: Final = 1 << 14
_TIMEOUT_FRACTION: Final = 0.9
_TIMEOUT_FRACTION_MIN: Final = 0.8


class CallEnded(Exception):
    """Raised when the call or its connection has ended. The message gives the reason."""


class TransportOffer(NamedTuple):
    """A server's announcement that it also accepts posts over the binary TCP transport, with the port and greeting to
    use.
    """

    port: int
    greeting: bytes
    processes: int = 1
    """The number of router processes behind the port."""


class RouterProcess(NamedTuple):
    """The router process that a connection has reached."""

    cluster_id: str
    processes: int
    """The number of processes behind the router's port."""
    id: str


def parse_router_process(header: str) -> RouterProcess | None:
    """Parse the value of the `PROCESS_KEY` header, or return None if it is missing or malformed."""
    match header.split():
        case [cluster_id, count, process_id, *_] if count.isdecimal():
            return RouterProcess(cluster_id, int(count), process_id)
    return None


class BinaryConnection:
    """A blocking binary transport connection with the interface of `http2.StreamCall`.

    Use it from one thread at a time.
    """

    is_leaving = False

    def __init__(self, connection: socket.socket, greeting: bytes, until_s: float) -> None:
        """Take ownership of `connection` and exchange greetings.

        Raises `CallEnded`, OSError, or TimeoutError at the monotonic time `until_s`.
        """
        self._socket = connection
        self._is_raw = _HAS_DESCRIPTORS and not hasattr(connection, "cipher")
        """Whether calls that need not wait use the descriptor, which saves Python's poll before each of them.

        A socket with a timeout does not block. SO_RCVTIMEO would save the last poll too, but every signal restarts it.
        """
        self._data = bytearray()
        """Received bytes that do not form a complete message yet."""
        self._timeout_s = 0.0
        """The socket's timeout as last set by this class."""
        self._decoder = read_frames.ResultDecoder()
        self.last_used_s = real_time.monotonic()
        """The monotonic time of the last request. Only connections to a leader update it."""
        connection.sendall(greeting)  # Send first, because a port that also accepts TLS waits for the first byte.
        while len(self._data) < len(greeting):
            self._receive(until_s)
        if self._data != expect_greeting(greeting):
            raise CallEnded("the server's handshake does not match this cluster: check the server's address")
        self._data.clear()

    def send(self, message: bytes, until_s: float) -> None:
        """Send a message; raises `CallEnded` or OSError."""
        frame = _LENGTH.pack(len(message)) + message
        if self._is_raw:
            left_s(until_s)
            try:
                if not (frame := frame[_write(self._socket.fileno(), frame) :]):
                    return
            except BlockingIOError:
                pass
        self._limit_wait(until_s)
        try:
            self._socket.sendall(frame)
        except TimeoutError:
            raise CallEnded("the server did not accept the request in time") from None

    def receive(self, until_s: float) -> bytes:
        """Wait for the next message and return it. Raises as the constructor does."""
        data = self._data
        if not data:
            received = self._read(until_s)
            if len(received) > _LENGTH.size and _LENGTH.unpack_from(received)[0] == len(received) - _LENGTH.size:
                return received[_LENGTH.size :]  # The usual case: exactly one complete message.
            self._take(received)
        while len(data) < _LENGTH.size or len(data) < (end := _LENGTH.size + _LENGTH.unpack_from(data)[0]):
            if len(data) > RESPONSE_BYTES_MAX:
                raise CallEnded(
                    "the server sent an oversized message: check that the client and the server run compatible releases"
                )
            self._receive(until_s)
        message = bytes(data[_LENGTH.size : end])
        del data[:end]
        return message

    def read(self, method: int, request: bytes, until_s: float, silence_s_max: float) -> ReadResult:
        """Send one read and wait for its result, for at most `silence_s_max` per message of the server.

        Raises as the constructor does, or ValueError. The connection must then be closed.
        """
        now_s = real_time.monotonic()
        frame = read_frames.encode_requests(method, 0, (until_s - now_s,), (request,))
        self.send(wrap_request(frame), min(until_s, now_s + silence_s_max))
        while True:
            message = self.receive(min(until_s, real_time.monotonic() + silence_s_max))
            if message.startswith(SHARED_TAG):  # Any other message is the late response to a post.
                for number, result in self._decoder.decode(message[1:]):
                    return result if number < read_frames.FAILED else decode_failure(result)

    def look(self) -> None:
        """Read pending input without blocking. Raise `CallEnded` or OSError if the connection is lost."""
        try:
            if self._is_raw:
                self._take(_read(self._socket.fileno(), _RECEIVE_BYTES))
            else:
                self._timeout_s = 0.0
                self._socket.settimeout(0)
                self._take(self._socket.recv(_RECEIVE_BYTES))
        except BlockingIOError, ssl.SSLWantReadError:
            return

    def close(self) -> None:
        """Close this process's copy of the socket. Idempotent."""
        self._socket.close()

    def _receive(self, until_s: float) -> None:
        self._take(self._read(until_s))

    def _read(self, until_s: float) -> bytes:
        while True:
            self._limit_wait(until_s)
            try:
                return self._socket.recv(_RECEIVE_BYTES)
            except TimeoutError as error:
                if error.errno is not None:  # The connection timed out, and not this wait.
                    raise

    def _limit_wait(self, until_s: float) -> None:
        """Make the socket's next wait end at `until_s` or shortly before. Raise TimeoutError if that time has passed.

        A timeout that is close enough is kept, because setting one costs a system call.
        """
        seconds = left_s(until_s)
        if not _TIMEOUT_FRACTION_MIN * seconds <= self._timeout_s <= seconds:
            self._timeout_s = _TIMEOUT_FRACTION * seconds
            self._socket.settimeout(self._timeout_s)

    def _take(self, received: bytes) -> None:
        if not received:
            raise CallEnded("the server closed the connection")
        self._data += received


Dial = Callable[[str, int, float], socket.socket]
"""A function that connects to (host, port, timeout in seconds). An empty host means the gRPC stream's host."""


class TransportUpgrader:
    """Upgrades a blocking stream to the router's binary transport in the background.

    Use it from one thread at a time.
    """

    def __init__(self) -> None:
        self._offer: TransportOffer | None = None
        self._posts, self._schedule = 0, UpgradeSchedule()
        self._pending_connection: Future[BinaryConnection] | None = None

    def begin(self, headers: Mapping[str, str]) -> None:
        """Start over for a new gRPC stream, whose response headers may announce the binary transport."""
        self.end()
        self._offer, self._posts = parse_offer(headers), 0

    def count_request(self, dial: Dial) -> BinaryConnection | None:
        """Count a request that used gRPC, and return a binary transport connection if one has become ready."""
        offer, pending = self._offer, self._pending_connection
        if pending is None:
            self._posts += 1
            if offer is not None and self._schedule.is_due(self._posts, real_time.monotonic()):
                self._pending_connection = connect_in_thread(
                    partial(connect_and_greet, offer.greeting, dial, "", offer.port, CONNECT_S_MAX)
                )
        elif pending.done():
            self._pending_connection = None
            if pending.exception() is None:
                return pending.result()
            self.record_failure()
        return None

    def record_failure(self) -> None:
        """Delay the next upgrade, because a binary transport connection failed."""
        self._schedule.record_failure(real_time.monotonic())

    def end(self) -> None:
        """Forget the announcement and discard any connection being opened, because the gRPC stream has ended."""
        pending_connection, self._pending_connection, self._offer = self._pending_connection, None, None
        if pending_connection is not None:
            pending_connection.add_done_callback(close_abandoned)


def parse_offer(headers: Mapping[str, str]) -> TransportOffer | None:
    """Return the binary transport that a stream's response headers announce, or None."""
    port, _, cluster_id = headers.get(PORT_KEY, "").partition(" ")
    greeting = encode_greeting(cluster_id.encode(), is_read_only=is_read_stream(headers))
    return TransportOffer(int(port), greeting) if port.isdecimal() else None


def is_read_stream(headers: Mapping[str, str]) -> bool:
    """Return whether response headers come from a stream of reads, whose caller may have no role for posting."""
    return read_frames.READS_KEY in headers and ACCEPTS_KEY not in headers


def encode_greeting(cluster_id: bytes, number: int = _ROUTER, *, is_read_only: bool = False) -> bytes:
    """Return the message with which a client opens a connection."""
    return _GREETING.pack(read_frames.READS_MAGIC if is_read_only else _MAGIC, number, cluster_id)


def expect_greeting(greeting: bytes) -> bytes:
    """Return the server's counterpart of a client's greeting. It is the same for posts and for reads."""
    return _MAGIC + greeting[len(_MAGIC) :]


def left_s(until_s: float) -> float:
    """Return the seconds left until the monotonic time `until_s`. Raise TimeoutError if it has passed."""
    seconds = until_s - real_time.monotonic()
    if seconds <= 0:
        raise TimeoutError
    return seconds


def connect_in_thread[Value](connect: Callable[[], Value]) -> Future[Value]:
    """Run `connect` in a new thread and return its future, because name resolution has no timeout."""
    future: Future[Value] = Future()

    def run() -> None:
        try:
            future.set_result(connect())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="posting-engine-connect", daemon=True).start()
    return future


def close_abandoned[ConnectionType: (socket.socket, BinaryConnection)](future: Future[ConnectionType]) -> None:
    """Close a connection that completed after its caller stopped waiting."""
    if future.exception() is None:
        future.result().close()


def connect_and_greet(greeting: bytes, dial: Dial, host: str, port: int, timeout_s: float) -> BinaryConnection:
    """Connect and exchange greetings. Raise `CallEnded` or OSError on failure."""
    connection = dial(host, port, timeout_s)
    try:
        return BinaryConnection(connection, greeting, real_time.monotonic() + timeout_s)
    except BaseException:
        connection.close()
        raise
