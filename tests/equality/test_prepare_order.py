"""Tests that chains which spend in several groups neither deadlock nor report another refusal than one group does."""

import asyncio

import pytest

from engine.core.cross_group.states import Step
from tests.equality.cluster import OTHER_ROUTER
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"bank": 0, "p": 0, "q": 1, "r": 2, "x": 0, "y": 1, "z": 2}
HISTORY = """
account bank
account p limit=debits
account q limit=debits
account r limit=debits
account x
account y
account z
post bank p 10 id=f1 ; post bank q 10 id=f2 ; post bank r 10 id=f3
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("post p y 10 id=a1 + post q y 10 id=a2", "post q x 10 id=b1 + post p x 10 id=b2"),
        ("post p z 10 id=a1 + post r z 10 id=a2", "post r y 10 id=b1 + post p y 10 id=b2"),
    ],
)
def test_two_chains_competing_for_the_same_funds_end_in_one_post_and_one_refusal_not_an_abort(
    first: str, second: str
) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        rivals = []

        async def start_rival() -> None:
            rivals.append(asyncio.create_task(cluster.send(second, OTHER_ROUTER)))
            await asyncio.sleep(0.2)

        cluster.before(lambda call: call.has_step(Step.DECIDE, "a1"), start_rival)
        return [await cluster.send(first), await rivals[0]]

    assert run_scenario(HOMES, HISTORY, scenario) == ["POSTED, POSTED", "INSUFFICIENT_FUNDS, CHAIN_FAILED"]


def test_chain_reports_its_first_failing_leg_even_if_that_legs_group_prepares_last() -> None:
    async def scenario(cluster: SplitCluster) -> str:
        return await cluster.send("post q z 11 id=a1 + post p z 11 id=a2")

    assert run_scenario(HOMES, HISTORY, scenario) == "INSUFFICIENT_FUNDS, CHAIN_FAILED"
