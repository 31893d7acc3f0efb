"""Tests that no call fails and no money is lost when a group is added under load while processes are killed."""

import asyncio
import json
import time
from datetime import date
from functools import partial
from typing import Any

import grpc
import pytest

from engine.core.bounds import SLOTS
from engine.core.business_days import CloseDay, ClosedDay
from engine.core.placement import compute_account_slot
from engine.core.settings import NEWEST_HASH_VERSION
from engine.core.settings_change import encode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest
from engine.process.new_groups import RELOAD_SIGNAL
from engine.settings.ledgers import CHANGE_LEDGERS
from postingengine import AsyncClient, Outcome, new_id
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import WAIT_S_MAX, Load

pytestmark = pytest.mark.long

RETRIED = 50
DAY = date(2026, 1, 1)
CLUSTER = {"replicas": 1}


def account(cluster: Cluster, *, moves: bool) -> bytes:
    """One that the new group will have, or one that stays."""
    while True:
        found = new_id().bytes
        if (compute_account_slot(found, cluster.config["hash_seed"], NEWEST_HASH_VERSION) >= SLOTS // 2) is moves:
            return found


def add_group(cluster: Cluster, *, restarts: bool) -> None:
    """As the manual says, but that the new replica dies while it copies; restarts: as earlier versions needed it."""
    added = run("groups", "add", "--folder", str(cluster.folder))
    assert added.returncode == 0, added.stderr
    cluster.read()
    for name in ("router", "a"):
        if restarts:
            assert cluster.stop(name) == [0], cluster.outputs()
            cluster.start(name)
            cluster.until_serving(name)
        else:
            cluster.running[name].send_signal(RELOAD_SIGNAL)
    cluster.start("1a")
    cluster.until_serving("1a")
    cluster.kill("1a")
    cluster.start("1a")


def close_day(cluster: Cluster) -> None:
    """Close a day at this very moment."""
    (group,) = cluster.config["groups"]
    closed = encode_change(CloseDay(ClosedDay(DAY.toordinal(), time.time_ns())))
    request = ChangeLedgersRequest(cluster_id=cluster.config["cluster_id"], group=0, change=closed)
    time.sleep(0.01)  # the group's time must be past it
    with grpc.insecure_channel(group["replicas"][0]["grpc"]) as channel:
        ask: Any = channel.unary_unary(CHANGE_LEDGERS)
        ask(request.SerializeToString(), timeout=WAIT_S_MAX)


def report(cluster: Cluster) -> str:
    reported = run("day", "report", str(DAY), "--html", "--server", cluster.router)
    assert reported.returncode == 0, reported.stderr
    assert ">POST<" in reported.stdout
    return reported.stdout


async def until_moved(cluster: Cluster) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while True:
            listed = await asyncio.to_thread(run, "groups", "list", "--server", cluster.router, "--json")
            if not listed.returncode and [one["slots"] for one in json.loads(listed.stdout)] == [SLOTS // 2] * 2:
                return


@pytest.mark.parametrize("restarts", [False, True])
async def test_adding_a_group_under_load_loses_no_transfer_when_nodes_are_killed(
    cluster: Cluster, restarts: bool
) -> None:
    async with AsyncClient([cluster.router]) as client:
        load = Load(client)
        load.debit, load.credit = account(cluster, moves=False), account(cluster, moves=True)
        await load.begin()
        await load.go_on()
        old = load.results[:RETRIED]
        await asyncio.to_thread(close_day, cluster)
        reported = await asyncio.to_thread(report, cluster)
        await asyncio.to_thread(partial(add_group, cluster, restarts=restarts))
        await until_moved(cluster)
        cluster.kill("a", "1a")
        cluster.start("a", "1a")
        await load.go_on()
        await load.end()
        again = [await client.post(load.debit, load.credit, 1, ledger=1, id=one.id, timeout_s=60) for one in old]
        balances = await client.balances([load.debit, load.credit], timeout_s=60)
    assert {one.outcome for one in (*load.results, *again)} == {Outcome.POSTED}
    assert all(one.replayed for one in again)
    assert [one.posted for one in balances if one] == [-len(load.results), len(load.results)]
    assert report(cluster) == reported, "also where its accounts have moved since"
    (told,) = json.loads(run("transfer", old[0].id.hex(), "--json", "--server", cluster.router).stdout)
    judged = [one["group"] for one in told["history"] if one["step"] == "judged"]
    assert judged == [0], "the new group has its row too, but no part in it"
    assert run("split", load.debit.hex(), "--server", cluster.router).returncode == 0
    accounts = json.loads(run("accounts", "list", "--json", "--server", cluster.router).stdout)
    assert sorted(one["id"] for one in accounts) == sorted({one["id"] for one in accounts}), "each once"
    reconciled = run("reconcile", "--server", cluster.router)
    assert reconciled.returncode == 0, reconciled.stdout + reconciled.stderr
    assert cluster.stop("router", "a", "1a") == [0] * 3, cluster.outputs()
    assert cluster.verify(["a", "1a"]) == []
