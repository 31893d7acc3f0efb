"""Tests that a node serves its saved journal from any byte offset, and only to callers that request its group."""

from contextlib import closing
from pathlib import Path

import grpc
import pytest

from engine.core.settings_change import BecomeCluster, encode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest
from engine.rpc.faults import Reason, fault_from_status
from engine.settings.ledgers import CHANGE_LEDGERS
from engine.storage.archive.folder_target import FolderTarget
from engine.storage.archive.manifest import ArchivedGroup
from engine.storage.archive.writer import GroupArchiveWriter
from operations.common.connection import status_of
from postingengine.v1.admin_service_pb2 import MarkTimeRequest, ReadJournalRequest
from tests.support.clusters.running_node import CLUSTER_ID, cluster, identity, running_node, transfer
from tests.support.deadlines import fake_timeout

CALL_S = 30.0


@pytest.mark.long
async def test_backup_can_read_the_journal_from_any_byte_offset_up_to_its_sync_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(cluster(tmp_path)) as node:
        await node.make_accounts(identity(1), identity(2))
        for number in range(10, 30):
            await node.post(transfer(number, identity(1), identity(2)))
        here = {"cluster_id": CLUSTER_ID, "group": 0}
        mark = (await node.admin.MarkTime(MarkTimeRequest(**here), timeout=CALL_S)).log_index
        later = ReadJournalRequest(**here, until_log_index=mark + 1000, after_log_index=mark + 999, position=1 << 40)
        assert not (await node.admin.ReadJournal(later, timeout=fake_timeout(monkeypatch, 1))).blocks, (
            "it answers in time without what is to come"
        )
        whole = (await node.admin.ReadJournal(ReadJournalRequest(**here), timeout=CALL_S)).blocks
        for skip_bytes in (1, 127, 128, 1000, len(whole) - 1, len(whole)):
            part = await node.admin.ReadJournal(ReadJournalRequest(**here, skip_bytes=skip_bytes), timeout=CALL_S)
            assert part.blocks == whole[skip_bytes:]
        with closing(FolderTarget(tmp_path / "archive")) as target:
            writer = GroupArchiveWriter(tmp_path / "archive", target, ArchivedGroup(0))
            writer.add(whole)
            writer.close()
        assert writer.archived.log_index >= mark
        assert writer.cursor.skip_bytes == 0


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("wrong", [{"cluster_id": "1" * 32, "group": 0}, {"cluster_id": CLUSTER_ID, "group": 1}])
async def test_journal_rpcs_reject_a_wrong_cluster_or_group(tmp_path: Path, wrong: dict[str, object]) -> None:
    async with running_node(cluster(tmp_path)) as node:
        for call, request in (("MarkTime", MarkTimeRequest(**wrong)), ("ReadJournal", ReadJournalRequest(**wrong))):
            with pytest.raises(grpc.aio.AioRpcError) as failed:
                await getattr(node.admin, call)(request, timeout=CALL_S)
            fault = fault_from_status(status_of(failed.value))
            assert fault is not None
            assert fault.reason == Reason.CLUSTER_DIFFERS


async def test_rpc_cannot_change_the_id_of_a_running_cluster(tmp_path: Path) -> None:
    async with running_node(cluster(tmp_path)) as node:
        change = encode_change(BecomeCluster("1" * 32))
        request = ChangeLedgersRequest(cluster_id=CLUSTER_ID, group=0, change=change).SerializeToString()
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await node.channel.unary_unary(CHANGE_LEDGERS)(request, timeout=CALL_S)
        fault = fault_from_status(status_of(failed.value))
        assert fault is not None
        assert fault.reason == Reason.REQUEST_INVALID
