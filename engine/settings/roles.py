"""Grants and revokes roles in every group of a running cluster.

The first group coordinates. Its log orders concurrent requests from administrators, and the other groups copy its
result. An unavailable group catches up when an administrator repeats the request or makes the next change.

The caller must be an administrator after the change, and also before it if any administrator exists. The first
administrator is therefore a name that someone can authenticate as, and no change can lock everyone out. For the same
reason, an approved change must leave its proposer and its approver able to make the next one.

The change that ends the last outright role `admin` also puts the administrators' other roles under approval, because
the first administrator of a cluster can otherwise still move money alone.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote

from msgspec.structs import asdict, replace

from engine.access.callers import CallerIdentity, encode_caller_name, encode_granted_name
from engine.access.grant_advice import build_approval_fault
from engine.core.bounds import IDENTITY_BYTES_MAX
from engine.core.caller_names import name_approved_caller
from engine.core.roles import (
    ALL_LEDGERS,
    GRANTS_MAX,
    GRANTS_PER_CHANGE_MAX,
    NEEDING_APPROVAL,
    PER_LEDGER_ROLES,
    ROLES_BYTES_MAX,
    ChangeGrants,
    Grant,
    OwnerGrant,
    Policy,
    Role,
    Roles,
    check_owner_grant,
    check_roles,
    collect_grants,
    decode_roles,
    describe_grant,
    encode_roles,
)
from engine.core.settings_change import SetRoles, plan_role_changes
from engine.process.logs import get_audit_logger
from engine.rpc.faults import (
    PERMISSION_DENIED,
    CallFailed,
    Fault,
    Reason,
    fault_to_status,
    invalid,
    overloaded,
    refused,
)
from engine.settings.ledgers import ROUNDS_MAX, SendSettingsRequest, SettingsCoordinator
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, ChangeRolesResponse, RoleGrant, UnreachableGroup

LOG: Final = get_audit_logger("roles")

GRANT_SELF_COMMAND: Final = "posting-engine roles grant me admin"
UNAUTHENTICATED_PORT: Final = refused(
    Reason.NAME_UNPROVEN,
    "roles require authenticated callers, and this port does not authenticate them: first secure the "
    "cluster, see `posting-engine certs --help`",
)
_PLAIN_TEXT_ACCEPTED: Final = refused(
    Reason.NAME_UNPROVEN,
    "nothing was changed, because callers that use plain text would bypass the roles: use the policy `trial` until "
    "every process runs without `plain` in the `security` section of cluster.yml",
)
_OTHER_FORM: Final = NEEDING_APPROVAL | {proposing: role for role, proposing in NEEDING_APPROVAL.items()}


class _Plan(NamedTuple):
    """The effect of a request on one version of the roles."""

    change: ChangeGrants
    updated: Roles
    """The roles after the change. They are the given roles themselves if the request changes nothing."""
    added: set[Grant | OwnerGrant]
    removed: set[Grant | OwnerGrant]


class RoleChanges(SettingsCoordinator):
    """Changes roles and the enforcement policy in all groups on behalf of one caller."""

    _needs_roles = True

    def __init__(
        self,
        cluster_id: str,
        groups: Sequence[int],
        send_request: SendSettingsRequest,
        caller: CallerIdentity | None,
        approver: str | None = None,
    ) -> None:
        """Store the cluster's `groups`, which must be ascending, and the identity of the caller who changes roles.

        For a proposal, `caller` is its proposer, and `approver` is its approver, or empty while it has none. Raises
        `CallFailed` if the caller is not authenticated.
        """
        if caller is None:
            raise CallFailed(UNAUTHENTICATED_PORT)
        super().__init__(cluster_id, groups, send_request)
        self._caller, self._approver = caller, approver

    async def predict(self, request: ChangeRolesRequest, *, can_enforce: bool) -> ChangeRolesRequest:
        """Return everything that `change` would alter now. Raises `CallFailed` if it would refuse the request."""
        current = await self._change_first_group(None)
        plan = await self._plan(request, current, can_enforce=can_enforce)
        named = current.select_callers(plan.change.callers)
        held = {*named.grants, *named.owner_grants}
        added, removed = collect_grants(plan.added - held), collect_grants(plan.removed & held)
        return ChangeRolesRequest(
            grant=map(asdict, added.grants),
            revoke=map(asdict, removed.grants),
            grant_for_owners=map(asdict, added.owner_grants),
            revoke_for_owners=map(asdict, removed.owner_grants),
            policy="" if plan.updated.policy is current.policy else plan.updated.policy,
        )

    async def change(self, request: ChangeRolesRequest, *, can_enforce: bool = True) -> ChangeRolesResponse:
        """Apply the requested grants, revocations and policy, or finish an interrupted change. Raises `CallFailed`.

        `can_enforce` is False while the server's ports accept plain text.
        """
        for _ in range(ROUNDS_MAX):
            current = await self._change_first_group(None)
            change, updated, added, removed = await self._plan(request, current, can_enforce=can_enforce)
            if updated is not current:
                # The line comes first, because a change whose response is lost can still take effect.
                self._log_change(updated.policy, added, removed)
                if await self._change_first_group(change) != updated:
                    continue
            response = await self._propagate(updated, change.callers if request.only_named_callers else None)
            named = current.select_callers(change.callers)
            revoked = removed.intersection((*named.grants, *named.owner_grants))
            response.revoked_roles.extend(sorted({grant.role for grant in revoked}))
            return response
        raise CallFailed(overloaded("other requests are changing roles right now; retry shortly"))

    async def finish_change(self) -> ChangeRolesResponse:
        """Copy the first group's roles to the groups that are missing them. Raises `CallFailed`."""
        return await self._propagate(await self._change_first_group(None), set())

    async def _plan(self, request: ChangeRolesRequest, current: Roles, *, can_enforce: bool) -> _Plan:
        """Validate a request against the first group's roles, and return its effect. Raises `CallFailed`."""
        if request.policy == Policy.ENFORCED and not can_enforce:
            raise CallFailed(_PLAIN_TEXT_ACCEPTED)
        added, removed = self._parse_change(request, current)
        policy = _parse_policy(request.policy) or current.policy
        change = ChangeGrants(
            current.version, current.version + 1, policy, collect_grants(removed), collect_grants(added)
        )
        updated = change.apply_to(current)
        self._require_administrator(current, updated)
        if (updated.policy, updated.grants, updated.for_owners) == (current.policy, current.grants, current.for_owners):
            return _Plan(change, current, added, removed)
        _require_valid(updated)
        return _Plan(change, updated, added, removed)

    def _parse_change(
        self, request: ChangeRolesRequest, current: Roles
    ) -> tuple[set[Grant | OwnerGrant], set[Grant | OwnerGrant]]:
        """Return the grants that a request adds and removes. Raises `CallFailed`.

        A role with approval and the same role without it replace each other, and revoking the latter revokes both.
        """
        granted, revoked = self._parse_grants(request.grant), self._parse_grants(request.revoke)
        held = current.select_callers(item.name for item in granted | revoked).grants
        replaced = {replace(item, role=_OTHER_FORM[item.role]) for item in granted if item.role in _OTHER_FORM}
        replaced |= {
            replace(item, role=NEEDING_APPROVAL[item.role]) for item in revoked if item.role in NEEDING_APPROVAL
        }
        added = granted | self._parse_owner_grants(request.grant_for_owners)
        removed = revoked | self._parse_owner_grants(request.revoke_for_owners) | replaced.intersection(held) - granted
        # A stored grant may have a name that is not encoded. It has no effect, but must be revocable.
        removed |= {replace(grant, name=unquote(grant.name)) for grant in removed if _is_unencoded(unquote(grant.name))}
        removed |= _list_replaced_thresholds(current, added, removed)
        if outright := _list_administrators_grants(current, added - removed, removed):
            removed |= outright
            added |= {replace(grant, role=NEEDING_APPROVAL[grant.role]) for grant in outright}
        if (count := len(added) + len(removed)) > GRANTS_PER_CHANGE_MAX:
            message = f"a request can change at most {GRANTS_PER_CHANGE_MAX} grants; got {count}: send several requests"
            raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message, field="grant"))
        return added - removed, removed

    def _log_change(
        self, policy: Policy, added: Iterable[Grant | OwnerGrant], removed: Iterable[Grant | OwnerGrant]
    ) -> None:
        granted, revoked = (
            sorted(f"{grant.name}: {describe_grant(grant)}" for grant in grants) for grants in (added, removed)
        )
        caller = name_approved_caller(self._caller.name, self._approver) if self._approver else self._caller.name
        fields = {"caller": caller, "granted": granted, "revoked": revoked, "policy": policy}
        LOG.info("changing the roles", extra=fields)

    def _require_administrator(self, before: Roles, after: Roles) -> None:
        """Raise `CallFailed` unless the caller may change roles both before and after the change.

        Nodes and routers are always allowed, so that an operator with access to the machines can help administrators
        who lost their keys.
        """
        if self._caller.is_member:
            return
        name, administrators = self._caller.name, before.administrators()
        if administrators and name not in administrators:
            problem = f"{name} is not an administrator, and only administrators can change roles"
            message = f"{problem}: `posting-engine roles list` shows the administrators"
            raise CallFailed(Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, message))
        if self._approver is None and name in administrators - before.list_holders(Role.ADMIN):
            raise CallFailed(build_approval_fault(name, Role.ADMIN))
        if name not in after.administrators():
            message = f"first make yourself the administrator: `{GRANT_SELF_COMMAND}`"
            if administrators:
                message = "you cannot revoke your own admin role: have another administrator do it"
            raise CallFailed(refused(Reason.ROLE_MISSING, message))
        if name in after.list_holders(Role.ADMIN):
            return
        if self._approver is None:
            message = (
                "nothing was changed, because your own role admin can start to need approval only through a proposal, "
                "which proves that an approver can sign in: grant another caller the role approve, and repeat this "
                "request with --propose"
            )
            raise CallFailed(refused(Reason.APPROVAL_REQUIRED, message))
        if self._approver in before.list_holders(Role.APPROVE) - after.list_holders(Role.APPROVE):
            message = "you cannot approve the end of your own role approve: have another approver do it"
            raise CallFailed(refused(Reason.ROLE_MISSING, message))

    async def _change_first_group(self, change: ChangeGrants | None) -> Roles:
        """Send `change`, if given, to the coordinating group, and return its current roles. Raises `CallFailed`."""
        result = await self._change_group(self._first_group, change)
        if isinstance(result, Fault):
            raise CallFailed(result)
        return result

    async def _propagate(self, roles: Roles, names: set[str] | None) -> ChangeRolesResponse:
        """Copy the coordinating group's roles to all other groups, and list the grants of `names` or of all callers."""
        faults = await asyncio.gather(*(self._copy_to_group(group, roles) for group in self._other_groups))
        listed = roles if names is None else roles.select_callers(names)
        return ChangeRolesResponse(
            policy=roles.policy,
            grants=[RoleGrant(name=grant.name, role=grant.role, ledger=grant.ledger) for grant in listed.grants],
            owner_grants=[admin.OwnerGrant(**asdict(grant)) for grant in listed.owner_grants],
            grant_count=roles.grant_count,
            caller=self._caller.name,
            unreachable=[
                UnreachableGroup(group=group, fault=fault_to_status(fault))
                for group, fault in zip(self._other_groups, faults, strict=True)
                if fault is not None
            ],
        )

    async def _copy_to_group(self, group: int, roles: Roles) -> Fault | None:
        """Bring a group's roles up to the version of `roles`, and return the fault if that fails."""
        change: SetRoles | ChangeGrants | None = None
        for _ in range(ROUNDS_MAX + 2 * GRANTS_MAX // GRANTS_PER_CHANGE_MAX):
            if isinstance(current := await self._change_group(group, change), Fault):
                return current
            if not (changes := plan_role_changes(current, roles)):
                return None
            change = changes[0]
        return overloaded("other requests are changing roles right now; retry shortly")

    async def _change_group(self, group: int, change: SetRoles | ChangeGrants | None) -> Roles | Fault:
        response = await self._send_change(group, change)
        return response if isinstance(response, Fault) else decode_roles(response.roles)

    def _list_names(self, grant: RoleGrant | admin.OwnerGrant) -> set[str]:
        """Return the names that authentication can produce for a grant's caller. Raises `CallFailed`."""
        name = encode_granted_name(grant.name)
        if len(name) > IDENTITY_BYTES_MAX:
            problem = f"a caller's name must have at most {IDENTITY_BYTES_MAX} bytes after percent-encoding"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, f"{problem}; {name[:40]}... has more", field="name"))
        if grant.name.startswith("urn:"):  # A slash is encoded in a token's name, but not in a certificate's URI.
            return {name, encode_caller_name(grant.name, is_uri=True)}
        return {name or self._caller.name}

    def _parse_grants(self, items: Iterable[RoleGrant]) -> set[Grant]:
        return {Grant(name, _parse_role(item), item.ledger) for item in items for name in self._list_names(item)}

    def _parse_owner_grants(self, items: Iterable[admin.OwnerGrant]) -> set[OwnerGrant]:
        grants = [
            OwnerGrant(name, _parse_role(item), item.ledger, item.owner, item.credit_only, item.threshold)
            for item in items
            for name in self._list_names(item)
        ]
        for problem in filter(None, map(check_owner_grant, grants)):
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, problem, field="owner"))
        return set(grants)


