"""Tests that the failure of a shared task is not logged as an error if no caller still waits for the task."""

import asyncio
import gc

from engine.service.background_tasks import start_shared_task


async def test_shared_task_failure_is_not_logged_after_its_waiters_cancel() -> None:
    told, failing = list[object](), asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, said: told.append(said))

    async def work() -> None:
        await failing.wait()
        raise RuntimeError

    task = start_shared_task(work())
    waiting = asyncio.ensure_future(asyncio.shield(task))
    await asyncio.sleep(0)
    waiting.cancel()
    failing.set()
    await asyncio.wait((task, waiting))
    del task
    gc.collect()
    assert not told
