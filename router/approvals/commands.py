"""Validates proposed commands, and converts between the API's proposals and the stored ones."""

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from blake3 import blake3
from google.protobuf.message import Message

from engine.core.accounts.limit_zones import BUSINESS_DAYS
from engine.core.proposals import (
    CONTENT_BYTES_MAX,
    LIFETIME_S_DEFAULT,
    LIFETIME_S_MAX,
    AddProposal,
    Proposal,
    ProposalKind,
    Right,
)
from engine.core.roles import ALL_LEDGERS, Role, rebind_name
from engine.messages.account_codec import encode_accounts, encode_updates
from engine.messages.batch import batch_from_request, find_item_faults, refuse_commands, require_count
from engine.payments.requests import list_moved_accounts
from engine.reading.read_checks import require_transfer_id
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.settings.days import is_known_zone, parse_day
from engine.settings.ledgers import require_code
from postingengine.v1 import admin_service_pb2 as api
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.payment_pb2 import Payment
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_FORCE, TRANSFER_FLAG_LIMIT_EXEMPT, Transfer

SALT_BYTES: Final = 16
DIGEST_BYTES: Final = 16
REASON_BYTES_MAX: Final = 500
_FORCE_FLAGS: Final = frozenset({TRANSFER_FLAG_FORCE, TRANSFER_FLAG_LIMIT_EXEMPT})
_CALL_OPTIONS: Final = frozenset({"attempt", "shared", "with_balances", "only_named_callers", "changed_by"})
"""The fields of a command that describe a call instead of its effect. A proposal drops them."""
_ERASABLE_TEXTS: Final = frozenset({"reason", "description", "metadata", "name", "debit_block", "credit_block"})


def require_reason(reason: str) -> None:
    """Raise `CallFailed` unless a text can explain a proposal or a rejection."""
    if (size := len(reason.encode())) > REASON_BYTES_MAX or not reason.isprintable():
        message = f"reason must be one line of up to {REASON_BYTES_MAX} bytes; got {size} bytes"
        raise CallFailed(invalid(Reason.TEXT_INVALID, message, field="reason"))


def normalize_request(request: api.ProposeRequest, proposer: str) -> None:
    """Check the form of a request, and reduce it to what the approver sees. Raises `CallFailed`."""
    require_transfer_id(request.id)
    request.DiscardUnknownFields()
    if (kind := request.command.WhichOneof("request")) is None:
        message = f"command is required: set one of {', '.join(ProposalKind)}"
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="command"))
    require_reason(request.reason)
    if request.expires_after_s > LIFETIME_S_MAX:
        limit = f"{LIFETIME_S_MAX}, which is {LIFETIME_S_MAX // 86_400} days"
        message = f"expires_after_s must be at most {limit}; got {request.expires_after_s}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="expires_after_s"))
    command = getattr(request.command, kind)
    for option in _CALL_OPTIONS.intersection(command.DESCRIPTOR.fields_by_name):
        command.ClearField(option)
    for grant in _list_grants(request.command):
        grant.name = grant.name or proposer
    if (size := SALT_BYTES + request.ByteSize()) > CONTENT_BYTES_MAX:
        message = f"a proposal must have at most {CONTENT_BYTES_MAX} bytes; got {size}: divide it into several"
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message, field="command"))


def _list_grants(command: api.ProposedCommand) -> list[api.RoleGrant | api.OwnerGrant]:
    roles = command.roles
    return [*roles.grant, *roles.revoke, *roles.grant_for_owners, *roles.revoke_for_owners]


def list_rights(command: api.ProposedCommand, ledger_numbers: Mapping[str, int]) -> tuple[Right, ...]:
    """Validate the fields of a command, and return the rights that it needs. Raises `CallFailed`.

    The runner checks payments and changes of roles further, because that needs the cluster's state.
    """
    rights: Iterable[Right]
    match command.WhichOneof("request"):
        case "transfers":
            _validate_transfers(command)
            rights = (right for item in command.transfers.transfers for right in _list_post_rights(item, item.ledger))
        case "payments":
            if command.payments.dry_run:
                raise CallFailed(invalid(Reason.REQUEST_INVALID, "a dry run cannot be proposed", field="dry_run"))
            require_count(len(command.payments.payments), "payments")
            rights = (
                right for item in command.payments.payments for right in _list_payment_rights(item, ledger_numbers)
            )
        case "new_accounts":
            rights = _list_account_rights(command.new_accounts.accounts, encode_accounts, "accounts")
        case "account_updates":
            rights = _list_account_rights(command.account_updates.updates, encode_updates, "updates")
        case "roles":
            rights = [(Role.ADMIN, ALL_LEDGERS)]
        case "rename":
            require_code(command.rename.code)
            if command.rename.ledger not in ledger_numbers.values():
                message = f"the cluster has no ledger {command.rename.ledger}; see `posting-engine ledgers`"
                raise CallFailed(invalid(Reason.LEDGER_NOT_FOUND, message, field="ledger"))
            rights = [(Role.OPERATE, command.rename.ledger)]
        case _:
            parse_day(command.unlock.date, "date")
            rights = [(Role.UNLOCK, ALL_LEDGERS)]
    return tuple(sorted(set(rights)))


