"""Proposals, which are commands that wait for a second caller's approval, and their readable form."""

import dataclasses
from collections.abc import Iterator, Mapping
from datetime import date
from enum import StrEnum
from functools import reduce
from operator import or_
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from postingengine.common.account_settings import OVERDRAFT_UNCHANGED
from postingengine.common.amounts import AMOUNT_ALL, unsigned
from postingengine.common.conditions import is_condition, read_condition
from postingengine.common.faults import invalid
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID, Id, as_id
from postingengine.common.ledgers import Ledger
from postingengine.common.rows import Flag, Kind
from postingengine.common.spelling import ALL, format_amount, format_id, format_time
from postingengine.common.transfers import Transfer
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import transfer_pb2
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import Payment
from postingengine.v1.types_pb2 import Uint128

_ITEM_FIELDS: Final = {
    "new_accounts": "accounts",
    "account_updates": "updates",
}
_OLD_OVERDRAFT_FIELD: Final = AccountUpdate.DESCRIPTOR.fields_by_name["overdraft_limit"]
"""The only field in which `OVERDRAFT_UNCHANGED` has no effect."""
_REMOVED: Final = "(none)"
_CONDITION_ENCODING: Final = ("credit_account", "kind", "code")
"""The fields of a condition's leg that have no meaning for an approver."""
_EFFECTS_BY_FLAG: Final = {
    Flag.REMAINDER: "moves only the part of the amount that the previous items leave unpaid",
    Flag.BALANCING_DEBIT: "moves no more than the debit account has",
    Flag.BALANCING_CREDIT: "moves no more than the credit account owes",
}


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
    """An approver has rejected the proposal, its proposer has withdrawn it, or its content was erased or lost."""
    EXPIRED = "expired"
    """The proposal's time is up, or the roles or the lock that it concerns have changed without a proposal."""


class Unlock(NamedTuple):
    """A command for `propose` that unlocks a day and all later days."""

    first_day: date | str
    """The first day to unlock."""


@dataclasses.dataclass(frozen=True, slots=True)
class Proposal:
    """A proposed command and its state."""

    id: IdBytes
    """The id that the proposer chose."""
    digest: str
    """The hash of the content in hexadecimal, which a decision must repeat."""
    state: ProposalState
    """Where the proposal stands."""
    kind: str
    """`transfers`, `payments`, `new_accounts`, `account_updates`, `roles`, `unlock` or `rename`."""
    proposer: str
    """The caller that has made the proposal."""
    proposed_at: int
    """The time of the proposal, in nanoseconds since 1970."""
    expires_at: int
    """The time from which the proposal can no longer be approved."""
    reason: str
    """The proposer's explanation. It is empty if `items` is."""
    items: tuple[Mapping[str, str], ...]
    """Every field of every item of the command as text, with amounts in major units.

    Of the ended proposals, only the newest rejected ones have items.
    A condition, a reversal and a transfer with a variable amount also have an `effect`, which explains them.
    """
    decider: str
    """The caller that has approved or rejected the proposal, or empty."""
    decided_at: int
    """The time of that decision, or 0."""
    outcomes: tuple[str, ...]
    """For each item of a command that has run, the name of its outcome or the reason of its fault."""
    replayed_items: tuple[int, ...]
    """The indexes of the `outcomes` that an earlier request or run had stored. Those items took no effect again."""
    rejection_reason: str = ""
    """The decider's explanation of a rejection."""
    dry_run: tuple[Mapping[str, str], ...] = dataclasses.field(default=(), compare=False)
    """What an approval would do now: each transfer with its outcome and amount, or each grant that would change.

    Only `proposal` reads it, for an open proposal and a caller with the role `approve`, `read` or `audit`. A row has an
    `error` if the prediction has failed.
    """


def encode_decision(id: Id, digest: str, *, approves: bool, reason: str = "") -> admin.DecideProposalRequest:
    """Return the request of a decision. Raises `InvalidItem`."""
    try:
        digest_bytes = bytes.fromhex(digest)
    except TypeError, ValueError:
        raise invalid(f"digest must be the proposal's digest in hexadecimal; got {digest!r:.80}", "digest") from None
    decision = admin.PROPOSAL_DECISION_APPROVE if approves else admin.PROPOSAL_DECISION_REJECT
    return admin.DecideProposalRequest(id=as_id(id), digest=digest_bytes, decision=decision, reason=reason)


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
        tuple(message.replayed_items),
        message.rejection_reason,
        tuple(_describe_dry_run(message.dry_run, ledgers)),
    )


