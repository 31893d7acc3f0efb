"""Begins, describes and finalizes a reversible upgrade through the groups' format pins (`engine.core.format_pin`)."""

import secrets

from engine.core.format_pin import PIN_PREFIX, find_pinned_level, is_pin
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.upgrade_gate.levels import PREVIOUS_RELEASE, describe_too_old, is_too_old
from operations.common.connection import Server
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupDescription,
)
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, SubscriptionAction
from postingengine.v1.payment_pb2 import PostPaymentsRequest


def find_cluster_pin(description: DescribeClusterResponse) -> int | None:
    """Return the lowest format level at which any group is pinned, or None if no reversible upgrade is open."""
    return find_pinned_level(cursor for group in description.groups for cursor in group.subscriptions)


def find_release_problem(description: DescribeClusterResponse) -> str:
    """Return why the cluster's replicas or its pin rule out a rolling upgrade to this release, or an empty string."""
    for group in description.groups:
        for replica in group.replicas:
            if replica.version and is_too_old(replica.format_level):
                return describe_too_old(f"replica {replica.replica} of group {group.group} (version {replica.version})")
    if (level := find_cluster_pin(description)) is not None and is_too_old(level):
        return (
            f"an earlier reversible upgrade keeps the cluster at format level {level}, which this release cannot keep "
            f"to: run `posting-engine upgrade --finalize` of {PREVIOUS_RELEASE} first, or stop all processes and start "
            "them with the new release, which also ends that way back"
        )
    return ""


def find_router_problem(router: Server) -> str:
    """Return why a router rules out a rolling upgrade, or an empty string if it does not or is unreachable."""
    # Routers report no format level, so this looks for a message that the previous release added.
    is_missing = router.is_missing_symbol(PostPaymentsRequest.DESCRIPTOR.full_name)
    return describe_too_old(f"the server at {router.address}") if is_missing else ""


def describe_pin(description: DescribeClusterResponse) -> str:
    """Return a sentence about the open reversible upgrade, or an empty string if there is none."""
    if (level := find_cluster_pin(description)) is None:
        return ""
    if unpinned_groups := _list_unpinned_groups(description, level):
        return (
            f"group {unpinned_groups[0].group} is not pinned at format level {level} like the others, so a rollback is "
            "not safe: repeat the interrupted `upgrade --reversible` or `upgrade --finalize`"
        )
    return (
        f"a reversible upgrade is open: the cluster keeps to format level {level}, and can be rolled back, until "
        "`posting-engine upgrade --finalize`"
    )


def choose_pin_level(server: Server) -> int:
    """Return the format level of the release to which a rollback would return.

    Raises `EngineStopped` if the upgrade cannot be made reversible.
    """
    description = _describe_all_groups(server)
    if problem := find_release_problem(description) or find_router_problem(server):
        raise EngineStopped(ExitCode.REFUSED, f"nothing is changed, because {problem}")
    level = min(_find_usable_level(group) for group in description.groups if group.slots)
    for group in _list_unpinned_groups(description, level):
        if _find_usable_level(group) > level:
            problem = f"group {group.group} is already upgraded and may have logged new formats"
            raise EngineStopped(ExitCode.REFUSED, f"{problem}: finish the upgrade without --reversible")
    return level


def pin_formats(server: Server, level: int) -> None:
    """Pin every group at a format level. Raises `EngineStopped` unless all groups have logged the pin."""
    groups = [GroupPosition(group=group.group) for group in _describe_all_groups(server).groups if group.slots]
    request = KeepPlaceRequest(
        subscription=f"{PIN_PREFIX}{level}",
        instance=secrets.token_bytes(16),
        action=SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE,
        places=groups,
    )
    server.call(server.posting.KeepPlace, request)
    # A router reports success even if it could not reach a group.
    if unpinned_groups := _list_unpinned_groups(_describe_all_groups(server), level):
        problem = (
            f"group {unpinned_groups[0].group} has not confirmed that it will keep the old data formats, so nothing "
            "is restarted"
        )
        raise EngineStopped(ExitCode.INCOMPLETE, f"{problem}: check `posting-engine describe`, and run this again")


def list_finalizable_pins(server: Server, version: str) -> set[str]:
    """Return the names of the cluster's pins. Raises `EngineStopped` if a pinned upgrade is unfinished."""
    description = _describe_all_groups(server)
    problem = find_release_problem(description) if find_cluster_pin(description) is not None else ""
    require(not problem, ExitCode.REFUSED, f"nothing is changed, because {problem}")
    names = {cursor.subscription for group in description.groups for cursor in group.subscriptions if is_pin(cursor)}
    versions = {
        f"replica {replica.replica or replica.address} of group {group.group}": replica.version
        for group in description.groups
        for replica in group.replicas
        if replica.version or replica.HasField("fault")  # A node does not know the versions of its peers.
    } | {"the router": description.router_version or version}
    for process, running_version in versions.items():
        if names and running_version != version:
            state = f"runs version {running_version} instead of {version}" if running_version else "does not respond"
            message = f"the upgrade stays reversible, because {process} {state}"
            raise EngineStopped(ExitCode.REFUSED, f"{message}: finish `posting-engine upgrade --reversible` first")
    return names


def delete_pin(server: Server, name: str) -> None:
    """Delete a pin in every group. Raises `EngineStopped`."""
    action = SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
    server.call(
        server.posting.KeepPlace, KeepPlaceRequest(subscription=name, instance=secrets.token_bytes(16), action=action)
    )


def _describe_all_groups(server: Server) -> DescribeClusterResponse:
    description = server.call(server.admin.DescribeCluster, DescribeClusterRequest())
    is_standby = any(replica.HasField("standby") for group in description.groups for replica in group.replicas)
    message = "a standby only copies its primary's formats: upgrade the standby without --reversible and --finalize"
    require(not is_standby, ExitCode.REFUSED, message)
    groups = [group for group in description.groups if group.slots]
    message = f"{server.address} cannot describe every group: use a router, and check `posting-engine describe`"
    require(bool(groups) and all(map(_has_responded, groups)), ExitCode.INCOMPLETE, message)
    return description


def _has_responded(group: GroupDescription) -> bool:
    return any(replica.version for replica in group.replicas)


def _list_unpinned_groups(description: DescribeClusterResponse, level: int) -> list[GroupDescription]:
    return [
        group
        for group in description.groups
        if group.slots and _has_responded(group) and find_pinned_level(group.subscriptions) != level
    ]


def _find_usable_level(group: GroupDescription) -> int:
    """Return the highest format level that a group's leader may be using."""
    levels = [replica.format_level for replica in group.replicas if replica.version]
    pinned_level = find_pinned_level(group.subscriptions)
    return min(levels if pinned_level is None else [*levels, pinned_level])
