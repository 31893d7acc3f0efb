"""Loads and reloads the TLS certificates of a process, and decides which peers are cluster members.

Certificates carry SPIFFE names, such as `spiffe://CLUSTER_ID/node/0/a` and `spiffe://CLUSTER_ID/router/0`. Any holder
of a certificate signed by the CA may connect. Only nodes and routers may use a node's internal RPCs or forward requests
on behalf of another caller.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import grpc

from engine.config import ClusterConfig, PlainTextMode, SecurityConfig
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.process.logs import REFUSED_CONNECTIONS
from engine.rpc.tls.tls_tunnel import TlsTunnels
from postingengine.common.certificates import REVOKED, context_of, read_key, read_pem, tried, why

if TYPE_CHECKING:
    from cryptography import x509

LOG: Final = logging.getLogger(__name__)

AUTHORITY_FILE: Final = "ca.pem"
REVOKED_FILE: Final = "revoked.pem"
"""Default file name of the certificate revocation list (CRL), if cluster.yml names none. The file is optional."""
RELOAD_INTERVAL_S: Final = 10.0
"""Interval between checks for changed certificate files."""


def node_name(group: int, replica: str) -> str:
    """Return the name of a replica's certificate."""
    return f"node/{group}/{replica}"


def router_name(number: int) -> str:
    """Return the name of a router's certificate."""
    return f"router/{number}"


CONSOLE: Final = "console"
"""The name of the certificate that the console shows to browsers."""


def client_name(name: str) -> str:
    """Return the name of a caller's certificate."""
    return f"client/{name}"


def spiffe_uri(cluster_id: str, name: str) -> str:
    """Return the SPIFFE URI that identifies `name` in its certificate."""
    return f"spiffe://{cluster_id}/{name}"


def certificate_paths(folder: Path, name: str) -> tuple[Path, Path]:
    """Return the paths of the certificate and the private key for `name`."""
    stem = name.replace("/", "-")
    return folder / f"{stem}.pem", folder / f"{stem}.key"


class LoadedCredentials(NamedTuple):
    """The gRPC credentials and SSL contexts built from one reading of the certificate, key and CA files."""

    server: grpc.ServerCertificateConfiguration
    channel: grpc.ChannelCredentials
    server_context: ssl.SSLContext
    optional_cert_context: ssl.SSLContext
    """Server context in which the client certificate is optional, because the caller may present a token instead."""
    client_context: ssl.SSLContext
    tunnel_context: ssl.SSLContext
    """Client context that offers HTTP/2, for `TlsTunnels`."""
    expires_s: int
    """Expiry of the certificate, in seconds since 1970."""
    revoked: frozenset[int]
    """The serial numbers of revoked certificates."""


