"""Granting and revoking roles in every group of a running cluster.

The first group decides: its log has one order of what several administrators ask for, and the other groups take over
what it has. A group that is away gets it when somebody repeats the request, or makes the next one.

Whoever changes roles is an administrator behind the change, and before it where there was one. So the first one is
somebody who can prove the name, and nobody can lock everybody out.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from engine.core.bounds import IDENTITY_BYTES_MAX
from engine.core.roles import ALL_LEDGERS, PER_LEDGER, Grant, Policy, Role, Roles, decode_roles, problem_with
from engine.core.settings_change import SetRoles
from engine.rpc.faults import PERMISSION_DENIED, CallFailed, Fault, Reason, invalid, overloaded, refused, status_of
from engine.rpc.security.callers import Asker
from engine.settings.ledgers import ROUNDS_MAX, Ask, Changes
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, ChangeRolesResponse, RoleGrant, UnreachableGroup

ME: Final = "posting-engine roles grant me admin"
_UNPROVEN: Final = refused(
    Reason.NAME_UNPROVEN,
    "roles belong to names, and whoever calls this port proves none: first secure the cluster, see"
    " `posting-engine certs --help`",
)


class RoleChanges(Changes):
    """Changes roles."""

    def __init__(self, cluster_id: str, groups: Sequence[int], ask: Ask, asker: Asker | None) -> None:
        """groups: all of the cluster, ascending. Raises `CallFailed` where nobody can tell who asks."""
        if asker is None:
            raise CallFailed(_UNPROVEN)
        super().__init__(cluster_id, groups, ask)
        self._asker = asker

    async def change(self, request: ChangeRolesRequest) -> ChangeRolesResponse:
        """Change what is asked for, or finish doing so; raises `CallFailed`."""
        grant, revoke = (self._grants(items) for items in (request.grant, request.revoke))
        policy = _policy(request.policy)
        for _ in range(ROUNDS_MAX):
            known = await self._decided(None)
            wanted = Roles(
                known.version + 1,
                known.policy if policy is None else policy,
                tuple(sorted({*known.grants, *grant} - revoke)),
            )
            self._require_administrator(known, wanted)
            if msgspec.structs.replace(wanted, version=known.version) == known:
                return await self._spread(known)
            if (problem := problem_with(wanted)) is not None:
                raise CallFailed(refused(Reason.REQUEST_INVALID, f"{problem} then: nothing was changed"))
            if await self._decided(wanted) == wanted:
                return await self._spread(wanted)
        raise CallFailed(overloaded("others are changing roles at this moment; ask again shortly"))

    def _require_administrator(self, before: Roles, after: Roles) -> None:
        """Raise `CallFailed` unless whoever asks may, and still may afterwards. Nodes and routers always may: whoever
        has the machines can help administrators who lost their keys."""
        if self._asker.is_member:
            return
        name, known = self._asker.name, before.administrators()
        if known and name not in known:
            words = f"{name} is no administrator, who alone change roles"
            message = f"{words}: ask one, as `posting-engine roles list` tells them"
            raise CallFailed(Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, message))
        if name not in after.administrators():
            message = f"first make yourself the administrator: `{ME}`"
            if known:
                message = "nobody takes the role admin from themselves: have another administrator do it"
            raise CallFailed(refused(Reason.ROLE_MISSING, message))

    async def _decided(self, roles: Roles | None) -> Roles:
        """Return what the first group has, behind a change if one is given; raises `CallFailed`."""
        found = await self._changed(self._first, roles)
        if isinstance(found, Fault):
            raise CallFailed(found)
        return found

    async def _spread(self, roles: Roles) -> ChangeRolesResponse:
        """Let all groups have what the first one has."""
        found = await asyncio.gather(*(self._changed(group, roles) for group in self._others))
        missing = {group: one for group, one in zip(self._others, found, strict=True) if isinstance(one, Fault)}
        return ChangeRolesResponse(
            policy=roles.policy,
            grants=[RoleGrant(name=one.name, role=one.role, ledger=one.ledger) for one in roles.grants],
            unreachable=[UnreachableGroup(group=group, fault=status_of(one)) for group, one in missing.items()],
        )

    async def _changed(self, group: int, roles: Roles | None) -> Roles | Fault:
        found = await self._logged(group, None if roles is None else SetRoles(roles))
        return found if isinstance(found, Fault) else decode_roles(found.roles)

    def _grants(self, items: Iterable[RoleGrant]) -> set[Grant]:
        return {Grant(one.name or self._asker.name, _role(one), one.ledger) for one in items}


def _role(one: RoleGrant) -> Role:
    """Return the role of a valid grant; raises `CallFailed`."""
    if len(one.name.encode()) > IDENTITY_BYTES_MAX:
        message = f"a caller's name has at most {IDENTITY_BYTES_MAX} bytes of UTF-8; {one.name[:40]}... has more"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="name"))
    if one.role not in list(Role):
        message = f"there is no role {one.role[:40]!r}, only {', '.join(Role)}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="role"))
    if one.ledger != ALL_LEDGERS and one.role not in PER_LEDGER:
        message = f"the role {one.role} is for the whole cluster: leave out the ledger"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="ledger"))
    return Role(one.role)


def _policy(text: str) -> Policy | None:
    if text and text not in list(Policy):
        message = f"there is no policy {text[:40]!r}, only {', '.join(Policy)}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="policy"))
    return Policy(text) if text else None
