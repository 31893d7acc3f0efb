"""Authenticates callers that cannot use a certificate, by verifying signed JWTs against the public keys in a file.

A token names its caller (`sub`), its audience (`aud`) and its expiry (`exp`). The token issuer is trusted to name
callers just as a certificate authority is, except that it cannot name nodes or routers.

The issuer (`iss`) must equal `security.token_issuer` in cluster.yml (RFC 8725, section 3.8). A JWT that declares
another purpose than access is refused, because a provider signs logout tokens with the same key and claims.
"""

import logging
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt
import msgspec

from engine.access.callers import TokenClaims
from engine.access.start_checks import TOKEN_ISSUER_MISSING
from engine.config import ClusterConfig, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import UNAUTHENTICATED, CallFailed, Fault, Reason
from engine.rpc.tls.certificates import Security

logger = logging.getLogger(__name__)

KEYS_FILE: Final = "token-keys.json"
"""The name of the JWKS file in the certificate folder, in the format that identity providers publish."""
ALGORITHMS: Final = frozenset(
    {"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"}
)
"""The accepted signature algorithms. Shared secrets are excluded, because any reader of the file could forge tokens."""
RSA_ALGORITHMS: Final = tuple(name for name in sorted(ALGORITHMS) if name[:2] in ("RS", "PS"))
"""The algorithms allowed for an RSA key that names none. Other key types imply their algorithm."""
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


class _KeySet(msgspec.Struct):
    """A JSON Web Key Set."""

    keys: list[dict[str, Any]]


class _SigningKey(NamedTuple):
    """A public key with one signature algorithm that it may be used for."""

    id: str | None
    public: jwt.Key
    algorithm: str


class TokenVerifier:
    """Verifies bearer tokens for one cluster.

    Changes to the key file take effect within seconds, as for certificates.
    """

    def __init__(self, audience: str, folder: Path, issuer: str) -> None:
        """Read the keys. Raises `EngineStopped(CONFIG_INVALID)`."""
        self._issuer, self._audience, self._path = issuer, audience, folder / KEYS_FILE
        self._cache: dict[str, TokenClaims] = {}
        self._keys: list[_SigningKey] = []
        self._file_contents: bytes | None = None
        try:
            problem = self._load_keys()
        except ValueError as error:
            raise EngineStopped(ExitCode.CONFIG_INVALID, str(error)) from error
        if problem:
            raise EngineStopped(ExitCode.CONFIG_INVALID, problem)

    def reload_keys(self) -> None:
        """Load the key file if it has changed. An empty key set or a deleted file leaves no valid token.

        Raises ValueError, and keeps the old keys, if the file is unreadable or is not a JWKS, as during a copy.
        """
        had_keys, problem = bool(self._keys), self._load_keys()
        if had_keys and not self._keys:
            logger.warning("every token is refused, because %s", problem or f"{self._path} lists no key")

    def _load_keys(self) -> str:
        """Adopt the file's keys, and return why none is usable unless the set is simply empty. Raises ValueError."""
        try:
            data = self._path.read_bytes()
        except OSError as error:
            problem = (
                f"the token key file {self._path} cannot be read ({error.strerror}): check its path and permissions"
            )
            if not isinstance(error, FileNotFoundError):
                raise ValueError(problem) from error
            self._replace_keys([], None)
            return problem
        if data == self._file_contents:
            return ""
        try:
            entries = msgspec.json.decode(data, type=_KeySet).keys
        except (msgspec.DecodeError, ValueError) as error:
            raise ValueError(
                f"{self._path} is not a valid JWKS ({error}): replace the file with the JSON Web Key Set of your "
                "token issuer"
            ) from error
        self._replace_keys([key for entry in entries for key in _parse_keys(entry)], data)
        if entries and not self._keys:
            return f"{self._path} has no public key: add a key for one of {', '.join(sorted(ALGORITHMS))}"
        return ""

    def _replace_keys(self, keys: list[_SigningKey], file_contents: bytes | None) -> None:
        self._keys, self._file_contents = keys, file_contents
        self._cache.clear()

    def verify(self, authorization: str) -> TokenClaims:
        """Verify an `authorization` header and return the caller's identity. Raises `CallFailed` (UNAUTHENTICATED)."""
        if authorization[: len(BEARER)].lower() != BEARER:
            raise CallFailed(
                _invalid_token_fault("this port requires a token; send the metadata `authorization: Bearer TOKEN`")
            )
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
            reason = next(
                (reason for kind, reason in _ERROR_EXPLANATIONS.items() if isinstance(error, kind)),
                f"cannot be read ({error})",
            )
            raise CallFailed(_invalid_token_fault(f"the token {reason}")) from error
        if not _is_access_token(jwt.get_unverified_header(token), claims):
            message = "the token is not an access token, but for example a logout token: send an access token"
            raise CallFailed(_invalid_token_fault(message))
        if not claims["sub"]:
            raise CallFailed(
                _invalid_token_fault(
                    "the token does not name a caller: its `sub` is empty, so request a token with a subject"
                )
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


def load_tokens(config: ClusterConfig, security: Security) -> TokenVerifier:
    """Return the cluster's token verifier, which reloads its keys with the certificates; raises `EngineStopped`."""
    section = config.security
    if not isinstance(section, SecurityConfig) or section.token_issuer is None:
        raise EngineStopped(ExitCode.CONFIG_INVALID, TOKEN_ISSUER_MISSING)
    tokens = TokenVerifier(section.token_audience or config.cluster_id, security.folder, section.token_issuer)
    security.reload_callbacks.append(tokens.reload_keys)
    return tokens


def _is_access_token(header: dict[str, Any], claims: dict[str, Any]) -> bool:
    """Return whether a verified JWT declares no other purpose than access (RFC 8725, section 3.11)."""
    declared_type, events = str(header.get("typ") or "jwt").lower(), claims.get("events")
    return (
        declared_type.removeprefix("application/") in ACCESS_TOKEN_TYPES
        and claims.get("typ") not in OTHER_KEYCLOAK_TYPES
        and not (isinstance(events, dict) and LOGOUT_EVENT in events)
    )


def _parse_keys(entry: dict[str, Any]) -> list[_SigningKey]:
    """Return a JWKS entry's key once per algorithm, or nothing if the key is invalid or of an unsupported type."""
    try:
        key = jwt.PyJWK.from_dict(entry)
        names = RSA_ALGORITHMS if key.key_type == "RSA" and "alg" not in entry else (key.algorithm_name,)
        return [_SigningKey(key.key_id, jwt.Key.load(key.key, name), name) for name in names if name in ALGORITHMS]
    except jwt.PyJWTError, ValueError, TypeError, KeyError:
        return []


def _invalid_token_fault(message: str) -> Fault:
    return Fault(UNAUTHENTICATED, Reason.TOKEN_INVALID, message)
