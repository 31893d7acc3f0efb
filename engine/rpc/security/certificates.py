"""A secure cluster: what each of its processes shows to others, and who counts as one of them.

Names are SPIFFE's: `spiffe://CLUSTER_ID/node/0/a`, `spiffe://CLUSTER_ID/router/0`. Whoever has a certificate of the
authority may call; only nodes and routers may speak to a node as such, and say for whom they ask.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from engine.config import ClusterConfig, PlainText, SecurityConfig, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.process.logs import REFUSED
from postingengine.certificates import REVOKED, context_of, read_key, read_pem, tried, why

LOG: Final = logging.getLogger(__name__)

AUTHORITY_FILE: Final = "ca.pem"
REVOKED_FILE: Final = "revoked.pem"
"""Which certificates count no longer, where the cluster's file names no other list; there may be none."""
LOOK_S: Final = 10.0
"""How often to look whether the files changed."""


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


def uri_of(cluster_id: str, name: str) -> str:
    """Return what stands for a name in its certificate."""
    return f"spiffe://{cluster_id}/{name}"


def files_of(folder: Path, name: str) -> tuple[Path, Path]:
    """Return where the certificate of a name is, and its key."""
    stem = name.replace("/", "-")
    return folder / f"{stem}.pem", folder / f"{stem}.key"


class Shown(NamedTuple):
    """What was read last: a certificate, its key and the authority, ready for use."""

    server: grpc.ServerCertificateConfiguration
    channel: grpc.ChannelCredentials
    listening: ssl.SSLContext
    inviting: ssl.SSLContext
    """To listen, too, where a token may stand for the caller's certificate."""
    dialling: ssl.SSLContext
    expires_s: int
    """In seconds since 1970."""
    revoked: frozenset[int]
    """The serial numbers of others' certificates that count no longer."""


