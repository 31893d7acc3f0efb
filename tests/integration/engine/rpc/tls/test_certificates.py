"""Tests that every port of a secure cluster serves only callers with a certificate from the cluster's authority."""

import asyncio
import os
import re
import socket
import ssl
from pathlib import Path

import grpc
import msgspec
import pytest

from engine.access.callers import get_certificate_name
from engine.config import ClusterConfig, metrics_address, split_address
from engine.peer.v1.peer_service_pb2 import FindIdsRequest
from engine.process import process as open_files
from engine.process.logs import RefusedConnectionLog
from engine.replication.transport.frames import encode_frame
from engine.replication.transport.transport import AsyncioTransport
from engine.rpc import sockets
from engine.rpc.tcp_transport.client import ReplicaConnectionPool
from engine.rpc.tcp_transport.frames import STEP, encode_greeting
from engine.rpc.tls.certificates import load_security, node_name
from engine.service.group_log import peer_security
from engine.service.replica_identity import ReplicaIdentity
from operations.local_cluster.certificates import CertificateSpec
from postingengine.certificates import credentials_of
from postingengine.v1.admin_service_pb2 import AddLedgerRequest, ReadSettingsRequest
from postingengine.v1.outcome_pb2 import Outcome
from tests.support.clusters.running_cluster import running, two_groups, until
from tests.support.clusters.running_node import channel_to
from tests.support.ports import free_address
from tests.support.replication.peer_connections import Side, free_peer
from tests.support.replication.raft_harness import hello
from tests.support.security.secure_calls import FIND_IDS, SCRAPE, WAIT_S, heard, ports_of
from tests.support.security.secure_cluster import DAYS, Shown, of_another_cluster, secured, shop, shown_by, strangers

FORGED = ("postingengine-caller", "somebody else")
TLS_ALERT = 0x15
HALF_A_HELLO = b"\x16\x03\x01\x02\x00\x01"
STORM = 1000
STORM_BYTES_MAX = 60 << 20
"""Each would take a third of a MiB if it got all that a handshake needs."""


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return secured(two_groups(tmp_path), tmp_path)


@pytest.mark.long
async def test_every_port_rejects_untrusted_callers_and_accepts_trusted_ones(
    config: ClusterConfig, tmp_path: Path
) -> None:
    async with running(config, shop(config).credentials) as cluster:
        before = await cluster.journal_rows()
        for name, (address, says, caller) in ports_of(config).items():
            assert await asyncio.to_thread(heard, address, says, shown_by(config, caller).context), name
            for who, stranger in strangers(config, tmp_path).items():
                assert await asyncio.to_thread(heard, address, says, stranger.context) == b"", (name, who)
            plain = await asyncio.to_thread(heard, address, says, None)
            assert plain == b"" or plain[0] == TLS_ALERT, name
        assert await cluster.journal_rows() == before


@pytest.mark.long
async def test_every_port_supports_tls_1_2_and_1_3(config: ClusterConfig) -> None:
    async with running(config, shop(config).credentials):
        for name, (address, says, caller) in ports_of(config).items():
            for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
                tls = shown_by(config, caller).context
                tls.minimum_version = tls.maximum_version = version
                assert await asyncio.to_thread(heard, address, says, tls), (name, version)


def scraped(address: str, tls: ssl.SSLContext) -> bytes:
    host, port = split_address(address)
    with (
        socket.create_connection((host, port), WAIT_S) as raw,
        tls.wrap_socket(raw, server_hostname=host) as connection,
        connection.makefile("rwb") as stream,
    ):
        stream.write(SCRAPE)
        stream.flush()
        return stream.read()


@pytest.mark.long
async def test_node_and_router_metrics_report_the_time_until_certificate_expiry(config: ClusterConfig) -> None:
    async with running(config, shop(config).credentials):
        for one in (config.groups[0].replicas[0], config.routers[0]):
            answer = await asyncio.to_thread(scraped, str(metrics_address(one)), shop(config).context)
            told = re.search(rb"^posting_engine_certificate_expires_seconds ([0-9.e+]+)$", answer, re.M)
            assert told is not None
            assert 0.9 * DAYS < float(told[1]) / 86_400 < DAYS