class Security:
    """The certificate, private key and CA of one process. New connections use the files' latest valid contents."""

    def __init__(
        self,
        cluster_id: str,
        folder: Path,
        name: str,
        revoked: Path | None = None,
        plain: PlainTextMode = PlainTextMode.REFUSED,
    ) -> None:
        """Load the process's certificate, private key, CA certificate and revocation list.

        Raises `EngineStopped(CONFIG_INVALID)` if peers would reject the certificate.
        """
        self.name, self.folder = spiffe_uri(cluster_id, name), folder
        self._member_uri_prefixes = (spiffe_uri(cluster_id, "node/"), spiffe_uri(cluster_id, "router/"))
        self._files = (folder / AUTHORITY_FILE, *certificate_paths(folder, name))
        self._crl_path, self._is_crl_required = revoked or folder / REVOKED_FILE, revoked is not None
        self._loaded_file_versions = self._stat_files()
        self._last_revoked_serials = frozenset[int]()
        """Every serial number that this process has read in a revocation list. A revocation is permanent."""
        try:
            self._credentials = self._load_credentials()
        except ValueError as error:
            raise EngineStopped(
                ExitCode.CONFIG_INVALID, f"{error}; create the certificates with `posting-engine certs`"
            ) from error
        self.server_context = _ReloadingSslContext(lambda: self._credentials.server_context)
        self.optional_cert_context = _ReloadingSslContext(lambda: self._credentials.optional_cert_context)
        self.takes_plain, self._speaks_plain = plain is not PlainTextMode.REFUSED, plain is PlainTextMode.PREFERRED
        """Whether the ports also accept plain text connections, which are served without authentication."""
        self.client_context = (
            None if self._speaks_plain else _ReloadingSslContext(lambda: self._credentials.client_context)
        )
        self.tunnels = TlsTunnels(_ReloadingSslContext(lambda: self._credentials.tunnel_context))
        self.server_credentials = self._server_credentials(True)
        self.reload_callbacks: list[Callable[[], None]] = []
        """Callbacks that reload other security files whenever the certificate files are checked for changes.

        They may raise ValueError.
        """
        self.on_renewal: list[Callable[[grpc.ChannelCredentials], None]] = []
        """Callbacks that receive the new credentials after a renewal, so that gRPC clients can reconnect."""

    def token_credentials(self) -> grpc.ServerCredentials:
        """Return gRPC server credentials that do not require a client certificate."""
        return self._server_credentials(False)

    @property
    def listener_settings(self) -> tuple[ssl.SSLContext, bool]:
        """The SSL context for a listening port, and whether the port also accepts plain text."""
        return self.server_context, self.takes_plain

    @property
    def channel_credentials(self) -> grpc.ChannelCredentials | None:
        """The credentials for outgoing gRPC channels, or None to connect in plain text."""
        return None if self._speaks_plain else self._choose_channel_credentials()

    def _choose_channel_credentials(self) -> grpc.ChannelCredentials:
        return self.tunnels if self.revoked else self._credentials.channel

    @property
    def expires_s(self) -> int:
        """Expiry of this process's certificate, in seconds since 1970."""
        return self._credentials.expires_s

    @property
    def revoked(self) -> frozenset[int]:
        """The serial numbers of revoked certificates. Each reload of the files replaces the set."""
        return self._credentials.revoked

    def is_revoked(self, certificate: Mapping[str, Any]) -> bool:
        """Return whether a certificate, in the format of `ssl.SSLSocket.getpeercert`, is revoked."""
        return bool(self.revoked) and _parse_serial(certificate) in self.revoked

    def is_revoked_pem(self, certificate: bytes) -> bool:
        """Return whether a PEM certificate, as gRPC provides it, is revoked."""
        if not self.revoked:
            return False

        return read_certificate_serial(certificate) in self.revoked

    def is_cluster_member(self, uris: Iterable[str]) -> bool:
        """Return whether a certificate with these URIs belongs to a node or router of this cluster."""
        return any(uri.startswith(self._member_uri_prefixes) for uri in uris)

    async def watch_files(self) -> None:
        """Check periodically for changed certificate files and reload them, until the task is cancelled."""
        while True:
            await asyncio.sleep(RELOAD_INTERVAL_S)
            self.reload_if_changed()
            for reload_files in self.reload_callbacks:
                try:
                    reload_files()
                except ValueError as error:
                    LOG.warning("a changed file cannot be loaded, so its previous contents stay in use: %s", error)

    def reload_if_changed(self) -> None:
        """Reload the certificate files if they changed. If they are invalid, warn and keep the previous credentials."""
        file_versions = self._stat_files()
        if file_versions == self._loaded_file_versions:
            return
        self._loaded_file_versions = file_versions
        try:
            self._credentials = self._load_credentials()
        except (OSError, ValueError) as error:
            LOG.warning("the changed certificate is not used: %s; the previous certificate stays in use", error)
            return
        LOG.info("new connections use the changed certificate")
        for renew in self.on_renewal if not self._speaks_plain else ():
            renew(self._choose_channel_credentials())

    def _server_credentials(self, wants_certificate: bool) -> grpc.ServerCredentials:
        current_config = self._credentials.server

        def newest() -> grpc.ServerCertificateConfiguration | None:
            """Return the new certificate configuration, or None if it is unchanged. gRPC calls this at each handshake.

            If gRPC got the same configuration twice, it would free the first copy while other handshakes still use it.
            """
            nonlocal current_config
            if current_config is self._credentials.server:
                return None
            current_config = self._credentials.server
            return current_config

        return grpc.dynamic_ssl_server_credentials(current_config, cast(Any, newest), wants_certificate)

    def _stat_files(self) -> list[tuple[int, int] | None]:
        """Return each file's modification time and inode, or None for a missing file, to detect changes."""
        versions: list[tuple[int, int] | None] = []
        for path in (*self._files, self._crl_path):
            try:
                status = path.stat()
            except OSError:
                versions.append(None)
            else:
                versions.append((status.st_mtime_ns, status.st_ino))
        return versions

    def _load_credentials(self) -> LoadedCredentials:
        """Load and validate the certificate, private key, CA and revocation list files. Raises ValueError."""
        ca, cert, key = self._files
        certificate_chain, private_key, authority = read_pem(cert), read_key(key), read_pem(ca)
        certificate = tried(ca, cert, key, serves=True)
        if self.name not in certificate_uris(certificate):
            raise ValueError(
                f"{cert} is the wrong certificate for this process: it names "
                f"{', '.join(certificate_uris(certificate)) or 'no URI'}, not {self.name}"
            )
        revoked_serials = self._last_revoked_serials
        if self._is_crl_required or exists(self._crl_path):
            try:
                revoked_serials |= read_revoked(self._crl_path, authority)
            except OutdatedCrlError as error:
                if self._is_crl_required:
                    raise
                LOG.warning(
                    "%s, because it predates the current CA; the certificates that it lists are no longer trusted, "
                    "so remove the revocation list",
                    error,
                )
        self._last_revoked_serials = revoked_serials
        server_context = context_of(ssl.Purpose.CLIENT_AUTH, ca, cert, key)
        optional_cert_context = context_of(ssl.Purpose.CLIENT_AUTH, ca, cert, key)
        optional_cert_context.verify_mode = ssl.CERT_OPTIONAL
        client_context = context_of(ssl.Purpose.SERVER_AUTH, ca, cert, key)
        server_context.sslobject_class = optional_cert_context.sslobject_class = type(
            "_AcceptedNow", (_ServerSslObject,), {"revoked": revoked_serials}
        )
        tunnel_context = context_of(ssl.Purpose.SERVER_AUTH, ca, cert, key)
        tunnel_context.set_alpn_protocols(["h2"])
        client_context.sslobject_class = tunnel_context.sslobject_class = type(
            "_DialledNow", (_RevocationCheckingSslObject,), {"revoked": revoked_serials}
        )
        return LoadedCredentials(
            grpc.ssl_server_certificate_configuration([(private_key, certificate_chain)], authority),
            grpc.ssl_channel_credentials(authority, private_key, certificate_chain),
            server_context,
            optional_cert_context,
            client_context,
            tunnel_context,
            int(ssl.cert_time_to_seconds(certificate["notAfter"])),
            revoked_serials,
        )


