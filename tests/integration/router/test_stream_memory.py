"""Tests that routers and replicas cut the responses of event streams to their share of memory, and lose no event."""

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest

from engine.rpc import stream_budget
from postingengine import AsyncClient, EventKind, Transfer
from router import group_events
from tests.support.clusters.running_cluster import running, two_groups

TRANSFER_COUNT = 300
METADATA = {"order": "x" * 480, "basket": "y" * 480}


@pytest.mark.parametrize("limited_server", ["router", "replica"])
async def test_responses_fit_a_share_that_changes_during_the_stream(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limited_server: str
) -> None:
    class SmallShare(stream_budget.StreamShare):
        bytes_max = 0

    module = "router.group_events" if limited_server == "router" else "engine.service.subscriptions.publisher"
    monkeypatch.setattr(f"{module}.StreamShare", SmallShare)
    SmallShare.bytes_max = 1  # One event must still fit.
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        payer, payee = cluster.accounts(0, 2)
        await cluster.node.make_accounts(payer, payee)
        transfers = [Transfer(payer, payee, 1 + index, 1, metadata=METADATA) for index in range(TRANSFER_COUNT)]
        (await client.post_batch(transfers)).results()
        amounts, sizes = list[int](), set[int]()
        async with asyncio.timeout(60), aclosing(client.event_batches(0, kinds=[EventKind.POST])) as batches:
            while len(amounts) < TRANSFER_COUNT:
                batch = await anext(batches)
                amounts += [event.amount for event in batch]
                sizes.add(len(batch))
                SmallShare.bytes_max = 10_000 if amounts else 1
    assert amounts == list(range(1, TRANSFER_COUNT + 1))
    assert 1 in sizes and max(sizes) * 1000 <= 10_000 * group_events.SHARE_TOLERANCE
