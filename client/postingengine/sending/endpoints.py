"""Manages one connection to a router or node. `balancer` chooses among a client's connections."""

import asyncio
import contextlib
import os
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import inf
from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio
from google.protobuf.message import Message

from postingengine.backoff import Backoff
from postingengine.certificates import Shown
from postingengine.common import read_frames, real_time
from postingengine.common.certificates import HUNG_UP
from postingengine.common.faults import ErrorStatus
from postingengine.common.wire import HEALTH_CHECK, POST_TRANSFERS, PROCESS_KEY, SERVING, STREAM_TRANSFERS, SUBSCRIBE
from postingengine.faults import decode_rpc_error
from postingengine.sending.connection_policy import (
    GRPC_PROXY,
    HOST_AND_PORT,
    UNRESPONSIVE_S_MAX,
    find_socket_address,
    has_host_name,
)
from postingengine.sending.greenlets import dispatch_tokens_to_greenlets, native_threads
from postingengine.sending.leader_links import LEADERS_PER_READ_MAX, LeaderLinks
from postingengine.sending.link import RouterProcess, parse_router_process
from postingengine.sending.link_connection import AsyncBinaryConnection, TransportHost
from postingengine.sending.read_batcher import ReadResult, Redirect
from postingengine.sending.round_trips import RoundTrips
from postingengine.sending.routes import Routes
from postingengine.sending.stream import (
    ABANDONED_S_MAX,
    REQUEST_BYTES_MAX,
    SHARED_REQUEST_BYTES_MAX,
    AttemptFailed,
    PartialResultsCallback,
    PostingStream,
    create_leader_links,
    find_leader_stream,
    read_headers,
)
from postingengine.tracing import TRACEPARENT, ClientTracing, RequestSpan
from postingengine.v1.posting_service_pb2 import PostTransfersResponse

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext


# Liveness checks distinguish a stalled server, which the client abandons, from a busy one, which it waits for. They run
# only if there is another server to use.

QUIET_S_MAX: Final = 0.3
"""Time without any response from an idle server after which the client sends a health check."""
HEALTH_CHECK_S_MAX: Final = 0.4
"""Timeout for the health check that the client sends to a server that has stopped responding to pending calls."""


class LivenessMonitor:
    """Detects that a server has stalled while calls are pending. Use it only on the event loop."""

    def __init__(self, check_health: Callable[[float], Awaitable[bool]], on_stalled: Callable[[], None]) -> None:
        """`check_health` probes the server with a timeout in seconds. `on_stalled` is called if the probe fails."""
        self._check_health, self._on_stalled = check_health, on_stalled
        self._loop = asyncio.get_running_loop()
        self._calls, self._last_response_s, self._silences = 0, 0.0, RoundTrips()
        self._timer: asyncio.TimerHandle | None = None
        self._probe_task: asyncio.Task[None] | None = None

    @contextmanager
    def call(self) -> Iterator[None]:
        """Monitor the server during one call. A call that ends without an error counts as a response."""
        self.begin_call()
        has_response = False
        try:
            yield
            has_response = True
        finally:
            self.end_call(has_response=has_response)

    def begin_call(self) -> None:
        """Monitor the server until the matching `end_call`."""
        if not self._calls:
            self._last_response_s = self._loop.time()
        self._calls += 1
        if self._timer is None and self._probe_task is None:
            self._schedule_check(QUIET_S_MAX)

    def end_call(self, *, has_response: bool) -> None:
        """Record the end of a call."""
        self._calls -= 1
        if has_response:
            earlier_s, self._last_response_s = self._last_response_s, self._loop.time()
            if self._last_response_s > earlier_s:  # The responses of one frame are one sample.
                self._silences.record(earlier_s, self._last_response_s)

    def stop(self) -> None:
        """Stop monitoring until the next call."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._probe_task is not None:
            self._probe_task.cancel()

    def _schedule_check(self, seconds: float) -> None:
        self._timer = self._loop.call_later(seconds, self._check_quiet_time)

    def _check_quiet_time(self) -> None:
        self._timer = None
        if not self._calls:
            return
        left_s = self._last_response_s + self._silences.extend(QUIET_S_MAX, self._last_response_s) - self._loop.time()
        if left_s > 0.0:
            self._schedule_check(left_s)
        else:
            self._probe_task = self._loop.create_task(self._probe())

    async def _probe(self) -> None:
        try:
            if await self._check_health(HEALTH_CHECK_S_MAX):
                self._last_response_s = self._loop.time()
            elif self._calls:
                self._on_stalled()
        finally:
            self._probe_task = None
        if self._calls and self._timer is None:
            self._schedule_check(QUIET_S_MAX)


MESSAGE_BYTES_MAX: Final = 16 << 20
_NAMED_BY_SCHEME: Final = ("dns:", "unix:", "unix-abstract:", "ipv4:", "ipv6:")
"""gRPC name-resolver schemes, which are accepted instead of host:port."""
RECONNECT_FIRST_MS: Final = 50
RECONNECT_MS_MAX: Final = 500
CONNECT_MS_MAX: Final = 2000
KEEPALIVE_MS: Final = 10_000
"""Keepalive ping interval. Servers allow one ping every 5 s."""
PING_MS_MAX: Final = 3000
RETIRE_S_MAX: Final = 3.0
"""Grace period for the calls in flight on a replaced connection."""
CERTIFICATE_POLL_INTERVAL_S: Final = 10.0
"""Interval between checks for changed certificate files.

