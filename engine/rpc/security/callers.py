"""Authenticates and authorizes the callers of a secure server.

A caller is identified by its certificate or token, or by the node or router that forwards its request. Handlers read
the caller's name from the call's metadata, as they do without TLS. The engine's own metadata keys are first removed
from the calls of anyone but nodes and routers, so that a client cannot impersonate another caller.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast
from urllib.parse import quote, unquote

import grpc

from engine.core.records import Words
from engine.core.roles import Policy
from engine.rpc.faults import PERMISSION_DENIED, UNAUTHENTICATED, CallFailed, Fault, Reason, abort, unavailable
from engine.rpc.process.logs import REFUSED
from engine.rpc.security.access import NEEDS, Need, ledger_of_account
from engine.rpc.security.caller_limits import CallerRules
from engine.rpc.security.certificates import Security
from engine.rpc.security.mixed_tls_port import BEHIND
from engine.rpc.server import Context, Handlers, Server
from engine.rpc.streams import NumberedBatch, PostBatch

# Authentication by certificate, or by token for callers that cannot obtain a certificate.

REMEMBERED_MAX: Final = 4096
"""Maximum number of certificates whose identity is cached."""
AUTHORIZATION: Final = "authorization"
_PLAIN: Final = "".join(chr(one) for one in range(ord("!"), ord("~") + 1))
"""The characters that need no percent-encoding in a caller's name."""
_REVOKED: Final = Fault(
    UNAUTHENTICATED, Reason.CERTIFICATE_REVOKED, "your certificate was revoked: request a new certificate"
)

_EXPIRED: Final = Fault(UNAUTHENTICATED, Reason.CERTIFICATE_EXPIRED, "your certificate has expired: renew it")


class Asker(NamedTuple):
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


class Proven(NamedTuple):
    """The caller's name and the expiry time from a verified token."""

    name: str
    expires_s: float
    """Expiry of the token, in seconds since 1970."""


class Tokens(Protocol):
    """Verifies tokens against the cluster's signing keys."""

    def proven(self, authorization: str) -> Proven:
        """Verify an `authorization` header and return its claims. Raises `CallFailed` (UNAUTHENTICATED)."""


class Askers:
    """Identifies the callers of one server by certificate or token."""

    def __init__(self, security: Security, tokens: Tokens | None = None) -> None:
        """`tokens` verifies callers that present no certificate, on ports that accept such callers."""
        self._security, self._tokens = security, tokens
        self._known: dict[bytes, Asker] = {}
        self._revoked = security.revoked

    def may_be_anybody(self, context: Context) -> bool:
        """Return whether a call arrived in plain text during a migration to TLS. Such calls are not authenticated."""
        if not self._security.takes_plain:
            return False
        auth_context = context.auth_context()
        return not auth_context.get("x509_pem_cert") and b"ssl" not in auth_context.get("transport_security_type", ())

    def of(self, context: Context) -> Asker:
        """Return the caller's identity. Raises `CallFailed` (UNAUTHENTICATED) without a valid certificate or token."""
        auth_context = context.auth_context()
        certificate = next(iter(auth_context.get("x509_pem_cert", ())), None)
        if certificate is None:
            return self._by_token(context)
        if self._revoked is not self._security.revoked or len(self._known) >= REMEMBERED_MAX:
            self._known, self._revoked = {}, self._security.revoked
        identity = self._known.get(certificate)
        if identity is None:
            if self._security.is_revoked_pem(certificate):  # gRPC ignores revocation lists.
                REFUSED.tell("a certificate was revoked", f"{name_in(auth_context)} at {context.peer()}")
                raise CallFailed(_REVOKED)
            uris = (uri.decode(errors="replace") for uri in auth_context.get("peer_uri", ()))
            is_member = self._security.has_member(uris)
            identity = Asker(name_in(auth_context), is_member, None if is_member else _expiry_of(certificate))
            self._known[certificate] = identity
        if identity.has_expired:  # The certificate can expire after the handshake.
            REFUSED.tell("a certificate has expired", f"{identity.name} at {context.peer()}")
            raise CallFailed(_EXPIRED)
        return identity

    def _by_token(self, context: Context) -> Asker:
        if self._tokens is None:
            raise CallFailed(_REVOKED._replace(reason=Reason.TOKEN_INVALID, message="a client certificate is required"))
        header = dict(context.invocation_metadata() or ()).get(AUTHORIZATION, "")
        try:
            claims = self._tokens.proven(header if isinstance(header, str) else "")
        except CallFailed as failed:
            REFUSED.tell("a token is not valid", f"a caller at {context.peer()} ({failed.fault.message})")
            raise
        return Asker(printable(claims.name, is_uri="://" in claims.name), False, claims.expires_s)


