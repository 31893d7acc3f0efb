"""Creates, renews and revokes a cluster's certificate authority and its process and client certificates."""

import contextlib
import fcntl
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from engine.config import ClusterConfig, metrics_address, split_address
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists, is_dir, list_matching
from engine.rpc.tls.certificates import (
    AUTHORITY_FILE,
    CONSOLE,
    REVOKED_FILE,
    certificate_paths,
    client_name,
    node_name,
    router_name,
    spiffe_uri,
)
from engine.storage.files import sync_descriptor

AUTHORITY_KEY: Final = "ca.key"
AUTHORITY_DAYS: Final = 3650
CLOCK_SKEW_ALLOWANCE: Final = timedelta(hours=1)
"""How far a certificate's validity is backdated, because other machines' clocks may be behind."""
RENEWAL_WINDOW: Final = timedelta(days=30)
LOOPBACK_HOSTS: Final = ("127.0.0.1", "::1", "localhost")
COMMON_NAME_CHARACTERS_MAX: Final = 64
REPLACED_SUFFIX: Final = ".earlier"
"""Suffix of the file that holds an identity's earlier certificates, which were replaced but have not yet expired."""
REVOKED_SUFFIX: Final = ".revoked"
"""Suffix of the file that holds the most recently revoked certificate of an identity, such as client/shop."""
LOCK_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.02
SECRET_MODE: Final = 0o600
PUBLIC_MODE: Final = 0o644


class CertificateSpec(NamedTuple):
    """The identity and host names for which a certificate is to be issued."""

    name: str
    """The identity, such as node/0/a, in the format of `engine.rpc.tls.certificates`."""
    hosts: tuple[str, ...] = ()
    """The host names and addresses at which the process serves. Empty for a client."""


class CertificateProblem(StrEnum):
    """A reason to reissue a certificate. Each value completes the phrase "certificates that"."""

    OTHER_CLUSTER = "do not name this cluster's id, which `promote` changes"
    OTHER_KEY = "do not match their keys"
    OTHER_AUTHORITY = f"are not signed directly by an authority in {AUTHORITY_FILE}"
    HOST_MISSING = "do not name all hosts of their process"
    EXPIRING = f"have expired or expire within {RENEWAL_WINDOW.days} days"


class CertificateAuthority(NamedTuple):
    """The certificate authority's certificate and signing key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def build_process_specs(config: ClusterConfig, hosts: Sequence[str] = ()) -> Iterator[CertificateSpec]:
    """Yield a certificate specification for each node and router and for the console.

    `hosts` lists additional names by which they are reached.
    """
    for group in config.groups:
        for replica in group.replicas:
            addresses = (replica.peer, replica.grpc, replica.link, replica.callers, metrics_address(replica))
            yield CertificateSpec(node_name(group.group, replica.id), _collect_hosts(addresses, hosts))
    for router_number, router in enumerate(config.routers):
        router_addresses = (router.grpc, router.link, metrics_address(router), router.tokens)
        yield CertificateSpec(router_name(router_number), _collect_hosts(router_addresses, hosts))
    yield CertificateSpec(CONSOLE, _collect_hosts((), (*LOOPBACK_HOSTS, *hosts)))


def build_client_specs(names: Iterable[str]) -> Iterator[CertificateSpec]:
    """Yield a client certificate specification for each name."""
    return (CertificateSpec(client_name(name)) for name in names)


def issue_certificates(
    folder: Path, cluster_id: str, specs: Iterable[CertificateSpec], days: int, *, renew: bool = False
) -> list[Path]:
    """Issue the certificates that are missing, outdated or about to expire, or all of them if `renew` is set.

    A certificate authority is created first if there is none. Returns the paths of the new certificates. Raises
    `EngineStopped`.
    """
    with _writing_into(folder), _lock_folder(folder):
        specs_to_issue = [spec for spec in specs if renew or _needs_certificate(folder, cluster_id, spec)]
        if not specs_to_issue:
            return []
        authority = load_or_create_authority(folder, cluster_id)
        return [_issue_certificate(folder, cluster_id, spec, authority, days) for spec in specs_to_issue]


@contextlib.contextmanager
def _writing_into(folder: Path) -> Iterator[None]:
    """Create the certificate folder if it is missing, and convert a failed write to `EngineStopped`."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        yield
    except OSError as error:
        raise EngineStopped(
            ExitCode.FAILED,
            f"{error.filename} cannot be written ({error.strerror}): check the folder's permissions and free space",
        ) from error


