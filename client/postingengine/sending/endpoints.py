"""The servers that a client may ask, one at a time: routers, or nodes; when one fails, the next."""

import asyncio
import contextlib
import os
import random
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Final

import grpc
import grpc.aio

from postingengine.certificates import HUNG_UP, Shown
from postingengine.faults import Told, told_by_error
from postingengine.sending.greenlets import dispatch_tokens_to_greenlets, native_threads
from postingengine.sending.link_connection import Host
from postingengine.sending.stream import REQUEST_BYTES_MAX, NotAnswered, Stream, TakePart
from postingengine.tracing import TRACEPARENT, Sent, Traces
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from postingengine.wire import HEALTH_CHECK, POST_TRANSFERS, STREAM_TRANSFERS, SUBSCRIBE

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext


# Whether a server lives of which nothing is heard: one that stands still is left for the next, one that is busy is
# waited for. Only where there is a next one.

QUIET_S_MAX: Final = 0.3
"""So long a server may answer nothing to those who wait, before it is asked whether it lives;"""
LIVES_S_MAX: Final = 0.4
"""and so long it has for that."""


class Watch:
    """Of one server. Lives on the event loop."""

    def __init__(self, lives: Callable[[float], Awaitable[bool]], left: Callable[[], None]) -> None:
        """`lives` asks the server something small, for so many seconds at most; `left` is called if it does not answer
        that either."""
        self._lives, self._left = lives, left
        self._loop = asyncio.get_running_loop()
        self._calls, self._heard_s = 0, 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._asking: asyncio.Task[None] | None = None

    @contextmanager
    def call(self) -> Iterator[None]:
        """Watch while a call is under way; its end without an error is an answer."""
        if not self._calls:
            self._heard_s = self._loop.time()
        self._calls += 1
        if self._timer is None and self._asking is None:
            self._look_in(QUIET_S_MAX)
        try:
            yield
            self._heard_s = self._loop.time()
        finally:
            self._calls -= 1

    def stop(self) -> None:
        """Watch no more until the next call."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._asking is not None:
            self._asking.cancel()

    def _look_in(self, seconds: float) -> None:
        self._timer = self._loop.call_later(seconds, self._look)

    def _look(self) -> None:
        self._timer = None
        if not self._calls:
            return
        left_s = self._heard_s + QUIET_S_MAX - self._loop.time()
        if left_s > 0.0:
            self._look_in(left_s)
        else:
            self._asking = self._loop.create_task(self._ask())

    async def _ask(self) -> None:
        try:
            if await self._lives(LIVES_S_MAX):
                self._heard_s = self._loop.time()
            elif self._calls:
                self._left()
        finally:
            self._asking = None
        if self._calls and self._timer is None:
            self._look_in(QUIET_S_MAX)


MESSAGE_BYTES_MAX: Final = 16 << 20
_WITH_PORT: Final = re.compile(r"([^:/\s]+|\[[0-9A-Fa-f:.%\w]+\]):([0-9]{1,5})")
_NAMED_BY_SCHEME: Final = ("dns:", "unix:", "unix-abstract:", "ipv4:", "ipv6:")
"""gRPC's own, for those who know them."""
RECONNECT_FIRST_MS: Final = 50
RECONNECT_MS_MAX: Final = 500
CONNECT_MS_MAX: Final = 2000
KEEPALIVE_MS: Final = 10_000
"""Servers allow a ping every 5 s."""
PING_MS_MAX: Final = 3000
SILENT_S_MAX: Final = 1.0
"""A connection on which nothing was answered for so long when a call's time is over is left for a new one."""
RETIRE_S_MAX: Final = 3.0
"""What is under way on a connection that was left may still be answered."""
LOOK_S: Final = 10.0
"""How often to look whether the certificates' files changed, as long as there is a connection: gRPC would try for ever
to renew one by an authority that no server has any more, whether somebody calls or not."""
GRPC_PROXY: Final = "grpc_proxy"
"""The environment's proxy for gRPC alone. Those for the web, `http_proxy` and its like, lead to no server of ours."""
STREAM_PAUSE_FIRST_S: Final = 0.1
STREAM_PAUSE_S_MAX: Final = 30.0
STREAM_DOUBLINGS_MAX: Final = 9
"""How long to do without a stream after one that ended: longer the more often none answered anything."""
_UNCONNECTED: Final = ("failed to connect to all addresses", "DNS resolution failed")
"""What gRPC's words begin with where there was no connection to send a call by."""
_CLOSED: Final = Told(grpc.StatusCode.UNAVAILABLE, "the connection was closed before the answer")
OPTIONS: Final = (
    # gRPC's own first back-off is 1 s and its longest 2 minutes: a restart of a router would cost that much.
    ("grpc.initial_reconnect_backoff_ms", RECONNECT_FIRST_MS),
    # Not a pause: the least time that connecting may take.
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS_MAX),
    ("grpc.max_reconnect_backoff_ms", RECONNECT_MS_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    # A connection may go silent, behind a NAT or a load balancer or with its host: pings find out, idle or not.
    # grpcio heeds no `grpc.keepalive_timeout_ms`.
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.http2.ping_timeout_ms", PING_MS_MAX),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.enable_http_proxy", int(GRPC_PROXY in os.environ)),
    # Retries are ours: they count attempts, honour the engine's pushback and change the server.
    ("grpc.enable_retries", 0),
    # A connection of one's own, not one shared with other clients of this process.
    ("grpc.use_local_subchannel_pool", 1),
)


