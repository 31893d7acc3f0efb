"""Tests that moving history loses nothing if replicas are killed or replaced, or if a real S3 server stalls."""

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from engine.exit_codes import ExitCode
from engine.failpoints import FAILPOINT_VARIABLE, Failpoint
from postingengine import Account, AsyncClient, new_id
from tests.support.clusters.running_cluster import until
from tests.support.ports import free_address
from tests.support.processes.backed_up_cluster import restored
from tests.support.processes.caller import Caller
from tests.support.processes.cluster import Cluster, run
from tests.support.servers.s3_server import BUCKET, CREDENTIALS, s3_server
from tests.support.storage.cold_history import (
    WAIT_S_MAX,
    enable_cold_history,
    list_metrics_addresses,
    read_metric,
    wait_for_metric,
)

pytestmark = pytest.mark.long
PAYER, PAYEE, REFERENCE = (bytes([number]) * 16 for number in (1, 2, 3))


@asynccontextmanager
async def posting(caller: Caller, batch: int = 2) -> AsyncIterator[None]:
    """Post transfers until the block exits."""
    stopped = asyncio.Event()
    load = asyncio.create_task(caller.post_until(stopped, tasks=1, batch=batch))
    try:
        yield
    finally:
        stopped.set()
        await load


async def post_more(caller: Caller, count: int, batch: int = 50) -> None:
    wanted = len(caller.books.acknowledged) + count
    async with posting(caller, batch):
        await until(lambda: len(caller.books.acknowledged) >= wanted, "the transfers are posted")


async def wait_for_indexed_views(metrics: list[str]) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while any([await read_metric(address, "read_models_lag_rows") for address in metrics]):
            await asyncio.sleep(0.05)


async def retry_oldest_transfers(caller: Caller) -> None:
    caller.books.unknown.update(list(caller.books.acknowledged.items())[:20])
    await caller.settle()


async def require_complete(cluster: Cluster, caller: Caller) -> None:
    """Retry the oldest transfers, compare the cluster with the caller's books, and verify every replica."""
    await retry_oldest_transfers(caller)
    assert await caller.differences() == []
    assert set(cluster.stop("router", *cluster.nodes)) == {0}, cluster.outputs()
    assert cluster.verify(cluster.nodes, CREDENTIALS) == []


async def test_sigkill_at_each_step_of_moving_history_to_cold_storage_loses_no_data(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path, replicas=1)) as cluster:
        cluster.start("a", "router")
        caller = Caller(cluster.router, seed=1)
        await caller.create_accounts()
        cluster.kill("a")
        enable_cold_history(cluster)
        async with posting(caller):
            for point in (point for point in Failpoint if point.startswith("cold")):
                cluster.start("a", environment={FAILPOINT_VARIABLE: f"{point}:2"})
                assert await asyncio.to_thread(cluster.running["a"].wait, WAIT_S_MAX) == -signal.SIGKILL
            cluster.start("a")
        await require_complete(cluster, caller)


async def test_cold_storage_loses_no_history_after_replica_failures_and_an_s3_stall(tmp_path: Path) -> None:
    limits = dict.fromkeys(("segment_bytes", "log_retained_bytes_min", "log_retained_bytes_max"), 1_400_000)
    with closing(Cluster(tmp_path / "cluster", limits=limits | {"log_retained_bytes_min": 1})) as cluster:
        address = free_address()
        enable_cold_history(cluster, location=f"s3://{BUCKET}/ledger", endpoint=f"http://{address}", move_rows_min=500)
        caller, metrics = Caller(cluster.router, seed=2), list_metrics_addresses(cluster)
        with s3_server(tmp_path / "s3", address) as server:
            cluster.start(*cluster.nodes, "router", environment=CREDENTIALS)
            await caller.create_accounts()
            await post_more(caller, 24_000, batch=500)
            await wait_for_metric(metrics, "cold_dropped_rows", 23_000)
            server.send_signal(signal.SIGSTOP)
            await post_more(caller, 1000)
            cluster.kill(leader := cluster.leader())
            await post_more(caller, 1000)
            shutil.rmtree(cluster.data_folder(leader))
            assert run("replace", "--config", str(cluster.path), "--replica", leader).returncode == 0
            cluster.start(leader, environment=CREDENTIALS)
            await until(lambda: "installed a snapshot" in cluster.output(leader), "the replica is replaced")
            await wait_for_indexed_views(metrics)
            server.send_signal(signal.SIGCONT)
            await wait_for_metric(metrics, "cold_dropped_rows", 25_000)
            await require_complete(cluster, caller)


