"""Who calls a secure server: the certificate says so, or the node or router that asks for somebody.

Whatever asks a call's metadata for its caller goes on as without TLS: what others than nodes and routers say there
about themselves is replaced before anybody reads it.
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

# Who calls a secure server: the certificate says so, or a token where no certificate can be had.

REMEMBERED_MAX: Final = 4096
"""Certificates of which it is known whose they are."""
AUTHORIZATION: Final = "authorization"
_PLAIN: Final = "".join(chr(one) for one in range(ord("!"), ord("~") + 1))
"""Characters that stay in a name as they are."""
_REVOKED: Final = Fault(
    UNAUTHENTICATED, Reason.CERTIFICATE_REVOKED, "your certificate was revoked: have a new one made"
)

_EXPIRED: Final = Fault(
    UNAUTHENTICATED, Reason.CERTIFICATE_EXPIRED, "your certificate has expired: have a new one made"
)


class Asker(NamedTuple):
    """Who has called."""

    name: str
    is_member: bool
    """Whether it is a node or a router of this cluster, which may do everything."""
    expires_s: float | None = None
    """When the certificate or token expires that says so, in seconds since 1970; None for members."""

    @property
    def has_expired(self) -> bool:
        """Whether that is past."""
        return self.expires_s is not None and self.expires_s <= time.time()


class Proven(NamedTuple):
    """What a valid token says."""

    name: str
    expires_s: float
    """In seconds since 1970."""


class Tokens(Protocol):
    """Knows the keys by which a cluster's tokens are signed."""

    def proven(self, authorization: str) -> Proven:
        """Return what a caller's header proves; raises `CallFailed` (UNAUTHENTICATED)."""


class Askers:
    """Tells the callers of one server apart."""

    def __init__(self, security: Security, tokens: Tokens | None = None) -> None:
        """tokens: for callers who show no certificate, where a port lets them in."""
        self._security, self._tokens = security, tokens
        self._known: dict[bytes, Asker] = {}
        self._revoked = security.revoked

    def may_be_anybody(self, context: Context) -> bool:
        """Whether a call came in plain text, while the cluster is switched over: it is served as before."""
        if not self._security.takes_plain:
            return False
        shown = context.auth_context()
        return not shown.get("x509_pem_cert") and b"ssl" not in shown.get("transport_security_type", ())

    def of(self, context: Context) -> Asker:
        """Return who calls; raises `CallFailed` (UNAUTHENTICATED) where nothing valid says so."""
        shown = context.auth_context()
        certificate = next(iter(shown.get("x509_pem_cert", ())), None)
        if certificate is None:
            return self._by_token(context)
        if self._revoked is not self._security.revoked or len(self._known) >= REMEMBERED_MAX:
            self._known, self._revoked = {}, self._security.revoked
        asker = self._known.get(certificate)
        if asker is None:
            if self._security.is_revoked_pem(certificate):  # gRPC does not look, so connections are made all the same
                REFUSED.tell("a certificate was revoked", f"{name_in(shown)} at {context.peer()}")
                raise CallFailed(_REVOKED)
            uris = (one.decode(errors="replace") for one in shown.get("peer_uri", ()))
            is_member = self._security.has_member(uris)
            asker = Asker(name_in(shown), is_member, None if is_member else _expiry_of(certificate))
            self._known[certificate] = asker
        if asker.has_expired:  # since its connection was made
            REFUSED.tell("a certificate has expired", f"{asker.name} at {context.peer()}")
            raise CallFailed(_EXPIRED)
        return asker

    def _by_token(self, context: Context) -> Asker:
        if self._tokens is None:
            raise CallFailed(_REVOKED._replace(reason=Reason.TOKEN_INVALID, message="show a certificate"))
        said = dict(context.invocation_metadata() or ()).get(AUTHORIZATION, "")
        try:
            proven = self._tokens.proven(said if isinstance(said, str) else "")
        except CallFailed as failed:
            REFUSED.tell("a token is not valid", f"a caller at {context.peer()} ({failed.fault.message})")
            raise
        return Asker(printable(proven.name, is_uri="://" in proven.name), False, proven.expires_s)


def _expiry_of(certificate: bytes) -> float:
    from engine.rpc.security.certificates import expiry_of  # noqa: PLC0415 - nodes that only routers call need no such library

    return expiry_of(certificate)


def name_in(shown: Mapping[str, Iterable[bytes]]) -> str:
    """Return the name in a certificate, as gRPC shows it: its first URI, else DNS name, else common name."""
    for kind in ("peer_uri", "peer_dns", "x509_common_name"):
        for name in shown.get(kind, ()):
            if name:
                return printable(name.decode(errors="replace"), is_uri=kind == "peer_uri")
    return "a certificate without a name"


def printable(name: str, *, is_uri: bool) -> str:
    """Return a name as metadata may carry it, different ones differently: other characters as URIs write them. What is
    no URI must not look like one."""
    return quote(name, safe=_PLAIN if is_uri else _PLAIN.replace("/", "").replace("%", ""))


POSTING_SERVICE: Final = "postingengine.v1.PostingService"
CALLER_KEY: Final = "postingengine-caller"
"""Metadata that names a caller."""
OURS: Final = "postingengine-"
"""What nodes and routers tell each other beside requests begins with this."""
LOOK_AGAIN_S: Final = 5.0
"""Whoever reads or writes a stream must still be allowed to after so long."""
_TOKEN_EXPIRED: Final = unavailable(Reason.TOKEN_INVALID, "the token has expired: call again with a new one")
_DENIED: Final = Fault(
    PERMISSION_DENIED,
    Reason.NOT_A_MEMBER,
    "only nodes and routers of this cluster may ask this, by their own certificates: ask a router instead",
)


