"""Sends an import's requests over the client library's connections, and converts the faults that end the import."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from operator import attrgetter
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import build_size_limit_error, format_status
from postingengine import Fault
from postingengine.certificates import Shown
from postingengine.common import wire
from postingengine.common.faults import MESSAGE_TOO_LARGE
from postingengine.faults import decode_status
from postingengine.sending.balancer import Endpoints
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.retry import Attempts
from postingengine.sending.stream import AttemptFailed
from postingengine.v1.account_pb2 import Account, AccountAnswer, AccountResult
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    GetAccountsRequest,
    GetAccountsResponse,
)

FIRST_ATTEMPT_S: Final = 30.0
"""Timeout for the first attempt of a call. It is long, because an audit reads every account."""
RETRY_TIMEOUT_S: Final = 120.0
"""How long a request is retried before the import stops. Running the import again resumes it."""


@asynccontextmanager
async def connect(address: str, identity: Shown | None = None) -> AsyncIterator[Endpoints]:
    """Open a connection to a router or node."""
    endpoints = Endpoints([address], identity, spread_load=False)
    try:
        yield endpoints
    finally:
        await endpoints.close()


async def call_engine[Response: Message](
    endpoints: Endpoints,
    path: str,
    request: Message,
    kind: type[Response],
    items: Callable[[Response], Sequence[Any]] = lambda _: (),
) -> Response:
    """Call an idempotent RPC with the client's retries. Raise `EngineStopped` on a permanent failure or timeout.

    `items` extracts the results within the response, each of which can fail separately. NOT_FOUND does not count as a
    failure.
    """

    async def attempt(endpoint: Endpoint, _: int, timeout_s: float) -> Response:
        response = kind.FromString(await endpoint.call(path, request.SerializeToString(), timeout_s))
        for item in items(response):
            if item.HasField("fault") and item.fault.code != grpc.StatusCode.NOT_FOUND.value[0]:
                raise AttemptFailed(decode_status(item.fault))
        return response

    deadline_s = asyncio.get_running_loop().time() + RETRY_TIMEOUT_S
    try:
        return await Attempts(endpoints, deadline_s, changes=False, first_attempt_s=FIRST_ATTEMPT_S).run(attempt)
    except Fault as fault:
        raise build_import_error(fault, "the import cannot continue", RETRY_TIMEOUT_S) from fault


async def read_account_answers(endpoints: Endpoints, ids: Sequence[bytes]) -> Sequence[AccountAnswer]:
    """Read one batch of accounts. The answer for an unknown account has no `state`. Raise `EngineStopped`."""
    request = GetAccountsRequest(ids=ids)
    response = await call_engine(endpoints, wire.GET_ACCOUNTS, request, GetAccountsResponse, attrgetter("accounts"))
    return response.accounts


async def create_accounts(endpoints: Endpoints, accounts: Sequence[Account]) -> Sequence[AccountResult]:
    """Create one batch of accounts, and return their results. Raise `EngineStopped`."""
    request = CreateAccountsRequest(accounts=accounts)
    reply = await call_engine(endpoints, wire.CREATE_ACCOUNTS, request, CreateAccountsResponse, attrgetter("results"))
    return reply.results


def build_import_error(fault: Fault, rejection: str, timeout_s: float) -> EngineStopped:
    """Build the error that ends an import. `rejection` starts the message if the fault is permanent."""
    if fault.reason == MESSAGE_TOO_LARGE:
        return build_size_limit_error("the import stopped, and it resumes when you start it again", fault.told)
    cause = format_status(fault.told)
    if fault.told.is_transient:
        advice = "start the import again, and it resumes where it stopped"
        message = f"no answer from the cluster within {timeout_s:g} s: {advice} ({cause})"
        return EngineStopped(ExitCode.UNREACHABLE, message)
    advice = "fix that cause and start the import again, which resumes where it stopped"
    return EngineStopped(ExitCode.REFUSED, f"{rejection}: {cause}; {advice}")
