"""Tests how a server ends its subscriptions."""

import asyncio
import gc

import pytest

from engine.reading.subscriptions import Subscriptions
from tests.simulation.virtual_loop import virtually


@pytest.mark.long
@pytest.mark.money
def test_write_that_fails_after_the_subscriber_has_left_logs_no_error():
    async def publish(_request, _context):
        try:
            await asyncio.sleep(60)
        finally:
            raise ConnectionError

    async def scenario():
        errors = []
        gc.collect()
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
        call = asyncio.create_task(Subscriptions(publish).handler().unary_stream(b"", None))
        await asyncio.sleep(1)
        call.cancel()
        del call
        await asyncio.sleep(1)
        gc.collect()
        return errors

    assert virtually(scenario()) == []
