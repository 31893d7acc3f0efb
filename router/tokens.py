"""Authenticates callers that cannot use a certificate, by verifying signed JWTs against the public keys in a file.

A token names its caller (`sub`), this cluster's id (`aud`) and its expiry (`exp`). The token issuer is trusted to name
callers just as a certificate authority is, except that it cannot name nodes or routers.

The issuer (`iss`) must equal `security.token_issuer` in cluster.yml (RFC 8725, section 3.8). Without that setting, a
token is refused only if it names a different issuer than the `issuer` member of the key that signed it.
"""

import json
import logging
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt

from engine.config import TOKEN_ISSUER_MISSING, ClusterConfig, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import UNAUTHENTICATED, CallFailed, Fault, Reason
from engine.rpc.security.callers import TokenClaims
from engine.rpc.security.certificates import Security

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
_ERROR_EXPLANATIONS: Final[dict[type[Exception], str]] = {
    jwt.ExpiredSignatureError: "has expired: get a new one",
    jwt.ImmatureSignatureError: "is not valid yet: compare the clocks",
    jwt.InvalidAudienceError: "is for a different audience: its `aud` must include this cluster's id",
    jwt.InvalidIssuerError: "is not from the issuer that this cluster trusts: check its `iss` claim",
    jwt.MissingRequiredClaimError: "lacks one of `sub`, `aud` and `exp`",
    jwt.InvalidSignatureError: "was not signed by a key that this cluster knows",
}


class _SigningKey(NamedTuple):
    """A public key with the signature algorithms that it may be used for."""

    id: str | None
    public: Any
    algorithms: tuple[str, ...]
    issuer: str | None
    """The only issuer that uses this key, if the key set names one."""


class TokenVerifier:
    """Verifies bearer tokens for one cluster.

    Changes to the key file take effect within seconds, as for certificates.
    """

    def __init__(self, cluster_id: str, folder: Path, issuer: str | None = None) -> None:
        """Read the keys, and log a warning if `issuer` is None; raises `EngineStopped(CONFIG_INVALID)`."""
        self._issuer = issuer
        self._cluster_id, self._path = cluster_id, folder / KEYS_FILE
        self._cache: dict[str, TokenClaims] = {}
        self._file_contents = b""
        try:
            self.reload_keys()
        except ValueError as error:
            raise EngineStopped(ExitCode.CONFIG_INVALID, str(error)) from error
        if issuer is None:
            logger.warning(TOKEN_ISSUER_MISSING)

    def reload_keys(self) -> None:
        """Load the key file if it has changed.

        Raises ValueError, and keeps the old keys, if the file has no usable key.
        """
        try:
            data = self._path.read_bytes()
        except OSError as error:
            raise ValueError(
                f"cannot read the token key file {self._path} ({error.strerror}): check its path and permissions"
            ) from error
        if data == self._file_contents:
            return
        try:
            jwt.PyJWKSet.from_json(data.decode())
            parsed_keys = [key for entry in json.loads(data)["keys"] if (key := _parse_key(entry)) is not None]
        except (jwt.PyJWTError, ValueError, AttributeError) as error:
            raise ValueError(
                f"{self._path} is not a valid JWKS ({error}): replace the file with the JSON Web Key Set of your "
                "token issuer"
            ) from error
        keys = [candidate for candidate in parsed_keys if candidate.algorithms[0] in ALGORITHMS]
        if not keys:
            raise ValueError(f"{self._path} has no public key: add a key for one of {', '.join(sorted(ALGORITHMS))}")
        self._keys, self._file_contents = keys, data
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
                    algorithms=key.algorithms,
                    audience=self._cluster_id,
                    leeway=CLOCK_SKEW_S,
                    options={"require": ["sub", "aud", "exp"]},
                )
                self._check_issuer(claims, key)
                return claims
            except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
                continue
            except jwt.PyJWTError as error:
                last_error = error
        raise last_error

    def _check_issuer(self, claims: dict[str, Any], key: _SigningKey) -> None:
        """Raise `jwt.InvalidIssuerError` unless the token comes from the trusted issuer."""
        if self._issuer is not None:
            is_trusted = claims.get("iss") == self._issuer
        else:  # Tokens without `iss` stay valid, because configurations without the setting may rely on them.
            is_trusted = key.issuer is None or claims.get("iss") in (None, key.issuer)
        if not is_trusted:
            raise jwt.InvalidIssuerError


def load_tokens(config: ClusterConfig, security: Security) -> TokenVerifier:
    """Return the cluster's token verifier, which reloads its keys with the certificates; raises `EngineStopped`."""
    issuer = config.security.token_issuer if isinstance(config.security, SecurityConfig) else None
    tokens = TokenVerifier(config.cluster_id, security.folder, issuer)
    security.reload_callbacks.append(tokens.reload_keys)
    return tokens


def _parse_key(entry: dict[str, Any]) -> _SigningKey | None:
    """Parse one JWKS entry, or return None if the key is invalid or of an unsupported type."""
    try:
        key = jwt.PyJWK.from_dict(entry)
    except jwt.PyJWTError:
        return None
    allows_any_rsa = key.key_type == "RSA" and "alg" not in entry
    issuer = entry.get("issuer")
    # A template such as Microsoft Entra's ".../{tenantid}/v2.0" stands for every tenant, so it restricts nothing.
    names_one_issuer = isinstance(issuer, str) and issuer != "" and "{" not in issuer
    algorithms = RSA_ALGORITHMS if allows_any_rsa else (key.algorithm_name,)
    return _SigningKey(key.key_id, key.key, algorithms, issuer if names_one_issuer else None)


def _invalid_token_fault(message: str) -> Fault:
    return Fault(UNAUTHENTICATED, Reason.TOKEN_INVALID, message)
