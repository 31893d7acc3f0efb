"""Tests that a server refuses the calls that its load would make late, and no others."""

import asyncio
from unittest import mock

import pytest

from engine.rpc.faults import RESOURCE_EXHAUSTED, CallFailed, Logged
from engine.rpc.grpc.admission import REFUSING_CALLS_MIN, SAMPLED_CALLS_MIN, DurationEstimate
from engine.rpc.grpc.server import CallLimiter, wrap_unary_handler


def test_estimate_follows_the_load_and_recovers_after_a_stall():
    estimate = DurationEstimate()
    assert estimate.fits(4000, 0.01)
    for _ in range(300):
        estimate.record(1000, 1.0)
    assert [estimate.fits(count, 2.0) for count in (600, 1000)] == [True, False]
    assert estimate.fits(1000, None) and estimate.fits(REFUSING_CALLS_MIN - 1, 0.001)
    for _ in range(100):
        estimate.record(SAMPLED_CALLS_MIN, 0.01)
    assert estimate.fits(4000, 2.0)


def test_calls_that_wait_for_one_slow_group_cause_no_refusals():
    estimate = DurationEstimate()
    for number in range(3000):
        estimate.record(3000, 1.9 if number % 2 else 0.01)
    assert estimate.fits(3000, 0.1)


async def test_handler_refuses_a_call_that_would_be_late_without_running_it():
    calls, requests = CallLimiter(4096), []

    async def serve(request, _):
        requests.append(request)
        await asyncio.sleep(0.01)
        return request

    def build_context(remaining_s):
        return mock.Mock(time_remaining=lambda: remaining_s, abort=mock.AsyncMock())

    handler = wrap_unary_handler(serve, calls)
    calls.try_enter(REFUSING_CALLS_MIN)
    await handler(b"first", build_context(0.001))
    with pytest.raises(CallFailed) as error:
        await handler(b"late", build_context(0.001))
    await handler(b"patient", build_context(3600))
    assert (error.value.fault.code, error.value.fault.logged) == (RESOURCE_EXHAUSTED, Logged.NO)
    assert (requests, calls.refused, calls.running) == ([b"first", b"patient"], 1, REFUSING_CALLS_MIN)