def _list_administrators_grants(
    before: Roles, added: set[Grant | OwnerGrant], removed: set[Grant | OwnerGrant]
) -> set[Grant]:
    """Return the outright grants that must start to need approval together with their holders' role `admin`.

    A grant that the change itself adds stays outright, because its approver has seen it.
    """
    change = ChangeGrants(
        before.version, before.version + 1, before.policy, collect_grants(removed), collect_grants(added)
    )
    if not (after := change.apply_to(before)).changes_need_approval:
        return set()
    old, new = before.administrators(), after.administrators()
    grants = after.select_callers(new - old if before.changes_need_approval else new | old).grants
    return {grant for grant in grants if grant.role in NEEDING_APPROVAL and grant not in added}


def _list_replaced_thresholds(
    roles: Roles, added: set[Grant | OwnerGrant], removed: set[Grant | OwnerGrant]
) -> set[OwnerGrant]:
    """Return the thresholds that get another amount, or whose grant is revoked or is repeated without a threshold."""
    stated = {replace(grant, threshold=0) for grant in added if isinstance(grant, OwnerGrant) and grant.threshold}
    ended = removed | added - {Grant(grant.name, grant.role, grant.ledger) for grant in stated}
    return {
        grant
        for grant in roles.thresholds
        if grant not in added
        and (replace(grant, threshold=0) in stated or Grant(grant.name, grant.role, grant.ledger) in ended)
    }


