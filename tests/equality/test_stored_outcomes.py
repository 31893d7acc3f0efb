"""Tests that arrays of replays and id conflicts get the outcomes that drivers would give them."""

import pytest

from engine.commit_driver.transaction import TransactionDriver
from tests.equality.cluster import ROUTER
from tests.support.router.split_cluster import run_scenario

HOMES = {"a": 0, "a2": 0, "b": 1, "c": 2, "d": 2}
ACCOUNTS = "\n".join(f"account {name}" for name in HOMES)
COUNT = 10


def repeat(transfer):
    return " ; ".join(f"{transfer} id=t{number}" for number in range(COUNT))


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "outcomes", "needs_drivers"),
    [
        (
            "post a b 5",
            {
                "post a b 5": "POSTED replayed",
                "post a b 6": "ID_REUSED_WITH_DIFFERENT_AMOUNT",
                "post a c 5": "ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT",
                "post a a2 5": "ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT",
                "post c d 5": "ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT",
            },
            False,
        ),
        ("post a2 b 5", {"post a2 b 5": "INSUFFICIENT_FUNDS replayed"}, True),
    ],
)
def test_router_starts_a_cross_group_transaction_only_for_ids_not_yet_applied(
    first, outcomes, needs_drivers, monkeypatch
):
    drivers, start = [], TransactionDriver.start
    for module in ("cross_group.stored_outcomes", "posting.contested_ids"):
        monkeypatch.setattr(f"router.{module}.ROWS_MIN", COUNT)

    async def scenario(cluster):
        await cluster.send(repeat(first))
        await cluster.drain_commits(ROUTER)
        monkeypatch.setattr(TransactionDriver, "start", lambda *arguments: drivers.append(start(*arguments)))
        for transfer, outcome in outcomes.items():
            assert (await cluster.send(repeat(transfer))).split(", ") == [outcome] * COUNT
            assert bool(drivers) == needs_drivers, transfer

    run_scenario(HOMES, ACCOUNTS.replace("account a2", "account a2 limit=debits"), scenario)
