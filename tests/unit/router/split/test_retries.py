"""Tests that a retry finds its first attempt, despite intervening splits and routers with different split maps."""

import asyncio
from itertools import product
from typing import Any

import pytest

from engine.core.formats.records import AMOUNT_ALL, Flag, Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.rpc.faults import CallFailed, Logged, Reason, unavailable
from router.posting.batch import Posting
from router.posting.network import GroupNetwork
from tests.model.ledger import Account
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import FakeNetwork, Weather, names_in
from tests.support.router.fake_router import FINE, STORM, run
from tests.support.router.fake_router import post as post_once
from tests.support.router.single_pass import list_stale

(A,), (B,), (C,) = (names_in(at, 3, 1, "account") for at in range(3))
FUNDS = 1_000
ORDERS = ([A, B], [B, A])
"""Which of the two accounts is split first."""
MAPS = [(order, old, new) for order in ORDERS for old, new in product(range(3), repeat=2)]
"""How many of the splits each router knows."""


def world(weather: Weather = FINE, seed: int = 1) -> FakeNetwork:
    """Every account has its head in every group, money only at home."""
    homes = {A: 0, B: 1, C: 2}
    accounts = {
        (at, name): Account(credits=FUNDS if at == home else 0) for at in range(3) for name, home in homes.items()
    }
    return FakeNetwork(FakeGroups(3, accounts), seed, weather)


def external(net: FakeNetwork, name: str) -> tuple[int, int, int]:
    """The account's debits, credits beyond its funds, and what is reserved, over all its heads."""
    heads = [net.groups.account(at, name) for at in range(3)]
    return (
        sum(one.debits for one in heads),
        sum(one.credits for one in heads) - FUNDS,
        sum(one.debits_reserved for one in heads),
    )


async def post(net: FakeNetwork, router: GroupNetwork, *rows: bytes, deadline_s: float = 30.0) -> Posting:
    """Post, and what was laid out by an old map again by the newest one."""
    batch = await post_once(router, *rows, deadline_s=deadline_s)
    return await post_once(net.router(net.split), *rows, deadline_s=deadline_s) if list_stale(batch) else batch


async def settled(net: FakeNetwork, *routers: GroupNetwork) -> None:
    for router in routers:
        await router.lanes.background.drain()
    await net.settle()
    net.heal()


@pytest.mark.parametrize(("order", "old", "new"), MAPS)
def test_retry_is_deduplicated_even_if_routers_disagree_on_which_accounts_are_split(
    order: list[str], old: int, new: int
) -> None:
    async def work() -> None:
        net = world()
        net.split = order[: max(old, new)]
        first, second = net.router(order[:old]), net.router(order[:new])
        told = await post(net, first, row("t1", debit=A, credit=B))
        again = await post(net, second, row("t1", debit=A, credit=B))
        other = await post(net, second, row("t1", debit=A, credit=B, amount=31))
        assert told.results["outcome"].tolist() == again.results["outcome"].tolist() == [Outcome.POSTED]
        assert again.results["flags"][0] & ResultFlag.REPLAYED and not told.results["flags"][0] & ResultFlag.REPLAYED
        assert other.results["outcome"].tolist() == [Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT]
        await settled(net, first, second)
        assert external(net, A) == (30, 0, 0) and external(net, B) == (0, 30, 0)
        assert not net.groups.open_states() and not net.groups.unbalanced()

    run(work())


@pytest.mark.parametrize(("order", "old", "new"), MAPS)
def test_concurrent_posts_of_one_id_post_once_if_routers_disagree_on_split_accounts(
    order: list[str], old: int, new: int
) -> None:
    async def work(seed: int) -> None:
        net = world(STORM, seed)
        net.split = order[: max(old, new)]
        routers = [net.router(order[:known]) for known in (old, new)]
        both = await asyncio.gather(*(post(net, one, row("t1", debit=A, credit=B), deadline_s=60) for one in routers))
        assert [one.results["outcome"].tolist() for one in both] == [[Outcome.POSTED]] * 2
        await settled(net, *routers)
        assert external(net, A) == (30, 0, 0) and external(net, B) == (0, 30, 0)
        assert not net.groups.open_states() and not net.groups.unbalanced()

    for seed in range(3):
        run(work(seed))


