"""Tests that both Python clients accept certificates as paths or bytes, and reject unusable certificates early."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import ClusterConfig
from engine.exit_codes import EngineStopped
from engine.rpc.tls.certificates import AUTHORITY_FILE, certificate_paths, client_name, router_name
from operations.common.connection import Server
from operations.common.direct_nodes import DirectNodeClient
from operations.common.target import ClusterTarget
from operations.local_cluster.certificates import AUTHORITY_KEY, CertificateSpec, build_client_specs, issue_certificates
from postingengine import AsyncClient, Client, Fault
from postingengine.certificates import chosen
from postingengine.common.certificates import read_key
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.security.secure_cluster import Shown, secured, shop, strangers


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return secured(two_groups(tmp_path), tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("given", ["paths", "bytes"])
async def test_client_authenticates_with_a_certificate_given_as_paths_or_bytes(
    config: ClusterConfig, given: str
) -> None:
    known = dict(zip(("ca", "cert", "key"), shop(config), strict=True))
    shown = {name: path.read_bytes() if given == "bytes" else path for name, path in known.items() if path is not None}
    async with running(config, shop(config).credentials), AsyncClient(config.routers[0].grpc, **shown) as client:
        assert set(await client.ledgers()) == {1, 2}


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_incomplete_or_conflicting_tls_options_are_rejected(config: ClusterConfig, kind: type[Client]) -> None:
    known = shop(config)
    with pytest.raises(ValueError, match="a certificate and its key must be used together"):
        kind("127.0.0.1:1", ca=known.ca, cert=known.cert)
    with pytest.raises(ValueError, match="cannot be combined"):
        kind("127.0.0.1:1", ca=known.ca, credentials=known.credentials)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("server", "sentence"),
    [
        ("another authority's", "its certificate is not signed by a trusted CA"),
        ("another host's", "its certificate names other hosts"),
        ("expired", "its certificate has expired"),
        ("plain", "it does not use TLS"),
    ],
)
async def test_untrusted_server_error_states_the_reason(
    config: ClusterConfig, tmp_path: Path, server: str, sentence: str
) -> None:
    known = shop(config)
    async with serving(config, tmp_path, server) as address:
        options = [f"--{name}={path}" for name, path in zip(("ca", "cert", "key"), known, strict=True)]
        asked = ["ledgers", "--server", address, "--deadline", "1", *options]
        done = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
        assert sentence in str(done.exception)
        async with AsyncClient(address, ca=known.ca, cert=known.cert, key=known.key, timeout_s=1) as client:
            with pytest.raises(Fault, match=sentence):
                await client.ledgers()


@pytest.mark.long
@pytest.mark.parametrize("who", ["no certificate", "another authority's", "expired"])
async def test_rejected_client_certificate_error_explains_the_disconnect(
    config: ClusterConfig, tmp_path: Path, who: str
) -> None:
    shown = strangers(config, tmp_path)[who].credentials
    async with (
        running(config, shop(config).credentials),
        AsyncClient(config.routers[0].grpc, credentials=shown, timeout_s=1) as client,
    ):
        with pytest.raises(Fault, match="the server hung up before it answered: it may have rejected the client"):
            await client.ledgers()


@pytest.mark.long
async def test_error_names_a_client_certificate_that_expired_after_startup(
    config: ClusterConfig, tmp_path: Path
) -> None:
    """The server knows its authority not at all, and hangs up without a word."""
    other, ca = tmp_path / "other", tmp_path / "both.pem"
    issue_certificates(other, config.cluster_id, build_client_specs(["shop"]), 1)
    ca.write_bytes(shop(config).ca.read_bytes() + (other / AUTHORITY_FILE).read_bytes())
    cert, key = certificate_paths(other, client_name("shop"))
    async with (
        running(config, shop(config).credentials),
        AsyncClient(config.routers[0].grpc, ca=ca, cert=cert, key=key, timeout_s=1) as client,
    ):
        with pytest.raises(Fault, match="it may have rejected the client certificate"):
            await client.ledgers()
        issue_certificates(other, config.cluster_id, build_client_specs(["shop"]), 0, renew=True)
        with pytest.raises(Fault, match=f"hung up before it answered: the certificate {cert} has expired: renew it"):
            await client.ledgers()


@asynccontextmanager
async def serving(config: ClusterConfig, folder: Path, kind: str) -> AsyncIterator[str]:
    """A server that no caller of the cluster may trust."""
    server = grpc.aio.server()
    if kind == "plain":
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        name, own = router_name(0), folder / kind
        own.mkdir()
        if kind != "another authority's":
            for file in (AUTHORITY_FILE, AUTHORITY_KEY):
                (own / file).write_bytes((shop(config).ca.parent / file).read_bytes())
        hosts = ("192.0.2.1",) if kind == "another host's" else ("127.0.0.1",)
        issue_certificates(own, config.cluster_id, [CertificateSpec(name, hosts)], 0 if kind == "expired" else 1)
        cert, key = (path.read_bytes() for path in certificate_paths(own, name))
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, cert)]))
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)


@pytest.mark.long
async def test_single_post_uses_the_direct_connection_over_tls(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postingengine.sending.direct.HEADERS_WAIT_S_MAX", 30.0)
    known = shop(config)
    async with running(config, known.credentials) as cluster:
        (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(here, there)
        with Client(config.routers[0].grpc, ca=known.ca, cert=known.cert, key=known.key) as client:
            for number in range(1, 4):
                assert (await asyncio.to_thread(client.post, here, there, number, ledger=1)).posted
                await asyncio.sleep(0.05)  # longer than after which it looks whether the server lives
            assert client._running_loop is None, "gRPC did it"
        assert await cluster.balance(there) == 6


@pytest.mark.long
@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_client_reloads_changed_certificate_files(
    config: ClusterConfig, tmp_path: Path, kind: type[Client] | type[AsyncClient]
) -> None:
    """First it shows what only another authority signed."""
    known, other, own = shop(config), tmp_path / "other", tmp_path / "own"
    issue_certificates(other, config.cluster_id, build_client_specs(["shop"]), 1)
    own.mkdir()
    shown = {name: own / name for name in ("ca", "cert", "key")}
    shown["ca"].write_bytes(known.ca.read_bytes() + (other / AUTHORITY_FILE).read_bytes())
    for name, path in zip(("cert", "key"), certificate_paths(other, client_name("shop")), strict=True):
        shutil.copy(path, shown[name])
    async with running(config, known.credentials) as cluster:
        (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(here, there)
        client = kind(config.routers[0].grpc, **shown)

        async def post(timeout_s: float) -> bool:
            if isinstance(client, Client):
                done = await asyncio.to_thread(client.post, here, there, 1, ledger=1, timeout_s=timeout_s)
            else:
                done = await client.post(here, there, 1, ledger=1, timeout_s=timeout_s)
            return done.posted

        with pytest.raises(Fault):
            await post(0.5)
        for name, path in (("cert", known.cert), ("key", known.key)):
            assert path is not None
            shutil.copy(path, shown[name])
        assert await post(20)
        await (asyncio.to_thread(client.close) if isinstance(client, Client) else client.close())


def test_group_readable_key_is_accepted_only_if_root_owns_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As Kubernetes mounts secrets, whose mode no process can change."""
    key, own = tmp_path / "tls.key", os.getuid()
    key.write_bytes(b"secret")
    key.chmod(0o440)
    with pytest.raises(ValueError, match="that other users can read"):
        read_key(key)
    monkeypatch.setattr("postingengine.common.certificates.ROOT_UID", own)
    monkeypatch.setattr(os, "geteuid", lambda: own + 1)
    assert read_key(key) == b"secret"
    for mode in (0o444, 0o460):
        key.chmod(mode)
        with pytest.raises(ValueError, match="that other users can read"):
            read_key(key)


