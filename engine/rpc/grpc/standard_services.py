"""Serves gRPC's standard health and reflection services with handlers that take bytes."""

from collections.abc import AsyncIterator, Iterable
from typing import Any, Final

import grpc
from grpc_health.v1 import health
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest

from engine.rpc.faults import CallFailed, abort, parse_request

SERVICE_NAMES: Final = (health.SERVICE_NAME, reflection.SERVICE_NAME)


class _StatusWriter:
    """The context of the health service's `Watch`, which writes messages."""

    def __init__(self, context: Any) -> None:
        self._context = context

    async def write(self, status: HealthCheckResponse) -> None:
        await self._context.write(status.SerializeToString())


class StandardServices:
    """The health and reflection services of one server."""

    def __init__(self, service_names: Iterable[str]) -> None:
        self.health: Any = health.aio.HealthServicer()
        self.health_metadata: tuple[tuple[str, str], ...] = ()
        """The response headers of every health check."""
        self._reflection: Any = reflection.aio.ReflectionServicer((*service_names, *SERVICE_NAMES))

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[bytes, bytes]]:
        """Return the handlers by method path."""
        return {
            f"/{health.SERVICE_NAME}/Check": grpc.unary_unary_rpc_method_handler(self._check),
            f"/{health.SERVICE_NAME}/Watch": grpc.unary_stream_rpc_method_handler(self._watch),
            f"/{reflection.SERVICE_NAME}/ServerReflectionInfo": grpc.stream_stream_rpc_method_handler(self._reflect),
        }

    async def _check(self, request: bytes, context: Any) -> bytes:
        if self.health_metadata:
            await context.send_initial_metadata(self.health_metadata)
        return bytes(
            (await self.health.Check(await _parse(HealthCheckRequest, request, context), context)).SerializeToString()
        )

    async def _watch(self, request: bytes, context: Any) -> None:
        await self.health.Watch(await _parse(HealthCheckRequest, request, context), _StatusWriter(context))

    async def _reflect(self, _: object, context: Any) -> None:
        async def read_requests() -> AsyncIterator[object]:
            while isinstance(request := await context.read(), bytes):
                yield await _parse(ServerReflectionRequest, request, context)

        async for response in self._reflection.ServerReflectionInfo(read_requests(), context):
            await context.write(response.SerializeToString())


async def _parse(request_type: Any, request: bytes, context: Any) -> Any:
    try:
        return parse_request(request_type, request)
    except CallFailed as error:
        await abort(context, error.fault)
        raise
