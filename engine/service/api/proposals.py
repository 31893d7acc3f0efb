"""Logs and reads the proposals of the first group, on behalf of routers."""

import asyncio
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from engine.access.grant_advice import advise_ledger_grant
from engine.core.formats.log_record import PAYMENT_RULES, STORED_PAYMENT_RULES
from engine.core.proposal_rules import (
    Refusal,
    find_missing_right,
    find_refusal,
    list_approver_rights,
    list_due,
    may_see,
)
from engine.core.proposals import (
    ERASED,
    KEY_LOST,
    PENDING_MAX,
    PENDING_PER_PROPOSER_MAX,
    AbandonProposals,
    AddProposal,
    DecideProposal,
    ExpireProposals,
    FinishProposal,
    Proposal,
    ProposalChange,
    ProposalKind,
    Proposals,
    ProposalState,
    Right,
    encode_proposals,
    find_proposal,
)
from engine.core.roles import ALL_LEDGERS, NEEDING_APPROVAL
from engine.core.settings import Settings
from engine.core.settings_change import decode_change, encode_change
from engine.peer.v1.peer_service_pb2 import ChangeProposalsRequest, ChangeProposalsResponse
from engine.process.logs import get_audit_logger
from engine.rpc.faults import (
    PERMISSION_DENIED,
    PROPOSAL_KEY_MISSING,
    PROPOSAL_NOT_FOUND,
    CallFailed,
    Fault,
    Reason,
    fail_at,
    invalid,
    outcome_unknown,
    overloaded,
    refused,
)
from engine.service.replica import Replica
from engine.storage.erasure.proposal_sealing import list_missing_trees, open_proposal, seal_proposal, seal_reason
from engine.upgrade_gate.levels import LEVEL_13
from postingengine.v1.types_pb2 import Consistency

LOG: Final = get_audit_logger("approvals")

KEY_SEARCH_S_MAX: Final = 1.0
"""Timeout for requesting a proposal's missing key from the other replicas."""
_UNCONFIRMED: Final = outcome_unknown(
    "the request was not confirmed before the deadline, and may still take effect; retry it with the same id"
)
_ERASED: Final = refused(
    Reason.PROPOSAL_ENDED,
    "the proposal was erased together with one of its accounts, so it is now rejected, and never runs",
)
_FAULTS: Final = {
    Refusal.NOT_FOUND: PROPOSAL_NOT_FOUND,
    Refusal.ID_IN_USE: refused(Reason.PROPOSAL_DIFFERS, "another proposal has this id: choose a new id"),
    Refusal.DIGEST_DIFFERS: refused(
        Reason.PROPOSAL_DIFFERS,
        "nothing was decided, because the proposal has another digest: read the proposal again, and check its content",
    ),
    Refusal.TOO_MANY: refused(
        Reason.TOO_MANY_PROPOSALS,
        f"a caller can have {PENDING_PER_PROPOSER_MAX} open proposals, and a cluster {PENDING_MAX}: have some of them "
        "approved or rejected, and retry",
    ),
    Refusal.SAME_PERSON: Fault(
        PERMISSION_DENIED,
        Reason.APPROVAL_REQUIRED,
        "you cannot approve your own proposal: have another caller with the role approve do it",
    ),
}


async def change_proposals(
    replica: Replica, request: ChangeProposalsRequest, identity: str, deadline_s: float
) -> ChangeProposalsResponse:
    """Log a change of proposals unless it repeats an earlier one, and return the selected proposals.

    Raises `CallFailed`, also if the rules refuse the change. `deadline_s` is in event loop time.
    """
    change = decode_change(request.change) if request.change else None
    if change is not None and not isinstance(change, ProposalChange):
        raise CallFailed(invalid(Reason.REQUEST_INVALID, "the change is not a change of proposals", field="change"))
    proposals, settings = await _read_current(replica, deadline_s)
    if replica.identity.config.standby is None and (due := list_due(proposals, replica.now_ns())):
        for proposal in due:
            _write_audit_line("expiring a proposal", proposal, "")
        proposals, settings = await _log_change(replica, ExpireProposals(), "", deadline_s)
    if not isinstance(change, FinishProposal):  # Its outcomes are better than any that this replica could give.
        proposals, settings = await _abandon_unreadable(replica, proposals, settings, request, deadline_s)
    is_logged = change is not None and _is_new(proposals, settings, change)
    if change is not None and is_logged:
        logged: ProposalChange = change
        if isinstance(change, AddProposal):
            logged = await _seal(replica, change, deadline_s)
        elif isinstance(change, DecideProposal) and change.approves and _is_erased(replica, proposals, change):
            # A mere refusal would not be permanent, because the next leader may not have destroyed the key yet.
            logged = replace(change, approves=False)
        elif isinstance(change, DecideProposal) and not change.approves:
            logged = _seal_rejection(replica, change, _get_subject(proposals, change))
        _audit_change(proposals, logged, identity)
        proposals, settings = await _log_change(replica, logged, identity, deadline_s)
        is_approval = isinstance(change, DecideProposal) and change.approves
        if is_approval and logged != change and _get_subject(proposals, change).state is ProposalState.REJECTED:
            raise CallFailed(_ERASED)
        if _is_new(proposals, settings, change):  # The record had no effect, although the rules allow it now.
            raise CallFailed(overloaded("other requests are changing proposals or roles right now; retry shortly"))
    selected = tuple(_open(replica, proposal) for proposal in _select(proposals, settings, request))
    return ChangeProposalsResponse(proposals=encode_proposals(selected), is_new=is_logged)


