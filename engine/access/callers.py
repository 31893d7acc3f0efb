"""Authenticates and authorizes the callers of a secure server.

A caller is identified by its certificate or token, or by the node or router that forwards its request. Handlers read
the caller's name from the call's metadata, as they do without TLS. Only nodes and routers may send metadata beyond
`CALLER_METADATA_KEYS`, so that a client can pose neither as another caller nor as a router.
"""

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeGuard, cast
from urllib.parse import quote, unquote

import grpc

from engine.access.authorization import POSTING_PREFIX, ROLE_REQUIREMENTS, RoleRequirement
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.access.owner_rules import OWNER_RULES, OwnerCheck, add_caller_owners
from engine.access.owner_scope import OwnerScope
from engine.access.private_subscriptions import PRIVATE_METHODS
from engine.access.thresholds import AllowedAmounts
from engine.core.formats.records import Words
from engine.core.roles import Policy, Role
from engine.process.logs import REFUSED_CONNECTIONS
from engine.rpc.faults import PERMISSION_DENIED, UNAUTHENTICATED, CallFailed, Fault, Reason, abort, unavailable
from engine.rpc.groups.group_client import CALLER_KEY, LIMITED_CALLER
from engine.rpc.grpc.server import Context, Handlers, Server, UnaryHandler, deadline_s, is_inner_call
from engine.rpc.short_calls import Reply, ShortCall, ShortHandler
from engine.rpc.tls.certificates import Security, read_certificate_expiry
from engine.rpc.tls.mixed_tls_port import PEER_ADDRESS_SEPARATOR
from engine.telemetry.tracing import TRACEPARENT
from postingengine.common.read_frames import STREAM_READS
from postingengine.v1.transfer_pb2 import Transfer

if TYPE_CHECKING:
    from engine.rpc.streams import NumberedBatch, PostBatch  # That module loads Numba, which commands do not need.

# Authentication by certificate, or by token for callers that cannot obtain a certificate.

CACHED_CERTIFICATES_MAX: Final = 4096
"""Maximum number of certificates whose identity is cached."""
AUTHORIZATION: Final = "authorization"
_SAFE_CHARACTERS: Final = "".join(chr(one) for one in range(ord("!"), ord("~") + 1))
"""The characters that need no percent-encoding in a caller's name."""
_REVOKED: Final = Fault(
    UNAUTHENTICATED, Reason.CERTIFICATE_REVOKED, "your certificate was revoked: request a new certificate"
)

_EXPIRED: Final = Fault(UNAUTHENTICATED, Reason.CERTIFICATE_EXPIRED, "your certificate has expired: renew it")


class CallerIdentity(NamedTuple):
    """The authenticated identity of a caller."""

    name: str
    is_member: bool
    """Whether the caller is a node or router of this cluster. Members may call every RPC."""
    expires_s: float | None = None
    """Expiry of the caller's certificate or token, in seconds since 1970. None for cluster members."""

    @property
    def has_expired(self) -> bool:
        """Whether the caller's certificate or token has expired."""
        return self.expires_s is not None and self.expires_s <= time.time()


class TokenClaims(NamedTuple):
    """The caller's name and the expiry time from a verified token."""

    name: str
    expires_s: float
    """Expiry of the token, in seconds since 1970."""


class TokenVerifier(Protocol):
    """Verifies tokens against the cluster's signing keys."""

    def verify(self, authorization: str) -> TokenClaims:
        """Verify an `authorization` header and return its claims. Raises `CallFailed`."""


