"""Waits that several chaos tests share."""

import asyncio
import os
import time
from pathlib import Path
from typing import Final

from chaos.history import POST, read_history
from tests.support.processes.cluster import START_S_MAX, Cluster
from tests.support.processes.mixed_caller import HOLD_S_MAX, MixedCaller

SETTLE_S: Final = 90
HISTORY_POLL_S: Final = 0.25
"""The pause between two readings of a history. Each reading parses the whole file, which slows down the run."""
ENDED_S_MAX: Final = float(os.environ.get("CRASHPOINTS_ENDED_S", "180"))
"""Within this time after healing every chain must have ended; `make crashpoints` asks for 5."""
FALL_S_MAX: Final = 120.0
"""Within this time the load brings an armed process to its failpoint."""
ROUTER_LIFETIME_S: Final = 2.0
"""How long a router serves before it is killed again. Callers need part of this time to reconnect."""


def until_answered(history: Path, posts: int) -> int:
    """Wait for so many answered posts; return how many there are."""
    deadline = time.monotonic() + START_S_MAX
    while (found := answered(history)) < posts:
        assert time.monotonic() < deadline, f"{found} posts were answered"
        time.sleep(HISTORY_POLL_S)
    return found


def answered(history: Path) -> int:
    if not history.exists() or not history.read_bytes():
        return 0
    return sum(call.operation == POST and call.result is not None for call in read_history(history).calls)


async def until_fallen(cluster: Cluster, caller: MixedCaller, load: asyncio.Task[None], point: str) -> list[str]:
    """Wait until an armed process has died of its failpoint; for a recovery worker's, kill routers, so that it has to
    act."""
    until_s = time.monotonic() + FALL_S_MAX
    while time.monotonic() < until_s:
        fallen = cluster.fallen()
        if fallen:
            return fallen
        if load.done():
            load.result()
        if point.startswith("courier"):
            # A router that is killed before it has served any load leaves no transaction to recover.
            await asyncio.to_thread(cluster.until_serving, "router")
            await asyncio.sleep(ROUTER_LIFETIME_S)
            cluster.kill("router")
            cluster.start("router")
        await asyncio.sleep(0.01)
    raise AssertionError(f"the load never came to {point}\n{cluster.outputs()}")


async def at_rest(caller: MixedCaller) -> None:
    """Wait until every hold has ended, by its caller or its deadline, in all groups."""
    async with asyncio.timeout(HOLD_S_MAX + ENDED_S_MAX):
        while any(await caller.open_now()):
            await asyncio.sleep(0.1)
