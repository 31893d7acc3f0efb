"""Handles a router's id claims (`engine.core.cross_group.id_claims`)."""

from typing import Final, cast

from engine.core.cross_group.id_claims import ClaimResults
from engine.core.outcomes import Outcome
from engine.core.settings_change import RequireUniqueIds, encode_change
from engine.peer.v1.peer_service_pb2 import ClaimIdsResponse
from engine.rpc.faults import fail_at, outcome_unknown
from engine.service.pipeline.kinds import Claims, validate_claims, wrap_claims
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica

_UNCONFIRMED: Final = outcome_unknown(
    "the uniqueness check of the ids did not finish before the deadline; retry with the same ids"
)


async def log_claims(replica: Replica, payload: bytes, identity: str, deadline_s: float) -> ClaimIdsResponse:
    """Log encoded claims, and return their results. Raises `CallFailed`.

    A group's first claim also logs the setting, so that the group keeps enforcing it whatever cluster.yml says later.
    """
    await replica.wait_for_accounts(deadline_s)
    replica.require_leader()
    write = wrap_claims(payload, Caller(identity, 1, epoch=replica.settings().placement_epoch), deadline_s)
    if not replica.settings().unique_ids:
        validate_claims(write, replica.machine.ledger_state)
        async with fail_at(deadline_s, _UNCONFIRMED):
            await replica.pipeline.log_change(encode_change(RequireUniqueIds()), identity)
    return describe_claims(await replica.pipeline.submit(write))


def describe_claims(write: Claims) -> ClaimIdsResponse:
    """Return the response to claims that have been applied."""
    results = cast(ClaimResults, write.results)
    conflicts, is_first = bytearray(results.conflicts), results.is_first.tobytes()
    stored_indexes = [index for index in dict.fromkeys(results.stored_indexes.tolist()) if not conflicts[index]]
    for index in stored_indexes:  # A conflict takes the transfer out of its round, to be compared.
        conflicts[index] = Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
    return ClaimIdsResponse(
        conflicts=bytes(conflicts), stored_indexes=stored_indexes, is_first=is_first if 0 in is_first else b""
    )


async def log_search_claims(replica: Replica, payload: bytes, caller: Caller, deadline_s: float) -> bytes:
    """Do the work of `log_claims` for the results of searches (`router.cross_group.original_search`).

    These claims belong to the home group of a split account, which never moves, so their ids need no slot.
    """
    write = await replica.pipeline.submit(wrap_claims(payload, Caller(caller.identity, 1), deadline_s))
    return cast(ClaimResults, write.results).conflicts.tobytes()
