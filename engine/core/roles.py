"""The replicated access control state: the roles granted to each authenticated caller, and the enforcement policy."""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from enum import StrEnum
from itertools import chain
from operator import attrgetter
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from engine.core.caller_names import PARTY_NAME_BYTES_MAX, is_same_person

GRANTS_MAX: Final = 80_000
"""The maximum number of role grants in a cluster."""
ROLES_BYTES_MAX: Final = 12 << 20
"""The maximum size of the encoded roles, which must fit in one message to a router."""
GRANTS_PER_CHANGE_MAX: Final = 4000
"""The most grants that one change adds and removes, so that it fits in a log record."""
ALL_LEDGERS: Final = 0
ALL_OWNERS: Final = "*"
"""The owner of a threshold for all accounts of a ledger. It is not a valid name of an owner."""
THRESHOLD_MAX: Final = (1 << 63) - 1
_OWNER_NAME: Final = re.compile(r"[A-Za-z0-9._:/@-]{1,64}")
_GRANT_TEXT: Final = re.compile(
    r"(?P<role>\S+)( above (?P<threshold>[0-9]+) minor units)?"
    r"( for (?P<credits>credits to )?owner (?P<owner>\S+))?( in ledger (?P<ledger>[0-9]+))?"
)


class Role(StrEnum):
    """A permission that can be granted to a caller. This format is replicated: add members, and never rename them."""

    READ = "read"
    """Read balances, statements, transfers and events."""
    POST = "post"
    """Post transfers."""
    FORCE = "force"
    """Post transfers that skip limits. The caller also needs the `post` role."""
    ACCOUNTS = "accounts"
    """Open accounts, and change, freeze and close them."""
    OPERATE = "operate"
    """Split accounts, move leadership, add ledgers."""
    AUDIT = "audit"
    """Read data that spans all accounts: audits, open reservations and transactions, the settings and their history."""
    ADMIN = "admin"
    """Grant and revoke roles."""
    ANNOTATE = "annotate"
    """Change the annotations of transfers, and redact transfers. Granting it needs format level 10."""
    MANAGE = "manage"
    """Open accounts that cannot go negative, and change accounts without relaxing the controls that `accounts` has set.

    Granting it needs format level 11.
    """
    UNLOCK = "unlock"
    """Unlock a locked period. Granting it needs format level 11."""
    APPROVE = "approve"
    """Approve and reject the proposals of other callers. Granting it or a role below needs format level 12."""
    PROPOSE_POST = "post:needs-approval"
    PROPOSE_FORCE = "force:needs-approval"
    PROPOSE_ACCOUNTS = "accounts:needs-approval"
    PROPOSE_ADMIN = "admin:needs-approval"
    PROPOSE_UNLOCK = "unlock:needs-approval"


NEEDING_APPROVAL: Final = {
    Role.POST: Role.PROPOSE_POST,
    Role.FORCE: Role.PROPOSE_FORCE,
    Role.ACCOUNTS: Role.PROPOSE_ACCOUNTS,
    Role.ADMIN: Role.PROPOSE_ADMIN,
    Role.UNLOCK: Role.PROPOSE_UNLOCK,
}
"""For each role that can need approval, the role that allows only to propose its requests.

These are roles of their own, so that code or a release which knows nothing of approvals denies their holders.
"""
APPROVAL_ROLES: Final = (Role.APPROVE, *NEEDING_APPROVAL.values())
"""The roles whose grants need log record 23."""
PER_LEDGER_ROLES: Final = frozenset(Role) - {Role.ADMIN, Role.UNLOCK, Role.PROPOSE_ADMIN, Role.PROPOSE_UNLOCK}
"""The roles that can be limited to one ledger. The others always apply to the whole cluster."""
PER_OWNER_ROLES: Final = PER_LEDGER_ROLES - {Role.OPERATE, Role.AUDIT, *APPROVAL_ROLES}
"""The roles that can be limited to the accounts of one owner."""
CREDIT_ROLES: Final = frozenset({Role.POST, Role.FORCE})
"""The roles that can be limited to crediting the accounts of one owner."""