class TokenPort(NamedTuple):
    """Where callers without a certificate are served."""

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
    """Return a server that knows its callers by their certificates, or by tokens, and what they may do; a plain one
    without `security`."""
    if security is None:
        return Server(address, services, joins=joins)
    accounts = services[POSTING_SERVICE]["GetAccounts"].unary_unary
    askers = Askers(security, None if tokens is None else tokens.keys)
    proven = {
        service: {
            name: _Method(f"/{service}/{name}", handler, accounts, askers, rules).handler()
            for name, handler in handlers.items()
        }
        for service, handlers in services.items()
    }
    ports = {} if tokens is None else {tokens.address: security.token_credentials()}
    return Server(
        address,
        proven,
        credentials=security.server_credentials,
        other_ports=ports,
        takes_plain=security.takes_plain,
        joins=joins,
    )


def asker_of(context: Context) -> Asker | None:
    """Return who calls; None where callers prove no names."""
    return context.asker if isinstance(context, _ProvenContext) else None


def posts_freely(context: Context) -> bool:
    """Whether a caller may post whatever there is."""
    return not isinstance(context, _ProvenContext) or context.posts_freely()


def denied_transfers(context: Context, words: Words) -> list[Fault]:
    """Return a fault for each transfer, rows of shape (n, 16), that the caller may not post; raises `CallFailed` if
    that is all of them."""
    return context.denied_transfers(words) if isinstance(context, _ProvenContext) else []


def limited(context: Context, post: PostBatch) -> PostBatch:
    """Return what posts the batches of a stream, each of which counts as a call of its caller."""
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
    """gRPC's context of a call in plain text, which came by way of `BothPorts`."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def peer(self) -> str:
        """Where the caller is."""
        return unquote(self._context.peer()).rpartition(BEHIND)[2]

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            return getattr(self._context, name)


class _ProvenContext:
    """gRPC's context of a call, whose metadata can be believed."""

    def __init__(self, context: Context, asker: Asker, rules: CallerRules) -> None:
        self._context, self.asker, (self._access, self.limits) = context, asker, rules
        said = tuple(context.invocation_metadata() or ())
        believed = said if asker.is_member else (pair for pair in said if not pair[0].startswith(OURS))
        # The first one counts: a router names its caller, and itself where it asks for itself.
        self._metadata = (*believed, (CALLER_KEY, self.asker.name))

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        """What the caller said beside the request, and its name."""
        return self._metadata

    def posts_freely(self) -> bool:
        return self.asker.is_member or self._access.posts_freely(self.asker.name)

    def denied_transfers(self, words: Words) -> list[Fault]:
        return [] if self.asker.is_member else self._access.denied_transfers(self.asker.name, words)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            return getattr(self._context, name)


class _Method:
    """One method of a secure server."""

    def __init__(
        self,
        path: str,
        handler: "grpc.RpcMethodHandler[bytes, bytes]",
        accounts: Any,
        askers: Askers,
        rules: CallerRules,
    ) -> None:
        """accounts: what reads accounts, to learn their ledgers."""
        self._handler, self._accounts = handler, accounts
        self._behaviour: Any = handler.unary_unary or handler.unary_stream or handler.stream_stream
        self._need = NEEDS.get(path)
        self._askers, self._rules = askers, rules

    def handler(self) -> "grpc.RpcMethodHandler[bytes, bytes]":
        """Return gRPC's handler of the method, which checks who calls before anything else."""
        if self._handler.unary_unary is not None:
            return grpc.unary_unary_rpc_method_handler(self._call)
        if self._handler.unary_stream is not None:
            return grpc.unary_stream_rpc_method_handler(self._call)
        return grpc.stream_stream_rpc_method_handler(self._call)

    async def _call(self, request: Any, context: Context) -> Any:
        if self._askers.may_be_anybody(context):
            return await self._behaviour(request, _HandedOn(context))
        try:
            proven = _ProvenContext(context, self._askers.of(context), self._rules)
            if proven.asker.is_member:
                return await self._behaviour(request, proven)
            if self._need is None:
                raise CallFailed(_DENIED)
            access, limits = self._rules
            if not access.is_known:
                await access.hear()
            if self._handler.unary_unary is None:
                return await self._while_allowed(self._need, request, proven)
            name, size = proven.asker.name, len(request)
            limits.enter(name, size)
            try:
                if access.is_free(name, self._need.one_of):
                    return await self._behaviour(request, proven)
                return await self._checked(self._need, request, proven)
            finally:
                limits.leave(name, size)
        except CallFailed as failed:
            await abort(context, failed.fault)
            raise

    async def _while_allowed(self, need: Need, request: Any, proven: _ProvenContext) -> None:
        """Serve a stream as long as its caller is who it was, and has the role; raises `CallFailed`."""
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
        """Serve a caller who may ask this; raises `CallFailed` for others."""
        access, name = self._rules.access, proven.asker.name
        if access.is_free(name, need.one_of):
            return await self._behaviour(request, proven)
        if not access.require(name, need.one_of, _ledgers(need, request)):
            return await self._behaviour(request, proven)  # the policy is only tried
        if need.account_of is not None:
            account = await self._accounts(need.account_of(request), proven)
            access.require(name, need.one_of, [ledger_of_account(account)])
        answer = await self._behaviour(request, proven)
        if need.in_answer is not None:
            access.require(name, need.one_of, need.in_answer(answer))
        if need.part_of is not None and access.policy is Policy.ENFORCED:
            return need.part_of(answer, access.ledgers_of(name, need.one_of))
        return answer


def _ledgers(need: Need, request: Any) -> Iterable[int]:
    """Return the ledgers that a request names."""
    return () if need.in_request is None else need.in_request(request)