def _expiry_of(certificate: bytes) -> float:
    from engine.rpc.security.certificates import expiry_of  # noqa: PLC0415 - nodes that only routers call need no such library

    return expiry_of(certificate)


def name_in(shown: Mapping[str, Iterable[bytes]]) -> str:
    """Return a certificate's name from gRPC's auth context: the first URI, else DNS name, else common name."""
    for kind in ("peer_uri", "peer_dns", "x509_common_name"):
        for name in shown.get(kind, ()):
            if name:
                return printable(name.decode(errors="replace"), is_uri=kind == "peer_uri")
    return "a certificate without a name"


def printable(name: str, *, is_uri: bool) -> str:
    """Percent-encode a name for use in gRPC metadata, keeping distinct names distinct.

    A name that is not a URI also has its slashes encoded, so that it cannot pass for a URI.
    """
    return quote(name, safe=_PLAIN if is_uri else _PLAIN.replace("/", "").replace("%", ""))


POSTING_SERVICE: Final = "postingengine.v1.PostingService"
CALLER_KEY: Final = "postingengine-caller"
"""The metadata key that carries the caller's name."""
OURS: Final = "postingengine-"
"""Prefix of the metadata keys that only nodes and routers may set."""
LOOK_AGAIN_S: Final = 5.0
"""Interval at which the credentials and roles of a stream's caller are checked again."""
_TOKEN_EXPIRED: Final = unavailable(Reason.TOKEN_INVALID, "the token has expired: call again with a new one")
_DENIED: Final = Fault(
    PERMISSION_DENIED,
    Reason.NOT_A_MEMBER,
    "only nodes and routers of this cluster may call this method, with their own certificates: call a router instead",
)


