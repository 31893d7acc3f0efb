"""Posts of a blocking caller, made by its own thread: one connection, one open StreamTransfers call, no event loop.

Nothing depends on it. Whatever is not a plain answer, be it a fault, a silent server or one of an older release, is
handed to the coalescer, which goes on with the same ids as after an attempt of its own.
"""

import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from typing import Final, NamedTuple, NoReturn

import grpc
from google.protobuf.message import DecodeError

from postingengine.certificates import Shown
from postingengine.faults import Told, told_by
from postingengine.ids import ID_BYTES
from postingengine.results import PACKED_RESULT, Result, result_of
from postingengine.sending import forking
from postingengine.sending.batch import Waiter
from postingengine.sending.endpoints import CONNECT_MS_MAX, GRPC_PROXY, SILENT_S_MAX, STREAM_PAUSE_S_MAX, host_and_port
from postingengine.sending.http2 import MESSAGE_BYTES_MAX, CallEnded, StreamCall
from postingengine.sending.link import LEADER_SILENT_S_MAX, LinkCall, Linking, close_late, connecting
from postingengine.sending.retry import ATTEMPT_S_MAX, pause_s
from postingengine.sending.stream import LATE
from postingengine.texts import texts_of
from postingengine.tracing import Traces
from postingengine.transfers import RECORD_BYTES
from postingengine.v1.posting_service_pb2 import PostTransfersResponse, StreamTransfersResponse
from postingengine.wire import (
    ACCEPTS,
    ACCEPTS_KEY,
    POST_TRANSFERS,
    STREAM_TRANSFERS,
    LoneResult,
    lone_result,
    numbered_request,
    packed_request,
)

RECORDS_MAX: Final = MESSAGE_BYTES_MAX // RECORD_BYTES - 1
"""Of one post; longer chains go by the coalescer."""
IDLE_S_MAX: Final = 10.0
"""After so long a pause the connection is made anew: nobody pinged the server meanwhile, nor answered its pings."""
LOOK_S_MIN: Final = 0.01
"""After so long a pause, look first whether the server ended the call."""
HEADERS_WAIT_S_MAX: Final = 0.25
"""How long a post waits for the response headers of a new stream. A buffering proxy never forwards them."""


class Place(NamedTuple):
    """A server."""

    address: str
    """As it was given."""
    host: str
    port: int
    shown: Shown | None = None
    """None: in plain text."""


class Tried(NamedTuple):
    """An attempt that did not settle everything."""

    address: str
    answer: PostTransfersResponse | Told
    """What the server answered, or why it did not."""


class _NoStream(Exception):
    """The peer is alive but offers no usable stream at present, so the coalescer must send the post."""


