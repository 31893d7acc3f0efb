"""Tests that per-caller limits stop one caller from starving others, and that their memory use is bounded."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any, cast
from unittest import mock

import grpc
import msgspec
import pytest

from engine.access import caller_limits, callers
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.config import LimitsConfig, SecurityConfig
from engine.payments.payment_call import PaymentCall
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.read_batches.internal_reads import InternalContext
from engine.rpc.tls.certificates import client_name
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.v1.payment_pb2 import PostPaymentsRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import channel_to, identity
from tests.support.security.secure_cluster import DAYS, secured, shown_by

WAIT_S = 60.0


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def refusal(limits: CallerLimits, name: str, size: int = 100) -> Fault:
    with pytest.raises(CallFailed) as failed:
        limits.enter(name, size)
    return failed.value.fault


def test_concurrent_calls_and_queued_bytes_are_limited_per_caller() -> None:
    limits = CallerLimits(LimitsConfig(caller_calls_max=4, caller_queue_bytes_max=5000))
    limits.enter("storm", 4000)
    assert "has reached its limit: retry in 100 ms" in refusal(limits, "storm", 2000).message
    for _ in range(3):
        limits.enter("storm", 100)
    assert refusal(limits, "storm").retry_after_ms == 200, "not all at once"
    limits.enter("other", 9000)  # alone, a request of any size is let in
    limits.leave("storm", 100)
    limits.enter("storm", 100)
    assert limits.refused == 2


def test_rate_limited_caller_gets_a_retry_after_delay() -> None:
    clock = Clock()
    limits = CallerLimits(LimitsConfig(caller_transfers_per_s_max=1000), clock)
    for _ in range(2):
        limits.enter("storm", 1000 * 128)
        fault = refusal(limits, "storm")
        assert (fault.retry_after_ms, fault.code) == (1, grpc.StatusCode.RESOURCE_EXHAUSTED.value[0])
        clock.now_s += 60  # a caller that was away does not save up more than a second's worth
    limits.enter("storm", 8000 * 128)
    assert refusal(limits, "storm").retry_after_ms == 7001
    limits.enter("other", 100)


def test_legs_that_the_server_builds_count_against_the_rate_of_their_caller() -> None:
    limits = CallerLimits(LimitsConfig(caller_transfers_per_s_max=1000), Clock())
    rules = CallerRules(cast(Any, None), limits)
    caller = callers.FixedCaller(callers.CallerIdentity("shop", is_member=False))
    context = callers._AuthenticatedContext(cast(Any, InternalContext(0.0)), caller, rules)
    limits.enter("shop", 100)
    PaymentCall(mock.Mock(), cast(Any, context), 0.0, PostPaymentsRequest()).count_legs(3000)
    assert refusal(limits, "shop").retry_after_ms == 2001


def test_number_of_tracked_callers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caller_limits, "TRACKED_CALLERS_MAX", 10)
    limits = CallerLimits(LimitsConfig())
    limits.enter("stays", 100)
    for number in range(100):
        limits.enter(f"{number}", 100)
        limits.leave(f"{number}", 100)
    assert len(limits._usage_by_caller) <= 11
    limits.leave("stays", 100)


@pytest.mark.long
async def test_cluster_throttles_a_caller_over_its_limit_and_serves_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The router's clock stands still, so the caller earns no new allowance however long its calls take.
    monkeypatch.setattr("router.server.CallerLimits", partial(CallerLimits, now_s=Clock()))
    config = secured(two_groups(tmp_path, caller_transfers_per_s_max=1), tmp_path)
    assert isinstance(config.security, SecurityConfig)
    issue_certificates(Path(config.security.folder), config.cluster_id, build_client_specs(["storm", "other"]), DAYS)
    config = msgspec.structs.replace(config)
    request = GetAccountsRequest(ids=[identity(1)]).SerializeToString()

    async def asked(who: str, times: int) -> list[str]:
        async with channel_to(config.routers[0].grpc, shown_by(config, client_name(who)).credentials) as channel:
            read = channel.unary_unary("/postingengine.v1.PostingService/GetAccounts")

            async def one() -> str:
                try:
                    await read(request, timeout=WAIT_S)
                except grpc.aio.AioRpcError as error:
                    return f"{error.code().name} {error.details()}"
                return ""

            return await asyncio.gather(*(one() for _ in range(times)))

    async with running(config, shown_by(config, "router/0").credentials):
        refused = [one for one in await asked("storm", 10) if one]
        assert len(refused) == 9
        assert all(
            "RESOURCE_EXHAUSTED" in one and "client/storm exceeds its limit of 1 transfers" in one for one in refused
        )
        assert await asked("other", 1) == [""]
