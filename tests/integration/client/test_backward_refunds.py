"""Tests the retries of a backward refund whose caller reads the chain again, and passes no earlier attempt."""

from decimal import Decimal

import pytest

from postingengine import Account, AsyncClient, Client, Transfer, new_id, refund_backwards


@pytest.fixture
def sale(posting_engine):
    """Yield a client, the id of a sale with three instalments of 10.00, and their accounts."""
    with Client(posting_engine.address) as client:
        shop, *instalments = accounts = [new_id() for _ in range(4)]
        client.create_accounts(Account(id, 1) for id in accounts)
        results = client.post_chain([Transfer(account, shop, 1000, 1) for account in instalments])
        yield client, results[0].id, instalments


def test_a_retry_is_replayed_and_another_id_continues_after_it(sale):
    client, sale_id, instalments = sale

    def refund(amount, id):
        return client.post_chain(refund_backwards(client.chain(sale_id), amount, id=id))

    refunds = [(1500, new_id()), (700, new_id()), (800, new_id())]
    for count, (amount, id) in enumerate(refunds, 1):
        assert all(result.posted and not result.replayed for result in refund(amount, id))
        assert all(result.posted and result.replayed for pair in refunds[:count] for result in refund(*pair))
        assert any(result.conflict for result in refund(amount - 1, id))
        if count == 2:
            assert [client.balance(account).posted for account in instalments] == [-800, 0, 0]


async def test_a_changed_list_is_not_taken_for_a_retry(sale, posting_engine):
    _, sale_id, instalments = sale
    async with AsyncClient(posting_engine.address) as client:
        id = new_id()
        for is_replayed in (False, True):
            legs = refund_backwards(await client.chain(sale_id), Decimal(15), id=id, scale=2)
            assert [result.replayed for result in await client.post_chain(legs)] == [is_replayed] * 2
        legs.append(Transfer(*instalments[:2], 1, 1))
        assert any(result.conflict for result in await client.post_chain(legs))
