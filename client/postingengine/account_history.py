"""Types for an account's history: its creation and the updates that took effect."""

from typing import NamedTuple

from postingengine.accounts import Account, AccountFlag, AccountUpdate
from postingengine.common.amounts import unsigned
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID
from postingengine.common.texts import reference_told
from postingengine.messages import decode_controls, limits_of
from postingengine.metadata import decode_metadata
from postingengine.v1 import account_pb2, history_pb2


class AccountRevision(NamedTuple):
    """One entry of an account's history: the request that gave the account a new version, in minor units."""

    version: int
    """The account's version after the request. The creation has version 1."""
    timestamp: int
    """Time of the change in nanoseconds since the Unix epoch."""
    asked_by: str
    """Name of the caller, or a network address if the cluster is not secure. Empty if the caller is unknown."""
    request: Account | AccountUpdate
    """The account as it was created, or the update. The texts of a redacted account are left out."""
    changed_fields: tuple[str, ...]
    """For an update, the names of the `AccountUpdate` fields that it changed, such as "frozen"."""


def decode_revision(change: history_pb2.AccountChange) -> AccountRevision:
    """Decode one entry of an account's history."""
    request = _decode_account(change.created) if change.HasField("created") else _decode_update(change.update)
    # The client has no field `clear_metadata`, because an empty mapping removes the pairs.
    fields = dict.fromkeys("metadata" if name == "clear_metadata" else name for name in change.changed_fields)
    return AccountRevision(change.version, change.timestamp, change.asked_by, request, tuple(fields))


def _decode_account(account: account_pb2.Account) -> Account:
    return Account(
        IdBytes(account.id),
        account.ledger,
        code=account.code,
        flags=AccountFlag(sum(account.flags)),
        overdraft_limit=unsigned(account.overdraft_limit),
        reference=reference_told(account.reference, account.reference_text),
        description=account.description,
        name=account.name,
        kept_by=account.kept_by,
        debit_limits=limits_of(account.debit_limits) if account.HasField("debit_limits") else None,
        credit_limits=limits_of(account.credit_limits) if account.HasField("credit_limits") else None,
        limits_time_zone=account.limits_time_zone,
        metadata=decode_metadata(account.metadata),
        **decode_controls(account),
        owner=account.owner,
    )


def _decode_update(update: account_pb2.AccountUpdate) -> AccountUpdate:
    return AccountUpdate(
        IdBytes(update.account),
        update.ledger,
        update.expected_version,
        overdraft_limit=unsigned(update.overdraft_limit),
        frozen=update.frozen,
        closed=update.closed,
        id=IdBytes(update.id),
        reference=IdBytes(update.reference or NO_ID),
        code=update.code,
        name=update.name if update.HasField("name") else None,
        debit_limits=limits_of(update.debit_limits) if update.HasField("debit_limits") else None,
        credit_limits=limits_of(update.credit_limits) if update.HasField("credit_limits") else None,
        limits_time_zone=update.limits_time_zone,
        description=update.description if update.HasField("description") else None,
        metadata=decode_metadata(update.metadata) if update.metadata or update.clear_metadata else None,
        **decode_controls(update),
        add_balance_limit=AccountFlag(update.add_balance_limit),
        redact=update.redact,
        owner=update.owner,
    )