@contextlib.contextmanager
def _lock_folder(folder: Path) -> Iterator[None]:
    """Lock the certificate folder, because commands read and rewrite its files. Raises `EngineStopped` on timeout."""
    deadline_s = time.monotonic() + LOCK_TIMEOUT_S
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # Some file systems have no locks.
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            while not _try_lock(descriptor):
                message = (
                    f"another command is changing the certificates in {folder}: wait for it to finish, then run this "
                    "again"
                )
                require(time.monotonic() < deadline_s, ExitCode.FOLDER_IN_USE, message)
                time.sleep(POLL_INTERVAL_S)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def list_clients(folder: Path) -> list[str]:
    """Return the names of the clients that have a certificate in the folder, in the form that `--client` takes."""
    stem = client_name("").replace("/", "-")
    return sorted(path.stem.removeprefix(stem) for path in list_matching(folder, f"{stem}*.pem"))


def write_signing_requests(
    folder: Path, cluster_id: str, specs: Iterable[CertificateSpec], *, renew: bool = False
) -> list[Path]:
    """Write signing requests for an external certificate authority, creating missing keys, and return their paths.

    A certificate that belongs to this cluster and is not about to expire is skipped unless `renew` is set. Raises
    `EngineStopped`.
    """
    paths = []
    with _writing_into(folder):
        for spec in specs:
            cert, key_file = certificate_paths(folder, spec.name)
            is_current = _has_identity(cert, cluster_id, spec) and not _expires_soon(cert)
            if is_current and exists(key_file) and not renew:
                continue
            key = _load_private_key(key_file) if exists(key_file) else ec.generate_private_key(ec.SECP256R1())
            builder = x509.CertificateSigningRequestBuilder().subject_name(_build_subject(spec.name))
            for extension, critical in _build_extensions(cluster_id, spec):
                builder = builder.add_extension(extension, critical)
            if not exists(key_file):
                write_pem_file(key_file, _encode_private_key(key), SECRET_MODE)
            paths.append(
                write_pem_file(cert.with_suffix(".csr"), builder.sign(key, SHA256()).public_bytes(Encoding.PEM))
            )
    return paths


def write_pem_file(path: Path, data: bytes, mode: int = PUBLIC_MODE) -> Path:
    """Write a file atomically and sync it. Its permissions never exceed `mode`, even while it is being written."""
    temporary = path.with_name(path.name + ".part")
    temporary.unlink(missing_ok=True)
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        sync_descriptor(file.fileno(), temporary)
    temporary.replace(path)
    return path


def _needs_certificate(folder: Path, cluster_id: str, spec: CertificateSpec) -> bool:
    """Return whether a certificate must be issued.

    An existing one is renewed only if the authority's key is present.
    """
    cert, key = certificate_paths(folder, spec.name)
    if not exists(cert) or not exists(key):
        return True
    return exists(folder / AUTHORITY_KEY) and find_problem(folder, cluster_id, spec) is not None


def find_problem(folder: Path, cluster_id: str, spec: CertificateSpec) -> CertificateProblem | None:
    """Return why an existing certificate should be reissued, or None if it needs no change."""
    cert, key = certificate_paths(folder, spec.name)
    if not _has_identity(cert, cluster_id, spec):
        return CertificateProblem.OTHER_CLUSTER
    if not _has_matching_key(cert, key):
        return CertificateProblem.OTHER_KEY
    if not _is_trusted(folder, cert):
        return CertificateProblem.OTHER_AUTHORITY
    if not {*map(_to_general_name, spec.hosts)} <= {*map(_to_general_name, _read_hosts(cert))}:
        return CertificateProblem.HOST_MISSING
    return CertificateProblem.EXPIRING if _expires_soon(cert) else None


def _has_identity(cert: Path, cluster_id: str, spec: CertificateSpec) -> bool:
    """Return whether a certificate contains the expected SPIFFE identity.

    The identity includes the cluster id, which changes when a standby is promoted.
    """
    return spiffe_uri(cluster_id, spec.name) in (str(name.value) for name in _read_alternative_names(cert))


def _read_hosts(cert: Path) -> tuple[str, ...]:
    """Return the hosts that a certificate names, or an empty tuple if it cannot be read."""
    return tuple(
        str(name.value) for name in _read_alternative_names(cert) if isinstance(name, x509.DNSName | x509.IPAddress)
    )


def _read_alternative_names(cert: Path) -> Iterable[x509.GeneralName]:
    try:
        extensions = x509.load_pem_x509_certificate(cert.read_bytes()).extensions
        return extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except OSError, ValueError, x509.ExtensionNotFound:
        return ()


def _has_matching_key(cert: Path, key: Path) -> bool:
    """Return whether a private key matches a certificate.

    It may not if an earlier command was interrupted between writing the key and writing the certificate.
    """
    try:
        public_key = load_pem_private_key(key.read_bytes(), None).public_key()
        return bool(x509.load_pem_x509_certificate(cert.read_bytes()).public_key() == public_key)
    except OSError, ValueError, TypeError:
        return True  # The process that loads the files reports the error.


