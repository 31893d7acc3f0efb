"""Tests chains that draw on more split accounts than several calls can share in one round of a recall."""

import pytest

from engine.service.recall import rounds
from tests.support.router.split_cluster import run_scenario

HOMES = {"bank": 0, "buyer": 1, "far": 1}
SHOPS = [f"shop{number}" for number in range(rounds.ROUND_ACCOUNTS_MAX + 6)]
PAID_IN_GROUP_1 = "\n".join(
    [
        *(f"account {name}" for name in HOMES),
        *(f"account {shop} limit=debits\nsplit {shop}" for shop in SHOPS),
        " ; ".join(f"post buyer {shop} 10 id=in-{shop}" for shop in SHOPS),
    ]
)


@pytest.mark.long
@pytest.mark.parametrize("payee", ["bank", "far"])
def test_chain_debiting_many_split_accounts_is_posted_refused_or_swept_correctly(payee):
    async def scenario(cluster):
        async def collect(name, amounts, options=""):
            pairs = zip(SHOPS, amounts, strict=True)
            legs = (f"post {shop} {payee} {amount} id={name}-{shop} {options}".strip() for shop, amount in pairs)
            return await cluster.send(" + ".join(legs))

        count = len(SHOPS)
        assert (await collect("funded", [4] * count)).count("POSTED") == count
        assert (await collect("refused", [6] * (count - 1) + [7])).endswith("INSUFFICIENT_FUNDS")
        assert (await collect("swept", [99] * count, "flags=BALANCING_DEBIT")).count("POSTED") == count
        assert await cluster.send(f"read {SHOPS[-1]}") == "posted 10/10, available 0"

    run_scenario(HOMES, PAID_IN_GROUP_1, scenario)
