"""Tests that a consumer of entries reproduces every balance while leaders are killed and a group is added."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable
from contextlib import aclosing

import pytest

from engine.process.new_groups import RELOAD_SIGNAL
from postingengine import Account, AsyncClient, EventKind, Outcome, id_of_name
from tests.support.processes.cluster import ASK_EVERY_S, Cluster, run
from tests.support.processes.load import WAIT_S_MAX

pytestmark = pytest.mark.long

CLUSTER = {"replicas": 3, "groups": 2}
ACCOUNTS = [id_of_name(f"customer:{number}").bytes for number in range(16)]
ENTRIES_PER_CONNECTION = 25


class Consumer:
    """Keeps one sequence per account, and often resumes from its cursor."""

    def __init__(self) -> None:
        self.balances, self.sequences, self.groups = Counter[bytes](), Counter[bytes](), set[int]()
        self.applied = set[tuple[bytes, bytes]]()

    async def run(self, client: AsyncClient) -> None:
        cursor: str | int = 0
        while True:
            async with aclosing(client.events(cursor, entries=True)) as events:
                for _ in range(ENTRIES_PER_CONNECTION):
                    event = await anext(events)
                    cursor, (account, _, _, change, sequence) = event.cursor, event.entry
                    if sequence > self.sequences[account]:
                        assert event.kind is EventKind.RESERVE or (event.followed, account) in self.applied
                        self.sequences[account] = sequence
                        self.balances[account] += change
                        self.applied.add((event.id, account))
                        self.groups.add(event.group)


def find_leader(cluster: Cluster, group: int) -> str:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while time.monotonic() < deadline_s:
        for name, replica in cluster.described().items():
            if name in cluster.replicas_of(group) and replica["role"] == "leader":
                return name
        time.sleep(ASK_EVERY_S)
    raise AssertionError(f"group {group} has no leader\n{cluster.outputs()}")


async def test_consumer_of_entries_reproduces_every_balance(cluster: Cluster) -> None:
    consumer, stopping = Consumer(), asyncio.Event()

    async def pay(generator: random.Random) -> int:
        entry_count = 0
        while not stopping.is_set():
            accounts = generator.sample(ACCOUNTS, 2)
            hold = await client.reserve(*accounts, 100, ledger=1)
            await asyncio.sleep(0.2)
            capture = await client.commit(hold.id, *accounts, generator.randint(10, 100), ledger=1)
            assert (await client.reverse(capture.id, *accounts, 3, ledger=1)).outcome is Outcome.POSTED
            entry_count += 6
        return entry_count

    async def wait_until(condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_S_MAX):
            while not condition():
                await asyncio.sleep(0.05)

    async def kill_under_load(group: int) -> None:
        enough = len(consumer.applied) + 50
        await wait_until(lambda: len(consumer.applied) >= enough)
        name = await asyncio.to_thread(find_leader, cluster, group)
        cluster.kill(name)
        cluster.start(name)
        await asyncio.to_thread(cluster.until_serving, name)

    async with AsyncClient(cluster.router, timeout_s=WAIT_S_MAX) as client, asyncio.TaskGroup() as tasks:
        await client.create_accounts([Account(account, 1) for account in ACCOUNTS])
        consuming = tasks.create_task(consumer.run(client))
        payers = [tasks.create_task(pay(random.Random(seed))) for seed in range(4)]
        await kill_under_load(1)
        await asyncio.to_thread(cluster.describe)  # `groups add` refuses to run until the group has a new leader.
        added = await asyncio.to_thread(run, "groups", "add", "--folder", str(cluster.folder))
        assert added.returncode == 0, added.stderr
        cluster.read()
        for process in cluster.running.values():
            process.send_signal(RELOAD_SIGNAL)
        cluster.start(*cluster.replicas_of(2))
        await wait_until(lambda: 2 in consumer.groups)
        for group in (0, 2):
            await kill_under_load(group)
        stopping.set()
        entry_count = sum(await asyncio.gather(*payers))
        await wait_until(lambda: len(consumer.applied) == entry_count)
        consuming.cancel()
        balances = await client.balances(ACCOUNTS)
    assert [consumer.balances[account] for account in ACCOUNTS] == [balance.posted for balance in balances]
