"""A router whose map predates a split gives the same outcomes as if the account were not split."""

import pytest

from engine.core.cross_group.states import Step
from engine.core.settings import ChainRouting
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of
from tests.support.router.old_routing import start_with_routing
from tests.support.router.split_cluster import NO_ANSWER, SplitCluster, run_scenario

ACCOUNTS = "account user\naccount shop\naccount payer\n"

# Each entry has the account's limit, the original transfer with the payment that uses its money up, the payment that
# refills another bucket, and the reversal.
REVERSALS = {
    "debit limit, leg of a chain": (
        "debits",
        "post user fees 25 id=fee + post user shop 90 id=pay\npost fees user 25 id=out",
        "post payer fees {} id=in",
        "reverse user fees all id=refund of=fee",
    ),
    "credit limit, leg of a chain": (
        "credits",
        "post fees user 25 id=fee + post user shop 90 id=pay\npost user fees 25 id=out",
        "post fees payer {} id=in",
        "reverse fees user all id=refund of=fee",
    ),
    "debit limit, single transfer": (
        "debits",
        "post user fees 25 id=fee\npost fees user 25 id=out",
        "post payer fees {} id=in",
        "reverse user fees all id=refund of=fee",
    ),
    "credit limit, single transfer": (
        "credits",
        "post fees user 25 id=fee\npost user fees 25 id=out",
        "post fees payer {} id=in",
        "reverse fees user all id=refund of=fee",
    ),
    "credit limit, rest of a committed reservation": (
        "credits",
        "reserve fees user 40 id=h\ncommit fees user 30 id=fee of=h\nreverse fees user 5 id=part of=fee\n"
        "post user fees 25 id=out",
        "post fees payer {} id=in",
        "reverse fees user all id=refund of=fee",
    ),
}
LAYOUTS = {
    "four groups": {"user": 0, "fees": 1, "shop": 2, "payer": 3},
    "two groups": {"user": 0, "fees": 0, "shop": 1, "payer": 1},
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("layout", "refill"), [("four groups", 25), ("four groups", 24), ("two groups", 500)])
@pytest.mark.parametrize("name", REVERSALS)
def test_full_reversal_via_a_stale_router_uses_funds_from_all_groups_of_the_account(
    name: str, layout: str, refill: int
) -> None:
    limit, original, payment, reversal = REVERSALS[name]

    async def scenario(cluster: SplitCluster) -> str:
        assert await cluster.send(payment.format(refill), OTHER_ROUTER) == "POSTED"
        assert id_of("fees") not in cluster.buckets(ROUTER).map
        outcome = await cluster.send(reversal)
        assert await cluster.send(reversal, OTHER_ROUTER) == f"{outcome} replayed"
        return outcome

    history = f"{ACCOUNTS}account fees limit={limit}\n{original}\nsplit fees by=other"
    outcome = run_scenario(LAYOUTS[layout], history, scenario)
    assert outcome == run_scenario(LAYOUTS[layout], history.removesuffix("\nsplit fees by=other"), scenario)
    assert (outcome == "POSTED") == (refill >= 25)


HOMES = {"user": 0, "loan": 1, "payer": 2, "shop": 3}
LOAN = f"{ACCOUNTS}account loan limit=credits\npost loan user 5 id=lent\nsplit loan by=other"


def retry_after_crash(history: str, first: str, retry: str, refill: str = "") -> str:
    """Let the router with the old map crash before the decision, and return the other router's first response."""

    async def scenario(cluster: SplitCluster) -> str:
        if refill:
            assert await cluster.send(refill, OTHER_ROUTER) == "POSTED"
        await cluster.drain_commits(ROUTER)
        cluster.crash_router_before(lambda call: call.has_step(Step.DECIDE, "t"))
        assert NO_ANSWER in await cluster.send(first)
        response = await cluster.send(retry, OTHER_ROUTER)
        if NO_ANSWER not in response:
            await cluster.drain_commits()
            assert "chain" not in await cluster.send("open 10", OTHER_ROUTER)
        return response.replace(" replayed", "")

    return run_scenario(HOMES, history, scenario)


@pytest.mark.long
@pytest.mark.parametrize(
    ("transfer", "refill", "outcome"),
    [
        ("post user loan 50 id=t", "", "CREDIT_LIMIT_EXCEEDED"),
        ("post user loan 26 id=t", "post loan payer 20 id=more", "CREDIT_LIMIT_EXCEEDED"),
        ("post user loan 25 id=t", "post loan payer 20 id=more", "POSTED"),
        ("reserve user loan 6 id=t", "", "CREDIT_LIMIT_EXCEEDED"),
        ("post user shop 1 id=t + post user loan 50 id=t2", "", "CHAIN_FAILED, CREDIT_LIMIT_EXCEEDED"),
    ],
)
def test_retry_after_an_account_split_finishes_the_transfer_left_by_a_crashed_router(
    transfer: str, refill: str, outcome: str
) -> None:
    assert retry_after_crash(LOAN, transfer, transfer, refill) == outcome


@pytest.mark.long
def test_retry_after_an_account_split_finishes_the_reversal_left_by_a_crashed_router() -> None:
    history = f"""
    {ACCOUNTS}account loan limit=debits
    post user loan 30 id=in
    post loan user 25 id=out
    split loan by=other
    """
    reversal = "reverse user loan 20 id=t of=in"
    assert retry_after_crash(history, reversal, reversal) == "INSUFFICIENT_FUNDS"


@pytest.mark.long
@pytest.mark.parametrize("amount", [1, 60])
def test_chain_reusing_the_id_of_an_interrupted_underfunded_chain_gets_an_id_conflict(amount: int) -> None:
    chain = "post user loan {} id=t + post user loan 1 id=t2"
    with start_with_routing(ChainRouting.OFF):  # The chain must cross groups.
        response = retry_after_crash(LOAN, chain.format(50), chain.format(amount))
    assert response.startswith("ID_REUSED_WITH_DIFFERENT_AMOUNT")
