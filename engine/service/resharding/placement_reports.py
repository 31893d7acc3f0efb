"""Hands a placement's pinned accounts to the routers that do not have them yet."""

from engine.core.pinned_accounts import PinnedAccounts
from engine.core.settings import Settings
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse


def add_pinned_accounts(
    description: DescribeClusterResponse, request: DescribeClusterRequest, settings: Settings, *, is_trusted: bool
) -> None:
    """Add the pinned accounts to a description of `settings` if the caller is a router that needs them.

    `is_trusted` says whether the caller may see the ids of all ledgers' accounts.
    """
    is_router = is_trusted and request.HasField("known_placement_epoch")
    if not is_router or request.known_placement_epoch >= settings.placement_epoch:
        return
    pinned = PinnedAccounts.from_cutovers(settings.cuts)
    for group in description.groups:
        group.pinned_accounts = pinned.ids[pinned.groups == group.group].tobytes()
