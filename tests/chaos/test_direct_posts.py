"""Tests that direct posts take effect exactly once while a leader is killed and a group is added."""

import asyncio
import os
import random
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from postingengine import Account, AsyncClient, Client, Transfer
from postingengine.sending import leader_links
from tests.support.clusters.supervised_cluster import WAIT_S_MAX, Up
from tests.support.processes.cluster import run

pytestmark = pytest.mark.long

ACCOUNTS = [random.Random(number).randbytes(16) for number in range(64)]


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Up]:
    cluster = Up(tmp_path, groups=2)
    try:
        yield cluster
    finally:
        cluster.process.terminate()
        cluster.process.wait(WAIT_S_MAX)


def reached_groups(client: Client | AsyncClient) -> set[int]:
    """Return the groups to whose leaders the client has a direct connection."""
    if isinstance(client, Client):
        return set(client._direct._leaders.links)
    stream = client._get_loop_state().endpoints.current.stream
    return set() if stream is None or stream.leaders is None else set(stream.leaders.links)


async def test_posts_that_bypass_the_router_apply_once_despite_leader_kill_and_resharding(
    up: Up, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_links, "LEADERS_PAUSE_S_MAX", 1.0)
    state, rng, posted = await asyncio.to_thread(up.state), random.Random(1), list[Transfer]()
    blocking, client = Client(state["router"], timeout_s=WAIT_S_MAX), AsyncClient(state["router"], timeout_s=WAIT_S_MAX)

    async def post_until(is_done: Callable[[], Any]) -> None:
        while not is_done():
            transfers = [
                Transfer(debit, credit, rng.randrange(1, 100), 1, id=sender.new_id_for(debit))
                for sender in (blocking, client)
                for debit, credit in [rng.sample(ACCOUNTS, 2)]
            ]
            results = await asyncio.gather(
                asyncio.to_thread(blocking.post_transfer, transfers[0]), client.post_transfer(transfers[1])
            )
            assert all(result.posted for result in results), results
            posted.extend(transfers)

    def reach(groups: set[int]) -> Callable[[], bool]:
        return lambda: reached_groups(blocking) == reached_groups(client) == groups

    with blocking:
        async with client, asyncio.timeout(WAIT_S_MAX):
            await client.create_accounts([Account(account, 1) for account in ACCOUNTS])
            await post_until(reach({0, 1}))
            os.kill(state["nodes"][0]["pid"], signal.SIGKILL)
            await post_until(lambda: 0 not in reached_groups(blocking))
            await post_until(reach({0, 1}))
            for arguments in (["groups", "add"], ["up", "--reload"]):
                command = asyncio.create_task(asyncio.to_thread(run, *arguments, "--folder", str(up.folder / "c")))
                await post_until(command.done)
                assert command.result().returncode == 0, command.result().stderr
            await post_until(reach({0, 1, 2}))
            retries = await client.post_batch(rng.sample(posted, min(len(posted), 2000)))
            balances = await client.balances(ACCOUNTS)
    assert all(result.posted and result.replayed for result in retries.results())
    expected = Counter[Any]()
    for transfer in posted:
        expected.update({transfer.debit: -int(transfer.amount), transfer.credit: int(transfer.amount)})
    assert [balance and balance.posted for balance in balances] == [expected[account] for account in ACCOUNTS]
