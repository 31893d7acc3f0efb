"""Sends a blocking caller's posts and reads from its own thread, over open connections and without an event loop.

This path is only an optimization. After a fault or a timeout, the post is handed to the coalescer, which retries it
with the same ids. A read is repeated on the background event loop.
"""

import socket
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Final, NamedTuple, NoReturn

import grpc
from google.protobuf.message import DecodeError, Message

from postingengine.certificates import Shown
from postingengine.common import read_frames, real_time
from postingengine.common.faults import ErrorStatus
from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.rows import RECORD_BYTES
from postingengine.common.wire import POST_TRANSFERS, PROCESS_KEY, STREAM_TRANSFERS
from postingengine.faults import decode_status
from postingengine.results import PACKED_RESULT, Result, read_moved, result_of
from postingengine.sending import forking
from postingengine.sending.balancer import (
    MOVE_INTERVAL_S,
    PROBES_MAX,
    ROUTER_CUT_OFF,
    MoveSchedule,
    RouterDistances,
    is_still_posting,
    pick_index,
)
from postingengine.sending.batch import Waiter
from postingengine.sending.blocking_leaders import create_leader_links
from postingengine.sending.connection_policy import IDLE_S_MAX, UNRESPONSIVE_S_MAX, find_socket_address
from postingengine.sending.endpoints import CONNECT_MS_MAX, STREAM_PAUSE_S_MAX
from postingengine.sending.http2 import MESSAGE_BYTES_MAX, StreamCall
from postingengine.sending.leader_links import LEADER_RESPONSE_S_MAX, LEADERS_PER_READ_MAX
from postingengine.sending.link import (
    BinaryConnection,
    CallEnded,
    Dial,
    RouterProcess,
    TransportUpgrader,
    close_abandoned,
    connect_in_thread,
    parse_router_process,
)
from postingengine.sending.read_batcher import ReadResult, Redirect
from postingengine.sending.retry import ATTEMPT_S_MAX, pause_s
from postingengine.sending.round_trips import LeaderRoundTrips, create_leader_round_trips
from postingengine.sending.routes import ONLY_GROUP, REMEMBERED_BATCH_ROWS_MAX, RecentPosts, Routes, needs_router
from postingengine.sending.stream import BATCH_TIMED_OUT, PostingStream
from postingengine.texts import texts_of
from postingengine.tracing import ClientTracing
from postingengine.v1.posting_service_pb2 import PostTransfersResponse, StreamTransfersResponse
from postingengine.wire import (
    ACCEPTS,
    ACCEPTS_KEY,
    SingleResult,
    decode_single_result,
    numbered_request,
    packed_request,
    single_request,
)

RECORDS_MAX: Final = MESSAGE_BYTES_MAX // RECORD_BYTES - 1
"""Most transfers in one post that is sent from the caller's own thread.

Longer chains go through the background batcher (`Coalescer`).
"""
POLL_AFTER_IDLE_S: Final = 0.01
"""Idle time after which the next post first checks that the server has not ended the stream."""
HEADERS_WAIT_S_MAX: Final = 0.25
"""How long a post waits for the response headers of a new stream. A buffering proxy never forwards them."""
LOOP_READS: Final = 128
"""With several routers, this many reads use the background client first, because it moves only while it is in use."""


class DirectTarget(NamedTuple):
    """A server's address, and the credentials for connecting to it directly."""

    address: str
    """The address as the application gave it."""
    host: str
    port: int
    credentials: Shown | None = None
    """TLS credentials, or None for plaintext."""


class IncompleteAttempt(NamedTuple):
    """An attempt to post from the caller's own thread that left at least one transfer without an outcome."""

    address: str
    response: PostTransfersResponse | ErrorStatus
    """The server's response, or the status of the failure."""


class _NoStream(Exception):
    """Raised if the server is alive but offers no usable stream at present, so that the background batcher
    (`Coalescer`) must send the post.
    """