class CallerAuthenticator:
    """Identifies the callers of one server by certificate or token."""

    def __init__(self, security: Security, tokens: TokenVerifier | None = None) -> None:
        """Create the authenticator. `tokens` verifies callers that present no certificate, on ports that allow that."""
        self._security, self._tokens = security, tokens
        self._identity_by_certificate: dict[bytes, CallerIdentity] = {}
        self._revoked = security.revoked

    def is_plain_text_call(self, context: Context) -> bool:
        """Return whether a call arrived in plain text during a migration to TLS. Such calls are not authenticated."""
        if not self._security.takes_plain:
            return False
        auth_context = context.auth_context()
        return not auth_context.get("x509_pem_cert") and b"ssl" not in auth_context.get("transport_security_type", ())

    def authenticate(self, context: Context) -> CallerIdentity:
        """Return the caller's identity. Raises `CallFailed` unless a certificate or token can be verified."""
        auth_context = context.auth_context()
        certificate = next(iter(auth_context.get("x509_pem_cert", ())), None)
        if certificate is None:
            return self._authenticate_token(context)
        if self._revoked is not self._security.revoked or len(self._identity_by_certificate) >= CACHED_CERTIFICATES_MAX:
            self._identity_by_certificate, self._revoked = {}, self._security.revoked
        identity = self._identity_by_certificate.get(certificate)
        if identity is None:
            if self._security.is_revoked_pem(certificate):  # gRPC ignores revocation lists.
                REFUSED_CONNECTIONS.report(
                    "a certificate was revoked", f"{get_certificate_name(auth_context)} at {context.peer()}"
                )
                raise CallFailed(_REVOKED)
            uris = (uri.decode(errors="replace") for uri in auth_context.get("peer_uri", ()))
            is_member = self._security.is_cluster_member(uris)
            identity = CallerIdentity(
                get_certificate_name(auth_context),
                is_member,
                None if is_member else read_certificate_expiry(certificate),
            )
            self._identity_by_certificate[certificate] = identity
        if identity.has_expired:  # The certificate can expire after the handshake.
            REFUSED_CONNECTIONS.report("a certificate has expired", f"{identity.name} at {context.peer()}")
            raise CallFailed(_EXPIRED)
        return identity

    def _authenticate_token(self, context: Context) -> CallerIdentity:
        if self._tokens is None:
            raise CallFailed(
                _REVOKED._replace(
                    reason=Reason.TOKEN_INVALID,
                    message="a client certificate is required: connect with one, "
                    "or send the token to a router's token port",
                )
            )
        header = dict(context.invocation_metadata() or ()).get(AUTHORIZATION, "")
        try:
            claims = self._tokens.verify(header if isinstance(header, str) else "")
        except CallFailed as error:
            REFUSED_CONNECTIONS.report("a token is not valid", f"a caller at {context.peer()} ({error.fault.message})")
            raise
        return CallerIdentity(encode_caller_name(claims.name, is_uri="://" in claims.name), False, claims.expires_s)


def get_certificate_name(auth_context: Mapping[str, Iterable[bytes]]) -> str:
    """Return a certificate's name from gRPC's auth context: the first URI, else DNS name, else common name."""
    for kind in ("peer_uri", "peer_dns", "x509_common_name"):
        for name in auth_context.get(kind, ()):
            if name:
                return encode_caller_name(name.decode(errors="replace"), is_uri=kind == "peer_uri")
    return "a certificate without a name"


def encode_caller_name(name: str, *, is_uri: bool) -> str:
    """Percent-encode a name for use in gRPC metadata, keeping distinct names distinct.

    A name that is not a URI also has its slashes encoded, so that it cannot pass for a URI.
    """
    safe_characters = _SAFE_CHARACTERS if is_uri else _SAFE_CHARACTERS.replace("/", "").replace("%", "")
    return quote(name, safe=safe_characters, errors="surrogatepass")


def encode_granted_name(name: str) -> str:
    """Return a name from a grant as `encode_caller_name` gives it for that caller.

    A name that is already encoded stays unchanged, because denials and the journal show names in that form.
    """
    is_uri = "://" in name
    is_encoded = encode_caller_name(unquote(name), is_uri=is_uri) == name
    return name if is_encoded else encode_caller_name(name, is_uri=is_uri)