async def test_peer_port_requires_the_certificate_to_match_the_claimed_replica(
    config: ClusterConfig, tmp_path: Path
) -> None:
    place = ReplicaIdentity(config, 0, config.groups[0].replicas[0], load_security(config, node_name(0, "a")))
    one, here = Side("a"), free_peer()
    end = AsyncioTransport("a", {"a": here, "b": free_peer()}, security=peer_security(place))
    await end.start(one, one)
    try:
        for shown, answer in (
            (shown_by(config, "node/0/b"), b"a" * 16),
            (shop(config), b"was not issued for"),
            (of_another_cluster(config, tmp_path, CertificateSpec(node_name(0, "b"), ())), b"was not issued for"),
        ):
            said = await asyncio.to_thread(heard, f"{here.host}:{here.port}", encode_frame(hello("b")), shown.context)
            assert answer in said
        for who, stranger in strangers(config, tmp_path).items():
            tls = stranger.context
            assert not await asyncio.to_thread(heard, f"{here.host}:{here.port}", encode_frame(hello("b")), tls), who
    finally:
        await end.stop()


@pytest.mark.long
async def test_forged_caller_metadata_is_ignored_in_favor_of_the_certificate(config: ClusterConfig) -> None:
    async with running(config, shop(config).credentials) as cluster:
        node = config.groups[0].replicas[0].grpc
        for number, address in enumerate((node, config.routers[0].grpc), 10):
            async with channel_to(address, shop(config).credentials) as channel:
                add = channel.unary_unary("/postingengine.v1.AdminService/AddLedger")
                asked = AddLedgerRequest(ledger=number, code=f"X{number}", scale=2)
                await add(asked.SerializeToString(), metadata=(FORGED,), timeout=WAIT_S)
        changes = (await cluster.node.admin.ReadSettings(ReadSettingsRequest(), timeout=WAIT_S)).history
        assert {one.changed_by for one in changes if one.changed_by} == {f"spiffe://{config.cluster_id}/client/shop"}


@pytest.mark.long
async def test_peer_rpcs_require_a_node_or_router_certificate(config: ClusterConfig) -> None:
    asked = FindIdsRequest(cluster_id=config.cluster_id, group=0, ids=bytes(16)).SerializeToString()
    async with running(config, shop(config).credentials):
        address = config.groups[0].replicas[0].grpc
        async with channel_to(address, shown_by(config, "router/0").credentials) as channel:
            await channel.unary_unary(FIND_IDS)(asked, timeout=WAIT_S)
        async with channel_to(address, shop(config).credentials) as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="only nodes and routers") as denied:
                await channel.unary_unary(FIND_IDS)(asked, timeout=WAIT_S, metadata=(FORGED,))
            assert denied.value.code() is grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.long
async def test_cross_group_transfer_posts_over_binary_transport_with_tls(config: ClusterConfig) -> None:
    async with running(config, shop(config).credentials) as cluster:
        (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(here, there)
        assert await cluster.post(cluster.pay(here, there, 7)) == [Outcome.OUTCOME_POSTED]
        assert await cluster.balance(there) == 7
        assert all(client._links._links for client in cluster.router._directory.clients.values())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("who", "sentence"),
    [
        ("another authority's", "is not signed by a trusted CA"),
        ("self-signed", "is self-signed: have it signed"),
        ("expired", "has expired: renew it"),
    ],
)
def test_unusable_client_certificate_is_rejected_before_connecting(
    config: ClusterConfig, tmp_path: Path, who: str, sentence: str
) -> None:
    stranger: Shown = strangers(config, tmp_path)[who]
    with pytest.raises(ValueError, match=sentence):
        credentials_of(*stranger)


def test_private_key_file_readable_by_other_users_is_rejected(config: ClusterConfig) -> None:
    known = shop(config)
    assert known.key is not None
    assert known.key.stat().st_mode & 0o777 == 0o600
    known.key.chmod(0o640)
    with pytest.raises(ValueError, match="other users can read: run `chmod 600"):
        credentials_of(*known)


