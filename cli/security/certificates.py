"""Making the certificates of a whole cluster: an authority, one for each process, and some for callers."""

import contextlib
import fcntl
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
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
from engine.rpc.security.certificates import (
    AUTHORITY_FILE,
    CONSOLE,
    REVOKED_FILE,
    client_name,
    files_of,
    node_name,
    router_name,
    uri_of,
)
from engine.storage.files import sync_descriptor

AUTHORITY_KEY: Final = "ca.key"
AUTHORITY_DAYS: Final = 3650
CLOCKS_APART: Final = timedelta(hours=1)
"""A certificate is valid from so long before it was made: other machines' clocks may be behind."""
RENEWED_BEFORE: Final = timedelta(days=30)
LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")
COMMON_NAME_CHARACTERS_MAX: Final = 64
EARLIER: Final = ".earlier"
"""Ends the name of the file with the certificates that newer ones took the place of, and that count still."""
REVOKED: Final = ".revoked"
"""Likewise of the one that was revoked last."""
OTHERS_S_MAX: Final = 60.0
LOOK_S: Final = 0.02
SECRET_MODE: Final = 0o600
PUBLIC_MODE: Final = 0o644


class Wanted(NamedTuple):
    """A certificate to be made."""

    name: str
    """As `engine.rpc.security.certificates` has it."""
    hosts: tuple[str, ...] = ()
    """At which others reach it; none for a mere caller."""


class Authority(NamedTuple):
    """What signs."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def processes_of(config: ClusterConfig, hosts: Sequence[str] = ()) -> Iterator[Wanted]:
    """Yield what the nodes, routers and console of a cluster need; `hosts`: by which they are reached beside their
    addresses."""
    for group in config.groups:
        for one in group.replicas:
            addresses = (one.peer, one.grpc, one.link, one.callers, metrics_address(one))
            yield Wanted(node_name(group.group, one.id), _hosts(addresses, hosts))
    for number, router in enumerate(config.routers):
        served_at = (router.grpc, router.link, metrics_address(router), router.tokens)
        yield Wanted(router_name(number), _hosts(served_at, hosts))
    yield Wanted(CONSOLE, _hosts((), (*LOOPBACK, *hosts)))


def callers(names: Iterable[str]) -> Iterator[Wanted]:
    """Yield what callers of these names need."""
    return (Wanted(client_name(name)) for name in names)


def make(folder: Path, cluster_id: str, wanted: Iterable[Wanted], days: int, *, renew: bool = False) -> list[Path]:
    """Make the certificates that are not there or will expire soon, or all if `renew`, and before them an authority if
    there is none.

    Return the files of the certificates made; raises `EngineStopped`.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with _alone_in(folder):
            missing = [one for one in wanted if renew or _lacks(folder, cluster_id, one)]
            if not missing:
                return []
            authority = authority_in(folder, cluster_id)
            return [_make_one(folder, cluster_id, one, authority, days) for one in missing]
    except OSError as error:
        raise EngineStopped(ExitCode.FAILED, f"{error.filename} cannot be written ({error.strerror})") from error


@contextlib.contextmanager
def _alone_in(folder: Path) -> Iterator[None]:
    """Wait for other commands that change these files: each reads what it writes anew. Raises `EngineStopped`."""
    until_s = time.monotonic() + OTHERS_S_MAX
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # a file system may have no locks
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            while not _is_locked_now(descriptor):
                words = f"another command changes the certificates in {folder}: end that, then run this again"
                require(time.monotonic() < until_s, ExitCode.FOLDER_IN_USE, words)
                time.sleep(LOOK_S)
        yield


