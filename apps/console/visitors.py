"""Authenticates console visitors, and authorizes them with the same names and roles as API callers.

The console parses the roles from the cluster's settings, as an auditor would, because only nodes and routers receive
the roles in structured form.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, NamedTuple, cast

from google.protobuf.message import Message

from apps.common.cluster_reader import ClusterReader
from engine.core.roles import ALL_LEDGERS, Grant, Policy, Role, Roles
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import CallFailed
from engine.rpc.security.access import NEEDS, Access
from engine.rpc.security.callers import AUTHORIZATION, Askers, Tokens
from engine.rpc.security.certificates import Security
from engine.rpc.server import Context
from postingengine.v1.admin_service_pb2 import ReadSettingsRequest

READ_AGAIN_S: Final = 5.0
POLICY: Final = "roles"
GRANTS_OF: Final = "roles of "
IN_LEDGER: Final = " in ledger "
POSTING: Final = "/postingengine.v1.PostingService/"
_ROLES: Final = frozenset(map(str, Role))
_POLICIES: Final = frozenset(map(str, Policy))

LOG: Final = logging.getLogger(__name__)


class Visitor(NamedTuple):
    """A user of the console, with the access rules that apply to that user."""

    name: str = ""
    """The name in the visitor's certificate or token."""
    access: Access | None = None
    """The cluster's access rules, or None if the cluster is not secure."""

    def require_any(self) -> None:
        """Raise `EngineStopped` if the visitor has no role, or if the roles have not been loaded yet."""
        self._require_known()
        if not self._is_free and not self._held(*Role):
            raise EngineStopped(
                ExitCode.REFUSED, f"{self.name} has no role in this cluster: an administrator grants it"
            )

    def ledgers(self, *one_of: Role) -> Collection[int] | None:
        """Return the ledgers in which the visitor has any of the given roles, or None for all ledgers."""
        granted = frozenset({ALL_LEDGERS}) if self._is_free else self._held(*one_of)
        return None if ALL_LEDGERS in granted else granted

    def require(self, rpc: str, answer: Message) -> None:
        """Raise `EngineStopped` unless the visitor may read this response of a PostingService RPC."""
        self._require_known()
        if self.access is None or self._is_free:
            return
        requirement = NEEDS[POSTING + rpc]
        entries = getattr(answer, "entries", ())
        ledgers = (
            requirement.in_answer(answer.SerializeToString())
            if requirement.in_answer
            else {entry.ledger for entry in entries}
        )
        try:
            self.access.require(self.name, requirement.one_of, ledgers)
        except CallFailed as error:
            raise EngineStopped(ExitCode.REFUSED, str(error)) from error

    def _require_known(self) -> None:
        if self.access is not None and not self.access.is_known:
            raise EngineStopped(ExitCode.UNREACHABLE, "no node answers that knows what you may see: try again shortly")

    @property
    def _is_free(self) -> bool:
        return self.access is None or (self.access.is_known and self.access.policy is not Policy.ENFORCED)

    def _held(self, *one_of: Role) -> frozenset[int]:
        return self.access.ledgers_of(self.name, one_of) if self.access is not None else frozenset()


ANYBODY: Final = Visitor()
VISITOR: Final = "visitor"
"""Key of the `Visitor` in a request's ASGI scope."""


class Visitors:
    """Authenticates the visitors of a secure cluster's console, and keeps their roles up to date."""

    def __init__(self, cluster_id: str, security: Security, tokens: Tokens | None) -> None:
        self._askers, self._roles = Askers(security, tokens), cast(Roles | None, None)
        self._access = Access(cluster_id, lambda: self._roles)

    def of(self, shown: Mapping[str, Any], authorization: str, peer: str) -> Visitor:
        """Identify a visitor by certificate (in gRPC's auth context format) or token.

        Raises `CallFailed` on failure.
        """
        context = cast(Context, _Request(shown, authorization, peer))
        return Visitor(self._askers.of(context).name, self._access)

    async def keep_roles(self, reader: Callable[[], ClusterReader]) -> None:
        """Reload the roles periodically until cancelled. If a reload fails, the previous roles stay in effect."""
        while True:
            try:
                response = await asyncio.to_thread(reader().ask, "ReadSettings", ReadSettingsRequest())
                roles = roles_of({setting.name: setting.value for setting in response.settings})
                self._roles = roles if self._roles is None or roles != self._roles else self._roles
            except EngineStopped as stopped:
                LOG.warning("the roles of visitors cannot be read: %s", stopped)
            except Exception:  # Keep reloading, or revoked roles would stay valid.
                LOG.exception("the roles of visitors cannot be read")
            await asyncio.sleep(READ_AGAIN_S)


def roles_of(settings: Mapping[str, str]) -> Roles:
    """Parse the roles from the settings that `engine.core.roles.described_roles` writes.

    A role from a newer version grants nothing, and a policy from a newer version is treated as enforced.
    """
    grants, policy = [], settings.get(POLICY, Policy.OFF)
    for name, value in settings.items():
        for grant in value.split(", ") if name.startswith(GRANTS_OF) else ():
            role, _, ledger = grant.partition(IN_LEDGER)
            if role in _ROLES:
                grants.append(Grant(name.removeprefix(GRANTS_OF), Role(role), int(ledger or ALL_LEDGERS)))
    effective_policy = Policy(policy) if policy in _POLICIES else Policy.ENFORCED
    return Roles(int(POLICY in settings), effective_policy, tuple(sorted(grants)))


class _Request:
    """Adapts a browser's request to the gRPC context interface that caller authentication expects."""

    def __init__(self, shown: Mapping[str, Any], authorization: str, peer: str) -> None:
        self._shown, self._authorization, self._peer = shown, authorization, peer

    def auth_context(self) -> Mapping[str, Any]:
        """Return the properties of the client certificate."""
        return self._shown

    def peer(self) -> str:
        """Return the browser's network address."""
        return self._peer

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the Authorization header as gRPC metadata."""
        return ((AUTHORIZATION, self._authorization),)
