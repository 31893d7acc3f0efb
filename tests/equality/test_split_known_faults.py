"""Past and present faults of split accounts. Each test asserts the behavior of an account that is not split."""

import asyncio

import pytest

from engine.core.cross_group.states import Step
from tests.equality.cluster import OTHER_ROUTER
from tests.equality.play import id_of
from tests.support.router.split_cluster import NO_ANSWER, SplitCluster, run_scenario


def with_and_without(split: str) -> pytest.MarkDecorator:
    """Run a test without the split and with it."""
    return pytest.mark.parametrize("split", ["", split], ids=["not split", "split"])


@pytest.mark.long
@with_and_without("split fees")
def test_full_refund_from_a_split_account_posts_despite_a_concurrent_debit_on_its_group(split: str) -> None:
    history = f"""
    account user
    account shop
    account payer
    account supplier
    account fees limit=debits
    post user fees 10 id=fee + post user shop 90 id=pay
    post fees user 10 id=out
    {split}
    post payer fees 500 id=in
    wait 11
    """

    async def scenario(cluster: SplitCluster) -> str:
        async def pay_supplier() -> None:
            # The router has just moved the refund's 10 and half of the remaining 490 to the home.
            await cluster.send("post fees supplier 255 id=rival", OTHER_ROUTER)

        home = cluster.simulated.nodes[1].address
        cluster.before(lambda call: call.address == home and call.has_step(Step.RESERVE, "refund"), pay_supplier)
        return await cluster.send_with_retries("reverse user fees all id=refund of=fee")

    homes = {"user": 0, "fees": 1, "supplier": 1, "shop": 2, "payer": 2}
    assert run_scenario(homes, history, scenario) == "POSTED"


@pytest.mark.quick_cases(1)
@with_and_without("split left\nsplit right")
def test_exactly_one_of_two_chains_debiting_the_same_accounts_in_opposite_order_posts(split: str) -> None:
    history = f"""
    account bank
    account first
    account second
    account left limit=debits
    account right limit=debits
    post bank left 10 id=in1
    post bank right 10 id=in2
    {split}
    """

    async def scenario(cluster: SplitCluster) -> list[str]:
        return list(
            await asyncio.gather(
                cluster.send("post left first 10 id=a1 + post right first 10 id=a2"),
                cluster.send("post right second 10 id=b1 + post left second 10 id=b2"),
            )
        )

    responses = run_scenario({"bank": 0, "left": 0, "second": 0, "right": 1, "first": 1}, history, scenario)
    assert responses.count("POSTED, POSTED") == 1
    assert not any(NO_ANSWER in response for response in responses)


@pytest.mark.quick_cases(1)
@with_and_without("split shop")
def test_global_id_uniqueness_refuses_a_second_payers_transfer_with_the_same_id_and_payee(split: str) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        first = await cluster.send("post alice shop 10 id=order")
        return [first, await cluster.send("post bob shop 10 id=order", OTHER_ROUTER), await cluster.send("read shop")]

    history = f"account shop\naccount alice\naccount bob\n{split}\nwait 11"
    responses = run_scenario({"shop": 0, "alice": 1, "bob": 2}, history, scenario, unique_ids=True)
    assert responses == ["POSTED", "ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT", "posted 0/10"]


@pytest.mark.quick_cases(1)
@with_and_without("split pool")
def test_batch_keeps_its_order_if_a_transfer_needs_funds_from_another_group_of_the_account(split: str) -> None:
    history = f"""
    account bank
    account shop
    account pool limit=debits
    account user limit=debits
    {split}
    post bank pool 100 id=in
    wait 11
    """
    batch = "reserve pool user 10 id=h ; commit pool user 10 id=c of=h ; post user shop 10 id=t"
    homes = {"pool": 0, "user": 0, "shop": 0, "bank": 1}
    assert run_scenario(homes, history, lambda cluster: cluster.send_with_retries(batch)) == "POSTED, POSTED, POSTED"


@pytest.mark.long
@with_and_without("split pool by=other")
def test_capture_interrupted_by_a_router_crash_is_not_read_as_refused_and_posts_on_retry(split: str) -> None:
    commit = "commit pool user 10 id=c of=h"

    async def scenario(cluster: SplitCluster) -> tuple[str, str]:
        await cluster.send("reserve pool user 10 id=h", OTHER_ROUTER)
        # The router crashes at its first call after the home has logged the first step.
        home = cluster.simulated.nodes[1].replica
        assert home is not None
        first_index = home.machine.applied_index
        cluster.crash_router_before(
            lambda call: (
                home.machine.applied_index > first_index
                and (call.has_step(Step.DECIDE, "c") or id_of("pool") in call.request)
            )
        )
        await cluster.send(commit)
        await asyncio.sleep(5)
        return await cluster.send("transfer c", OTHER_ROUTER), await cluster.send_with_retries(commit, OTHER_ROUTER)

    history = f"account bank\naccount user\naccount pool limit=debits\npost bank pool 100 id=in\n{split}"
    stored, outcome = run_scenario({"bank": 0, "pool": 1, "user": 2}, history, scenario)
    assert outcome == "POSTED"
    assert "refused" not in stored


def test_full_reversal_coordinated_by_a_third_group_is_refused_with_credit_limit_exceeded() -> None:
    """This fault does not need a split account."""
    history = """
    account user
    account shop
    account loan limit=credits
    post loan user 25 id=lent + post user shop 90 id=pay
    post user loan 25 id=repaid
    """
    reversal = "reverse loan user all id=undo of=lent"
    outcome = run_scenario({"user": 0, "loan": 1, "shop": 2}, history, lambda cluster: cluster.send(reversal))
    assert outcome == "CREDIT_LIMIT_EXCEEDED"


@pytest.mark.long
@with_and_without("split fees")
@pytest.mark.parametrize(("funds", "outcome"), [(4, "POSTED"), (3, "INSUFFICIENT_FUNDS")])
def test_full_refund_requires_funds_only_for_the_amount_not_yet_refunded(split: str, funds: int, outcome: str) -> None:
    history = f"""
    account user
    account shop
    account payer
    account fees limit=debits
    post user fees 10 id=fee + post user shop 90 id=pay
    reverse user fees 6 id=part of=fee
    post fees user 4 id=out
    {split}
    post payer fees {funds} id=in
    wait 11
    """
    refund = "reverse user fees all id=refund of=fee"
    homes = {"user": 0, "fees": 1, "shop": 2, "payer": 2}
    assert run_scenario(homes, history, lambda cluster: cluster.send(refund)) == outcome


def test_the_journal_verifies_after_a_coordinator_refuses_a_full_reversal_for_its_own_credit_limit() -> None:
    history = """
    account loan limit=credits
    account user
    account shop
    post loan shop 6 id=lent + post shop user 1 id=pay
    post user loan 5 id=repaid
    """
    reversal = "reverse loan shop all id=undo of=lent"
    outcome = run_scenario({"loan": 0, "user": 0, "shop": 1}, history, lambda cluster: cluster.send(reversal))
    assert outcome == "CREDIT_LIMIT_EXCEEDED"
