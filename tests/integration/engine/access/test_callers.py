"""Tests that a caller's identity comes from its certificate, supports company naming schemes and is tied to one
cluster.
"""

import asyncio
import datetime
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from engine.config import ClusterConfig
from engine.peer.v1.peer_service_pb2 import FindIdsRequest
from engine.rpc.tcp_transport.frames import encode_greeting
from engine.rpc.tls.certificates import client_name, router_name
from operations.local_cluster.certificates import AUTHORITY_KEY, CertificateSpec
from postingengine.v1.admin_service_pb2 import AddLedgerRequest, ChangeRolesRequest, ReadSettingsRequest, RoleGrant
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import channel_to
from tests.support.security.secure_calls import FIND_IDS, heard
from tests.support.security.secure_cluster import OTHER_CLUSTER, Shown, of_another_cluster, secured, shop, shown_by

WAIT_S = 20.0


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return secured(two_groups(tmp_path), tmp_path)


def signed(config: ClusterConfig, name: x509.GeneralName) -> Shown:
    """A caller whom the company's authority gave this name, and no other."""
    ca = shop(config).ca
    signer = load_pem_private_key((ca.parent / AUTHORITY_KEY).read_bytes(), None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(x509.load_pem_x509_certificate(ca.read_bytes()).subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([name]), critical=True)
        .sign(signer, SHA256())
    )
    files = Shown(ca, ca.with_name("named.pem"), ca.with_name("named.key"))
    assert files.cert is not None and files.key is not None
    files.cert.write_bytes(certificate.public_bytes(Encoding.PEM))
    files.key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return files


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "known_as"),
    [
        (x509.DNSName("pay.example"), "pay.example"),
        (x509.UniformResourceIdentifier("spiffe://bank.example/ns/pay/sa/pay"), "spiffe://bank.example/ns/pay/sa/pay"),
    ],
    ids=["a DNS name", "a service mesh's"],
)
async def test_roles_can_be_granted_to_company_issued_certificate_names(
    config: ClusterConfig, name: x509.GeneralName, known_as: str
) -> None:
    async with running(config, shop(config).credentials) as cluster:
        me, operates = RoleGrant(role="admin"), RoleGrant(name=known_as, role="operate")
        await cluster.node.admin.ChangeRoles(
            ChangeRolesRequest(grant=[me, operates], policy="enforced"), timeout=WAIT_S
        )
        async with channel_to(config.routers[0].grpc, signed(config, name).credentials) as channel:
            add = channel.unary_unary("/postingengine.v1.AdminService/AddLedger")
            await add(AddLedgerRequest(code="GBP", scale=2).SerializeToString(), timeout=WAIT_S)
            with pytest.raises(grpc.aio.AioRpcError, match="lacks the role audit"):
                await channel.unary_unary("/postingengine.v1.AdminService/Audit")(b"", timeout=WAIT_S)
        history = (await cluster.node.admin.ReadSettings(ReadSettingsRequest(), timeout=WAIT_S)).history
        assert known_as in {one.changed_by for one in history if one.name == "ledger 3"}


async def test_router_certificate_of_another_cluster_has_no_member_privileges(
    config: ClusterConfig, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    stranger = of_another_cluster(config, tmp_path, CertificateSpec(router_name(0), ()))
    node = config.groups[0].replicas[0]
    asked = FindIdsRequest(cluster_id=config.cluster_id, group=0, ids=bytes(16)).SerializeToString()
    async with running(config, shown_by(config, client_name("shop")).credentials):
        async with channel_to(node.grpc, stranger.credentials) as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="only nodes and routers"):
                await channel.unary_unary(FIND_IDS)(asked, timeout=WAIT_S)
        greets = encode_greeting(config.cluster_id, 0)
        for shown, is_refused in ((shown_by(config, "router/0"), False), (stranger, True)):
            await asyncio.to_thread(heard, str(node.link), greets, shown.context)
            assert (f"spiffe://{OTHER_CLUSTER}/router/0'] is not a router or node" in caplog.text) == is_refused
