"""The replicated rules of proposals, on a ledger state that applies logged changes."""

import msgspec
import pytest
from msgspec.structs import replace

from engine.core.apply.batch import apply_change, apply_settings
from engine.core.caller_names import PARTY_NAME_BYTES_MAX, is_same_person, name_approved_caller, name_recovery_worker
from engine.core.ledger_state import LedgerState
from engine.core.proposals import (
    ENDED_MAX,
    PENDING_MAX,
    PENDING_PER_PROPOSER_MAX,
    AddProposal,
    DecideProposal,
    ExpireProposals,
    FinishProposal,
    Proposal,
    ProposalKind,
    ProposalState,
    find_proposal,
)
from engine.core.roles import (
    ChangeGrants,
    Grant,
    OwnerGrant,
    Policy,
    Role,
    Roles,
    check_roles,
    collect_grants,
    describe_grant,
    parse_grant,
)
from engine.core.settings import Ledger, Settings, SlotRange
from engine.core.settings_change import ApplyProposal, BecomeCluster, decode_change, encode_change, plan_role_changes

OLD_ID, NEW_ID = "1" * 32, "2" * 32
MAKER, CHECKER = (f"spiffe://{OLD_ID}/client/{name}" for name in ("maker", "checker"))
CLERKS = [f"clerk-{number}" for number in range(5)]
GRANTS = [
    *(Grant(name, Role.PROPOSE_ADMIN) for name in (MAKER, *CLERKS)),
    *(Grant(name, Role.APPROVE) for name in (MAKER, CHECKER)),
]
SECOND_NS = 10**9


class Group:
    def __init__(self):
        self.state, self.time_ns = LedgerState(0), SECOND_NS
        roles = Roles(1, Policy.ENFORCED, tuple(sorted(GRANTS)))
        apply_settings(
            self.state, Settings(OLD_ID, 1, (Ledger(1, "EUR", 2),), (SlotRange(0, 0, 4095),), roles=roles), 1
        )

    def apply(self, change):
        self.time_ns += 1
        apply_change(self.state, decode_change(encode_change(change)), self.time_ns)

    def propose(self, number, proposer=MAKER):
        id = number.to_bytes(16)
        proposal = Proposal(
            id, ProposalKind.ROLES, OLD_ID, proposer, ((Role.ADMIN, 0),), b"digest", b"same", b"content"
        )
        self.apply(AddProposal(proposal, 60))
        return id

    def decide(self, id, decider=CHECKER, *, approves=True):
        self.apply(DecideProposal(id, b"digest", decider, approves))
        return find_proposal(self.state.proposals, id).state


def test_restore_that_copies_newer_roles_expires_proposals():
    group = Group()
    is_open, is_approved, is_applied = map(group.propose, (1, 2, 3))
    for id in (is_approved, is_applied):
        group.decide(id)
    group.apply(
        ApplyProposal(is_applied, ChangeGrants(1, 2, Policy.ENFORCED, Roles(), collect_grants([Grant("a", Role.READ)])))
    )
    assert [proposal.state for proposal in group.state.proposals] == ["open", "approved", "approved"]
    roles = group.state.settings.roles
    for change in plan_role_changes(roles, replace(roles, version=4)):  # Another group has granted and revoked a role.
        group.apply(change)
    states = [find_proposal(group.state.proposals, id).state for id in (is_open, is_approved, is_applied)]
    assert states == ["expired", "expired", "approved"]


def test_a_proposer_stays_the_same_caller_under_the_cluster_id_of_a_restore():
    group = Group()
    id = group.propose(1)
    group.apply(BecomeCluster(NEW_ID))
    assert group.decide(id, MAKER.replace(OLD_ID, NEW_ID)) is ProposalState.OPEN
    assert group.decide(id, CHECKER) is ProposalState.OPEN, "the old certificate has no role"
    assert group.decide(id, CHECKER.replace(OLD_ID, NEW_ID)) is ProposalState.APPROVED


def test_only_an_open_proposal_expires_and_an_ended_one_loses_its_content():
    group = Group()
    late, running = group.propose(1), group.propose(2)
    group.decide(running)
    group.time_ns += 60 * SECOND_NS
    assert group.decide(late) is ProposalState.EXPIRED
    group.apply(ExpireProposals())
    assert [(proposal.state, proposal.content) for proposal in group.state.proposals] == [
        ("expired", b""),
        ("approved", b"content"),
    ]
    for took_effect in (True, False):
        group.apply(FinishProposal(running, b"digest", took_effect, ("APPLIED",)))
    assert [(proposal.state, proposal.content) for proposal in group.state.proposals] == [
        ("expired", b""),
        ("done", b""),
    ]


def test_only_the_newest_rejected_proposals_keep_their_content(monkeypatch):
    monkeypatch.setattr("engine.core.proposal_rules.REJECTED_BYTES_MAX", 2 * len(b"content"))
    group = Group()
    _, of_old_release, *others = map(group.propose, range(1, 6))
    group.decide(of_old_release, approves=False)
    for id in others:
        group.apply(DecideProposal(id, b"digest", CHECKER, False, b"why"))
    kept = [(proposal.content, proposal.rejection_reason) for proposal in group.state.proposals]
    assert kept == [(b"", b""), (b"", b""), (b"content", b"why"), (b"content", b"why"), (b"content", b"")]


def test_the_numbers_of_pending_and_ended_proposals_are_bounded():
    group = Group()
    for number in range(len(CLERKS) * 70):
        group.propose(number + 1, CLERKS[number // 70])
    proposers = [proposal.proposer for proposal in group.state.proposals]
    assert (len(proposers), proposers.count(CLERKS[0])) == (PENDING_MAX, PENDING_PER_PROPOSER_MAX)
    oldest, second, *_ = group.state.proposals
    ended = tuple(
        replace(oldest, id=bytes([number % 256, number // 256]), state=ProposalState.DONE)
        for number in range(ENDED_MAX)
    )
    group.state.proposals = ended + group.state.proposals
    assert group.decide(oldest.id, approves=False) is ProposalState.REJECTED
    assert group.state.proposals[: ENDED_MAX - 1] == ended[1:] and group.state.proposals[ENDED_MAX] == second


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("urn:staff/ann", "urn:staff%2Fann", True),
        ("Ann@bank.example", "ann@bank.example", True),
        (MAKER, "client%2Fmaker", True),
        (MAKER, CHECKER, False),
    ],
)
def test_spellings_of_one_name_are_one_person_and_no_quorum(first, second, is_same):
    assert is_same_person(first, second) == is_same
    roles = replace(
        collect_grants([Grant(first, Role.PROPOSE_ADMIN), Grant(second, Role.APPROVE)]), policy=Policy.ENFORCED
    )
    assert (check_roles(roles) is not None) == is_same


def test_the_longest_names_of_an_approval_survive_a_recovery_worker():
    name = name_approved_caller("a" * PARTY_NAME_BYTES_MAX, "b" * PARTY_NAME_BYTES_MAX)
    assert name_recovery_worker(1023, name).endswith(name)
    assert "needs a name of at most" in check_roles(
        collect_grants([Grant("a" * (PARTY_NAME_BYTES_MAX + 1), Role.APPROVE)])
    )


def test_a_grant_without_a_threshold_keeps_the_encoding_of_earlier_releases():
    grant = OwnerGrant("a", Role.POST, 1, "cards")
    assert list(msgspec.to_builtins(grant)) == ["name", "role", "ledger", "owner", "credit_only"]
    limited = replace(grant, role=Role.PROPOSE_POST, threshold=5)
    assert parse_grant("a", describe_grant(limited)) == limited