async def test_new_group_and_backup_inherit_cold_storage_history_without_reading_it(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1)) as cluster:
        enable_cold_history(cluster, move_rows_min=100)
        cluster.start("a", "router")
        caller = Caller(cluster.router, seed=3)
        await caller.create_accounts()
        async with AsyncClient(cluster.router) as client:
            await client.create_accounts([Account(PAYER, ledger=1), Account(PAYEE, ledger=1)])
            await client.post(PAYER, PAYEE, 1, ledger=1, id=new_id(), reference=REFERENCE)
        await post_more(caller, 1000)
        await wait_for_metric(list_metrics_addresses(cluster), "cold_dropped_rows", 800)
        cluster.stop("a", "router")
        old_objects = sorted(cluster.folder.glob("cold/*/group-0/*.zst"))
        cluster.name_group(1, splits=0)
        enable_cold_history(cluster, move_rows_min=100)
        (cluster.folder / "cold").rename(cluster.folder / "unmounted")
        cluster.start(*cluster.nodes, "router")
        await until(lambda: "has taken over its accounts" in cluster.output("1a"), "the new group serves")
        backup = run("backup", "--server", cluster.router, str(tmp_path / "hot"), "--refer-to-cold")
        assert backup.returncode == 0 and "also needs the cold storage" in backup.stdout, backup.stderr
        (cluster.folder / "unmounted").rename(cluster.folder / "cold")
        async with AsyncClient(cluster.router) as client:
            assert len([found async for found in client.find_transfers(reference=REFERENCE)]) == 1
        copied_count = len(caller.books.acknowledged)
        await post_more(caller, 2000)
        await caller.settle()
        await wait_for_metric(list_metrics_addresses(cluster), "cold_dropped_rows", copied_count + 200)
        for name, *options in (["archive"], ["archive", "--complete"], ["hot"], ["later", "--refer-to-cold"]):
            backup = run("backup", "--server", cluster.router, str(tmp_path / name), *options)
            assert backup.returncode == 0, backup.stderr
        refused = run("backup", "--server", cluster.router, str(tmp_path / "hot"), "--complete")
        assert refused.returncode == ExitCode.REFUSED
        old_objects[0].write_bytes(old_objects[0].read_bytes()[:-1])
        for path in old_objects[1:]:
            path.unlink()
        repair = run("repair-cold", str(tmp_path / "archive"), "--config", str(cluster.path))
        assert repair.returncode == 0 and old_objects[0].name in repair.stdout, repair.stdout + repair.stderr
        assert (
            run("repair-cold", str(tmp_path / "hot"), "--config", str(cluster.path)).returncode == ExitCode.INCOMPLETE
        )
        await require_complete(cluster, caller)
    for name in ("hot", "later"):
        assert run("verify", str(tmp_path / name)).returncode == 0
        with restored(tmp_path / name, tmp_path / f"restored-{name}") as copy:
            caller.address = copy.router
            assert await caller.differences() == []
    shutil.rmtree(cluster.folder / "cold")
    with restored(tmp_path / "archive", tmp_path / "restored") as copy:
        caller.address = copy.router
        await retry_oldest_transfers(caller)
        assert await caller.differences() == []
