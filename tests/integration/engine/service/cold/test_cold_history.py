"""Tests what callers see of a running cluster whose history is cold, while cold storage works and while it does not."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import msgspec
import numpy as np
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import ClusterConfig, ColdHistoryConfig
from engine.core.formats.records import RECORD_DTYPE, Kind, as_words
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import Reason, fault_from_rpc_error, fault_from_status
from engine.service import node as node_module
from engine.service.applying.applier import Applier
from engine.service.cold import mover
from engine.service.pipeline import thawing
from engine.service.pipeline.kinds import TRANSFERS
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.storage.cold import chunks, cold_storage, moves
from engine.storage.cold.records import ThawPiece
from engine.storage.saver import SaveBatch
from engine.storage.views.views import Views
from postingengine import AsyncClient
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, ListEntriesRequest, PostTransfersRequest
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.clusters.running_cluster import routing, running, two_groups, until
from tests.support.clusters.running_node import Node, cluster, identity, running_node, transfer
from tests.support.manual.runbook import advised
from tests.support.storage.cold_history import (
    EAGER,
    WAIT_S_MAX,
    Behavior,
    MemoryObjects,
    delete_id_checks,
    read_metric,
    wait_for_metric,
)

ALICE, BOB = identity(1), identity(2)
OLD = transfer(10, ALICE, BOB, 70)


class ColdSite:
    """The object store of a test's nodes, and their replicas."""

    def __init__(self) -> None:
        self.objects, self.replicas = MemoryObjects(), list[Replica]()
        self.readers: dict[int, StatementReader] = {}

    async def until_runs_moved(self) -> None:
        """Wait until no replica has a view run left that may move."""

        def pack(views: Views) -> object:
            return views.indexer.pack_droppable_run("unused")

        await until(lambda: not any(reader.run_on_views(pack) for reader in self.readers.values()), "the runs move")

    async def until_dropped(self) -> None:
        """Wait until only the last journal row of each replica is hot."""
        machines = [replica.machine for replica in self.replicas]
        await until(
            lambda: all(
                machine.store.cold.hot_start.position + 1 == machine.ledger_state.next_position for machine in machines
            ),
            "the history is dropped",
        )

    @asynccontextmanager
    async def node_with_old_transfer(self, folder: Path, behavior: Behavior, **settings: Any) -> AsyncIterator[Node]:
        """Make `OLD` cold, and restart the node with empty caches while cold storage shows `behavior`."""
        async with running_node(with_cold(cluster(folder))) as node:
            await post_old_transfer(node)
            await self.until_dropped()
        self.objects.behavior = behavior
        async with running_node(with_cold(cluster(folder), hot_days=1, **settings)) as node:
            yield node


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> ColdSite:
    site = ColdSite()

    def build_mover(replica: Replica, statements: Any) -> Any:
        site.replicas = [other for other in site.replicas if other.identity.group != replica.identity.group] + [replica]
        site.readers[replica.identity.group] = statements
        return mover.build_history_mover(replica, statements)

    monkeypatch.setattr(cold_storage, "open_object_store", lambda _, **__: site.objects)
    monkeypatch.setattr(node_module, "build_history_mover", build_mover)
    monkeypatch.setattr(mover, "POLL_INTERVAL_S", 0.02)
    return site


def with_cold(config: ClusterConfig, **settings: Any) -> ClusterConfig:
    return msgspec.structs.replace(config, cold_history=ColdHistoryConfig("memory", **EAGER | settings))


async def post_old_transfer(node: Node) -> None:
    await node.make_accounts(ALICE, BOB)
    await node.post(OLD)
    await node.post(transfer(11, ALICE, BOB))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("behavior", ["fails", "stalls", "lies", "forgets"])