def require_unapplied(replica: Replica, id: bytes, digest: bytes) -> None:
    """Raise `CallFailed` unless a proposal is approved, and its change of settings has not been logged.

    The sender has read the version of the settings before this check, and its change applies only to that version. A
    concurrent run of the same proposal therefore either fails this check or makes the change void.
    """
    proposal = find_proposal(replica.machine.ledger_state.proposals, id)
    if proposal is None or proposal.digest != digest or proposal.state != ProposalState.APPROVED or proposal.is_applied:
        raise CallFailed(overloaded("the proposal has changed meanwhile; retry to get its state"))


async def _abandon_unreadable(
    replica: Replica, proposals: Proposals, settings: Settings, request: ChangeProposalsRequest, deadline_s: float
) -> tuple[Proposals, Settings]:
    """End the selected proposals that can never run, because they are erased or their key is lost."""
    while replica.identity.config.standby is None and replica.gate.allows(LEVEL_13):
        pending = [proposal for proposal in _select(proposals, settings, request) if proposal.is_pending]
        ring, lost_trees = replica.machine.store.keys.ring, set[bytes]()
        if missing_trees := {tree for proposal in pending for tree in list_missing_trees(proposal, ring)}:
            until_s = min(deadline_s, asyncio.get_running_loop().time() + KEY_SEARCH_S_MAX)
            lost_trees = await replica.key_exchange.find_lost_trees(missing_trees, until_s)
        outcomes = []
        for proposal in pending:
            opened = _open(replica, proposal)
            if list_missing_trees(opened, ring) & lost_trees or not (opened.content or opened.sealed_by):
                outcomes.append((proposal.digest, outcome := KEY_LOST if opened.sealed_by else ERASED))
                _write_audit_line("abandoning a proposal", proposal, "", outcomes=[outcome])
        if not outcomes:
            break
        proposals, settings = await _log_change(replica, AbandonProposals(tuple(outcomes)), "", deadline_s)
    return proposals, settings


async def _seal(replica: Replica, addition: AddProposal, deadline_s: float) -> AddProposal:
    accounts = sorted(set(addition.accounts) - replica.machine.store.keys.ring.erased)
    keys = await replica.key_exchange.acquire_keys(accounts, deadline_s)
    return AddProposal(seal_proposal(addition.proposal, keys), addition.lifetime_s)


def _seal_rejection(replica: Replica, rejection: DecideProposal, proposal: Proposal) -> DecideProposal:
    """Return a rejection that keeps its proposal's content, unless it must be readable by the previous release."""
    if rejection.reason is None and not replica.gate.allows(LEVEL_13):
        return rejection
    return replace(rejection, reason=seal_reason(rejection.reason or b"", proposal, replica.machine.store.keys.ring))


def _open(replica: Replica, proposal: Proposal) -> Proposal:
    return open_proposal(proposal, replica.machine.store.keys.ring)


def _is_erased(replica: Replica, proposals: Proposals, decision: DecideProposal) -> bool:
    """Return whether a key of an open proposal is destroyed. Raises `CallFailed` if a key is only missing."""
    opened = _open(replica, _get_subject(proposals, decision))
    if opened.sealed_by:
        raise CallFailed(PROPOSAL_KEY_MISSING)
    return not opened.content


async def _read_current(replica: Replica, deadline_s: float) -> tuple[Proposals, Settings]:
    is_standby = replica.identity.config.standby is not None  # It has no leader, and refuses every change.
    consistency = Consistency(stale=Consistency.Stale()) if is_standby else Consistency()
    return await replica.read(
        consistency, deadline_s, lambda: (replica.machine.ledger_state.proposals, replica.settings())
    )


