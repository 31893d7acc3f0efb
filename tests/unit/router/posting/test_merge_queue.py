"""Tests that small calls share merged batches under load, and that no call affects another."""

import asyncio
import random

import pytest

from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import Flag, Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.rpc.steps import StepReplies, StepRequestOptions
from router.posting import merge_queue, merged_batch
from router.posting.batch_results import BatchResults
from router.posting.merge_queue import BATCHES_IN_FLIGHT_MAX, MERGE_WAIT_S_MAX
from router.posting.plain_posts import PlainPosts
from router.posting.step_sender import StepSender
from tests.support.core.protocol_rows import row
from tests.support.router.fake_network import Weather
from tests.support.router.fake_router import STORM, run
from tests.support.router.four_groups import (
    ACCOUNTS,
    FIRST_ATTEMPT,
    FUNDS,
    GROUPS,
    PAIRS,
    FourGroups,
    between_all_pairs,
    count_drivers,
    draw_payments,
    expected_balances,
    transfer,
)
from tests.support.seeds import seeds

ALL_POSTED = [Outcome.POSTED] * len(PAIRS)
INSTANT = Weather(late_s_max=0)


def outcomes(posted: BatchResults) -> list[int]:
    return [int(outcome) for outcome in posted.results["outcome"]]


async def post_together(cluster: FourGroups, *calls: list[bytes]) -> list[BatchResults]:
    return await asyncio.gather(*(cluster.dispatcher(rows).run() for rows in calls))


async def occupy_router(cluster: FourGroups) -> None:
    """Start so many batches that further calls to all groups must wait. They last because group 3 is down."""
    cluster.network.down.add(3)
    for number in range(BATCHES_IN_FLIGHT_MAX):
        asyncio.create_task(cluster.dispatcher(between_all_pairs(f"busy{number}")).run())  # noqa: RUF006
        await asyncio.sleep(1)


def test_merged_calls_receive_their_own_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        cluster, drivers = FourGroups(), count_drivers(monkeypatch)
        too_large = transfer("large", 2, 0, amount=2 * FUNDS)
        first, second = await post_together(cluster, between_all_pairs("a"), [too_large, *between_all_pairs("b")])
        assert len(drivers) == 2, "the calls share one batch, and the refused transfer follows it alone"
        assert outcomes(first) == ALL_POSTED and outcomes(second) == [Outcome.INSUFFICIENT_FUNDS, *ALL_POSTED]

    run(work())


def test_calls_wait_only_behind_batches_that_they_could_have_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        cluster, clock = FourGroups(INSTANT), asyncio.get_running_loop().time
        for number in range(2 * BATCHES_IN_FLIGHT_MAX):
            await cluster.dispatcher(between_all_pairs(f"idle{number}")).run()
        assert clock() == 0, "an idle router waits for no timer"
        await occupy_router(cluster)
        started_s = clock()
        await cluster.dispatcher([transfer(f"other{number}", 0, 1) for number in range(8)]).run()
        assert clock() == started_s, "a call that avoids the slow group waits for no timer"
        drivers = count_drivers(monkeypatch)
        for prefix in "abc":
            asyncio.create_task(cluster.dispatcher(between_all_pairs(prefix)).run())  # noqa: RUF006
            await asyncio.sleep(MERGE_WAIT_S_MAX / 4)
        assert not drivers
        await asyncio.sleep(MERGE_WAIT_S_MAX / 2)
        assert len(drivers) == 1

    run(work())


def test_waiting_calls_start_as_soon_as_a_batch_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        cluster, calls = FourGroups(), []
        for number in range(BATCHES_IN_FLIGHT_MAX + 1):
            calls.append(asyncio.create_task(cluster.dispatcher(between_all_pairs(f"t{number}")).run()))
            await asyncio.sleep(1e-6)
        assert not (await asyncio.wait(calls, timeout=1))[1]

    monkeypatch.setattr(merge_queue, "MERGE_WAIT_S_MAX", 10)
    run(work())


