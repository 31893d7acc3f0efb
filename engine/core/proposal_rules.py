"""Decides who may propose and approve, and applies logged changes to the proposals.

Every replica checks these rules against the roles in its own log, so a revocation binds the very next record. A leader
calls `find_refusal` before it logs a change, in order to explain a refusal.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from engine.core.caller_names import is_same_person
from engine.core.proposals import (
    ENDED_MAX,
    PENDING_MAX,
    PENDING_PER_PROPOSER_MAX,
    REJECTED_BYTES_MAX,
    AbandonProposals,
    AddProposal,
    DecideProposal,
    FinishProposal,
    Proposal,
    ProposalChange,
    ProposalKind,
    Proposals,
    ProposalState,
    Right,
    find_proposal,
    list_pending,
)
from engine.core.roles import ALL_LEDGERS, NEEDING_APPROVAL, Role, Roles
from engine.core.settings import Settings
from engine.core.settings_change import ApplyProposal, SettingsChange

_NS_PER_S: Final = 1_000_000_000


class Refusal(Enum):
    """Why a change of proposals has no effect."""

    REPEATED = auto()
    """An earlier record has made the same change."""
    ID_IN_USE = auto()
    TOO_MANY = auto()
    PROPOSER_LACKS_ROLE = auto()
    NOT_FOUND = auto()
    DIGEST_DIFFERS = auto()
    SAME_PERSON = auto()
    DECIDER_LACKS_ROLE = auto()
    ENDED = auto()


def find_missing_right(roles: Roles, name: str, rights: Iterable[Right]) -> Right | None:
    """Return the first right that a caller has neither outright nor with approval, or None if it has all."""
    held = {(grant.role, grant.ledger) for grant in roles.select_callers([name]).grants}
    for role, ledger in rights:
        forms = role, NEEDING_APPROVAL.get(role, role)
        if held.isdisjoint((form, scope) for form in forms for scope in (ledger, ALL_LEDGERS)):
            return role, ledger
    return None


def list_approver_rights(proposal: Proposal) -> list[Right]:
    """Return the rights that a caller needs to decide a proposal."""
    return sorted({(Role.APPROVE, ledger) for _, ledger in proposal.rights})


def may_see(settings: Settings, name: str, proposal: Proposal) -> bool:
    """Return whether a caller has made a proposal, may approve it, or audits all ledgers."""
    return name == proposal.name_proposer(settings.cluster_id) or any(
        find_missing_right(settings.roles, name, rights) is None
        for rights in (list_approver_rights(proposal), [(Role.AUDIT, ALL_LEDGERS)])
    )


def may_see_dry_run(roles: Roles, name: str, proposal: Proposal) -> bool:
    """Return whether a caller may learn a proposal's effect now, which can reveal a balance to its proposer."""
    reads = [(Role.READ, ledger) for _, ledger in proposal.rights]
    choices = list_approver_rights(proposal), reads, [(Role.AUDIT, ALL_LEDGERS)]
    return any(find_missing_right(roles, name, rights) is None for rights in choices)


def find_refusal(proposals: Proposals, settings: Settings, change: ProposalChange) -> Refusal | None:
    """Return why a change would have no effect on proposals of which none is due, or None if it would have one."""
    match change:
        case AddProposal(proposal):
            return _check_addition(proposals, settings, proposal)
        case DecideProposal(id, _, decider):
            if (stored := find_proposal(proposals, id)) is None or not may_see(settings, decider, stored):
                return Refusal.NOT_FOUND
            return _check_decision(stored, settings, change)
        case FinishProposal(id, digest):
            if (stored := find_proposal(proposals, id)) is None or stored.digest != digest:
                return Refusal.NOT_FOUND
            return None if stored.state is ProposalState.APPROVED else Refusal.REPEATED
    return None


def _check_addition(proposals: Proposals, settings: Settings, proposal: Proposal) -> Refusal | None:
    if find_missing_right(settings.roles, proposal.proposer, proposal.rights):
        return Refusal.PROPOSER_LACKS_ROLE
    if (stored := find_proposal(proposals, proposal.id)) is not None:
        is_own = stored.name_proposer(settings.cluster_id) == proposal.proposer
        return Refusal.REPEATED if is_own and stored.fingerprint == proposal.fingerprint else Refusal.ID_IN_USE
    proposers = [pending.name_proposer(settings.cluster_id) for pending in list_pending(proposals)]
    is_full = len(proposers) >= PENDING_MAX or proposers.count(proposal.proposer) >= PENDING_PER_PROPOSER_MAX
    return Refusal.TOO_MANY if is_full else None