async def _log_change(
    replica: Replica, change: ProposalChange, identity: str, deadline_s: float
) -> tuple[Proposals, Settings]:
    if feature := _name_new_feature(change):
        replica.gate.require(feature, LEVEL_13)
    version = STORED_PAYMENT_RULES if feature else PAYMENT_RULES
    async with fail_at(deadline_s, _UNCONFIRMED):
        frees = not isinstance(change, AddProposal)
        await replica.pipeline.log_change(encode_change(change), identity, frees=frees, version=version)
    try:
        return await _read_current(replica, deadline_s)
    except CallFailed:
        raise CallFailed(_UNCONFIRMED) from None


def _name_new_feature(change: ProposalChange) -> str:
    """Return the part of a change that needs format level 13, or an empty text."""
    match change:
        case AddProposal(Proposal(kind=ProposalKind.RENAME)):
            return "proposals to rename a ledger"
        case DecideProposal(reason=bytes()):
            return "reasons for rejections"
        case AbandonProposals():
            return "ending unreadable proposals"
    return ""


def _is_new(proposals: Proposals, settings: Settings, change: ProposalChange) -> bool:
    """Return whether a change would take effect, or False if it has done so before. Raises `CallFailed` otherwise."""
    refusal = find_refusal(proposals, settings, change)
    if refusal is None or refusal is Refusal.REPEATED:
        return refusal is None
    if refusal in _FAULTS:
        raise CallFailed(_FAULTS[refusal])
    proposal = _get_subject(proposals, change)
    if refusal is Refusal.ENDED:
        causes = {ERASED: " (it was erased with one of its accounts)", KEY_LOST: " (its key is lost)"}
        state = f"{proposal.state}{causes.get(''.join(proposal.outcomes), '')}"
        message = f"the proposal is no longer open, because it is {state}: a new proposal needs a new id"
        raise CallFailed(refused(Reason.PROPOSAL_ENDED, message))
    if isinstance(change, DecideProposal) and refusal is Refusal.DECIDER_LACKS_ROLE:
        raise CallFailed(_describe_denial(settings, change.decider, list_approver_rights(proposal)))
    fault = _describe_denial(settings, proposal.name_proposer(settings.cluster_id), list(proposal.rights))
    if isinstance(change, DecideProposal):
        fault = fault._replace(message=f"the proposer has lost a role, so reject the proposal: {fault.message}")
    raise CallFailed(fault)


def _get_subject(proposals: Proposals, change: ProposalChange) -> Proposal:
    if isinstance(change, AddProposal):
        return change.proposal
    if (
        isinstance(change, ExpireProposals | AbandonProposals)
        or (proposal := find_proposal(proposals, change.id)) is None
    ):
        raise CallFailed(PROPOSAL_NOT_FOUND)
    return proposal


def _describe_denial(settings: Settings, name: str, rights: list[Right]) -> Fault:
    role, ledger = find_missing_right(settings.roles, name, rights) or rights[0]
    name = name.removeprefix(f"spiffe://{settings.cluster_id}/")
    scope, options = ("all ledgers", "") if ledger == ALL_LEDGERS else (f"ledger {ledger}", f" --ledger {ledger}")
    options += " --needs-approval" * (role in NEEDING_APPROVAL)
    advice = advise_ledger_grant(name, role, options, may_be_tenant=False)
    return Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, f"{name} lacks the role {role} in {scope}: {advice}")


def _audit_change(proposals: Proposals, change: ProposalChange, caller: str) -> None:
    """Write a change to the audit log. The line comes first, because a change can take effect without a response."""
    proposal = _get_subject(proposals, change)
    match change:
        case AddProposal():
            _write_audit_line("adding a proposal", proposal, caller)
        case DecideProposal(approves=approves):
            _write_audit_line(f"{'approving' if approves else 'rejecting'} a proposal", proposal, caller)
        case FinishProposal(outcomes=outcomes):
            _write_audit_line("finishing a proposal", proposal, caller, outcomes=sorted(set(outcomes)))


def _write_audit_line(message: str, proposal: Proposal, caller: str, **fields: object) -> None:
    fields |= {"proposal": proposal.id.hex(), "kind": proposal.kind, "digest": proposal.digest.hex()}
    LOG.info(message, extra=fields | {"proposer": proposal.proposer, "caller": caller})


def _select(proposals: Proposals, settings: Settings, request: ChangeProposalsRequest) -> Proposals:
    selected = (
        proposal
        for proposal in sorted(proposals, key=attrgetter("number"), reverse=True)
        if proposal.id == (request.id or proposal.id)
        and (not request.states or proposal.state in request.states)
        and (not request.before_number or proposal.number < request.before_number)
        and (not request.viewer or may_see(settings, request.viewer, proposal))
    )
    return tuple(selected)[: request.count_max]
