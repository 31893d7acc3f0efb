"""Proposals, which are commands that wait for a second caller's approval, and their readable form."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import date
from enum import StrEnum
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from postingengine.accounts import OVERDRAFT_UNCHANGED, Ledger
from postingengine.amounts import AMOUNT_ALL, unsigned
from postingengine.faults import invalid
from postingengine.ids import NO_ID, Id, IdBytes, as_id
from postingengine.spelling import ALL, format_amount, format_id, format_time
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.types_pb2 import Uint128

_ITEM_FIELDS: Final = {
    "transfers": "transfers",
    "payments": "payments",
    "new_accounts": "accounts",
    "account_updates": "updates",
}
_REMOVED: Final = "(none)"


class ProposalState(StrEnum):
    """Where a proposal stands. Only the first two states can change."""

    OPEN = "open"
    """The proposal waits for a decision."""
    APPROVED = "approved"
    """The command is running. The cluster finishes it without any further request."""
    DONE = "done"
    """The whole command has taken effect."""
    REFUSED = "refused"
    """The command has run, and at least one item was refused. Other items may have taken effect."""
    REJECTED = "rejected"
    """An approver has rejected the proposal, or its proposer has withdrawn it."""
    EXPIRED = "expired"
    """The proposal's time is up, or the roles or the lock that it concerns have changed without a proposal."""


class Unlock(NamedTuple):
    """A command for `propose` that unlocks a day and all later days."""

    first_day: date | str
    """The first day to unlock."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """A proposed command and its state."""

    id: IdBytes
    """The id that the proposer chose."""
    digest: str
    """The hash of the content in hexadecimal, which a decision must repeat."""
    state: ProposalState
    """Where the proposal stands."""
    kind: str
    """`transfers`, `payments`, `new_accounts`, `account_updates`, `roles` or `unlock`."""
    proposer: str
    """The caller that has made the proposal."""
    proposed_at: int
    """The time of the proposal, in nanoseconds since 1970."""
    expires_at: int
    """The time from which the proposal can no longer be approved."""
    reason: str
    """The proposer's explanation. It is empty after the proposal has ended."""
    items: tuple[Mapping[str, str], ...]
    """Every field of every item of the command as text, with amounts in major units. It is empty after the end."""
    decider: str
    """The caller that has approved or rejected the proposal, or empty."""
    decided_at: int
    """The time of that decision, or 0."""
    outcomes: tuple[str, ...]
    """For each item of a command that has run, the name of its outcome or the reason of its fault."""


def encode_decision(id: Id, digest: str, *, approves: bool) -> admin.DecideProposalRequest:
    """Return the request of a decision. Raises `InvalidItem`."""
    try:
        digest_bytes = bytes.fromhex(digest)
    except TypeError, ValueError:
        raise invalid(f"digest must be the proposal's digest in hexadecimal; got {digest!r:.80}", "digest") from None
    decision = admin.PROPOSAL_DECISION_APPROVE if approves else admin.PROPOSAL_DECISION_REJECT
    return admin.DecideProposalRequest(id=as_id(id), digest=digest_bytes, decision=decision)


def decode_proposal(message: admin.Proposal, ledgers: Mapping[int, Ledger]) -> Proposal:
    """Decode a proposal. `ledgers` has the cluster's ledgers by number."""
    return Proposal(
        IdBytes(message.id),
        message.digest.hex(),
        ProposalState[admin.ProposalState.Name(message.state).removeprefix("PROPOSAL_STATE_")],
        message.kind,
        message.proposer,
        message.proposed_at,
        message.expires_at,
        message.reason,
        tuple(_describe_items(message.command, ledgers)),
        message.decider,
        message.decided_at,
        tuple(message.outcomes),
    )


def _describe_items(command: admin.ProposedCommand, ledgers: Mapping[int, Ledger]) -> Iterator[dict[str, str]]:
    """Yield the fields of each item. They come from the message's descriptor, so that no new field can stay hidden."""
    kind = command.WhichOneof("request")
    if kind in _ITEM_FIELDS:
        for item in getattr(getattr(command, kind), _ITEM_FIELDS[kind]):
            yield dict(_describe_fields(item, ledgers))
    elif kind == "unlock":
        yield {"first_day": command.unlock.date}
    elif kind == "roles":
        for field, value in command.roles.ListFields():
            if isinstance(value, str):
                yield {field.name: value}
            else:
                action = field.name.removesuffix("_for_owners")
                yield from ({"action": action} | dict(_describe_fields(grant, ledgers)) for grant in value)


def _describe_fields(
    message: Message, ledgers: Mapping[int, Ledger], prefix: str = "", scale: int = 0
) -> Iterator[tuple[str, str]]:
    if (ledger := ledgers.get(getattr(message, "ledger", 0))) is not None:
        scale = ledger.scale
    for field, value in message.ListFields():
        name = prefix + field.name
        if isinstance(value, Uint128):
            if (amount := unsigned(value)) != OVERDRAFT_UNCHANGED:
                unlimited = ALL if field.name == "amount" else _REMOVED
                yield name, unlimited if amount == AMOUNT_ALL else format_amount(amount, scale)
        elif isinstance(value, Mapping):
            yield from ((f"{name}.{key}", text) for key, text in sorted(value.items()))
        elif isinstance(value, Message):
            yield from _describe_fields(value, ledgers, f"{name}.", scale)
        elif field.message_type is not None:
            for index, part in enumerate(value):
                yield from _describe_fields(part, ledgers, f"{name}[{index}].", scale)
        elif field.name == "ledger" and ledger is not None:
            yield name, ledger.code
        else:
            parts = [value] if isinstance(value, str | bytes | int) else value
            yield name, ", ".join(_format_value(field, part) for part in parts)


def _format_value(field: FieldDescriptor, value: Any) -> str:
    if field.enum_type is not None:
        member = field.enum_type.values_by_number.get(value)
        return str(value) if member is None else member.name.split("_", 2)[-1].lower()
    if isinstance(value, bytes):
        return format_id(value) if len(value) == len(NO_ID) else value.hex()
    if field.type == FieldDescriptor.TYPE_FIXED64:
        return format_time(value)
    return str(value).lower() if isinstance(value, bool) else str(value) or _REMOVED
