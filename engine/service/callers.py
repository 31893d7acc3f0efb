"""Parses request metadata: the original caller, and the placement epoch by which the request was routed."""

import asyncio
from functools import lru_cache
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from engine.access.callers import get_caller_identity
from engine.core.bounds import IDENTITY_BYTES_MAX
from engine.core.settings import ChainRouting
from engine.reading.home_records import needs_other_groups
from engine.rpc.faults import (
    FAILED_PRECONDITION,
    IDS_NOT_CLAIMED,
    CallFailed,
    Fault,
    Reason,
    stale_placement,
    unavailable,
)
from engine.rpc.groups.group_client import (
    CALLER_KEY,
    EPOCH_KEY,
    FROM_SERVER,
    IDS_CLAIMED,
    PLAN_FLAGS_KEY,
    RESENDS_WAITING,
    SEARCHES_ORIGINALS,
    SNAPSHOT_TIME_KEY,
    is_read_only,
)
from engine.rpc.grpc.server import Context, HandlerDecorator, UnaryHandler
from engine.rpc.tcp_transport.frames import Metadata
from engine.rpc.tcp_transport.server import TransportCallContext
from engine.service.pipeline.write import Caller, RouteCheck
from engine.service.replica import Replica
from postingengine.common.read_frames import READ_PATHS

ROUTER_OUTDATED: Final = stale_placement(
    "this cluster has turned on chain routing, and the router has not learned that yet; retry with the same ids"
)
ROUTERS_NAMED_MAX: Final = 5
METADATA_CACHE_SIZE: Final = 256
"""Size of the cache of parsed metadata. A router sends identical metadata with each request of a caller."""


class RequestMetadata(NamedTuple):
    """The metadata that a router sends with a request. The fields are empty for callers that use no router."""

    identity: str
    """The caller on whose behalf the router sends the request."""
    epoch: int | None
    """The version of the account-to-group placement by which the router chose this group."""
    snapshot_ns: int
    """The point in time for a consistent read across groups, or 0 to read the current state."""
    resends_waiting: bool = False
    """Whether the router retries the transfers that wait behind an underfunded bucket. See `RESENDS_WAITING`."""
    has_claimed_ids: bool = False
    """Whether the router has claimed the ids of the request's transfers. See `IDS_CLAIMED`."""
    searches_originals: bool = False
    """Whether the router knows of chain routing. See `SEARCHES_ORIGINALS`."""
    plan_flags: int = 0
    """The bits of `engine.core.replanning.PlanFlag` for the request's transfers."""


class AddressedRequest(Protocol):
    """A request that names the cluster and the group for which it is meant."""

    cluster_id: str
    group: int


def parse_request_metadata(context: Context) -> RequestMetadata:
    """Parse the metadata of a call."""
    return _parse_metadata(tuple(context.invocation_metadata() or ()))


def caller_identity(context: Context) -> str:
    """Return the caller that the router named, or else the call's peer address."""
    return parse_request_metadata(context).identity or peer_address(context)


def name_sender(sender: RequestMetadata, context: Context) -> str:
    """Return the name by which turns await a sender: the caller that a router has named, or else the connection."""
    return context.peer() if sender.epoch is None else sender.identity


def is_forwarded(sender: RequestMetadata, context: Context) -> bool:
    """Return whether a router of any release sent the request on behalf of its own caller."""
    identity = get_caller_identity(context)
    return bool(sender.identity) if identity is None else identity.is_member


def peer_address(context: Context) -> str:
    """Return the call's peer address, truncated to fit in a log record."""
    return context.peer()[:IDENTITY_BYTES_MAX]


def truncate_identity(text: str) -> str:
    """Truncate a text to the size of a caller identity in a log record."""
    return text.encode()[:IDENTITY_BYTES_MAX].decode(errors="ignore")


def require_same_group(cluster_id: str, group: int, replica: Replica) -> None:
    """Raise `CallFailed` (CLUSTER_DIFFERS) if a server's request is meant for another cluster or group."""
    identity = replica.identity
    if cluster_id != identity.config.cluster_id:
        message = f"this request is for cluster {cluster_id}, but this node belongs to another cluster"
    elif group != identity.group:
        message = f"this node serves group {identity.group}, not group {group}"
    else:
        return
    raise CallFailed(
        Fault(FAILED_PRECONDITION, Reason.CLUSTER_DIFFERS, f"{message}; compare the cluster.yml of both processes")
    )