@contextmanager
def watch_certificates(security: Security | None) -> Iterator[None]:
    """Reload changed certificate files in the background while the `with` block runs."""
    if security is None:
        yield
        return
    watcher = asyncio.get_running_loop().create_task(security.watch_files())
    try:
        yield
    finally:
        watcher.cancel()
        security.tunnels.close()


def load_security(config: ClusterConfig, name: str) -> Security | None:
    """Load the certificate of a process, or return None if cluster.yml has no `security` section."""
    if not isinstance(config.security, SecurityConfig):
        return None
    crl_path = None if config.security.revoked is None else Path(config.security.revoked)
    return Security(config.cluster_id, Path(config.security.folder), name, crl_path, config.security.plain)


def unprotected_port_warnings(config: ClusterConfig) -> list[str]:
    """Return a warning if cluster.yml declares the cluster open, or still accepts plain text while it moves to TLS."""
    if config.insecure and not isinstance(config.security, SecurityConfig):
        return ["anyone who can reach a port may post, because cluster.yml has `insecure`: see `posting-engine certs`"]
    if not isinstance(config.security, SecurityConfig) or config.security.plain is PlainTextMode.REFUSED:
        return []
    address = (config.routers or config.groups[0].replicas)[0].grpc
    return [
        f"anyone who can reach {address} or other ports may post, because the ports still accept plain text, which "
        "bypasses roles: remove `plain` from `security` after all callers use TLS"
    ]