class DirectSender:
    """Sends requests from the calling thread. One thread at a time may do so, between `try_acquire` and `release`."""

    def __init__(
        self,
        places: Sequence[DirectTarget],
        traces: ClientTracing | None = None,
        *,
        spread_load: bool = True,
        recent_posts: RecentPosts | None = None,
    ) -> None:
        """Create the sender without connecting. If there are no servers, `try_acquire` always fails.

        Without `recent_posts`, the posts to a cluster of several groups always go through a router.
        """
        self._recent_posts = recent_posts
        # A strong reference would form a cycle, and delay `__del__` of a client that was never closed.
        this = weakref.proxy(self)
        self._leaders = create_leader_links(lambda path: this._router_access(path))  # noqa: PLW0108
        self._round_trips = defaultdict[int, LeaderRoundTrips](create_leader_round_trips)
        self._targets, self._target_index, self._traces = places, 0, traces
        self._lock, self._thread = threading.Lock(), 0
        """The lock that lets one thread post at a time, and the id of the thread that holds it, or 0."""
        self._call: StreamCall | BinaryConnection | None = None
        self._pending: StreamCall | None = None
        """A newly opened stream whose response headers have not arrived yet.

        Until they do, posts go through the background batcher (`Coalescer`).
        """
        self._headers_were_late = False
        """Whether the last stream's response headers failed to arrive in time.

        If so, no post waits for the headers of the next stream.
        """
        self._headers: Mapping[str, str] = {}
        """The response headers of the stream through which the current router was reached."""
        self._is_read_only, self._loop_reads, self._followed_s = False, 0, 0.0
        """Whether that was the background client's stream of reads, the count of its reads, and when it was chosen."""
        self._upgrader = TransportUpgrader()
        self._moves = MoveSchedule() if spread_load and len(places) > 1 else None
        self._process: RouterProcess | None = None
        """The router process of the current stream, or None if the server does not accept spread load."""
        self._distances = RouterDistances()
        self._next_stream: Future[tuple[int, StreamCall] | None] | None = None
        """The search for the router to which posts will move, which yields that router's index and an open stream."""
        self._batch_number = self._failures = 0
        self._last_response_s = self._resume_s = 0.0
        """Monotonic time of the last response, and the time until which posts must go through the background batcher
        (`Coalescer`).
        """
        self.log_indexes: dict[int, int] = {}
        """For each group, the highest log index of an outcome that this sender has received."""

    def __del__(self) -> None:
        """Disconnect if the client was never closed."""
        self.disconnect()

    @property
    def routes(self) -> Routes | None:
        """The routes that a router has announced to this sender."""
        return self._leaders.routes

    def try_acquire(self) -> bool:
        """Try to reserve this sender for the calling thread without blocking, and return whether that succeeded."""
        if not self._targets or self._resume_s > real_time.monotonic():
            return False
        if not self._lock.acquire(blocking=False):
            return False
        self._thread = threading.get_ident()
        return True

    def release(self) -> None:
        """Release this sender after `try_acquire`, so that another thread can use it."""
        self._thread = 0
        self._lock.release()

    def close(self, timeout_s: float) -> None:
        """Wait for a post in progress, disconnect, and refuse further posts. Does nothing after the timeout."""
        if self._thread == threading.get_ident():
            return  # A signal handler interrupted this thread's own post, which finishes afterwards.
        until_s = real_time.monotonic() + timeout_s
        # Poll, because a lock created before monkey patching would block the greenlet that holds it.
        while not self._lock.acquire(blocking=False):
            if real_time.monotonic() >= until_s:
                return
            time.sleep(forking.POLL_INTERVAL_S)
        self.disconnect()

    def disconnect(self) -> None:
        """Close this process's connections. In a forked child, the parent's copies stay open."""
        self._leaders.close()
        self._disconnect_router()

    def _disconnect_router(self) -> None:
        calls, self._call, self._pending = (self._call, self._pending), None, None
        self._headers, self._is_read_only = {}, False
        self._upgrader.end()
        next_stream, self._next_stream = self._next_stream, None
        if next_stream is not None:
            next_stream.add_done_callback(_close_unused_stream)
        for call in calls:
            if call is not None:
                call.close()

    def post(self, records: Sequence[bytes], timeout_s: float) -> list[Result] | IncompleteAttempt | None:
        """Make one attempt to post a transfer, or a chain of at most `RECORDS_MAX` linked transfers, from the calling
        thread.

        Returns the results, an `IncompleteAttempt` that the background batcher (`Coalescer`) must finish, or None if
        nothing could be sent.
        """
        if len(records) > 1 and not self._fits_one_message(records):
            return None
        if self._leaders.routes is not None and not self._leaders.routes.is_read_only:
            direct_attempt = self._post_to_leader(self._leaders.routes, records, timeout_s)
            if not isinstance(direct_attempt, float):
                return direct_attempt
            timeout_s -= direct_attempt
        if self._traces is None or (parent_span := self._traces.current()) is None:
            return self._post(records, timeout_s)
        span = self._traces.begin(POST_TRANSFERS, [parent_span])
        try:
            attempt = self._post(records, timeout_s, span.traceparent)
            if isinstance(attempt, IncompleteAttempt) and isinstance(attempt.response, ErrorStatus):
                span.failed(attempt.response)
            return attempt
        finally:
            span.end()

    def read(self, path: str, request: Message, until_s: float) -> ReadResult:
        """Try a read on a leader and then on the router. Return None if the background client must send it."""
        method, serialized = read_frames.METHOD_NUMBERS.get(path), request.SerializeToString()
        if method is None or len(serialized) > read_frames.REQUEST_BYTES_MAX or self._traces is not None:
            return None  # A traced read needs its own call, which carries the trace.
        now_s, routes = real_time.monotonic(), self._leaders.routes
        try:
            if routes is not None and (self._recent_posts is not None or routes.has_one_group):
                group = self._leaders.route_read(path, request, serialized, now_s)
                if group is not None and (response := self._read_from_leader(group, method, serialized, until_s)):
                    return response
                if real_time.monotonic() - now_s > min(until_s - now_s, ATTEMPT_S_MAX) / 2:
                    return None  # Only the background client gives a slow read longer attempts.
            return self._read_from_router(method, serialized, until_s)
        except BaseException:  # After a KeyboardInterrupt, the next read could get this read's result.
            self.disconnect()
            raise

    def follow(self, address: str, stream: PostingStream) -> None:
        """Learn from the background client's stream of reads, because a caller that never posts has no own stream."""
        self._loop_reads += 1
        if self._leaders.routes is None:
            self._leaders.adopt(stream.routes)
        is_due = len(self._targets) == 1 or not self._loop_reads % LOOP_READS
        if is_due and not self._headers and self._pending is None:
            self._target_index = [target.address for target in self._targets].index(address)
            self._followed_s = self._last_response_s = real_time.monotonic()
            self._headers, self._is_read_only, self._process = stream.headers, True, None
            self._upgrader.begin(stream.headers)

    def leave_router(self) -> None:
        """Close the connection to the router after a read has failed there, unless another thread is using it."""
        if self.try_acquire():
            self._disconnect_router()
            self.release()

    def _read_from_leader(self, group: int, method: int, request: bytes, until_s: float) -> bytes | None:
        for _ in range(LEADERS_PER_READ_MAX):
            now_s = real_time.monotonic()
            if now_s >= until_s or (link := self._ready_leader_link(group, now_s, is_for_read=True)) is None:
                return None
            round_trips = self._round_trips[group].reads
            silence_s_max = round_trips.extend(LEADER_RESPONSE_S_MAX, now_s)
            try:
                result = link.read(method, request, min(until_s, now_s + ATTEMPT_S_MAX), silence_s_max)
            except OSError, CallEnded, ValueError:
                self._leaders.drop(group, real_time.monotonic(), has_failed=True)
                return None
            finally:
                round_trips.record(now_s, real_time.monotonic())
            if isinstance(result, bytes):
                return result
            if not isinstance(result, Redirect):
                break
            group = result.group
        self._leaders.record_decline(request, real_time.monotonic())
        return None

    def _read_from_router(self, method: int, request: bytes, until_s: float) -> ReadResult:
        call, now_s, has_other_routers = self._call, real_time.monotonic(), len(self._targets) > 1
        if self._headers.get(read_frames.READS_KEY) != read_frames.SHARES_CONNECTIONS:
            return None
        is_move_due = self._is_read_only and has_other_routers and now_s - self._followed_s > MOVE_INTERVAL_S
        if is_move_due or (call is not None and now_s - self._last_response_s > IDLE_S_MAX):
            self._disconnect_router()
        elif not isinstance(call, BinaryConnection):
            self._upgrade_transport()
        else:
            limit_s = UNRESPONSIVE_S_MAX if has_other_routers else ATTEMPT_S_MAX
            with suppress(OSError, CallEnded, ValueError):
                result = call.read(method, request, min(until_s, now_s + limit_s), limit_s)
                self._last_response_s = real_time.monotonic()
                self._move_if_due()
                return result
            self._disconnect_router()
        return None

    def _post_to_leader(
        self, routes: Routes, records: Sequence[bytes], timeout_s: float
    ) -> list[Result] | IncompleteAttempt | float:
        """Post a transfer or chain directly to the leader that can decide it alone.

        If the post needs a router and nothing was logged, return the seconds that were spent.
        """
        started_s = real_time.monotonic()
        if (route := self._find_leader(routes, records, started_s)) is None:
            return 0.0
        group, link = route
        address, round_trips = self._targets[self._target_index].address, self._round_trips[group].posts
        until_s = started_s + min(timeout_s, round_trips.extend(LEADER_RESPONSE_S_MAX, started_s))
        try:
            response = self._send_and_receive(link, records, until_s)
        except (OSError, CallEnded, DecodeError) as error:
            self._leaders.drop(group, real_time.monotonic(), has_failed=True)
            message = f"the leader did not answer: {str(error) or 'timed out'}"
            return IncompleteAttempt(address, ErrorStatus(grpc.StatusCode.UNAVAILABLE, message))
        except BaseException:  # For example KeyboardInterrupt, possibly in the middle of a message.
            self.disconnect()
            raise
        finally:
            round_trips.record(started_s, real_time.monotonic())
        if isinstance(response, tuple):
            return self._single_result(records[0][:ID_BYTES], response)
        return self._read_leader_response(records, group, response) or real_time.monotonic() - started_s

    def _read_leader_response(
        self, records: Sequence[bytes], group: int, response: StreamTransfersResponse
    ) -> list[Result] | IncompleteAttempt | None:
        """Handle a leader's response that is not a plain result. Return None if the transfer needs a router."""
        address = self._targets[self._target_index].address
        if response.WhichOneof("answer") != "results":
            status = decode_status(response.fault)
            if status.is_transient:
                self._leaders.drop(group, real_time.monotonic(), has_failed=True)
            return IncompleteAttempt(address, status)
        if needs_router(response.results):
            return None
        return self._results(records, response.results) or IncompleteAttempt(address, response.results)

    def _find_leader(
        self, routes: Routes, records: Sequence[bytes], now_s: float
    ) -> tuple[int, BinaryConnection] | None:
        """Return the group and the leader's connection for a transfer or chain, or None if it needs a router."""
        if routes.has_one_group:
            link = self._ready_leader_link(ONLY_GROUP, now_s)
            return None if link is None else (ONLY_GROUP, link)
        if self._recent_posts is None or (group := routes.group_of(packed := b"".join(records))) is None:
            return None
        link = self._ready_leader_link(group, now_s)
        return (group, link) if link and self._recent_posts.try_direct(packed, group, now_s) else None

    def _ready_leader_link(self, group: int, now_s: float, *, is_for_read: bool = False) -> BinaryConnection | None:
        link = self._leaders.link_to(group, now_s)
        if link is None:
            return None
        idle_s, link.last_used_s = now_s - link.last_used_s, now_s
        if idle_s > IDLE_S_MAX:
            self._leaders.drop(group, now_s, has_failed=False)
            return None
        if idle_s > POLL_AFTER_IDLE_S and not is_for_read:  # A lost read leaves no outcome unknown.
            try:
                link.look()
            except OSError, CallEnded:
                self._leaders.drop(group, now_s, has_failed=True)
                return None
        return link

    def _single_result(self, transfer_id: bytes, response: SingleResult) -> list[Result]:
        fields, log_indexes = response
        for group, log_index in log_indexes:
            self._record_log_index(group, log_index)
        return [result_of(transfer_id, *fields)]

    def _post(
        self, records: Sequence[bytes], timeout_s: float, traceparent: str = ""
    ) -> list[Result] | IncompleteAttempt | None:
        address, started_s = self._targets[self._target_index].address, real_time.monotonic()
        until_s = started_s + min(timeout_s, ATTEMPT_S_MAX if len(self._targets) == 1 else UNRESPONSIVE_S_MAX)
        call = None
        try:
            call = self._get_connection(started_s, until_s)
            announcement = b"" if self._recent_posts is None else self._recent_posts.announce(b"".join(records))
            response = self._send_and_receive(call, records, until_s, traceparent, announcement)
        except _NoStream:
            return None
        except (OSError, CallEnded, DecodeError) as error:
            return IncompleteAttempt(address, self._handle_failure(error, started_s, is_sent=call is not None))
        except BaseException:  # For example KeyboardInterrupt, possibly in the middle of a message.
            self.disconnect()
            raise
        self._last_response_s, self._failures = real_time.monotonic(), 0
        if call.is_leaving:
            self._disconnect_router()
        elif not self._move_if_due() and isinstance(call, StreamCall):
            self._upgrade_transport()
        if isinstance(response, tuple):
            return self._single_result(records[0][:ID_BYTES], response)
        if response.WhichOneof("answer") != "results":
            status = decode_status(response.fault)
            self._resume_s = self._last_response_s + pause_s(status, 1, 1) if status.is_transient else 0.0
            return self._hand_over(address, status)
        return self._results(records, response.results) or self._hand_over(address, response.results)

    def _fits_one_message(self, records: Sequence[bytes]) -> bool:
        """Return whether a chain fits into one message, with its texts and any announcement of direct posts."""
        if len(records) > REMEMBERED_BATCH_ROWS_MAX and self._recent_posts and self._recent_posts.has_unannounced:
            return False
        return len(records) * RECORD_BYTES + sum(map(len, texts_of(records))) <= RECORDS_MAX * RECORD_BYTES

    def _hand_over(self, address: str, response: PostTransfersResponse | ErrorStatus) -> IncompleteAttempt:
        """Return an attempt for the coalescer to finish. After a transient error, try another router soon."""
        statuses = (
            [response]
            if isinstance(response, ErrorStatus)
            else [decode_status(fault.status) for fault in response.faults]
        )
        if any(status.reason == ROUTER_CUT_OFF for status in statuses):
            self._disconnect_router()
            self._choose_next_target()
        elif self._moves is not None and any(
            status.is_transient and not is_still_posting(status) for status in statuses
        ):
            self._moves.hasten()
        return IncompleteAttempt(address, response)

    def _results(self, records: Sequence[bytes], response: PostTransfersResponse) -> list[Result] | None:
        """Decode the results of the posted transfers from a response. Return None if any transfer has no outcome."""
        packed_results = response.packed_results
        if response.faults or len(packed_results) != len(records) * PACKED_RESULT.size:
            return None
        results = list(PACKED_RESULT.iter_unpack(packed_results))
        if not all(outcome for _, _, outcome, _, _ in results):
            return None
        for entry in response.log_indexes:
            self._record_log_index(entry.group, entry.log_index)
        decoded = [result_of(record[:ID_BYTES], *fields) for record, fields in zip(records, results, strict=True)]
        for index, result in enumerate(decoded) if response.packed_moved else ():
            result.moved = read_moved(response.packed_moved, index)
        return decoded

    def _choose_next_target(self) -> None:
        self._target_index = (self._target_index + 1) % len(self._targets)
        if self._moves is not None:
            self._moves.expect_return()

    def _move_if_due(self) -> bool:
        """Move to a random near router now and then, so that clients do not all use the first of their addresses.

        The new stream is opened in the background, so an unreachable router delays no post. Returns whether the sender
        has just moved.
        """
        if self._moves is None or self._process is None:
            return False
        if self._next_stream is None:
            if self._moves.count_call():
                search = partial(_open_near_stream, self._targets, self._process.cluster_id, self._distances)
                self._next_stream = connect_in_thread(search)
            return False
        if not self._next_stream.done():
            return False
        future, self._next_stream = self._next_stream, None
        if future.exception() is not None or (opened_stream := future.result()) is None:
            return False
        index, call = opened_stream
        if not self._distances.is_local(self._targets[index].address):
            self._moves.expect_return()
        if index == self._target_index:
            call.close()
            return False
        self._disconnect_router()
        self._target_index, self._call = index, call
        self._read_offers(call.headers)
        return True

    def _read_offers(self, headers: Mapping[str, str]) -> None:
        """Read the faster connections that a new stream's router offers."""
        self._headers = headers
        self._upgrader.begin(headers)
        if self._traces is None:  # Traced posts must pass a router.
            self._leaders.adopt(Routes.from_headers(headers))

    def _router_access(self, path: str) -> tuple[Dial, Callable[[], StreamCall]]:
        target = self._targets[self._target_index]
        return partial(dial_port, target), partial(_open_stream, target, path=path)

    def _upgrade_transport(self) -> None:
        """Switch from the gRPC stream to the router's binary transport as soon as that connection is ready."""
        faster_connection = self._upgrader.count_request(partial(dial_port, self._targets[self._target_index]))
        if faster_connection is not None:
            call, self._call, self._last_response_s = self._call, faster_connection, real_time.monotonic()
            if call is not None:
                call.close()

    def _get_connection(self, now_s: float, until_s: float) -> StreamCall | BinaryConnection:
        """Return the connection to post on, opening one if necessary. Raise `_NoStream`, `CallEnded` or OSError."""
        if self._pending is not None:
            self._poll_pending(self._pending, now_s)
        call, pause_s = self._call, now_s - self._last_response_s
        if call is not None and pause_s > POLL_AFTER_IDLE_S:
            try:
                call.look()
            except OSError, CallEnded:
                call = None
        if call is None or self._is_read_only or pause_s > IDLE_S_MAX:
            self._disconnect_router()
            call = self._open(min(until_s, now_s + CONNECT_MS_MAX / 1000))
        return call

    def _open(self, until_s: float) -> StreamCall:
        forking.require_grpc()
        target = self._targets[self._target_index]
        is_secure = target.credentials is not None
        call = StreamCall(
            _connect_with_deadline(target, until_s), target.address, STREAM_TRANSFERS, is_secure=is_secure
        )
        self._pending = call
        call.wait_for_settings(until_s)
        self._last_response_s = now_s = real_time.monotonic()
        if not self._headers_were_late:
            with suppress(TimeoutError):  # Half of the remaining time is left for the coalescer.
                call.wait_for_headers(now_s + min(HEADERS_WAIT_S_MAX, (until_s - now_s) / 2))
        self._activate(call)
        return call

    def _poll_pending(self, call: StreamCall, now_s: float) -> None:
        """Start using a newly opened stream if its response headers have arrived, without waiting for them.

        Raises `_NoStream` otherwise.
        """
        try:
            call.look()
        except OSError, CallEnded:
            self._abandon_stream()
        if not call.has_headers and now_s - self._last_response_s > IDLE_S_MAX:
            self._abandon_stream()
        self._activate(call)

    def _activate(self, call: StreamCall) -> None:
        """Make a newly opened stream the connection for posts.

        Raises `_NoStream` if its response headers are missing or do not announce per-batch timeouts.
        """
        self._headers_were_late = not call.has_headers
        if not call.has_headers:
            raise _NoStream
        if call.headers.get(ACCEPTS_KEY) != ACCEPTS:
            self._abandon_stream()
        self._call, self._pending, self._process = call, None, parse_router_process(call.headers.get(PROCESS_KEY, ""))
        self._read_offers(call.headers)

    def _abandon_stream(self) -> NoReturn:
        """Disconnect, leave posts to the background batcher (`Coalescer`) for a while, and raise `_NoStream`."""
        self.disconnect()
        self._resume_s = real_time.monotonic() + STREAM_PAUSE_S_MAX
        raise _NoStream

    def _record_log_index(self, group: int, log_index: int) -> None:
        if log_index > self.log_indexes.get(group, 0):
            self.log_indexes[group] = log_index

    def _send_and_receive(
        self,
        call: StreamCall | BinaryConnection,
        records: Sequence[bytes],
        until_s: float,
        traceparent: str = "",
        announcement: bytes = b"",
    ) -> StreamTransfersResponse | SingleResult:
        self._batch_number = batch_number = self._batch_number + 1
        timeout_ms = max(int((until_s - real_time.monotonic()) * 1000), 1)
        is_single = len(records) == 1
        if is_single and type(records[0]) is bytes and not (traceparent or announcement):
            request = single_request(batch_number, records[0], timeout_ms)
        else:
            batch = announcement + packed_request(b"".join(records), 1, texts=texts_of(records))
            request = numbered_request(batch_number, batch, timeout_ms, traceparent)
        call.send(request, until_s)
        while True:
            message = call.receive(until_s)
            single_result = decode_single_result(message, batch_number) if is_single else None
            if single_result is not None:
                return single_result
            response = StreamTransfersResponse.FromString(message)
            if response.batch_number == batch_number:  # Other responses are late, and their callers have moved on.
                return response

    def _handle_failure(self, error: Exception, started_s: float, *, is_sent: bool) -> ErrorStatus:
        """Return the status of a failed attempt, and move on to the next server unless this one is merely slow."""
        now_s = real_time.monotonic()
        if (
            is_sent
            and isinstance(error, TimeoutError)
            and now_s - max(started_s, self._last_response_s) < UNRESPONSIVE_S_MAX
        ):
            return BATCH_TIMED_OUT
        reason = str(error) or "the server did not respond in time"
        if is_sent:
            status = ErrorStatus(
                grpc.StatusCode.UNAVAILABLE, f"the connection for posts was lost before the answer: {reason}"
            )
        else:
            status = ErrorStatus(
                grpc.StatusCode.UNAVAILABLE, f"no connection for posts could be made: {reason}", logged="no"
            )
        if isinstance(self._call, BinaryConnection):
            self._upgrader.record_failure()
        self.disconnect()
        self._choose_next_target()
        self._failures += 1
        self._resume_s = now_s + pause_s(status, self._failures, len(self._targets))
        return status


