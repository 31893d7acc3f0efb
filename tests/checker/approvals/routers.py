"""Lets simulated routers serve proposals to authenticated callers."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from typing import Any
from unittest import mock

import grpc

from engine.access.authorization import ADMIN_PREFIX, AccessControl
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.access.callers import CallerIdentity, FixedCaller, _SecuredMethod
from engine.rpc.grpc.server import CallLimiter, wrap_unary_handler
from engine.rpc.tls.certificates import client_name, spiffe_uri
from router.admin.administration import AdminHandlers
from router.approvals.handlers import ProposalHandlers
from tests.simulation.groups.node import RouterNode
from tests.simulation.groups.wire import Endpoint


class Caller(StrEnum):
    """The callers of proposals."""

    MAKER = auto()
    """Has every role with approval, and may approve the proposals of others."""
    CHECKER = auto()
    SERVER = auto()
    """Holds a router's key."""


def name_caller(cluster_id: str, caller: str) -> str:
    """Return the name in a caller's certificate, which a restore changes."""
    return spiffe_uri(cluster_id, client_name(caller))


def find_address(router: str, caller: Caller) -> str:
    """Return the address at which a router serves one caller."""
    return f"{router} for {caller}"


@contextmanager
def serve_proposals() -> Iterator[None]:
    """Give each router that starts inside the block an address per caller, and its background task for proposals."""
    run_router = RouterNode._run

    async def start_router(router: RouterNode, process: Any) -> None:
        await run_router(router, process)
        directory, config = router.posting.directory, router.config
        admin = AdminHandlers(directory, config.limits)
        proposals = ProposalHandlers(
            directory, admin.settings, router.wire.endpoints[router.name]._handlers, router.groups
        )
        access = AccessControl(config.cluster_id, lambda: directory.roles)
        rules = CallerRules(access, CallerLimits(config.limits, router.wire.loop.time))
        for caller in Caller:
            identity = FixedCaller(CallerIdentity(name_caller(config.cluster_id, caller), caller is Caller.SERVER))
            handlers = {}
            for rpc, handler in (admin.handlers() | proposals.handlers()).items():
                method = grpc.unary_unary_rpc_method_handler(wrap_unary_handler(handler, CallLimiter(1000)))
                handlers[rpc] = _SecuredMethod(ADMIN_PREFIX + rpc, method, None, identity, rules).call
            router.wire.endpoints[find_address(router.name, caller)] = Endpoint(process, handlers)
        asyncio.get_running_loop().create_task(proposals.finish_periodically())

    with mock.patch.object(RouterNode, "_run", start_router):
        yield