def _validate_transfers(command: api.ProposedCommand) -> None:
    if command.transfers.packed or command.transfers.texts:
        message = "a proposal cannot have packed transfers, because its approver must read them: use `transfers`"
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="packed"))
    batch = batch_from_request(command.transfers)
    refuse_commands(batch.words)
    if faults := find_item_faults(batch.words, batch.faults):
        raise CallFailed(min(faults, key=lambda fault: fault.reason == "CHAIN_INVALID"))


def _list_post_rights(item: Transfer | Payment, ledger: int) -> list[Right]:
    return [(Role.POST, ledger), *[(Role.FORCE, ledger)] * (not _FORCE_FLAGS.isdisjoint(item.flags))]


def _list_payment_rights(payment: Payment, ledger_numbers: Mapping[str, int]) -> list[Right]:
    if payment.ledger and payment.ledger not in ledger_numbers:
        message = f"ledger must be the code of a ledger; got {payment.ledger[:40]!r}"
        raise CallFailed(invalid(Reason.LEDGER_NOT_FOUND, message, field="ledger"))
    ledger = ledger_numbers.get(payment.ledger, ALL_LEDGERS)
    return [*_list_post_rights(payment, ledger), *[(Role.READ, ledger)] * (not payment.HasField("pay"))]


def _list_account_rights(items: Sequence[Account] | Sequence[AccountUpdate], encode: Any, field: str) -> list[Right]:
    require_count(len(items), field)
    zones = {
        zone: 1
        if zone == BUSINESS_DAYS or is_known_zone(zone)
        else invalid(
            Reason.VALUE_OUT_OF_RANGE, f"the time zone {zone[:64]!r} is unknown: write a name such as Europe/Berlin"
        )
        for zone in {item.limits_time_zone for item in items if item.limits_time_zone}
    }
    commands = encode(items, zones)
    for fault in find_item_faults(commands.rows, commands.faults):
        raise CallFailed(fault)
    return [(Role.ACCOUNTS, item.ledger) for item in items]


def build_addition(
    request: api.ProposeRequest, rights: tuple[Right, ...], proposer: str, cluster_id: str
) -> AddProposal:
    """Return the change that opens the proposal of a normalized request.

    The salt gives every proposal a new digest. An old approval therefore cannot match a later proposal of the same
    request, and the digest reveals nothing after the content is erased.
    """
    content = os.urandom(SALT_BYTES) + request.SerializeToString(deterministic=True)
    kind = ProposalKind(request.command.WhichOneof("request") or "")
    digest = blake3(content).digest(DIGEST_BYTES)
    proposal = Proposal(request.id, kind, cluster_id, proposer, rights, digest, _compute_fingerprint(request), content)
    return AddProposal(proposal, request.expires_after_s or LIFETIME_S_DEFAULT, _list_accounts(request.command))


def _list_accounts(command: api.ProposedCommand) -> tuple[bytes, ...]:
    """Return the accounts that a command names. A commit or a refund of a payment names none."""
    ids = {id for item in command.transfers.transfers for id in (item.debit_account, item.credit_account)}
    ids |= {item.id for item in command.new_accounts.accounts}
    ids |= {item.account for item in command.account_updates.updates}
    ids |= {id for item in command.payments.payments for id in list_moved_accounts(item.pay)}
    return tuple(sorted(filter(any, ids)))


def _compute_fingerprint(request: api.ProposeRequest) -> bytes:
    command = api.ProposedCommand.FromString(request.command.SerializeToString())
    if not command.HasField("roles"):
        _clear_texts(command)
    return blake3(command.SerializeToString(deterministic=True)).digest(DIGEST_BYTES)


def _clear_texts(message: Message) -> None:
    for field, value in message.ListFields():
        if field.name in _ERASABLE_TEXTS:
            message.ClearField(field.name)
        elif field.message_type is not None:
            for part in [value] if isinstance(value, Message) else value:
                _clear_texts(part)


def read_request(proposal: Proposal, cluster_id: str) -> api.ProposeRequest | None:
    """Return the request of a proposal, with the names that its callers have now, or None if its content is gone."""
    if not proposal.content:
        return None
    request = api.ProposeRequest.FromString(proposal.content[SALT_BYTES:])
    for grant in _list_grants(request.command):
        grant.name = rebind_name(grant.name, proposal.cluster_id, cluster_id)
    return request


def describe_proposal(proposal: Proposal, cluster_id: str) -> api.Proposal:
    """Return a stored proposal as the API's message."""
    request = read_request(proposal, cluster_id) or api.ProposeRequest()
    return api.Proposal(
        id=proposal.id,
        digest=proposal.digest,
        state=f"PROPOSAL_STATE_{proposal.state.name}",
        kind=proposal.kind,
        ledgers=sorted({ledger for _, ledger in proposal.rights}),
        proposer=proposal.name_proposer(cluster_id),
        proposed_at=proposal.proposed_ns,
        expires_at=proposal.expires_ns,
        reason=request.reason,
        command=request.command if proposal.content else None,
        decider=proposal.decider,
        decided_at=proposal.decided_ns,
        outcomes=proposal.outcomes,
        replayed_items=proposal.replayed_items,
        rejection_reason=proposal.rejection_reason.decode(),
    )