def certificate_uris(certificate: Mapping[str, Any]) -> list[str]:
    """Return the URIs of a certificate in the format of `ssl.SSLSocket.getpeercert`."""
    return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]


class _ReloadingSslContext(ssl.SSLContext):
    """An SSL context that delegates each new connection to the most recently loaded context."""

    def __new__(cls, _: Callable[[], ssl.SSLContext]) -> _ReloadingSslContext:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, newest: Callable[[], ssl.SSLContext]) -> None:
        self._newest = newest

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return self._newest().wrap_bio(incoming, outgoing, server_side, server_hostname, session)


def _parse_serial(certificate: Mapping[str, Any]) -> int:
    return int(certificate.get("serialNumber", "0"), 16)


class _RevocationCheckingSslObject(ssl.SSLObject):
    """An SSL connection that fails the handshake if the peer's certificate is revoked."""

    revoked: frozenset[int] = frozenset()

    def do_handshake(self) -> None:
        super().do_handshake()
        if self.revoked and _parse_serial(self.getpeercert() or {}) in self.revoked:
            error = ssl.SSLCertVerificationError("the peer's certificate was revoked: issue a new one to that peer")
            error.verify_code, error.verify_message = REVOKED, "certificate revoked"
            raise error


class _ServerSslObject(_RevocationCheckingSslObject):
    """The server side of an SSL connection. It logs why a handshake failed, because asyncio does not."""

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLWantReadError:
            raise
        except ssl.SSLError as error:
            REFUSED_CONNECTIONS.report(why(error))
            raise


# Reading a certificate revocation list (CRL) into a set of serial numbers.
#
# Python's gRPC does not check CRLs. The engine therefore checks at each incoming gRPC call, and at the handshake of
# every other connection.

_PEM: Final = b"-----BEGIN"


class OutdatedCrlError(ValueError):
    """The revocation list predates the current CA, so none of the certificates that it lists is still trusted."""


def read_revoked(path: Path, authority: bytes) -> frozenset[int]:
    """Return the serial numbers in a PEM or DER revocation list signed by one of the CAs in the PEM `authority`.

    Raises `OutdatedCrlError` if no CA signed the list and the list is older than every CA, and ValueError for any other
    invalid list. A list that is overdue for renewal is still used, because ignoring it would admit revoked
    certificates.
    """
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        data = path.read_bytes()
    except OSError as error:
        raise ValueError(
            f"the certificate revocation list {path} cannot be read ({error.strerror}): check its path and permissions"
        ) from error
    try:
        crl = x509.load_pem_x509_crl(data) if data.startswith(_PEM) else x509.load_der_x509_crl(data)
        trusted_authorities = x509.load_pem_x509_certificates(authority)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ValueError(
            f"{path} is not a certificate revocation list ({error}): replace the file with the list of this cluster's "
            "CA"
        ) from error
    if not any(_has_signed(ca, crl) for ca in trusted_authorities):
        is_older = all(crl.last_update_utc < ca.not_valid_before_utc for ca in trusted_authorities)
        raise (OutdatedCrlError if is_older else ValueError)(
            f"{path} is not signed by a trusted CA: use the revocation list of this cluster's CA"
        )
    if crl.next_update_utc is not None and crl.next_update_utc < datetime.now(UTC):
        LOG.warning(
            "%s should have been renewed by %s: fetch the CA's latest revocation list", path, crl.next_update_utc
        )
    return frozenset(entry.serial_number for entry in crl)


def read_certificate_serial(certificate: bytes) -> int:
    """Return the serial number of a PEM certificate. Raises ValueError."""
    from cryptography import x509

    return x509.load_pem_x509_certificate(certificate).serial_number


def read_certificate_expiry(certificate: bytes) -> float:
    """Return the expiry of a PEM certificate, in seconds since 1970. Raises ValueError."""
    from cryptography import x509

    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp()


def _has_signed(authority: x509.Certificate, crl: x509.CertificateRevocationList) -> bool:
    from cryptography.exceptions import InvalidSignature

    if authority.subject != crl.issuer:
        return False
    try:
        return crl.is_signature_valid(authority.public_key())  # type: ignore[arg-type]
    except InvalidSignature, TypeError:
        return False
