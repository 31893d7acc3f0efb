"""Tests that no call fails during a rolling restart, and that a leader transfers leadership before it stops."""

import asyncio
import re
import socket
import time
from pathlib import Path

import pytest

from engine.config import split_address
from engine.service.replica import LEADERSHIP_TRANSFER_TIMEOUT_S
from postingengine import AsyncClient, Outcome
from tests.support.processes.cluster import Cluster
from tests.support.processes.load import Load

pytestmark = pytest.mark.long

HAND_OVERS = 2
FOLLOWERS = 3
ROUNDS_MAX = 12


async def test_three_replicas_are_restarted_one_by_one_and_no_call_fails(cluster: Cluster) -> None:
    handed_over, rounds = list[str](), 0
    async with AsyncClient(cluster.router) as client:
        load = Load(client)
        await load.begin()
        waiting = set(cluster.replicas)
        while waiting or (len(handed_over) < HAND_OVERS and rounds < ROUNDS_MAX):
            rounds += 1
            await load.go_on()
            leader = await asyncio.to_thread(cluster.leader)
            replica = leader if leader in waiting or not waiting else waiting.copy().pop()
            waiting.discard(replica)
            if await hands_over(cluster, replica):
                handed_over.append(replica)
            await load.go_on()
            cluster.start(replica)
        await asyncio.to_thread(cluster.leader)
        await load.end()
        balance = await client.balance(load.credit)
    assert {result.outcome for result in load.results} == {Outcome.POSTED}
    assert balance.posted == len(load.results)
    assert len(handed_over) >= HAND_OVERS, f"{handed_over} of {rounds}\n{cluster.outputs()}"
    await asyncio.to_thread(cluster.until_level)
    assert cluster.stop("router", *cluster.replicas) == [0, 0, 0, 0], cluster.outputs()
    assert len(cluster.heads()) == 1


async def test_only_router_is_replaced_without_closing_its_port(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "cluster", replicas=1)
    try:
        cluster.start("a", "router")
        await asyncio.to_thread(cluster.describe)
        async with AsyncClient(cluster.router) as client:
            load, knocking = Load(client), asyncio.create_task(knock(cluster.router))
            await load.begin()
            for _ in range(FOLLOWERS):
                await load.go_on()
                assert await asyncio.to_thread(cluster.follow, "router") == 0, cluster.outputs()
            await load.go_on()
            assert not knocking.done(), knocking.result()
            knocking.cancel()
            await load.end()
            balance = await client.balance(load.credit)
        assert {result.outcome for result in load.results} == {Outcome.POSTED}
        assert balance.posted == len(load.results)
        assert cluster.stop("router", "a") == [0, 0], cluster.outputs()
    finally:
        cluster.close()


async def knock(address: str) -> None:
    """Connect again and again; raises `ConnectionRefusedError` where nobody listens."""
    while True:
        with socket.create_connection(split_address(address)):
            await asyncio.sleep(0.001)


async def hands_over(cluster: Cluster, replica: str) -> bool:
    """Stop a replica; return whether it led, and became a follower before its end: another had taken over.

    One that leads to its end must have tried for as long as it may.
    """
    begun_s = time.monotonic()
    assert await asyncio.to_thread(cluster.stop, replica) == [0], cluster.output(replica)
    took_s = time.monotonic() - begun_s
    _, _, life = cluster.output(replica).rpartition('"message":"recovered ')
    before, stopping, ending = life.partition("stopping: new calls will be refused")
    assert stopping, life
    if roles_in(before)[-1:] != ["leader"]:
        return False
    followed = "follower" in roles_in(ending)
    assert followed or took_s >= LEADERSHIP_TRANSFER_TIMEOUT_S, life
    return followed


def roles_in(output: str) -> list[str]:
    return re.findall(r"this replica is now (\w+)", output)
