"""TLS with certificates on both sides: what this side shows, whom it trusts, and why that would not do."""

import os
import re
import ssl
import stat
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

import grpc

Pem: TypeAlias = str | os.PathLike[str] | bytes
"""The path of a PEM file, or what such a file holds."""

HTTP2: Final = "h2"
Files: TypeAlias = tuple[()] | tuple[Pem | None, Pem | None, Pem | None]
OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
ROOT: Final = 0
MOUNTED: Final = ".."
MOUNTED_AS: Final = "..data"
"""A secret of Kubernetes lies in a folder such as `..2026_12_22`, to which the link `..data` leads."""
REVOKED: Final = 23
"""OpenSSL's number for that."""
_NO_PASSWORD: Final = "-"
"""Without one, OpenSSL would ask the terminal for the password of an encrypted key."""
_WHY: Final = {
    9: "is not valid yet: compare the clocks of the two machines",
    10: "has expired: have a new one made",
    18: "is self-signed: have it signed by the authority that the cluster trusts",
    19: "is not of the authority that is trusted here",
    20: "is not of the authority that is trusted here",
    21: "is not of the authority that is trusted here",
    REVOKED: "was revoked: have a new one made",
    26: "was not made for this purpose",
    62: "names other hosts",
    64: "names other addresses",
}
"""By OpenSSL's number for what is wrong with a certificate."""
_WHY_NOT_TLS: Final = {
    "HTTP_REQUEST": "it speaks no TLS",
    "WRONG_VERSION_NUMBER": "it speaks no TLS",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it showed no certificate",
}
_CLOSED: Final = "Socket closed"
HUNG_UP: Final = "hung up before it answered: "
_WANTS: Final = (
    "it wants a certificate that it knows, has not expired and was not revoked, or is just stopping; its log says which"
)
_WHY_BY_GRPC: Final = {
    "VERIFY_FAILED: certificate has expired": "its certificate has expired",
    "VERIFY_FAILED: certificate is not yet valid": "its certificate is not valid yet: compare the clocks",
    "VERIFY_FAILED: unsupported certificate purpose": "its certificate was not made for this purpose",
    "VERIFY_FAILED": "its certificate is not of the authority that is trusted here",
    "Hostname Verification Check failed": "its certificate names other hosts: ask at one of those, or renew it",
}
"""By what gRPC writes about a handshake; the first one counts."""
_REASON: Final = re.compile(r"OPENSSL_internal:(\w+)")
_WRONG_VERSION: Final = "WRONG_VERSION_NUMBER"


class Shown:
    """What a client shows, and whom it trusts. Files that change count for connections that are made from then on."""

    def __init__(self, channel: grpc.ChannelCredentials, tls: ssl.SSLContext | None = None, files: Files = ()) -> None:
        """`tls`: for plain sockets; None where gRPC alone can connect. `files`: ca, cert and key, if all may change."""
        self.channel, self.tls, self.version = channel, tls, 0
        """`version` counts how often they changed."""
        self._files, self._read_as = files, _state(files)

    @property
    def may_change(self) -> bool:
        """Whether it was read from files."""
        return bool(self._files)

    def look(self) -> None:
        """Read the files again if they changed; what no server would accept may be half written, and is left alone."""
        state = _state(self._files)
        if state == self._read_as:
            return
        try:
            channel, tls = credentials_of(*self._files), socket_context(*self._files)
        except ValueError:
            return
        if channel is not None:
            self.channel, self.tls, self._read_as = channel, tls, state
            self.version += 1

    def why_hung_up(self) -> str:
        """Say what is wrong by now with what is shown, as a server that hung up does not; empty if nothing is."""
        ca, cert, key = self._files or (None, None, None)
        if ca is None or cert is None or key is None:
            return ""
        try:
            tried(*(Path(os.fsdecode(one)) for one in (ca, cert, key)))
        except ValueError as error:
            return str(error)
        return ""


