"""Gives each caller that may not read all accounts its own names for subscriptions.

The engine stores such a subscription under its name plus a suffix for the caller, so no other limited caller can name
it. A caller that is limited to ledgers can have a stored subscription under a shared name. The first group lets such a
caller keep it, until another caller stores that subscription's cursor.

The names also apply under the policy `trial`, because a subscription must keep its cursor when the policy changes.
"""

import hashlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

from engine.access.authorization import DESCRIBE_CLUSTER, POSTING_PREFIX, AccessControl
from engine.access.ledger_filters import retain
from engine.core.format_pin import is_pin
from engine.core.roles import Policy, Role
from engine.core.settings_change import NAME_CHARACTERS_MAX, PRIVATE_SUFFIX
from engine.rpc.faults import CallFailed, Reason, invalid, parse_request
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse, SubscriptionPlace
from postingengine.v1.event_pb2 import KeepPlaceRequest, SubscriptionAction

Serve = Callable[[bytes, Any], Awaitable[bytes]]
_SUFFIX_DIGEST_BYTES: Final = 8
_LISTING_ROLES: Final = (Role.READ, Role.OPERATE, Role.AUDIT, Role.ADMIN)
"""The roles that show every caller's subscriptions, if they cover all ledgers."""


def build_private_suffix(short_name: str) -> str:
    """Return the ending of the stored names of a caller's subscriptions. Names are logged, so never change it."""
    return "~" + hashlib.blake2b(short_name.encode(), digest_size=_SUFFIX_DIGEST_BYTES).hexdigest()


async def _keep_place(access: AccessControl, caller: str, serve: Serve, data: bytes, context: Any) -> bytes:
    rights = access.get_owner_rights(caller, Role.READ)
    if access.is_unrestricted(caller, (Role.READ,)) or not (rights.ledgers or rights.owners):
        return await serve(data, context)
    request = parse_request(KeepPlaceRequest, data)
    if is_pin(request):
        return await serve(data, context)
    if not 1 <= len(name := request.subscription) <= NAME_CHARACTERS_MAX:
        message = f"a subscription's name must have 1 to {NAME_CHARACTERS_MAX} characters; got {name[:80]!r}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="subscription"))
    private_name = name + build_private_suffix(access.shorten_name(caller))
    was_shared = not rights.owners or (bool(request.ledgers) and rights.ledgers.issuperset(request.ledgers))
    if (
        was_shared
        and request.action != SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
        and not PRIVATE_SUFFIX.search(name)
    ):
        request.private_name = private_name
    else:
        request.subscription, request.private_name = private_name, ""
    return await serve(request.SerializeToString(), context)


async def _describe_cluster(access: AccessControl, caller: str, serve: Serve, data: bytes, context: Any) -> bytes:
    if access.policy is not Policy.ENFORCED or access.is_unrestricted(caller, _LISTING_ROLES):
        return await serve(data, context)
    request, short_name = parse_request(DescribeClusterRequest, data), access.shorten_name(caller)
    request.private_suffix = suffix = build_private_suffix(short_name)
    description = DescribeClusterResponse.FromString(await serve(request.SerializeToString(), context))
    may_keep_shared = bool(access.granted_ledgers(caller, (Role.READ,)))

    def is_visible(cursor: SubscriptionPlace) -> bool:
        if PRIVATE_SUFFIX.search(cursor.subscription):
            return cursor.subscription.endswith(suffix)
        return may_keep_shared and cursor.caller in ("", short_name)

    for group in description.groups:
        for replica in group.replicas:
            replica.archives.clear()
        retain(group.subscriptions, is_visible)
        names = {cursor.subscription for cursor in group.subscriptions}
        own = [entry for entry in group.consumers if entry.subscription in names or entry.subscription.endswith(suffix)]
        del group.consumers[:]
        for cursor in group.subscriptions:
            cursor.subscription = cursor.subscription.removesuffix(suffix)
        for consumer in own:
            consumer.subscription = consumer.subscription.removesuffix(suffix)
            group.consumers.append(consumer)
    return description.SerializeToString()


PRIVATE_METHODS: Final = {POSTING_PREFIX + "KeepPlace": _keep_place, DESCRIBE_CLUSTER: _describe_cluster}
"""The wrapper of each RPC that names subscriptions, by method path. It runs after the check of the caller's role."""
