"""Loads and checks TLS certificates and keys, and explains handshake failures."""

import os
import re
import ssl
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

Pem: TypeAlias = str | os.PathLike[str] | bytes
"""The path of a PEM file, or its contents."""
GROUP_AND_OTHER_PERMISSIONS: Final = stat.S_IRWXG | stat.S_IRWXO
ROOT_UID: Final = 0
SECRET_FOLDER_PREFIX: Final = ".."
SECRET_SYMLINK: Final = "..data"
"""Kubernetes mounts a secret in a folder such as `..2026_12_22`, with a symlink `..data` that points to it."""
REVOKED: Final = 23
"""OpenSSL's verification error code for a revoked certificate."""
_NO_PASSWORD: Final = "-"
"""A dummy password, because OpenSSL would otherwise prompt on the terminal for an encrypted key."""
_VERIFY_ERROR_TEXTS: Final = {
    9: "is not valid yet: compare the clocks of the two machines",
    10: "has expired: renew it",
    18: "is self-signed: have it signed by the authority that the cluster trusts",
    19: "is not signed by a trusted CA",
    20: "is not signed by a trusted CA",
    21: "is not signed by a trusted CA",
    REVOKED: "was revoked: request a new one",
    26: "was not issued for this purpose",
    62: "names other hosts",
    64: "names other addresses",
}
"""Explanations of certificate problems, by OpenSSL verification error code."""
_PROTOCOL_ERROR_TEXTS: Final = {
    "HTTP_REQUEST": "it does not use TLS",
    "WRONG_VERSION_NUMBER": "it does not use TLS",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate",
}
_CLOSED: Final = "Socket closed"
HUNG_UP: Final = "hung up before it answered: "
_HANG_UP_ADVICE: Final = (
    "it may have rejected the client certificate as missing, unknown, expired or revoked, or it may be stopping; see "
    "its log"
)
_GRPC_ERROR_TEXTS: Final = {
    "VERIFY_FAILED: certificate has expired": "its certificate has expired",
    "VERIFY_FAILED: certificate is not yet valid": "its certificate is not valid yet: compare the clocks",
    "VERIFY_FAILED: unsupported certificate purpose": "its certificate was not issued for this purpose",
    "VERIFY_FAILED": "its certificate is not signed by a trusted CA",
    "Hostname Verification Check failed": "its certificate names other hosts: connect to one of those, or reissue it",
}
"""Explanations of handshake failures, by a substring of gRPC's error text. The first match wins."""
_REASON: Final = re.compile(r"OPENSSL_internal:(\w+)")
_WRONG_VERSION: Final = "WRONG_VERSION_NUMBER"


def read_pem(pem: Pem) -> bytes:
    """Return PEM data given as bytes or as a path. Raise ValueError if the file cannot be read."""
    if isinstance(pem, bytes):
        return pem
    try:
        return Path(pem).read_bytes()
    except OSError as error:
        raise ValueError(
            f"{os.fspath(pem)} cannot be read ({error.strerror}): check its path and permissions"
        ) from error


def read_key(pem: Pem) -> bytes:
    """Read a private key. Raise ValueError if the file is unreadable or is accessible to other users."""
    data = read_pem(pem)
    if not isinstance(pem, bytes) and _is_accessible_to_others(pem):
        path = os.fspath(pem)
        raise ValueError(f"{path} is a private key that other users can read: run `chmod 600 {path}`")
    return data


def _is_accessible_to_others(path: str | os.PathLike[str]) -> bool:
    """Return whether users other than the owner can access a key file.

    Two cases are allowed for Kubernetes. A file owned by root may be group-readable. A mounted secret may be
    world-readable, which is the default, because a container has no other users. Windows controls access with lists
    that the permission bits do not show, so its files are not checked.
    """
    if not hasattr(os, "geteuid"):
        return False
    try:
        status, real_path = Path(path).stat(), Path(path).resolve()
    except OSError as error:
        raise ValueError(
            f"{os.fspath(path)} can no longer be read ({error.strerror}): restore the file, or check its permissions"
        ) from error
    if real_path.parent.name.startswith(SECRET_FOLDER_PREFIX) and (real_path.parents[1] / SECRET_SYMLINK).is_symlink():
        return False
    is_provided_by_root = status.st_uid == ROOT_UID != os.geteuid()
    return bool(
        status.st_mode
        & (GROUP_AND_OTHER_PERMISSIONS & ~stat.S_IRGRP if is_provided_by_root else GROUP_AND_OTHER_PERMISSIONS)
    )


