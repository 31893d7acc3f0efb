"""Tests requests and responses that exceed one frame of the binary transport, as those with much metadata do."""

import logging
from pathlib import Path

import pytest

from engine.rpc.tcp_transport.frames import FRAME_BYTES_MAX
from postingengine import Account, AsyncClient, Transfer
from tests.support.clusters.running_cluster import running, two_groups

WAIT_S_MAX = 60.0
METADATA_BYTES = 1000
TRANSFERS = FRAME_BYTES_MAX // METADATA_BYTES + 1


@pytest.mark.long
async def test_batches_and_result_pages_larger_than_one_transport_frame_arrive_intact(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = two_groups(tmp_path)
    async with running(config) as cluster, AsyncClient(config.routers[0].grpc, timeout_s=WAIT_S_MAX) as client:
        payer, shop = cluster.accounts(0, 2)
        await client.create_accounts([Account(payer, 1), Account(shop, 1)])
        for _ in range(10):  # The router opens its connections in the background.
            await client.post(shop, payer, 1, ledger=1)
            await client.account(shop)
        half = METADATA_BYTES // 2
        sent = [Transfer(payer, shop, 1, 1, metadata={"a": f"{n:0{half}}", "b": "x" * half}) for n in range(TRANSFERS)]
        with caplog.at_level(logging.WARNING):
            assert all(result.posted for result in (await client.post_batch(sent)).results())
        assert "over the limit" not in caplog.text
        stored = await client.transfers([transfer.id for transfer in sent])
        assert [record and record.transfer.metadata for record in stored] == [transfer.metadata for transfer in sent]
