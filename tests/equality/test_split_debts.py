"""Tests that an overdrawn split account pays nothing, whichever requests share its recall."""

import math

import pytest

from tests.support.router.split_cluster import NO_ANSWER, run_scenario

HOMES = {"bank": 0, "wallet": 1, "other": 1, "shop": 1, "kiosk": 1, "far": 2}
OVERDRAWN_IN_GROUP_0 = """
account bank
account shop
account kiosk
account far
account wallet limit=debits
account other limit=debits
split wallet
split other
wait 11
post shop other 10 id=funds
post wallet bank 100 id=forced flags=FORCE
wait 3
"""
PAYMENTS = {
    "batch": "post wallet shop 50 id=pay ; post other kiosk 1 id=second",
    "chain": "post wallet shop 50 id=pay + post other kiosk 1 id=second",
    "cross-group chain": "post wallet far 50 id=pay + post other far 1 id=second",
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("form", PAYMENTS)
def test_an_overdrawn_account_does_not_pay_next_to_a_funded_split_account(form):
    async def scenario(cluster):
        cluster.simulated.be_late(0, math.inf)
        assert await cluster.send("post shop wallet 50 id=in") == "POSTED"
        assert (await cluster.send(PAYMENTS[form])).startswith(NO_ANSWER)
        cluster.simulated.be_late(0, 0)
        assert (await cluster.send_with_retries(PAYMENTS[form])).startswith("INSUFFICIENT_FUNDS")

    run_scenario(HOMES, OVERDRAWN_IN_GROUP_0, scenario)


def test_an_account_that_is_overdrawn_again_at_once_does_not_pay():
    async def scenario(cluster):
        assert await cluster.send("post bank wallet 110 id=repayment") == "POSTED"
        assert await cluster.send("post wallet shop 10 id=recalled") == "POSTED"
        assert await cluster.send("post wallet bank 100 id=again flags=FORCE") == "POSTED"
        batch = "post shop wallet 50 id=in ; post wallet shop 50 id=pay"
        assert "INSUFFICIENT_FUNDS" in await cluster.send_with_retries(batch)

    run_scenario(HOMES, OVERDRAWN_IN_GROUP_0, scenario)