class Endpoint:
    """One server: its channel, the stream that takes posts, and by method what calls it with bytes."""

    def __init__(self, address: str, shown: Shown | None, traces: Traces | None = None) -> None:
        self.address, self._traces = address, traces
        self._shown, self.version = shown, 0
        """What to connect with by TLS, and which version of it the channel has."""
        self._loop = asyncio.get_running_loop()
        self._heard_s = 0.0
        """When it answered anything last, on the loop's clock."""
        self.may_connect = asyncio.Event()
        self.may_connect.set()
        """Cleared while this process forks."""
        self._retiring: set[asyncio.Task[None]] = set()
        """Connections that were left."""
        self._channel: grpc.aio.Channel | None = None
        self._methods: dict[str, grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]] = {}
        self._stream: Stream | None = None
        self._streams_failed, self._reopen_s = 0, 0.0
        self._watch: Watch | None = None
        self._looks: asyncio.TimerHandle | None = None

    def be_watched(self) -> None:
        """Leave the connection soon if the server stands still: there is another one to ask."""
        self._watch = Watch(self._lives, self._cut_off)

    async def call(self, path: str, request: bytes, timeout_s: float) -> bytes:
        """Call a unary method; serialised messages either way. Raises `NotAnswered`."""
        if self._traces is None or (above := self._traces.current()) is None:
            return await self._call(path, request, timeout_s)
        with self._traced(self._traces, path, [above]) as sent:
            return await self._call(path, request, timeout_s, sent.traceparent)

    def _watched(self) -> AbstractContextManager[None]:
        return nullcontext() if self._watch is None else self._watch.call()

    @contextmanager
    def _traced(self, traces: Traces, path: str, above: "Sequence[SpanContext]") -> Iterator[Sent]:
        sent = traces.begin(path, above)
        try:
            yield sent
        except NotAnswered as failed:
            sent.failed(failed.told)
            raise
        finally:
            sent.end()

    async def _call(self, path: str, request: bytes, timeout_s: float, traceparent: str = "") -> bytes:
        await self.may_connect.wait()
        asked_s, method = self._loop.time(), self._method(path)
        shown = self.version
        metadata = ((TRACEPARENT, traceparent),) if traceparent else None
        channel = self._open()
        try:
            with self._watched():
                answer: bytes = await method(request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            told = self._unsent(error, channel) or told_by_error(error)
            raise self._not_answered(self.refused(told, shown), asked_s) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise NotAnswered(_CLOSED) from None  # gRPC says so of a call whose channel was closed here
        self._heard_s = self._loop.time()
        return answer

    async def subscribe(self, request: bytes) -> "grpc.aio.UnaryStreamCall[bytes, bytes]":
        """Ask for events; serialised messages either way."""
        await self.may_connect.wait()
        ask: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = self._open().unary_stream(SUBSCRIBE)
        return ask(request)

    async def post(
        self,
        request: bytes,
        timeout_s: float,
        above: "Sequence[SpanContext] | None" = None,
        take_part: TakePart | None = None,
    ) -> PostTransfersResponse:
        """Send a serialised PostTransfersRequest by the stream, or by a call that opens one. Raises `NotAnswered`.

        above: the spans of the callers that are traced; None: that of whoever calls. take_part: see `Stream.post`.
        """
        if above is None:
            current = None if self._traces is None else self._traces.current()
            above = () if current is None else (current,)
        if self._traces is None or not above:
            return await self._post(request, timeout_s, take_part=take_part)
        with self._traced(self._traces, POST_TRANSFERS, above) as sent:
            return await self._post(request, timeout_s, sent.traceparent, take_part)

    async def _post(
        self, request: bytes, timeout_s: float, traceparent: str = "", take_part: TakePart | None = None
    ) -> PostTransfersResponse:
        stream, asked_s = self.stream, self._loop.time()
        is_large = len(request) > REQUEST_BYTES_MAX
        if stream is None or is_large:
            answer = await self._call(POST_TRANSFERS, request, timeout_s, traceparent)
            if not is_large:
                self._open_stream()
            return PostTransfersResponse.FromString(answer)
        try:
            with self._watched():
                response = await stream.post(request, timeout_s, traceparent, take_part)
        except NotAnswered as failed:
            raise self._not_answered(failed.told, asked_s) from None
        self._heard_s = self._loop.time()
        return response

    @property
    def stream(self) -> Stream | None:
        """The stream that takes posts; None while there is none that is ready."""
        return self._stream if self._stream is not None and self._stream.is_ready else None

    def _open_stream(self) -> None:
        """Open the stream in the background; after one that ended, not too soon."""
        if self._channel is None:
            return  # closed
        before, now_s = self._stream, self._loop.time()
        if before is not None and before.ended_s is None:
            return
        if before is not None and before.ended_s is not None:
            self._stream = None
            self._streams_failed = 0 if before.has_answered else self._streams_failed + 1
            doublings = min(self._streams_failed, STREAM_DOUBLINGS_MAX)
            pause_s = min(STREAM_PAUSE_FIRST_S * 2.0**doublings, STREAM_PAUSE_S_MAX) * random.uniform(0.5, 1.0)
            self._reopen_s = before.ended_s + pause_s
        if now_s >= self._reopen_s:
            self._stream = Stream(self._channel.stream_stream(STREAM_TRANSFERS)(), self._host())

    def _host(self) -> Host | None:
        """Return where the server is, where others than gRPC can connect to it."""
        found = None if GRPC_PROXY in os.environ else host_and_port(self.address)
        if found is None or (self._shown is not None and self._shown.tls is None):
            return None
        # Routers trace each post.
        return Host(found[0], None if self._shown is None else self._shown.tls, takes_leaders=self._traces is None)

    def _method(self, path: str) -> "grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]":
        found = self._methods.get(path)
        if found is None:
            # Bytes in and out: messages of a megabyte are not copied by (de)serialisers, and each call is cheaper.
            found = self._methods[path] = self._open().unary_unary(path)
        return found

    def _open(self) -> grpc.aio.Channel:
        if self._channel is None:
            if self._shown is not None and self._shown.tls is None:  # Only such credentials can carry a token.
                dispatch_tokens_to_greenlets()
            with native_threads():
                if self._shown is None:
                    self._channel = grpc.aio.insecure_channel(self.address, options=OPTIONS)
                else:
                    self.version = self._shown.version
                    self._channel = grpc.aio.secure_channel(self.address, self._shown.channel, options=OPTIONS)
                    self._look_later()
        return self._channel

    def _look_later(self) -> None:
        if self._shown is not None and self._shown.may_change:
            self._looks = self._loop.call_later(LOOK_S, self._look)

    def _look(self) -> None:
        if not self.renew():
            self._look_later()

    def _look_no_more(self) -> None:
        if self._looks is not None:
            self._looks.cancel()
            self._looks = None

    def _not_answered(self, told: Told, asked_s: float) -> NotAnswered:
        """Take in that a call failed: leave the connection if nothing comes by it any more."""
        now_s = self._loop.time()
        if told.reason or told.code is not grpc.StatusCode.DEADLINE_EXCEEDED:
            self._heard_s = now_s
            if not told.reason:
                is_renewed = self.renew()
                if not is_renewed and self._shown is not None and HUNG_UP in told.message:
                    why = self._shown.why_hung_up()
                    told = told._replace(message=f"the server {HUNG_UP}{why}") if why else told
        elif now_s - max(asked_s, self._heard_s) >= SILENT_S_MAX:
            self._leave_channel()
        return NotAnswered(told)

    def _unsent(self, error: grpc.aio.AioRpcError, channel: grpc.aio.Channel) -> Told | None:
        """Return why a call was never sent, as gRPC came to no connection; None if it may have been. The same words
        from a proxy, of its own connections, would say nothing: then there is one to the proxy."""
        said = error.details() or ""
        is_open = channel is self._channel
        if not (said.startswith(_UNCONNECTED) and is_open) or channel.get_state() is grpc.ChannelConnectivity.READY:
            return None
        told = told_by_error(error)._replace(logged="no")
        if told.message != said:
            return told  # it says what is wrong with a certificate
        return told._replace(message=f"{self.address} cannot be reached: {said.split(': ')[-1]}")

    def refused(self, told: Told, shown: int) -> Told:
        """Return why a call failed that showed this version: who was not known by it may be by a newer one."""
        if told.code is not grpc.StatusCode.UNAUTHENTICATED or self._shown is None:
            return told
        self.renew()
        return told if self._shown.version == shown else told._replace(code=grpc.StatusCode.UNAVAILABLE)

    def renew(self) -> bool:
        """Connect anew if what is shown to servers has changed since; return whether it has."""
        if self._shown is None:
            return False
        self._shown.look()
        if self._shown.version == self.version:
            return False
        self._leave_channel()
        return True

    def _leave_channel(self, grace_s: float = RETIRE_S_MAX) -> None:
        """Let what is under way end within some time, and connect anew for all else."""
        self._look_no_more()
        if self._channel is not None:
            retired = self._loop.create_task(_retire(self._channel, self._stream, grace_s))
            self._retiring.add(retired)
            retired.add_done_callback(self._retiring.discard)
            self._channel = self._stream = None
            self._methods.clear()

    async def _lives(self, within_s: float) -> bool:
        """Whether the server answers anything at all."""
        try:
            await self._method(HEALTH_CHECK)(b"", timeout=within_s)
        except grpc.aio.AioRpcError as error:
            return error.code() not in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE)
        return True

    def _cut_off(self) -> None:
        """End what is under way: nothing comes by this connection."""
        if self._stream is not None:
            self._stream.end("the server stands still")
        self._leave_channel(0.0)

    async def close(self) -> None:
        """Close the stream, then the channel; calls in flight are cancelled."""
        if self._watch is not None:
            self._watch.stop()
        self._look_no_more()
        channel, self._channel = self._channel, None
        stream, self._stream = self._stream, None
        self._methods.clear()
        if stream is not None:
            await stream.close()
        if channel is not None:
            await channel.close()
        for retired in self._retiring:
            retired.cancel()
        if self._retiring:
            await asyncio.wait(self._retiring)


