"""The life of a transfer: what each group did for it, who asked, what followed."""

from enum import IntEnum
from typing import NamedTuple

from postingengine.amounts import signed, unsigned
from postingengine.events import EventKind
from postingengine.ids import IdBytes
from postingengine.messages import stored_transfer
from postingengine.statements import StoredTransfer
from postingengine.v1 import history_pb2
from postingengine.v1.outcomes import Outcome


class Step(IntEnum):
    """What a group did for a transfer."""

    JUDGED = 1
    """Both accounts are its own."""
    RESERVED = 2
    """For another group to decide."""
    DECIDED = 3
    """For all groups."""
    COMMITTED = 4
    HELD = 5
    GIVEN_BACK = 6
    REFUSAL_NOTED = 7
    EXPIRED = 8
    REPEATED = 9
    """Was asked for it again, and answered with what was on record."""


class TransferEvent(NamedTuple):
    """What one group did for a transfer, or for one that followed it."""

    transfer_id: IdBytes
    kind: EventKind
    step: Step
    outcome: Outcome | None
    """None: the step ended nothing."""
    amount: int
    """Minor units that moved, were reserved or given back; of a refusal what was asked for."""
    timestamp: int
    """When the group did it, nanoseconds UTC."""
    group: int
    position: int
    asked_by: str
    """Empty where nobody asked, or the journal cannot tell who."""
    asked_at: int
    """When the engine first saw the request, nanoseconds UTC; 0 where that is not known."""
    attempt: int
    debit_balance: int | None
    """Credits less debits posted to the debit account after it, where this group has the account."""
    credit_balance: int | None
    log_index: int
    block_hash: bytes
    """Of the block of the journal that proves it."""
    description: str = ""
    """Of `transfer_id`."""


class TransferHistory(NamedTuple):
    """The life of a transfer."""

    transfer: StoredTransfer
    """As it stands."""
    events: tuple[TransferEvent, ...]
    """By time, with those of all that followed it."""
    waits_for: tuple[int, ...]
    """Groups whose decision others wait for."""
    missing: tuple[int, ...]
    """Groups that did not answer."""


def history_of(found: history_pb2.GetTransferHistoryResponse) -> TransferHistory:
    """Read the life of a transfer."""
    return TransferHistory(
        stored_transfer(found.transfer),
        tuple(map(_event, found.events)),
        tuple(found.waits_for),
        tuple(found.missing),
    )


def _event(one: history_pb2.TransferEvent) -> TransferEvent:
    return TransferEvent(
        IdBytes(one.transfer_id),
        EventKind(one.kind),
        Step(one.step),
        Outcome(one.outcome) if one.outcome else None,
        unsigned(one.amount),
        one.timestamp,
        one.group,
        one.position,
        one.asked_by,
        one.asked_at,
        one.attempt,
        signed(one.debit_balance) if one.HasField("debit_balance") else None,
        signed(one.credit_balance) if one.HasField("credit_balance") else None,
        one.log_index,
        one.block_hash,
        one.description,
    )