def _check_decision(proposal: Proposal, settings: Settings, decision: DecideProposal) -> Refusal | None:
    proposer = proposal.name_proposer(settings.cluster_id)
    if decision.digest != proposal.digest:
        return Refusal.DIGEST_DIFFERS
    if decision.approves and is_same_person(decision.decider, proposer):
        return Refusal.SAME_PERSON
    if decision.decider != proposer and find_missing_right(
        settings.roles, decision.decider, list_approver_rights(proposal)
    ):
        return Refusal.DECIDER_LACKS_ROLE
    if proposal.state is not ProposalState.OPEN:
        is_same = decision.approves != (proposal.state is ProposalState.REJECTED)
        return Refusal.REPEATED if is_same and proposal.state is not ProposalState.EXPIRED else Refusal.ENDED
    if decision.approves and find_missing_right(settings.roles, proposer, proposal.rights):
        return Refusal.PROPOSER_LACKS_ROLE
    return None


def list_due(proposals: Proposals, time_ns: int) -> list[Proposal]:
    """Return the open proposals whose time is up."""
    pending = list_pending(proposals)
    return [proposal for proposal in pending if proposal.state is ProposalState.OPEN and proposal.expires_ns <= time_ns]


def update_proposals(
    proposals: Proposals, change: SettingsChange, before: Settings, after: Settings | None, time_ns: int
) -> Proposals:
    """Return the proposals after any logged change. `after` is None if that change has left the settings alone."""
    if isinstance(change, ProposalChange):
        proposals = _expire(proposals, list_due(proposals, time_ns))
        return proposals if find_refusal(proposals, before, change) else _apply(proposals, change, time_ns)
    if after is None or not proposals:
        return proposals
    if isinstance(change, ApplyProposal):
        proposal = find_proposal(list_pending(proposals), change.id)
        return proposals if proposal is None else _store(proposals, replace(proposal, is_applied=True))
    # A restore can bring back a proposal without its effect, and then copy that effect and its revocation from another
    # group. Running the proposal would undo the revocation (`test_restore_that_copies_newer_roles_expires_proposals`).
    is_outdated = {
        ProposalKind.ROLES: before.roles.version != after.roles.version,
        ProposalKind.UNLOCK: before.books.lock.version != after.books.lock.version,
    }
    return _expire(
        proposals, (old for old in list_pending(proposals) if is_outdated.get(old.kind) and not old.is_applied)
    )


def _apply(proposals: Proposals, change: ProposalChange, time_ns: int) -> Proposals:
    if isinstance(change, AddProposal):
        number = 1 + max((proposal.number for proposal in proposals), default=0)
        expires_ns = time_ns + change.lifetime_s * _NS_PER_S
        return (*proposals, replace(change.proposal, number=number, proposed_ns=time_ns, expires_ns=expires_ns))
    if isinstance(change, AbandonProposals):
        return _abandon(proposals, dict(change.outcomes))
    if not isinstance(change, DecideProposal | FinishProposal) or not (proposal := find_proposal(proposals, change.id)):
        return proposals
    if isinstance(change, FinishProposal):
        state = ProposalState.DONE if change.took_effect else ProposalState.REFUSED
        ended = replace(proposal, state=state, outcomes=change.outcomes, replayed_items=change.replayed_items)
        return _store(proposals, ended)
    state = ProposalState.APPROVED if change.approves else ProposalState.REJECTED
    decided = replace(proposal, state=state, decider=change.decider, decided_ns=time_ns)
    if change.approves or change.reason is None:
        return _store(proposals, decided)
    return _trim_rejected(_store(proposals, replace(decided, rejection_reason=change.reason), keeps_content=True))


def _abandon(proposals: Proposals, outcomes: Mapping[bytes, str]) -> Proposals:
    for proposal in list_pending(proposals):
        if proposal.digest in outcomes:
            state = ProposalState.REJECTED if proposal.state is ProposalState.OPEN else ProposalState.REFUSED
            proposals = _store(proposals, replace(proposal, state=state, outcomes=(outcomes[proposal.digest],)))
    return proposals


def _trim_rejected(proposals: Proposals) -> Proposals:
    """Return the proposals with only the newest `REJECTED_BYTES_MAX` of rejected content."""
    trimmed, size = [], 0
    for proposal in reversed(proposals):
        size += len(proposal.content) * (not proposal.is_pending)
        trimmed.append(_drop_content(proposal) if size > REJECTED_BYTES_MAX else proposal)
    return tuple(reversed(trimmed))


def _drop_content(proposal: Proposal) -> Proposal:
    return replace(proposal, content=b"", sealed_by=(), rejection_reason=b"")


def _expire(proposals: Proposals, expired: Iterable[Proposal]) -> Proposals:
    for proposal in expired:
        proposals = _store(proposals, replace(proposal, state=ProposalState.EXPIRED))
    return proposals


def _store(proposals: Proposals, updated: Proposal, *, keeps_content: bool = False) -> Proposals:
    """Return the proposals with a new state of a pending proposal, which by default loses its content at its end."""
    if updated.is_pending:
        return tuple(updated if proposal.id == updated.id else proposal for proposal in proposals)
    pending = list_pending(proposals)
    ended = (*proposals[: -len(pending)], updated if keeps_content else _drop_content(updated))
    return (*ended[-ENDED_MAX:], *(proposal for proposal in pending if proposal.id != updated.id))
