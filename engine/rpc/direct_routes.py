"""Describes to clients how to post a transfer within one group directly to that group's leader.

1. A router sends the placement and the replicas' `callers` addresses in a header of each posting stream.
2. The client connects to a leader. Its greeting names the group and the placement epoch, and the leader accepts the
   connection only if both are its own.
3. The leader checks each post against that epoch, exactly as it checks a router's request.

A direct post therefore reaches the group to which a router with the same placement would have sent it, so all attempts
with one id meet in one log. Split accounts do not change that, because a transfer whose accounts have the same home
group always runs in that group. The client's side is in `postingengine.sending.routes`.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from engine.core.settings import KEYED_HASH_VERSION, UNKEYED_HASH_VERSION, Settings
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.common.wire import CLAIM_ROUTES_KEY, PLACEMENT_KEYS_KEY, ROUTES_KEY, TURNS_KEY

HEADER_BYTES_MAX: Final = 6000
"""Larger routes are not advertised, because gRPC clients may reject a response with more than 8 KiB of headers."""


def build_routes_metadata(
    settings: Settings, addresses: Mapping[int, Sequence[str]], *, claims_ids: bool = False
) -> Metadata:
    """Return the header that advertises direct routes (see `ROUTES_KEY`), or nothing if clients cannot use any.

    `addresses` holds the `callers` addresses of each group's replicas. With `claims_ids`, the header has a key that
    clients of earlier releases ignore, because the leaders would reject nearly all of their posts.
    """
    groups = sorted({slot_range.group for slot_range in settings.slots})
    if len(groups) == 1 or not (claims_ids or any(addresses.get(group) for group in groups)):
        return ()
    has_keys = settings.placement_hash == KEYED_HASH_VERSION
    hash_version = UNKEYED_HASH_VERSION if has_keys else settings.placement_hash
    fields = [settings.cluster_id, str(settings.placement_epoch), str(settings.hash_seed), str(hash_version)]
    for group in groups:
        slots = ",".join(f"{owned.first}-{owned.last}" for owned in settings.slots if owned.group == group)
        fields.append(f"{group}/{slots}/{','.join(addresses.get(group, ()))}")
    header = " ".join(fields)
    if len(header) > HEADER_BYTES_MAX or not header.isascii():
        return ()
    metadata = (CLAIM_ROUTES_KEY if claims_ids else ROUTES_KEY, header), (TURNS_KEY, "1")
    return (*metadata, (PLACEMENT_KEYS_KEY, "1")) if has_keys else metadata
