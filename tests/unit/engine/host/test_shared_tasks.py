"""Tests that the failure of a shared task is not logged as an error if no caller still waits for the task."""

import asyncio
import gc

from engine.host.shared_tasks import join_shared_task, start_shared_task


async def test_shared_task_failure_is_not_logged_after_its_waiters_cancel() -> None:
    reports, failing = list[object](), asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, report: reports.append(report))

    async def work() -> None:
        await failing.wait()
        raise RuntimeError

    task = start_shared_task(work())
    waiting = asyncio.ensure_future(join_shared_task(task))
    await asyncio.sleep(0)
    waiting.cancel()
    failing.set()
    await asyncio.wait((task, waiting))
    del task
    gc.collect()
    assert not reports
