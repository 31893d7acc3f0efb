"""Tests that a router sends nothing to a server whose certificate is revoked, by gRPC or by the binary transport."""

import asyncio
import shutil
import sys
from pathlib import Path

import grpc
import msgspec
import pytest
from msgspec.structs import replace

from engine.config import OPERATOR, RouterConfig, SecurityConfig, load_config
from engine.rpc.sockets import open_channel
from engine.rpc.tls.certificates import client_name, load_security, node_name, router_name
from operations.local_cluster.certificates import revoke
from postingengine import AsyncClient
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from tests.support.clusters.running_cluster import routing, until
from tests.support.clusters.running_node import Node, cluster, identity, running_node, transfer
from tests.support.deadlines import fake_timeout
from tests.support.ports import free_address
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import Load
from tests.support.security.secure_cluster import secured, shop, shown_by


@pytest.mark.parametrize("has_link", [False, True])
async def test_running_router_stops_using_a_replica_after_its_revocation(
    tmp_path: Path, has_link: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = replace(cluster(tmp_path), routers=(RouterConfig(grpc=free_address()),))
    replica = replace(plain.groups[0].replicas[0], link=free_address() if has_link else None)
    config = secured(replace(plain, groups=(replace(plain.groups[0], replicas=(replica,)),)), tmp_path)
    folder = tmp_path / "certificates"
    # The holder of a stolen key has no revocation list.
    stolen = replace(config, security=SecurityConfig(folder=str(shutil.copytree(folder, tmp_path / "stolen"))))
    credentials, accounts = shop(config).credentials, (identity(1), identity(2))
    async with running_node(stolen, credentials=credentials) as node, routing(config, credentials) as running:
        security, links = running.router._security, running.router._directory.clients[0]._links
        await running.node.make_accounts(*accounts)
        revoke(folder, config.cluster_id, [node_name(0, "b")])
        security.reload_if_changed()
        assert await running.post(transfer(10, *accounts)) == [1], "another server's revocation changes nothing"
        await until(lambda: not has_link or links._links, "the binary transport has connected")

        revoke(folder, config.cluster_id, [node_name(0, "a")])
        security.reload_if_changed()
        with pytest.raises(grpc.aio.AioRpcError, match="has no leader that can be reached"):
            await running.node.post(transfer(11, *accounts), timeout=fake_timeout(monkeypatch, 1.5))
        stored = await node.posting.GetTransfers(GetTransfersRequest(ids=[identity(10), identity(11)]))
        assert [result.HasField("stored") for result in stored.transfers] == [True, False]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems keep the socket in a private folder")
async def test_tunnel_does_not_lend_its_certificate_to_another_process(tmp_path: Path) -> None:
    config = secured(replace(cluster(tmp_path), routers=(RouterConfig(grpc=free_address()),)), tmp_path)
    async with running_node(config, credentials=shop(config).credentials) as node:
        revoke(tmp_path / "certificates", config.cluster_id, [node_name(0, "b")])
        security = load_security(config, router_name(0))
        async with open_channel(node.address, security.channel_credentials) as channel:
            await Node(node.address, channel).answer()
            name = security.tunnels._targets[node.address].removeprefix("unix-abstract:")
            # A gRPC server speaks first, so an open tunnel would deliver bytes.
            program = f"import socket, sys; s = socket.socket(1); s.connect('\\0{name}'); sys.exit(len(s.recv(9)))"
            process = await asyncio.create_subprocess_exec(sys.executable, "-S", "-c", program)
            assert await process.wait() == 0
        security.tunnels.close()


@pytest.mark.long
async def test_real_processes_serve_and_fail_over_through_tunnels(tmp_path: Path) -> None:
    processes = Cluster(tmp_path)
    for replica in processes.config["groups"][0]["replicas"]:
        del replica["link"], replica["callers"]
    processes.path.write_bytes(msgspec.yaml.encode(processes.config | {"security": {}}))
    for option in ("--client=shop", "--revoke=client/shop"):
        assert run("certs", "--folder", str(tmp_path), option).returncode == 0
    ca, cert, key = shown_by(load_config(processes.path), client_name(OPERATOR))
    try:
        processes.start(*processes.nodes, *processes.routers)
        async with AsyncClient(processes.router, ca=ca, cert=cert, key=key) as client:
            load = Load(client)
            await load.begin()
            for name in processes.nodes:
                await load.go_on()
                processes.kill(name)
                await load.go_on()
                processes.start(name)
                await asyncio.to_thread(processes.until_serving, name)
            await load.end()
            assert (await client.balance(load.credit)).posted == len(load.results)
        assert processes.stop("router", *processes.nodes) == [0] * 4
        assert "Traceback" not in processes.outputs()
    finally:
        processes.close()