def _describe_dry_run(dry_run: admin.ProposalDryRun, ledgers: Mapping[int, Ledger]) -> Iterator[dict[str, str]]:
    if dry_run.HasField("fault"):
        yield {"error": dry_run.fault.message}
    yield from _describe_roles(dry_run.roles, ledgers)
    for number, result in enumerate(dry_run.results, 1):
        if result.HasField("fault"):
            yield {"item": str(number), "error": result.fault.message}
            continue
        row = {"item": str(number), "outcome": Outcome(result.outcome).name + " (replayed)" * result.replayed}
        if not result.legs:
            yield row
        for leg in result.legs:
            accounts = {"debit_account": leg.debit, "credit_account": leg.credit}
            yield row | {"kind": Kind(leg.kind).name.lower(), **accounts, "amount": leg.amount, "ledger": leg.ledger}


def _describe_items(command: admin.ProposedCommand, ledgers: Mapping[int, Ledger]) -> Iterator[dict[str, str]]:
    """Yield the fields of each item. They come from the message's descriptor, so that no new field can stay hidden."""
    kind = command.WhichOneof("request")
    if kind == "transfers":
        options = {"strict_order": "true"} if command.transfers.strict_order else {}
        yield from (_describe_transfer(item, ledgers) | options for item in command.transfers.transfers)
    elif kind == "payments":
        yield from (_describe_payment(item) for item in command.payments.payments)
    elif kind in _ITEM_FIELDS:
        for item in getattr(getattr(command, kind), _ITEM_FIELDS[kind]):
            yield dict(_describe_fields(item, ledgers))
    elif kind == "unlock":
        yield {"first_day": command.unlock.date}
    elif kind == "roles":
        yield from _describe_roles(command.roles, ledgers)
    elif kind is not None:
        yield dict(_describe_fields(getattr(command, kind), ledgers))


def _describe_roles(request: admin.ChangeRolesRequest, ledgers: Mapping[int, Ledger]) -> Iterator[dict[str, str]]:
    for field, value in request.ListFields():
        if isinstance(value, str):
            yield {field.name: value}
            continue
        for grant in value:
            fields = {"action": field.name.removesuffix("_for_owners")} | dict(_describe_fields(grant, ledgers))
            yield fields if grant.ledger else fields | {"ledger": ALL}


def _describe_payment(message: Payment) -> dict[str, str]:
    """Return a payment's fields. A commit or a refund without an amount takes everything that is left."""
    fields = dict(_describe_fields(message, {}))
    is_named = message.commit.destinations or message.refund.destinations
    if message.WhichOneof("action") in ("commit", "refund") and not (message.amount or is_named):
        fields["amount"] = ALL
    effects = [effect for flag, effect in _EFFECTS_BY_FLAG.items() if flag.value in list[int](message.flags)]
    return {"effect": "; ".join(effects)} | fields if effects else fields


def _describe_transfer(message: transfer_pb2.Transfer, ledgers: Mapping[int, Ledger]) -> dict[str, str]:
    """Return a transfer's fields, after an explanation if they would suggest another effect than it has."""
    fields, flags = dict(_describe_fields(message, ledgers)), Flag(reduce(or_, message.flags, 0))
    leg = Transfer(NO_ID, NO_ID, 1, message.ledger, Kind(message.kind), NO_ID, flags=flags, code=message.code)
    if is_condition(leg):
        condition = read_condition(leg)
        relation, sign = (
            ("at most", condition.at_most) if condition.at_least is None else ("at least", condition.at_least)
        )
        bound = f"{'-' * (sign == -1)}{fields.pop('amount', '0')}"
        balance = "available balance" if condition.available else "balance"
        effect = f"moves nothing, and requires that the debit account's {balance} is {relation} {bound}"
        return {"effect": effect} | {name: text for name, text in fields.items() if name not in _CONDITION_ENCODING}
    effects = [effect for flag, effect in _EFFECTS_BY_FLAG.items() if flag in flags]
    if leg.kind is Kind.REVERSE:
        effects.insert(0, "moves the money back, from the credit account to the debit account")
    return {"effect": "; ".join(effects)} | fields if effects else fields


def _describe_fields(
    message: Message, ledgers: Mapping[int, Ledger], prefix: str = "", scale: int = 0
) -> Iterator[tuple[str, str]]:
    if (ledger := ledgers.get(getattr(message, "ledger", 0))) is not None:
        scale = ledger.scale
    for field, value in message.ListFields():
        name = prefix + field.name
        if isinstance(value, Uint128):
            if (amount := unsigned(value)) != OVERDRAFT_UNCHANGED or field is not _OLD_OVERDRAFT_FIELD:
                unlimited = ALL if field.name == "amount" else _REMOVED
                yield name, unlimited if amount == AMOUNT_ALL else format_amount(amount, scale)
        elif isinstance(value, Mapping):
            yield from ((f"{name}.{key}", text) for key, text in sorted(value.items()))
        elif isinstance(value, Message):
            # An empty message has an effect too. For example, it removes an account's limits.
            yield from list(_describe_fields(value, ledgers, f"{name}.", scale)) or [(name, _REMOVED)]
        elif field.message_type is not None:
            for index, part in enumerate(value):
                yield from _describe_fields(part, ledgers, f"{name}[{index}].", scale)
        elif field.name == "threshold":
            yield name, format_amount(value, scale)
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