POSTING_SERVICE: Final = "postingengine.v1.PostingService"
_CHECKED_BY_HANDLERS: Final = (f"/{POSTING_SERVICE}/GetTransferBalances", f"/{POSTING_SERVICE}/AnnotateTransfers")
"""The RPCs whose handlers check the ledger of each transfer."""
_CALLER_SPECIFIC: Final = {**PRIVATE_METHODS, f"/{POSTING_SERVICE}/ListLedgers": add_caller_owners}
"""The wrappers of the RPCs whose result depends on who calls, by method path."""
CALLER_METADATA_KEYS: Final = frozenset({AUTHORIZATION, TRACEPARENT})
"""The only metadata keys that handlers receive from a caller that is not a node or router.

Other keys are dropped instead of rejected, because proxies and gRPC libraries add their own. The token stays, because
a stream and each of its reads are authenticated again.
"""
STREAM_RECHECK_INTERVAL_S: Final = 5.0
"""Interval at which the credentials and roles of a stream's caller are checked again."""
OWNER_LOOKUP_S: Final = 5.0
"""Timeout for looking up owners, if a call has no deadline."""
_TOKEN_EXPIRED: Final = unavailable(Reason.TOKEN_INVALID, "the token has expired: call again with a new one")
_ROLES_CHANGED: Final = unavailable(Reason.NOT_READY, "your roles no longer cover this stream: open it again")
_NOT_A_MEMBER: Final = Fault(
    PERMISSION_DENIED,
    Reason.NOT_A_MEMBER,
    "only nodes and routers of this cluster may call this method, with their own certificates: call a router instead",
)


class TokenPort(NamedTuple):
    """The address and the token verifier for callers that have no certificate."""

    address: str
    keys: TokenVerifier


def make_server(
    address: str,
    services: Mapping[str, Handlers],
    security: Security | None,
    rules: CallerRules,
    *,
    tokens: TokenPort | None = None,
    joins: bool = False,
) -> Server:
    """Build a server that authenticates callers by certificate or token and enforces `rules`.

    If `security` is None, the server uses plain text and checks nothing.
    """
    if security is None:
        return Server(address, services, shares_port=joins)
    get_accounts = services[POSTING_SERVICE]["GetAccounts"].unary_unary
    authenticator = CallerAuthenticator(security, None if tokens is None else tokens.keys)
    secured_services = {
        service: {
            name: _SecuredMethod(f"/{service}/{name}", handler, get_accounts, authenticator, rules).handler()
            for name, handler in handlers.items()
        }
        for service, handlers in services.items()
    }
    ports = {} if tokens is None else {tokens.address: security.token_credentials()}
    return Server(
        address,
        secured_services,
        credentials=security.server_credentials,
        other_ports=ports,
        accepts_plain=security.takes_plain,
        shares_port=joins,
    )


class FixedCaller(NamedTuple):
    """Takes the place of a `CallerAuthenticator` for calls that a server makes under a known name."""

    identity: CallerIdentity

    def is_plain_text_call(self, _: Context) -> bool:
        """Return False, because every call has the identity."""
        return False

    def authenticate(self, _: Context) -> CallerIdentity:
        """Return the identity."""
        return self.identity


def bind_to_caller(handlers: Mapping[str, UnaryHandler], name: str, rules: CallerRules) -> dict[str, UnaryHandler]:
    """Return PostingService handlers by RPC name that serve each call as the caller `name`, checked by `rules`."""
    caller, get_accounts = FixedCaller(CallerIdentity(name, is_member=False)), handlers["GetAccounts"]
    return {
        rpc: _SecuredMethod(
            POSTING_PREFIX + rpc, grpc.unary_unary_rpc_method_handler(handler), get_accounts, caller, rules
        ).call
        for rpc, handler in handlers.items()
        if POSTING_PREFIX + rpc in ROLE_REQUIREMENTS
    }


def get_caller_identity(context: object) -> CallerIdentity | None:
    """Return the caller's identity, or None if the call is not authenticated."""
    return context.identity if isinstance(context, _AuthenticatedContext) else None


def _is_restricted(context: object) -> TypeGuard[_AuthenticatedContext]:
    """Return whether roles and limits apply to a call, because its caller is authenticated and is not a server."""
    return isinstance(context, _AuthenticatedContext) and not context.identity.is_member


def may_post_anything(context: object) -> bool:
    """Return whether the caller may post any transfer."""
    return not _is_restricted(context) or context.access.may_post_anything(context.identity.name)


def denied_transfers(context: object, transfers: Words) -> list[Fault]:
    """Return a fault for each transfer that the caller may not post.

    `transfers` has shape (n, 16). Raises `CallFailed` if every transfer is denied.
    """
    return context.access.denied_transfers(context.identity.name, transfers) if _is_restricted(context) else []