def _expires_soon(cert: Path) -> bool:
    try:
        expires = x509.load_pem_x509_certificate(cert.read_bytes()).not_valid_after_utc
    except OSError, ValueError:
        return False  # The process that loads the file reports the error.
    return expires - datetime.now(UTC) < RENEWAL_WINDOW


def _is_trusted(folder: Path, cert: Path) -> bool:
    """Return whether one of the folder's certificate authorities signed the certificate."""
    try:
        certificate = x509.load_pem_x509_certificate(cert.read_bytes())
        authorities = x509.load_pem_x509_certificates((folder / AUTHORITY_FILE).read_bytes())
    except OSError, ValueError:
        return True  # The process that loads the files reports the error.
    for authority in authorities:
        try:
            certificate.verify_directly_issued_by(authority)
        except ValueError, TypeError, InvalidSignature:
            continue
        return True
    return False


def _load_private_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError) as error:
        raise EngineStopped(
            ExitCode.CONFIG_INVALID,
            f"{path} is not an unencrypted private key: replace it with a PEM key without a password",
        ) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise EngineStopped(
            ExitCode.CONFIG_INVALID,
            f"{path} is not an elliptic-curve key: create the certificate signing request with your own tools",
        )
    return key


def _collect_hosts(addresses: Iterable[str | None], extra_hosts: Sequence[str]) -> tuple[str, ...]:
    hosts = [split_address(address)[0] for address in addresses if address is not None]
    local = LOOPBACK_HOSTS if any(host in LOOPBACK_HOSTS for host in hosts) else ()
    return tuple(dict.fromkeys([*hosts, *local, *extra_hosts]))


def load_or_create_authority(folder: Path, cluster_id: str) -> CertificateAuthority:
    """Load the folder's certificate authority, or create one if there is none. Raises `EngineStopped`."""
    cert_file, key_file = folder / AUTHORITY_FILE, folder / AUTHORITY_KEY
    if exists(cert_file):
        try:
            key = load_pem_private_key(key_file.read_bytes(), None)
            certificate = x509.load_pem_x509_certificate(cert_file.read_bytes())
        except (OSError, ValueError, TypeError) as error:
            problem = f"{cert_file} exists, but its key {key_file} cannot be read: restore the key file"
            raise EngineStopped(
                ExitCode.CONFIG_INVALID,
                f"{problem}, or use --requests to create signing requests for the certificate authority",
            ) from error
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise EngineStopped(
                ExitCode.CONFIG_INVALID,
                f"{key_file} is not an elliptic-curve key, so this command cannot sign with it: use --requests to "
                "create signing requests instead",
            )
        if certificate.public_key() != key.public_key():
            problem = f"{key_file} is not the key of the first authority in {cert_file}"
            raise EngineStopped(
                ExitCode.CONFIG_INVALID,
                f"{problem}: move the matching certificate to the top of the file, or use --requests",
            )
        return CertificateAuthority(certificate, key)
    if exists(key_file):
        problem = f"{key_file} exists, but its certificate {cert_file} is missing: restore the certificate"
        raise EngineStopped(
            ExitCode.CONFIG_INVALID, f"{problem}, or remove the key to create a new certificate authority"
        )
    if list_matching(folder, "*.csr"):
        problem = (
            f"{folder} has signing requests for your own certificate authority, but its {AUTHORITY_FILE} is missing"
        )
        raise EngineStopped(
            ExitCode.CONFIG_INVALID,
            f"{problem}: add that file, or remove the requests to create a new certificate authority",
        )
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"posting-engine {cluster_id}")])
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
    authority_certificate = (
        _start_certificate(name, name, key.public_key(), key.public_key(), AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, SHA256())
    )
    write_pem_file(key_file, _encode_private_key(key), SECRET_MODE)
    write_pem_file(cert_file, authority_certificate.public_bytes(Encoding.PEM))
    return CertificateAuthority(authority_certificate, key)


def _issue_certificate(
    folder: Path, cluster_id: str, spec: CertificateSpec, authority: CertificateAuthority, days: int
) -> Path:
    key = ec.generate_private_key(ec.SECP256R1())
    cert_file, key_file = certificate_paths(folder, spec.name)
    if spec.hosts:  # Keep the old certificate's hosts, such as a load balancer's, which may still be in use.
        spec = spec._replace(hosts=tuple(dict.fromkeys((*spec.hosts, *_read_hosts(cert_file)))))
    _archive_certificate(cert_file)
    issuer, signer = authority.certificate.subject, authority.key
    builder = _start_certificate(_build_subject(spec.name), issuer, key.public_key(), signer.public_key(), days)
    for extension, critical in _build_extensions(cluster_id, spec):
        builder = builder.add_extension(extension, critical)
    write_pem_file(key_file, _encode_private_key(key), SECRET_MODE)
    return write_pem_file(cert_file, builder.sign(signer, SHA256()).public_bytes(Encoding.PEM))


