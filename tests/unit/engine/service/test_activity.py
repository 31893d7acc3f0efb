"""A periodic task sleeps while its replica is idle, and resumes with the next record."""

import asyncio

import pytest

from engine.service.activity import Activity, IdleSleep, compute_aligned_delay_s, sleep_aligned
from tests.simulation.virtual_loop import virtually


@pytest.mark.parametrize("is_idle", [False, True])
async def test_a_task_waits_for_activity_only_after_a_round_without_any(monkeypatch, is_idle):
    monkeypatch.setattr("engine.service.activity.IDLE_SLEEP_S_MAX", 3600)
    sleep = IdleSleep(activity := Activity(), lambda: is_idle)
    async with asyncio.timeout(60):
        for _ in range(2):
            await sleep(0)
            next_round = asyncio.create_task(sleep(0))
            for _ in range(10):
                await asyncio.sleep(0)
            assert next_round.done() is not is_idle
            activity.record()
            await next_round


def test_periodic_tasks_share_their_wake_ups_whenever_they_start():
    async def list_wake_ups(start_s, sleep, count):
        await asyncio.sleep(start_s)
        times_s = []
        for _ in range(count):
            await sleep()
            times_s.append(round(asyncio.get_running_loop().time(), 3))
        return times_s

    async def run_tasks():
        activity = Activity()
        await sleep_aligned(1)
        return await asyncio.gather(
            list_wake_ups(0.1, lambda: sleep_aligned(0.5), 6),
            list_wake_ups(0.3, lambda: sleep_aligned(1), 3),
            list_wake_ups(0.6, activity.wait, 3),
            list_wake_ups(0.8, activity.wait, 3),
        )

    fast_task, *slow_tasks = virtually(run_tasks())
    assert [later_s - fast_task[0] for later_s in fast_task] == [0, 0.5, 1, 1.5, 2, 2.5]
    assert slow_tasks == 3 * [fast_task[1::2]]


def test_timer_that_fires_early_causes_no_second_round():
    async def wake_early():
        await sleep_aligned(1)
        await asyncio.sleep(0.999)
        return compute_aligned_delay_s(1)

    assert virtually(wake_early()) == pytest.approx(1.001)


def test_cancelled_task_does_not_keep_a_record_from_waking_the_others():
    async def cancel_and_record():
        activity = Activity()
        cancelled, waiting = activity.wait(), activity.wait()
        cancelled.cancel()
        activity.record()
        return await waiting, await activity.wait()

    assert virtually(cancel_and_record()) == (True, False)