@pytest.mark.parametrize(
    ("extra_row", "timeouts_s", "options"),
    [
        (None, (30, 30), (FIRST_ATTEMPT, StepRequestOptions((("caller", "other"),), 1))),
        (None, (30, 30), (FIRST_ATTEMPT, FIRST_ATTEMPT._replace(placement_epoch=2))),
        (None, (30, 30), (FIRST_ATTEMPT._replace(attempt=2),) * 2),
        (None, (30, 29), (FIRST_ATTEMPT,) * 2),
        (None, (29, 30), (FIRST_ATTEMPT,) * 2),
        (None, (0.5, 0.5), (FIRST_ATTEMPT,) * 2),
        (row("r", debit=ACCOUNTS[0], credit=ACCOUNTS[1], kind=Kind.RESERVE), (30, 30), (FIRST_ATTEMPT,) * 2),
        (row("r", debit=ACCOUNTS[0], credit=ACCOUNTS[1], flags=Flag.BALANCING_DEBIT), (30, 30), (FIRST_ATTEMPT,) * 2),
    ],
    ids=["caller", "placement", "retry", "earlier deadline", "later deadline", "short timeout", "kind", "flags"],
)
def test_calls_that_differ_are_not_merged(
    extra_row: bytes | None,
    timeouts_s: tuple[float, float],
    options: tuple[StepRequestOptions, StepRequestOptions],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work() -> None:
        cluster, drivers = FourGroups(), count_drivers(monkeypatch)
        calls = between_all_pairs("a"), between_all_pairs("b") + ([extra_row] if extra_row else [])
        await asyncio.gather(
            *(cluster.dispatcher(*call).run() for call in zip(calls, timeouts_s, options, strict=True))
        )
        assert len(drivers) == 2

    run(work())


def test_a_merged_batch_has_a_bounded_size(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        cluster, drivers = FourGroups(), count_drivers(monkeypatch)
        calls = await post_together(cluster, *map(between_all_pairs, "abcde"))
        assert len(drivers) == 3 and [outcomes(posted) for posted in calls] == [ALL_POSTED] * 5

    monkeypatch.setattr(merged_batch, "VECTORIZED_ROWS_MAX", 2 * len(PAIRS))
    run(work())


@pytest.mark.parametrize("is_started", [False, True])
def test_a_cancelled_call_stops_only_its_own_transfers(is_started: bool) -> None:
    async def work() -> None:
        cluster = FourGroups()
        await occupy_router(cluster)
        gone, staying = (
            asyncio.create_task(cluster.dispatcher([transfer(name, 3, 0, amount), *between_all_pairs(name)]).run())
            for name, amount in (("gone", 100), ("staying", 10))
        )
        await asyncio.sleep(1 if is_started else MERGE_WAIT_S_MAX / 2)
        gone.cancel()
        await asyncio.sleep(1)
        cluster.network.down.clear()
        assert outcomes(await staying) == [Outcome.POSTED, *ALL_POSTED]
        await asyncio.sleep(5)
        assert cluster.balances()[0] < FUNDS + 100, "the router sent no DECIDE step for the cancelled call"
        cluster.network.heal()
        assert sum(cluster.balances()) == len(GROUPS) * FUNDS and not cluster.network.groups.open_states()

    run(work())


def test_an_id_in_two_merged_calls_is_posted_once() -> None:
    async def work() -> None:
        cluster = FourGroups()
        bodies = [(0, 1, 100), (0, 1, 100), (0, 1, 50), (2, 3, 100)]
        calls = await post_together(
            cluster, *([transfer("same", *body), *between_all_pairs(f"t{index}")] for index, body in enumerate(bodies))
        )
        await cluster.router.background.drain()
        assert [posted.results[["outcome", "flags"]][0].item() for posted in calls] == [
            (Outcome.POSTED, 0),
            (Outcome.POSTED, ResultFlag.REPLAYED),
            (Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT, 0),
            (Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT, 0),
        ]
        assert cluster.balances() == [FUNDS - 100, FUNDS + 100, FUNDS, FUNDS]

    run(work())


def test_steps_that_a_group_rejects_fail_only_their_own_call() -> None:
    async def work() -> None:
        cluster, rejected = FourGroups(), transfer("rejected", 0, 1)
        senders = [cluster.router.sender_of(group) for group in GROUPS]
        send_to_group = senders[0].send_once

        async def send(record: StepRecord, sent_as: StepRequestOptions, deadline_s: float) -> StepReplies:
            if rejected in record.rows.tobytes():
                raise CallFailed(invalid(Reason.STEPS_UNREADABLE, "a step is invalid"))
            return await send_to_group(record, sent_as, deadline_s)

        senders[0] = StepSender(0, send)
        cluster.router = cluster.router._replace(sender_of=dict(enumerate(senders)).__getitem__)
        faulty, other = await post_together(cluster, [*between_all_pairs("a"), rejected], between_all_pairs("b"))
        assert faulty.faults[len(PAIRS)].reason == Reason.STEPS_UNREADABLE
        assert outcomes(other) == ALL_POSTED and not other.faults

    run(work())


def test_an_unexpected_error_in_a_merged_batch_reaches_every_call(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        cluster = FourGroups()
        calls = (cluster.dispatcher(between_all_pairs(prefix)).run() for prefix in "ab")
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(error, ExceptionGroup) and error.subgroup(ZeroDivisionError) for error in errors)

    monkeypatch.setattr(PlainPosts, "record", lambda *_: 1 / 0)
    run(work())


@pytest.mark.parametrize("seed", seeds(4, 40, first=1))
def test_every_call_hears_the_permanent_outcomes_despite_losses_and_cancellations(seed: int) -> None:
    async def work() -> None:
        cluster, rng = FourGroups(STORM, seed, sends_runs=seed % 2 == 1), random.Random(seed)
        payments = draw_payments(rng, 120)
        rows = [transfer(f"t{index}", *payment) for index, payment in enumerate(payments)]
        calls = list[tuple[list[int], asyncio.Task[BatchResults]]]()
        for _ in range(16):
            indexes = rng.sample(range(len(rows)), rng.randrange(6, 14))
            calls.append((indexes, asyncio.create_task(cluster.dispatcher([rows[index] for index in indexes]).run())))
            await asyncio.sleep(rng.uniform(0, 0.005))
        for _, call in rng.sample(calls, 3):
            call.cancel()
            await asyncio.sleep(rng.uniform(0, 0.1))
        await asyncio.wait([call for _, call in calls])
        final = outcomes(await cluster.dispatcher(rows).run())
        await cluster.router.background.drain()
        await cluster.network.settle()
        for indexes, call in calls:
            assert call.cancelled() or outcomes(call.result()) == [final[index] for index in indexes]
        assert cluster.balances() == expected_balances(payments, [outcome == Outcome.POSTED for outcome in final])
        assert not cluster.network.groups.open_states() and not cluster.network.groups.unbalanced()

    run(work())
