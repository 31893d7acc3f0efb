"""Tests that the maintenance rounds split hot accounts as the policy says."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from engine.config import HotAccountsConfig, HotAccountsPolicy
from postingengine.v1.admin_service_pb2 import GroupHeat, HotAccount, ReportHeatResponse
from router.split.maintenance import SplitMaintenance
from router.split.split_map import SplitEntry, SplitMap


class Advising:
    """A group's leader that advises to split some accounts."""

    def __init__(self, *accounts: bytes) -> None:
        self.heat = GroupHeat(accounts=[HotAccount(account=one, split_advised=True) for one in accounts])

    async def call(self, *_: Any) -> bytes:
        return ReportHeatResponse(groups=[self.heat]).SerializeToString()


async def split_by(policy: HotAccountsPolicy, advised: Sequence[bytes], accounts_max: int = 16) -> list[bytes]:
    split = list[bytes]()
    buckets = SimpleNamespace(map=SplitMap(), refresh=AsyncMock())

    async def one(account: bytes, _: float) -> None:
        split.append(account)
        buckets.map = SplitMap(SplitEntry(name, number + 1) for number, name in enumerate(split))

    config = SimpleNamespace(hot_accounts=HotAccountsConfig(policy=policy, accounts_max=accounts_max))
    directory = SimpleNamespace(
        config=config, groups=[0, 1], client=[Advising(*advised), Advising(*advised)].__getitem__
    )
    router = SplitMaintenance(directory, buckets, SimpleNamespace(split=one))  # type: ignore[arg-type]
    await router._split_hot_accounts()
    return split


async def test_hot_accounts_are_split_only_under_the_automatic_policy_and_up_to_the_limit() -> None:
    hot = [bytes([number]) * 16 for number in (1, 2, 3)]
    assert await split_by(HotAccountsPolicy.ADVISE, hot) == []
    assert await split_by(HotAccountsPolicy.AUTOMATIC, hot) == hot
    assert await split_by(HotAccountsPolicy.AUTOMATIC, hot, accounts_max=2) == hot[:2]
