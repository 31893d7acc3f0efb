"""Tests the recalls by which leaders fund buckets and decide refusals: crashes, debts, contention and upgrades."""

import asyncio
import contextvars
from collections import Counter

import pytest

from engine.core.cross_group.states import Step
from engine.service.recall.turns import Turn, Turns
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.simulation.virtual_loop import virtually
from tests.support.router.split_cluster import Call, SplitCluster, run_scenario
from tests.support.router.step_requests import list_parts

HOMES = {"pool": 0, "a": 0, "b": 1, "c": 2}
ACCOUNTS = "account a\naccount b\naccount c\naccount pool limit=debits\nsplit pool\nwait 11"
FUNDED = f"{ACCOUNTS}\npost a pool 50 id=in0\npost c pool 50 id=in2"


def is_move_step(call: Call, step: Step) -> bool:
    if not call.is_method("Step"):
        return False
    return any(step in part.steps for part in list_parts(call.request))


@pytest.mark.long
@pytest.mark.parametrize("step", [Step.RESERVE, Step.COMMIT])
def test_leader_crash_while_rebalancing_a_split_account_loses_no_money(step: Step) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        node = cluster.simulated.nodes[1]

        async def restart() -> None:
            await asyncio.sleep(0.5)
            await node.start()

        async def crash() -> None:
            restarts.append(cluster.simulated.loop.create_task(restart(), context=context))
            node.crash()
            await asyncio.sleep(1)  # The crash cancels this task.

        restarts, context = list[asyncio.Task[None]](), contextvars.copy_context()
        cluster.before(lambda call: is_move_step(call, step), crash)
        lines = ["post pool b 80 id=t", "post pool b 21 id=more", "post pool c 20 id=rest", "read pool"]
        return [await cluster.send_with_retries(line) for line in lines]

    assert run_scenario(HOMES, FUNDED, scenario) == [
        "POSTED",
        "INSUFFICIENT_FUNDS",
        "POSTED",
        "posted 100/100, available 0",
    ]


@pytest.mark.long
def test_concurrent_payments_from_several_groups_never_overspend_a_split_account() -> None:
    async def scenario(cluster: SplitCluster) -> Counter[str]:
        payments = (
            cluster.send(f"post pool {payee} 30 id={payee}{number}", (ROUTER, OTHER_ROUTER)[number % 2])
            for number in range(4)
            for payee in "abc"
        )
        return Counter(await asyncio.gather(*payments))

    assert run_scenario(HOMES, FUNDED, scenario) == {"POSTED": 3, "INSUFFICIENT_FUNDS": 9}


@pytest.mark.long
@pytest.mark.parametrize("restarted_group", [None, 1, 2])
def test_no_group_of_an_account_spends_funds_consumed_by_a_forced_overdraft(restarted_group: int | None) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        assert await cluster.send("post pool b 130 id=forced flags=FORCE") == "POSTED"
        if restarted_group is not None:
            cluster.simulated.nodes[restarted_group].crash()
            await cluster.simulated.nodes[restarted_group].start()
            await asyncio.sleep(6)
        lines = ["post c pool 40 id=in", "post pool c 11 id=more", "post pool c 10 id=rest", "read pool"]
        return [await cluster.send(line) for line in lines]

    assert run_scenario(HOMES, FUNDED, scenario) == [
        "POSTED",
        "INSUFFICIENT_FUNDS",
        "POSTED",
        "posted 140/140, available 0",
    ]


@pytest.mark.long
@pytest.mark.parametrize("stopped_group", [1, 2], ids=["the debtor is down", "the payer has a new leader"])
def test_overdrawn_split_account_still_refuses_payments_after_a_leader_failure(stopped_group: int) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        assert await cluster.send("post pool b 130 id=forced flags=FORCE") == "POSTED"
        node, batch = cluster.simulated.nodes[stopped_group], "post c pool 40 id=in ; post pool c 11 id=more"
        cluster.simulated.be_late(1, 0.3)  # The debtor's next notice cannot overtake the batch.
        node.crash()
        if stopped_group == 1:
            await asyncio.sleep(10)
            await cluster.send(batch)
        await node.start()
        return (await cluster.send_with_retries(batch)).split(", ")

    assert run_scenario(HOMES, FUNDED, scenario) == ["POSTED", "INSUFFICIENT_FUNDS"]


@pytest.mark.parametrize(
    ("rival_ticket", "has_marks", "is_busy"), [((1, 1), False, False), ((3, 1), False, True), ((1, 1), True, True)]
)
def test_only_one_of_two_concurrent_cross_group_funds_checks_keeps_exclusive_access(
    rival_ticket: tuple[int, int], has_marks: bool, is_busy: bool
) -> None:
    async def check() -> None:
        turns, own_turn = Turns(), Turn((2, 0), [b"pool"], is_judging=True)
        own_turn.has_marks = has_marks
        turns.running.add(own_turn)
        assert not await turns.admit(rival_ticket, [b"other"], is_judging=True) and not own_turn.has_yielded
        assert await turns.admit(rival_ticket, [b"pool"], is_judging=True) == is_busy
        assert own_turn.has_yielded != is_busy

    virtually(check())
