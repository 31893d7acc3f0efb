"""The public keys that verify tokens, which come from a file or from the identity provider's discovery URL."""

import logging
import threading
import time
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import jwt
import msgspec

from engine.config import is_protected_url
from engine.exit_codes import EngineStopped, ExitCode
from router.downloads import download

logger = logging.getLogger(__name__)

KEYS_FILE: Final = "token-keys.json"
"""The name of the JWKS file in the certificate folder, in the format that identity providers publish."""
ALGORITHMS: Final = frozenset(
    {"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"}
)
"""The accepted signature algorithms. Shared secrets are excluded, because any reader of the keys could forge tokens."""
RSA_ALGORITHMS: Final = tuple(name for name in sorted(ALGORITHMS) if name[:2] in ("RS", "PS"))
"""The algorithms allowed for an RSA key that names none. Other key types imply their algorithm."""
REFRESH_INTERVAL_S: Final = 60.0
"""The interval at which the provider's keys are fetched, and so the time for which a withdrawn key stays valid."""
FETCH_INTERVAL_S_MIN: Final = 5.0
"""The shortest time between two fetches, because any stranger can send a token with an unknown key."""
UNVERIFIED_TOKENS_MAX: Final = 4096
"""The number of tokens without a key whose first arrival is remembered."""
FETCH_TIMEOUT_S: Final = 10.0
"""The time for both documents together. No other fetch starts meanwhile, so a withdrawn key stays valid."""


class SigningKey(NamedTuple):
    """A public key with one signature algorithm that it may be used for."""

    id: str | None
    public: jwt.Key
    algorithm: str


class KeySource(Protocol):
    """The current signing keys of the token issuer."""

    keys: list[SigningKey]
    """A change replaces the list, so that a cache can notice it."""

    def reload(self) -> None:
        """Look for changed keys without blocking. Call it every few seconds. Raises ValueError."""

    def search_missing_key(self, token: str, /) -> bool:
        """Look for a key that a token needs, and return whether it may still arrive."""


class KeyFile:
    """The keys in `token-keys.json`. Changes take effect within seconds, as for certificates."""

    def __init__(self, folder: Path) -> None:
        """Read the keys. Raises `EngineStopped(CONFIG_INVALID)`."""
        self.keys: list[SigningKey] = []
        self._path = folder / KEYS_FILE
        self._contents: bytes | None = None
        try:
            problem = self._load()
        except ValueError as error:
            raise EngineStopped(ExitCode.CONFIG_INVALID, str(error)) from error
        if problem:
            raise EngineStopped(ExitCode.CONFIG_INVALID, problem)

    def reload(self) -> None:
        """Load the file if it has changed. An empty key set or a deleted file leaves no valid token.

        Raises ValueError, and keeps the old keys, if the file is unreadable or is not a JWKS, as during a copy.
        """
        had_keys, problem = bool(self.keys), self._load()
        if had_keys and not self.keys:
            logger.warning("every token is refused, because %s", problem or f"{self._path} lists no key")

    def search_missing_key(self, _token: str) -> bool:
        """Return False, because only an operator adds keys to the file."""
        return False

    def _load(self) -> str:
        """Adopt the file's keys, and return why none is usable unless the set is simply empty. Raises ValueError."""
        try:
            data = self._path.read_bytes()
        except OSError as error:
            problem = (
                f"the token key file {self._path} cannot be read ({error.strerror}): check its path and permissions, "
                "or set `token_discovery_url`"
            )
            if not isinstance(error, FileNotFoundError):
                raise ValueError(problem) from error
            self.keys, self._contents = [], None
            return problem
        if data == self._contents:
            return ""
        try:
            entries = msgspec.json.decode(data, type=_KeySet).keys
        except (msgspec.DecodeError, ValueError) as error:
            raise ValueError(
                f"{self._path} is not a valid JWKS ({error}): replace the file with the JSON Web Key Set of your "
                "token issuer"
            ) from error
        self.keys, self._contents = _parse_keys(entries), data
        if entries and not self.keys:
            return f"{self._path} has no public key: add a signing key for one of {', '.join(sorted(ALGORITHMS))}"
        return ""