def parse_direct_targets(addresses: Sequence[str], shown: Shown | None = None) -> tuple[DirectTarget, ...]:
    """Parse server addresses into hosts and ports for plain socket connections.

    Return an empty tuple if any of the servers can be reached only through the gRPC library.
    """
    targets = [
        DirectTarget(address, *host_port, shown)
        for address in addresses
        if (host_port := find_socket_address(address, shown)) is not None
    ]
    return () if len(targets) < len(addresses) else tuple(targets)


def _connect_with_deadline(target: DirectTarget, until_s: float) -> socket.socket:
    """Connect to a server. Raise OSError, or TimeoutError at the monotonic time `until_s`."""
    timeout_s = max(until_s - real_time.monotonic(), 0.0)
    future = connect_in_thread(lambda: _open_socket(target, timeout_s))
    try:
        return future.result(timeout_s)
    except TimeoutError:
        future.add_done_callback(close_abandoned)
        raise


def _open_near_stream(
    targets: Sequence[DirectTarget], cluster_id: str, distances: RouterDistances
) -> tuple[int, StreamCall] | None:
    """Open a stream to a random one of the cluster's nearest working routers. Return its index and the stream."""
    untried_indexes, distant_indexes = list(range(len(targets))), dict[str, int]()
    while untried_indexes:
        index = untried_indexes.pop(pick_index(len(untried_indexes)))
        address = targets[index].address
        for _ in range(PROBES_MAX):
            if (call := _probe_router(targets[index], cluster_id, distances)) is None:
                break
            if distances.is_local(address):
                return index, call
            call.close()
            distant_indexes[address] = index
    for address in distances.select_near(list(distant_indexes)):
        if (call := _probe_router(targets[distant_indexes[address]], cluster_id, distances)) is not None:
            return distant_indexes[address], call
    return None


