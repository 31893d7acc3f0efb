"""Tests that transactions between all groups share requests, and that a slow group delays only its own transfers."""

import asyncio
import random
from collections import Counter

import numpy as np
import pytest

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_responses import decode_step_responses, encode_step_responses
from engine.core.outcomes import Outcome
from engine.rpc.faults import Logged
from router.posting.background_work import BackgroundWork
from tests.support.router.fake_router import STORM, run
from tests.support.router.four_groups import (
    ACCOUNTS,
    FIRST_ATTEMPT,
    FUNDS,
    GROUPS,
    PAIRS,
    FourGroups,
    between_all_pairs,
    draw_payments,
    expected_balances,
    transfer,
)
from tests.support.seeds import seeds

SLOW_GROUP = 3
TOUCHES_SLOW_GROUP = [SLOW_GROUP in pair for pair in PAIRS]


@pytest.mark.parametrize("is_shared", [False, True])
def test_cross_group_batch_needs_one_request_per_group_and_commit_protocol_phase(is_shared: bool) -> None:
    async def work() -> None:
        cluster = FourGroups()
        batch = cluster.dispatcher(between_all_pairs("a") + between_all_pairs("b"))
        posted = await (batch.run_shared() if is_shared else batch.run())
        await cluster.router.lanes.background.drain()
        assert posted.results["outcome"].tolist() == [Outcome.POSTED] * 24
        assert posted.results["group"].tolist() == [credit for _, credit in PAIRS] * 2
        assert Counter(cluster.network.requests) == {(group, 6): 3 for group in GROUPS}
        assert not cluster.network.groups.open_states()

    run(work())


def test_transfers_between_healthy_groups_commit_while_their_batch_waits_for_an_unavailable_group() -> None:
    async def work() -> None:
        cluster = FourGroups()
        await cluster.dispatcher([transfer("used", 0, 1, amount=7)]).run()
        cluster.network.down.add(SLOW_GROUP)
        rows = [*between_all_pairs("a"), transfer("paid", 1, 2, amount=100), transfer("used", 0, 1, amount=8)]
        call = asyncio.create_task(cluster.dispatcher(rows).run())
        await asyncio.sleep(1)
        assert not call.done()
        assert cluster.balances() == [FUNDS - 7, FUNDS + 7 - 100, FUNDS + 100, FUNDS]
        posted = await call
        assert posted.results["outcome"].tolist() == [
            *(0 if is_slow else Outcome.POSTED for is_slow in TOUCHES_SLOW_GROUP),
            Outcome.POSTED,
            Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT,
        ]
        assert {PAIRS[row]: fault.logged for row, fault in posted.faults.items()} == {
            pair: Logged.NO if pair[0] == SLOW_GROUP else Logged.UNKNOWN for pair in PAIRS if SLOW_GROUP in pair
        }

    run(work())


def test_multi_caller_batch_returns_results_of_transfers_that_do_not_touch_the_slow_group() -> None:
    async def work() -> None:
        cluster, rows = FourGroups(), between_all_pairs("a") + between_all_pairs("b")
        cluster.state.unfinished = BackgroundWork(cluster.network.down.__contains__)
        cluster.network.down.add(SLOW_GROUP)
        first = await cluster.dispatcher(rows).run_shared()
        assert (first.results["outcome"] != Outcome.POSTED).tolist() == TOUCHES_SLOW_GROUP * 2
        cluster.network.down.clear()
        await asyncio.sleep(1)
        slow_rows = [rows[row] for row in first.faults]
        retry = await cluster.dispatcher(slow_rows, sent_as=FIRST_ATTEMPT._replace(attempt=2)).run_shared()
        assert retry.results[["outcome", "flags"]].tolist() == [(Outcome.POSTED, 0)] * 12

    run(work())


def test_transfer_involving_a_group_unknown_to_the_router_fails_without_reserving_funds() -> None:
    async def work() -> None:
        cluster = FourGroups()
        cluster.network.unknown.add(SLOW_GROUP)
        posted = await cluster.dispatcher(between_all_pairs("a")).run()
        await cluster.router.lanes.background.drain()
        assert [row in posted.faults for row in range(len(PAIRS))] == TOUCHES_SLOW_GROUP
        assert not cluster.network.groups.account(0, ACCOUNTS[0]).debits_reserved

    run(work())