class Policy(StrEnum):
    """How a request is handled if its caller is missing the required role.

    This format is replicated: add members, and never rename them.
    """

    OFF = "off"
    """Roles are not checked."""
    TRIAL = "trial"
    """The request is served, but is logged and counted as one that enforcement would deny."""
    ENFORCED = "enforced"
    """The request is denied."""


class Grant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, order=True):
    """One role granted to one caller, for one ledger or for all ledgers."""

    name: str
    """The caller's identity, as it appears in the certificate or token."""
    role: Role
    ledger: int = ALL_LEDGERS


class OwnerGrant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, order=True, omit_defaults=True):
    """One role granted to one caller, for the accounts of one owner.

    It is not a `Grant`, so that code which knows nothing of owners cannot take it for a grant of a whole ledger.
    """

    name: str
    role: Role
    ledger: int
    owner: str
    credit_only: bool = msgspec.field(default_factory=bool)  # A factory keeps the field in the encoding.
    """Whether money may only move into the owner's accounts."""
    threshold: int = 0
    """For `PROPOSE_POST`, the minor units up to which a request needs no approval. It needs format level 13."""


_get_name: Final = attrgetter("name")


class Roles(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A cluster's grants and enforcement policy. Every group logs its own copy."""

    version: int = 0
    """The number of times that the grants or the policy have changed. The copy with the highest version wins."""
    policy: Policy = Policy.OFF
    grants: tuple[Grant, ...] = ()
    """The grants in ascending order, without duplicates."""
    for_owners: tuple[OwnerGrant, ...] | UnsetType = UNSET
    """The grants for owners, in the same order. It is unset if there are none, because format level 9 rejects it."""

    @property
    def owner_grants(self) -> tuple[OwnerGrant, ...]:
        """The grants that are limited to an owner."""
        return () if self.for_owners is UNSET else self.for_owners

    @property
    def grant_count(self) -> int:
        """The number of grants of both kinds."""
        return len(self.grants) + len(self.owner_grants)

    @property
    def has_approvals(self) -> bool:
        """Whether a grant has one of the `APPROVAL_ROLES`."""
        return any(grant.role in APPROVAL_ROLES for grant in self.grants)

    def select_callers(self, names: Iterable[str]) -> Roles:
        """Return a copy with only the grants of some callers, without reading the other grants."""
        ordered = sorted(set(names))
        grants, owner_grants = _select_callers(self.grants, ordered), _select_callers(self.owner_grants, ordered)
        return Roles(self.version, self.policy, grants, owner_grants or UNSET)

    def with_owner_grants(self, grants: Iterable[OwnerGrant]) -> Roles:
        """Return a copy that has these grants for owners in place of its own."""
        return msgspec.structs.replace(self, for_owners=tuple(sorted(grants)) or UNSET)

    def administrators(self) -> set[str]:
        """Return the identities of the callers that have the admin role, with or without the need for approval."""
        return self.list_holders(Role.ADMIN, Role.PROPOSE_ADMIN)

    @property
    def thresholds(self) -> list[OwnerGrant]:
        """The grants that state a threshold."""
        return [grant for grant in self.owner_grants if grant.threshold]

    @property
    def changes_need_approval(self) -> bool:
        """Whether there are administrators, and none of them can change roles alone."""
        return not self.list_holders(Role.ADMIN) and bool(self.list_holders(Role.PROPOSE_ADMIN))

    def list_holders(self, *roles: Role) -> set[str]:
        """Return the identities of the callers that have one of the roles for all ledgers."""
        return {grant.name for grant in self.grants if grant.role in roles and grant.ledger == ALL_LEDGERS}


class ChangeGrants(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="change grants"):
    """A logged change of single grants, which needs format level 11. It applies only to the roles of `base_version`."""

    base_version: int
    version: int
    policy: Policy
    removed: Roles
    """The grants to remove. Its version and policy are unused."""
    added: Roles

    @property
    def callers(self) -> set[str]:
        """The names of the callers whose grants change."""
        parts = self.removed.grants, self.removed.owner_grants, self.added.grants, self.added.owner_grants
        return {name for grants in parts for name in map(_get_name, grants)}

    def apply_to(self, roles: Roles) -> Roles:
        """Return the roles after this change."""
        if roles.version != self.base_version or self.version <= roles.version:
            return roles
        grants = _update_sorted(roles.grants, self.removed.grants, self.added.grants)
        owner_grants = _update_sorted(roles.owner_grants, self.removed.owner_grants, self.added.owner_grants)
        return Roles(self.version, self.policy, grants, owner_grants or UNSET)


def _select_callers[G: (Grant, OwnerGrant)](grants: tuple[G, ...], names: Iterable[str]) -> tuple[G, ...]:
    return tuple(
        grant
        for name in names
        for grant in grants[bisect_left(grants, name, key=_get_name) : bisect_right(grants, name, key=_get_name)]
    )


def _update_sorted[G: (Grant, OwnerGrant)](
    grants: tuple[G, ...], removed: tuple[G, ...], added: tuple[G, ...]
) -> tuple[G, ...]:
    if not (removed or added):
        return grants
    updated = list(grants)
    for changed, is_added in ((removed, False), (added, True)):
        for grant in changed:
            index = bisect_left(updated, grant)
            updated[index : index + (updated[index : index + 1] == [grant])] = [grant] * is_added
    return tuple(updated)


def collect_grants(grants: Iterable[Grant | OwnerGrant]) -> Roles:
    """Return roles that hold only these distinct grants."""
    listed = list(grants)
    roles = Roles(grants=tuple(sorted(grant for grant in listed if isinstance(grant, Grant))))
    return roles.with_owner_grants(grant for grant in listed if isinstance(grant, OwnerGrant))


def plan_grant_changes(before: Roles, after: Roles) -> list[ChangeGrants]:
    """Return the changes that turn a group's roles into newer roles, with the removals first.

    No version differs from its predecessor by more than `GRANTS_PER_CHANGE_MAX` grants, so there are enough versions
    between the two to give each change its own.
    """
    old, new = (set[Grant | OwnerGrant]((*roles.grants, *roles.owner_grants)) for roles in (before, after))
    removed, added = collect_grants(old - new), collect_grants(new - old)
    changed: list[Grant | OwnerGrant] = [*removed.grants, *removed.owner_grants, *added.grants, *added.owner_grants]
    changes = []
    for version, start in enumerate(range(0, len(changed) or 1, GRANTS_PER_CHANGE_MAX), before.version):
        part, is_last = changed[start : start + GRANTS_PER_CHANGE_MAX], start + GRANTS_PER_CHANGE_MAX >= len(changed)
        removed, added = (collect_grants(grant for grant in part if grant in side) for side in (old, new))
        changes.append(ChangeGrants(version, after.version if is_last else version + 1, after.policy, removed, added))
    return changes


def encode_roles(roles: Roles) -> bytes:
    """Encode the roles as msgpack for other nodes and routers."""
    return msgspec.msgpack.encode(roles)


def decode_roles(data: bytes) -> Roles:
    """Decode the output of `encode_roles`. Empty input, which older engines send, gives the default roles."""
    return msgspec.msgpack.decode(data, type=Roles) if data else Roles()


def rebind_roles_to_cluster(roles: Roles, old_cluster_id: str, new_cluster_id: str) -> Roles:
    """Return the roles with the cluster id in each identity replaced, for a cluster restored under a new id.

    This is necessary because the identity in a certificate contains the cluster id.
    """
    replace, ids = msgspec.structs.replace, (old_cluster_id, new_cluster_id)
    grants = (replace(grant, name=rebind_name(grant.name, *ids)) for grant in roles.grants)
    owner_grants = (replace(grant, name=rebind_name(grant.name, *ids)) for grant in roles.owner_grants)
    return replace(roles, grants=tuple(sorted(grants))).with_owner_grants(owner_grants)


def rebind_name(name: str, old_cluster_id: str, new_cluster_id: str) -> str:
    """Return the name that a caller has in a cluster restored under a new id."""
    return name.replace(f"//{old_cluster_id}/", f"//{new_cluster_id}/", 1)


def check_owner(owner: str) -> str | None:
    """Return why a text is not the name of an owner, or None if it is valid."""
    if _OWNER_NAME.fullmatch(owner):
        return None
    return f"an owner must have 1 to 64 ASCII letters, digits and the signs . _ : / @ -; got {owner[:80]!r}"


def check_owner_grant(grant: OwnerGrant) -> str | None:
    """Return why a grant for an owner is invalid, or None if it is valid."""
    if grant.threshold:
        return _check_threshold(grant)
    if grant.role not in PER_OWNER_ROLES:
        return f"the role {grant.role} cannot be limited to an owner: leave out the owner"
    if grant.credit_only and grant.role not in CREDIT_ROLES:
        return f"only the roles post and force can be limited to credits; got {grant.role}: grant it separately"
    return check_owner(grant.owner)


def _check_threshold(grant: OwnerGrant) -> str | None:
    if grant.role is not Role.PROPOSE_POST or grant.credit_only or grant.ledger == ALL_LEDGERS:
        return f"a threshold needs the role {Role.PROPOSE_POST} and one ledger, and cannot be limited to credits"
    if grant.threshold > THRESHOLD_MAX:
        return f"a threshold must be at most {THRESHOLD_MAX} minor units; got {grant.threshold}"
    return None if grant.owner == ALL_OWNERS else check_owner(grant.owner)


def check_roles(roles: Roles) -> str | None:
    """Return why these roles are invalid, or None if they are valid."""
    if roles.grant_count > GRANTS_MAX:
        return f"more than {GRANTS_MAX} roles are granted"
    if roles.policy is not Policy.OFF and not roles.administrators():
        return "no caller would have the admin role, so roles could no longer be granted"
    for grant in roles.grants:
        if grant.ledger != ALL_LEDGERS and grant.role not in PER_LEDGER_ROLES:
            return f"the {grant.role} role cannot be limited to one ledger"
        if len(grant.name) > PARTY_NAME_BYTES_MAX and grant.role in APPROVAL_ROLES:
            return (
                f"the role {grant.role} needs a name of at most {PARTY_NAME_BYTES_MAX} bytes, so that the journal can "
                f"hold both names of an approval; {grant.name[:40]}... has more"
            )
    if roles.changes_need_approval:
        proposers, approvers = roles.administrators(), roles.list_holders(Role.APPROVE)
        if all(is_same_person(proposer, approver) for proposer in proposers for approver in approvers):
            return "every administrator would need approval, but no other caller has the role approve for all ledgers"
    orphans = (
        f"{grant.name} would have a threshold, but not the role {grant.role} in ledger {grant.ledger}"
        for grant in roles.thresholds
        if Grant(grant.name, grant.role, grant.ledger) not in roles.select_callers([grant.name]).grants
    )
    return next(filter(None, chain(map(check_owner_grant, roles.owner_grants), orphans)), None)


def describe_grant(grant: Grant | OwnerGrant) -> str:
    """Return a grant without its caller, such as "post for credits to owner fees in ledger 1".

    The owner precedes the ledger, so that a console of format level 9 reads an unknown role, which grants nothing.
    """
    text = str(grant.role)
    if isinstance(grant, OwnerGrant):
        text += f" above {grant.threshold} minor units" * bool(grant.threshold)
        text += f" for {'credits to ' * grant.credit_only}owner {grant.owner}"
    return text if grant.ledger == ALL_LEDGERS else f"{text} in ledger {grant.ledger}"


def parse_grant(name: str, text: str) -> Grant | OwnerGrant | None:
    """Parse the output of `describe_grant` for the caller `name`. Return None for a grant of a later release."""
    parts = _GRANT_TEXT.fullmatch(text)
    if parts is None or parts["role"] not in list(Role):
        return None
    role, ledger = Role(parts["role"]), int(parts["ledger"] or ALL_LEDGERS)
    if parts["owner"] is None:
        return Grant(name, role, ledger)
    return OwnerGrant(name, role, ledger, parts["owner"], bool(parts["credits"]), int(parts["threshold"] or 0))


def describe_roles(roles: Roles) -> dict[str, str]:
    """Return the policy and each caller's roles as text, keyed by setting name. Empty if roles were never set."""
    if not roles.version:
        return {}
    roles_by_caller: dict[str, list[str]] = {}
    grants: tuple[Grant | OwnerGrant, ...] = (*roles.grants, *roles.owner_grants)
    for grant in grants:
        roles_by_caller.setdefault(grant.name, []).append(describe_grant(grant))
    return {
        "roles": str(roles.policy),
        **{f"roles of {name}": ", ".join(role_texts) for name, role_texts in roles_by_caller.items()},
    }
