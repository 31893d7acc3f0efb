"""What stands beside accounts (`engine.core.account_metadata`), as a node takes and tells it.

It is logged behind the account's row, once that took effect. Should the leader die in between, the caller has no
answer, and brings it again with the same request.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

from engine.core.account_metadata import FIRST_VERSION, Beside, SetBeside, composed, newer
from engine.core.settings_change import encode_change
from engine.rpc.faults import CallFailed, Logged, Reason, fate_unknown, refused
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.replica import Replica
from postingengine.v1.account_pb2 import Account, AccountResult, AccountUpdate
from postingengine.v1.outcome_pb2 import Outcome

ACCOUNTS_PER_RECORD_MAX: Final = 2048
"""With 400 bytes each at most."""
_UNNAMED: Final = "the accounts are there, but perhaps not their names; ask again with the same ids"


def require_upgraded(replica: Replica) -> None:
    """Raise `CallFailed` while a replica of the group would stop at a new name, or at limits over time."""
    if earlier := earlier_replicas(replica):
        whose = f"replica {earlier[0]} of group {replica.place.group}"
        message = f"{whose} is of a release without names and limits: finish `posting-engine upgrade`, and ask again"
        raise CallFailed(refused(Reason.CALL_UNKNOWN, message))


def earlier_replicas(replica: Replica) -> list[str]:
    """Return those of the group that run an earlier release."""
    return [one.replica for one in replica.log.status().peers if one.is_earlier]


async def note_created(
    replica: Replica, accounts: Sequence[Account], results: Sequence[AccountResult], identity: str, deadline_s: float
) -> None:
    """Log what stands beside accounts that are there; raises `CallFailed`. In the middle of an upgrade they are made
    without it, whoever leads: commands of every day name accounts, and must neither fail nor stop a replica."""
    values = [
        (one.id, Beside(FIRST_VERSION, composed(one.name), one.kept_by))
        for one, result in zip(accounts, results, strict=True)
        if (one.name or one.kept_by) and result.outcome == Outcome.OUTCOME_ACCOUNT_CREATED
    ]
    if values and not earlier_replicas(replica):
        await _log(replica, values, identity, deadline_s)


async def note_updated(
    replica: Replica,
    updates: Sequence[AccountUpdate],
    results: Sequence[AccountResult],
    identity: str,
    deadline_s: float,
) -> None:
    """Log the new names of accounts; raises `CallFailed`."""
    named = [
        one
        for one, result in zip(updates, results, strict=True)
        if one.HasField("name") and result.outcome == Outcome.OUTCOME_ACCOUNT_UPDATED
    ]
    if named:
        known = await _known(replica, {one.account for one in named}, deadline_s)
        kept_by = {account: one.kept_by for account, one in known.items()}
        values = [
            (one.account, Beside(one.expected_version + 1, composed(one.name), kept_by.get(one.account, "")))
            for one in named
        ]
        await _log(replica, values, identity, deadline_s)


async def tell_beside(replica: Replica, accounts: Iterable[Account], deadline_s: float) -> None:
    """Say in answers what stands beside accounts; raises `CallFailed`."""
    beside = replica.machine.store.beside
    told = [one for one in accounts if one.id] if beside.has_any else []
    if ids := {one.id for one in told}:
        found = await replica.read(AS_IT_IS, deadline_s, lambda: beside.of(ids))
        for account in told:
            if one := found.get(account.id):
                account.name, account.kept_by = one.name, one.kept_by


async def _known(replica: Replica, accounts: Iterable[bytes], deadline_s: float) -> dict[bytes, Beside]:
    """Return what stands beside accounts now. On the apply thread, as it may have to wait for the disk."""
    try:
        async with asyncio.timeout_at(deadline_s):
            return await replica.applier.run(lambda: replica.machine.store.beside.of(accounts))
    except TimeoutError:
        raise CallFailed(fate_unknown(_UNNAMED)) from None


async def _log(replica: Replica, values: Sequence[tuple[bytes, Beside]], identity: str, deadline_s: float) -> None:
    """Log what is new, in its order: of several for one account the store keeps the first of the greatest version."""
    known = await _known(replica, {account for account, _ in values}, deadline_s)
    new = [(account, one) for account, one in values if newer(known.get(account), one)]
    try:
        async with asyncio.timeout_at(deadline_s):
            for first in range(0, len(new), ACCOUNTS_PER_RECORD_MAX):
                change = SetBeside(tuple(new[first : first + ACCOUNTS_PER_RECORD_MAX]))
                await replica.batcher.change(encode_change(change), identity)
    except TimeoutError:
        raise CallFailed(fate_unknown(_UNNAMED)) from None
    except CallFailed as failed:  # their rows were logged
        raise CallFailed(failed.fault._replace(logged=Logged.UNKNOWN)) from failed
