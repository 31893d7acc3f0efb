"""The replicated access control state: the roles granted to each authenticated caller, and the enforcement policy."""

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

GRANTS_MAX: Final = 1000
"""The maximum number of role grants in a cluster, which must all fit in one log record."""
ALL_LEDGERS: Final = 0
_OWNER_NAME: Final = re.compile(r"[A-Za-z0-9._:/@-]{1,64}")
_GRANT_TEXT: Final = re.compile(
    r"(?P<role>\S+)( for (?P<credits>credits to )?owner (?P<owner>\S+))?( in ledger (?P<ledger>[0-9]+))?"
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


PER_LEDGER_ROLES: Final = frozenset(role for role in Role if role is not Role.ADMIN)
"""The roles that can be limited to one ledger. The admin role always applies to the whole cluster."""
PER_OWNER_ROLES: Final = PER_LEDGER_ROLES - {Role.OPERATE, Role.AUDIT}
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


class OwnerGrant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, order=True):
    """One role granted to one caller, for the accounts of one owner.

    It is not a `Grant`, so that code which knows nothing of owners cannot take it for a grant of a whole ledger.
    """

    name: str
    role: Role
    ledger: int
    owner: str
    credit_only: bool = False
    """Whether money may only move into the owner's accounts."""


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
    def new_feature(self) -> str | None:
        """A kind of grant among these that format level 9 cannot store, or None if there is none."""
        if self.owner_grants:
            return "grants for owners"
        return "the role annotate" if any(grant.role is Role.ANNOTATE for grant in self.grants) else None

    def without_new_features(self) -> "Roles":
        """Return a copy with only the grants that a router of format level 9 can decode."""
        grants = tuple(grant for grant in self.grants if grant.role is not Role.ANNOTATE)
        return Roles(self.version, self.policy, grants)

    def with_owner_grants(self, grants: Iterable[OwnerGrant]) -> "Roles":
        """Return a copy that has these grants for owners in place of its own."""
        return msgspec.structs.replace(self, for_owners=tuple(sorted(grants)) or UNSET)

    def administrators(self) -> set[str]:
        """Return the identities of the callers that have the admin role."""
        return {grant.name for grant in self.grants if grant.role is Role.ADMIN}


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
    replace, old, new = msgspec.structs.replace, f"//{old_cluster_id}/", f"//{new_cluster_id}/"
    grants = (replace(grant, name=grant.name.replace(old, new, 1)) for grant in roles.grants)
    owner_grants = (replace(grant, name=grant.name.replace(old, new, 1)) for grant in roles.owner_grants)
    return replace(roles, grants=tuple(sorted(grants))).with_owner_grants(owner_grants)


def check_owner(owner: str) -> str | None:
    """Return why a text is not the name of an owner, or None if it is valid."""
    if _OWNER_NAME.fullmatch(owner):
        return None
    return f"an owner must have 1 to 64 ASCII letters, digits and the signs . _ : / @ -; got {owner[:80]!r}"


def check_owner_grant(grant: OwnerGrant) -> str | None:
    """Return why a grant for an owner is invalid, or None if it is valid."""
    if grant.role not in PER_OWNER_ROLES:
        return f"the role {grant.role} cannot be limited to an owner: leave out the owner"
    if grant.credit_only and grant.role not in CREDIT_ROLES:
        return f"only the roles post and force can be limited to credits; got {grant.role}: grant it separately"
    return check_owner(grant.owner)


def check_roles(roles: Roles) -> str | None:
    """Return why these roles are invalid, or None if they are valid."""
    if len(roles.grants) + len(roles.owner_grants) > GRANTS_MAX:
        return f"more than {GRANTS_MAX} roles are granted"
    if roles.policy is not Policy.OFF and not roles.administrators():
        return "no caller would have the admin role, so roles could no longer be granted"
    if any(grant.ledger != ALL_LEDGERS and grant.role not in PER_LEDGER_ROLES for grant in roles.grants):
        return "the admin role cannot be limited to one ledger"
    return next(filter(None, map(check_owner_grant, roles.owner_grants)), None)


def describe_grant(grant: Grant | OwnerGrant) -> str:
    """Return a grant without its caller, such as "post for credits to owner fees in ledger 1".

    The owner precedes the ledger, so that a console of format level 9 reads an unknown role, which grants nothing.
    """
    text = str(grant.role)
    if isinstance(grant, OwnerGrant):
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
    return OwnerGrant(name, role, ledger, parts["owner"], bool(parts["credits"]))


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