def test_key_in_a_kubernetes_secret_is_accepted_with_mode_644(tmp_path: Path) -> None:
    (tmp_path / "..2026_12_22").mkdir()
    (tmp_path / "..2026_12_22" / "tls.key").write_bytes(b"secret")
    (tmp_path / "..2026_12_22" / "tls.key").chmod(0o644)
    (tmp_path / "..data").symlink_to("..2026_12_22")
    (tmp_path / "tls.key").symlink_to("..data/tls.key")
    assert read_key(tmp_path / "tls.key") == b"secret"


def test_renewed_certificate_is_reloaded_when_using_the_system_trust_store(config: ClusterConfig) -> None:
    _, cert, key = shop(config)
    shown = chosen(None, None, cert, key)
    assert shown is not None
    shown.look()
    assert shown.version == 0
    issue_certificates(shop(config).ca.parent, config.cluster_id, build_client_specs(["shop"]), 1, renew=True)
    shown.look()
    assert shown.version == 1


class Files:
    """What a command is told to show: first what is of another authority."""

    def __init__(self, config: ClusterConfig, folder: Path) -> None:
        self.shown = Shown(folder / "ca.pem", folder / "own.pem", folder / "own.key")
        self._ca = shop(config).ca.read_bytes()
        self.put(strangers(config, folder)["another authority's"])
        self._ca += (folder / "other" / AUTHORITY_FILE).read_bytes()
        self.shown.ca.write_bytes(self._ca)

    def put(self, shown: Shown) -> None:
        for path, to in zip(shown, self.shown, strict=True):
            assert path is not None and to is not None
            shutil.copy(path, to)
        self.shown.ca.write_bytes(self._ca)