def get_owner_scope(context: object, role: Role, until_s: float) -> OwnerScope | None:
    """Return the scope that replaces `denied_transfers` or `denied_read`, if the caller has `role` for an owner.

    Only a router has such scopes. Their lookups end at `until_s`, in event loop time.
    """
    if not _is_restricted(context) or context.owners is None:
        return None
    name, access = context.identity.name, context.access
    roles = (role, Role.FORCE) if role is Role.POST else (role,)
    is_limited = any(access.find_owner_role(name, (wanted,)) for wanted in roles)
    return OwnerScope(access, context.owners, name, role, until_s) if is_limited else None


def get_payment_scope(context: object, until_s: float) -> OwnerScope | None:
    """Return `get_owner_scope` for one payment, which shares its thresholds with the other payments of its call."""
    if (scope := get_owner_scope(context, Role.POST, until_s)) is not None and _is_restricted(context):
        if context.allowed_amounts is None:
            context.allowed_amounts = {}
        scope.allowed_amounts = context.allowed_amounts
    return scope


def forget_amounts(context: object, ids: Collection[bytes]) -> None:
    """Stop counting some legs against the thresholds of their call, because a new plan has replaced them."""
    if _is_restricted(context):
        for amounts in (context.allowed_amounts or {}).values():
            for id in ids:
                amounts.pop(id, None)


def denied_read(context: object, ledger: int) -> Fault | None:
    """Return the fault for a caller who may not read the ledger, or None if the caller may."""
    if _is_restricted(context) and not context.is_read_checked:
        return context.access.denied_read(context.identity.name, ledger)
    return None


def require_annotatable(context: object, transfers: Iterable[Transfer]) -> None:
    """Raise `CallFailed` unless the caller may annotate and redact all of these stored transfers."""
    if _is_restricted(context) and not context.is_read_checked:
        context.access.require_annotatable(context.identity.name, transfers)


def may_read_all_ledgers(context: object) -> bool:
    """Return whether `denied_read` would allow every ledger."""
    return not _is_restricted(context) or context.access.is_unrestricted(context.identity.name, (Role.READ,))


def find_limited_caller(context: object) -> str | None:
    """Return the name of a caller that may not read all accounts, also if a router has forwarded its call."""
    if not isinstance(context, _AuthenticatedContext):
        return None
    metadata = context.invocation_metadata()
    if may_read_all_ledgers(context) and LIMITED_CALLER not in metadata:
        return None
    return next(str(value) for key, value in metadata if key == CALLER_KEY)


def check_reader(context: object) -> bool:
    """Check a stream's credentials again, and return whether its caller may read every ledger. Raises `CallFailed`."""
    if isinstance(context, _AuthenticatedContext):
        context.authenticate()
    return may_read_all_ledgers(context)


def apply_caller_limits(context: object, post: PostBatch) -> PostBatch:
    """Wrap the function that posts a stream's batches, so that each batch counts against the caller's limits.

    Each batch counts as one call.
    """
    if not _is_restricted(context):
        return post
    name, limits = context.identity.name, context.limits

    async def post_one(numbered_batch: NumberedBatch) -> bytes:
        size = len(numbered_batch.batch)
        limits.enter(name, size)
        try:
            return await post(numbered_batch)
        finally:
            limits.leave(name, size)

    return post_one


def charge_transfers(context: object, count: int) -> None:
    """Count the legs that a server has built against its caller's rate, during that caller's call."""
    if count > 0 and _is_restricted(context):
        context.limits.charge(context.identity.name, count)


def limit_short_calls(context: object, handler: ShortHandler) -> ShortHandler:
    """Wrap a stream's short handler, so that each of its calls counts against the caller's limits."""
    if not _is_restricted(context):
        return handler
    name, limits = context.identity.name, context.limits

    def accept(data: bytes, call_context: Context) -> ShortCall | None:
        call = handler(data, call_context)
        return None if call is None else _LimitedCall(call, limits, name, len(data))

    return accept