def _archive_certificate(cert_file: Path) -> None:
    """Keep a copy of a certificate that is about to be replaced, so that revoking its identity also revokes this
    certificate until it expires.
    """
    if unexpired_certificates := list(
        {certificate.serial_number: certificate for certificate in iter_unexpired_certificates(cert_file)}.values()
    ):
        write_pem_file(
            cert_file.with_suffix(REPLACED_SUFFIX),
            b"".join(certificate.public_bytes(Encoding.PEM) for certificate in unexpired_certificates),
        )


def iter_unexpired_certificates(cert_file: Path) -> Iterator[x509.Certificate]:
    """Yield the unexpired certificates of one identity, including those that have been replaced."""
    for file in (cert_file, cert_file.with_suffix(REPLACED_SUFFIX)):
        # An unreadable file has no serial number to revoke.
        with contextlib.suppress(FileNotFoundError, ValueError):
            certificates = x509.load_pem_x509_certificates(file.read_bytes())
            yield from (
                certificate for certificate in certificates if certificate.not_valid_after_utc > datetime.now(UTC)
            )


def _start_certificate(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    signer: ec.EllipticCurvePublicKey,
    days: int,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW_ALLOWANCE)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer), critical=False)
    )


def _build_extensions(cluster_id: str, spec: CertificateSpec) -> Iterator[tuple[x509.ExtensionType, bool]]:
    """Yield the X.509 extensions that state a certificate's identity and uses, each with its critical flag."""
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if spec.hosts else [])]
    uri = x509.UniformResourceIdentifier(spiffe_uri(cluster_id, spec.name))
    yield x509.SubjectAlternativeName([uri, *map(_to_general_name, spec.hosts)]), False
    yield x509.BasicConstraints(ca=False, path_length=None), True
    yield x509.KeyUsage(True, False, False, False, False, False, False, False, False), True
    yield x509.ExtendedKeyUsage(uses), False


def _to_general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        # DNS and TLS require non-ASCII names in IDNA encoding.
        return x509.DNSName(host if host.isascii() else host.encode("idna").decode())


def _build_subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:COMMON_NAME_CHARACTERS_MAX])])


def _encode_private_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    secret: bytes = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return secret


# Revocation uses a list that the authority signs and that is copied to every machine.


def revoke(folder: Path, cluster_id: str, names: Iterable[str]) -> Path:
    """Add the named certificates to the revocation list and return its path.

    Their files are renamed so that new certificates can be issued. Raises `EngineStopped`.
    """
    require(is_dir(folder), ExitCode.USAGE, f"there are no certificates in {folder}: name the --folder that has them")
    with _lock_folder(folder):
        return _revoke(folder, cluster_id, [certificate_paths(folder, name)[0] for name in dict.fromkeys(names)])


def _revoke(folder: Path, cluster_id: str, files: Sequence[Path]) -> Path:
    path, authority = folder / REVOKED_FILE, load_or_create_authority(folder, cluster_id)
    now = datetime.now(UTC)
    # Revoking a name again uses its renamed file, for example to rebuild a lost list.
    files = [
        revoked_file
        if not exists(cert_file) and exists(revoked_file := cert_file.with_suffix(REVOKED_SUFFIX))
        else cert_file
        for cert_file in files
    ]
    try:
        entries = list(x509.load_pem_x509_crl(path.read_bytes())) if exists(path) else []
        serials = {x509.load_pem_x509_certificate(cert_file.read_bytes()).serial_number for cert_file in files}
        serials |= {
            certificate.serial_number for cert_file in files for certificate in iter_unexpired_certificates(cert_file)
        }
        entries += [
            x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now - CLOCK_SKEW_ALLOWANCE).build()
            for serial in sorted(serials - {entry.serial_number for entry in entries})
        ]
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(authority.certificate.subject)
            .last_update(now - CLOCK_SKEW_ALLOWANCE)
            .next_update(now + timedelta(days=AUTHORITY_DAYS))
        )
        for entry in entries:
            builder = builder.add_revoked_certificate(entry)
        write_pem_file(path, builder.sign(authority.key, SHA256()).public_bytes(Encoding.PEM))
        for file in files:
            file.replace(file.with_suffix(REVOKED_SUFFIX))
            file.with_suffix(REPLACED_SUFFIX).unlink(missing_ok=True)
    except OSError as error:
        problem = f"{error.filename} cannot be read or written ({error.strerror})"
        raise EngineStopped(
            ExitCode.USAGE, f"{problem}: identify the certificate by its file name, such as client/shop"
        ) from error
    except ValueError as error:
        raise EngineStopped(
            ExitCode.USAGE,
            f"the revocation list {path}, or a certificate to revoke, is damaged: restore it from a copy",
        ) from error
    return path