async def _retire(channel: grpc.aio.Channel, stream: Stream | None, grace_s: float) -> None:
    """Close a connection that was left, once nothing is under way on it, or that takes too long."""
    with contextlib.suppress(asyncio.CancelledError):
        if stream is not None:
            await stream.close()
        await channel.close(grace_s)


class Endpoints:
    """All servers, and which of them to ask now. Lives on one event loop."""

    def __init__(self, addresses: Sequence[str], shown: Shown | None, traces: Traces | None = None) -> None:
        if not addresses:
            raise ValueError("no address given: name at least one router or node as host:port")
        self._all = [Endpoint(address, shown, traces) for address in addresses]
        for endpoint in self._all if len(addresses) > 1 else ():
            endpoint.be_watched()
        self._at = 0

    def __len__(self) -> int:
        """Return the number of servers."""
        return len(self._all)

    @property
    def current(self) -> Endpoint:
        """The server to ask now."""
        return self._all[self._at]

    def at(self, address: str) -> Endpoint:
        """Return the server at one of the addresses."""
        return next(endpoint for endpoint in self._all if endpoint.address == address)

    def leave(self, failed: Endpoint) -> None:
        """Go on to the next server, unless another call has done so already."""
        if failed is self.current:
            self._at = (self._at + 1) % len(self._all)

    async def close(self) -> None:
        """Close all channels."""
        for endpoint in self._all:
            await endpoint.close()

    async def let_go(self) -> None:
        """Close all channels, and open none before `go_on`; calls under way fail, and are asked again then."""
        for endpoint in self._all:
            endpoint.may_connect.clear()
        await self.close()

    def go_on(self) -> None:
        """Open channels as needed."""
        for endpoint in self._all:
            endpoint.may_connect.set()


def addresses_of(addresses: str | Sequence[str]) -> tuple[str, ...]:
    """Return addresses given as "host:port", as several with commas between, or as a sequence; raises ValueError."""
    if isinstance(addresses, str):
        addresses = addresses.split(",")
    found = tuple(address.strip() for address in addresses if address.strip())
    for address in found:
        if _WITH_PORT.fullmatch(address) is None and not address.startswith(_NAMED_BY_SCHEME):
            # Else gRPC would ask port 443, or resolve for as long as the caller waits.
            raise ValueError(f"{address!r} is no address: write host:port, such as 127.0.0.1:7000")
    return found


def host_and_port(address: str) -> tuple[str, int] | None:
    """Return the parts of "host:port"; None of an address that only gRPC knows how to reach."""
    found = _WITH_PORT.fullmatch(address)
    return None if found is None else (found[1].strip("[]"), int(found[2]))