@pytest.mark.parametrize(("order", "old", "new"), MAPS)
def test_reservation_commits_in_its_original_groups_after_a_split(order: list[str], old: int, new: int) -> None:
    async def work() -> None:
        net = world()
        net.split = order[: max(old, new)]
        first, second = net.router(order[:old]), net.router(order[:new])
        await post(net, first, row("r1", debit=A, credit=B, amount=100, kind=Kind.RESERVE))
        part = row("f1", debit=A, credit=B, amount=40, followed="r1", kind=Kind.COMMIT, flags=Flag.KEEP_REST)
        rest = row("f2", debit=A, credit=B, amount=AMOUNT_ALL, followed="r1", kind=Kind.COMMIT)
        late = row("f3", debit=A, credit=B, amount=0, followed="r1", kind=Kind.RELEASE)
        told = [
            (await post(net, router, each)).results["outcome"].tolist()
            for router, each in ((second, part), (first, part), (first, rest), (second, rest), (second, late))
        ]
        assert told == [[1], [1], [1], [1], [Outcome.RESERVATION_ALREADY_COMMITTED]]
        await settled(net, first, second)
        assert external(net, A) == (100, 0, 0) and external(net, B) == (0, 100, 0)
        assert not net.groups.open_states() and not net.groups.unbalanced()

    run(work())


def test_capture_has_an_unknown_outcome_while_the_list_of_split_accounts_is_unavailable() -> None:
    """By the old map another group than the one that has the hold is asked first."""

    async def away(*_: object) -> Any:
        raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "the directory's group is away"))

    async def work() -> None:
        net = world()
        net.split = [A]
        await post(net, net.router([A]), row("r1", debit=A, credit=B, amount=100, kind=Kind.RESERVE))
        commit = row("f1", debit=A, credit=B, amount=100, followed="r1", kind=Kind.COMMIT)
        old = net.router()
        batch = await post_once(old._replace(splits=old.splits._replace(fetch_map=away)), commit)
        assert batch.faults[0].logged is Logged.UNKNOWN
        assert (await post(net, old, commit)).results["outcome"].tolist() == [Outcome.POSTED]

    run(work())


@pytest.mark.parametrize(("order", "old", "new"), MAPS)
def test_reversal_runs_in_the_original_groups_after_a_split(order: list[str], old: int, new: int) -> None:
    async def work() -> None:
        net = world()
        net.split = order[: max(old, new)]
        first, second = net.router(order[:old]), net.router(order[:new])
        await post(net, first, row("t1", debit=A, credit=B))
        reverse = row("v1", debit=A, credit=B, followed="t1", kind=Kind.REVERSE)
        again = [(await post(net, router, reverse)).results["outcome"].tolist() for router in (second, first)]
        assert again == [[1], [1]]
        await settled(net, first, second)
        assert external(net, A) == (30, 30, 0) and external(net, B) == (30, 30, 0)
        assert not net.groups.unbalanced()

    run(work())


@pytest.mark.parametrize(("order", "old", "new"), MAPS)
def test_chain_retried_via_a_router_with_another_view_of_split_accounts_posts_once(
    order: list[str], old: int, new: int
) -> None:
    async def work() -> None:
        net = world()
        net.split = order[: max(old, new)]
        first, second = net.router(order[:old]), net.router(order[:new])
        chain = linked(row("c1", debit=A, credit=B), row("c2", debit=B, credit=C))
        told = [(await post(net, router, chain)).results["outcome"].tolist() for router in (first, second)]
        alone = await post(net, second, row("c1", debit=A, credit=B))
        assert told == [[1, 1], [1, 1]]
        assert alone.results["outcome"].tolist() == [Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN]
        await settled(net, first, second)
        assert external(net, A) == (30, 0, 0) and external(net, C) == (0, 30, 0)
        assert not net.groups.open_states() and not net.groups.unbalanced()

    run(work())
