"""Gives a job an asyncio client for the command's cluster, and converts the client's errors."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import click

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.common.tenant_clients import AsyncTenantClient
from operations.files.errors import MatchingError
from postingengine import AsyncClient, Fault, InvalidRequest, NotAllowed

_LOOP_META_KEY: Final = f"{__name__}.loop"


def with_client(
    server: Server, operation: Callable[[AsyncClient], Any], client_type: type[AsyncClient] = AsyncClient
) -> Any:
    """Run an async function with a client for the server's cluster, and return its result.

    Failures raise `EngineStopped`.
    """

    async def run() -> Any:
        async with client_type(server.address, credentials=server.identity, timeout_s=server.deadline_s) as client:
            return await operation(client)

    server.verify_cluster()
    if server.is_tenant:
        client_type = _adapt_to_tenant(client_type)
    # Use one event loop per command, because gRPC prints a traceback if a new loop finds leftovers of an earlier one.
    context = click.get_current_context().find_root()
    if _LOOP_META_KEY not in context.meta:
        context.meta[_LOOP_META_KEY] = context.with_resource(asyncio.Runner())
    with translate_job_errors(server):
        return context.meta[_LOOP_META_KEY].run(run())


def _adapt_to_tenant(client_type: type[AsyncClient]) -> type[AsyncClient]:
    return type(client_type.__name__, (AsyncTenantClient, client_type), {})


@contextmanager
def translate_job_errors(server: Server) -> Iterator[None]:
    """Convert job and client errors to `EngineStopped` with a one-sentence message."""
    try:
        yield
    except MatchingError as error:
        raise EngineStopped(ExitCode.REFUSED, str(error)) from error
    except (InvalidRequest, NotAllowed) as fault:
        raise EngineStopped(ExitCode.REFUSED, f"{server.address} refused: {fault}") from fault
    except Fault as fault:
        message = f"{server.address} did not answer all requests: {fault.told.message}"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{message}; run the same command again to continue") from fault
