"""Builds the client's credentials from TLS certificates and bearer tokens."""

import os
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeAlias

import grpc

from postingengine.common.certificates import Pem, context_of, read_key, read_pem, tried

HTTP2: Final = "h2"
Files: TypeAlias = tuple[()] | tuple[Pem | None, Pem | None, Pem | None]


class Shown:
    """A client's TLS credentials: its certificate and the CA that it trusts. New connections use changed files."""

    def __init__(self, channel: grpc.ChannelCredentials, tls: ssl.SSLContext | None = None, files: Files = ()) -> None:
        """Wrap the gRPC credentials `channel`.

        `tls` is the equivalent context for plain sockets, or None if only gRPC can connect. `files` holds the paths of
        the CA, certificate and key if they can be reloaded.
        """
        self.channel, self.tls, self.version = channel, tls, 0
        """The gRPC credentials, the TLS context for plain sockets, and a version that increases each time the
        certificate files are reloaded.
        """
        self._files, self._loaded_fingerprints = files, _file_fingerprints(files)

    @property
    def may_change(self) -> bool:
        """Whether the credentials come from files that can be reloaded."""
        return bool(self._files)

    def look(self) -> None:
        """Reload the certificate and key files if they have changed.

        Invalid files are ignored, because they may be partly written.
        """
        fingerprints = _file_fingerprints(self._files)
        if fingerprints == self._loaded_fingerprints:
            return
        try:
            channel, tls = credentials_of(*self._files), socket_context(*self._files)
        except ValueError:
            return
        if channel is not None:
            self.channel, self.tls, self._loaded_fingerprints = channel, tls, fingerprints
            self.version += 1

    def why_hung_up(self) -> str:
        """Check the client's certificate after a server closed the connection, and return the problem or ""."""
        ca, cert, key = self._files or (None, None, None)
        if ca is None or cert is None or key is None:
            return ""
        try:
            tried(*(Path(os.fsdecode(path)) for path in (ca, cert, key)))
        except ValueError as error:
            return str(error)
        return ""


def chosen(
    credentials: grpc.ChannelCredentials | Shown | None, ca: Pem | None, cert: Pem | None, key: Pem | None
) -> Shown | None:
    """Combine a client's TLS arguments into one object, or return None if there are none.

    Raises ValueError if `credentials` is combined with the other arguments, or if the certificate files are unreadable
    or invalid.
    """
    channel_credentials = credentials_of(ca, cert, key)
    if credentials is not None and channel_credentials is not None:
        raise ValueError("credentials= cannot be combined with ca=, cert= or key=: give one or the other")
    if channel_credentials is None:
        return credentials if credentials is None or isinstance(credentials, Shown) else Shown(credentials)
    may_change = not any(isinstance(pem, bytes) for pem in (ca, cert, key))
    return Shown(channel_credentials, socket_context(ca, cert, key), (ca, cert, key) if may_change else ())


def _file_fingerprints(files: Files) -> list[tuple[int, int]]:
    """Return the modification time and inode of each file, to detect changes."""
    try:
        statuses = [Path(os.fsdecode(path)).stat() for path in files if path is not None]
    except OSError:
        return []
    return [(status.st_mtime_ns, status.st_ino) for status in statuses]


def credentials_of(ca: Pem | None, cert: Pem | None, key: Pem | None) -> grpc.ChannelCredentials | None:
    """Build gRPC TLS credentials, or return None if no argument is given. Without `ca`, the system's CAs are trusted.

    Raises ValueError if the files are unreadable or form a certificate that no server would accept.
    """
    if ca is None and cert is None and key is None:
        return None
    if (cert is None) is not (key is None):
        raise ValueError("a certificate and its key must be used together: give both, cert= and key=")
    if cert is None or key is None:
        return grpc.ssl_channel_credentials(None if ca is None else read_pem(ca))
    cert_and_key = read_pem(cert), read_key(key)
    if ca is not None and not isinstance(ca, bytes) and not isinstance(cert, bytes) and not isinstance(key, bytes):
        tried(Path(ca), Path(cert), Path(key))
    return grpc.ssl_channel_credentials(None if ca is None else read_pem(ca), cert_and_key[1], cert_and_key[0])


def socket_context(ca: Pem | None, cert: Pem | None, key: Pem | None) -> ssl.SSLContext | None:
    """Build the TLS context for HTTP/2 over a plain socket. Call `credentials_of` first to validate the files.

    Returns None unless all three arguments are paths, because Python's `ssl` loads keys only from files.
    """
    if ca is None or cert is None or key is None or any(isinstance(pem, bytes) for pem in (ca, cert, key)):
        return None
    context = context_of(ssl.Purpose.SERVER_AUTH, *(Path(os.fsdecode(path)) for path in (ca, cert, key)))
    context.set_alpn_protocols([HTTP2])
    return context


# Bearer tokens, for callers of a secure cluster that cannot hold a certificate.

Token: TypeAlias = str | os.PathLike[str] | Callable[[], str]
"""A signed JWT, the `Path` of a file that holds one and may be renewed, or a function that returns one."""


def token_credentials(token: Token, ca: Pem | None = None) -> grpc.ChannelCredentials:
    """Build the `credentials` for a client that authenticates with a bearer token over TLS.

    `token` is a JWT, the `Path` of a file that holds one, or a function that returns one. A file or function is
    consulted for every call, so tokens can be renewed. `ca` is the CA certificate to trust, and defaults to the
    system's CAs. Raises ValueError if a file cannot be read.
    """
    channel = grpc.ssl_channel_credentials(None if ca is None else read_pem(ca))
    if isinstance(token, os.PathLike):
        _read_token(Path(token))
    return grpc.composite_channel_credentials(channel, grpc.metadata_call_credentials(TokenPlugin(token)))


class TokenPlugin(grpc.AuthMetadataPlugin):
    """Attaches the current bearer token to each gRPC call."""

    def __init__(self, token: Token) -> None:
        self._token = token

    def __call__(self, _: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        """Pass the current token, or the error that prevented reading it, to gRPC."""
        try:
            callback((("authorization", f"Bearer {self._current_token()}"),), None)
        except Exception as error:  # gRPC expects errors through the callback.
            callback((), error)

    def _current_token(self) -> str:
        if isinstance(self._token, os.PathLike):
            return _read_token(Path(self._token))
        return self._token if isinstance(self._token, str) else self._token()


def _read_token(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError as error:
        raise ValueError(
            f"the token file {path} cannot be read ({error.strerror}): check its path and permissions"
        ) from error