class TokenPort(NamedTuple):
    """The address and the token verifier for callers that have no certificate."""

    address: str
    keys: Tokens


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
        return Server(address, services, joins=joins)
    get_accounts = services[POSTING_SERVICE]["GetAccounts"].unary_unary
    authenticator = Askers(security, None if tokens is None else tokens.keys)
    secured_services = {
        service: {
            name: _Method(f"/{service}/{name}", handler, get_accounts, authenticator, rules).handler()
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
        takes_plain=security.takes_plain,
        joins=joins,
    )


def asker_of(context: Context) -> Asker | None:
    """Return the caller's identity, or None if the call is not authenticated."""
    return context.asker if isinstance(context, _ProvenContext) else None


def posts_freely(context: Context) -> bool:
    """Return whether the caller may post any transfer."""
    return not isinstance(context, _ProvenContext) or context.posts_freely()


def denied_transfers(context: Context, words: Words) -> list[Fault]:
    """Return a fault for each transfer that the caller may not post.

    `transfers` has shape (n, 16). Raises `CallFailed` if every transfer is denied.
    """
    return context.denied_transfers(words) if isinstance(context, _ProvenContext) else []


def limited(context: Context, post: PostBatch) -> PostBatch:
    """Wrap `post` so that each batch of a stream counts as one call against the caller's limits."""
    if not isinstance(context, _ProvenContext) or context.asker.is_member:
        return post
    name, limits = context.asker.name, context.limits

    async def post_one(numbered: NumberedBatch) -> bytes:
        size = len(numbered.batch)
        limits.enter(name, size)
        try:
            return await post(numbered)
        finally:
            limits.leave(name, size)

    return post_one


class _HandedOn:
    """Wraps the gRPC context of a plain text call that `MixedTlsPort` proxied, to report the real peer address."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def peer(self) -> str:
        """Return the caller's network address."""
        return unquote(self._context.peer()).rpartition(BEHIND)[2]

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            return getattr(self._context, name)


class _ProvenContext:
    """Wraps the gRPC context of an authenticated call, so that handlers can trust its metadata."""

    def __init__(self, context: Context, asker: Asker, rules: CallerRules) -> None:
        self._context, self.asker, (self._access, self.limits) = context, asker, rules
        received_metadata = tuple(context.invocation_metadata() or ())
        trusted_metadata = (
            received_metadata
            if asker.is_member
            else (pair for pair in received_metadata if not pair[0].startswith(OURS))
        )
        # Handlers use the first caller entry. A router that forwards a request has already named its own caller.
        self._metadata = (*trusted_metadata, (CALLER_KEY, self.asker.name))

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the trusted metadata of the call, followed by the authenticated caller's name."""
        return self._metadata

    def posts_freely(self) -> bool:
        return self.asker.is_member or self._access.posts_freely(self.asker.name)

    def denied_transfers(self, words: Words) -> list[Fault]:
        return [] if self.asker.is_member else self._access.denied_transfers(self.asker.name, words)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            return getattr(self._context, name)


class _Method:
    """Wraps one RPC method with authentication, role checks and per-caller limits."""

    def __init__(
        self,
        path: str,
        handler: "grpc.RpcMethodHandler[bytes, bytes]",
        accounts: Any,
        askers: Askers,
        rules: CallerRules,
    ) -> None:
        """`get_accounts` is the GetAccounts handler, which is used to look up an account's ledger."""
        self._handler, self._accounts = handler, accounts
        self._behaviour: Any = handler.unary_unary or handler.unary_stream or handler.stream_stream
        self._need = NEEDS.get(path)
        self._askers, self._rules = askers, rules

    def handler(self) -> "grpc.RpcMethodHandler[bytes, bytes]":
        """Return a gRPC handler that checks the caller before it runs the method."""
        if self._handler.unary_unary is not None:
            return grpc.unary_unary_rpc_method_handler(self._call)
        if self._handler.unary_stream is not None:
            return grpc.unary_stream_rpc_method_handler(self._call)
        return grpc.stream_stream_rpc_method_handler(self._call)

    async def _call(self, request: Any, context: Context) -> Any:
        if self._askers.may_be_anybody(context):
            return await self._behaviour(request, _HandedOn(context))
        try:
            trusted_context = _ProvenContext(context, self._askers.of(context), self._rules)
            if trusted_context.asker.is_member:
                return await self._behaviour(request, trusted_context)
            if self._need is None:
                raise CallFailed(_DENIED)
            access, limits = self._rules
            if not access.is_known:
                await access.hear()
            if self._handler.unary_unary is None:
                return await self._while_allowed(self._need, request, trusted_context)
            name, size = trusted_context.asker.name, len(request)
            limits.enter(name, size)
            try:
                if access.is_free(name, self._need.one_of):
                    return await self._behaviour(request, trusted_context)
                return await self._checked(self._need, request, trusted_context)
            finally:
                limits.leave(name, size)
        except CallFailed as failed:
            await abort(context, failed.fault)
            raise

    async def _while_allowed(self, need: Need, request: Any, proven: _ProvenContext) -> None:
        """Serve a stream while the caller's credentials and role stay valid. Raises `CallFailed` when they do not."""
        streaming = asyncio.ensure_future(self._checked(need, request, proven))
        try:
            while not (await asyncio.wait({streaming}, timeout=LOOK_AGAIN_S))[0]:
                if proven.asker.has_expired and not cast(Context, proven).auth_context().get("x509_pem_cert"):
                    raise CallFailed(_TOKEN_EXPIRED)
                name, access = self._askers.of(cast(Context, proven)).name, self._rules.access
                if access.policy is Policy.ENFORCED and not access.is_free(name, need.one_of):
                    access.require(name, need.one_of, _ledgers(need, request))
            streaming.result()
        finally:
            streaming.cancel()

    async def _checked(self, need: Need, request: Any, proven: _ProvenContext) -> Any:
        """Run the method if the caller has the required role. Raises `CallFailed` otherwise."""
        access, name = self._rules.access, proven.asker.name
        if access.is_free(name, need.one_of):
            return await self._behaviour(request, proven)
        if not access.require(name, need.one_of, _ledgers(need, request)):
            return await self._behaviour(request, proven)  # The policy is not enforced.
        if need.account_of is not None:
            account = await self._accounts(need.account_of(request), proven)
            access.require(name, need.one_of, [ledger_of_account(account)])
        response = await self._behaviour(request, proven)
        if need.in_answer is not None:
            access.require(name, need.one_of, need.in_answer(response))
        if need.part_of is not None and access.policy is Policy.ENFORCED:
            return need.part_of(response, access.ledgers_of(name, need.one_of))
        return response


def _ledgers(need: Need, request: Any) -> Iterable[int]:
    """Return the ledgers that a request names."""
    return () if need.in_request is None else need.in_request(request)
