"""Types for the audit trail of a transfer: what each group did to process it, who requested it, and its commits,
releases and reversals.
"""

from enum import IntEnum
from typing import NamedTuple

from postingengine.annotations import AnnotationRevision, decode_annotation_revision
from postingengine.common.amounts import signed, unsigned
from postingengine.common.id_bytes import IdBytes
from postingengine.common.rows import Flag
from postingengine.events import EventKind
from postingengine.messages import stored_transfer
from postingengine.shared import Extended
from postingengine.statements import StoredTransfer
from postingengine.v1 import history_pb2
from postingengine.v1.outcomes import Outcome


class Step(IntEnum):
    """The step that a group performed for a transfer."""

    JUDGED = 1
    """The group validated and applied the transfer alone, because it owns both accounts."""
    RESERVED = 2
    """The group prepared its part of a cross-group transfer, which another group decides."""
    DECIDED = 3
    """The group made the decision as coordinator of a cross-group transfer."""
    COMMITTED = 4
    """The group applied the coordinator's decision to commit."""
    HELD = 5
    """The group keeps its side reserved, because the coordinator accepted a reservation."""
    GIVEN_BACK = 6
    """The group released the amount that it had prepared, because another group refused."""
    REFUSAL_NOTED = 7
    """The group recorded another group's refusal."""
    EXPIRED = 8
    """The group ended a reservation that had expired."""
    REPEATED = 9
    """The group received a retry and returned the stored outcome."""


class _TransferEvent(NamedTuple):
    """The tuple fields of `TransferEvent`."""

    transfer_id: IdBytes
    """Id of the transfer, commit, release or reversal that this audit trail entry describes."""
    kind: EventKind
    """The operation that this audit trail entry describes, such as POST or COMMIT."""
    step: Step
    """The processing step that the group performed for the transfer, such as preparing or committing it."""
    outcome: Outcome | None
    """The transfer's outcome, or None if this processing step did not produce one."""
    amount: int
    """Minor units moved, reserved or released. For a refusal, the requested amount."""
    timestamp: int
    """Time of this processing step, in nanoseconds since the Unix epoch."""
    group: int
    """The group that performed this processing step of the transfer."""
    position: int
    """Position of this audit trail entry in the journal of `group`."""
    asked_by: str
    """Name of the caller. Empty if the engine acted itself or the caller is unknown."""
    asked_at: int
    """When the engine first saw the request, in nanoseconds since the Unix epoch; 0 if unknown."""
    attempt: int
    """The caller's attempt number, from 1; 0 if unknown."""
    debit_balance: int | None
    """The debit account's posted balance after this processing step, or None unless `group` owns the account."""
    credit_balance: int | None
    """The credit account's posted balance after this processing step, or None unless `group` owns the account."""
    log_index: int
    """Index of the Raft log record that contains this processing step."""
    block_hash: bytes
    """Hash of the journal block that contains this audit trail entry, for use with `posting-engine verify`."""
    description: str = ""
    """The description of the transfer `transfer_id`."""


class TransferEvent(Extended, _TransferEvent):
    """One entry in a transfer's audit trail: a processing step that one group performed for the transfer, or for one of
    its commits, releases or reversals.
    """

    flags: Flag = Flag(0)
    """The flags of the transfer `transfer_id`, such as FORCE."""


class _TransferHistory(NamedTuple):
    """The tuple fields of `TransferHistory`."""

    transfer: StoredTransfer
    """The transfer's current state."""
    events: tuple[TransferEvent, ...]
    """The processing steps of the transfer and of its commits, releases and reversals, in time order."""
    waits_for: tuple[int, ...]
    """For a cross-group transfer, the groups whose decision is still awaited by other groups."""
    missing: tuple[int, ...]
    """Groups that did not respond, so their entries are missing from the audit trail."""


class TransferHistory(Extended, _TransferHistory):
    """The audit trail of a transfer, as returned by `history`."""

    annotation_changes: tuple[AnnotationRevision, ...] = ()
    """The latest 1000 changes of the transfer's annotations, and its redaction, oldest first. Not a tuple field."""


def history_of(found: history_pb2.GetTransferHistoryResponse) -> TransferHistory:
    """Convert a `GetTransferHistoryResponse` to a `TransferHistory`."""
    history = TransferHistory(
        stored_transfer(found.transfer),
        tuple(map(_decode_event, found.events)),
        tuple(found.waits_for),
        tuple(found.missing),
    )
    if found.annotation_changes:
        history.annotation_changes = tuple(map(decode_annotation_revision, found.annotation_changes))
    return history


def _decode_event(event: history_pb2.TransferEvent) -> TransferEvent:
    decoded = TransferEvent(
        IdBytes(event.transfer_id),
        EventKind(event.kind),
        Step(event.step),
        Outcome(event.outcome) if event.outcome else None,
        unsigned(event.amount),
        event.timestamp,
        event.group,
        event.position,
        event.asked_by,
        event.asked_at,
        event.attempt,
        signed(event.debit_balance) if event.HasField("debit_balance") else None,
        signed(event.credit_balance) if event.HasField("credit_balance") else None,
        event.log_index,
        event.block_hash,
        event.description,
    )
    if event.flags:
        decoded.flags = Flag(sum(event.flags))
    return decoded
