"""Tests that no list shows a condition, and that only the owner of the tested account can look one up."""

import asyncio
from uuid import UUID

import pytest

from postingengine import AsyncClient, Condition, Fault, Outcome, Transfer, with_conditions
from tests.support.security.owned_cluster import (
    CARD,
    FOREIGN,
    OPERATOR,
    UNOWNED,
    open_client,
    owned_cluster,
    run_command,
)

MET, UNMET = UUID(int=1), UUID(int=2)


async def test_payee_sees_its_payment_but_not_the_test_of_another_owners_account(tmp_path):
    async with (
        owned_cluster(tmp_path) as cluster,
        open_client(cluster, AsyncClient, OPERATOR) as bank,
        open_client(cluster, AsyncClient, "cards") as payee,
        open_client(cluster, AsyncClient, "other") as guarantor,
    ):
        conditions = {MET: Condition(FOREIGN.account, at_most=-43_210), UNMET: Condition(FOREIGN.account, at_least=1)}
        chains = [with_conditions([test], [Transfer(UNOWNED, CARD, 10, 1, id=id)]) for id, test in conditions.items()]
        results = await asyncio.gather(*map(bank.post_chain, chains))
        assert [test.outcome for test, _ in results] == [Outcome.POSTED, Outcome.CONDITION_FAILED]
        for test, payment in chains:
            assert [leg.transfer.id for leg in await payee.chain(payment.id)] == [payment.id.bytes]
            assert len(await bank.chain(payment.id)) == 2
            assert (await guarantor.transfers([test.id]))[0].transfer.amount == test.amount
            for read in (lambda id: payee.transfers([id]), payee.chain):
                with pytest.raises(Fault, match="role"):
                    await read(test.id)
        for account in (CARD, FOREIGN.account):
            found = {stored.transfer.id async for stored in bank.find_transfers(account=account, refusals=True)}
            entries = {entry.transfer_id async for entry in bank.statement(account)}
            assert (found | entries).isdisjoint(bytes(test.id.bytes) for test, _ in chains)
            assert (found >= {MET.bytes, UNMET.bytes} and MET.bytes in entries) == (account == CARD)
        listing = await run_command(cluster, OPERATOR, "chain", MET)
        assert "CONDITION" in listing and "balance <= -432.10" in listing