def _is_unencoded(name: str) -> bool:
    return encode_granted_name(name) != name


def _require_valid(roles: Roles) -> None:
    """Raise `CallFailed` unless the roles may be logged."""
    problem = check_roles(roles)
    if problem is None and len(encode_roles(roles)) > ROLES_BYTES_MAX:
        problem = f"they would take more than {ROLES_BYTES_MAX >> 20} MiB, so use shorter names"
    if problem is not None:
        message = f"nothing was changed, because the resulting roles would be invalid: {problem}"
        raise CallFailed(refused(Reason.REQUEST_INVALID, message))


def _parse_role(grant: RoleGrant | admin.OwnerGrant) -> Role:
    """Validate a grant and return its role. Raises `CallFailed`."""
    if grant.role not in list(Role):
        message = f"there is no role {grant.role[:40]!r}; the roles are {', '.join(Role)}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="role"))
    if grant.ledger != ALL_LEDGERS and grant.role not in PER_LEDGER_ROLES:
        message = f"the role {grant.role} is for the whole cluster: leave out the ledger"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="ledger"))
    return Role(grant.role)


def _parse_policy(text: str) -> Policy | None:
    if text and text not in list(Policy):
        message = f"there is no policy {text[:40]!r}; the policies are {', '.join(Policy)}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="policy"))
    return Policy(text) if text else None
