"""A periodic task sleeps while its replica is idle, and resumes with the next record."""

import asyncio

import pytest

from engine.service.activity import Activity, IdleSleep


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
