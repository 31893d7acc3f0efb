"""Logs and reads account metadata, such as names (`engine.core.account_metadata`).

Metadata is logged after the account's row has taken effect. If the leader crashes in between, the caller gets no
response and its retry supplies the metadata again.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

from engine.core.account_metadata import (
    FIRST_VERSION,
    AccountMetadata,
    SetAccountMetadata,
    is_newer_metadata,
    normalize_account_name,
)
from engine.core.settings_change import encode_change
from engine.rpc.faults import CallFailed, Logged, Reason, outcome_unknown, refused
from engine.service.replica import Replica
from postingengine.v1.account_pb2 import Account, AccountResult, AccountUpdate
from postingengine.v1.outcome_pb2 import Outcome

ACCOUNTS_PER_RECORD_MAX: Final = 2048
"""Maximum number of accounts per metadata record. Each takes at most 400 bytes."""
_NAMES_UNKNOWN_MESSAGE: Final = "the accounts exist, but their names may not be stored; retry with the same ids"


def require_upgraded(replica: Replica) -> None:
    """Raise `CallFailed` if any replica of the group runs a release that cannot apply account names or velocity
    limits.
    """
    if outdated_ids := outdated_replicas(replica):
        replica_label = f"replica {outdated_ids[0]} of group {replica.identity.group}"
        message = (
            f"{replica_label} runs a release that does not support account names and velocity limits: finish "
            "`posting-engine upgrade`, then retry"
        )
        raise CallFailed(refused(Reason.CALL_UNKNOWN, message))


def outdated_replicas(replica: Replica) -> list[str]:
    """Return the ids of this group's replicas that run an earlier release."""
    return [peer.replica for peer in replica.log.status().peers if peer.is_older_release]


async def log_created_metadata(
    replica: Replica, accounts: Sequence[Account], results: Sequence[AccountResult], identity: str, deadline_s: float
) -> None:
    """Log the metadata, such as names, of newly created accounts. Raises `CallFailed`.

    During a rolling upgrade the metadata is dropped, because its log record would stop a replica of an earlier release.
    The request does not fail, because everyday commands give names to the accounts that they create.
    """
    values = [
        (account.id, AccountMetadata(FIRST_VERSION, normalize_account_name(account.name), account.kept_by))
        for account, result in zip(accounts, results, strict=True)
        if (account.name or account.kept_by) and result.outcome == Outcome.OUTCOME_ACCOUNT_CREATED
    ]
    if values and not outdated_replicas(replica):
        await _log_metadata(replica, values, identity, deadline_s)


async def log_updated_names(
    replica: Replica,
    updates: Sequence[AccountUpdate],
    results: Sequence[AccountResult],
    identity: str,
    deadline_s: float,
) -> None:
    """Log the new names of accounts, which are empty after a redaction. Raises `CallFailed`."""
    renames = [
        update
        for update, result in zip(updates, results, strict=True)
        if (update.HasField("name") or update.redact) and result.outcome == Outcome.OUTCOME_ACCOUNT_UPDATED
    ]
    if renames:
        stored_metadata = await _load_metadata(replica, {update.account for update in renames}, deadline_s)
        kept_by = {account: metadata.kept_by for account, metadata in stored_metadata.items()}
        values = [
            (
                update.account,
                AccountMetadata(
                    update.expected_version + 1, normalize_account_name(update.name), kept_by.get(update.account, "")
                ),
            )
            for update in renames
        ]
        await _log_metadata(replica, values, identity, deadline_s)


async def _load_metadata(
    replica: Replica, accounts: Iterable[bytes], deadline_s: float
) -> dict[bytes, AccountMetadata]:
    """Read the current metadata of accounts. The lookup runs on the apply thread because it may wait for the disk."""
    try:
        async with asyncio.timeout_at(deadline_s):
            return await replica.applier.run(lambda: replica.machine.store.account_metadata.read(accounts))
    except TimeoutError:
        raise CallFailed(outcome_unknown(_NAMES_UNKNOWN_MESSAGE)) from None


async def _log_metadata(
    replica: Replica, values: Sequence[tuple[bytes, AccountMetadata]], identity: str, deadline_s: float
) -> None:
    """Log, in order, each account's metadata (such as its name) if it is newer than the stored version.

    For each account, the store keeps the first entry with the highest version.
    """
    stored_metadata = await _load_metadata(replica, {account for account, _ in values}, deadline_s)
    newer_values = [
        (account, metadata) for account, metadata in values if is_newer_metadata(stored_metadata.get(account), metadata)
    ]
    try:
        async with asyncio.timeout_at(deadline_s):
            for start_index in range(0, len(newer_values), ACCOUNTS_PER_RECORD_MAX):
                change = SetAccountMetadata(tuple(newer_values[start_index : start_index + ACCOUNTS_PER_RECORD_MAX]))
                await replica.batcher.log_change(encode_change(change), identity)
    except TimeoutError:
        raise CallFailed(outcome_unknown(_NAMES_UNKNOWN_MESSAGE)) from None
    except CallFailed as error:  # the account rows are already logged
        raise CallFailed(error.fault._replace(logged=Logged.UNKNOWN)) from error