Without these checks, an idle channel would keep reconnecting with a CA that the servers no longer use.
"""
STREAM_PAUSE_FIRST_S: Final = 0.1
STREAM_PAUSE_S_MAX: Final = 30.0
"""Longest pause before reopening a stream. The pause doubles each time a stream ends without a response."""
READS_BEFORE_STREAM: Final = 8
"""Number of reads after which a stream is opened for them. A short-lived program would not gain from a stream."""
_UNCONNECTED_STATES: Final = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.TRANSIENT_FAILURE)
_CONNECT_FAILURE_PREFIXES: Final = ("failed to connect to all addresses", "DNS resolution failed")
"""Prefixes of gRPC's error text when it had no connection on which to send a call."""
_CLOSED: Final = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "the connection was closed before the answer")
OPTIONS: Final = (
    # gRPC's default backoff of 1 s to 2 minutes would make a router restart cost that long.
    ("grpc.initial_reconnect_backoff_ms", RECONNECT_FIRST_MS),
    # Despite its name, this option is the minimum timeout for connecting.
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS_MAX),
    ("grpc.max_reconnect_backoff_ms", RECONNECT_MS_MAX),
    # A restarted server may have a new address, and by default gRPC would resolve its name again only after 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", RECONNECT_MS_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    # Pings detect a connection that a NAT, load balancer or dead host dropped silently, even while it is idle. grpcio
    # ignores `grpc.keepalive_timeout_ms`.
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.http2.ping_timeout_ms", PING_MS_MAX),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.enable_http_proxy", int(GRPC_PROXY in os.environ)),
    # The client does its own retries, which count attempts, honor pushback and switch servers.
    ("grpc.enable_retries", 0),
    # Do not share connections with other clients in this process.
    ("grpc.use_local_subchannel_pool", 1),
)


class _ReopenSchedule:
    """Decides when a stream that has ended may be opened again."""

    def __init__(self) -> None:
        self._ended: PostingStream | None = None
        self._backoff, self._reopen_s = Backoff(STREAM_PAUSE_FIRST_S, STREAM_PAUSE_S_MAX), 0.0

    def may_replace(self, stream: PostingStream | None, now_s: float) -> bool:
        if stream is not None and stream is not self._ended:
            if stream.ended_s is None:
                return False
            if stream.has_responded:
                self._backoff.reset()
            pause_s = self._backoff.next_pause_s() * random.uniform(0.5, 1.0)
            self._ended, self._reopen_s = stream, stream.ended_s + pause_s
        return now_s >= self._reopen_s


