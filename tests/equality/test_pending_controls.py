"""Tests the leader's waits for controls on accounts with prepared legs. The checker's `controls` mode has the rest."""

import asyncio
from itertools import count

import pytest

from engine.core.cross_group.states import Step
from postingengine.v1.finding_pb2 import ACCOUNT_STATUS_ACTIVE, ListAccountsRequest, ListAccountsResponse
from postingengine.v1.history_pb2 import ListAccountChangesRequest, ListAccountChangesResponse
from tests.equality.cluster import OTHER_ROUTER
from tests.equality.play import CALL_S, id_of
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"ann": 0, "cafe": 0, "shop": 1}
HISTORY = "account ann limit=debits overdraft=1000\naccount cafe\naccount shop\npost ann shop 1 id=first\nwait 0.3"
FREEZE = "update ann version=1 id=freeze overdraft=1000 frozen"


async def prepare(cluster: SplitCluster, name: str, amount: int = 5) -> asyncio.Event:
    """Leave a payment of Ann's prepared, until the returned event is set or a recovery worker finishes the payment."""
    may_decide = asyncio.Event()
    cluster.before(lambda call: call.has_step(Step.DECIDE, name), may_decide.wait)
    cluster.payment = asyncio.create_task(cluster.send(f"post ann shop {amount} id={name}", OTHER_ROUTER))
    await asyncio.sleep(0.015)
    return may_decide


@pytest.mark.parametrize(
    ("rpc", "request_", "response_type"),
    [
        ("ListAccountChanges", ListAccountChangesRequest(account=id_of("ann")), ListAccountChangesResponse),
        ("ListAccounts", ListAccountsRequest(statuses=[ACCOUNT_STATUS_ACTIVE]), ListAccountsResponse),
    ],
)
def test_list_shows_a_freeze_only_after_the_prepared_payment(rpc, request_, response_type):
    async def scenario(cluster):
        await prepare(cluster, "prepared")
        freezing = asyncio.create_task(cluster.send(FREEZE))
        await asyncio.sleep(0.015)
        await cluster.simulated.call(rpc, request_, response_type, CALL_S)
        balance = await cluster.send("read shop")
        await freezing
        return balance

    assert run_scenario(HOMES, HISTORY, scenario).startswith("posted 0/6")


def test_snapshot_of_a_busy_account_never_shows_a_freeze_without_an_earlier_payment():
    async def scenario(cluster):
        may_decide = await prepare(cluster, "awaited")
        reading = asyncio.create_task(cluster.send("read ann"))
        await asyncio.sleep(0.015)
        await prepare(cluster, "later", 10)
        freezing = asyncio.create_task(cluster.send(FREEZE))
        await asyncio.sleep(0.015)
        may_decide.set()
        await freezing
        return await reading

    state = run_scenario(HOMES, HISTORY, scenario)
    assert state.startswith("posted 16/0")
    assert "frozen" in state


@pytest.mark.long
def test_forced_posts_of_a_large_batch_wait_although_runs_could_carry_them():
    async def scenario(cluster):
        await prepare(cluster, "prepared", 999)
        forced = " ; ".join(f"post ann shop 1 id=f{index} flags=FORCE" for index in range(256))
        assert set((await cluster.send(forced)).split(", ")) == {"POSTED"}
        return await cluster.send("read shop")

    assert run_scenario(HOMES, HISTORY, scenario).startswith("posted 0/1256")


def test_stream_of_prepares_does_not_starve_a_new_limit():
    async def scenario(cluster):
        cluster.simulated.wire.late[cluster.simulated.nodes[1].address] = 0.02
        payments, numbers = [], count()

        async def pay_continuously():
            while True:
                payments.append(asyncio.create_task(cluster.send(f"post ann shop 1 id=p{next(numbers)}", OTHER_ROUTER)))
                await asyncio.sleep(0.01)

        paying = asyncio.create_task(pay_continuously())
        await asyncio.sleep(0.1)
        outcome = await cluster.send("update ann version=1 id=limit overdraft=1000 most=-/900/-")
        paying.cancel()
        assert len(payments) < 200
        assert set(await asyncio.gather(*payments)) == {"POSTED"}
        return outcome

    assert run_scenario(HOMES, HISTORY, scenario) == "ACCOUNT_UPDATED"
