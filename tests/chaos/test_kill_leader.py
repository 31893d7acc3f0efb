"""Tests that no acknowledged transfer is lost when leaders are killed or paused, or all three replicas are killed.

A few kills run by default. Set KILLS=20 for the long run. The time from each kill to the next acknowledged post is
printed but not asserted, because timing varies between machines.
"""

import asyncio
import os
import signal
import time
from statistics import median

import pytest

from engine.short_path import SHORT_PATH_VARIABLE
from tests.chaos.mixed_cluster import MixedCluster
from tests.chaos.planted import LOGGING_DELAY_S
from tests.support.processes.caller import Caller
from tests.support.processes.cluster import Cluster

KILLS = int(os.environ.get("KILLS", "3"))
SEED = int(os.environ.get("SEED", "1"))
BATCH_TRANSFERS = 2
"""A call. Many calls in flight make the load; more transfers in each would only make what is verified at the end grow:
while a killed replica comes back, load flows for seconds."""


async def test_acknowledged_transfers_survive_the_death_of_a_leader(cluster: Cluster) -> None:
    caller = Caller(cluster.router, seed=SEED)
    await caller.create_accounts()
    await kill_the_leader_under_load(cluster, caller, 0)
    await caller.settle()
    await until_stopped_alike(cluster, caller)


@pytest.mark.long
async def test_acknowledged_transfers_survive_the_death_of_leaders_and_then_of_all_replicas(
    cluster: Cluster,
) -> None:
    caller = Caller(cluster.router, seed=SEED)
    await caller.create_accounts()
    seconds = sorted([await kill_the_leader_under_load(cluster, caller, number) for number in range(KILLS)])
    print(f"{KILLS} kills: acknowledged again after {median(seconds):.3f} s (median), {seconds[-1]:.3f} s (worst)")
    seconds = sorted([await freeze_the_leader_under_load(cluster, caller) for _ in range(1 + KILLS // 5)])
    print(f"{len(seconds)} freezes: again after {median(seconds):.3f} s (median), {seconds[-1]:.3f} s (worst)")
    print(f"{len(caller.books.acknowledged)} transfers acknowledged")
    await caller.settle()
    assert await caller.differences() == []

    await kill_all_under_load(cluster, caller)
    await caller.settle()
    await until_stopped_alike(cluster, caller)


@pytest.mark.long
async def test_acknowledged_unbatched_transfers_survive_repeated_leader_kills(cluster: Cluster) -> None:
    caller = Caller(cluster.router, seed=SEED, is_packed=True)
    await caller.create_accounts()
    for number in range(KILLS):
        await kill_the_leader_under_load(cluster, caller, number, tasks=1, batch=1)
    await caller.settle()
    await until_stopped_alike(cluster, caller)


@pytest.mark.long
@pytest.mark.full_run
async def test_crash_test_detects_a_transfer_acknowledged_before_it_is_logged(cluster: MixedCluster) -> None:
    cluster.kill(*cluster.replicas)
    cluster.plant("single-post-logged-late", *cluster.replicas)
    cluster.start(*cluster.replicas, environment={SHORT_PATH_VARIABLE: ""})
    caller = Caller(cluster.router, seed=SEED, is_packed=True)
    await caller.create_accounts()
    for number in range(3):
        await kill_the_leader_under_load(cluster, caller, number, tasks=1, batch=1)
        await caller.settle()
        await asyncio.sleep(2 * LOGGING_DELAY_S)
        if await caller.differences():
            return
    pytest.fail("no acknowledged transfer was reported as lost")


async def until_stopped_alike(cluster: Cluster, caller: Caller) -> None:
    assert await caller.differences() == []
    await asyncio.to_thread(cluster.until_level)
    assert cluster.stop("router", *cluster.replicas) == [0, 0, 0, 0], cluster.outputs()
    assert len(cluster.heads()) == 1, "the replicas' hashes differ"


async def kill_the_leader_under_load(
    cluster: Cluster, caller: Caller, number: int, *, tasks: int = 8, batch: int = BATCH_TRANSFERS
) -> float:
    """Return how long a client was without an acknowledgement, seconds."""
    stopped = asyncio.Event()
    load = asyncio.create_task(caller.post_until(stopped, tasks=tasks, batch=batch))
    try:
        await caller.until_acknowledged(load, begun_s=time.monotonic())
        leader = await asyncio.to_thread(cluster.leader)
        await caller.until_called(load)
        killed_at = time.monotonic()
        await asyncio.to_thread(cluster.kill, leader)
        await caller.until_acknowledged(load, begun_s=killed_at)
        seconds = time.monotonic() - killed_at
        print(f"kill {number + 1} of {KILLS}, of {leader}: acknowledged again after {seconds:.3f} s")
        await asyncio.sleep(0.2)  # some load on the new leader while the old one is away
    finally:
        stopped.set()
    await load
    cluster.start(leader)
    return seconds


async def freeze_the_leader_under_load(cluster: Cluster, caller: Caller) -> float:
    """Stop the leader's process until another one acknowledged, then let it go on as if it led; return how long that
    was, seconds. Its connections stay open, and what was sent to it waits there."""
    stopped = asyncio.Event()
    load = asyncio.create_task(caller.post_until(stopped, batch=BATCH_TRANSFERS))
    try:
        await caller.until_acknowledged(load, begun_s=time.monotonic())
        leader = await asyncio.to_thread(cluster.leader)
        cluster.running[leader].send_signal(signal.SIGSTOP)
        frozen_at = time.monotonic()
        try:
            await caller.until_acknowledged(load, begun_s=frozen_at)
            seconds = time.monotonic() - frozen_at
        finally:
            cluster.running[leader].send_signal(signal.SIGCONT)
        await caller.until_acknowledged(load, begun_s=time.monotonic())
    finally:
        stopped.set()
    await load
    return seconds


async def kill_all_under_load(cluster: Cluster, caller: Caller) -> None:
    """All at once, while calls are under way; then start them all."""
    stopped = asyncio.Event()
    load = asyncio.create_task(caller.post_until(stopped, batch=BATCH_TRANSFERS))
    try:
        await caller.until_acknowledged(load, begun_s=time.monotonic())
        await caller.until_called(load)
        await asyncio.to_thread(cluster.kill, *cluster.replicas)
    finally:
        stopped.set()
    cluster.start(*cluster.replicas)
    await load
