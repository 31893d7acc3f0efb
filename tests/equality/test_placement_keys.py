"""Tests that a cluster of an earlier release adopts placement keys only if that moves no account."""

import asyncio

import pytest
from msgspec.structs import replace

from engine.config import initial_settings
from engine.core.settings import UNKEYED_HASH_VERSION, ChainRouting
from engine.service import maintenance
from postingengine import id_of_name
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.admin_service_pb2 import RouteChainsRequest
from tests.checker.caller import call
from tests.equality.cluster import ROUTER, Layout, cluster

ACCOUNTS = [id_of_name(name, key=str(customer)).bytes for customer in range(30) for name in ("cash", "promo")]


@pytest.mark.long
@pytest.mark.parametrize("is_in_time", [True, False], ids=["before the second group", "after it"])
def test_route_chains_keeps_the_accounts_of_a_key_together_if_it_precedes_the_second_group(monkeypatch, is_in_time):
    earlier_fields = {"placement_hash": UNKEYED_HASH_VERSION, "chain_routing": ChainRouting.OFF}
    monkeypatch.setattr(
        maintenance, "initial_settings", lambda config: replace(initial_settings(config), **earlier_fields)
    )

    async def find_homes() -> list[int]:
        await simulated.start()
        accounts = [{"id": account, "ledger": 1, "code": 1} for account in ACCOUNTS]
        await call(simulated, ROUTER, api.CreateAccountsRequest(accounts=accounts))
        if is_in_time:
            await call(simulated, ROUTER, RouteChainsRequest())
        await simulated.grow()
        await asyncio.sleep(11)  # Settings cannot change just after a cutover.
        await call(simulated, ROUTER, RouteChainsRequest())
        response = await call(simulated, ROUTER, api.GetAccountsRequest(ids=ACCOUNTS))
        assert [account.state.account.id for account in response.accounts] == ACCOUNTS
        return [account.read_at.group for account in response.accounts]

    with cluster(1, Layout(1, grows=(0,))) as simulated:
        homes = simulated.loop.run_until_complete(find_homes())
        simulated.judge_again()
    assert set(homes) == {0, 1}
    assert (homes[::2] == homes[1::2]) == is_in_time
