"""Tests that a subscriber receives each event exactly once while the publishing processes are killed in turn.

Every replica must return the same events.
"""

import asyncio

import pytest

from postingengine import Account, AsyncClient, Event, EventKind
from tests.support.clusters.event_subscriber import POSTS_BETWEEN, WAIT_S_MAX, Load
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.long


async def told_by(client: AsyncClient, end: int, told: list[Event]) -> list[Event]:
    """Follow everything from the first event on, up to a position."""
    async for event in client.events(0, refusals=True):
        told.append(event)
        if event.position >= end:
            return told
    raise AssertionError("the events end")


async def test_subscriber_misses_no_event_when_publishers_are_killed(cluster: Cluster) -> None:
    told: list[Event] = []
    async with asyncio.timeout(3 * WAIT_S_MAX), AsyncClient(cluster.router, timeout_s=WAIT_S_MAX) as client:
        load = Load(client)
        await client.create_accounts([Account(one, 1) for one in load.accounts])
        posting = asyncio.create_task(load.run())
        following = asyncio.create_task(told_by(client, 1 << 62, told))
        await load.go_on()
        leader = await asyncio.to_thread(cluster.leader)
        for name in (leader, *(one for one in cluster.replicas if one != leader), "router"):
            seen = len(told)
            await asyncio.to_thread(cluster.kill, name)
            if name == "router":
                cluster.start(name)
            await load.go_on()
            while len(told) < seen + POSTS_BETWEEN:
                assert not following.done(), following.exception()
                await asyncio.sleep(0.01)
            if name != "router":
                cluster.start(name)
                await asyncio.to_thread(cluster.leader)
        load.is_over = True
        await posting
        end = max(load.posted.values())
        while told[-1].position < end:
            await asyncio.sleep(0.01)
        following.cancel()

    assert [one.position for one in told] == list(range(len(told))), "gapless and in order, each once"
    posts = {one.id: one.position for one in told if one.kind is EventKind.POST}
    assert load.posted.items() <= posts.items()
    for name in cluster.replicas:
        async with asyncio.timeout(WAIT_S_MAX), AsyncClient(cluster.address_of(name)) as client:
            assert await told_by(client, end, []) == told[: end + 1], f"{name} tells something else"
