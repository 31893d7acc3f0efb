"""Lets simulated routers serve proposals to authenticated callers."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from typing import Any, Final
from unittest import mock

import grpc
from msgspec.structs import replace

from engine.access.authorization import ADMIN_PREFIX, POSTING_PREFIX, AccessControl
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.access.callers import CallerIdentity, FixedCaller, _SecuredMethod
from engine.access.owner_directory import OwnerDirectory
from engine.core.roles import Policy, Roles
from engine.rpc.grpc.server import CallLimiter, wrap_unary_handler
from engine.rpc.tls.certificates import client_name, spiffe_uri
from router.admin.administration import AdminHandlers
from router.approvals.handlers import ProposalHandlers
from tests.simulation.groups.node import RouterNode
from tests.simulation.groups.wire import Endpoint

_POST_TRANSFERS: Final = f"{POSTING_PREFIX}PostTransfers"
_POSTING_ROLES: Final[list[Roles | None]] = [None]


class Caller(StrEnum):
    """The callers of proposals."""

    MAKER = auto()
    """Has every role with approval, and may approve the proposals of others."""
    CHECKER = auto()
    TELLER = auto()
    """May post alone up to a threshold."""
    SERVER = auto()
    """Holds a router's key."""


def name_caller(cluster_id: str, caller: str) -> str:
    """Return the name in a caller's certificate, which a restore changes."""
    return spiffe_uri(cluster_id, client_name(caller))


def find_address(router: str, caller: Caller) -> str:
    """Return the address at which a router serves one caller."""
    return f"{router} for {caller}"


def enforce_for_postings(roles: Roles) -> None:
    """Make the routers check their callers' transfers, because a simulated node sends no roles to a router."""
    _POSTING_ROLES[0] = replace(roles, policy=Policy.ENFORCED)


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
        enforced = AccessControl(config.cluster_id, lambda: _POSTING_ROLES[0])
        owners = OwnerDirectory(router.posting.add_balances.__self__.read, enforced.owner_numbers)
        post_rules = CallerRules(enforced, CallerLimits(config.limits, router.wire.loop.time), owners)
        post = grpc.unary_unary_rpc_method_handler(router.wire.endpoints[router.name]._handlers["PostTransfers"])
        for caller in Caller:
            identity = FixedCaller(CallerIdentity(name_caller(config.cluster_id, caller), caller is Caller.SERVER))
            handlers = {"PostTransfers": _SecuredMethod(_POST_TRANSFERS, post, None, identity, post_rules).call}
            for rpc, handler in (admin.handlers() | proposals.handlers()).items():
                method = grpc.unary_unary_rpc_method_handler(wrap_unary_handler(handler, CallLimiter(1000)))
                handlers[rpc] = _SecuredMethod(ADMIN_PREFIX + rpc, method, None, identity, rules).call
            router.wire.endpoints[find_address(router.name, caller)] = Endpoint(process, handlers)
        asyncio.get_running_loop().create_task(proposals.finish_periodically())

    with mock.patch.object(RouterNode, "_run", start_router):
        yield