def require_placement(sender: RequestMetadata, replica: Replica) -> None:
    """Raise `CallFailed` if the router routed this request by an older account placement than this group has."""
    if sender.epoch is not None:
        require_epoch(sender.epoch, replica)


def check_router(sender: RequestMetadata, replica: Replica) -> None:
    """Raise `CallFailed` (PLACEMENT_STALE) if a batch's router is outdated."""
    if sender.epoch is not None:
        require_current_router(sender.epoch, sender, replica)


def choose_route_check(replica: Replica) -> RouteCheck:
    """Return whether the route rule can redirect the rows of a call that arrives now."""
    return RouteCheck.IN_KERNEL if _has_other_groups(replica) else RouteCheck.NONE


def _has_other_groups(replica: Replica) -> bool:
    ledger_state = replica.machine.ledger_state
    return bool(ledger_state.placement_hash) or ledger_state.is_source_copy


def bind_to_placement(caller: Caller, replica: Replica) -> Caller:
    """Return the caller of transfers or account commands, with its route check and a placement epoch.

    The given `caller.epoch` is None unless the sender is a router. Any other call gets this group's epoch, so that a
    cutover rejects the call instead of letting it into the log without a route check.
    """
    epoch, is_router = caller.epoch or replica.placement_epoch, caller.epoch is not None
    route_check = choose_route_check(replica)
    if route_check is RouteCheck.NONE and epoch > replica.placement_epoch:
        epoch = replica.placement_epoch  # Only this group can make the next cutover, so the sender's epoch is wrong.
    return replace(caller, epoch=epoch, route_check=route_check, is_router=is_router)


def build_router_fault(replica: Replica, reason: Reason = Reason.ROUTER_REQUIRED) -> Fault:
    """Return the retryable fault for a caller's request that needs other groups. It names the cluster's routers."""
    message = f"this node belongs to group {replica.identity.group}, which cannot serve the request alone: send it"
    return _name_routers(replica, reason, message)


def build_owner_fault(replica: Replica) -> Fault:
    """Return the retryable fault for a caller whose request needs a grant for an owner. It names the routers."""
    return _name_routers(
        replica, Reason.ROUTER_REQUIRED, "a node cannot check roles that are limited to owners: send the request"
    )


def _name_routers(replica: Replica, reason: Reason, message: str) -> Fault:
    routers = ", ".join(router.grpc for router in replica.identity.config.routers[:ROUTERS_NAMED_MAX])
    return unavailable(reason, f"{message} to a router" + f" ({routers})" * bool(routers))


def require_current_router(epoch: int, sender: RequestMetadata, replica: Replica) -> None:
    """Raise `CallFailed` (PLACEMENT_STALE) if a router has an old placement `epoch`, or has missed chain routing."""
    require_epoch(epoch, replica)
    if not sender.searches_originals and get_chain_routing(replica):
        raise CallFailed(ROUTER_OUTDATED)


def get_chain_routing(replica: Replica) -> ChainRouting:
    """Return the stage of chain routing that this group must enforce, which is OFF until it has a bucket."""
    return replica.settings().chain_routing if replica.recalls.buckets.has_buckets else ChainRouting.OFF


def must_check_ids(sender: RequestMetadata, replica: Replica) -> bool:
    """Return whether this group must check that a sender's ids have no claims. Raises `CallFailed` if it cannot yet.

    A cluster's only group needs no claims, because it sees every id, and every later group copies its journal.
    """
    settings = replica.machine.ledger_state.settings
    if sender.has_claimed_ids or settings is None or not (settings.unique_ids or replica.identity.config.unique_ids):
        return False
    if settings.only_group == replica.identity.group:
        return False
    if not settings.unique_ids:
        raise CallFailed(IDS_NOT_CLAIMED)
    return True


