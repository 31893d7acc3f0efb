"""Authenticates callers that cannot use a certificate, by verifying signed JWTs against the issuer's public keys.

A token names its caller (`sub`), its audience (`aud`) and its expiry (`exp`). The token issuer is trusted to name
callers just as a certificate authority is, except that it cannot name nodes or routers.

The issuer (`iss`) must equal `security.token_issuer` in cluster.yml (RFC 8725, section 3.8). A JWT that declares
another purpose than access is refused, because a provider signs logout tokens with the same key and claims.
"""

import time
from pathlib import Path
from typing import Any, Final

import jwt

from engine.access.callers import TokenClaims
from engine.access.start_checks import TOKEN_ISSUER_MISSING
from engine.config import ClusterConfig, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.rpc.faults import UNAUTHENTICATED, CallFailed, Fault, Reason, unavailable
from engine.rpc.tls.certificates import Security
from router.token_keys import KEYS_FILE, KeyFile, KeySource, ProviderKeys

CLOCK_SKEW_S: Final = 10
CACHED_TOKENS_MAX: Final = 4096
"""The maximum number of verified tokens to cache. Verifying a token takes about 0.1 ms."""
BEARER: Final = "bearer "
ACCESS_TOKEN_TYPES: Final = frozenset({"jwt", "jose", "at+jwt"})
"""The accepted values of the `typ` header, in lower case and without the optional prefix `application/`."""
OTHER_KEYCLOAK_TYPES: Final = ("ID", "Logout", "Refresh", "Offline")
"""The values of the `typ` claim by which Keycloak marks other tokens than access tokens."""
LOGOUT_EVENT: Final = "http://schemas.openid.net/event/backchannel-logout"
"""The member of the `events` claim that every logout token has, even if its header does not name its type."""
_ERROR_EXPLANATIONS: Final[dict[type[Exception], str]] = {
    jwt.ExpiredSignatureError: "has expired: get a new one",
    jwt.ImmatureSignatureError: "is not valid yet: compare the clocks",
    jwt.InvalidAudienceError: (
        "is for a different audience: its `aud` must include this cluster's id, or its `token_audience` if that is set"
    ),
    jwt.InvalidIssuerError: "is not from the issuer that this cluster trusts: check its `iss` claim",
    jwt.MissingRequiredClaimError: "lacks one of `sub`, `aud` and `exp`",
    jwt.InvalidSignatureError: "was not signed by a key that this cluster knows",
}
_KEYS_PENDING: Final = unavailable(
    Reason.NOT_READY, "the token's key is unknown, and the identity provider has not yet sent its current keys: retry"
)


class TokenVerifier:
    """Verifies bearer tokens for one cluster."""

    def __init__(self, audience: str, source: KeySource, issuer: str) -> None:
        self._issuer, self._audience, self._source = issuer, audience, source
        self._keys, self._cache = source.keys, dict[str, TokenClaims]()

    def verify(self, authorization: str) -> TokenClaims:
        """Verify an `authorization` header and return the caller's identity. Raises `CallFailed`."""
        if self._keys is not self._source.keys:
            self._keys, self._cache = self._source.keys, {}
        if authorization[: len(BEARER)].lower() != BEARER:
            raise _build_token_error("this port requires a token; send the metadata `authorization: Bearer TOKEN`")
        token = authorization[len(BEARER) :].strip()
        identity = self._cache.get(token)
        if identity is None or identity.expires_s <= time.time():
            identity = self._verify(token)
            if len(self._cache) >= CACHED_TOKENS_MAX:
                self._cache.clear()
            self._cache[token] = identity
        return identity

    def _verify(self, token: str) -> TokenClaims:
        try:
            claims = self._decode_claims(token)
        except jwt.PyJWTError as error:
            # A fetch can also end between the verification and this check, and bring the missing key.
            if isinstance(error, jwt.InvalidSignatureError) and (
                self._source.search_missing_key(token) or self._keys is not self._source.keys
            ):
                raise CallFailed(_KEYS_PENDING) from error
            reason = next(
                (reason for kind, reason in _ERROR_EXPLANATIONS.items() if isinstance(error, kind)),
                f"cannot be read ({error})",
            )
            raise _build_token_error(f"the token {reason}") from error
        if not _is_access_token(jwt.get_unverified_header(token), claims):
            message = "the token is not an access token, but for example a logout token: send an access token"
            raise _build_token_error(message)
        if not claims["sub"]:
            raise _build_token_error(
                "the token does not name a caller: its `sub` is empty, so request a token with a subject"
            )
        return TokenClaims(str(claims["sub"]), float(claims["exp"]) + CLOCK_SKEW_S)

    def _decode_claims(self, token: str) -> dict[str, Any]:
        """Verify a token with the key that it names, or with every key if it names none, and return its claims.

        Raises `jwt.PyJWTError`.
        """
        key_id = jwt.get_unverified_header(token).get("kid")
        keys = [candidate for candidate in self._keys if key_id is None or candidate.id == key_id]
        last_error: jwt.PyJWTError = jwt.InvalidSignatureError()
        for key in keys:
            try:
                claims: dict[str, Any] = jwt.decode(
                    token,
                    key.public,
                    algorithms=[key.algorithm],
                    audience=self._audience,
                    leeway=CLOCK_SKEW_S,
                    options={"require": ["sub", "aud", "exp"]},
                )
                if claims.get("iss") != self._issuer:
                    raise jwt.InvalidIssuerError
                return claims
            except jwt.InvalidSignatureError, jwt.InvalidAlgorithmError:
                continue
            except jwt.PyJWTError as error:
                last_error = error
        raise last_error


def has_token_keys(config: ClusterConfig) -> bool:
    """Return whether the cluster has a source of keys for tokens."""
    section = config.security
    return isinstance(section, SecurityConfig) and bool(
        section.token_discovery_url or exists(Path(section.folder) / KEYS_FILE)
    )


def load_tokens(config: ClusterConfig, security: Security) -> TokenVerifier:
    """Return the cluster's token verifier, which reloads its keys with the certificates; raises `EngineStopped`."""
    section = config.security
    if not isinstance(section, SecurityConfig) or section.token_issuer is None:
        raise EngineStopped(ExitCode.CONFIG_INVALID, TOKEN_ISSUER_MISSING)
    url = section.token_discovery_url
    source: KeySource = KeyFile(security.folder) if url is None else ProviderKeys(url, section.token_issuer)
    security.reload_callbacks.append(source.reload)
    return TokenVerifier(section.token_audience or config.cluster_id, source, section.token_issuer)


def _is_access_token(header: dict[str, Any], claims: dict[str, Any]) -> bool:
    """Return whether a verified JWT declares no other purpose than access (RFC 8725, section 3.11)."""
    declared_type, events = str(header.get("typ") or "jwt").lower(), claims.get("events")
    return (
        declared_type.removeprefix("application/") in ACCESS_TOKEN_TYPES
        and claims.get("typ") not in OTHER_KEYCLOAK_TYPES
        and not (isinstance(events, dict) and LOGOUT_EVENT in events)
    )


def _build_token_error(message: str) -> CallFailed:
    return CallFailed(Fault(UNAUTHENTICATED, Reason.TOKEN_INVALID, message))
