"""Tests reservations whose participant and coordinator reach their deadlines at different moments.

The groups exchange their clocks as real ones do, so a group that is ahead runs at half speed. Ann's group is the
participant, and Bob's group is the coordinator.
"""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from engine.service.cross_group.recovery import deadlines
from engine.service.cross_group.recovery.step_sender import RecoveryStepSender
from tests.equality.cluster import Layout, cluster
from tests.simulation.groups.node import Node
from tests.support.router.split_cluster import SplitCluster

YEAR_S = 365 * 86_400
PARTICIPANT, COORDINATOR = 0, 1
LAYOUT = Layout(2, (("ann", 0), ("eve", 0), ("ed", 0), ("bob", 1), ("cy", 1)))
HISTORY = "account ann limit=debits\naccount eve\naccount ed\naccount bob\naccount cy\npost eve ann 100 id=funds"
RESERVED, FREE = "available 40", "available 100"

Story = Callable[[SplitCluster], Awaitable[None]]

with_each_shape = pytest.mark.parametrize(
    "lines",
    [
        ["reserve ann bob 60 id=h0 timeout={}"],
        ["reserve ann bob 10 id=h0 timeout=9000", "adjust ann bob 60 id=more of=h0 timeout={}"],
        [" + ".join(f"reserve ann bob 30 id=h{leg} timeout={{0}}" for leg in range(2))],
        [" + ".join(f"reserve ann bob 5 id=h{leg} timeout={{0}}" for leg in range(12))],
    ],
    ids=["single", "adjusted", "chain", "long chain"],
)


def play(story: Story) -> None:
    with cluster(1, LAYOUT) as simulated:
        for node in simulated.nodes:
            node.shares_time = True
        running = SplitCluster(simulated)
        simulated.loop.run_until_complete(running.start(HISTORY))
        simulated.loop.run_until_complete(story(running))
        assert not simulated.raised
        simulated.judge_again()


async def stop(node: Node) -> None:
    node.replica.machine.save()
    node.crash()
    await asyncio.sleep(0.01)


async def move_ahead(running: SplitCluster, group: int) -> None:
    """Let a group log a time that is a year ahead, and then start it again with a correct clock."""
    node = running.simulated.nodes[group]
    await stop(node)
    node.shares_time, node.skew_s = False, YEAR_S
    await node.start()
    assert await running.send_with_retries(f"post {('eve ed', 'bob cy')[group]} 1 id=ahead") == "POSTED"
    await stop(node)
    node.shares_time, node.skew_s = True, 0
    await node.start()
    await asyncio.sleep(15)
    assert node.replica.clock.apart_groups


async def reserve(running: SplitCluster, lines: list[str], timeout_s: int) -> float:
    """Reserve 60 of Ann's money, and return the loop's time afterwards."""
    for line in lines:
        assert set((await running.send(line.format(timeout_s))).split(", ")) == {"POSTED"}
    return running.simulated.loop.time()


async def sleep_until(time_s: float) -> None:
    await asyncio.sleep(time_s - asyncio.get_running_loop().time())


def count_reservations(running: SplitCluster, group: int) -> int:
    return running.simulated.nodes[group].replica.machine.ledger_state.open_reservation_count


async def expect_usable_account(running: SplitCluster, name: str) -> None:
    assert RESERVED in await running.send("read ann")
    for payee in ("eve", "bob"):
        assert await running.send(f"post ann {payee} 41 id={name}-{payee}") == "INSUFFICIENT_FUNDS"


async def expect_prompt_release(running: SplitCluster, expiry_s: float) -> None:
    await sleep_until(expiry_s - 3)
    assert count_reservations(running, PARTICIPANT) == count_reservations(running, COORDINATOR) > 0
    await sleep_until(expiry_s + 4)
    assert count_reservations(running, PARTICIPANT) == 0
    assert FREE in await running.send("read ann")


@with_each_shape
def test_account_works_while_a_coordinator_at_half_speed_keeps_the_reservation(lines: list[str]) -> None:
    async def story(running: SplitCluster) -> None:
        await move_ahead(running, COORDINATOR)
        start_s = await reserve(running, lines, 30)
        await sleep_until(start_s + 30.1)
        await expect_usable_account(running, "waiting")
        await expect_prompt_release(running, start_s + 60)

    play(story)


@with_each_shape
def test_account_works_after_the_participants_time_has_jumped_and_after_a_restart(lines: list[str]) -> None:
    async def story(running: SplitCluster) -> None:
        start_s = await reserve(running, lines, 60)
        await move_ahead(running, PARTICIPANT)
        await expect_usable_account(running, "jumped")
        for node in running.simulated.nodes:
            await stop(node)
        await running.simulated.nodes[PARTICIPANT].start()
        await asyncio.sleep(12)
        assert RESERVED in await running.send_with_retries("read ann")
        await running.simulated.nodes[COORDINATOR].start()
        await expect_prompt_release(running, start_s + 60)

    play(story)


@with_each_shape
def test_participant_at_half_speed_frees_the_money_after_the_coordinators_timeout(lines: list[str]) -> None:
    async def story(running: SplitCluster) -> None:
        await move_ahead(running, PARTICIPANT)
        await expect_prompt_release(running, await reserve(running, lines, 30) + 30)

    play(story)


@with_each_shape
def test_participant_frees_the_money_after_a_jump_has_expired_it_in_the_coordinator(lines: list[str]) -> None:
    async def story(running: SplitCluster) -> None:
        await reserve(running, lines, 7200)
        await move_ahead(running, COORDINATOR)
        assert count_reservations(running, PARTICIPANT) == 0
        assert FREE in await running.send("read ann")

    play(story)


@pytest.mark.parametrize(
    ("line", "balance"),
    [("commit ann bob 50 id=c of=h", "available 50"), ("adjust ann bob 70 id=a of=h timeout=5", FREE)],
)
def test_reservation_with_a_suspended_deadline_can_be_committed_or_adjusted(line: str, balance: str) -> None:
    async def story(running: SplitCluster) -> None:
        await reserve(running, ["reserve ann bob 60 id=h timeout={}"], 9000)
        await move_ahead(running, PARTICIPANT)
        await expect_usable_account(running, "jumped")
        assert await running.send(line) == "POSTED"
        await asyncio.sleep(9)
        assert count_reservations(running, PARTICIPANT) == 0
        assert balance in await running.send("read ann")

    play(story)


def test_worker_polls_suspended_reservations_in_turns_and_logs_nothing_more(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(running: SplitCluster) -> None:
        await reserve(running, [" ; ".join(f"reserve ann bob 1 id=h{n} timeout={{0}}" for n in range(5))], 9000)
        await move_ahead(running, PARTICIPANT)
        machine, queried_ids, send = running.simulated.nodes[PARTICIPANT].replica.machine, [], RecoveryStepSender.send
        applied_index = machine.applied_index
        monkeypatch.setattr(
            RecoveryStepSender,
            "send",
            lambda sender, command, *rest: (
                queried_ids.append(command.transaction.transaction_id),
                send(sender, command, *rest),
            ),
        )
        await asyncio.sleep(20)
        assert len(set(queried_ids)) == 5
        assert len(queried_ids) <= 5 * (20 / deadlines.POLL_CYCLE_S_MIN + 1)
        assert machine.applied_index == applied_index

    monkeypatch.setattr(deadlines, "POLLED_RESERVATIONS_MAX", 2)
    play(story)