def _is_locked_now(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def clients_in(folder: Path) -> list[str]:
    """Return the names of callers that have a certificate in a folder, as `--client` takes them."""
    stem = client_name("").replace("/", "-")
    return sorted(one.stem.removeprefix(stem) for one in folder.glob(f"{stem}*.pem"))


def request(folder: Path, cluster_id: str, wanted: Iterable[Wanted], *, renew: bool = False) -> list[Path]:
    """Make requests that the company's own authority signs, and keys where there are none; return the requests.

    What is signed and will not expire soon needs none, unless `renew`. Raises `EngineStopped`.
    """
    made = []
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for one in wanted:
            cert, key_file = files_of(folder, one.name)
            if cert.exists() and key_file.exists() and not renew and not _expires_soon(cert):
                continue
            key = _key_in(key_file) if key_file.exists() else ec.generate_private_key(ec.SECP256R1())
            asked = x509.CertificateSigningRequestBuilder().subject_name(_subject(one.name))
            for extension, critical in _extensions(cluster_id, one):
                asked = asked.add_extension(extension, critical)
            if not key_file.exists():
                write(key_file, _secret(key), SECRET_MODE)
            made.append(write(cert.with_suffix(".csr"), asked.sign(key, SHA256()).public_bytes(Encoding.PEM)))
    except OSError as error:
        raise EngineStopped(ExitCode.FAILED, f"{error.filename} cannot be written ({error.strerror})") from error
    return made


def write(path: Path, data: bytes, mode: int = PUBLIC_MODE) -> Path:
    """Put a file in place whole, never readable by more than `mode` says."""
    part = path.with_name(path.name + ".part")
    part.unlink(missing_ok=True)
    with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        sync_descriptor(file.fileno(), part)
    part.replace(path)
    return path


def _lacks(folder: Path, cluster_id: str, wanted: Wanted) -> bool:
    """Whether a certificate is to be made. Those that another authority signed are renewed by whoever has its key."""
    cert, key = files_of(folder, wanted.name)
    if not cert.exists() or not key.exists():
        return True
    is_good = (
        _names(cert, cluster_id, wanted)
        and _has_key(cert, key)
        and _is_trusted(folder, cert)
        and not _expires_soon(cert)
    )
    return (folder / AUTHORITY_KEY).exists() and not is_good


def _names(cert: Path, cluster_id: str, wanted: Wanted) -> bool:
    """Whether a certificate is of this cluster, whose id a promoted standby changes, and names all hosts at which its
    process is reached by now."""
    is_own = uri_of(cluster_id, wanted.name) in (str(one.value) for one in _named_in(cert))
    return is_own and {*map(_host, wanted.hosts)} <= {*map(_host, _hosts_in(cert))}


def _hosts_in(cert: Path) -> tuple[str, ...]:
    """Return the hosts that a certificate names; nothing if there is none that can be read."""
    return tuple(str(one.value) for one in _named_in(cert) if isinstance(one, x509.DNSName | x509.IPAddress))


def _named_in(cert: Path) -> Iterable[x509.GeneralName]:
    try:
        extensions = x509.load_pem_x509_certificate(cert.read_bytes()).extensions
        return extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (OSError, ValueError, x509.ExtensionNotFound):
        return ()


def _has_key(cert: Path, key: Path) -> bool:
    """Whether a key is that of a certificate: where making both ended half-way, it is not."""
    try:
        known = load_pem_private_key(key.read_bytes(), None).public_key()
        return bool(x509.load_pem_x509_certificate(cert.read_bytes()).public_key() == known)
    except (OSError, ValueError, TypeError):
        return True  # whoever reads it next says what is wrong


def _expires_soon(cert: Path) -> bool:
    try:
        expires = x509.load_pem_x509_certificate(cert.read_bytes()).not_valid_after_utc
    except (OSError, ValueError):
        return False  # likewise
    return expires - datetime.now(UTC) < RENEWED_BEFORE


def _is_trusted(folder: Path, cert: Path) -> bool:
    """Whether one of the authorities in the folder has signed a certificate."""
    try:
        shown = x509.load_pem_x509_certificate(cert.read_bytes())
        known = x509.load_pem_x509_certificates((folder / AUTHORITY_FILE).read_bytes())
    except (OSError, ValueError):
        return True  # likewise
    for one in known:
        try:
            shown.verify_directly_issued_by(one)
        except (ValueError, TypeError, InvalidSignature):
            continue
        return True
    return False


def _key_in(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError) as error:
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{path} is no private key without a password") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{path} is no key that this made: make the request yourself")
    return key


def _hosts(addresses: Iterable[str | None], more: Sequence[str]) -> tuple[str, ...]:
    found = [split_address(address)[0] for address in addresses if address is not None]
    local = LOOPBACK if any(host in LOOPBACK for host in found) else ()
    return tuple(dict.fromkeys([*found, *local, *more]))


def authority_in(folder: Path, cluster_id: str) -> Authority:
    """Read the authority, or make one; raises `EngineStopped`."""
    cert_file, key_file = folder / AUTHORITY_FILE, folder / AUTHORITY_KEY
    if cert_file.exists():
        try:
            key = load_pem_private_key(key_file.read_bytes(), None)
            certificate = x509.load_pem_x509_certificate(cert_file.read_bytes())
        except (OSError, ValueError, TypeError) as error:
            words = f"{cert_file} is there, and its key {key_file} cannot be read: bring it here"
            raise EngineStopped(
                ExitCode.CONFIG_INVALID, f"{words}, or make requests for whoever has it by --requests"
            ) from error
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise EngineStopped(ExitCode.CONFIG_INVALID, f"{key_file} is no key that this made: use --requests")
        if certificate.public_key() != key.public_key():
            words = f"{key_file} is not the key of the first authority in {cert_file}"
            raise EngineStopped(ExitCode.CONFIG_INVALID, f"{words}: put that first, or use --requests")
        return Authority(certificate, key)
    if key_file.exists():
        words = f"{key_file} is there, and its certificate {cert_file} is not: bring that here"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{words}, or remove the key to have another authority made")
    if any(folder.glob("*.csr")):
        words = f"requests in {folder} wait for your own authority, whose {AUTHORITY_FILE} is not there yet"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{words}: put it there, or remove them to have one made here")
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"posting-engine {cluster_id}")])
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
    signed = (
        _builder(name, name, key.public_key(), key.public_key(), AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, SHA256())
    )
    write(key_file, _secret(key), SECRET_MODE)
    write(cert_file, signed.public_bytes(Encoding.PEM))
    return Authority(signed, key)


