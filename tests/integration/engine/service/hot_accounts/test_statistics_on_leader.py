"""Tests that a leader measures and reports its group's hot accounts."""

import asyncio
from pathlib import Path

import msgspec
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import HotAccountsConfig, HotAccountsPolicy
from engine.rpc.faults import fault_from_status
from postingengine.v1.admin_service_pb2 import ReportHeatRequest
from tests.support.clusters.running_node import WAIT_S_MAX, Node, cluster, identity, running_node, transfer
from tests.support.manual.runbook import advised

ALICE, BOB, BANK = identity(0xA11CE), identity(0xB0B), identity(0xBA27)


async def post_some(node: Node) -> None:
    await node.make_accounts(ALICE, BOB, BANK)
    await node.post(*(transfer(number, BANK, BOB) for number in range(1, 31)))
    await node.post(*(transfer(number, ALICE, BOB) for number in range(31, 41)))
    await node.post(transfer(1, BANK, BOB))  # again: known, so nothing is stored


async def test_hot_accounts_are_reported_busiest_first(tmp_path: Path) -> None:
    async with running_node(cluster(tmp_path)) as node:
        await post_some(node)
        (heat,) = (await node.admin.ReportHeat(ReportHeatRequest(), timeout=WAIT_S_MAX)).groups
        (hottest,) = (await node.admin.ReportHeat(ReportHeatRequest(accounts_per_group=1), timeout=WAIT_S_MAX)).groups
        elsewhere = await node.admin.ReportHeat(ReportHeatRequest(groups=[7]), timeout=WAIT_S_MAX)
    told = [(one.account, one.debits, one.credits, one.share_percent) for one in heat.accounts]
    assert told == [(BOB, 0, 40, 100), (BANK, 30, 0, 75), (ALICE, 10, 0, 25)]
    assert (heat.group, heat.replica, heat.transfers, heat.crossing) == (0, "a", 40, 0)
    assert heat.window_ns > 0
    assert [one.account for one in hottest.accounts] == [BOB]
    assert not elsewhere.groups
    assert all(one.reason.startswith("leave it: ") and not one.split_advised for one in heat.accounts)


async def test_hot_account_report_returns_a_fault_if_measurement_is_disabled(tmp_path: Path) -> None:
    off = HotAccountsConfig(policy=HotAccountsPolicy.OFF)
    config = msgspec.structs.replace(cluster(tmp_path), hot_accounts=off)
    async with running_node(config) as node:
        await post_some(node)
        (heat,) = (await node.admin.ReportHeat(ReportHeatRequest(), timeout=WAIT_S_MAX)).groups
    fault = fault_from_status(heat.fault)
    assert fault is not None
    assert fault.reason == "HEAT_NOT_MEASURED"
    assert not heat.accounts


async def test_cli_lists_hot_accounts_as_a_table_and_as_json(tmp_path: Path) -> None:
    async with running_node(cluster(tmp_path)) as node:
        await post_some(node)
        table = await asyncio.to_thread(run_hot, node)
        document = await asyncio.to_thread(run_hot, node, "--json", "--limit", "1")
    assert "share_percent_min" not in table.partition("\n")[0]
    assert "group 0: 40 transfers" in table
    (group,) = msgspec.json.decode(document)
    assert (group["replica"], len(group["accounts"]), group["accounts"][0]["credits"]) == ("a", 1, 40)


def run_hot(node: Node, *options: str) -> str:
    done = CliRunner().invoke(posting_engine, [*advised("Overloaded"), "--server", node.address, *options])
    assert done.exit_code == 0, done.output
    return done.output
