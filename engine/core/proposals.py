"""The replicated proposals, which are commands that wait for a second caller's approval, and their logged changes.

Only the first group stores proposals. Like cursors, they are outside the settings and write no journal row.
`engine.core.proposal_rules` applies the changes, and `router.approvals` describes the whole protocol.
"""

from enum import StrEnum
from typing import Final, TypeAlias

import msgspec

from engine.core.roles import Role, rebind_name

CONTENT_BYTES_MAX: Final = 32 << 10
LIFETIME_S_DEFAULT: Final = 24 * 3600
LIFETIME_S_MAX: Final = 30 * 24 * 3600
PENDING_MAX: Final = 256
"""The most proposals that are open or running. This limit and the next two decide the effect of log records."""
PENDING_PER_PROPOSER_MAX: Final = 64
ENDED_MAX: Final = 1000
"""The number of ended proposals that stay readable."""
REJECTED_BYTES_MAX: Final = 4 << 20
"""The most content that rejected proposals keep. The oldest lose theirs first."""
ERASED: Final = "ERASED"
"""The outcome of a pending proposal that was erased with one of its accounts."""
KEY_LOST: Final = "KEY_LOST"
"""The outcome of a pending proposal whose key no replica has."""


class ProposalKind(StrEnum):
    """The kind of a proposed command, named after its field in the API. This format is replicated."""

    TRANSFERS = "transfers"
    PAYMENTS = "payments"
    NEW_ACCOUNTS = "new_accounts"
    ACCOUNT_UPDATES = "account_updates"
    ROLES = "roles"
    UNLOCK = "unlock"
    RENAME = "rename"
    """This kind needs format level 13."""


class ProposalState(StrEnum):
    """Where a proposal stands. Only `OPEN` and `APPROVED` can change. This format is replicated."""

    OPEN = "open"
    APPROVED = "approved"
    """The command is running."""
    DONE = "done"
    REFUSED = "refused"
    """The command has run, and at least one of its items took no effect."""
    REJECTED = "rejected"
    EXPIRED = "expired"


Right: TypeAlias = tuple[Role, int]
"""A role in one ledger, or in `ALL_LEDGERS`."""


class Proposal(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One proposed command. The fields from `number` on are set by applying log records."""

    id: bytes
    kind: ProposalKind
    cluster_id: str
    """The cluster's id at the time of the proposal, which the names of certificates contain."""
    proposer: str
    rights: tuple[Right, ...]
    """The rights that the command needs, and the only rights with which it runs."""
    digest: bytes
    """The hash of `content`, which an approval must name."""
    fingerprint: bytes
    """A hash of the command without its erasable texts, which identifies a retry after `content` is gone."""
    content: bytes
    """A random salt and the request, which hold all texts. Of the ended proposals, only rejected ones keep it."""
    sealed_by: tuple[tuple[bytes, bytes], ...] = ()
    """The account and the key tree of each key that encrypts `content` (`engine.storage.erasure.proposal_sealing`)."""
    number: int = 0
    """The proposal's position among all proposals, from 1."""
    proposed_ns: int = 0
    expires_ns: int = 0
    state: ProposalState = ProposalState.OPEN
    decider: str = ""
    decided_ns: int = 0
    is_applied: bool = False
    """Whether the first group has logged the proposed change of settings, which other groups may still be missing."""
    outcomes: tuple[str, ...] = ()
    """For each item of a command that has run, the name of its outcome or the reason of its fault."""
    replayed_items: tuple[int, ...] = ()
    """The indexes of the `outcomes` that were stored before the run that has reported them."""
    rejection_reason: bytes = b""
    """The decider's explanation in UTF-8, which is encrypted and dropped together with `content`."""

    @property
    def is_pending(self) -> bool:
        """Whether the proposal is open or running."""
        return self.state in (ProposalState.OPEN, ProposalState.APPROVED)

    def name_proposer(self, cluster_id: str) -> str:
        """Return the proposer's name in the cluster with this id, which a restore may have replaced."""
        return rebind_name(self.proposer, self.cluster_id, cluster_id)

    def name_decider(self, cluster_id: str) -> str:
        """Return the decider's name like `name_proposer`."""
        return rebind_name(self.decider, self.cluster_id, cluster_id)


Proposals: TypeAlias = tuple[Proposal, ...]
"""The ended proposals in the order in which they ended, followed by the pending proposals."""


class AddProposal(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="add proposal"):
    """A logged change that opens a proposal. Like all changes of proposals, it needs log record version 23."""

    proposal: Proposal
    lifetime_s: int
    accounts: tuple[bytes, ...] = ()
    """The accounts that the command names or touches. The leader replaces them with `Proposal.sealed_by`."""


class DecideProposal(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="decide proposal"
):
    """A logged change that approves or rejects an open proposal."""

    id: bytes
    digest: bytes
    decider: str
    approves: bool
    reason: bytes | None = None
    """A rejection's explanation, which may be empty. With it, the proposal keeps its content. It needs level 13."""


class FinishProposal(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="finish proposal"
):
    """A logged change that ends an approved proposal after its command has run."""

    id: bytes
    digest: bytes
    took_effect: bool
    outcomes: tuple[str, ...]
    replayed_items: tuple[int, ...] = ()


class ExpireProposals(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="expire proposals"):
    """A logged change that only ends the open proposals that are due, as every change of proposals does first."""


class AbandonProposals(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="abandon proposals"):
    """A logged change that ends pending proposals whose content is gone. It needs format level 13."""

    outcomes: tuple[tuple[bytes, str], ...]
    """The digest of each proposal, with `ERASED` or `KEY_LOST`."""


ProposalChange: TypeAlias = AddProposal | DecideProposal | FinishProposal | ExpireProposals | AbandonProposals


def find_proposal(proposals: Proposals, id: bytes) -> Proposal | None:
    """Return the proposal with an id, or None if there is none."""
    return next((proposal for proposal in reversed(proposals) if proposal.id == id), None)


def list_pending(proposals: Proposals) -> Proposals:
    """Return the proposals that are open or running."""
    return tuple(proposal for proposal in proposals[-PENDING_MAX:] if proposal.is_pending)


def encode_proposals(proposals: Proposals) -> bytes:
    """Encode proposals as msgpack for a router."""
    return msgspec.msgpack.encode(proposals)


def decode_proposals(data: bytes) -> Proposals:
    """Decode the output of `encode_proposals`."""
    return msgspec.msgpack.decode(data, type=tuple[Proposal, ...])