@pytest.mark.long
async def test_cli_event_client_reloads_changed_certificate_files(config: ClusterConfig, tmp_path: Path) -> None:
    files = Files(config, tmp_path)
    async with running(config, shop(config).credentials):
        target = ClusterTarget(config.routers[0].grpc, tmp_path, 20.0, *files.shown, token=None)
        with target.connect() as server, server.build_client() as client:
            with pytest.raises(Fault, match="hung up"):
                await asyncio.to_thread(client.ledgers, timeout_s=0.5)
            files.put(shop(config))
            assert await asyncio.to_thread(client.ledgers)


@pytest.mark.long
async def test_cli_status_clients_reload_changed_certificate_files(config: ClusterConfig, tmp_path: Path) -> None:
    files, request = Files(config, tmp_path), DescribeClusterRequest()
    shown = ClusterTarget(None, tmp_path, 1.0, *files.shown, token=None).load_identity()

    def look_twice() -> None:
        with Server(config.routers[0].grpc, 1.0, shown) as server, DirectNodeClient(config, 1.0, shown) as nodes:
            with pytest.raises(EngineStopped):
                server.call(server.admin.DescribeCluster, request)
            with pytest.raises(EngineStopped):
                nodes.call("DescribeCluster", request)
            files.put(shop(config))
            with pytest.raises(EngineStopped):  # by the connection that there was
                server.call(server.admin.DescribeCluster, request)
            server.deadline_s = nodes._deadline_s = 20.0
            assert len(server.call(server.admin.DescribeCluster, request).groups) == 2
            assert len(nodes.call("DescribeCluster", request).groups) == 2

    async with running(config, shop(config).credentials):
        await asyncio.to_thread(look_twice)


@pytest.mark.long
@pytest.mark.parametrize(("shows", "said"), [(False, "requires TLS with a client certificate"), (True, "hung up")])
async def test_direct_node_client_explains_tls_failures(
    config: ClusterConfig, tmp_path: Path, shows: bool, said: str
) -> None:
    shown = (
        ClusterTarget(None, tmp_path, 1.0, *Files(config, tmp_path).shown, token=None).load_identity()
        if shows
        else None
    )

    def look() -> None:
        with DirectNodeClient(config, 0.05, shown) as nodes, pytest.raises(EngineStopped, match=said):
            nodes.call("DescribeCluster", DescribeClusterRequest(return_partial_success=True))

    async with running(config, shop(config).credentials):
        await asyncio.to_thread(look)


@pytest.mark.long
async def test_events_command_works_over_tls(config: ClusterConfig) -> None:
    known = shop(config)
    async with running(config, known.credentials) as cluster:
        (here,) = cluster.accounts(0)
        await cluster.node.make_accounts(here)
        options = [f"--{name}={path}" for name, path in zip(("ca", "cert", "key"), known, strict=True)]
        asked = ["events", "--server", config.routers[0].grpc, *options]
        done = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
        assert "CREATE_ACCOUNT" in done.output, done.exception


@pytest.mark.long
async def test_idle_connection_is_replaced_after_certificate_renewal(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postingengine.sending.endpoints.CERTIFICATE_POLL_INTERVAL_S", 0.01)
    ca, cert, key = shop(config)
    async with (
        running(config, shop(config).credentials),
        AsyncClient(config.routers[0].grpc, ca=ca, cert=cert, key=key) as client,
    ):
        assert await client.ledgers()
        server = client._get_loop_state().endpoints.current
        before = server._channel
        issue_certificates(ca.parent, config.cluster_id, build_client_specs(["shop"]), 1, renew=True)
        async with asyncio.timeout(20):
            while server._channel is before:
                await asyncio.sleep(0.01)
        assert await client.ledgers()
