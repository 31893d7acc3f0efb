"""Tests that with `unique_ids`, both clients look up a posted transfer at the leaders, without a router."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from postingengine import AsyncClient, Client, id_of_name
from postingengine.sending import direct, stream
from router.reading.short_lookups import ShortLookups
from tests.support.clusters.running_cluster import CALL_S, running, two_groups
from tests.support.ports import free_address


@pytest.mark.long
@pytest.mark.parametrize("client_type", [Client, AsyncClient])
async def test_lookup_follows_a_claim_to_the_coordinators_leader(client_type, tmp_path: Path, monkeypatch) -> None:
    for module in direct, stream:
        monkeypatch.setattr(module, "LEADER_RESPONSE_S_MAX", CALL_S)
    routed_reads, start = [], ShortLookups.start
    monkeypatch.setattr(ShortLookups, "start", lambda *arguments: routed_reads.append(start(*arguments)))
    config = two_groups(tmp_path)
    groups = [replace(group, replicas=(replace(group.replicas[0], callers=free_address()),)) for group in config.groups]
    async with running(replace(config, groups=tuple(groups), unique_ids=True)) as cluster:
        (payer, near), (far,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
        await cluster.node.make_accounts(payer, near, far)
        await cluster.router._directory.refresh()
        client = client_type(cluster.node.address, timeout_s=CALL_S)

        async def call(method: str, *arguments, **options):
            result = await asyncio.to_thread(getattr(client, method), *arguments, **options)
            return await result if client_type is AsyncClient else result

        amounts = {id_of_name(f"order {amount}"): amount for amount in range(1, 25)}
        for transfer_id, amount in amounts.items():
            assert (await call("post", payer, (near, far)[amount % 2], amount, ledger=1, id=transfer_id)).posted
        async with asyncio.timeout(CALL_S):
            routed_reads.append(None)
            while routed_reads:  # The clients connect to the leaders in the background.
                routed_reads.clear()
                for transfer_id, amount in amounts.items():
                    assert (await call("transfers", [transfer_id]))[0].moved == amount
        assert await call("transfers", [id_of_name("unknown")]) == [None]
        assert routed_reads
        await call("close")
