"""Tests how `posting-engine groups advise` finds the accounts that cause cross-group transfers."""

import json
from pathlib import Path

import pytest

from cli.admin.groups import PARTNERS_MAX, AccountCrossingStats, count_crossings
from tests.support.clusters.running_cluster import running, two_groups

SHOP, FEES, OTHER = b"shop", b"fees", b"other"


def test_cross_group_transfer_is_attributed_to_its_busier_account() -> None:
    pairs = [(SHOP, FEES)] * 3 + [(SHOP, OTHER)] * 2 + [(OTHER, FEES)]
    counted = count_crossings(pairs, {SHOP: 0, FEES: 1, OTHER: 1}.__getitem__, 10)
    assert (counted.transfers, counted.crossing) == (6, 5)
    assert counted.accounts == [AccountCrossingStats(SHOP, 5, 5, 2)]


def test_split_is_recommended_for_an_account_with_many_counterparties() -> None:
    pairs = [(FEES, bytes([number])) for number in range(PARTNERS_MAX + 1)]
    (found,) = count_crossings(pairs, lambda account: int(account == FEES), 1).accounts
    assert found.is_split_better
    assert not count_crossings(pairs[1:], lambda account: int(account == FEES), 1).accounts[0].is_split_better


@pytest.mark.long
async def test_groups_advise_reports_only_accounts_that_are_not_split(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (shop, fees), (customer, buyer) = cluster.accounts(0, 2), cluster.accounts(1, 2)
        await cluster.node.make_accounts(shop, fees, customer, buyer)
        paid = [cluster.pay(customer, shop) for _ in range(3)] + [cluster.pay(buyer, fees) for _ in range(4)]
        await cluster.post(*paid, cluster.pay(shop, fees))
        told = json.loads(await cluster.command("groups", "advise", "--json"))
        assert (told["transfers"], told["crossing"]) == (8, 7)
        assert [(one["crossing"], one["partners"], one["advice"]) for one in told["accounts"]] == [
            (4, 1, "near"),
            (3, 1, "near"),
        ]
        await cluster.split(fees)
        told = json.loads(await cluster.command("groups", "advise", "--json"))
        assert [one["crossing"] for one in told["accounts"]] == [3]
        assert ", 3 were between accounts" in await cluster.command("groups", "advise")
        assert [line.split() for line in (await cluster.command("groups", "list")).splitlines()[1:]] == [
            ["0", "2", "2048"],
            ["1", "2", "2048"],
        ]
