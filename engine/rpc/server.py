"""The gRPC server of nodes and routers: bytes in, bytes out, faults as statuses.

The generated registration would parse and serialise every message inside gRPC, where a malformed one becomes INTERNAL.
Here each handler gets the bytes: bulk calls keep them as they are, all others are parsed with a fault of their own.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple, TypeAlias

import grpc
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from engine.rpc.faults import (
    BUG,
    GIVEN_UP,
    CallFailed,
    Fault,
    abort,
    overloaded,
    time_to_answer_s,
    too_large,
    unreadable,
)
from engine.rpc.process import process as open_files
from engine.rpc.read_admission import Line, line_of
from engine.rpc.security.mixed_tls_port import BothPorts
from engine.rpc.sockets import GONE_S, HANDSHAKE_S_MAX, address_in_use

LOG: Final = logging.getLogger(__name__)

REQUEST_BYTES_MAX: Final = 8 << 20
"""The same for nodes and routers, which hand requests on: above 8190 items with the longest texts."""
MESSAGE_BYTES_MAX: Final = 2 * REQUEST_BYTES_MAX
"""gRPC's own bound, above ours: what is larger gets gRPC's status, without our ErrorInfo."""
CONCURRENT_STREAMS_MAX: Final = 8192
"""Of one connection; above `calls_max`, so that it is our own refusal, with its ErrorInfo, that a caller meets."""
KEEPALIVE_MS: Final = 10_000
PINGS_APART_MS_MIN: Final = 5_000
"""A caller that pings more often is disconnected."""
CALLERS_FEW: Final = 800
"""The usual limit of 1024 open files leaves more."""
OPTIONS: Final = (
    ("grpc.max_concurrent_streams", CONCURRENT_STREAMS_MAX),
    # Calls that Python has not taken yet: from 1000 on gRPC would end some as CANCELLED, without a word.
    ("grpc.server.max_pending_requests", CONCURRENT_STREAMS_MAX),
    ("grpc.server.max_pending_requests_hard_limit", 2 * CONCURRENT_STREAMS_MAX),
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.http2.ping_timeout_ms", int(1000 * GONE_S)),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", PINGS_APART_MS_MIN),
    ("grpc.keepalive_permit_without_calls", 1),
)

Context: TypeAlias = "grpc.aio.ServicerContext[bytes, bytes]"
Unary: TypeAlias = Callable[[bytes, Context], Awaitable[bytes]]
Wrap: TypeAlias = Callable[[str, Unary], Unary]
"""Takes the path of a method, `/service/name`, and the method."""
Stream: TypeAlias = Callable[[Context], Awaitable[None]]
Handlers: TypeAlias = "dict[str, grpc.RpcMethodHandler[bytes, bytes]]"
"""gRPC's handlers of a service, by the name of the method."""
Watch: TypeAlias = Callable[[float, Fault | None, bytes, Context], None]
"""Hears of each request of a method once it is over: when it began (`time.perf_counter`), why it has no answer."""


class Calls:
    """How many calls are served at a time, bounded."""

    def __init__(self, calls_max: int) -> None:
        self._calls_max = calls_max
        self.running = self.refused = 0
        """Being served now, and refused for overload so far."""

    def enter(self) -> None:
        """Count one in; raises `CallFailed` (RESOURCE_EXHAUSTED) above the bound."""
        if self.running >= self._calls_max:
            self.refused += 1
            raise CallFailed(overloaded(f"{self.running} calls are being served, the most allowed; slow down"))
        self.running += 1

    def leave(self) -> None:
        """Count one out."""
        self.running -= 1


class Service(NamedTuple):
    """A service of the contract and what serves it.

    `raw` methods take and return bytes; all others take and return messages. Streams are always raw: `(context)`.
    """

    descriptor: ServiceDescriptor
    servicer: object
    raw: frozenset[str] = frozenset()


class Server:
    """A gRPC server on one address, with health and reflection."""

    def __init__(
        self,
        address: str,
        services: Mapping[str, Handlers],
        *,
        credentials: grpc.ServerCredentials | None = None,
        other_ports: Mapping[str, grpc.ServerCredentials] | None = None,
        takes_plain: bool = False,
        joins: bool = False,
    ) -> None:
        """`services` by their full names; in plain text without credentials. Nothing listens before `start`.

        other_ports: at which the same is served to callers of another kind; takes_plain: given credentials, also who
        does without; joins: whether to listen also where another process does that lets others in.
        """
        self._names, self._ports = tuple(services), {address: credentials, **(other_ports or {})}
        self.services = services
        self._both: BothPorts | None = None
        if takes_plain and credentials is not None:
            self._both = BothPorts(address, joins=joins)
            self._ports = {self._both.tls: credentials, self._both.plain: None, **(other_ports or {})}
        # gRPC's default would let any two processes share a port, and each get half of the calls.
        options = (*options_at(address), ("grpc.so_reuseport", int(joins)))
        if credentials is not None:
            options += (("grpc.server_handshake_timeout_ms", int(HANDSHAKE_S_MAX * 1000)),)
        self._server = grpc.aio.server(options=options)
        self._health = health.aio.HealthServicer()
        self._server.add_generic_rpc_handlers(
            tuple(grpc.method_handlers_generic_handler(name, handlers) for name, handlers in services.items())
        )
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)
        reflection.enable_server_reflection((*self._names, health.SERVICE_NAME, reflection.SERVICE_NAME), self._server)

    async def start(self) -> None:
        """Listen; raises `EngineStopped` (ADDRESS_IN_USE). Health checks learn to wait for `ready`."""
        await self._health.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
        for address, credentials in self._ports.items():
            try:
                if credentials is None:
                    self._server.add_insecure_port(address)
                else:
                    self._server.add_secure_port(address, credentials)
            except RuntimeError as error:
                raise address_in_use(address) from error
        await self._server.start()
        if self._both is not None:
            await self._both.start()

    async def ready(self) -> None:
        """Tell health checks to send calls here."""
        for name in ("", *self._names):
            await self._health.set(name, health_pb2.HealthCheckResponse.SERVING)

    async def tell(self, name: str, *, holds: bool) -> None:
        """Answer health checks that ask for `name`, which is no service but something that may hold."""
        told = health_pb2.HealthCheckResponse
        await self._health.set(name, told.SERVING if holds else told.NOT_SERVING)

    async def leave(self) -> None:
        """Tell health checks, for good, to send no more calls; those that come are served until `stop`."""
        await self._health.enter_graceful_shutdown()

    async def stop(self, grace_s: float) -> None:
        """Take no new calls; let those that run end within `grace_s`."""
        if self._both is not None:
            await self._both.stop()
        await self._server.stop(grace_s)


