"""Authenticates console visitors, and authorizes them with the same names and roles as API callers.

The console parses the roles from the cluster's settings, as an auditor would, because only nodes and routers receive
the roles in structured form.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, NamedTuple, cast

from google.protobuf.message import Message

from engine.access.authorization import ROLE_REQUIREMENTS, AccessControl, OwnerRights
from engine.access.callers import AUTHORIZATION, CallerAuthenticator, TokenVerifier
from engine.access.owner_directory import OwnerDirectory
from engine.access.owner_rules import OWNER_RULES, OwnerCheck
from engine.access.owner_scope import OwnerScope
from engine.core.roles import ALL_LEDGERS, Grant, OwnerGrant, Policy, Role, Roles, parse_grant
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import CallFailed
from engine.rpc.grpc.server import Context
from engine.rpc.tls.certificates import Security
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import Server
from postingengine.sync import run_without_loop
from postingengine.v1.account_pb2 import Account
from postingengine.v1.admin_service_pb2 import ReadSettingsRequest
from postingengine.v1.posting_service_pb2 import ListEntriesResponse

ROLE_RELOAD_INTERVAL_S: Final = 5.0
POLICY_SETTING: Final = "roles"
GRANT_SETTING_PREFIX: Final = "roles of "
POSTING_METHOD_PREFIX: Final = "/postingengine.v1.PostingService/"
_POLICIES: Final = frozenset(map(str, Policy))


LOG: Final = logging.getLogger(__name__)


class ReadDenied(EngineStopped):
    """Raised if a visitor's roles do not cover a read."""


class Visitor(NamedTuple):
    """A user of the console, with the access rules that apply to that user."""

    name: str = ""
    """The name in the visitor's certificate or token."""
    access: AccessControl | None = None
    """The cluster's access rules, or None if the cluster is not secure."""

    def require_any_role(self) -> None:
        """Raise `EngineStopped` if the visitor has no role, or if the roles have not been loaded yet."""
        self.require_roles_loaded()
        has_owner_grants = self.access is not None and self.access.has_owner_grants(self.name)
        if not (self._is_unrestricted or has_owner_grants or self._granted_ledgers(*Role)):
            raise EngineStopped(
                ExitCode.REFUSED,
                f"{self.name} has no role in this cluster: an administrator can grant one with `posting-engine "
                "roles grant NAME read`. That grant covers the accounts of every owner, so limit it with --owner OWNER "
                "for a tenant",
            )

    def ledgers(self, *roles: Role) -> Collection[int] | None:
        """Return the ledgers in which the visitor has any of the given roles, or None for all ledgers."""
        granted_ledgers = frozenset({ALL_LEDGERS}) if self._is_unrestricted else self._granted_ledgers(*roles)
        return None if ALL_LEDGERS in granted_ledgers else granted_ledgers

    @property
    def owner_rights(self) -> OwnerRights | None:
        """The visitor's read role, if a grant for an owner is part of it. `ledgers` ignores such grants."""
        if self.access is None or self._is_unrestricted or not self.access.find_owner_role(self.name, (Role.READ,)):
            return None
        return self.access.get_owner_rights(self.name, Role.READ)

    def may_read(self, account: Account) -> bool:
        """Return whether the visitor may read an account."""
        if (rights := self.owner_rights) is not None:
            return rights.covers_owner(account.owner, account.ledger)
        return (ledgers := self.ledgers(Role.READ)) is None or account.ledger in ledgers

    def read[M: Message](
        self, rpc: str, request: Message, call: Callable[[Message], M], server: Server | None = None
    ) -> M:
        """Make a PostingService read through `call`, confined to the accounts that the visitor may read.

        Without a `server` that can look up owners, grants for owners allow nothing. Raises `EngineStopped` if the read
        fails or is denied.
        """
        self.require_roles_loaded()
        if server is not None and (response := self._read_for_owners(rpc, request, call, server)) is not None:
            return response
        requirement = ROLE_REQUIREMENTS[POSTING_METHOD_PREFIX + rpc]
        if rpc == "ListEntries":  # The entries name their ledger, which saves a lookup of the account.
            requirement = requirement._replace(response_ledgers=_extract_entry_ledgers)
        scope = None if self.access is None or self._is_unrestricted else self.access.get_scope(self.name, requirement)
        if scope is None:
            return call(request)
        try:
            response = call(request.FromString(scope.check_request(request.SerializeToString())))
            return response.FromString(scope.check_response(response.SerializeToString()))
        except CallFailed as error:
            raise ReadDenied(ExitCode.REFUSED, str(error)) from error

    def _read_for_owners[M: Message](
        self, rpc: str, request: Message, call: Callable[[Message], M], server: Server
    ) -> M | None:
        """Do the work of `read` by a router's rules, or return None if no grant for an owner applies."""
        rule = OWNER_RULES.get(POSTING_METHOD_PREFIX + rpc)
        if self.access is None or self.owner_rights is None or rule is None:
            return None

        async def look_up(rpc: str, request: Message, _: object, __: float, /) -> Any:
            return server.call(getattr(server.posting, rpc), request)

        directory = OwnerDirectory(look_up, self.access.owner_numbers)
        scope = OwnerScope(self.access, directory, self.name, Role.READ, math.inf)
        try:
            if (check := OwnerCheck(scope, rule, request.SerializeToString())).is_for_ledgers:
                return None
            response = call(request.FromString(run_without_loop(check.check_request())))
            return response.FromString(run_without_loop(check.check_response(response.SerializeToString())))
        except CallFailed as error:
            if scope.has_denied:
                raise ReadDenied(ExitCode.REFUSED, str(error)) from error
            raise EngineStopped(ExitCode.INCOMPLETE, str(error)) from error

    def require_roles_loaded(self) -> None:
        """Raise `EngineStopped` if the roles have not been loaded yet."""
        if self.access is not None and not self.access.has_roles:
            raise EngineStopped(
                ExitCode.UNREACHABLE, "your roles cannot be loaded, because no node responds: try again shortly"
            )

    @property
    def _is_unrestricted(self) -> bool:
        return self.access is None or (self.access.has_roles and self.access.policy is not Policy.ENFORCED)

    def _granted_ledgers(self, *roles: Role) -> frozenset[int]:
        return self.access.granted_ledgers(self.name, roles) if self.access is not None else frozenset()


