"""Tests that an account or a claim lets a lookup end in one group, and never changes its result."""

import asyncio
from itertools import product

import msgspec
import pytest

from engine.core.outcomes import Outcome
from engine.storage.sums.settings_changes import were_ids_always_unique
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from tests.equality.cluster import ROUTER
from tests.equality.play import CALL_S, id_of
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"a": 0, "near": 0, "b": 1, "shop": 1}
HISTORY = """
account a
account near limit=debits
account b
account shop
split shop
post a near 5 id=local
post a shop 5 id=sale
post a b 5 id=crossing
"""


def test_lookup_that_names_an_account_visits_one_group_if_that_group_has_decided_the_transfer() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        async def look_up(name: str, account: bytes = b"") -> GetTransfersResponse:
            request = GetTransfersRequest(ids=[id_of(name)], account=account)
            return await cluster.simulated.call("GetTransfers", request, GetTransfersResponse, CALL_S)

        assert await cluster.send("post near a 9 id=refused") == "INSUFFICIENT_FUNDS"
        served_by_one = set()
        for name in ("local", "sale", "crossing", "refused", "unknown"):
            expected = await look_up(name)
            for account in HOMES:
                response = await look_up(name, id_of(account))
                assert response.transfers[0].stored == expected.transfers[0].stored
                served_by_one |= {(name, account)} if len(response.read_at) == 1 else set()
        assert served_by_one == {("local", "a"), ("local", "near"), ("sale", "a"), *product(["crossing"], ["a", "b"])}

    run_scenario(HOMES, HISTORY, scenario)


THREE_HOMES = {"a": 0, "near": 0, "b": 1, "shop": 2, "fees": 1}
ACCOUNTS = "\n".join(f"account {name}" + " limit=debits" * (name == "near") for name in THREE_HOMES)
PAYMENTS = ["post a near 1 id={}", "post a b 1 id={}", "post a shop 2 id={0} + post shop fees 1 id={0}fee"]


async def look_up_by_id(cluster: SplitCluster, name: str) -> GetTransfersResponse:
    request = GetTransfersRequest(ids=[id_of(name)])
    return await cluster.simulated.call("GetTransfers", request, GetTransfersResponse, CALL_S)


async def post_under_many_ids(cluster: SplitCluster) -> list[str]:
    """Post each payment under enough ids to meet every claim group, and return the ids."""
    names = [f"t{number}" for number in range(24)]
    for name, payment in zip(names, PAYMENTS * 8, strict=True):
        assert set((await cluster.send(payment.format(name))).split(", ")) == {"POSTED"}
    return [*names, *(f"{name}fee" for name in names[2::3])]


@pytest.mark.long
@pytest.mark.parametrize("splits", ["split shop\nsplit fees\nwait 11", ""])
def test_with_unique_ids_a_posted_transfer_is_read_from_its_coordinator_alone(splits: str) -> None:
    async def scenario(cluster: SplitCluster) -> None:
        names, directory = await post_under_many_ids(cluster), cluster.buckets(ROUTER)._directory
        assert await cluster.send("post near b 99 id=refused") == "INSUFFICIENT_FUNDS"
        for event in ("", "grow 0"):
            await cluster.send_with_retries(event or "read a")
            short = {name: await look_up_by_id(cluster, name) for name in [*names, "refused", "unknown"]}
            directory.ids_always_unique = False
            for name, response in short.items():
                assert response.transfers == (await look_up_by_id(cluster, name)).transfers
                assert event or (len(response.read_at) == 1) == (name in names)
            directory.ids_always_unique = True

    run_scenario(THREE_HOMES, f"{ACCOUNTS}\n{splits}", scenario, grows=(0,), unique_ids=True)


@pytest.mark.long
def test_lookup_of_a_posted_transfer_does_not_need_its_claim_group() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        names = (await post_under_many_ids(cluster))[:24:3]
        cluster.simulated.nodes[2].crash()
        for response in await asyncio.gather(*(look_up_by_id(cluster, name) for name in names)):
            assert response.transfers[0].stored.outcome == Outcome.POSTED
        await cluster.simulated.nodes[2].start()

    run_scenario(THREE_HOMES, ACCOUNTS, scenario, unique_ids=True)


@pytest.mark.long
@pytest.mark.parametrize("group_count", [1, 3])
def test_lookups_stay_short_only_if_the_setting_came_before_the_second_group(group_count: int) -> None:
    async def scenario(cluster: SplitCluster) -> None:
        for node in cluster.simulated.nodes:
            if node.replica is not None:
                node.replica.update_groups(msgspec.structs.replace(node.place.config, unique_ids=True))
        await cluster.send("grow 0")
        names = await post_under_many_ids(cluster)
        assert (len((await look_up_by_id(cluster, names[0])).read_at) == 1) == (group_count == 1)
        for machine in (node.replica.machine for node in cluster.simulated.nodes):
            after_restart = were_ids_always_unique(machine.store.journal, machine.ledger_state.settings)
            assert machine.ledger_state.ids_always_unique == after_restart == (group_count == 1)

    run_scenario({name: home % group_count for name, home in THREE_HOMES.items()}, ACCOUNTS, scenario, grows=(0,))
