"""Tokens of callers who cannot hold a certificate: signed JWTs, checked against the public keys in a file.

A token names its caller (`sub`), this cluster (`aud`: its id) and when it expires (`exp`). Who signs tokens decides on
names as an authority does, but for those of nodes and routers.

The issuer (`iss`) must equal `security.token_issuer` of cluster.yml (RFC 8725, section 3.8). Without that setting, a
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
from engine.rpc.security.callers import Proven
from engine.rpc.security.certificates import Security

logger = logging.getLogger(__name__)

KEYS_FILE: Final = "token-keys.json"
"""In the folder of the certificates: a JWKS, as identity providers publish it."""
ALGORITHMS: Final = frozenset(
    {"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"}
)
"""With a secret instead of a public key whoever can read the file could make tokens."""
OF_RSA: Final = tuple(one for one in sorted(ALGORITHMS) if one[:2] in ("RS", "PS"))
"""A key of RSA that names no algorithm is for any of these; of other kinds, the key itself says which."""
CLOCKS_APART_S: Final = 10
REMEMBERED_MAX: Final = 4096
"""Tokens that need not be checked again; a check takes a tenth of a millisecond."""
BEARER: Final = "bearer "
_WHY: Final[dict[type[Exception], str]] = {
    jwt.ExpiredSignatureError: "has expired: get a new one",
    jwt.ImmatureSignatureError: "is not valid yet: compare the clocks",
    jwt.InvalidAudienceError: "is for somebody else: its `aud` must have this cluster's id",
    jwt.InvalidIssuerError: "is not from the issuer that this cluster trusts: check its `iss` claim",
    jwt.MissingRequiredClaimError: "lacks one of `sub`, `aud` and `exp`",
    jwt.InvalidSignatureError: "was not signed by a key that this cluster knows",
}


class _Key(NamedTuple):
    """A public key, and by which algorithms it signs."""

    id: str | None
    public: Any
    algorithms: tuple[str, ...]
    issuer: str | None
    """The only issuer that uses this key, if the key set names one."""


class Tokens:
    """Knows the keys of one cluster. A file that changes counts within seconds, as certificates do."""

    def __init__(self, cluster_id: str, folder: Path, issuer: str | None = None) -> None:
        """Read the keys, and log a warning if `issuer` is None; raises `EngineStopped(CONFIG_INVALID)`."""
        self._issuer = issuer
        self._cluster_id, self._path = cluster_id, folder / KEYS_FILE
        self._remembered: dict[str, Proven] = {}
        self._read_as = b""
        try:
            self.look()
        except ValueError as error:
            raise EngineStopped(ExitCode.CONFIG_INVALID, str(error)) from error
        if issuer is None:
            logger.warning(TOKEN_ISSUER_MISSING)

    def look(self) -> None:
        """Take over changed keys; raises ValueError, and leaves the old ones, for what has none."""
        try:
            data = self._path.read_bytes()
        except OSError as error:
            raise ValueError(f"{self._path} cannot be read ({error.strerror}): it has the keys of tokens") from error
        if data == self._read_as:
            return
        try:
            jwt.PyJWKSet.from_json(data.decode())
            found = [key for one in json.loads(data)["keys"] if (key := _key_in(one)) is not None]
        except (jwt.PyJWTError, ValueError, AttributeError) as error:
            raise ValueError(f"{self._path} is no JWKS ({error})") from error
        keys = [one for one in found if one.algorithms[0] in ALGORITHMS]
        if not keys:
            raise ValueError(f"{self._path} has no public key: tokens are signed by {', '.join(sorted(ALGORITHMS))}")
        self._keys, self._read_as = keys, data
        self._remembered.clear()

    def proven(self, authorization: str) -> Proven:
        """Return what a caller's header proves; raises `CallFailed` (UNAUTHENTICATED)."""
        if authorization[: len(BEARER)].lower() != BEARER:
            raise CallFailed(_refused("this port wants a token, as the metadata `authorization: Bearer TOKEN`"))
        token = authorization[len(BEARER) :].strip()
        known = self._remembered.get(token)
        if known is None or known.expires_s <= time.time():
            known = self._checked(token)
            if len(self._remembered) >= REMEMBERED_MAX:
                self._remembered.clear()
            self._remembered[token] = known
        return known

    def _checked(self, token: str) -> Proven:
        try:
            claims = self._claims(token)
        except jwt.PyJWTError as error:
            why = next((why for kind, why in _WHY.items() if isinstance(error, kind)), f"cannot be read ({error})")
            raise CallFailed(_refused(f"the token {why}")) from error
        if not claims["sub"]:
            raise CallFailed(_refused("the token names nobody: its `sub` is empty"))
        return Proven(str(claims["sub"]), float(claims["exp"]) + CLOCKS_APART_S)

    def _claims(self, token: str) -> dict[str, Any]:
        """Return what a token claims, by the key that it names, or by any if it names none; raises `jwt.PyJWTError`."""
        named = jwt.get_unverified_header(token).get("kid")
        keys = [one for one in self._keys if named is None or one.id == named]
        refused: jwt.PyJWTError = jwt.InvalidSignatureError()
        for key in keys:
            try:
                found: dict[str, Any] = jwt.decode(
                    token,
                    key.public,
                    algorithms=key.algorithms,
                    audience=self._cluster_id,
                    leeway=CLOCKS_APART_S,
                    options={"require": ["sub", "aud", "exp"]},
                )
                self._check_issuer(found, key)
                return found
            except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
                continue
            except jwt.PyJWTError as error:
                refused = error
        raise refused

    def _check_issuer(self, claims: dict[str, Any], key: _Key) -> None:
        """Raise `jwt.InvalidIssuerError` unless the token comes from the trusted issuer."""
        if self._issuer is not None:
            is_trusted = claims.get("iss") == self._issuer
        else:  # Tokens without `iss` stay valid, because configurations without the setting may rely on them.
            is_trusted = key.issuer is None or claims.get("iss") in (None, key.issuer)
        if not is_trusted:
            raise jwt.InvalidIssuerError


def load_tokens(config: ClusterConfig, security: Security) -> Tokens:
    """Return the cluster's token verifier, which reloads its keys with the certificates; raises `EngineStopped`."""
    issuer = config.security.token_issuer if isinstance(config.security, SecurityConfig) else None
    tokens = Tokens(config.cluster_id, security.folder, issuer)
    security.on_look.append(tokens.look)
    return tokens


def _key_in(one: dict[str, Any]) -> _Key | None:
    """Return a key of a JWKS; None for one that nobody could use, as of a kind to come."""
    try:
        key = jwt.PyJWK.from_dict(one)
    except jwt.PyJWTError:
        return None
    is_open = key.key_type == "RSA" and "alg" not in one
    issuer = one.get("issuer")
    # A template such as Microsoft Entra's ".../{tenantid}/v2.0" stands for every tenant, so it restricts nothing.
    names_one_issuer = isinstance(issuer, str) and issuer != "" and "{" not in issuer
    algorithms = OF_RSA if is_open else (key.algorithm_name,)
    return _Key(key.key_id, key.key, algorithms, issuer if names_one_issuer else None)


def _refused(words: str) -> Fault:
    return Fault(UNAUTHENTICATED, Reason.TOKEN_INVALID, words)
