"""A node reports its capacities, refuses at a limit, and starts although its tables are above their limits."""

import asyncio
import json
from pathlib import Path

import grpc
import msgspec
import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.host.memory import find_memory_bytes_max
from engine.rpc.faults import Reason, fault_from_rpc_error
from tests.support.clusters.metrics_scrape import figures, with_metrics
from tests.support.clusters.running_node import cluster, identity, running_node, transfer
from tests.support.manual.runbook import advised
from tests.support.ports import free_address

ALICE, BOB = identity(1), identity(2)
RESOURCES = {
    *("accounts", "open_reservations", "open_transactions", "time_zones", "named_subscriptions", "ledgers", "groups"),
    *("grants", "holidays", "open_subscriptions", "connections", "binary_connections", "store_bytes", "memory_bytes"),
}


async def test_node_above_its_limits_starts_refuses_new_rows_and_reports_the_fullest_table(tmp_path: Path) -> None:
    holds, address = (
        [transfer(number, ALICE, BOB, kind="TRANSFER_KIND_RESERVE") for number in range(100, 106)],
        free_address(),
    )
    async with running_node(cluster(tmp_path)) as node:
        await node.make_accounts(ALICE, BOB)
        await node.post(*holds[:5])

    async with running_node(with_metrics(cluster(tmp_path, open_reservations_max=4, accounts_max=2), address)) as node:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await node.post(holds[5])
        assert fault_from_rpc_error(refused.value).reason == Reason.GROUP_FULL
        await node.post(holds[0])

        metrics = await figures(address)
        assert metrics["posting_engine_capacity_used", "open_reservations"] == 5
        assert metrics["posting_engine_capacity_limit", "open_reservations"] == 4
        assert metrics["posting_engine_capacity_used", "memory_bytes"] > 1 << 20

        command = [*advised("CapacityFilling"), "--server", node.address]
        text = (await asyncio.to_thread(CliRunner().invoke, posting_engine, command)).output
        assert "fullest: open_reservations at 125% (5 of 4) in replica a of group 0" in text
        assert "note: accounts at 100% (2 of 2)" in text
        output = (await asyncio.to_thread(CliRunner().invoke, posting_engine, [*command, "--json"])).output
        assert json.loads(output)["groups"][0]["replicas"][0]["capacities"].keys() >= RESOURCES


async def test_node_plans_with_its_share_of_the_memory_if_another_replica_is_on_loopback(tmp_path: Path) -> None:
    config = with_metrics(cluster(tmp_path), address := free_address())
    second_group = msgspec.structs.replace(cluster(tmp_path / "second").groups[0], group=1)
    async with running_node(msgspec.structs.replace(config, groups=(*config.groups, second_group))):
        metrics = await figures(address)
    assert metrics["posting_engine_capacity_limit", "memory_bytes"] == find_memory_bytes_max() // 2
