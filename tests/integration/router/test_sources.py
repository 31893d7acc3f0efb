"""Payments and holds from several sources, sent by the Python client to a cluster of two groups."""

import asyncio
from collections.abc import AsyncIterator
from itertools import count
from typing import Final, NamedTuple

import pytest
import pytest_asyncio

from postingengine import AsyncClient, InvalidItem, Outcome, refund_in_proportion
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
from tests.support.clusters.running_cluster import CALL_S, Running, running, two_groups
from tests.support.clusters.running_node import identity

pytestmark = pytest.mark.asyncio(loop_scope="module")

LAYOUTS: Final = ("same group", "two groups", "split shop", "split shop and cash")
NUMBERS: Final = count(6_000_000)


class Checkout(NamedTuple):
    """A customer with 25 of promo credit and 95 of cash, and a shop."""

    client: AsyncClient
    sources: list[bytes]
    shop: bytes

    async def available(self) -> list[int]:
        return [balance.available for balance in await self.client.balances([*self.sources, self.shop]) if balance]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[Running, list[list[bytes]]]]:
    async with running(two_groups(tmp_path_factory.mktemp("two"))) as servers:
        yield servers, [list(servers.accounts(group, 80)) for group in (0, 1)]


@pytest_asyncio.fixture(params=LAYOUTS, loop_scope="module")
async def checkout(
    request: pytest.FixtureRequest, cluster: tuple[Running, list[list[bytes]]]
) -> AsyncIterator[Checkout]:
    servers, unused = cluster
    other = int(request.param != "same group")
    bank, promo, cash, shop = (unused[group].pop() for group in (0, 0, other, other))
    await servers.node.make_accounts(bank, shop)
    await servers.node.make_accounts(promo, cash, flags=[ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])
    async with AsyncClient(servers.node.address, timeout_s=CALL_S) as client:
        await client.post(bank, promo, 25, ledger=1)
        await client.post(bank, cash, 95, ledger=1)
        for name, account in (("split shop", shop), ("and cash", cash)):
            if name in request.param:
                await servers.split(account)
        yield Checkout(client, [promo, cash], shop)


@pytest.mark.quick_cases(1)
async def test_concurrent_multi_source_payments_use_all_funds_and_retries_return_the_same_amounts(
    checkout: Checkout,
) -> None:
    client, sources, shop = checkout
    ids = [identity(next(NUMBERS)) for _ in range(13)]

    async def pay_all() -> list[list[int | None]]:
        payments = await asyncio.gather(*(client.post_from(sources, shop, 10, ledger=1, id=id) for id in ids))
        return [[leg.moved for leg in legs] for legs in payments]

    parts = await pay_all()
    assert sorted(parts) == [[0, 0], *[[0, 10]] * 9, [5, 5], [10, 0], [10, 0]]
    assert await pay_all() == parts
    assert await checkout.available() == [0, 0, 120]


@pytest.mark.long
async def test_multi_account_hold_is_captured_in_funding_account_order_or_released(checkout: Checkout) -> None:
    client, sources, shop = checkout
    first, second, capture = (identity(next(NUMBERS)) for _ in range(3))
    assert [leg.moved for leg in await client.reserve_from(sources, shop, 40, ledger=1, id=first)] == [25, 15]
    assert [leg.moved for leg in await client.reserve_from(sources, shop, 50, ledger=1, id=second)] == [0, 50]
    for _ in range(2):
        assert [leg.moved for leg in await client.commit_from(first, 30, id=capture)] == [25, 5]
    assert [leg.outcome for leg in await client.release_from(second)] == [Outcome.POSTED] * 2
    assert await checkout.available() == [0, 90, 30]


@pytest.mark.long
async def test_refused_multi_account_capture_stays_refused_on_retry_after_the_hold_is_increased(
    checkout: Checkout,
) -> None:
    client, sources, shop = checkout
    hold, refused, capture = (identity(next(NUMBERS)) for _ in range(3))
    await client.reserve_from(sources, shop, 40, ledger=1, id=hold)
    outcomes = [Outcome.CHAIN_FAILED, Outcome.AMOUNT_EXCEEDS_RESERVATION]
    assert [leg.outcome for leg in await client.commit_from(hold, 41, id=refused)] == outcomes
    assert (await client.adjust(hold, sources[0], shop, 20, ledger=1)).posted
    assert [leg.outcome for leg in await client.commit_from(hold, 41, id=refused)] == outcomes
    assert (await client.commit(hold, sources[0], shop, 10, ledger=1, keep_rest=True)).posted
    for _ in range(2):
        assert [leg.moved for leg in await client.commit_from(hold, 22, id=capture)] == [10, 12]
    assert (await client.commit_from(hold, 21, id=capture))[0].conflict
    assert await checkout.available() == [5, 83, 32]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("is_captured", [False, True])
async def test_reversal_of_a_multi_source_payment_must_name_the_funding_account(
    checkout: Checkout, is_captured: bool
) -> None:
    client, sources, shop = checkout
    if is_captured:
        hold = await client.reserve_from(sources, shop, 50, ledger=1)
        first, second = await client.commit_from(hold[0].id)
    else:
        first, second = await client.post_from(sources, shop, 50, ledger=1)
    with pytest.raises(InvalidItem, match="several sources"):
        await client.reverse(first.id)
    assert (await client.reverse(first.id, sources[0])).moved == first.moved
    assert (await client.reverse(second.id)).moved == second.moved


@pytest.mark.quick_cases(1)
async def test_a_refused_payment_cannot_be_refunded(checkout: Checkout) -> None:
    client, sources, shop = checkout
    first, _ = await client.post_from(sources, shop, 121, ledger=1)
    with pytest.raises(InvalidItem, match="has not taken effect"):
        refund_in_proportion(await client.chain(first.id), 1, id=identity(next(NUMBERS)))


@pytest.mark.long
async def test_proportional_refund_retried_with_a_different_prior_refund_total_is_an_id_conflict(
    checkout: Checkout,
) -> None:
    client, sources, shop = checkout
    payment, refund = (identity(next(NUMBERS)) for _ in range(2))
    await client.post_from(sources, shop, 50, ledger=1, id=payment)
    legs = await client.chain(payment)
    first, second = (refund_in_proportion(legs, 1, id=refund, refunded_before=before) for before in (0, 1))
    assert first[0].followed != second[0].followed
    assert (await client.post_chain(first))[0].posted
    assert (await client.post_chain(second))[0].conflict
    assert await checkout.available() == [1, 70, 49]
