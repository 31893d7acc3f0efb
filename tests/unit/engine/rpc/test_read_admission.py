"""Tests that reads are queued in order under a concurrency limit, and that a timed-out read gets an explanation."""

import asyncio
from typing import Any

import pytest

from engine.rpc import read_admission as lines
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.read_admission import ReadQueue, create_read_queue
from engine.rpc.server import REQUEST_BYTES_MAX, CallLimiter, wrap_unary_handler


class Called(Exception):
    """gRPC's way to end a call."""


class Context:
    async def abort(self, _: object, message: str, __: object) -> None:
        raise Called(message)


async def test_reads_are_served_in_order_and_never_more_than_allowed() -> None:
    line, served, ended = ReadQueue(2), list[int](), asyncio.Event()

    async def read(number: int) -> None:
        place = await line.acquire()
        served.append(number)
        await ended.wait()
        place.release()

    reads = [asyncio.create_task(read(number)) for number in range(5)]
    await asyncio.sleep(0)
    assert served == [0, 1]
    reads[2].cancel()
    ended.set()
    await asyncio.gather(*reads, return_exceptions=True)
    assert served == [0, 1, 3, 4]
    assert line._free_permits == 2


async def test_a_read_that_takes_long_leaves_its_place_and_who_waits_too_long_hears_why(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lines, "WAIT_S_MAX", 0.0)
    line = ReadQueue(1)
    slow = await line.acquire()
    with pytest.raises(CallFailed, match="too many reads at once") as failed:
        await line.acquire()
    assert (failed.value.fault.reason, failed.value.fault.retry_after_ms) == (Reason.OVERLOADED, lines.RETRY_DELAY_MS)
    slow._timer._run()  # as after `HELD_S_MAX`
    (await line.acquire()).release()
    slow.release()
    assert line._free_permits == 1


async def test_a_turn_that_comes_as_the_time_is_over_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "WAIT_S_MAX", 0.0)
    line = ReadQueue(1)
    first = await line.acquire()
    late = asyncio.create_task(line.acquire())
    asyncio.get_running_loop().call_soon(first.release)  # behind its first step, and before the loop looks at the time
    with pytest.raises(CallFailed):
        await late
    assert line._free_permits == 1


async def test_a_payment_goes_past_the_line_and_a_request_that_no_server_takes_is_refused_at_once() -> None:
    assert create_read_queue("PostTransfers") is create_read_queue("CreateAccounts") is None
    assert create_read_queue("ListEntries") is not None
    context: Any = Context()

    async def answer(data: bytes, _: object) -> bytes:
        return data

    serve = wrap_unary_handler(answer, CallLimiter(1))
    assert await serve(b"1", context) == b"1"
    with pytest.raises(Called, match="more than 8,192: split it"):
        await serve(bytes(REQUEST_BYTES_MAX + 1), context)
