"""A store that approaches its size limit says so in time, and the documented remedy works."""

import asyncio
import itertools
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.service.store_size import StoreSizeWatch
from tests.night import advised
from tests.ports import free_address
from tests.running_node import cluster, identity, running_node, transfer
from tests.unit.test_node_metrics import figures, with_metrics

ALICE, BOB = identity(1), identity(2)
LIMIT_BYTES = 8 << 20
BATCH_ROWS = 1000


@pytest.mark.parametrize("environment", ["store", "views"])
async def test_a_warning_is_logged_once_when_a_file_passes_80_percent(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, environment: str
) -> None:
    (tmp_path / environment).mkdir()
    watch = StoreSizeWatch(tmp_path, limit_bytes=1000)
    for size_bytes, warnings in ((800, 0), (810, 1), (900, 1)):
        (tmp_path / environment / "data.mdb").write_bytes(bytes(size_bytes))
        await watch.poll()
        assert len(caplog.messages) == warnings
    assert "81% of its limit" in caplog.text
    assert "raise `store_map_bytes_max`" in caplog.text


@pytest.mark.long
async def test_metrics_announce_a_full_store_and_a_higher_limit_repairs_it(tmp_path: Path) -> None:
    address, ids = free_address(), itertools.count(100)

    async def metric(name: str) -> float:
        return (await figures(address))[(f"posting_engine_{name}",)]

    async with running_node(with_metrics(cluster(tmp_path, store_map_bytes_max=LIMIT_BYTES), address)) as node:
        await node.make_accounts(ALICE, BOB)
        assert await metric("store_limit_bytes") == LIMIT_BYTES
        assert await metric("store_nearly_full") == 0
        async with asyncio.timeout(240):
            while await metric("store_used_bytes") < 0.8 * LIMIT_BYTES:
                await node.post(*(transfer(next(ids), ALICE, BOB) for _ in range(BATCH_ROWS)))
                await asyncio.sleep(0.1)
            with pytest.raises(grpc.aio.AioRpcError, match="store_map_bytes_max"):
                while True:
                    await node.post(*(transfer(next(ids), ALICE, BOB) for _ in range(BATCH_ROWS // 10)))
                    await asyncio.sleep(0.1)
        assert await metric("store_nearly_full") == 1
        command = [*advised("StoreFull", "StoreFilling"), "--server", node.address]
        assert "store_map_bytes_max" in (await asyncio.to_thread(CliRunner().invoke, posting_engine, command)).output

    async with running_node(with_metrics(cluster(tmp_path, store_map_bytes_max=8 * LIMIT_BYTES), address)) as node:
        await node.post(transfer(next(ids), ALICE, BOB))
        assert await metric("store_nearly_full") == 0