async def test_cold_storage_outage_fails_only_requests_for_archived_transfers(
    site: ColdSite, tmp_path: Path, behavior: Behavior
) -> None:
    async with site.node_with_old_transfer(tmp_path, behavior, read_timeout_ms=500) as node:
        for request in (
            lambda: node.post(OLD),
            lambda: node.post(transfer(12, ALICE, BOB, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=OLD.id)),
            lambda: node.posting.GetTransfers(GetTransfersRequest(ids=[OLD.id])),
            lambda: node.posting.ListEntries(ListEntriesRequest(account=BOB)),
        ):
            with pytest.raises(grpc.aio.AioRpcError) as failure:
                await request()
            fault = fault_from_rpc_error(failure.value)
            assert fault and fault.reason == Reason.COLD_HISTORY_UNAVAILABLE and ".zst" in fault.message
        shared = PostTransfersRequest(transfers=[OLD, transfer(13, ALICE, BOB), transfer(11, ALICE, BOB)], shared=True)
        cold, *hot = (await node.posting.PostTransfers(shared)).results
        assert (fault := fault_from_status(cold.fault)) and fault.reason == Reason.COLD_HISTORY_UNAVAILABLE
        assert [(result.outcome, result.replayed) for result in hot] == [
            (Outcome.POSTED, False),
            (Outcome.POSTED, True),
        ]
        assert [result.replayed for result in await node.make_accounts(ALICE)] == [True]
        async with AsyncClient(node.address) as client:
            assert (await client.account(BOB)).ledger == 1
            retry = asyncio.ensure_future(client.post(ALICE, BOB, 70, ledger=1, id=OLD.id, timeout_s=WAIT_S_MAX))
            reads = site.objects.reads
            await until(lambda: site.objects.reads > reads, "the retry reaches cold storage")
            site.objects.repair()
            assert (await retry).replayed
            assert (await client.balance(BOB)).credits_posted == 72


@pytest.mark.long
async def test_replica_backfills_id_checksums_for_history_archived_by_an_earlier_build(
    site: ColdSite, tmp_path: Path
) -> None:
    async with site.node_with_old_transfer(tmp_path, "works"):
        machine = site.replicas[0].machine
        site.objects.behavior = "fails"
        await site.replicas[0].applier.run(partial(delete_id_checks, machine))
    async with running_node(with_cold(cluster(tmp_path), hot_days=1)) as node:
        catalog = site.replicas[0].machine.store.cold
        assert catalog.find_unchecked_end() == catalog.hot_start.position > 0
        site.objects.repair()
        await until(lambda: not catalog.find_unchecked_end(), "all dropped rows have id checks")
        assert (await node.post(OLD))[0].replayed


@pytest.mark.long
async def test_new_payments_are_not_blocked_by_requests_waiting_for_cold_storage(
    site: ColdSite, tmp_path: Path
) -> None:
    async with site.node_with_old_transfer(tmp_path, "stalls", read_timeout_ms=60_000) as node:
        reads = site.objects.reads
        waiting = asyncio.gather(node.post(OLD), node.posting.GetTransfers(GetTransfersRequest(ids=[OLD.id])))
        await until(lambda: site.objects.reads >= reads + 2, "both requests reach cold storage")
        assert (await node.post(transfer(12, ALICE, BOB)))[0].outcome == Outcome.POSTED
        assert not waiting.done()
        site.objects.repair()
        (retry,), lookup = await waiting
        assert retry.replayed and lookup.transfers[0].stored.transfer.amount.low == 70


@pytest.mark.long
async def test_local_copy_of_archived_history_is_kept_until_an_in_flight_retry_is_logged(
    site: ColdSite, tmp_path: Path
) -> None:
    site.objects.behavior = "stalls"
    async with running_node(with_cold(cluster(tmp_path))) as node:
        await post_old_transfer(node)
        pipeline, catalog = site.replicas[0].pipeline, site.replicas[0].machine.store.cold
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pipeline, "_is_due", lambda queue, _: queue.kind is not TRANSFERS)
            retry = asyncio.create_task(node.post(OLD))
            await until(lambda: pipeline.queues[TRANSFERS].waiting_bytes > 0, "the retry is queued")
            site.objects.repair()
            await until(lambda: catalog.saved_state.end.position == 4, "the move is saved")
            assert not catalog.state.released.position
        pipeline.wake(at_once=False)
        assert (await retry)[0].replayed
        await site.until_dropped()