class Direct:
    """Posts of one thread at a time: the one that `take` let in, until it calls `let_next`."""

    def __init__(self, places: Sequence[Place], traces: Traces | None = None) -> None:
        """Nothing is connected yet; without any place, nobody is ever let in."""
        self._places, self._at, self._traces = places, 0, traces
        self._one_at_a_time, self._thread = threading.Lock(), 0
        """`_thread`: the one that was let in; 0: none."""
        self._call: StreamCall | LinkCall | None = None
        self._pending: StreamCall | None = None
        """A stream without response headers so far. Posts use the coalescer until the headers arrive."""
        self._headers_were_late = False
        """If set, no post waits for the headers of the next stream."""
        self._linking = Linking(takes_leaders=traces is None)  # routers trace each post
        self._number = self._failures = 0
        self._heard_s = self._resume_s = 0.0
        """On the monotonic clock: when a server answered last; before when to leave posts to the coalescer."""
        self.log_indexes: dict[int, int] = {}
        """By group: the highest log index at which an outcome given here was applied."""

    def __del__(self) -> None:
        """Disconnect, also where a client was not closed."""
        self.leave()

    def take(self) -> bool:
        """Whether the calling thread may post by this way now."""
        if not self._places or self._resume_s > time.monotonic():
            return False
        if not self._one_at_a_time.acquire(blocking=False):
            return False
        self._thread = threading.get_ident()
        return True

    def let_next(self) -> None:
        """The thread that was let in is done."""
        self._thread = 0
        self._one_at_a_time.release()

    def close(self, timeout_s: float) -> None:
        """Let a post that is under way end, disconnect, and let nobody in any more. Idempotent."""
        if self._thread == threading.get_ident():
            return  # a signal's handler closes in the midst of a post, which ends behind it
        until_s = time.monotonic() + timeout_s
        # Not by the lock: made before threads became greenlets, it would hold up the one that has it.
        while not self._one_at_a_time.acquire(blocking=False):
            if time.monotonic() >= until_s:
                return
            time.sleep(forking.LOOK_S)
        self.leave()

    def leave(self) -> None:
        """Disconnect; a forked child does so of what it has from its parent, which keeps the connection."""
        calls, self._call, self._pending = (self._call, self._pending), None, None
        self._linking.end()
        for call in calls:
            if call is not None:
                call.close()

    def post(self, records: Sequence[bytes], timeout_s: float) -> list[Result] | Tried | None:
        """Post the records of one transfer or chain, at most `RECORDS_MAX`, once; None where that is not possible."""
        if self._traces is None or (above := self._traces.current()) is None:
            return self._post(records, timeout_s)
        sent = self._traces.begin(POST_TRANSFERS, [above])
        try:
            tried = self._post(records, timeout_s, sent.traceparent)
            if isinstance(tried, Tried) and isinstance(tried.answer, Told):
                sent.failed(tried.answer)
            return tried
        finally:
            sent.end()

    def _post(self, records: Sequence[bytes], timeout_s: float, traceparent: str = "") -> list[Result] | Tried | None:
        texts = texts_of(records)
        if texts and len(records) * RECORD_BYTES + sum(map(len, texts)) > RECORDS_MAX * RECORD_BYTES:
            return None
        address, asked_s = self._places[self._at].address, time.monotonic()
        until_s = asked_s + min(timeout_s, ATTEMPT_S_MAX if len(self._places) == 1 else SILENT_S_MAX)
        call = None
        try:
            call = self._ready(asked_s, until_s)
            if call.is_leaders:
                until_s = min(until_s, asked_s + LEADER_SILENT_S_MAX)
            answer = self._ask(call, b"".join(records), texts, until_s, traceparent)
        except _NoStream:
            return None
        except (OSError, CallEnded, DecodeError) as error:
            return Tried(address, self._failed(error, asked_s, is_sent=call is not None))
        except BaseException:  # such as KeyboardInterrupt, which may have come within a message
            self.leave()
            raise
        self._heard_s, self._failures = time.monotonic(), 0
        if call.is_leaving:
            self.leave()
        elif not call.is_leaders:
            self._go_by_link(call)
        if isinstance(answer, tuple):
            fields, group, log_index = answer
            self._saw(group, log_index)
            return [result_of(records[0][:ID_BYTES], *fields)]
        if answer.WhichOneof("answer") != "results":
            told = told_by(answer.fault)
            self._resume_s = self._heard_s + pause_s(told, 1, 1) if told.is_transient else 0.0
            if isinstance(call, LinkCall) and call.is_leaders and told.is_transient:
                self._linking.lost(call)
                self.leave()
            return Tried(address, told)
        return self._results(records, answer.results) or Tried(address, answer.results)

    def _results(self, records: Sequence[bytes], response: PostTransfersResponse) -> list[Result] | None:
        """Return the outcomes; None unless each record has one."""
        packed = response.packed_results
        if response.faults or len(packed) != len(records) * PACKED_RESULT.size:
            return None
        results = list(PACKED_RESULT.iter_unpack(packed))
        if not all(outcome for _, _, outcome, _, _ in results):
            return None
        for seen in response.log_indexes:
            self._saw(seen.group, seen.log_index)
        return [result_of(record[:ID_BYTES], *fields) for record, fields in zip(records, results, strict=True)]

    def _go_by_link(self, call: StreamCall | LinkCall) -> None:
        """Leave a call for a better one, once there is one."""
        place = self._places[self._at]

        def dial(host: str, port: int, timeout_s: float) -> socket.socket:
            return _dialled(place._replace(host=host or place.host, port=port), timeout_s)

        link = self._linking.posted(dial, is_linked=isinstance(call, LinkCall))
        if link is not None:
            self._call = link
            call.close()

    def _ready(self, now_s: float, until_s: float) -> StreamCall | LinkCall:
        """Return the call that takes posts, a new one if need be; raises `_NoStream`, `CallEnded` or OSError."""
        if self._pending is not None:
            self._poll_pending(self._pending, now_s)
        call, pause_s = self._call, now_s - self._heard_s
        if call is not None and pause_s > LOOK_S_MIN:
            try:
                call.look()
            except (OSError, CallEnded):
                call = None
        if call is None or pause_s > IDLE_S_MAX:
            self.leave()
            call = self._open(min(until_s, now_s + CONNECT_MS_MAX / 1000))
        return call

    def _open(self, until_s: float) -> StreamCall:
        forking.require_grpc()
        place = self._places[self._at]
        is_secure = place.shown is not None
        call = StreamCall(_connected(place, until_s), place.address, STREAM_TRANSFERS, is_secure=is_secure)
        self._pending = call
        call.wait_for_settings(until_s)
        self._heard_s = now_s = time.monotonic()
        if not self._headers_were_late:
            with suppress(TimeoutError):  # Half of the remaining time is left for the coalescer.
                call.wait_for_headers(now_s + min(HEADERS_WAIT_S_MAX, (until_s - now_s) / 2))
        self._activate(call)
        return call

    def _poll_pending(self, call: StreamCall, now_s: float) -> None:
        """Activate the pending stream if its headers have arrived, without waiting. Raises as `_activate`."""
        try:
            call.look()
        except (OSError, CallEnded):
            self._abandon_stream()
        if not call.has_headers and now_s - self._heard_s > IDLE_S_MAX:
            self._abandon_stream()
        self._activate(call)

    def _activate(self, call: StreamCall) -> None:
        """Use the pending stream for posts. Raises `_NoStream` if that is not possible."""
        self._headers_were_late = not call.has_headers
        if not call.has_headers:
            raise _NoStream
        # Servers write this header as it is. Where a proxy has compressed it, posts go by gRPC's own connections.
        if ACCEPTS_KEY.encode() not in call.headers or ACCEPTS.encode() not in call.headers:
            self._abandon_stream()
        self._call, self._pending = call, None
        self._linking.begin(bytes(call.headers))

    def _abandon_stream(self) -> NoReturn:
        """Disconnect, leave posts to the coalescer for a while, and raise `_NoStream`."""
        self.leave()
        self._resume_s = time.monotonic() + STREAM_PAUSE_S_MAX
        raise _NoStream

    def _saw(self, group: int, log_index: int) -> None:
        if log_index > self.log_indexes.get(group, 0):
            self.log_indexes[group] = log_index

    def _ask(
        self, call: StreamCall | LinkCall, packed: bytes, texts: Iterable[bytes], until_s: float, traceparent: str
    ) -> StreamTransfersResponse | LoneResult:
        self._number = number = self._number + 1
        timeout_ms = max(int((until_s - time.monotonic()) * 1000), 1)
        request = numbered_request(number, packed_request(packed, 1, texts=texts), timeout_ms, traceparent)
        call.send(request, until_s)
        while True:
            message = call.receive(until_s)
            lone = lone_result(message, number) if len(packed) == RECORD_BYTES else None
            if lone is not None:
                return lone
            answer = StreamTransfersResponse.FromString(message)
            if answer.batch_number == number:  # else it comes late, and its caller has gone on without it
                return answer

    def _failed(self, error: Exception, asked_s: float, *, is_sent: bool) -> Told:
        """Return why an attempt failed; unless its server lives, the next one goes to the next server."""
        now_s = time.monotonic()
        call = self._call
        if isinstance(call, LinkCall) and call.is_leaders:
            self._linking.lost(call)
            self.leave()
            return Told(grpc.StatusCode.UNAVAILABLE, f"the leader did not answer: {error or 'it was silent'}")
        if is_sent and isinstance(error, TimeoutError) and now_s - max(asked_s, self._heard_s) < SILENT_S_MAX:
            return LATE
        why = str(error) or "it was silent for too long"
        if is_sent:
            told = Told(grpc.StatusCode.UNAVAILABLE, f"the connection for posts was lost before the answer: {why}")
        else:
            told = Told(grpc.StatusCode.UNAVAILABLE, f"no connection for posts could be made: {why}", logged="no")
        if isinstance(call, LinkCall):
            self._linking.lost(call)
        self.leave()
        self._at = (self._at + 1) % len(self._places)
        self._failures += 1
        self._resume_s = now_s + pause_s(told, self._failures, len(self._places))
        return told


