"""Tests that a group logs no runs while a backup of an earlier release is running."""

import asyncio
import time
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.core.formats.records import Kind
from engine.core.runs.request import NO_ROWS, NO_RUNS, RunRequest
from engine.rpc.faults import CallFailed
from engine.rpc.group_client import EPOCH_KEY, GroupClient, create_group_client
from engine.rpc.steps import ANY_PLACEMENT
from engine.rpc.tcp_transport.frames import POST_TRANSFERS
from engine.rpc.upgrade_gate import log_gate
from engine.rpc.upgrade_gate.rejections import means_runs_unsupported
from engine.rpc.wire.post_requests import SINGLE_RECORD_PREFIX
from postingengine.v1.admin_service_pb2 import NoteBackupRequest
from tests.support.clusters.running_node import CLUSTER_ID, Node, cluster, running_node
from tests.support.service.peer_groups import EPOCH, running, send_runs

SETTLEMENT = RunRequest(NO_ROWS, NO_RUNS, np.array([[0, 1, 1, 1 | 1 << 32]], np.uint64))
"""A valid request to group 0 that settles nothing."""


async def accepts_runs(node: Node) -> bool:
    client = GroupClient(0, [node.address])
    try:
        await send_runs(client, CLUSTER_ID, SETTLEMENT, ANY_PLACEMENT)
    except CallFailed as error:
        if means_runs_unsupported(error.fault):
            return False
        raise
    finally:
        await client.close()
    return True


async def report_as_earlier_release(node: Node) -> None:
    await node.admin.NoteBackup(NoteBackupRequest(cluster_id=CLUSTER_ID), timeout=30)


async def test_batched_cross_group_log_format_is_disabled_until_an_older_backup_tool_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with running_node(cluster(tmp_path)) as node:
        assert await accepts_runs(node)
        await report_as_earlier_release(node)
        assert not await accepts_runs(node)
        await report_as_earlier_release(node)
        monkeypatch.setattr(log_gate, "OUTDATED_BACKUP_S", 0.0)
        assert await accepts_runs(node)
    assert caplog.messages.count(log_gate.OUTDATED_BACKUP_MESSAGE) == 1


async def test_backup_by_the_current_release_does_not_disable_the_batched_cross_group_log_format(
    tmp_path: Path,
) -> None:
    async with running_node(cluster(tmp_path)) as node:
        arguments = ["backup", str(tmp_path / "archive"), "--server", node.address]
        result = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments)
        assert result.exit_code == 0, result.output
        assert await accepts_runs(node)


async def test_fast_path_refuses_a_reservation_adjustment_while_an_older_backup_tool_runs(tmp_path: Path) -> None:
    async with running(tmp_path) as groups:
        await groups.nodes[0].admin.NoteBackup(NoteBackupRequest(cluster_id=groups.config.cluster_id), timeout=30)
        post = groups.chain(1).rows
        adjustment = groups.chain(2, Kind.ADJUST, followed=post[:16]).rows
        request = SINGLE_RECORD_PREFIX + post + SINGLE_RECORD_PREFIX + adjustment  # Protobuf keeps the last value.
        client, metadata = create_group_client(groups.config, groups.config.groups[0]), ((EPOCH_KEY, str(EPOCH)),)
        try:
            for _ in range(3):  # Only calls on an established TCP connection take the short path.
                assert b"ADJUST" in await client.call(POST_TRANSFERS, request, time.monotonic() + 30, metadata)
        finally:
            await client.close()
