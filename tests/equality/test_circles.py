"""Tests that a deadlock between cross-group transactions is resolved by ending one of them so that the others
proceed.
"""

import asyncio

import pytest

from engine.core.cross_group.states import Step
from engine.service.cross_group import blocked_steps
from router.cross_group import coordinator_choice
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Layout, cluster
from tests.equality.play import LATE, Player, play
from tests.equality.scripts import places
from tests.support.router.split_cluster import SplitCluster, run_scenario


@pytest.fixture(autouse=True)
def usual_coordinators(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every chain its usual coordinator, as routers of earlier releases do, so that chains can deadlock."""
    monkeypatch.setattr(coordinator_choice, "_rank_coordinators", lambda transaction: [transaction.coordinator])


OF_TWO = """
account bank home=0
account p home=0 limit=debits
account q home=1 limit=debits
account x home=1
account y home=0
post bank p 10 id=f1
post bank q 10 id=f2
post p x 10 id=a1 + post q x 10 id=a2
& post q y 10 id=b1 + post p y 10 id=b2
read p
read q
"""
OF_THREE = """
account bank home=0
account p home=0 limit=debits
account q home=1 limit=debits
account r home=2 limit=debits
account x home=1
account y home=2
account z home=0
post bank p 10 id=f1
post bank q 10 id=f2
post bank r 10 id=f3
post p x 10 id=a1 + post q x 10 id=a2
& post q y 10 id=b1 + post r y 10 id=b2
& post r z 10 id=c1 + post p z 10 id=c2
read p
read q
read r
"""


@pytest.mark.long
@pytest.mark.parametrize(("text", "chains"), [(OF_TWO, 2), (OF_THREE, 3)])
@pytest.mark.parametrize(
    "weather", ["", pytest.param("slow 1 by=2.5\n", marks=pytest.mark.long)], ids=["quick", "slow"]
)
def test_deadlock_between_chains_is_resolved_by_ending_one_chain(text, chains, weather, monkeypatch):
    if weather:
        monkeypatch.setattr("tests.equality.play.CALL_S", 60.0)
    text = text.replace("post p x", f"{weather}post p x")
    lines = read_lines(text.strip())
    answers = play(lines, places(lines)[-1])
    outcomes = [answer.removesuffix(LATE) for answer in answers[-2 * chains : -chains]]
    assert outcomes.count("POSTED, POSTED") == 1
    assert sum("INSUFFICIENT_FUNDS" in outcome for outcome in outcomes) == chains - 1
    assert not any("no answer" in outcome for outcome in outcomes)
    assert not any("reserved" in balance or "no answer" in balance for balance in answers[-chains:])


def test_deadlocked_chain_yields_to_a_single_transfer_and_is_then_refused_not_aborted() -> None:
    history = """
    account pool limit=credits
    account ann
    account bob
    account fund limit=debits
    post pool ann 5 id=room
    post bob fund 5 id=in
    """

    async def scenario(running: SplitCluster) -> list[str]:
        running.before(lambda call: call.has_step(Step.DECIDE, "single"), lambda: asyncio.sleep(0.5))
        requests = "post fund pool 5 id=single", "post ann pool 5 id=c1 + post fund bob 5 id=c2"
        return list(
            await asyncio.gather(*map(running.send_with_retries, requests, (ROUTER, OTHER_ROUTER), strict=True))
        )

    responses = run_scenario({"pool": 0, "ann": 0, "bob": 1, "fund": 1}, history, scenario)
    assert responses == ["POSTED", "CREDIT_LIMIT_EXCEEDED, CHAIN_FAILED"]


def test_deadlock_between_a_payment_and_a_reversal_ends_as_on_one_group() -> None:
    history = """
    account ann limit=debits
    account pool limit=credits
    post pool ann 5 id=original
    """

    async def scenario(running: SplitCluster) -> tuple[list[str], str]:
        for name in ("payment", "reversal"):
            running.before(lambda call, name=name: call.has_step(Step.DECIDE, name), lambda: asyncio.sleep(0.5))
        requests = "post ann pool 5 id=payment", "reverse pool ann 5 id=reversal of=original"
        responses = await asyncio.gather(*map(running.send_with_retries, requests, (ROUTER, OTHER_ROUTER), strict=True))
        return sorted(responses), await running.send("read ann")

    responses, balances = run_scenario({"ann": 0, "pool": 1}, history, scenario)
    assert (responses, balances) == (["INSUFFICIENT_FUNDS", "POSTED"], "posted 5/5, available 0")


BESIDE = """
account bank home=0
account p home=0 limit=debits
account q home=1 limit=debits
account r home=1 limit=debits
account x home=1
account y home=0
account far home=2
post bank p 10 id=f1 ; post bank q 10 id=f2 ; post bank r 10 id=f3
"""


def open_beside_an_absent_group(asked: str, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return how many chains stay open in groups 0 and 1, while all that `r` has waits for group 2."""
    monkeypatch.setattr("tests.equality.play.CALL_S", 0.5)
    lines = read_lines(BESIDE)
    with cluster(1, places(lines)[-1]) as one:
        player = Player(one)
        one.loop.run_until_complete(player.play(lines))
        one.nodes[2].crash()
        one.wire.late = {node.address: 0.03 for node in one.nodes[:2]}  # what is asked at once is reserved at once
        one.loop.run_until_complete(player.play_on(read_lines(f"post r far 10 id=stays\n{asked}")))
        one.loop.run_until_complete(asyncio.sleep(4))
        return [node.replica.machine.ledger_state.open_transaction_count for node in one.nodes[:2]]


@pytest.mark.long
def test_waiting_chain_that_only_shares_a_payee_is_not_treated_as_deadlocked(monkeypatch):
    """The second chain waits for the first, and that for group 2 alone; both pay `x`. By these ids the second
    one would be the greatest of a circle."""
    asked = "post p x 10 id=a1 + post r x 10 id=a2\npost q x 1 id=e1 + post p y 10 id=e2"
    assert open_beside_an_absent_group(asked, monkeypatch) == [1, 2]


@pytest.mark.long
def test_deadlock_is_detected_among_chains_waiting_for_an_unavailable_group(monkeypatch):
    monkeypatch.setattr(blocked_steps, "ACCOUNT_PAIRS_PER_JOB_MAX", 1)
    asked = """
    post bank x 1 id=w1 + post r x 1 id=w2 ; post p x 10 id=a1 + post q x 10 id=a2
    & post q y 10 id=b1 + post p y 10 id=b2
    """
    assert open_beside_an_absent_group(asked, monkeypatch) == [1, 1]


@pytest.mark.long
def test_no_deadlock_is_declared_if_an_unavailable_group_may_free_enough_funds() -> None:
    """The first chain needs what the second one brings; that needs what waits for group 2, and nothing of the first."""
    before = """
    account bank
    account p limit=debits
    account q limit=debits
    account x
    account y
    account far frozen
    post bank p 11 id=f1
    """
    both = "post p x 1 id=a2 + post q x 10 id=aa2\n& post y q 10 id=bb2 + post p y 10 id=bbb2"
    homes = ("bank", 0), ("p", 0), ("y", 0), ("q", 1), ("x", 1), ("far", 2)
    with cluster(1, Layout(3, homes)) as one:

        async def live() -> list[str]:
            await Player(one).play(read_lines(before))
            one.nodes[2].crash()
            one.wire.late = {node.address: 0.03 for node in one.nodes[:2]}
            await Player(one).play_on(read_lines(f"post p far 10 id=stays\n{both}"))
            await one.nodes[2].start()
            await asyncio.sleep(2)
            return await Player(one).play_on(read_lines(f"{both}\nread p"))

        assert one.loop.run_until_complete(live())[-1] == "posted 11/11, available 0"
