"""Who looks at a page, and what they may know: the names and roles of the cluster's callers, as everywhere.

The console reads the roles as text, among the settings, as an auditor does: only nodes and routers are told them
otherwise.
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
    """Somebody with a browser."""

    name: str = ""
    """As their certificate or token has it."""
    access: Access | None = None
    """None: nobody asks, as in a cluster that is not secure."""

    def require_any(self) -> None:
        """Raise `EngineStopped` for who has no role at all, and while nobody can tell."""
        self._require_known()
        if not self._is_free and not self._held(*Role):
            raise EngineStopped(
                ExitCode.REFUSED, f"{self.name} has no role in this cluster: an administrator grants it"
            )

    def ledgers(self, *one_of: Role) -> Collection[int] | None:
        """Return the ledgers in which they have one of these roles; None: in all."""
        held = frozenset({ALL_LEDGERS}) if self._is_free else self._held(*one_of)
        return None if ALL_LEDGERS in held else held

    def require(self, rpc: str, answer: Message) -> None:
        """Raise `EngineStopped` unless they may know what an rpc of PostingService has answered."""
        self._require_known()
        if self.access is None or self._is_free:
            return
        need = NEEDS[POSTING + rpc]
        lines = getattr(answer, "entries", ())
        found = need.in_answer(answer.SerializeToString()) if need.in_answer else {one.ledger for one in lines}
        try:
            self.access.require(self.name, need.one_of, found)
        except CallFailed as failed:
            raise EngineStopped(ExitCode.REFUSED, str(failed)) from failed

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
"""Where a request has it."""


class Visitors:
    """Of a secure cluster's console."""

    def __init__(self, cluster_id: str, security: Security, tokens: Tokens | None) -> None:
        self._askers, self._roles = Askers(security, tokens), cast(Roles | None, None)
        self._access = Access(cluster_id, lambda: self._roles)

    def of(self, shown: Mapping[str, Any], authorization: str, peer: str) -> Visitor:
        """Return who shows a certificate, as gRPC has it, or a token; raises `CallFailed` for nobody that is known."""
        context = cast(Context, _Request(shown, authorization, peer))
        return Visitor(self._askers.of(context).name, self._access)

    async def keep_roles(self, reader: Callable[[], ClusterReader]) -> None:
        """Read the roles again and again, until cancelled; what was known goes on where nobody answers."""
        while True:
            try:
                told = await asyncio.to_thread(reader().ask, "ReadSettings", ReadSettingsRequest())
                found = roles_of({one.name: one.value for one in told.settings})
                self._roles = found if self._roles is None or found != self._roles else self._roles
            except EngineStopped as stopped:
                LOG.warning("the roles of visitors cannot be read: %s", stopped)
            except Exception:  # else whoever loses a role from now on would keep it here
                LOG.exception("the roles of visitors cannot be read")
            await asyncio.sleep(READ_AGAIN_S)


def roles_of(settings: Mapping[str, str]) -> Roles:
    """Return the roles that settings tell of, as `engine.core.roles.described_roles` writes them.

    Those that only a newer engine knows allow nothing here, and a policy that only it knows is enforced.
    """
    grants, policy = [], settings.get(POLICY, Policy.OFF)
    for name, held in settings.items():
        for one in held.split(", ") if name.startswith(GRANTS_OF) else ():
            role, _, ledger = one.partition(IN_LEDGER)
            if role in _ROLES:
                grants.append(Grant(name.removeprefix(GRANTS_OF), Role(role), int(ledger or ALL_LEDGERS)))
    known = Policy(policy) if policy in _POLICIES else Policy.ENFORCED
    return Roles(int(POLICY in settings), known, tuple(sorted(grants)))


class _Request:
    """A browser's request as `Askers` knows calls."""

    def __init__(self, shown: Mapping[str, Any], authorization: str, peer: str) -> None:
        self._shown, self._authorization, self._peer = shown, authorization, peer

    def auth_context(self) -> Mapping[str, Any]:
        """What the certificate says."""
        return self._shown

    def peer(self) -> str:
        """Where the browser is."""
        return self._peer

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        """What was said beside it."""
        return ((AUTHORIZATION, self._authorization),)