class Endpoint:
    """The gRPC channel and streams for one server."""

    def __init__(self, address: str, credentials: Shown | None, traces: ClientTracing | None = None) -> None:
        self.address, self._traces = address, traces
        self.calls = 0
        """The number of unary calls and posts in flight."""
        self.links_by_process: dict[bytes, AsyncBinaryConnection] = {}
        """The binary transport connections to each process of the router. All endpoints of an address share them."""
        self._credentials, self.version = credentials, 0
        """The TLS credentials, and the version of them that the current channel uses."""
        self._loop = asyncio.get_running_loop()
        self._last_response_s = 0.0
        """Event loop time of the server's last response."""
        self._abandoned_since_s = -inf
        """The start of the first cancelled call. It counts only if it is later than the last response."""
        self.may_connect = asyncio.Event()
        self.may_connect.set()
        """Event that calls wait for before they connect. It is cleared while this process forks."""
        self._retiring: set[asyncio.Task[None]] = set()
        """Tasks that are closing replaced connections."""
        self._channel: grpc.aio.Channel | None = None
        self._has_host_name, self._opened_s = has_host_name(address), 0.0
        """Whether the server's IP address can change, and the event loop time at which the channel was opened."""
        self._methods: dict[str, grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]] = {}
        self._stream: PostingStream | None = None
        self.leaders: LeaderLinks[PostingStream] | None = None
        """The connections to the groups' leaders, which posts and reads share. They end with the channel."""
        self.read_stream: PostingStream | None = None
        """The StreamReads call. It supplies the routes for reads, and carries them if the binary transport cannot."""
        self._separate_reads, self._post_reopens, self._read_reopens = 0, _ReopenSchedule(), _ReopenSchedule()
        self._monitor: LivenessMonitor | None = None
        self._certificate_timer: asyncio.TimerHandle | None = None

    def enable_liveness_checks(self) -> None:
        """Enable liveness checks, so that the client fails over quickly if this server stalls."""
        self._monitor = self._monitor or LivenessMonitor(self._is_responsive, self._abort_connection)

    async def call(self, path: str, request: bytes, timeout_s: float) -> bytes:
        """Call a unary method with serialized messages. Raise `AttemptFailed` if the call fails."""
        if self._traces is None or (parent_span := self._traces.current()) is None:
            return await self._call(path, request, timeout_s)
        with self._traced(self._traces, path, [parent_span]) as span:
            return await self._call(path, request, timeout_s, span.traceparent)

    async def read_from_leader(
        self, path: str, request: Message, serialized: bytes, timeout_s: float, *, spreads_load: bool
    ) -> bytes | None:
        """Send a read of one of `READ_PATHS` to a leader. Return None if the read must go through a router."""
        leaders, method, now_s = self.leaders, read_frames.METHOD_NUMBERS[path], self._loop.time()
        if leaders is None or len(serialized) > read_frames.REQUEST_BYTES_MAX:
            return None
        if leaders.routes is None and self.read_stream is not None and self.read_stream.is_ready:
            leaders.adopt(self.read_stream.routes)
        if leaders.routes is None or not (spreads_load or leaders.routes.has_one_group):
            return None
        group = leaders.route_read(path, request, serialized, now_s)
        for _ in range(LEADERS_PER_READ_MAX):
            if group is None or (stream := find_leader_stream(leaders, group)) is None or stream.reads is None:
                return None
            result = await stream.reads.read(method, serialized, now_s + timeout_s)
            if isinstance(result, bytes):
                return result
            if not isinstance(result, Redirect):
                break
            group = result.group
        leaders.record_decline(serialized, self._loop.time())
        return None

    async def read(self, path: str, request: bytes, timeout_s: float) -> bytes:
        """Do the work of `call` for a read, which shares a frame with concurrent reads if the read stream is ready."""
        stream, method = self.read_stream, read_frames.METHOD_NUMBERS.get(path)
        is_traced = self._traces is not None and self._traces.current() is not None
        if method is None or is_traced or len(request) > read_frames.REQUEST_BYTES_MAX:
            return await self.call(path, request, timeout_s)
        if stream is None or not stream.is_ready:
            response = await self.call(path, request, timeout_s)
            self._open_read_stream()
            return response
        started_s, monitor = self._loop.time(), self._monitor
        result: ReadResult = None
        self.calls += 1
        if monitor is not None:
            monitor.begin_call()
        try:
            result = await stream.choose_reads(self.stream).read(method, request, started_s + timeout_s)
        finally:
            self.calls -= 1
            if monitor is not None:
                monitor.end_call(has_response=isinstance(result, bytes))
        if isinstance(result, bytes):
            self._last_response_s = self._loop.time()
            return result
        if result is None:
            return await self.call(path, request, started_s + timeout_s - self._loop.time())
        raise self._handle_failure(result, started_s)

    def _open_read_stream(self) -> None:
        """Count a read that was a separate call, and open the read stream in the background if that is due."""
        self._separate_reads += 1
        is_due = self._separate_reads >= READS_BEFORE_STREAM
        if is_due and self._channel is not None and self._read_reopens.may_replace(self.read_stream, self._loop.time()):
            self.read_stream = PostingStream(
                self._channel.stream_stream(read_frames.STREAM_READS)(), self._host(), is_read_only=True
            )

    def _monitored(self) -> AbstractContextManager[None]:
        return nullcontext() if self._monitor is None else self._monitor.call()

    @contextmanager
    def _traced(self, traces: ClientTracing, path: str, caller_spans: Sequence[SpanContext]) -> Iterator[RequestSpan]:
        span = traces.begin(path, caller_spans)
        try:
            yield span
        except AttemptFailed as error:
            span.failed(error.status)
            raise
        finally:
            span.end()

    async def _call(self, path: str, request: bytes, timeout_s: float, traceparent: str = "") -> bytes:
        await self.may_connect.wait()
        self._drop_stale_channel()
        started_s, method = self._loop.time(), self._method(path)
        credentials_version = self.version
        metadata = ((TRACEPARENT, traceparent),) if traceparent else None
        channel = self._open()
        self.calls += 1
        try:
            with self._monitored():
                response: bytes = await method(request, timeout=real_time.to_grpc_timeout(timeout_s), metadata=metadata)
        except grpc.aio.AioRpcError as error:
            status = self._unsent_status(error, channel) or decode_rpc_error(error)
            raise self._handle_failure(self.reclassify_auth_failure(status, credentials_version), started_s) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                self._handle_cancellation(started_s)
                raise
            raise AttemptFailed(_CLOSED) from None  # gRPC raises this if the client closed the channel.
        finally:
            self.calls -= 1
        self._last_response_s = self._loop.time()
        return response

    async def subscribe(self, request: bytes) -> grpc.aio.UnaryStreamCall[bytes, bytes]:
        """Start a Subscribe call with serialized messages."""
        await self.may_connect.wait()
        self._drop_stale_channel()
        method: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = self._open().unary_stream(SUBSCRIBE)
        return method(request)

    async def post(
        self,
        request: bytes,
        timeout_s: float,
        caller_spans: Sequence[SpanContext] | None = None,
        take_part: PartialResultsCallback | None = None,
    ) -> PostTransfersResponse:
        """Send a serialized `PostTransfersRequest`, on the long-lived posting stream if one is ready. Raise
        `AttemptFailed` if it fails.

        `caller_spans` holds the spans of the traced callers, or None to use the current span. `take_part` receives
        partial results, as in `PostingStream.post`.
        """
        if caller_spans is None:
            current_span = None if self._traces is None else self._traces.current()
            caller_spans = () if current_span is None else (current_span,)
        if self._traces is None or not caller_spans:
            return await self._post(request, timeout_s, take_part=take_part)
        with self._traced(self._traces, POST_TRANSFERS, caller_spans) as span:
            return await self._post(request, timeout_s, span.traceparent, take_part)

    async def _post(
        self, request: bytes, timeout_s: float, traceparent: str = "", take_part: PartialResultsCallback | None = None
    ) -> PostTransfersResponse:
        stream, started_s = self.stream, self._loop.time()
        expects_parts = take_part is not None and not self.reaches_leader
        is_large = len(request) > (SHARED_REQUEST_BYTES_MAX if expects_parts else REQUEST_BYTES_MAX)
        if stream is None or is_large:
            serialized_response = await self._call(POST_TRANSFERS, request, timeout_s, traceparent)
            if not is_large:
                self._open_stream()
            return PostTransfersResponse.FromString(serialized_response)
        self.calls += 1
        try:
            with self._monitored():
                response = await stream.post(request, timeout_s, traceparent, take_part)
        except AttemptFailed as error:
            raise self._handle_failure(error.status, started_s) from None
        finally:
            self.calls -= 1
        self._last_response_s = self._loop.time()
        return response

    @property
    def stream(self) -> PostingStream | None:
        """The long-lived stream on which transfers are posted to this server, or None if none is ready."""
        return self._stream if self._stream is not None and self._stream.is_ready else None

    @property
    def reaches_leader(self) -> bool:
        """Whether small posts on this endpoint can bypass the router, because the cluster has one group."""
        return self._stream is not None and self._stream.is_ready and self._stream.reaches_leader

    async def identify(self) -> RouterProcess | None:
        """Send a health check, and return the router process that responds.

        Returns None if the server is unreachable or not ready, or does not accept spread load. Nodes and the routers
        of a standby do not accept it.
        """
        call = self._method(HEALTH_CHECK)(b"", timeout=real_time.to_grpc_timeout(CONNECT_MS_MAX / 1000))
        try:
            is_serving = await call == SERVING
            header = dict(await call.initial_metadata() or ()).get(PROCESS_KEY, "")
        except grpc.aio.AioRpcError:
            return None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            return None  # gRPC raises this if the client closed the channel.
        return parse_router_process(str(header)) if is_serving else None

    def disconnect(self) -> None:
        """Close the connection in the background. The next call opens a new connection."""
        self._replace_channel()

    def _open_stream(self) -> None:
        """Open the posting stream in the background, backing off if the previous stream has ended."""
        if self._channel is not None and self._post_reopens.may_replace(self._stream, self._loop.time()):
            self._stream = PostingStream(self._channel.stream_stream(STREAM_TRANSFERS)(), self._host(), self.leaders)

    def _host(self) -> TransportHost | None:
        """Return the host for binary transport connections, or None if only gRPC can reach the server."""
        if (host_port := find_socket_address(self.address, self._credentials)) is None:
            return None
        # Traced posts must pass a router.
        return TransportHost(
            host_port[0],
            None if self._credentials is None else self._credentials.tls,
            allows_leaders=self._traces is None,
            links_by_process=self.links_by_process,
            fetch_routes=self._fetch_routes,
        )

    async def read_placement(self) -> Routes | None:
        """Return the router's routes, which are empty if it announces none. Return None if it does not respond."""
        headers = await _fetch_headers(self._open(), STREAM_TRANSFERS)
        return (Routes.from_headers(headers) or Routes("", {})) if headers else None

    async def _fetch_routes(self, path: str) -> Routes | None:
        return None if self._channel is None else Routes.from_headers(await _fetch_headers(self._channel, path))

    def _method(self, path: str) -> grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]:
        method = self._methods.get(path)
        if method is None:
            # Raw bytes avoid copying megabyte messages in serializers, and make each call cheaper.
            method = self._methods[path] = self._open().unary_unary(path)
        return method

    def _drop_stale_channel(self) -> None:
        """Replace a channel that has no connection, so that the next call resolves the host name again.

        gRPC would first dial a restarted server's old address until `CONNECT_MS_MAX`. A channel with calls in flight
        stays, because `_unsent_status` can vouch only for the current channel.
        """
        is_due = self._has_host_name and not self.calls and self._loop.time() > self._opened_s + RECONNECT_MS_MAX / 1000
        if is_due and self._channel is not None and self._channel.get_state() in _UNCONNECTED_STATES:
            self._replace_channel()

    def _open(self) -> grpc.aio.Channel:
        if self._channel is None:
            self._opened_s = self._loop.time()
            if (
                self._credentials is not None and self._credentials.tls is None
            ):  # Only such credentials can carry a token.
                dispatch_tokens_to_greenlets()
            with native_threads():
                if self._credentials is None:
                    self._channel = grpc.aio.insecure_channel(self.address, options=OPTIONS)
                else:
                    self.version = self._credentials.version
                    self._channel = grpc.aio.secure_channel(self.address, self._credentials.channel, options=OPTIONS)
                    self._schedule_certificate_check()
            host = self._host()
            self.leaders = create_leader_links(host) if host is not None and host.allows_leaders else None
        return self._channel

    def _release_leaders(self) -> None:
        """Close the connections to the leaders, unless the posting stream will close them after its pending posts."""
        leaders, self.leaders = self.leaders, None
        if leaders is not None and (self.stream is None or self.stream.leaders is None):
            leaders.close()

    def _schedule_certificate_check(self) -> None:
        if self._credentials is not None and self._credentials.may_change:
            self._certificate_timer = self._loop.call_later(CERTIFICATE_POLL_INTERVAL_S, self._check_certificates)

    def _check_certificates(self) -> None:
        if not self.renew():
            self._schedule_certificate_check()

    def _cancel_certificate_check(self) -> None:
        if self._certificate_timer is not None:
            self._certificate_timer.cancel()
            self._certificate_timer = None

    def _handle_failure(self, status: ErrorStatus, started_s: float) -> AttemptFailed:
        """Build the error for a failed call, and replace the connection if it is unresponsive or its credentials
        changed.
        """
        now_s = self._loop.time()
        if status.reason or status.code is not grpc.StatusCode.DEADLINE_EXCEEDED:
            self._last_response_s = now_s
            if not status.reason:
                is_renewed = self.renew()
                if not is_renewed and self._credentials is not None and HUNG_UP in status.message:
                    problem = self._credentials.why_hung_up()
                    status = status._replace(message=f"the server {HUNG_UP}{problem}") if problem else status
        elif now_s - max(started_s, self._last_response_s) >= UNRESPONSIVE_S_MAX:
            self._replace_channel()
        return AttemptFailed(status)

    def _handle_cancellation(self, started_s: float) -> None:
        """Replace an unresponsive connection whose calls never time out, because their callers give up first."""
        if self._abandoned_since_s < self._last_response_s:
            self._abandoned_since_s = started_s
        elif self._loop.time() - self._abandoned_since_s >= ABANDONED_S_MAX:
            self._abandoned_since_s = -inf
            self._replace_channel()

    def _unsent_status(self, error: grpc.aio.AioRpcError, channel: grpc.aio.Channel) -> ErrorStatus | None:
        """If gRPC failed to connect, return a status which says that the request cannot have taken effect. Return None
        if the request may have been sent.

        A proxy can return the same error text about its own upstream connections. That case is recognized because the
        channel to the proxy is ready.
        """
        error_text = error.details() or ""
        is_open = channel is self._channel
        if (
            not (error_text.startswith(_CONNECT_FAILURE_PREFIXES) and is_open)
            or channel.get_state() is grpc.ChannelConnectivity.READY
        ):
            return None
        status = decode_rpc_error(error)._replace(logged="no")
        if status.message != error_text:
            return status  # The message already explains a certificate problem.
        return status._replace(message=f"{self.address} cannot be reached: {error_text.split(': ')[-1]}")

    def reclassify_auth_failure(self, status: ErrorStatus, credentials_version: int) -> ErrorStatus:
        """Make an UNAUTHENTICATED status retryable if the credentials have changed since the call was made."""
        if status.code is not grpc.StatusCode.UNAUTHENTICATED or self._credentials is None:
            return status
        self.renew()
        return (
            status
            if self._credentials.version == credentials_version
            else status._replace(code=grpc.StatusCode.UNAVAILABLE)
        )

    def renew(self) -> bool:
        """Reconnect if the TLS credentials have changed, and return whether they had."""
        if self._credentials is None:
            return False
        self._credentials.look()
        if self._credentials.version == self.version:
            return False
        self._replace_channel()
        return True

    def _replace_channel(self, grace_s: float = RETIRE_S_MAX) -> None:
        """Replace the channel, giving its calls in flight `grace_s` seconds to finish."""
        self._cancel_certificate_check()
        self._release_leaders()
        if self.read_stream is not None:
            self.read_stream.end("its connection was replaced")
        if self._channel is not None:
            closing_task = self._loop.create_task(_retire(self._channel, self._stream, grace_s))
            self._retiring.add(closing_task)
            closing_task.add_done_callback(self._retiring.discard)
            self._channel = self._stream = None
            self._methods.clear()

    async def _is_responsive(self, timeout_s: float) -> bool:
        """Send a health check, and return whether the server responded at all."""
        try:
            await self._method(HEALTH_CHECK)(b"", timeout=real_time.to_grpc_timeout(timeout_s))
        except grpc.aio.AioRpcError as error:
            return error.code() not in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE)
        return True

    def _abort_connection(self) -> None:
        """Abort all calls in flight and replace the connection, because the server has stalled."""
        if self._stream is not None:
            self._stream.end("the server is unresponsive")
        self._replace_channel(0.0)

    async def close(self) -> None:
        """Close the stream, then the channel; calls in flight are cancelled."""
        if self._monitor is not None:
            self._monitor.stop()
        self._cancel_certificate_check()
        self._release_leaders()
        channel, self._channel = self._channel, None
        stream, self._stream = self._stream, None
        self._methods.clear()
        if (read_stream := self.read_stream) is not None:
            self.read_stream = None
            await read_stream.close()
        if stream is not None:
            await stream.close()
        if channel is not None:
            await channel.close()
        for closing_task in self._retiring:
            closing_task.cancel()
        if self._retiring:
            await asyncio.wait(self._retiring)