def _probe_router(target: DirectTarget, cluster_id: str, distances: RouterDistances) -> StreamCall | None:
    """Open a stream and record the time to connect. Return None unless a router of this cluster responds."""
    try:
        call = _open_stream(target, distances)
    except OSError, CallEnded:
        return None
    process = parse_router_process(call.headers.get(PROCESS_KEY, ""))
    if process is not None and process.cluster_id == cluster_id:
        return call
    call.close()
    return None


def _close_unused_stream(search: Future[tuple[int, StreamCall] | None]) -> None:
    if search.exception() is None and (opened_stream := search.result()) is not None:
        opened_stream[1].close()


def _open_stream(
    target: DirectTarget, distances: RouterDistances | None = None, path: str = STREAM_TRANSFERS
) -> StreamCall:
    """Open a stream and wait for its response headers. Raise `CallEnded` or OSError on failure."""
    timeout_s = CONNECT_MS_MAX / 1000
    started_s, connection = real_time.monotonic(), _open_socket(target, timeout_s)
    try:
        call = StreamCall(connection, target.address, path, is_secure=target.credentials is not None)
        if distances is not None:  # Unlike the headers, the SETTINGS frame does not wait for a busy router's work.
            call.wait_for_settings(real_time.monotonic() + timeout_s)
            distances.record(target.address, real_time.monotonic() - started_s)
        call.wait_for_headers(real_time.monotonic() + timeout_s)
    except BaseException:
        connection.close()
        raise
    return call


