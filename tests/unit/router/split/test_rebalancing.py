"""Tests that the rebalancer makes few moves, does not oscillate and does not duplicate moves across routers."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from engine.config import HotAccountsConfig, HotAccountsPolicy
from engine.core.records import AccountFlag
from engine.core.split.pools import AccountCounters, AccountSide, BucketBalances, BucketMove, spendable_amount
from postingengine.v1.admin_service_pb2 import GroupHeat, HotAccount, ReportHeatResponse
from router.funding.funds import SplitState
from router.split.rebalancing import MINUTE_NS, ROUND_INTERVAL_S, Rebalancer
from router.split_map import SplitEntry, SplitMap

DEBITS = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
ROUND_NS = int(ROUND_INTERVAL_S * 10**9)
START_NS = 1_000 * MINUTE_NS


class Groups:
    """The buckets of one account in memory; equal ids move once."""

    def __init__(self, *credits: int) -> None:
        self.buckets = [BucketBalances(at, DEBITS, AccountCounters(0, money, 0, 0)) for at, money in enumerate(credits)]
        self.ids: set[tuple[int, int, bytes]] = set()
        self.moves: list[BucketMove] = []

    def state(self) -> SplitState:
        return SplitState(b"a" * 16, 1, 0, 0, tuple(self.buckets), {}, {}, {})

    def spend(self, group: int, amount: int) -> None:
        one = self.buckets[group]
        self.buckets[group] = one._replace(head=one.head._replace(debits_posted=one.head.debits_posted + amount))

    async def post_move(self, _: SplitState, __: AccountSide, pull: BucketMove, nonce: bytes, ___: float) -> bool:
        name = (pull.source, pull.destination, nonce)
        if name in self.ids:
            return False
        self.ids.add(name)
        self.moves.append(pull)
        giver, taker = self.buckets[pull.source], self.buckets[pull.destination]
        given, got = giver.share.debits_posted + pull.amount, taker.share.credits_posted + pull.amount
        self.buckets[pull.source] = giver._replace(share=giver.share._replace(debits_posted=given))
        self.buckets[pull.destination] = taker._replace(share=taker.share._replace(credits_posted=got))
        return True


def rebalancing(groups: Groups) -> Rebalancer:
    return Rebalancer(SimpleNamespace(), groups, SimpleNamespace())  # type: ignore[arg-type]


async def test_under_a_steady_load_a_bucket_moves_at_most_once_a_minute_and_ends_near_its_demand() -> None:
    groups = Groups(1_000_000, 0, 0)
    routers = [rebalancing(groups), rebalancing(groups)]
    by_minute: dict[tuple[int, int], int] = {}
    for number in range(80):
        now_ns = START_NS + number * ROUND_NS
        for group, amount in ((0, 100), (1, 300), (2, 100)):
            groups.spend(group, amount)
        for router in routers:
            before = len(groups.moves)
            await router.rebalance(groups.state(), now_ns, 0.0)
            for pull in groups.moves[before:]:
                key = (pull.destination, now_ns // MINUTE_NS)
                by_minute[key] = by_minute.get(key, 0) + 1
    assert groups.moves and max(by_minute.values()) == 1
    assert {pull.source for pull in groups.moves} == {0}
    pools = [spendable_amount(one, AccountSide.DEBIT) for one in groups.buckets]
    assert pools[1] > 2 * pools[2] > 0


async def test_what_force_took_from_one_bucket_is_paid_by_the_others_so_that_nobody_spends_it_again() -> None:
    groups = Groups(50, 30, 0)
    groups.spend(2, 60)
    await rebalancing(groups).rebalance(groups.state(), START_NS, 0.0)
    assert groups.moves == [BucketMove(0, 2, 50), BucketMove(1, 2, 10)]
    assert [spendable_amount(one, AccountSide.DEBIT) for one in groups.buckets] == [0, 20, 0]


async def test_an_account_without_a_limit_is_left_alone() -> None:
    groups = Groups(10, 0)
    groups.buckets = [one._replace(flags=0) for one in groups.buckets]
    router = rebalancing(groups)
    for number in range(5):
        groups.spend(1, 10)
        await router.rebalance(groups.state(), START_NS + number * ROUND_NS, 0.0)
    assert not groups.moves


class Advising:
    """A group's leader that advises to split some accounts."""

    def __init__(self, *accounts: bytes) -> None:
        self.heat = GroupHeat(accounts=[HotAccount(account=one, split_advised=True) for one in accounts])

    async def call(self, *_: Any) -> bytes:
        return ReportHeatResponse(groups=[self.heat]).SerializeToString()


async def split_by(policy: HotAccountsPolicy, advised: Sequence[bytes], accounts_max: int = 16) -> list[bytes]:
    split = list[bytes]()
    buckets = SimpleNamespace(map=SplitMap())

    async def one(account: bytes, _: float) -> None:
        split.append(account)
        buckets.map = SplitMap(SplitEntry(name, number + 1) for number, name in enumerate(split))

    config = SimpleNamespace(hot_accounts=HotAccountsConfig(policy=policy, accounts_max=accounts_max))
    directory = SimpleNamespace(
        config=config, groups=[0, 1], client=[Advising(*advised), Advising(*advised)].__getitem__
    )
    router = Rebalancer(directory, buckets, SimpleNamespace(split=one))  # type: ignore[arg-type]
    await router._split_hot_accounts()
    return split


async def test_only_the_automatic_policy_splits_and_only_so_many_accounts() -> None:
    hot = [bytes([number]) * 16 for number in (1, 2, 3)]
    assert await split_by(HotAccountsPolicy.ADVISE, hot) == []
    assert await split_by(HotAccountsPolicy.AUTOMATIC, hot) == hot
    assert await split_by(HotAccountsPolicy.AUTOMATIC, hot, accounts_max=2) == hot[:2]
