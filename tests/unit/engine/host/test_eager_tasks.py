"""Tests that a coroutine runs in callbacks until it needs a task."""

import asyncio
import contextvars

from engine.host.eager_tasks import EagerTask, Wakeup, enter_task, is_eager

VARIABLE = contextvars.ContextVar("variable", default=0)


def start(work):
    asyncio.get_running_loop().call_soon(EagerTask(work, contextvars.copy_context()).advance)


async def test_eager_coroutine_resumes_inside_the_call_that_sets_its_wakeup():
    wakeup, seen = Wakeup(), []

    async def work():
        seen.append((await wakeup, is_eager()))

    start(work())
    await asyncio.sleep(0)
    wakeup.set(7)
    assert seen == [(7, True)] and not is_eager()


async def test_coroutine_keeps_its_variables_and_can_time_out_after_it_has_entered_a_task():
    done = asyncio.get_running_loop().create_future()

    async def work():
        token = VARIABLE.set(1)
        await enter_task()
        try:
            async with asyncio.timeout(0):
                await Wakeup()
        except TimeoutError:
            done.set_result((VARIABLE.get(), is_eager(), VARIABLE.reset(token)))

    start(work())
    assert await asyncio.wait_for(done, 60) == (1, False, None)


async def test_future_that_an_eager_coroutine_awaits_wakes_its_task():
    future, done = (asyncio.get_running_loop().create_future() for _ in range(2))

    async def work():
        done.set_result(await future)

    start(work())
    await asyncio.sleep(0)
    future.set_result(7)
    assert await asyncio.wait_for(done, 60) == 7


async def test_exception_of_an_eager_coroutine_does_not_reach_the_code_that_wakes_it():
    wakeup, errors = Wakeup(), []
    asyncio.get_running_loop().set_exception_handler(lambda _, report: errors.append(type(report["exception"])))

    async def work():
        raise KeyError(await wakeup)

    start(work())
    await asyncio.sleep(0)
    wakeup.set(None)
    assert errors == [KeyError]