def places_of(addresses: Sequence[str], shown: Shown | None = None) -> tuple[Place, ...]:
    """Return where to connect to; nothing if gRPC alone knows how to reach one of them."""
    found = [Place(address, *parts, shown) for address in addresses if (parts := host_and_port(address)) is not None]
    return () if len(found) < len(addresses) or GRPC_PROXY in os.environ else tuple(found)


def _connected(place: Place, until_s: float) -> socket.socket:
    """Connect; raises OSError, TimeoutError at a time of the monotonic clock."""
    timeout_s = max(until_s - time.monotonic(), 0.0)
    made = connecting(lambda: _dialled(place, timeout_s))
    try:
        return made.result(timeout_s)
    except TimeoutError:
        made.add_done_callback(close_late)
        raise


def _dialled(place: Place, timeout_s: float) -> socket.socket:
    connection = socket.create_connection((place.host, place.port), timeout_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if place.shown is None:
        return connection
    try:
        place.shown.look()
        if place.shown.tls is None:
            raise OSError("gRPC alone can connect")
        return place.shown.tls.wrap_socket(connection, server_hostname=place.host)
    except BaseException:
        connection.close()
        raise


# What a blocking caller hands to the client's own thread.

Submit = Callable[[Sequence[bytes], Sequence[Waiter], float], bool]


class Submission(NamedTuple):
    """Records of one transfer or chain, on their way to the loop's thread."""

    records: Sequence[bytes]
    answers: list[Future[Result]]
    timeout_s: float
    tried: Tried | None
    """What became of a first attempt."""
    context: Context | None = None
    """The caller's, where its trace may be wanted."""

    def submit_to(self, submit: Submit) -> bool:
        """Submit it, in its caller's context if it has one; return what that returns."""
        if self.context is None:
            return submit(self.records, self.answers, self.timeout_s)
        return self.context.run(submit, self.records, self.answers, self.timeout_s)

    def fail(self, error: Exception) -> None:
        """Tell its caller that there are no answers."""
        for answer in self.answers:
            answer.set_exception(error)