def dial_port(target: DirectTarget, host: str, port: int, timeout_s: float) -> socket.socket:
    """Connect to another port with the credentials of `target`. An empty `host` means the target's own host."""
    return _open_socket(target._replace(host=host or target.host, port=port), timeout_s)


def _open_socket(target: DirectTarget, timeout_s: float) -> socket.socket:
    connection = socket.create_connection((target.host, target.port), timeout_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if target.credentials is None:
        return connection
    try:
        target.credentials.look()
        if target.credentials.tls is None:
            raise OSError(
                "a grpc.ChannelCredentials object cannot secure a direct connection: pass ca=, cert= and key= instead"
            )
        return target.credentials.tls.wrap_socket(connection, server_hostname=target.host)
    except BaseException:
        connection.close()
        raise


# Posts that a blocking caller hands to the client's background thread.

Submit = Callable[[Sequence[bytes], Sequence[Waiter], float], bool]


class Submission(NamedTuple):
    """One transfer or chain of linked transfers that a blocking caller has queued for the client's background
    thread.
    """

    records: Sequence[bytes]
    futures: list[Future[Result]]
    timeout_s: float
    first_attempt: IncompleteAttempt | None
    """The result of the first attempt, if the caller's own thread already tried to send these transfers."""
    context: Context | None = None
    """The caller's context variables, if tracing is enabled."""

    def submit_to(self, submit: Submit) -> bool:
        """Pass these packed transfers to `submit` and return its result.

        If tracing is enabled, `submit` runs with the context variables of the thread that posted them.
        """
        if self.context is None:
            return submit(self.records, self.futures, self.timeout_s)
        return self.context.run(submit, self.records, self.futures, self.timeout_s)

    def fail(self, error: Exception) -> None:
        """Fail all of the caller's futures with the error."""
        for future in self.futures:
            future.set_exception(error)
