"""Tests that a backup of a running node resumes from the previous backup, or explains why it cannot."""

import asyncio
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import CallFailed, overloaded
from engine.service.api.journal import JournalServicer
from postingengine.v1.admin_service_pb2 import MarkTimeRequest
from tests.support.clusters.running_node import CLUSTER_ID, Node, cluster, identity, running_node, transfer

BANK, ALICE = identity(0xBA27), identity(0xA11CE)


async def back_up(node: Node, archive: Path) -> Result:
    arguments = ["backup", str(archive), "--server", node.address]
    return await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("later", ["fewer records", "more rows", "fewer rows"])
async def test_backup_fails_if_the_cluster_was_reset_to_an_earlier_state(tmp_path: Path, later: str) -> None:
    config, archive = cluster(tmp_path), tmp_path / "archive"
    data, copy = Path(config.groups[0].replicas[0].folder), tmp_path / "copy"
    async with running_node(config) as node:
        await node.make_accounts(BANK, ALICE)
    shutil.copytree(data, copy)
    async with running_node(config) as node:
        for number in range(1, 5):
            await node.post(transfer(number, BANK, ALICE))
        done = await back_up(node, archive)
        assert done.exit_code == 0, done.output
    shutil.rmtree(data)
    copy.rename(data)
    async with running_node(config) as node:
        if later == "more rows":
            await node.post(*(transfer(number, BANK, ALICE) for number in range(10, 20)))
        for _ in range(0 if later == "fewer records" else 20):
            await node.admin.MarkTime(MarkTimeRequest(cluster_id=CLUSTER_ID, group=0), timeout=10)
        told = await back_up(node, archive)
    assert isinstance(told.exception, EngineStopped) and told.exception.code is ExitCode.CLUSTER_MISMATCH, told
    assert "the cluster was reset to an earlier state, so begin a new archive" in str(told.exception)


async def test_backup_waits_for_a_leader_that_is_overloaded_at_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults, mark_time = [overloaded("too many calls")] * 2, JournalServicer.MarkTime

    async def reject_at_first(*arguments):
        if faults:
            raise CallFailed(faults.pop())
        return await mark_time(*arguments)

    monkeypatch.setattr(JournalServicer, "MarkTime", reject_at_first)
    async with running_node(cluster(tmp_path)) as node:
        result = await back_up(node, tmp_path / "archive")
    assert (result.exit_code, faults) == (0, []), result.output
