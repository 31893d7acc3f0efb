"""Tests the readiness and the rate limits that the workers of a router share."""

import asyncio
from contextlib import suppress
from unittest import mock

from engine.config import LimitsConfig
from engine.core.formats.records import RECORD_BYTES
from engine.rpc.faults import CallFailed
from router.workers.shared_state import (
    CALLER_SLOTS,
    PROBES_MAX,
    SharedCallerLimits,
    SharedHealth,
    SharedState,
    TransferCounts,
    Worker,
)
from tests.support.clusters.running_cluster import until

RATE = 1000
LIMITS = LimitsConfig(caller_transfers_per_s_max=RATE)


def post(limits: SharedCallerLimits, caller: str, transfers: int) -> int:
    """Offer a batch, and return the number of transfers that were admitted."""
    with suppress(CallFailed):
        limits.enter(caller, transfers * RECORD_BYTES)
        limits.leave(caller, transfers * RECORD_BYTES)
        return transfers
    return 0


def admit_for_ten_seconds(busy_workers: int) -> int:
    shared, clock = SharedState(4), mock.Mock(return_value=0.0)
    workers = [SharedCallerLimits(LIMITS, Worker(number, shared), clock) for number in range(busy_workers)]
    admitted = 0
    for step in range(1000):
        clock.return_value = step / 100
        admitted += sum(post(worker, "shop", 20) for worker in workers)
    assert all(post(worker, "another caller", 20) for worker in workers)
    return admitted


def test_caller_rate_limit_is_the_same_through_one_router_worker_as_through_all() -> None:
    for busy_workers in (1, 4):
        assert 10 * RATE <= admit_for_ten_seconds(busy_workers) <= 11.2 * RATE


def test_restarted_router_worker_does_not_count_old_transfers_against_a_callers_rate_limit() -> None:
    shared = SharedState(2)
    assert post(SharedCallerLimits(LIMITS, Worker(0, shared), lambda: 0.0), "shop", 50 * RATE)
    assert post(SharedCallerLimits(LIMITS, Worker(1, shared), lambda: 100.0), "shop", 1)


def test_rate_limit_table_counts_callers_with_colliding_hashes_separately_up_to_a_probe_limit() -> None:
    counts, keys = TransferCounts(), [1 + 2 * CALLER_SLOTS * index for index in range(PROBES_MAX + 1)]
    for transfers, key in enumerate(keys, 1):
        counts.add(key, transfers)
    assert [counts.get(key) for key in keys] == [*range(1, PROBES_MAX + 1), 0]


async def test_router_worker_reports_readiness_and_new_groups_only_after_all_workers_have_them() -> None:
    shared, server = SharedState(2), mock.AsyncMock()
    health = SharedHealth(Worker(0, shared), server, lambda: 3)
    await health.set_health_condition("three groups", is_met=True)
    readiness = asyncio.create_task(health.mark_ready())
    await asyncio.sleep(0)
    assert not server.mock_calls
    shared.known_groups[1] = 2
    await readiness
    assert server.mock_calls == [mock.call.mark_ready()]
    shared.known_groups[1] = 3
    await until(lambda: server.set_health_condition.called, "the condition is met")
    server.set_health_condition.assert_called_once_with("three groups", is_met=True)
