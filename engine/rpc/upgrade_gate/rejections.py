"""Recognizes the releases that report no level to other groups by the way in which they reject a request."""

import asyncio
from typing import Final

import grpc

from engine.core.request_faults import Fault as RequestFault
from engine.rpc.faults import Fault, Reason, unavailable
from engine.rpc.group_client import GroupClient

PROBE_TIMEOUT_S: Final = 0.3
_OUTDATED_GROUP_REASONS: Final = frozenset(
    (
        *(Reason.PLAN_DIFFERS, Reason.STEPS_UNREADABLE, RequestFault.FLAG_UNKNOWN.name),
        *(RequestFault.BALANCING_IN_CHAIN.name, RequestFault.BALANCING_OF_WRONG_KIND.name),
    )
)
"""The reasons with which a group rejects a resolved plan or a variable leg until all of its replicas are upgraded."""


def means_runs_unsupported(fault: Fault) -> bool:
    """Return whether a group rejected runs because its leader or another of its replicas runs an earlier release."""
    return fault.reason in (Reason.STEPS_UNREADABLE, Reason.CALL_UNKNOWN)


def means_plan_unsupported(fault: Fault) -> bool:
    """Return whether a group rejected a query because one of its replicas cannot apply the plan or its legs."""
    return fault.reason in _OUTDATED_GROUP_REASONS


async def probe_cutover_support(client: GroupClient, method: str, request: bytes) -> Fault | None:
    """Send a harmless cutover request to a group's followers, and return a fault if one of them cannot decode it.

    An unreachable old replica is not detected. It stops at the first cutover record until it is upgraded.
    """
    followers = [address for address in client.addresses if address != client.leader]
    calls = (client.call_replica(address, method, request, PROBE_TIMEOUT_S) for address in followers)
    for address, response in zip(followers, await asyncio.gather(*calls, return_exceptions=True), strict=True):
        if isinstance(response, grpc.aio.AioRpcError) and response.code() is grpc.StatusCode.INVALID_ARGUMENT:
            message = (
                f"the replica of group {client.group} at {address} runs an earlier release: upgrade all replicas "
                "before a group is added"
            )
            return unavailable(Reason.CALL_UNKNOWN, message)
    return None