def _extract_entry_ledgers(page: bytes) -> set[int]:
    return {entry.ledger for entry in ListEntriesResponse.FromString(page).entries}


UNRESTRICTED_VISITOR: Final = Visitor()
VISITOR_SCOPE_KEY: Final = "visitor"
"""Key of the `Visitor` in a request's ASGI scope."""


class VisitorAuthenticator:
    """Authenticates the visitors of a secure cluster's console, and keeps their roles up to date."""

    def __init__(self, cluster_id: str, security: Security, tokens: TokenVerifier | None) -> None:
        self._callers, self._roles = CallerAuthenticator(security, tokens), cast(Roles | None, None)
        self._access = AccessControl(cluster_id, lambda: self._roles)

    def authenticate(self, certificate: Mapping[str, Any], authorization: str, peer: str) -> Visitor:
        """Identify a visitor by certificate (in gRPC's auth context format) or token.

        Raises `CallFailed` on failure.
        """
        context = cast(Context, _BrowserCallContext(certificate, authorization, peer))
        return Visitor(self._callers.authenticate(context).name, self._access)

    async def reload_roles_forever(self, reader: Callable[[], ClusterReader]) -> None:
        """Reload the roles periodically until cancelled. If a reload fails, the previous roles stay in effect."""
        while True:
            try:
                response = await asyncio.to_thread(
                    reader().call, "ReadSettings", ReadSettingsRequest(without_history=True)
                )
                roles = parse_roles({setting.name: setting.value for setting in response.settings})
                self._roles = roles if self._roles is None or roles != self._roles else self._roles
            except EngineStopped as error:
                LOG.warning(
                    "the roles of the console's users cannot be read from the cluster: %s; check the nodes with "
                    "`posting-engine describe`",
                    error,
                )
            except Exception:  # Keep reloading, or revoked roles would stay valid.
                LOG.exception(
                    "the roles of the console's users cannot be read from the cluster; check the nodes with "
                    "`posting-engine describe`"
                )
            await asyncio.sleep(ROLE_RELOAD_INTERVAL_S)


def parse_roles(settings: Mapping[str, str]) -> Roles:
    """Parse the roles from the settings that `engine.core.roles.describe_roles` writes.

    A role from a newer version grants nothing, and a policy from a newer version is treated as enforced.
    """
    grants = [
        parse_grant(name.removeprefix(GRANT_SETTING_PREFIX), text)
        for name, value in settings.items()
        if name.startswith(GRANT_SETTING_PREFIX)
        for text in value.split(", ")
    ]
    policy = settings.get(POLICY_SETTING, Policy.OFF)
    effective_policy = Policy(policy) if policy in _POLICIES else Policy.ENFORCED
    ledger_grants = tuple(sorted(grant for grant in grants if isinstance(grant, Grant)))
    roles = Roles(int(POLICY_SETTING in settings), effective_policy, ledger_grants)
    return roles.with_owner_grants(grant for grant in grants if isinstance(grant, OwnerGrant))


class _BrowserCallContext:
    """Adapts a browser's request to the gRPC context interface that caller authentication expects."""

    def __init__(self, certificate: Mapping[str, Any], authorization: str, peer: str) -> None:
        self._certificate, self._authorization, self._peer = certificate, authorization, peer

    def auth_context(self) -> Mapping[str, Any]:
        """Return the properties of the client certificate."""
        return self._certificate

    def peer(self) -> str:
        """Return the browser's network address."""
        return self._peer

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the Authorization header as gRPC metadata."""
        return ((AUTHORIZATION, self._authorization),)