class Security:
    """The certificate, the key and the authority of one process. Files that change count for all new connections."""

    def __init__(
        self,
        cluster_id: str,
        folder: Path,
        name: str,
        revoked: Path | None = None,
        plain: PlainText = PlainText.REFUSED,
    ) -> None:
        """Read them; raises `EngineStopped(CONFIG_INVALID)` for what others would not accept."""
        self.name, self.folder = uri_of(cluster_id, name), folder
        self._members = (uri_of(cluster_id, "node/"), uri_of(cluster_id, "router/"))
        self._files = (folder / AUTHORITY_FILE, *files_of(folder, name))
        self._revoked, self._has_list = revoked or folder / REVOKED_FILE, revoked is not None
        self._read_as = self._state()
        self._named = frozenset[int]()
        """What the list of revoked certificates named when it was last read."""
        try:
            self._shown = self._read()
        except ValueError as error:
            raise EngineStopped(ExitCode.CONFIG_INVALID, f"{error}; `posting-engine certs` makes them") from error
        self.listening = _Newest(lambda: self._shown.listening)
        self.inviting = _Newest(lambda: self._shown.inviting)
        self.takes_plain, self._speaks_plain = plain is not PlainText.REFUSED, plain is PlainText.PREFERRED
        """Whether ports also serve who speaks no TLS, as in a cluster that is not secure."""
        self.dialling = None if self._speaks_plain else _Newest(lambda: self._shown.dialling)
        self.server_credentials = self._server_credentials(True)
        self.on_look: list[Callable[[], None]] = []
        """What looks for files of its own whenever this does; may raise ValueError."""
        self.on_renewal: list[Callable[[grpc.ChannelCredentials], None]] = []
        """Who connects by gRPC, and must do so anew with other credentials."""

    def token_credentials(self) -> grpc.ServerCredentials:
        """Return what to serve callers with who show no certificate."""
        return self._server_credentials(False)

    @property
    def port(self) -> tuple[ssl.SSLContext, bool]:
        """What a port speaks, and whether it also takes plain text."""
        return self.listening, self.takes_plain

    @property
    def channel_credentials(self) -> grpc.ChannelCredentials | None:
        """What to connect with by gRPC; None: in plain text."""
        return None if self._speaks_plain else self._shown.channel

    @property
    def expires_s(self) -> int:
        """When the certificate expires, in seconds since 1970."""
        return self._shown.expires_s

    @property
    def revoked(self) -> frozenset[int]:
        """The serial numbers of certificates that count no longer; another set once the files changed."""
        return self._shown.revoked

    def is_revoked(self, certificate: Mapping[str, Any]) -> bool:
        """Whether a certificate as Python's ssl gives it counts no longer."""
        return bool(self.revoked) and _serial_in(certificate) in self.revoked

    def is_revoked_pem(self, certificate: bytes) -> bool:
        """Whether a certificate as gRPC gives it counts no longer."""
        if not self.revoked:
            return False

        return serial_of(certificate) in self.revoked

    def has_member(self, uris: Iterable[str]) -> bool:
        """Whether a certificate that names these is a node's or a router's of this cluster."""
        return any(uri.startswith(self._members) for uri in uris)

    async def keep_fresh(self) -> None:
        """Look for changed files now and again, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            self.look()
            for look in self.on_look:
                try:
                    look()
                except ValueError as error:
                    LOG.warning("what was read before goes on: %s", error)

    def look(self) -> None:
        """Read the files again if they changed. What would not do is logged, and what was read before goes on."""
        state = self._state()
        if state == self._read_as:
            return
        self._read_as, before = state, self.revoked
        try:
            self._shown = self._read()
        except (OSError, ValueError) as error:
            LOG.warning("the changed certificate is not used: %s", error)
            return
        if forgiven := len(before - self.revoked):
            LOG.warning("%s no longer names %d certificates, which count again", self._revoked, forgiven)
        LOG.info("new connections use the changed certificate")
        for renew in self.on_renewal if not self._speaks_plain else ():
            renew(self._shown.channel)

    def _server_credentials(self, wants_certificate: bool) -> grpc.ServerCredentials:
        given = self._shown.server

        def newest() -> grpc.ServerCertificateConfiguration | None:
            """gRPC asks at each handshake. Given the same again, it would take it for another, and free the one before
            while other handshakes still use it."""
            nonlocal given
            if given is self._shown.server:
                return None
            given = self._shown.server
            return given

        return grpc.dynamic_ssl_server_credentials(given, cast(Any, newest), wants_certificate)

    def _state(self) -> list[tuple[int, int] | None]:
        """Return what tells whether the files are those that were read."""
        found: list[tuple[int, int] | None] = []
        for path in (*self._files, self._revoked):
            try:
                status = path.stat()
            except OSError:
                found.append(None)
            else:
                found.append((status.st_mtime_ns, status.st_ino))
        return found

    def _read(self) -> Shown:
        """Read the files; raises ValueError."""
        ca, cert, key = self._files
        chain, secret, authority = read_pem(cert), read_key(key), read_pem(ca)
        known = tried(ca, cert, key, serves=True)
        if self.name not in uris_in(known):
            raise ValueError(f"{cert} names {', '.join(uris_in(known)) or 'no URI'}, not {self.name}")
        revoked = frozenset[int]()
        if self._has_list or self._revoked.exists():
            try:
                revoked = read_revoked(self._revoked, authority)
            except OlderList as error:
                if self._has_list:
                    raise
                revoked = self._named  # they count no more than all others of that authority
                LOG.warning("%s, but by the one before: what it names is trusted by nobody now; remove it", error)
        self._named = revoked
        listening = context_of(ssl.Purpose.CLIENT_AUTH, ca, cert, key)
        inviting = context_of(ssl.Purpose.CLIENT_AUTH, ca, cert, key)
        inviting.verify_mode = ssl.CERT_OPTIONAL
        dialling = context_of(ssl.Purpose.SERVER_AUTH, ca, cert, key)
        listening.sslobject_class = inviting.sslobject_class = type("_AcceptedNow", (_Accepted,), {"revoked": revoked})
        dialling.sslobject_class = type("_DialledNow", (_Looking,), {"revoked": revoked})
        return Shown(
            grpc.ssl_server_certificate_configuration([(secret, chain)], authority),
            grpc.ssl_channel_credentials(authority, secret, chain),
            listening,
            inviting,
            dialling,
            int(ssl.cert_time_to_seconds(known["notAfter"])),
            revoked,
        )


@contextmanager
def kept_fresh(security: Security | None) -> Iterator[None]:
    """Wrap what serves with certificates that may change meanwhile."""
    if security is None:
        yield
        return
    looking = asyncio.get_running_loop().create_task(security.keep_fresh())
    try:
        yield
    finally:
        looking.cancel()


def security_of(config: ClusterConfig, name: str) -> Security | None:
    """Read the certificate of a process; None where the cluster's file has no section `security`."""
    if not isinstance(config.security, SecurityConfig):
        return None
    revoked = None if config.security.revoked is None else Path(config.security.revoked)
    return Security(config.cluster_id, Path(config.security.folder), name, revoked, config.security.plain)