def require_epoch(epoch: int, replica: Replica) -> None:
    """Raise `CallFailed` (ABORTED, PLACEMENT_STALE) if `epoch`, a version of the account placement, is older than this
    group's.
    """
    own_epoch = replica.settings().placement_epoch
    if epoch < own_epoch:
        message = f"placement epoch {epoch} is old, and the current one is {own_epoch}; refresh the placement and retry"
        raise CallFailed(stale_placement(message))


@lru_cache(METADATA_CACHE_SIZE)
def _parse_metadata(metadata: Metadata) -> RequestMetadata:
    headers: dict[str, str] = {}
    for key, value in metadata:
        if isinstance(value, str):
            headers.setdefault(key, value)
    epoch, snapshot_time = headers.get(EPOCH_KEY, ""), headers.get(SNAPSHOT_TIME_KEY, "")
    return RequestMetadata(
        truncate_identity(headers.get(CALLER_KEY, "")),
        int(epoch) if epoch.isdecimal() and len(epoch) < len(str(1 << 64)) else None,
        int(snapshot_time) if snapshot_time.isdecimal() and len(snapshot_time) < len(str(1 << 64)) else 0,
        RESENDS_WAITING[0] in headers,
        IDS_CLAIMED[0] in headers,
        SEARCHES_ORIGINALS[0] in headers,
        int(plan_flags) if (plan_flags := headers.get(PLAN_FLAGS_KEY, "")[:3]).isdecimal() else 0,
    )


# A read is served under the placement epoch that its sender names, because the sender sums several groups' responses.
#
# Groups learn of a cutover one after another. Mixing responses from before and after it would count the moved accounts
# twice or not at all.

EPOCH_WAIT_S_MAX: Final = 2.0
"""How long a read waits for this group to learn the version of the account placement that the sender used.

After this time the group serves the read anyway. That is safe because a group knows immediately if its own accounts
move.
"""
EPOCH_POLL_INTERVAL_S: Final = 0.01
_ROUTED_READS: Final = frozenset(path.rpartition("/")[2] for path in READ_PATHS)


def with_placement_check(replica: Replica, wrap: HandlerDecorator) -> HandlerDecorator:
    """Extend the RPC handler decorator `wrap` to protect reads from concurrent resharding.

    If accounts move between groups during a read, the read is repeated or refused. A caller that bypasses the routers
    gets a retryable fault instead of a response that needs other groups.
    """
    return lambda path, handler: wrap(path, _wrap_read(replica, path, handler) if is_read_only(path) else handler)


def _is_servers_read(sender: RequestMetadata, context: Context) -> bool:
    """Return whether a read comes from a router or a node, which combines the responses of several groups."""
    if (identity := get_caller_identity(context)) is not None:
        return identity.is_member
    if isinstance(context, TransportCallContext) or FROM_SERVER in (context.invocation_metadata() or ()):
        return True
    return bool(sender.identity)


def _wrap_read(replica: Replica, path: str, read: UnaryHandler) -> UnaryHandler:
    rpc = path.rpartition("/")[2]

    async def read_for_caller(data: bytes, context: Context) -> bytes:
        try:
            response = await read(data, context)
        except CallFailed as error:
            if error.fault.reason != Reason.TRANSFER_NOT_FOUND or not _has_other_groups(replica):
                raise
            raise CallFailed(build_router_fault(replica)) from None
        if _has_other_groups(replica) and needs_other_groups(rpc, data, response):
            raise CallFailed(build_router_fault(replica))
        return response

    async def call(data: bytes, context: Context) -> bytes:
        sender = parse_request_metadata(context)
        if sender.epoch is None:
            is_callers_read = rpc in _ROUTED_READS and not _is_servers_read(sender, context)
            return await (read_for_caller if is_callers_read else read)(data, context)
        deadline_s = asyncio.get_running_loop().time() + EPOCH_WAIT_S_MAX
        while replica.placement_epoch < sender.epoch and asyncio.get_running_loop().time() < deadline_s:
            await asyncio.sleep(EPOCH_POLL_INTERVAL_S)
        while True:
            require_placement(sender, replica)
            epoch_before = replica.placement_epoch
            try:
                response = await read(data, context)
            except CallFailed:  # "account not found" also depends on the placement
                if replica.placement_epoch == epoch_before:
                    raise
            else:
                if replica.placement_epoch == epoch_before:
                    return response

    return call
