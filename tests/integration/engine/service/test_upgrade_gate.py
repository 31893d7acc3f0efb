"""Tests how a group treats the processes of other releases."""

import asyncio
import time
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.core.format_pin import PIN_PREFIX
from engine.core.formats.log_record import NEWEST_VERSION, PREVIOUS_VERSION, read_parts
from engine.peer.v1.peer_service_pb2 import PART_KIND_STEPS, StepRequest, StepResponse
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.tcp_transport.frames import STEP
from engine.upgrade_gate import log_gate
from engine.upgrade_gate.levels import FORMAT_LEVEL, PREVIOUS_LEVEL
from operations.common.connection import Server
from operations.common.reversible_upgrade import find_router_problem
from postingengine import Outcome
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, MarkTimeRequest, NoteBackupRequest
from postingengine.v1.event_pb2 import KeepPlaceRequest
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest
from tests.release.log_entries import read_log_entries
from tests.support.clusters.running_node import CLUSTER_ID, Node, cluster, running_node


async def read_usable_level(node: Node) -> int:
    client, request = (
        GroupClient(0, [node.address]),
        StepRequest(cluster_id=CLUSTER_ID, parts=[{"kind": PART_KIND_STEPS}]),
    )
    try:
        return StepResponse.FromString(
            await client.call(STEP, request.SerializeToString(), time.monotonic() + 30)
        ).format_level
    finally:
        await client.close()


async def report_backup(node: Node, level: int) -> None:
    await node.admin.NoteBackup(NoteBackupRequest(cluster_id=CLUSTER_ID, format_level=level), timeout=30)


async def test_new_formats_are_disabled_until_a_backup_of_the_previous_release_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with running_node(cluster(tmp_path)) as node:
        assert await read_usable_level(node) == FORMAT_LEVEL
        await report_backup(node, PREVIOUS_LEVEL)
        assert await read_usable_level(node) == PREVIOUS_LEVEL
        await report_backup(node, PREVIOUS_LEVEL)
        monkeypatch.setattr(log_gate, "OUTDATED_BACKUP_S", 0.0)
        assert await read_usable_level(node) == FORMAT_LEVEL
    assert caplog.messages.count(log_gate.OUTDATED_BACKUP_MESSAGE) == 1


async def test_backup_of_the_previous_release_cannot_bring_back_the_old_rules_after_a_restart(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config) as node:
        await node.make_accounts(b"a" * 16)
    async with running_node(config) as node:
        with pytest.raises(grpc.aio.AioRpcError, match="this backup process is too old"):
            await report_backup(node, PREVIOUS_LEVEL)
        assert await read_usable_level(node) == FORMAT_LEVEL


async def test_pinned_group_writes_the_previous_version_although_it_encrypts_texts(tmp_path: Path) -> None:
    async def change_pin(action: str, **fields: object) -> None:
        name, action = f"{PIN_PREFIX}{PREVIOUS_LEVEL}", f"SUBSCRIPTION_ACTION_{action}"
        await node.posting.KeepPlace(
            KeepPlaceRequest(subscription=name, instance=b"i" * 16, action=action, **fields), timeout=30
        )

    async def create_account(number: int) -> None:
        account = {"id": bytes([number]) * 16, "ledger": 1, "description": "An encrypted text"}
        (result,) = (await node.posting.CreateAccounts(CreateAccountsRequest(accounts=[account]), timeout=30)).results
        assert result.outcome == Outcome.ACCOUNT_CREATED

    def read_newest_version() -> int:
        return max(read_parts(record)[0] for _, _, record in read_log_entries(next(tmp_path.rglob("log"))))

    config = cluster(tmp_path)
    async with running_node(config) as node:
        await change_pin("LEAVE", places=[{}])
        await create_account(1)
    async with running_node(config) as node:  # The restart has saved the text.
        await create_account(2)
        assert (await read_usable_level(node), read_newest_version()) == (PREVIOUS_LEVEL, PREVIOUS_VERSION)
        await change_pin("FORGET")
        await create_account(3)
        assert (await read_usable_level(node), read_newest_version()) == (FORMAT_LEVEL, NEWEST_VERSION)


async def test_backup_by_the_current_release_does_not_disable_new_formats(tmp_path: Path) -> None:
    async with running_node(cluster(tmp_path)) as node:
        arguments = ["backup", str(tmp_path / "archive"), "--server", node.address]
        result = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments)
        assert result.exit_code == 0, result.output
        assert await read_usable_level(node) == FORMAT_LEVEL


async def test_backup_before_the_previous_release_is_refused_and_holds_back_no_format(tmp_path: Path) -> None:
    async with running_node(cluster(tmp_path)) as node:
        await node.admin.MarkTime(request := MarkTimeRequest(cluster_id=CLUSTER_ID), timeout=30)
        for call in (lambda: report_backup(node, PREVIOUS_LEVEL - 1), lambda: node.admin.MarkTime(request, timeout=30)):
            with pytest.raises(grpc.aio.AioRpcError, match="this backup process is too old"):
                await call()
        assert await read_usable_level(node) == FORMAT_LEVEL


async def test_leader_deletes_only_a_pin_below_the_previous_release(tmp_path: Path) -> None:
    async def list_pins() -> list[str]:
        (group,) = (await node.admin.DescribeCluster(DescribeClusterRequest(), timeout=30)).groups
        return [cursor.subscription for cursor in group.subscriptions]

    names = [f"{PIN_PREFIX}{level}" for level in (PREVIOUS_LEVEL, PREVIOUS_LEVEL - 1)]
    async with running_node(cluster(tmp_path)) as node, asyncio.timeout(30):
        for name in names:
            fields = {"instance": b"i" * 16, "action": "SUBSCRIPTION_ACTION_LEAVE", "places": [{}]}
            await node.posting.KeepPlace(KeepPlaceRequest(subscription=name, **fields), timeout=30)
        while await list_pins() != names[:1]:
            await asyncio.sleep(0.05)


async def test_reflection_shows_whether_a_server_has_the_api_of_the_previous_release(tmp_path: Path) -> None:
    async with running_node(cluster(tmp_path)) as node:
        with Server(node.address, 30) as server:
            assert not await asyncio.to_thread(find_router_problem, server)
            assert await asyncio.to_thread(server.is_missing_symbol, "postingengine.v1.LaterRequest")
