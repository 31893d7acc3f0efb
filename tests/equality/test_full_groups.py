"""Full groups refuse only new rows, and leave no cross-group transaction open."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from engine.core.outcomes import Outcome
from engine.rpc.faults import fault_from_status
from tests.checker.caller import send
from tests.checker.responses import build_message
from tests.equality import cluster as simulated
from tests.equality.acts import read_lines
from tests.equality.cluster import ROUTER, Cluster, Layout

HOMES = (("a", 0), ("b", 0), ("c", 1), ("d", 1), ("e", 2))
FULL, POSTED = "GROUP_FULL", "POSTED"


async def perform(cluster: Cluster, line: str) -> list[str]:
    """Send a line of a script once, and return the outcome or the fault's reason for each item."""
    attempt = await send(cluster, ROUTER, build_message(read_lines(line)[0].act), 5.0)
    if attempt.response is None:
        return [attempt.fault.reason]
    return [
        fault_from_status(result.fault).reason if result.HasField("fault") else Outcome(result.outcome).name
        for result in attempt.response.results
    ]


def set_limits(cluster: Cluster, group: int, **limits: int) -> None:
    budget = cluster.nodes[group].replica.pipeline.table_budget
    budget.limits = budget.limits._replace(**limits)


def count_open_transactions(cluster: Cluster) -> int:
    return sum(node.replica.machine.ledger_state.open_transaction_count for node in cluster.nodes)


def play(story: Callable[[Cluster], Awaitable[None]]) -> None:
    """Run a story on three groups that have the accounts of `HOMES`, and check the journals."""

    async def start_and_play() -> None:
        await cluster.start()
        for name, _ in HOMES:
            await perform(cluster, f"account {name}")
        await story(cluster)

    with simulated.cluster(1, Layout(3, HOMES)) as cluster:
        cluster.loop.run_until_complete(start_and_play())
        cluster.judge_again()


@pytest.mark.parametrize("accounts", ["a b", "a c"])
def test_full_group_serves_retries_payments_commits_and_releases(accounts: str) -> None:
    async def story(cluster: Cluster) -> None:
        for number in range(3):
            assert await perform(cluster, f"reserve {accounts} 5 id=h{number}") == [POSTED]
        set_limits(cluster, 0, open_reservations=2, accounts=2)
        assert await perform(cluster, f"reserve {accounts} 5 id=new") == [FULL]
        assert await perform(cluster, "account a") == ["ACCOUNT_CREATED"]
        mixed = f"reserve {accounts} 5 id=h0 ; commit {accounts} 5 id=c0 of=h0 ; reserve {accounts} 5 id=new"
        assert await perform(cluster, mixed) == [POSTED, POSTED, FULL]
        assert await perform(cluster, f"post {accounts} 5 id=p") == [POSTED]
        assert await perform(cluster, f"release {accounts} 0 id=r1 of=h1") == [POSTED]
        await asyncio.sleep(1.0)
        assert await perform(cluster, f"reserve {accounts} 5 id=new") == [POSTED]

    play(story)


@pytest.mark.parametrize("full_group", [0, 1])
@pytest.mark.parametrize("does_router_withdraw", [True, False])
def test_chain_with_a_full_participant_is_withdrawn_and_posts_later(
    full_group: int, does_router_withdraw: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    chain = "reserve a e 5 id=t1 + reserve c e 5 id=t2"
    if not does_router_withdraw:  # A router of an earlier release does not know the reason, and stops like this.
        monkeypatch.setattr("engine.commit_driver.transaction.Reason", _ReasonsOfEarlierRelease())

    async def story(cluster: Cluster) -> None:
        assert await perform(cluster, "reserve a b 5 id=h0 ; reserve c d 5 id=h1") == [POSTED] * 2
        set_limits(cluster, full_group, open_reservations=1)
        reasons = set(await perform(cluster, chain))
        assert reasons == {FULL} if does_router_withdraw else reasons <= {FULL, "FATE_UNKNOWN"}
        await asyncio.sleep(0 if does_router_withdraw else 5.0)
        assert count_open_transactions(cluster) == 0
        await asyncio.sleep(35.0)  # The abort deadline must not refuse the ids.
        set_limits(cluster, full_group, open_reservations=2)
        assert await perform(cluster, chain) == [POSTED] * 2

    play(story)


class _ReasonsOfEarlierRelease:
    def __getattr__(self, name: str) -> str | None:
        return None if name == FULL else name


def test_full_coordinator_decides_up_to_twice_its_limit_and_then_has_the_prepare_withdrawn() -> None:
    async def story(cluster: Cluster) -> None:
        set_limits(cluster, 1, open_reservations=1)
        assert [await perform(cluster, f"reserve a c 5 id=h{n}") for n in range(3)] == [[POSTED], [POSTED], [FULL]]
        assert count_open_transactions(cluster) == 0
        assert await perform(cluster, "release a c 0 id=r of=h0") == [POSTED]
        assert await perform(cluster, "reserve a c 5 id=h2") == [POSTED]

    play(story)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["post", "reserve"])
def test_large_batch_gets_through_a_small_table_of_transactions_by_retries(kind: str) -> None:
    batch = " ; ".join(f"{kind} a c 1 id=t{number}" for number in range(300))

    async def story(cluster: Cluster) -> None:
        await perform(cluster, "post a c 1 id=first")  # Runs need the transit accounts.
        set_limits(cluster, 0, open_transactions=120)
        assert set(await perform(cluster, batch)) == {POSTED, FULL}
        for _ in range(3):
            await asyncio.sleep(1.0)
            results = await perform(cluster, batch)
        assert set(results) == {POSTED}

    play(story)