async def _fetch_headers(channel: grpc.aio.Channel, path: str) -> dict[str, str]:
    """Open a stream just to read its response headers, which are empty if the server does not respond."""
    call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(path)(
        timeout=real_time.to_grpc_timeout(CONNECT_MS_MAX / 1000)
    )
    try:
        return await read_headers(call)
    except grpc.aio.AioRpcError:
        return {}
    finally:
        call.cancel()


async def _retire(channel: grpc.aio.Channel, stream: PostingStream | None, grace_s: float) -> None:
    """Close a replaced connection after its calls finish or the grace period ends."""
    with contextlib.suppress(asyncio.CancelledError):
        if stream is not None:
            await stream.close()
        await channel.close(grace_s)


def parse_addresses(addresses: str | Sequence[str]) -> tuple[str, ...]:
    """Parse "host:port" addresses from a comma-separated string or a sequence. Raise ValueError if one is malformed."""
    if isinstance(addresses, str):
        addresses = addresses.split(",")
    parsed_addresses = tuple(address.strip() for address in addresses if address.strip())
    for address in parsed_addresses:
        if HOST_AND_PORT.fullmatch(address) is None and not address.startswith(_NAMED_BY_SCHEME):
            # gRPC would otherwise use port 443, or keep resolving the name until the deadline.
            raise ValueError(f"{address!r} is not an address: write host:port, such as 127.0.0.1:7000")
    return parsed_addresses