@pytest.mark.long
async def test_plaintext_warning_appears_in_the_startup_log_and_in_describe(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    plain = two_groups(tmp_path)
    reached = msgspec.structs.replace(plain, insecure=True)
    async with running(reached) as cluster:
        assert "anyone who can reach a port may post" in caplog.text
        assert "anyone who can reach a port may post" in await cluster.command("describe")


@pytest.mark.long
async def test_both_ends_log_why_a_binary_transport_tls_handshake_failed(
    config: ClusterConfig, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.rpc.tls.certificates.REFUSED_CONNECTIONS", RefusedConnectionLog())
    here = load_security(config, node_name(0, "a"))
    elsewhere = load_security(secured(two_groups(tmp_path / "elsewhere"), tmp_path / "elsewhere"), node_name(0, "a"))
    assert here is not None and elsewhere is not None
    host, port = split_address(address := free_address())
    server = await sockets.listen(asyncio.Protocol, host, port, elsewhere.server_context)
    links = ReplicaConnectionPool(encode_greeting(config.cluster_id, 0), {"api": address}, here.client_context)
    try:
        assert links.get_ready_connection("api", STEP) is None
        await until(
            lambda: "no binary transport connection to the replica at api: its certificate is not" in caplog.text,
            "a reason",
        )
        stranger = strangers(config, tmp_path)["expired"]
        async with running(config, shop(config).credentials):
            await asyncio.to_thread(heard, str(config.groups[0].replicas[0].link), b"", stranger.context)
            await until(lambda: "a connection was refused: its certificate has expired" in caplog.text, "a reason")
    finally:
        await links.close()
        server.close()
        await server.wait_closed()


@pytest.mark.long
async def test_connection_is_closed_after_the_tls_handshake_timeout(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("engine.rpc.sockets", "engine.rpc.grpc.server"):
        monkeypatch.setattr(f"{module}.HANDSHAKE_S_MAX", 1.0)  # long enough for those that do
    async with running(config, shop(config).credentials):
        for name, (address, _, _) in ports_of(config).items():
            with socket.create_connection(split_address(address), WAIT_S) as silent:
                assert await asyncio.to_thread(silent.recv, 1) == b"", name


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.long
async def test_thousand_stalled_handshakes_use_little_memory_and_block_no_caller(config: ClusterConfig) -> None:
    open_files.raise_open_files_limit()
    async with running(config, shop(config).credentials) as cluster:
        for name, (address, says, caller) in ports_of(config).items():
            before = resident_bytes()
            storm = [
                await asyncio.to_thread(socket.create_connection, split_address(address), WAIT_S) for _ in range(STORM)
            ]
            for one in storm[10:]:
                one.sendall(HALF_A_HELLO)
            assert await asyncio.to_thread(heard, address, says, shown_by(config, caller).context), name
            assert resident_bytes() - before < STORM_BYTES_MAX, name
            for one in storm:
                one.close()
        await cluster.node.answer()


@pytest.mark.parametrize(
    ("shown", "name"),
    [
        ({"peer_uri": [b"spiffe://bank/pay"], "peer_dns": [b"pay.example"]}, "spiffe://bank/pay"),
        ({"peer_dns": [b"pay.example"], "x509_common_name": [b"pay"]}, "pay.example"),
        ({"x509_common_name": [b"spiffe://bank/boss"]}, "spiffe:%2F%2Fbank%2Fboss"),
        ({"x509_common_name": ["Müller\n".encode()]}, "M%C3%BCller%0A"),
        ({"x509_common_name": [b"M%C3%BCller%0A"]}, "M%25C3%25BCller%250A"),
        ({"x509_common_name": [b"system:serviceaccount:pay:till"]}, "system:serviceaccount:pay:till"),
        ({}, "a certificate without a name"),
    ],
)
def test_caller_name_is_derived_unambiguously_from_the_certificate(shown: dict[str, list[bytes]], name: str) -> None:
    assert get_certificate_name(shown) == name