def unprotected(config: ClusterConfig) -> list[str]:
    """Say that other machines may reach ports at which nobody asks who calls; of a cluster that looks closed, as it has
    certificates, also where only this machine can."""
    is_secure = isinstance(config.security, SecurityConfig)
    if isinstance(config.security, SecurityConfig) and config.security.plain is PlainText.REFUSED:
        return []
    servers: list[tuple[str | None, ...]] = [(one.grpc, one.link) for one in config.routers]
    servers += [(one.grpc, one.link, one.callers) for group in config.groups for one in group.replicas]
    addresses = [address for served in servers for address in served if address is not None]
    open_at = [address for address in addresses if is_secure or not is_loopback(split_address(address)[0])]
    if not open_at:
        return []
    words = f"whoever reaches {open_at[0]}{' or others' * (len(open_at) > 1)} may post, as"
    if is_secure:
        mend = "take `plain` out of `security` once all callers speak TLS"
        return [f"{words} ports still take plain text, for which roles do not count: {mend}"]
    return [f"{words} no port speaks TLS: keep them on a private network, or see `posting-engine certs`"]


def is_loopback(host: str) -> bool:
    """Whether nobody on another machine reaches what listens there."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def uris_in(certificate: Mapping[str, Any]) -> list[str]:
    """Return the URIs of a certificate as Python's ssl gives it."""
    return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]


class _Newest(ssl.SSLContext):
    """Stands for a context that is made anew now and then: each connection begins with the newest."""

    def __new__(cls, _: Callable[[], ssl.SSLContext]) -> "_Newest":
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


def _serial_in(certificate: Mapping[str, Any]) -> int:
    return int(certificate.get("serialNumber", "0"), 16)


class _Looking(ssl.SSLObject):
    """One end of a handshake, which ends where the other's certificate was revoked."""

    revoked: frozenset[int] = frozenset()

    def do_handshake(self) -> None:
        super().do_handshake()
        if self.revoked and _serial_in(self.getpeercert() or {}) in self.revoked:
            error = ssl.SSLCertVerificationError("the certificate was revoked")
            error.verify_code, error.verify_message = REVOKED, "certificate revoked"
            raise error


class _Accepted(_Looking):
    """The server's end: says why a handshake failed, as nobody else would."""

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLWantReadError:
            raise
        except ssl.SSLError as error:
            REFUSED.tell(why(error))
            raise


# Certificates that count no longer: the list that the authority signed (a CRL), as a set of numbers.
#
# Python's gRPC looks at no such list, so that we do: at each call there, and at each handshake elsewhere.

_PEM: Final = b"-----BEGIN"


class OlderList(ValueError):
    """The list is of an authority before this one: no certificate that it could name is trusted any more."""


def read_revoked(path: Path, authority: bytes) -> frozenset[int]:
    """Return the serial numbers in a CRL, PEM or DER, of one of the authorities in a PEM; raises ValueError, and
    `OlderList` if none signed it, and it is older than they are.

    One that should have been renewed by now still counts: to forget it would let the revoked in.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ValueError(f"{path} cannot be read ({error.strerror}): it names revoked certificates") from error
    try:
        found = x509.load_pem_x509_crl(data) if data.startswith(_PEM) else x509.load_der_x509_crl(data)
        trusted = x509.load_pem_x509_certificates(authority)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ValueError(f"{path} is no list of revoked certificates ({error})") from error
    if not any(_has_signed(one, found) for one in trusted):
        is_older = all(found.last_update_utc < one.not_valid_before_utc for one in trusted)
        raise (OlderList if is_older else ValueError)(f"{path} is not signed by the authority that is trusted here")
    if found.next_update_utc is not None and found.next_update_utc < datetime.now(UTC):
        LOG.warning("%s should have been renewed by %s: fetch the authority's newest one", path, found.next_update_utc)
    return frozenset(one.serial_number for one in found)


def serial_of(certificate: bytes) -> int:
    """Return the serial number of a certificate in PEM; raises ValueError."""
    return x509.load_pem_x509_certificate(certificate).serial_number


def expiry_of(certificate: bytes) -> float:
    """Return when a certificate in PEM expires, in seconds since 1970; raises ValueError."""
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp()


def _has_signed(authority: x509.Certificate, found: x509.CertificateRevocationList) -> bool:
    if authority.subject != found.issuer:
        return False
    try:
        return found.is_signature_valid(authority.public_key())  # type: ignore[arg-type]
    except (InvalidSignature, TypeError):
        return False