class _LimitedCall:
    """A short call that counts against its caller's limits from its start until its reply."""

    __slots__ = ("_call", "_limits", "_name", "_size")

    def __init__(self, call: ShortCall, limits: CallerLimits, name: str, size: int) -> None:
        self._call, self._limits, self._name, self._size = call, limits, name, size

    def start(self, deadline_s: float, reply: Reply) -> None:
        try:
            self._limits.enter(self._name, self._size)
        except CallFailed as error:
            reply(error.fault)
        else:
            self._call.start(deadline_s, partial(self._reply, reply))

    def cancel(self) -> None:
        self._call.cancel()

    def _reply(self, reply: Reply, response: bytes | Fault) -> None:
        self._limits.leave(self._name, self._size)
        reply(response)


class _ProxiedContext:
    """Wraps the gRPC context of a plain text call that came through the local TLS migration proxy (`MixedTlsPort`).

    It reports the caller's real network address instead of the proxy's.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    def peer(self) -> str:
        """Return the caller's network address."""
        return unquote(self._context.peer()).rpartition(PEER_ADDRESS_SEPARATOR)[2]

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            return getattr(self._context, name)


class _AuthenticatedContext:
    """Wraps the gRPC context of an authenticated call, so that handlers can trust its metadata."""

    is_read_checked = False
    """Whether an `OwnerCheck` covers everything that this call reads, so that its handler need not check ledgers."""
    allowed_amounts: AllowedAmounts | None = None
    """The amounts of this call's payments that count against its caller's thresholds."""
    checked_request: Any = None
    """The request as an `OwnerCheck` has narrowed it. A stream must end if the caller may no longer send that."""

    def __init__(self, context: Context, authenticator: CallerAuthenticator | FixedCaller, rules: CallerRules) -> None:
        self.authenticate = partial(authenticator.authenticate, context)
        self._context, self.identity = context, (identity := self.authenticate())
        self.access, self.limits, self.owners = rules
        trusted_metadata = tuple(context.invocation_metadata() or ())
        if not identity.is_member:
            trusted_metadata = tuple(pair for pair in trusted_metadata if pair[0] in CALLER_METADATA_KEYS)
        # Handlers use the first caller entry. A router that forwards a request has already named its own caller.
        self._metadata = (*trusted_metadata, (CALLER_KEY, self.identity.name))

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the trusted metadata of the call, followed by the authenticated caller's name."""
        return self._metadata

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            return getattr(self._context, name)