@pytest.mark.long
async def test_stalled_deletion_of_archived_local_history_raises_an_alert_and_completes_later(
    site: ColdSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk_responds, write = threading.Event(), SaveBatch.write

    def stall_drop(batch: SaveBatch) -> None:
        if batch.store.cold.saving_drop is not None:
            disk_responds.wait()
        write(batch)

    monkeypatch.setattr(SaveBatch, "write", stall_drop)
    monkeypatch.setattr(mover, "DROP_SAVE_S_MAX", 0.1)
    async with running_node(with_cold(cluster(tmp_path))) as node:
        storage = site.replicas[0].machine.store.cold_storage
        assert storage is not None
        try:
            await post_old_transfer(node)
            await until(lambda: "the store was not saved within" in str(storage.problems), "the stall is reported")
        finally:
            disk_responds.set()
        await site.until_dropped()
        await until(lambda: not storage.problems, "the alert ends")
        assert (await node.post(OLD))[0].replayed


async def test_broken_cold_storage_is_reported_before_any_history_is_old_enough_to_archive(
    site: ColdSite, tmp_path: Path
) -> None:
    site.objects.behavior = "fails"
    async with running_node(with_cold(cluster(tmp_path), hot_days=35)):
        storage = site.replicas[0].machine.store.cold_storage
        assert storage is not None
        await until(lambda: "503 Slow Down" in str(storage.list_problems()), "the failure is reported")
        site.objects.repair()
        await until(lambda: not storage.list_problems(), "the test succeeds")
        assert [Path(name).name for name in site.objects.objects] == ["probe-a.txt"]


@pytest.mark.long
async def test_archiving_pauses_if_cold_storage_is_missing_previously_archived_history(
    site: ColdSite, tmp_path: Path
) -> None:
    async with running_node(with_cold(cluster(tmp_path))) as node:
        await post_old_transfer(node)
        await site.until_dropped()
        await site.until_runs_moved()
        earlier_objects, site.objects.objects = site.objects.objects, {}
        await node.post(transfer(12, ALICE, BOB))
        storage = site.replicas[0].machine.store.cold_storage
        await until(lambda: "is missing" in str(storage and storage.problems), "the move is delayed")
        assert not site.objects.list_history()
        site.objects.objects = earlier_objects
        await site.until_dropped()


@pytest.fixture
async def undropped_history(site, tmp_path, monkeypatch):
    """Leave a folder in which `OLD` is cold but still on the replica, as after a restore, and lose cold storage."""
    monkeypatch.setattr(mover, "list_droppable_chunks", lambda _: [])
    async with running_node(with_cold(cluster(tmp_path))) as node:
        await post_old_transfer(node)
        await until(lambda: site.replicas[0].machine.store.cold.state.released.position == 4, "the rows are released")
    site.objects.behavior = "forgets"


@pytest.mark.quick_cases(1)
@pytest.mark.usefixtures("undropped_history")
@pytest.mark.parametrize("has_section", [False, True])
@pytest.mark.parametrize("compression_level", [chunks.COMPRESSION_LEVEL, -50])
async def test_leader_rehydrates_archived_history_from_its_local_journal_copy(
    site, tmp_path, monkeypatch, has_section, compression_level
):
    monkeypatch.setattr(chunks, "COMPRESSION_LEVEL", compression_level)
    async with running_node(with_cold(cluster(tmp_path)) if has_section else cluster(tmp_path)) as node:
        assert (await node.post(OLD))[0].replayed
        reversal = transfer(12, ALICE, BOB, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=OLD.id)
        assert (await node.post(reversal))[0].outcome == Outcome.POSTED
        catalog = site.replicas[0].machine.store.cold
        chunk = catalog.find_chunk(3)
        stored = site.objects.objects[chunk.name][chunk.offset : chunk.offset + chunk.size]
        assert chunks.UnpackedChunk(catalog.read_thawed(chunk)).span.data == chunks.UnpackedChunk(stored).span.data


@pytest.mark.usefixtures("undropped_history")
async def test_leader_without_cold_storage_config_evicts_rehydrated_history_at_the_size_limit(
    site, tmp_path, monkeypatch
):
    monkeypatch.setattr(thawing, "THAWED_BYTES_MAX", 1)
    async with running_node(cluster(tmp_path)) as node, AsyncClient(node.address) as client:
        await site.replicas[0].pipeline.thawer.log_change(ThawPiece(bytes(32), 0, b"another chunk"))
        assert (await client.post(ALICE, BOB, 70, ledger=1, id=OLD.id, timeout_s=WAIT_S_MAX)).replayed


@pytest.mark.long
@pytest.mark.usefixtures("undropped_history")
async def test_leader_without_cold_storage_config_rejects_a_request_it_cannot_load_history_for(tmp_path, monkeypatch):
    monkeypatch.setattr(chunks, "COMPRESSION_LEVEL", -50)
    monkeypatch.setattr(moves, "PIECE_BYTES", 16)
    async with running_node(cluster(tmp_path)) as node:
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            await node.post(OLD)
        fault = fault_from_rpc_error(failure.value)
        assert fault and fault.reason == Reason.COLD_HISTORY_UNAVAILABLE and "no `cold_history`" in fault.message
        assert (await node.post(transfer(12, ALICE, BOB)))[0].outcome == Outcome.POSTED


@pytest.mark.long
async def test_recent_history_moves_to_cold_storage_only_beyond_the_local_row_limit(
    site: ColdSite, tmp_path: Path
) -> None:
    async with running_node(with_cold(cluster(tmp_path), hot_days=1, hot_rows_max=2)) as node:
        await post_old_transfer(node)
        catalog = site.replicas[0].machine.store.cold
        await until(lambda: catalog.hot_start.position >= 3, "the accounts are dropped")
        assert catalog.state.end.position == 3


@pytest.mark.long
async def test_two_group_cluster_gives_the_same_responses_after_history_moves_to_cold_storage(
    site: ColdSite, tmp_path: Path
) -> None:
    async def read_all(client: AsyncClient) -> list[Any]:
        return [
            [*await client.transfers([payment.id for payment in payments])],
            [(await client.history(payment.id)).events for payment in payments],
            [[entry async for entry in client.statement(account)] for account in accounts],
            [found async for found in client.find_transfers(account=near)],
            [found async for found in client.find_transfers(reference=identity(7))],
            await site_cluster.command("events", "--json"),
            await site_cluster.command("settings", "--json"),
        ]

    config = two_groups(tmp_path)
    async with running(config) as site_cluster, AsyncClient(site_cluster.node.address) as client:
        payer, near, far, other = accounts = [*site_cluster.accounts(0, 2), *site_cluster.accounts(1, 2)]
        await site_cluster.node.make_accounts(*accounts)
        payments = [
            site_cluster.pay(payer, payee, 50, kind=kind, reference=identity(7))
            for kind in (TransferKind.TRANSFER_KIND_POST, TransferKind.TRANSFER_KIND_RESERVE)
            for payee in (near, far)
        ]
        await site_cluster.post(*payments)
        await client.balances(accounts)
        await site_cluster.post(site_cluster.pay(payer, near), site_cluster.pay(far, other))
        expected = await read_all(client)
    async with running(with_cold(config)) as site_cluster, AsyncClient(site_cluster.node.address) as client:
        await site.until_dropped()
        assert await read_all(client) == expected
        assert all(result.replayed for result in await site_cluster.node.post(*payments))
        for payment in payments:
            follow = client.reverse if payment.kind == TransferKind.TRANSFER_KIND_POST else client.commit
            assert (await follow(payment.id, payer, payment.credit_account, 20, ledger=1)).posted
        assert await site_cluster.balance(payer) == -101


async def test_background_scrub_reports_cold_storage_corruption_until_it_is_repaired(
    site: ColdSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mover, "SCRUB_INTERVAL_S", 0.02)
    async with running(with_cold(two_groups(tmp_path))) as site_cluster:
        await site_cluster.node.make_accounts(*site_cluster.accounts(1))
        await site.until_dropped()
        site.objects.behavior, address = "lies", str(site_cluster.config.groups[1].replicas[0].metrics)
        await wait_for_metric([address], "cold_failing", 1)
        assert await read_metric(address, "cold_damaged_objects") == 1
        assert min(site.objects.list_history()) in await site_cluster.command(
            *advised("ColdStorageFailing", "ColdHistoryDamaged")
        )
        site.objects.repair()
        storage = site.replicas[1].machine.store.cold_storage
        await until(lambda: storage is not None and not (storage.problems or storage.damaged_chunks), "the alerts end")


async def test_read_models_move_to_cold_storage_after_verification_and_are_rebuilt_if_corrupted(
    site: ColdSite, tmp_path: Path
) -> None:
    def list_view_objects() -> list[str]:
        return [name for name in site.objects.objects if "/views/" in name]

    async def read_amounts() -> list[int]:
        response = await node.posting.ListEntries(ListEntriesRequest(account=BOB))
        return [entry.amount.low for entry in response.entries]

    async with running_node(with_cold(cluster(tmp_path))) as node:
        site.objects.garbled_folder, storage = "/views/", site.replicas[0].machine.store.cold_storage
        assert storage is not None
        await post_old_transfer(node)
        await site.until_dropped()
        await node.post(transfer(12, ALICE, BOB))
        await until(lambda: "differs from the data just written" in str(storage.problems), "the read back fails")
        assert await read_amounts() == [70, 1, 1]
        site.objects.garbled_folder = None
        await site.until_runs_moved()
        del site.objects.objects[name := min(list_view_objects())]
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            await read_amounts()
        fault = fault_from_rpc_error(failure.value)
        assert fault and fault.reason == Reason.COLD_HISTORY_UNAVAILABLE and name in fault.message
        await until(lambda: name in site.objects.objects and not storage.damaged_chunks, "the object is rebuilt")
        assert await read_amounts() == [70, 1, 1]


@pytest.mark.long
async def test_only_plain_transfers_with_new_ids_skip_the_cold_storage_lookup(site: ColdSite, tmp_path: Path) -> None:
    def may_need_thaw(number: int, kind: Kind = Kind.POST) -> bool:
        row = np.zeros(1, RECORD_DTYPE)
        row["id"], row["kind"], row["followed"] = identity(number), kind, OLD.id if kind != Kind.POST else bytes(16)
        return replica.pipeline.thawer.may_need_chunks(as_words(row.tobytes()))

    def check_and_deliver(inline: Applier, results: Any) -> None:
        if inline._unpacked is not None:
            passed_while_unpacked.append(not may_need_thaw(12))
        deliver(inline, results)

    deliver, passed_while_unpacked = Applier._deliver_inline, list[bool]()
    async with site.node_with_old_transfer(tmp_path, "fails") as node:
        replica = site.replicas[0]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Applier, "_deliver_inline", check_and_deliver)
            patch.setattr(replica.machine, "begin_apply_small", lambda *_: None)  # That path packs at once.
            for number in range(20, 60, 2):
                await node.post(transfer(number, ALICE, BOB), transfer(number + 1, ALICE, BOB))
        assert any(passed_while_unpacked)
        await until(lambda: not may_need_thaw(12), "the apply thread is idle")
        assert may_need_thaw(10) and may_need_thaw(21) and may_need_thaw(12, Kind.REVERSE)


