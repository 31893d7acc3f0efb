"""The replicated access control state: the roles granted to each authenticated caller, and the enforcement policy."""

from enum import StrEnum
from typing import Final

import msgspec

GRANTS_MAX: Final = 1000
"""The maximum number of role grants in a cluster, which must all fit in one log record."""
ALL_LEDGERS: Final = 0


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


PER_LEDGER_ROLES: Final = frozenset(role for role in Role if role is not Role.ADMIN)
"""The roles that can be limited to one ledger. The admin role always applies to the whole cluster."""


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


class Roles(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A cluster's grants and enforcement policy. Every group logs its own copy."""

    version: int = 0
    """The number of times that the grants or the policy have changed. The copy with the highest version wins."""
    policy: Policy = Policy.OFF
    grants: tuple[Grant, ...] = ()
    """The grants in ascending order, without duplicates."""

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
    replace = msgspec.structs.replace
    grants = (
        replace(grant, name=grant.name.replace(f"//{old_cluster_id}/", f"//{new_cluster_id}/", 1))
        for grant in roles.grants
    )
    return replace(roles, grants=tuple(sorted(grants)))


def check_roles(roles: Roles) -> str | None:
    """Return why these roles are invalid, or None if they are valid."""
    if len(roles.grants) > GRANTS_MAX:
        return f"more than {GRANTS_MAX} roles are granted"
    if roles.policy is not Policy.OFF and not roles.administrators():
        return "no caller would have the admin role, so roles could no longer be granted"
    if any(grant.ledger != ALL_LEDGERS and grant.role not in PER_LEDGER_ROLES for grant in roles.grants):
        return "the admin role cannot be limited to one ledger"
    return None


def describe_roles(roles: Roles) -> dict[str, str]:
    """Return the policy and each caller's roles as text, keyed by setting name. Empty if roles were never set."""
    if not roles.version:
        return {}
    roles_by_caller: dict[str, list[str]] = {}
    for grant in roles.grants:
        is_for_all_ledgers = grant.ledger == ALL_LEDGERS
        roles_by_caller.setdefault(grant.name, []).append(
            grant.role if is_for_all_ledgers else f"{grant.role} in ledger {grant.ledger}"
        )
    return {
        "roles": str(roles.policy),
        **{f"roles of {name}": ", ".join(role_texts) for name, role_texts in roles_by_caller.items()},
    }