def test_cross_group_batch_is_split_if_one_coordinators_request_would_exceed_the_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work() -> None:
        cluster = FourGroups()
        posted = await cluster.dispatcher([transfer(f"t{number}", number % 3, 3) for number in range(12)]).run_shared()
        assert (posted.results["outcome"] == Outcome.POSTED).all()
        assert [size for group, size in cluster.network.requests if group == 3] == [6, 6]

    monkeypatch.setattr("router.posting.rounds.STEP_ROWS_MAX", 6)
    run(work())


def test_commit_decision_request_carries_the_prepare_time_of_its_own_participant_group() -> None:
    """A participant whose clock is far ahead must not change the times in other participants' DECIDE steps."""

    async def work() -> None:
        cluster, decide_times = FourGroups(), list[int]()

        def set_clock(group, part):
            decide_times.extend(part.record.steps["time"][part.record.steps["step"] == Step.DECIDE].tolist())
            responses = decode_step_responses(bytearray(cluster.network.serve(group, part)))
            responses.entries["timestamp"] = 1000 * group + np.arange(len(responses.entries))
            return encode_step_responses(responses)

        cluster.network.intercept = set_clock
        await cluster.dispatcher([transfer(f"t{index}", 2 - index % 2, 0) for index in range(4)]).run_shared()
        assert sorted(decide_times) == [1000, 1001, 2000, 2001]

    run(work())


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(4, 40, first=1))
def test_balances_match_the_outcomes_on_an_unreliable_network(seed: int) -> None:
    async def work() -> None:
        cluster = FourGroups(STORM, seed)
        payments = [*draw_payments(random.Random(seed), 60), (0, 1, len(GROUPS) * FUNDS + 1)]  # The last must fail.
        rows = [transfer(f"t{index}", *payment) for index, payment in enumerate(payments)]
        posted = await cluster.dispatcher(rows).run()
        await cluster.router.lanes.background.drain()
        await cluster.network.settle()
        outcomes = posted.results["outcome"].tolist()
        assert set(outcomes) == {Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS}
        assert cluster.balances() == expected_balances(payments, [outcome == Outcome.POSTED for outcome in outcomes])
        assert not cluster.network.groups.open_states() and not cluster.network.groups.unbalanced()
        assert (await cluster.dispatcher(rows).run()).results["outcome"].tolist() == outcomes

    run(work())


def test_decided_transfers_are_committed_although_their_call_is_cancelled() -> None:
    async def work() -> None:
        cluster = FourGroups()
        cluster.network.down.add(SLOW_GROUP)
        rows = [transfer(f"t{number}", 0, 1) for number in range(10)]
        call = asyncio.create_task(cluster.dispatcher([*rows, transfer("slow", SLOW_GROUP, 2)]).run())
        while not cluster.router.lanes.background.rows:
            await asyncio.sleep(0.0001)
        call.cancel()
        await cluster.router.lanes.background.drain()
        assert cluster.balances()[:2] == [FUNDS - 10, FUNDS + 10]
        await asyncio.sleep(60)  # Let the request to the slow group reach its deadline.

    run(work())


def test_bulk_batch_waits_only_once_for_an_unresponsive_group_before_other_groups_proceed() -> None:
    """The clock is virtual: the healthy pair needs two responses, and one more interval is spent on the slow group."""

    async def work() -> None:
        cluster = FourGroups()
        cluster.network.delays_s = dict.fromkeys(GROUPS, 0.03) | {SLOW_GROUP: 10}
        pairs = 3 * [(0, 1), (0, SLOW_GROUP), (SLOW_GROUP, 1)]
        call = asyncio.create_task(cluster.dispatcher([transfer(f"t{n}", *pair) for n, pair in enumerate(pairs)]).run())
        await asyncio.sleep(3.5 * 0.03)
        assert cluster.router.lanes.background.rows == 3
        await call

    run(work())