def tried(ca: Path, cert: Path, key: Path, *, serves: bool = False) -> Mapping[str, Any]:
    """Check a certificate with an in-memory handshake, and return it in the format of `SSLSocket.getpeercert`.

    Raises ValueError if it is not signed by `ca`, has expired or does not match `key`. With `serves`, it must also be
    valid as a server certificate.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context_of(ssl.Purpose.CLIENT_AUTH, ca, cert, key).wrap_bio(to_server, to_client, server_side=True)
    client_context = context_of(ssl.Purpose.SERVER_AUTH, ca, cert, key)
    client_context.check_hostname = False
    client_context.verify_mode = ssl.CERT_REQUIRED if serves else ssl.CERT_NONE
    pending_handshakes = [client_context.wrap_bio(to_client, to_server), server]
    while pending_handshakes:
        side = pending_handshakes.pop(0)
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pending_handshakes.append(side)
        except ssl.SSLError as error:
            raise ValueError(why(error, f"the certificate {cert}")) from error
    return server.getpeercert() or {}


def context_of(purpose: ssl.Purpose, ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    """Build a default TLS context that presents `cert` and requires the peer's certificate to be signed by `ca`."""
    try:
        context = ssl.create_default_context(purpose, cafile=str(ca))
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"{ca} is not a CA certificate in PEM format") from error
    try:
        context.load_cert_chain(cert, key, _NO_PASSWORD)
    except (OSError, ssl.SSLError) as error:
        raise ValueError(
            f"cannot load {cert} with {key}: pass a PEM certificate and its unencrypted private key"
        ) from error
    context.verify_mode = ssl.CERT_REQUIRED
    # Python 3.13 turned this flag on. It rejects certificates that gRPC and earlier Pythons accept, such as those
    # without an authority key identifier, so a cluster would stop after an upgrade of Python.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def refused_by_grpc(details: str) -> str:
    """Explain a failed gRPC TLS connection in a phrase that completes the sentence "the server ...". Return "" if no
    cause is known.
    """
    distrust_reason = _explain_verify_error(details)
    if not distrust_reason and _WRONG_VERSION in details:
        distrust_reason = f"{_PROTOCOL_ERROR_TEXTS[_WRONG_VERSION]}: leave out the certificates"
    if distrust_reason:
        return f"cannot be trusted: {distrust_reason}"
    return HUNG_UP + _HANG_UP_ADVICE if _CLOSED in details else ""


def why_by_grpc(written: str) -> str:
    """Explain a failed TLS handshake as a clause for an error message, given the line that gRPC logged for it."""
    reason = _REASON.search(written)
    return _explain_verify_error(written) or _explain_protocol_error("unknown reason" if reason is None else reason[1])


def _explain_verify_error(error_text: str) -> str:
    return next((sentence for fragment, sentence in _GRPC_ERROR_TEXTS.items() if fragment in error_text), "")


def _explain_protocol_error(reason: str) -> str:
    return _PROTOCOL_ERROR_TEXTS.get(reason, f"the TLS handshake failed ({reason.replace('_', ' ').lower()})")


def why(error: ssl.SSLError, certificate: str = "its certificate") -> str:
    """Explain a failed TLS handshake as a clause for an error message.

    `certificate` is the label for the peer's certificate.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"{certificate} {_VERIFY_ERROR_TEXTS.get(error.verify_code) or f'is not accepted ({error.verify_message})'}"
        )
    return _explain_protocol_error(error.reason or str(error))