@pytest.mark.long
async def test_overdue_reservation_in_unreachable_cold_storage_does_not_delay_other_expiries(
    site: ColdSite, tmp_path: Path
) -> None:
    config, reserve, offset_ns = two_groups(tmp_path), TransferKind.TRANSFER_KIND_RESERVE, [0]

    def count_open() -> int:
        return sum(replica.machine.ledger_state.open_reservation_count for replica in site.replicas)

    def clock_ns() -> int:
        return time.time_ns() + offset_ns[0]

    async with running(with_cold(config)) as site_cluster:
        payer, near, far, other = accounts = [*site_cluster.accounts(0, 2), *site_cluster.accounts(1, 2)]
        await site_cluster.node.make_accounts(*accounts)
        await site_cluster.post(transfer(1, payer, far, kind=reserve, timeout_s=600))
        await until(lambda: count_open() == 2, "both groups have the reservation")
        await site_cluster.post(transfer(2, payer, near), transfer(3, far, other))
        await site.until_dropped()
    site.objects.behavior, config = "fails", with_cold(config, hot_days=1)
    async with (
        running_node(config, clock_ns=clock_ns),
        running_node(config, group=1, clock_ns=clock_ns),
        routing(config) as site_cluster,
    ):
        await site_cluster.post(transfer(4, near, other, kind=reserve, timeout_s=600))
        await until(lambda: count_open() == 4, "both groups have both reservations")
        offset_ns[0] = 700 * 10**9
        await until(lambda: count_open() == 1, "only the participant's cold reservation is left")
        site.objects.repair()
        await until(lambda: not count_open(), "the cold reservation expires")