def chosen(
    credentials: "grpc.ChannelCredentials | Shown | None", ca: Pem | None, cert: Pem | None, key: Pem | None
) -> Shown | None:
    """Return what a client was given; raises ValueError for both kinds at a time, and as `credentials_of`."""
    made = credentials_of(ca, cert, key)
    if credentials is not None and made is not None:
        raise ValueError("credentials= and ca=, cert= and key= exclude each other: give one or the other")
    if made is None:
        return credentials if credentials is None or isinstance(credentials, Shown) else Shown(credentials)
    may_change = not any(isinstance(one, bytes) for one in (ca, cert, key))
    return Shown(made, socket_context(ca, cert, key), (ca, cert, key) if may_change else ())


def _state(files: Files) -> list[tuple[int, int]]:
    """Return what tells whether files are those that were read."""
    try:
        found = [Path(os.fsdecode(one)).stat() for one in files if one is not None]
    except OSError:
        return []
    return [(one.st_mtime_ns, one.st_ino) for one in found]


def credentials_of(ca: Pem | None, cert: Pem | None, key: Pem | None) -> grpc.ChannelCredentials | None:
    """Return what gRPC needs to connect by TLS; None if nothing is given. Without `ca`, the system's authorities count.

    Raises ValueError, with one sentence, for what no server would accept.
    """
    if ca is None and cert is None and key is None:
        return None
    if (cert is None) is not (key is None):
        raise ValueError("a certificate and its key belong together: give both, cert= and key=")
    if cert is None or key is None:
        return grpc.ssl_channel_credentials(None if ca is None else read_pem(ca))
    shown = read_pem(cert), read_key(key)
    if ca is not None and not isinstance(ca, bytes) and not isinstance(cert, bytes) and not isinstance(key, bytes):
        tried(Path(ca), Path(cert), Path(key))
    return grpc.ssl_channel_credentials(None if ca is None else read_pem(ca), shown[1], shown[0])


def socket_context(ca: Pem | None, cert: Pem | None, key: Pem | None) -> ssl.SSLContext | None:
    """Return what a plain socket needs to speak HTTP/2 by TLS; None where gRPC alone can: Python's ssl takes a key from
    a file only. To be called behind `credentials_of`."""
    if ca is None or cert is None or key is None or any(isinstance(one, bytes) for one in (ca, cert, key)):
        return None
    context = context_of(ssl.Purpose.SERVER_AUTH, *(Path(os.fsdecode(one)) for one in (ca, cert, key)))
    context.set_alpn_protocols([HTTP2])
    return context


def read_pem(pem: Pem) -> bytes:
    """Return what a file holds; raises ValueError."""
    if isinstance(pem, bytes):
        return pem
    try:
        return Path(pem).read_bytes()
    except OSError as error:
        raise ValueError(f"{os.fspath(pem)} cannot be read ({error.strerror})") from error


def read_key(pem: Pem) -> bytes:
    """Return a private key; raises ValueError also for a file that others than its owner may use."""
    data = read_pem(pem)
    if not isinstance(pem, bytes) and _is_for_others(pem):
        path = os.fspath(pem)
        raise ValueError(f"{path} is a private key that others than its owner may read: `chmod 600 {path}`")
    return data


def _is_for_others(path: str | os.PathLike[str]) -> bool:
    """Whether others may use a file. One of root's may be read by a group: Kubernetes gives secrets to processes so. By
    default it lets all read them, but there is nobody else in a container."""
    try:
        status, real = Path(path).stat(), Path(path).resolve()
    except OSError as error:
        raise ValueError(f"{os.fspath(path)} is gone ({error.strerror})") from error
    if real.parent.name.startswith(MOUNTED) and (real.parents[1] / MOUNTED_AS).is_symlink():
        return False
    is_given = status.st_uid == ROOT != os.geteuid()
    return bool(status.st_mode & (OTHERS & ~stat.S_IRGRP if is_given else OTHERS))


