"""Builds the advice that ends a denial.

An administrator may paste the advised command without further thought. If the caller is or may be a tenant, the advice
therefore names the risk of the grant, or proposes no grant. It never depends on stored accounts or transfers.
"""

import shlex
from typing import Final

from engine.core.roles import Role
from engine.rpc.faults import PERMISSION_DENIED, Fault, Reason

_TENANT_POWERS: Final = {
    Role.READ: "read",
    Role.POST: "debit",
    Role.ANNOTATE: "annotate the transfers of",
    Role.MANAGE: "freeze, change or close",
}
"""The roles that are safe for a tenant's own accounts, and the action that each role allows on an account."""
_ROLE_RISKS: Final = {
    Role.FORCE: "it passes blocks and limits, and so can create money",
    Role.ACCOUNTS: "it lifts blocks and limits, and so can create money; a tenant administers accounts with manage",
}


def advise_owner_grant(caller: str, role: Role, *, credit_only: bool = False) -> str:
    """Return the advice for a caller that is limited to owners. `credit_only` means that only a payee was denied."""
    if role not in _TENANT_POWERS:
        return f"leave this request to a caller that has the role. {_warn_against_role(role)}"
    command = _format_command(caller, role, " --credit-only --owner OWNER" if credit_only else " --owner OWNER")
    if credit_only:
        return f"an administrator can grant it with {command}, which allows payments into every account of that owner"
    return (
        f"the grant {command} would let the caller {_TENANT_POWERS[role]} every account of that owner, so an "
        "administrator must give it to a tenant only for the tenant's own accounts"
    )


def advise_ledger_grant(caller: str, role: Role, ledger_option: str = "", *, may_be_tenant: bool = True) -> str:
    """Return the advice for a caller without grants for owners. `ledger_option` is empty or starts with a space."""
    advice = f"an administrator can grant it with {_format_command(caller, role, ledger_option)}"
    if not may_be_tenant:
        return advice
    if role not in _TENANT_POWERS:
        return f"{advice}. {_warn_against_role(role)}"
    return f"{advice}. That grant covers the accounts of every owner, so limit it with --owner OWNER for a tenant"


def build_approval_fault(caller: str, role: Role, scope: str = "") -> Fault:
    """Return the denial for a caller that has `role` only with approval. It advises no grant, which would end that."""
    message = (
        f"{caller} has the role {role}{scope} only with a second caller's approval: send this request as a proposal, "
        "with --propose on the command line, with POST /v1/proposals over HTTP, or with the RPC Propose"
    )
    return Fault(PERMISSION_DENIED, Reason.APPROVAL_REQUIRED, message)


def _warn_against_role(role: Role) -> str:
    return f"Do not grant {role} to a tenant, because {_ROLE_RISKS.get(role, 'it cannot be limited to an owner')}"


def _format_command(caller: str, role: Role, options: str) -> str:
    return f"`posting-engine roles grant {shlex.quote(caller)} {role}{options}`"