@pytest.mark.long
async def test_transfer_in_unreachable_cold_storage_is_reported_as_unavailable_not_missing(
    site: ColdSite, tmp_path: Path
) -> None:
    config = two_groups(tmp_path)
    async with running(with_cold(config)) as site_cluster:
        payer, payee = site_cluster.accounts(1, 2)
        await site_cluster.node.make_accounts(payer, payee)
        for number in (1, 2):
            await site_cluster.post(transfer(number, payer, payee))
        await site.until_dropped()
    site.objects.behavior = "fails"
    async with running(with_cold(config)) as site_cluster:
        arguments = ["transfer", identity(1).hex(), "--server", site_cluster.node.address]
        error = (await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments)).exception
        arguments[:2] = "transfers", "--account", payer.hex()
        search = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments)
    assert search.exception.code is ExitCode.INCOMPLETE and "cold storage" in search.stderr
    assert isinstance(error, EngineStopped) and error.code is ExitCode.INCOMPLETE and "cold storage" in str(error)


@pytest.mark.long
async def test_cross_group_balance_read_does_not_need_cold_storage(site: ColdSite, tmp_path: Path) -> None:
    config = with_cold(two_groups(tmp_path))
    async with running(config) as site_cluster:
        payer, near, far, other = accounts = [*site_cluster.accounts(0, 2), *site_cluster.accounts(1, 2)]
        await site_cluster.node.make_accounts(*accounts)
        for number in (1, 3):
            await site_cluster.post(transfer(number, payer, near), transfer(number + 1, far, other))
        await site.until_dropped()
    site.objects.behavior = "fails"
    async with running(config) as site_cluster, AsyncClient(site_cluster.node.address) as client:
        for _ in range(5):
            assert [balance and balance.credits_posted for balance in await client.balances(accounts)] == [0, 2, 0, 2]