def tried(ca: Path, cert: Path, key: Path, *, serves: bool = False) -> Mapping[str, Any]:
    """Shake hands with oneself, and return the certificate as `SSLSocket.getpeercert` would.

    Raises ValueError if it is not of the authority, has expired, has another key, or is no server's though it `serves`.
    """
    here, there = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context_of(ssl.Purpose.CLIENT_AUTH, ca, cert, key).wrap_bio(here, there, server_side=True)
    dialling = context_of(ssl.Purpose.SERVER_AUTH, ca, cert, key)
    dialling.check_hostname = False
    dialling.verify_mode = ssl.CERT_REQUIRED if serves else ssl.CERT_NONE
    waiting = [dialling.wrap_bio(there, here), server]
    while waiting:
        one = waiting.pop(0)
        try:
            one.do_handshake()
        except ssl.SSLWantReadError:
            waiting.append(one)
        except ssl.SSLError as error:
            raise ValueError(why(error, f"the certificate {cert}")) from error
    return server.getpeercert() or {}


def context_of(purpose: ssl.Purpose, ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    """Return the platform's own settings for TLS, with a certificate and an authority that the other side must have."""
    try:
        context = ssl.create_default_context(purpose, cafile=str(ca))
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"{ca} is no authority's certificate in PEM") from error
    try:
        context.load_cert_chain(cert, key, _NO_PASSWORD)
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"{cert} and {key} are not a certificate in PEM and its key, without a password") from error
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def refused_by_grpc(details: str) -> str:
    """Say of a server why gRPC came to no connection by TLS; empty where its details name no reason."""
    distrusted = _distrusted(details)
    if not distrusted and _WRONG_VERSION in details:
        distrusted = f"{_WHY_NOT_TLS[_WRONG_VERSION]}: leave out the certificates"
    return f"cannot be trusted: {distrusted}" if distrusted else HUNG_UP + _WANTS if _CLOSED in details else ""


def why_by_grpc(written: str) -> str:
    """Say as `why` does why a handshake failed, of which gRPC wrote something to the log of this process."""
    reason = _REASON.search(written)
    return _distrusted(written) or _disagreed("unknown reason" if reason is None else reason[1])


def _distrusted(words: str) -> str:
    return next((sentence for part, sentence in _WHY_BY_GRPC.items() if part in words), "")


def _disagreed(reason: str) -> str:
    return _WHY_NOT_TLS.get(reason, f"the two sides do not agree on TLS ({reason.replace('_', ' ').lower()})")


def why(error: ssl.SSLError, certificate: str = "its certificate") -> str:
    """Say why a handshake failed: the second half of a sentence, which calls the other side's certificate as given."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{certificate} {_WHY.get(error.verify_code) or f'is not accepted ({error.verify_message})'}"
    return _disagreed(error.reason or str(error))


# Tokens, for callers of a secure cluster who cannot hold a certificate.

Token: TypeAlias = str | os.PathLike[str] | Callable[[], str]
"""A signed JWT; the path of a file that has it, which may be renewed; or what returns one that is valid."""


def token_credentials(token: Token, ca: Pem | None = None) -> grpc.ChannelCredentials:
    """Return what to give a client as `credentials`. Without `ca`, the system's authorities count.

    Raises ValueError, with one sentence, for a file that cannot be read.
    """
    channel = grpc.ssl_channel_credentials(None if ca is None else read_pem(ca))
    if isinstance(token, os.PathLike):
        _token_in(Path(token))
    return grpc.composite_channel_credentials(channel, grpc.metadata_call_credentials(TokenPlugin(token)))


class TokenPlugin(grpc.AuthMetadataPlugin):
    """Shows the token at each call, as it is then."""

    def __init__(self, token: Token) -> None:
        self._token = token

    def __call__(self, _: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        """Pass the current token, or the error that prevented reading it, to gRPC."""
        try:
            callback((("authorization", f"Bearer {self._now()}"),), None)
        except Exception as error:  # gRPC wants to be told
            callback((), error)

    def _now(self) -> str:
        if isinstance(self._token, os.PathLike):
            return _token_in(Path(self._token))
        return self._token if isinstance(self._token, str) else self._token()


def _token_in(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError as error:
        raise ValueError(f"{path} cannot be read ({error.strerror}): it has the token") from error
