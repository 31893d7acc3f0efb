"""Handles a router's id claims (`engine.core.cross_group.id_claims`)."""

import asyncio

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.cross_group.id_claims import CLAIM_BYTES, decode_claims
from engine.core.outcomes import Outcome
from engine.core.placement import compute_account_slots
from engine.core.settings_change import RequireUniqueIds, encode_change
from engine.peer.v1.peer_service_pb2 import ClaimIdsResponse
from engine.rpc.faults import CallFailed, Reason, invalid, outcome_unknown, stale_placement
from engine.service.pipeline.claim_queue import ClaimSubmission
from engine.service.pipeline.submission import Caller
from engine.service.replica import Replica


async def log_claims(replica: Replica, payload: bytes, identity: str, deadline_s: float) -> ClaimIdsResponse:
    """Log encoded claims, and return their results. Raises `CallFailed`.

    A group's first claim also logs the setting, so that the group keeps enforcing it whatever cluster.yml says later.
    """
    await replica.wait_for_accounts(deadline_s)
    require_own_claims(replica, payload)
    settings = replica.settings()
    try:
        async with asyncio.timeout_at(deadline_s):
            if not settings.unique_ids:
                await replica.batcher.log_change(encode_change(RequireUniqueIds()), identity)
            applied = await replica.batcher.log_claims(payload, Caller(identity, 1, epoch=settings.placement_epoch))
    except TimeoutError:
        raise CallFailed(
            outcome_unknown(
                "the uniqueness check of the ids did not finish before the deadline; retry with the same ids"
            )
        ) from None
    return describe_claims(applied)


def require_own_claims(replica: Replica, payload: bytes) -> None:
    """Raise `CallFailed` unless the claims are well-formed, and this replica leads the group that owns their ids."""
    _require_claims(payload)
    if not replica.is_leader:
        raise CallFailed(replica.not_leader_fault())
    settings = replica.settings()
    slots = compute_account_slots(decode_claims(payload), 0, settings.hash_seed, settings.placement_hash)
    if not replica.machine.ledger_state.tables.slot_is_ours[slots].all():
        raise CallFailed(
            stale_placement(
                "another group checks the uniqueness of these ids; retry with the current map of accounts to groups"
            )
        )


def describe_claims(applied: ClaimSubmission) -> ClaimIdsResponse:
    """Return the response to claims that have been applied."""
    conflicts = bytearray(applied.conflicts)
    stored_indexes = [index for index in dict.fromkeys(applied.stored_indexes) if not conflicts[index]]
    for index in stored_indexes:  # A router of an earlier release then compares the transfers too.
        conflicts[index] = Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
    is_first = applied.is_first if 0 in applied.is_first else b""
    return ClaimIdsResponse(conflicts=bytes(conflicts), stored_indexes=stored_indexes, is_first=is_first)


async def log_search_claims(replica: Replica, payload: bytes, caller: Caller, deadline_s: float) -> bytes:
    """Do the work of `log_claims` for the results of searches (`router.cross_group.original_search`).

    These claims belong to the home group of a split account, which never moves, so their ids need no slot.
    """
    _require_claims(payload)
    try:
        async with asyncio.timeout_at(deadline_s):
            return (await replica.batcher.log_claims(payload, Caller(caller.identity, 1))).conflicts
    except TimeoutError:
        message = "the search for an original transfer did not finish before the deadline; retry with the same ids"
        raise CallFailed(outcome_unknown(message)) from None


def _require_claims(payload: bytes) -> None:
    if len(payload) % CLAIM_BYTES or not 0 < len(payload) <= BATCH_TRANSFERS_MAX * CLAIM_BYTES:
        message = (
            f"a request to check ids for uniqueness must hold 1 to {BATCH_TRANSFERS_MAX} claims of {CLAIM_BYTES} "
            f"bytes; got {len(payload)} bytes; check that the router and this node run the same release"
        )
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="claims"))
