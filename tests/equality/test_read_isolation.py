"""Tests that lookups and balances on several groups fit one serial order that respects real time."""

import asyncio
from itertools import count

import grpc
import pytest

from engine.core.cross_group.states import Step
from postingengine.common.amounts import unsigned
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetTransfersRequest,
    GetTransfersResponse,
)
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_EXPIRED
from tests.equality.cluster import OTHER_ROUTER
from tests.equality.play import CALL_S, id_of
from tests.support.router.split_cluster import run_scenario

HOMES = {"buyer": 0, "fees": 0, "shop": 1, "other": 1}
HISTORY = """
account buyer
account fees
account shop
account other
reserve buyer shop 800 id=hold ref=order
post buyer shop 500 id=sale ref=order
wait 1
"""


async def look_up(cluster, *names):
    request = GetTransfersRequest(ids=map(id_of, names))
    response = await cluster.simulated.call("GetTransfers", request, GetTransfersResponse, CALL_S, OTHER_ROUTER)
    return [result.stored for result in response.transfers]


async def look_up_among_many(cluster, name):
    return await look_up(cluster, name, *[f"unknown{index}" for index in range(1100)])


async def search(cluster, name):
    request = ListTransfersRequest(reference=id_of("order"))
    response = await cluster.simulated.call("ListTransfers", request, ListTransfersResponse, CALL_S, OTHER_ROUTER)
    return [stored for stored in response.transfers if stored.transfer.id == id_of(name)]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("read", [look_up, look_up_among_many, search])
@pytest.mark.parametrize(
    ("kind", "original", "field", "amount"),
    [("commit", "hold", "committed", 800), ("reverse", "sale", "reversed", 500)],
)
def test_original_shows_a_chain_whose_fee_an_earlier_lookup_has_shown(read, kind, original, field, amount):
    async def scenario(cluster):
        cluster.crash_router_before(lambda call: call.has_step(Step.COMMIT, "first"))
        chain = f"{kind} buyer shop all id=first of={original} + post buyer fees 10 id=fee"
        posting = asyncio.create_task(cluster.send(chain))
        while not unsigned((await look_up(cluster, "fee"))[0].moved):
            pass
        assert unsigned(getattr((await read(cluster, original))[0], field)) == amount
        await posting

    run_scenario(HOMES, HISTORY, scenario)


def test_lookup_of_several_ids_shows_one_instant():
    async def scenario(cluster):
        async def pay_in_both_groups():
            await asyncio.sleep(0.02)  # Group 0 responds to the lookup in the meantime.
            assert await cluster.send("post buyer fees 1 id=earlier") == "POSTED"
            assert await cluster.send("post shop other 2 id=later") == "POSTED"

        address = cluster.simulated.nodes[1].address
        cluster.before(lambda call: call.address == address and id_of("later") in call.request, pay_in_both_groups)
        return [unsigned(stored.moved) for stored in await look_up(cluster, "earlier", "later")]

    assert run_scenario(HOMES, HISTORY, scenario) == [1, 2]


@pytest.mark.parametrize("id_count", [1, 100])
def test_balance_never_shows_a_payment_without_an_earlier_one(id_count):
    async def scenario(cluster):
        may_decide = asyncio.Event()
        cluster.before(lambda call: call.has_step(Step.DECIDE, "awaited"), may_decide.wait)
        awaited = asyncio.create_task(cluster.send("post buyer shop 1 id=awaited", OTHER_ROUTER))
        await asyncio.sleep(0.015)
        request = GetAccountsRequest(ids=[id_of("buyer")] * id_count)
        reading = asyncio.create_task(cluster.simulated.call("GetAccounts", request, GetAccountsResponse, CALL_S))
        await asyncio.sleep(0.015)
        cluster.before(lambda call: call.has_step(Step.COMMIT, "earlier"), lambda: asyncio.sleep(1))
        assert await cluster.send("post buyer shop 10 id=earlier") == "POSTED"
        assert await cluster.send("post buyer fees 100 id=later") == "POSTED"
        assert not reading.done()
        may_decide.set()
        await awaited
        return unsigned((await reading).accounts[0].state.balances.debits_posted)

    assert run_scenario(HOMES, HISTORY, scenario) == 611


def test_lookup_of_transfers_that_keep_changing_fails_instead_of_mixing_instants():
    async def scenario(cluster):
        assert await cluster.send("reserve buyer fees 1000 id=big ; post shop other 1 id=far") == "POSTED, POSTED"
        wire, numbers = cluster.simulated.wire, count()
        deliver = wire.call

        async def capture_before_each_read(caller, address, method, request, *arguments):
            if address == cluster.simulated.nodes[0].address and id_of("far") in request:
                await cluster.send(f"commit buyer fees 1 id=c{next(numbers)} of=big flags=KEEP_REST", OTHER_ROUTER)
            return await deliver(caller, address, method, request, *arguments)

        wire.call = capture_before_each_read
        with pytest.raises(grpc.aio.AioRpcError, match="kept changing"):
            await look_up(cluster, "big", "far")

    run_scenario(HOMES, HISTORY, scenario)


def test_lookup_shows_an_expiry_that_only_the_coordinator_has_applied():
    async def scenario(cluster):
        assert await cluster.send("reserve buyer shop 5 id=brief timeout=1") == "POSTED"
        payer_node, payee_node = (node.address for node in cluster.simulated.nodes)
        cluster.simulated.wire.cut |= {(payer_node, payee_node), (payee_node, payer_node)}
        await asyncio.sleep(1.5)
        (stored,) = await look_up(cluster, "brief")
        assert (await cluster.send("read buyer")).startswith("no answer")
        return stored.reservation_state

    assert run_scenario(HOMES, HISTORY, scenario) == RESERVATION_STATE_EXPIRED
