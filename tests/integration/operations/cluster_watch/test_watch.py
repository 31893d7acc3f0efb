"""Tests repeated polling of a cluster's status while parts of the cluster stop and return."""

import asyncio
import socket
import threading
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import msgspec
import pytest

from engine.config import ClusterConfig
from engine.exit_codes import EngineStopped
from operations.cluster_watch import watch as scraping
from operations.cluster_watch import watch as watch_module
from operations.cluster_watch.metrics import counter_rate
from operations.cluster_watch.watch import open_poller
from operations.common.target import ClusterTarget
from operations.local_cluster.security import secure_cluster
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.clusters.running_cluster import CALL_S, routing, running, two_groups
from tests.support.clusters.running_node import Node, channel_to, running_node, write_cluster
from tests.support.ports import LOOPBACK


@pytest.fixture
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """People are not kept waiting; a busy machine may take its time."""
    monkeypatch.setattr(watch_module, "REQUEST_TIMEOUT_S", 8.0)
    monkeypatch.setattr(watch_module, "POLL_TIMEOUT_S", 30.0)
    monkeypatch.setattr(scraping, "SCRAPE_TIMEOUT_S", 8.0)


def target(folder: Path, server: str | None = None) -> ClusterTarget:
    return ClusterTarget(server, folder, 1.0, None, None, None, None)


async def wait_until_connected(address: str) -> None:
    """Wait until a server reaches both groups, because gRPC pauses after dialing a node that is not listening yet."""
    async with asyncio.timeout(CALL_S), channel_to(address, None) as channel:
        describe = Node(address, channel).admin.DescribeCluster
        while (await describe(DescribeClusterRequest(return_partial_success=True))).unreachable:
            await asyncio.sleep(0.02)


@pytest.mark.long
@pytest.mark.usefixtures("patience")
async def test_poll_keeps_the_last_metrics_of_a_down_group_and_still_reads_the_other(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    with open_poller(target(tmp_path)) as watch:
        async with AsyncExitStack() as other:
            await other.enter_async_context(running_node(config, group=1))
            async with running_node(config), routing(config) as cluster:
                (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
                await cluster.node.make_accounts(here, there)
                assert await cluster.post(cluster.pay(here, there, kind=TransferKind.TRANSFER_KIND_RESERVE)) == [1]
                whole = await asyncio.to_thread(watch.poll, hot_accounts_max=3, open_items_max=10)
                await other.aclose()
                part = await asyncio.to_thread(watch.poll, hot_accounts_max=3, open_items_max=10)
                with open_poller(target(tmp_path)) as later:
                    late = await asyncio.to_thread(later.poll)
    assert (whole.outage_messages, [one.leader for one in whole.groups]) == ([], ["a", "a"])
    assert whole.opened is not None
    assert [(one.groups, one.own.code) for one in whole.opened.holds] == [([0, 1], 0)], "listed by both, shown once"
    assert whole.heat is not None
    assert [one.group for one in whole.heat] == [0, 1]

    living, silent = part.groups
    assert (living.fault, living.replicas[0].fault) == ("", "")
    assert silent.fault.startswith("group 1 does not answer")
    assert (silent.leader, silent.accounts) == ("", whole.groups[1].accounts)
    assert (silent.heard_s or 0) > (living.heard_s or 0)
    assert silent.replicas[0].figures is None
    assert counter_rate(whole.groups[0].figures, living.figures, "journal_rows_total") is not None
    assert counter_rate(whole.groups[1].figures, silent.figures, "journal_rows_total") is None, "a gap"
    assert part.opened is not None
    assert (part.opened.missing, len(part.opened.holds)) == ((1,), 1)
    assert any("(last response " in one for one in part.outage_messages)
    assert late.groups[1].fault and late.groups[1].heard_s is not None, "a router heard it before this began to look"
    assert late.groups[1].replicas[0].said is not None


def test_slow_dns_lookup_does_not_delay_scraping_other_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    goes_on, waited, look = threading.Event(), list[bool](), socket.getaddrinfo

    def look_up(host: str, *asked: Any, **more: Any) -> Any:
        if host == "slow.example":
            waited.append(goes_on.wait(CALL_S))
        return look(LOOPBACK, *asked, **more)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with socket.create_server((LOOPBACK, 0)) as server:
        threading.Thread(target=_tell_metrics, args=(server,)).start()
        port = server.getsockname()[1]
        found = scraping.scrape([f"slow.example:{port}", f"quick.example:{port}"])
    assert (list(found), waited) == ([f"quick.example:{port}"], [])
    goes_on.set()


def _tell_metrics(server: socket.socket) -> None:
    connection, _ = server.accept()
    with connection:
        connection.recv(4096)
        connection.sendall(b"HTTP/1.0 200 OK\r\n\r\nposting_engine_is_leader 1\n")


@pytest.mark.long
async def test_poll_of_a_stopped_cluster_reports_a_fault_for_every_process(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    with open_poller(target(tmp_path)) as watch:
        seen = await asyncio.to_thread(watch.poll, hot_accounts_max=3, open_items_max=10)
    assert [(one.leader, one.accounts, one.heard_s) for one in seen.groups] == [("", None, None)] * 2
    assert [one.name for one in seen.processes if one.fault] == ["replica 0/a", "replica 1/a", "router 0"]
    assert seen.heat is None


@pytest.mark.usefixtures("patience")
async def test_poll_picks_up_groups_and_routers_added_to_cluster_yml(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(msgspec.structs.replace(config, groups=config.groups[:1], routers=()), tmp_path)
    async with running(config) as cluster:
        for address in (config.groups[0].replicas[0].grpc, cluster.node.address):
            await wait_until_connected(address)
        with open_poller(target(tmp_path)) as watch:
            before = await asyncio.to_thread(watch.poll)
            (tmp_path / "cluster.yml").write_text("groups: [")
            torn = await asyncio.to_thread(watch.poll)
            write_cluster(config, tmp_path)
            after = await asyncio.to_thread(watch.poll)
    for seen in (before, torn):
        assert [bool(one.fault) for one in seen.groups] == [False, True]
        assert "cluster.yml is missing group 1" in str(seen.outage_messages)
    assert (after.outage_messages, [one.leader for one in after.groups], len(after.routers)) == ([], ["a", "a"], 1)


@pytest.mark.long
def test_plaintext_poller_requests_a_restart_after_the_cluster_switches_to_tls(tmp_path: Path) -> None:
    path = write_cluster(two_groups(tmp_path), tmp_path)
    with open_poller(target(tmp_path)) as watch:
        watch.poll()
        secure_cluster(path)
        for _ in range(2):
            with pytest.raises(EngineStopped, match="now requires TLS: restart this command"):
                watch.poll()


@pytest.mark.usefixtures("patience")
async def test_poller_discovers_all_groups_from_one_server_address(tmp_path: Path) -> None:
    config: ClusterConfig = two_groups(tmp_path)
    async with running(config) as cluster:
        await wait_until_connected(cluster.node.address)
        with open_poller(target(tmp_path, cluster.node.address)) as watch:
            seen = await asyncio.to_thread(watch.poll)
    assert [one.figures is not None for one in seen.groups] == [True, True]
    assert (seen.outage_messages, seen.heat, seen.opened) == ([], None, None)
