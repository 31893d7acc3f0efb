"""Tests that audit and reconciliation work on ledgers whose totals exceed 128 bits."""

import json
from pathlib import Path

from apps.beancount.catalogue import wait_until_settled
from apps.beancount.connection import connect
from tests.support.clusters.running_cluster import running, two_groups

LARGE = 1 << 126
POSTS = 6


async def test_sums_of_a_ledger_are_right_beyond_128_bits(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        accounts = [cluster.accounts(group, 2 * POSTS) for group in (0, 1)]
        await cluster.node.make_accounts(*accounts[0], *accounts[1])
        pairs = zip(accounts[0][:POSTS], accounts[0][POSTS:], strict=True)
        transfers = [cluster.pay(*pair, LARGE) for pair in (*pairs, (accounts[0][POSTS], accounts[1][0]))]
        assert await cluster.post(*transfers) == [1] * len(transfers)
        async with connect(cluster.node.address) as endpoints:
            await wait_until_settled(endpoints)  # the last one's debit follows its answer
        audits = json.loads(await cluster.command("audit", "--json"))
        sums = [(one["debits_posted"], one["credits_posted"]) for group in audits for one in group["ledgers"]]
        assert sums == [((POSTS + 1) * LARGE,) * 2, (LARGE,) * 2]
        (pair,) = json.loads(await cluster.command("reconcile", "--json"))["pairs"]
        assert (pair["lower"], pair["higher"], pair["unexplained"]) == (LARGE, -LARGE, 0)