def _make_one(folder: Path, cluster_id: str, wanted: Wanted, authority: Authority, days: int) -> Path:
    key = ec.generate_private_key(ec.SECP256R1())
    cert_file, key_file = files_of(folder, wanted.name)
    if wanted.hosts:  # by some that it had, such as a balancer's, it may still be reached
        wanted = wanted._replace(hosts=tuple(dict.fromkeys((*wanted.hosts, *_hosts_in(cert_file)))))
    _keep(cert_file)
    issuer, signer = authority.certificate.subject, authority.key
    built = _builder(_subject(wanted.name), issuer, key.public_key(), signer.public_key(), days)
    for extension, critical in _extensions(cluster_id, wanted):
        built = built.add_extension(extension, critical)
    write(key_file, _secret(key), SECRET_MODE)
    return write(cert_file, built.sign(signer, SHA256()).public_bytes(Encoding.PEM))


def _keep(cert_file: Path) -> None:
    """Keep a certificate that is about to be replaced: who revokes its name means it, too, until it expires."""
    if counting := list({one.serial_number: one for one in issued(cert_file)}.values()):
        write(cert_file.with_suffix(EARLIER), b"".join(one.public_bytes(Encoding.PEM) for one in counting))


def issued(cert_file: Path) -> Iterator[x509.Certificate]:
    """Yield the certificates of a name that have not expired, those before the one in its file included."""
    for file in (cert_file, cert_file.with_suffix(EARLIER)):
        with contextlib.suppress(FileNotFoundError, ValueError):  # of what cannot be read, nobody can say its number
            found = x509.load_pem_x509_certificates(file.read_bytes())
            yield from (one for one in found if one.not_valid_after_utc > datetime.now(UTC))


def _builder(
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
        .not_valid_before(now - CLOCKS_APART)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer), critical=False)
    )


def _extensions(cluster_id: str, wanted: Wanted) -> Iterator[tuple[x509.ExtensionType, bool]]:
    """Yield what says whose it is and what for, each with whether it is critical."""
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if wanted.hosts else [])]
    uri = x509.UniformResourceIdentifier(uri_of(cluster_id, wanted.name))
    yield x509.SubjectAlternativeName([uri, *map(_host, wanted.hosts)]), False
    yield x509.BasicConstraints(ca=False, path_length=None), True
    yield x509.KeyUsage(True, False, False, False, False, False, False, False, False), True
    yield x509.ExtendedKeyUsage(uses), False


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        # As resolvers and TLS know names with letters beyond ASCII.
        return x509.DNSName(host if host.isascii() else host.encode("idna").decode())


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:COMMON_NAME_CHARACTERS_MAX])])


def _secret(key: ec.EllipticCurvePrivateKey) -> bytes:
    secret: bytes = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return secret


# Revoking certificates that `posting-engine certs` made: a list that the authority signs, for all machines.


def revoke(folder: Path, cluster_id: str, names: Iterable[str]) -> Path:
    """Add certificates, by their names, to the list of those that count no longer, and set them aside, so that new ones
    can be made; return the list. Raises `EngineStopped`."""
    require(folder.is_dir(), ExitCode.USAGE, f"there are no certificates in {folder}: name the --folder that has them")
    with _alone_in(folder):
        return _revoke(folder, cluster_id, [files_of(folder, name)[0] for name in dict.fromkeys(names)])


def _revoke(folder: Path, cluster_id: str, files: Sequence[Path]) -> Path:
    path, authority = folder / REVOKED_FILE, authority_in(folder, cluster_id)
    now = datetime.now(UTC)
    # What was set aside is meant by who says it again, as where the list was lost.
    files = [aside if not one.exists() and (aside := one.with_suffix(REVOKED)).exists() else one for one in files]
    try:
        listed = list(x509.load_pem_x509_crl(path.read_bytes())) if path.exists() else []
        serials = {x509.load_pem_x509_certificate(one.read_bytes()).serial_number for one in files}
        serials |= {each.serial_number for one in files for each in issued(one)}
        listed += [
            x509.RevokedCertificateBuilder().serial_number(one).revocation_date(now - CLOCKS_APART).build()
            for one in sorted(serials - {one.serial_number for one in listed})
        ]
        building = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(authority.certificate.subject)
            .last_update(now - CLOCKS_APART)
            .next_update(now + timedelta(days=AUTHORITY_DAYS))
        )
        for one in listed:
            building = building.add_revoked_certificate(one)
        write(path, building.sign(authority.key, SHA256()).public_bytes(Encoding.PEM))
        for file in files:
            file.replace(file.with_suffix(REVOKED))
            file.with_suffix(EARLIER).unlink(missing_ok=True)
    except OSError as error:
        words = f"{error.filename} cannot be read or written ({error.strerror})"
        raise EngineStopped(ExitCode.USAGE, f"{words}: name one as the file is called, such as client/shop") from error
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, f"{path}, or a certificate that it should name, is damaged") from error
    return path