def options_at(address: str) -> tuple[tuple[str, int], ...]:
    """Return the options of the server at an address: no more callers than leave this process files to open."""
    callers_max = open_files.connections_max()
    if callers_max < CALLERS_FEW:
        LOG.warning(
            "this process may open %d files, so that at most %d callers can be connected to %s at a time: raise the"
            " limit by `ulimit -n`, or LimitNOFILE= of systemd",
            open_files.limit(),
            callers_max,
            address,
        )
    return (
        *OPTIONS,
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_allowed_incoming_connections", callers_max),
    )


def method_handlers(service: Service, calls: Calls, wrap: Wrap | None = None) -> Handlers:
    """Return gRPC's handlers of all methods of a service, each wrapped where there is something to wrap it in."""
    handlers: Handlers = {}
    for method in service.descriptor.methods:
        if not hasattr(service.servicer, method.name):
            continue  # gRPC says UNIMPLEMENTED, as an older node would
        behaviour = getattr(service.servicer, method.name)
        if method.client_streaming:
            handlers[method.name] = grpc.stream_stream_rpc_method_handler(streaming(behaviour))
        else:
            over_bytes = behaviour_of(service, method.name)
            if wrap is not None:
                over_bytes = wrap(f"/{service.descriptor.full_name}/{method.name}", over_bytes)
            handlers[method.name] = grpc.unary_unary_rpc_method_handler(
                counted(over_bytes, calls, line=line_of(method.name))
            )
    return handlers


def behaviour_of(service: Service, name: str) -> Unary:
    """Return a method over bytes, raw or not; it raises `CallFailed`."""
    behaviour: Unary = getattr(service.servicer, name)
    if name in service.raw:
        return behaviour
    return _parsed(
        getattr(service.servicer, name), GetMessageClass(service.descriptor.methods_by_name[name].input_type)
    )


def deadline_s(context: Context, default_s: float) -> float:
    """Return until when to answer the call, on the loop's clock: a little before its deadline, or `default_s` from now
    if the caller set none."""
    remaining_s = context.time_remaining()
    left_s = default_s if remaining_s is None else time_to_answer_s(remaining_s)
    return asyncio.get_running_loop().time() + left_s


def _parsed(behaviour: Callable[[Message, Context], Awaitable[Message]], kind: type[Message]) -> Unary:
    async def call(data: bytes, context: Context) -> bytes:
        try:
            request = kind.FromString(data)
        except DecodeError as error:
            raise CallFailed(unreadable(kind.DESCRIPTOR.name)) from error
        return (await behaviour(request, context)).SerializeToString()

    return call


def counted(behaviour: Unary, calls: Calls, watch: Watch | None = None, line: Line | None = None) -> Unary:
    """Return gRPC's behaviour of a method: bounded by `calls`, its `CallFailed` turned into the call's status. `line`:
    where requests wait for their turn."""

    async def call(data: bytes, context: Context) -> bytes:
        began_s = time.perf_counter()
        fault: Fault | None = BUG
        try:
            if len(data) > REQUEST_BYTES_MAX:
                raise CallFailed(too_large(len(data), REQUEST_BYTES_MAX))
            calls.enter()
            place = None
            try:
                place = None if line is None else await line.enter()
                answer = await behaviour(data, context)
                fault = None
                return answer
            finally:
                calls.leave()
                if place is not None:
                    place.leave()
        except CallFailed as failed:
            fault = failed.fault
            await abort(context, fault)
            raise
        except asyncio.CancelledError:
            fault = GIVEN_UP
            raise
        finally:
            if watch is not None:
                watch(began_s, fault, data, context)

    return call


def streaming(behaviour: Stream) -> "Callable[[object, Context], Awaitable[None]]":
    """Return gRPC's behaviour of a stream, its `CallFailed` turned into the call's status.

    It counts for no call: an open stream may be idle, and what comes by it is counted one by one.
    """

    async def call(_: object, context: Context) -> None:
        try:
            await behaviour(context)
        except CallFailed as failed:
            await abort(context, failed.fault)
            raise

    return call


# What health checks may ask for besides whether a process serves.

CAUGHT_UP: Final = "caught-up"
"""Whether a replica has what its group has, in the place of a service's name."""
LEADS: Final = "leads"
"""Whether it leads its group."""
NEEDS: Final = "needs/"
"""Before a replica's name: whether this one leads, and would have no majority without that, as others are no help."""