class ProviderKeys:
    """The keys that an OpenID Connect provider publishes. The last keys stay valid while the provider fails.

    The keys are not stored, because a restart would then revive a key that the provider has withdrawn since.
    """

    def __init__(self, discovery_url: str, issuer: str) -> None:
        """Start the first fetch. A process starts without waiting for it, because certificates need no provider."""
        self.keys: list[SigningKey] = []
        self._discovery_url, self._issuer = discovery_url, issuer
        self._entries: list[dict[str, Any]] | None = None
        self._problem = ""
        """Why the last fetch failed, or nothing if it succeeded."""
        self._fetch_count, self._is_fetch_wanted = 0, False
        self._earlier_fetches_by_token = dict[int, int]()
        """The number of fetches that had started before a token first arrived, by the token's hash."""
        self._start_fetch()

    def reload(self) -> None:
        """Start a fetch if one is due."""
        self._fetch_if_older_than(
            FETCH_INTERVAL_S_MIN if self._problem or self._is_fetch_wanted else REFRESH_INTERVAL_S
        )

    def search_missing_key(self, token: str) -> bool:
        """Start a fetch unless the keys are fresh, and return whether the provider may have the token's key.

        Only a fetch that started after the token first arrived shows that it has not, because the provider can publish
        a key just after a fetch. The token counts instead of its key id, which a provider may omit or reuse.
        """
        if len(self._earlier_fetches_by_token) >= UNVERIFIED_TOKENS_MAX:
            self._earlier_fetches_by_token.clear()
        earlier_fetches = self._earlier_fetches_by_token.setdefault(hash(token), self._fetch_count)
        self._is_fetch_wanted |= earlier_fetches == self._fetch_count
        self._fetch_if_older_than(FETCH_INTERVAL_S_MIN)
        return self._thread.is_alive() or bool(self._problem) or earlier_fetches == self._fetch_count

    def _fetch_if_older_than(self, age_s: float) -> None:
        if not self._thread.is_alive() and time.monotonic() - self._fetched_at_s >= age_s:
            self._start_fetch()

    def _start_fetch(self) -> None:
        self._fetched_at_s, self._fetch_count, self._is_fetch_wanted = time.monotonic(), self._fetch_count + 1, False
        self._thread = threading.Thread(target=self._fetch, name="token-keys", daemon=True)
        self._thread.start()

    def _fetch(self) -> None:
        try:
            entries = self._read_entries()
        except (OSError, HTTPException, ValueError, msgspec.DecodeError) as error:
            if str(error) != self._problem:
                consequence = "the last keys stay in use" if self.keys else "no token is accepted"
                logger.warning("%s, because %s gives no keys: %s", consequence, self._discovery_url, error)
            self._problem = str(error) or repr(error)
            return
        if entries != self._entries or self._problem:
            self.keys, self._entries = _parse_keys(entries), entries
            ids = sorted({str(key.id) for key in self.keys})
            logger.log(logging.INFO if ids else logging.WARNING, "the identity provider's usable keys are %s", ids)
        self._problem = ""

    def _read_entries(self) -> list[dict[str, Any]]:
        deadline_s = time.monotonic() + FETCH_TIMEOUT_S
        discovery = msgspec.json.decode(download(self._discovery_url, deadline_s), type=_Discovery)
        issuers = [issuer for issuer in (discovery.issuer, discovery.access_token_issuer) if issuer]
        if self._issuer not in issuers:  # OpenID Connect Discovery 1.0, section 4.3, requires this check.
            names = " and ".join(map(repr, issuers))
            raise ValueError(f"it describes the issuer {names}, but `token_issuer` is {self._issuer!r}")
        if not is_protected_url(discovery.jwks_uri):
            raise ValueError(f"its jwks_uri {discovery.jwks_uri!r} does not use HTTPS")
        return msgspec.json.decode(download(discovery.jwks_uri, deadline_s), type=_KeySet).keys


class _Discovery(msgspec.Struct):
    """The part of a provider's discovery document that leads to its keys."""

    issuer: str
    jwks_uri: str
    access_token_issuer: str | None = None
    """The `iss` of access tokens at AD FS, whose `issuer` applies only to ID tokens."""


class _KeySet(msgspec.Struct):
    """A JSON Web Key Set."""

    keys: list[dict[str, Any]]


def _parse_keys(entries: list[dict[str, Any]]) -> list[SigningKey]:
    return [key for entry in entries for key in _parse_entry(entry)]


def _parse_entry(entry: dict[str, Any]) -> list[SigningKey]:
    """Return a JWKS entry's key once per algorithm, or nothing unless it is a supported key for signatures.

    RFC 7517, sections 4.2 and 4.3, defines the two fields that state a key's purpose.
    """
    try:
        if entry.get("use") not in (None, "sig") or {"sign", "verify"}.isdisjoint(entry.get("key_ops") or ["verify"]):
            return []
        key = jwt.PyJWK.from_dict(entry)
        names = RSA_ALGORITHMS if key.key_type == "RSA" and "alg" not in entry else (key.algorithm_name,)
        return [SigningKey(key.key_id, jwt.Key.load(key.key, name), name) for name in names if name in ALGORITHMS]
    except jwt.PyJWTError, ValueError, TypeError, KeyError:
        return []