class _SecuredMethod:
    """Wraps one RPC method with authentication, role checks and per-caller limits."""

    def __init__(
        self,
        path: str,
        handler: grpc.RpcMethodHandler[bytes, bytes],
        get_accounts: Any,
        authenticator: CallerAuthenticator | FixedCaller,
        rules: CallerRules,
    ) -> None:
        """Wrap the handler of the RPC at `path`.

        `get_accounts` is the GetAccounts handler, which is used to look up an account's ledger.
        """
        self._path, self._handler, self._get_accounts = path, handler, get_accounts
        self._behaviour: Any = handler.unary_unary or handler.unary_stream or handler.stream_stream
        self._requirement = RoleRequirement((Role.READ,)) if path == STREAM_READS else ROLE_REQUIREMENTS.get(path)
        self._authenticator, self._rules = authenticator, rules
        self._serve_for_caller = _CALLER_SPECIFIC.get(path)

    def handler(self) -> grpc.RpcMethodHandler[bytes, bytes]:
        """Return a gRPC handler that checks the caller before it runs the method."""
        if self._handler.unary_unary is not None:
            return grpc.unary_unary_rpc_method_handler(self.call)
        if self._handler.unary_stream is not None:
            return grpc.unary_stream_rpc_method_handler(self.call)
        return grpc.stream_stream_rpc_method_handler(self.call)

    async def call(self, request: Any, context: Context) -> Any:
        """Check the caller, and run the method."""
        if self._authenticator.is_plain_text_call(context):
            return await self._behaviour(request, _ProxiedContext(context))
        try:
            trusted_context = _AuthenticatedContext(context, self._authenticator, self._rules)
            if trusted_context.identity.is_member:
                return await self._behaviour(request, trusted_context)
            if self._requirement is None:
                raise CallFailed(_NOT_A_MEMBER)
            access, limits, _ = self._rules
            if not access.has_roles and self._path not in access.startup_paths:
                await access.wait_until_loaded()
            if self._handler.unary_unary is None:
                return await self._serve_stream_while_allowed(self._requirement, request, trusted_context)
            if is_inner_call(context):
                return await self._authorize_and_serve(self._requirement, request, trusted_context)
            name, size = trusted_context.identity.name, len(request)
            limits.enter(name, size)
            try:
                return await self._authorize_and_serve(self._requirement, request, trusted_context)
            finally:
                limits.leave(name, size)
        except CallFailed as error:
            await abort(context, error.fault)
            raise

    async def _serve_stream_while_allowed(
        self, requirement: RoleRequirement, request: Any, trusted_context: _AuthenticatedContext
    ) -> None:
        """Serve a stream while the caller's credentials and role stay valid. Raises `CallFailed` when they do not."""
        self._require_router(trusted_context)
        stream_task = asyncio.ensure_future(self._authorize_and_serve(requirement, request, trusted_context))
        try:
            while not (await asyncio.wait({stream_task}, timeout=STREAM_RECHECK_INTERVAL_S))[0]:
                if trusted_context.identity.has_expired and not cast(Context, trusted_context).auth_context().get(
                    "x509_pem_cert"
                ):
                    raise CallFailed(_TOKEN_EXPIRED)
                name, access = trusted_context.authenticate().name, self._rules.access
                self._require_router(trusted_context)
                if access.policy is Policy.ENFORCED and (scope := access.get_scope(name, requirement)) is not None:
                    served = trusted_context.checked_request or request
                    if (check := self._start_owner_check(requirement, served, trusted_context)) is None:
                        scope.check_request(served)
                    elif await check.check_request() != served and isinstance(served, bytes):
                        raise CallFailed(_ROLES_CHANGED)
            stream_task.result()
        finally:
            stream_task.cancel()

    async def _authorize_and_serve(
        self, requirement: RoleRequirement, request: Any, trusted_context: _AuthenticatedContext
    ) -> Any:
        """Run the method if the caller has the required role. Raises `CallFailed` otherwise."""
        requirement = requirement.for_request(request)
        scope = self._rules.access.get_scope(trusted_context.identity.name, requirement)
        behaviour = self._behaviour
        if self._serve_for_caller is not None:
            behaviour = partial(self._serve_for_caller, self._rules.access, trusted_context.identity.name, behaviour)
        if scope is None:
            return await behaviour(request, trusted_context)
        if (check := self._start_owner_check(requirement, request, trusted_context)) is not None:
            request = trusted_context.checked_request = await check.check_request()
            trusted_context.is_read_checked = self._path in _CHECKED_BY_HANDLERS
            return await check.check_response(await behaviour(request, trusted_context))
        request = scope.check_request(request)
        if (lookup := scope.check_account(request)) is not None:
            scope.check_looked_up_account(await self._get_accounts(lookup, trusted_context))
        return scope.check_response(await behaviour(request, trusted_context))

    def _start_owner_check(
        self, requirement: RoleRequirement, request: Any, trusted_context: _AuthenticatedContext
    ) -> OwnerCheck | None:
        """Return the check of a call that needs a grant for an owner, or None if only other grants can allow it."""
        (access, _, owners), name = self._rules, trusted_context.identity.name
        role, rule = access.find_owner_role(name, requirement.accepted_roles), OWNER_RULES.get(self._path)
        if owners is None or role is None or rule is None:
            return None
        until_s = deadline_s(cast(Context, trusted_context), OWNER_LOOKUP_S)
        check = OwnerCheck(OwnerScope(access, owners, name, role, until_s), rule, request)
        return None if check.is_for_ledgers else check

    def _require_router(self, trusted_context: _AuthenticatedContext) -> None:
        """Raise `CallFailed` if a caller with grants for owners has a direct connection to this node.

        Its client then uses a router. This also holds under the policy `trial`, which would otherwise count requests
        that a router allows.
        """
        access, is_direct = self._rules.access, hasattr(trusted_context, "set_receiver")
        if access.build_router_fault and is_direct and access.has_owner_grants(trusted_context.identity.name):
            raise CallFailed(access.build_router_fault())
