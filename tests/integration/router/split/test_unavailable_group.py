"""Tests that a split account can spend the money in its reachable buckets while one group is unavailable."""

from contextlib import AsyncExitStack
from pathlib import Path

import grpc
import msgspec
import pytest

from engine.config import ClusterConfig, GroupConfig, ReplicaConfig
from engine.core.outcomes import Outcome
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.admin_service_pb2 import SplitAccountRequest
from tests.support.clusters.running_cluster import CALL_S, routing, two_groups
from tests.support.clusters.running_node import running_node
from tests.support.deadlines import fake_timeout
from tests.support.ports import free_address

MONEY = 1_000
POSTED = int(Outcome.POSTED)


def three_groups(folder: Path) -> ClusterConfig:
    config = two_groups(folder)
    replica = ReplicaConfig(
        id="a", peer=free_address(), grpc=free_address(), link=free_address(), folder=str(folder / "third")
    )
    return msgspec.structs.replace(config, groups=(*config.groups, GroupConfig(group=2, replicas=(replica,))))


@pytest.mark.long
@pytest.mark.money
async def test_split_account_spends_funds_on_reachable_groups_while_one_group_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = three_groups(tmp_path)
    async with AsyncExitStack() as stack:
        for group in (0, 1):
            await stack.enter_async_context(running_node(config, group=group))
        async with running_node(config, group=2):
            cluster = await stack.enter_async_context(routing(config))
            (account, bank), (customer,) = cluster.accounts(0, 2), cluster.accounts(1)
            await cluster.node.make_accounts(bank, customer)
            await cluster.node.make_accounts(account, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
            assert await cluster.post(cluster.pay(bank, account, MONEY)) == [POSTED]
            await cluster.node.admin.SplitAccount(SplitAccountRequest(account=account, buckets=3), timeout=CALL_S)
        (paid,) = await cluster.node.post(cluster.pay(account, customer, 10), timeout=CALL_S)
        assert paid.outcome == POSTED
        with pytest.raises(grpc.aio.AioRpcError) as failed:  # nobody knows what the third group has
            await cluster.node.post(cluster.pay(account, customer, MONEY), timeout=fake_timeout(monkeypatch, 2))
        assert "group 2 does not answer" in (failed.value.details() or "")
