"""A private certificate authority without a key usage extension, as `openssl req -x509` makes one by default."""

import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.ports import LOOPBACK


def create_server_context(folder):
    """Return the TLS context of a server on loopback, and the path of its authority's certificate."""
    authority_key, server_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    issuer, now = x509.Name.from_rfc4514_string("CN=Bank"), datetime.now(UTC)

    def issue(subject, key, extension):
        validity = now - timedelta(days=1), now + timedelta(days=1)
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), *validity)
        certificate = builder.add_extension(extension, critical=subject == issuer).sign(authority_key, hashes.SHA256())
        return certificate.public_bytes(Encoding.PEM)

    addresses = x509.SubjectAlternativeName([x509.IPAddress(ip_address(host)) for host in {LOOPBACK, "127.0.0.1"}])
    (folder / "authority.pem").write_bytes(issue(issuer, authority_key, x509.BasicConstraints(True, None)))
    (folder / "server.pem").write_bytes(
        issue(x509.Name.from_rfc4514_string("CN=server"), server_key, addresses)
        + server_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem")
    return context, folder / "authority.pem"
