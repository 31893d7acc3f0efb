"""Tests that a ledger added while replicas are being killed reaches every replica, together with its balances."""

import json
from typing import Any

import pytest

from tests.support.processes.cluster import Cluster, run

pytestmark = pytest.mark.long

ACCOUNTS = 8
"""Hashed over both groups: names do not choose theirs."""
CLUSTER = {"groups": 2}


def told(cluster: Cluster, *command: str) -> Any:
    done = run(*command, "--json", "--server", cluster.router, "--deadline", "60")
    assert done.returncode == 0, f"{done.stderr}\n{cluster.outputs()}"
    return json.loads(done.stdout)


def pay_round(cluster: Cluster) -> None:
    """Each account pays the next one a pound."""
    for number in range(ACCOUNTS):
        told(cluster, "post", f"name:{number}", f"name:{(number + 1) % ACCOUNTS}", "1.00")


def test_ledger_added_while_a_replica_is_down_reaches_every_replica(cluster: Cluster) -> None:
    cluster.kill("1b")
    (added,) = told(cluster, "ledgers", "add", "GBP:2")
    assert (added["ledger"], added["in_use"]) == (3, True)
    for number in range(ACCOUNTS):
        told(cluster, "accounts", "create", f"name:{number}", "--ledger", "GBP")
    groups: Any = cluster.describe()["groups"]
    assert all(group["accounts"] for group in groups), "both groups have some of them"
    pay_round(cluster)
    cluster.start("1b")
    cluster.until_level()
    cluster.kill(*cluster.nodes)
    cluster.start(*cluster.nodes)
    pay_round(cluster)
    assert [one["code"] for one in told(cluster, "ledgers")] == ["EUR", "USD", "GBP"]
    assert told(cluster, "settings")["settings"]["ledger 3"] == "GBP:2"
    cluster.until_level()
    assert set(cluster.stop("router", *cluster.nodes)) == {0}, cluster.outputs()
    assert cluster.verify(cluster.nodes) == []
