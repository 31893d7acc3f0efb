"""Builds a TLS configuration for in-process test clusters, and credentials that the cluster must reject."""

import ssl
from pathlib import Path
from typing import NamedTuple

import grpc
import msgspec

from engine.config import ClusterConfig, SecurityConfig
from engine.rpc.tls.certificates import AUTHORITY_FILE, certificate_paths, client_name, node_name
from operations.local_cluster.certificates import (
    AUTHORITY_KEY,
    CertificateSpec,
    build_client_specs,
    build_process_specs,
    issue_certificates,
)
from postingengine.certificates import credentials_of

DAYS = 2
TOKEN_ISSUER = "https://idp.example/our-bank"
OTHER_CLUSTER = "f" * 32


class Shown(NamedTuple):
    """A caller's trusted certificate authority, and its optional client certificate and key."""

    ca: Path
    cert: Path | None = None
    key: Path | None = None

    @property
    def credentials(self) -> grpc.ChannelCredentials:
        """The gRPC channel credentials for these files, which are not validated."""
        cert, key = (None if path is None else path.read_bytes() for path in (self.cert, self.key))
        made = credentials_of(self.ca.read_bytes(), cert, key)
        assert made is not None
        return made

    @property
    def context(self) -> ssl.SSLContext:
        """An SSL context for raw sockets that uses these files."""
        context = ssl.create_default_context(cafile=str(self.ca))
        if self.cert is not None:
            context.load_cert_chain(self.cert, self.key)
        return context


def secured(config: ClusterConfig, folder: Path) -> ClusterConfig:
    """Create certificates for the cluster's processes and the caller `shop`, and return the TLS configuration."""
    certificates = folder / "certificates"
    other_replica = CertificateSpec(node_name(0, "b"), ("127.0.0.1",))
    issue_certificates(
        certificates,
        config.cluster_id,
        [*build_process_specs(config), other_replica, *build_client_specs(["shop"])],
        DAYS,
    )
    return msgspec.structs.replace(config, security=SecurityConfig(folder=str(certificates), token_issuer=TOKEN_ISSUER))


def shown_by(config: ClusterConfig, name: str) -> Shown:
    """Return the credentials that the cluster's certificate authority issued to a name."""
    assert isinstance(config.security, SecurityConfig)
    folder = Path(config.security.folder)
    return Shown(folder / AUTHORITY_FILE, *certificate_paths(folder, name))


def shop(config: ClusterConfig) -> Shown:
    """Return the credentials of the valid caller `shop`."""
    return shown_by(config, client_name("shop"))


def of_another_cluster(config: ClusterConfig, folder: Path, wanted: CertificateSpec) -> Shown:
    """Return credentials for another cluster signed by the same authority, which may serve several clusters."""
    elsewhere = folder / "elsewhere"
    elsewhere.mkdir()
    for file in (AUTHORITY_FILE, AUTHORITY_KEY):
        (elsewhere / file).write_bytes((shop(config).ca.parent / file).read_bytes())
    issue_certificates(elsewhere, OTHER_CLUSTER, [wanted], DAYS)
    return Shown(elsewhere / AUTHORITY_FILE, *certificate_paths(elsewhere, wanted.name))


def strangers(config: ClusterConfig, folder: Path) -> dict[str, Shown]:
    """Return credentials that the cluster must reject, keyed by description. All trust the cluster's authority."""
    ca = shop(config).ca
    other, own, expired = folder / "other", folder / "own", folder / "expired"
    issue_certificates(other, config.cluster_id, build_client_specs(["shop"]), DAYS)
    issue_certificates(own, config.cluster_id, [], DAYS)
    for name in (AUTHORITY_FILE, "ca.key"):
        expired.mkdir(exist_ok=True)
        (expired / name).write_bytes((ca.parent / name).read_bytes())
    issue_certificates(expired, config.cluster_id, build_client_specs(["shop"]), 0)
    return {
        "no certificate": Shown(ca),
        "another authority's": Shown(ca, *certificate_paths(other, client_name("shop"))),
        "self-signed": Shown(ca, other / AUTHORITY_FILE, other / "ca.key"),
        "expired": Shown(ca, *certificate_paths(expired, client_name("shop"))),
    }
