"""Compares the cost of cross-group transfers with transfers within a group, in bulk and one at a time."""

import argparse
import asyncio
from typing import Final, NamedTuple

import numpy as np

from bench.accounts import count_wrong_balances
from bench.cluster import print_progress
from bench.harness.batches import draw_account_pairs
from bench.harness.local_cluster import BenchCluster, wait_until_idle
from bench.harness.sending import LoadResult, compute_latency_ms
from bench.uniform_load import LoadRun, UniformLoad
from engine.rpc.sockets import open_channel
from postingengine.v1 import admin_service_pb2, admin_service_pb2_grpc

WARM_UP_BATCHES: Final = 4
WARM_UP_POSTS: Final = 20
SETTLE_S_MAX: Final = 30.0
SETTLE_PAUSE_S: Final = 0.5


class _TransferCosts(NamedTuple):
    """Results for either the cross-group transfers or the local transfers."""

    bulk: LoadRun
    idle: LoadResult
    cpu_us: float
    """CPU microseconds per transfer over all nodes, including the background commits."""


async def measure_cross_group(cluster: BenchCluster, options: argparse.Namespace) -> dict[str, object]:
    """Compare the cost of cross-group and local transfers on a fresh cluster of several groups, and return the
    metrics. `options` are those of `bench.smoke`.
    """
    load = UniformLoad(cluster, options.seed)
    await load.create_accounts()
    local = await _measure(cluster, load, options, crossing=False)
    cross = await _measure(cluster, load, options, crossing=True)
    await _wait_until_settled(cluster)
    cross_ms, local_ms = (compute_latency_ms(costs.idle.timings, 50) for costs in (cross, local))
    return {
        "cross_group_transfers_per_s": round(cross.bulk.per_s),
        "cross_group_local_transfers_per_s": round(local.bulk.per_s),
        "cross_group_cpu_us_per_transfer": round(cross.cpu_us, 2),
        "cross_group_local_cpu_us_per_transfer": round(local.cpu_us, 2),
        "cross_group_cost_ratio": round(cross.cpu_us / local.cpu_us, 2),
        "cross_group_idle_post_ms_p50": round(cross_ms, 2),
        "cross_group_local_idle_post_ms_p50": round(local_ms, 2),
        "cross_group_idle_post_ratio": round(cross_ms / local_ms, 2),
        "cross_group_differences": await count_wrong_balances(cluster, load.expected),
    }


async def _measure(
    cluster: BenchCluster, load: UniformLoad, options: argparse.Namespace, *, crossing: bool
) -> _TransferCosts:
    """Post bulk batches, wait until the cluster is idle, and then post single transfers one at a time."""
    print_progress(f"bulk, then posts one at a time, {'between' if crossing else 'within'} groups")
    await load.post(WARM_UP_BATCHES, cross_share=float(crossing))
    await _wait_until_settled(cluster)
    cpu_before_s = cluster.node_cpu_s()
    bulk_run = await load.post(options.cross_batches, cross_share=float(crossing))
    await _wait_until_settled(cluster)
    cpu_us = (cluster.node_cpu_s() - cpu_before_s) / bulk_run.posted * 1e6
    await wait_until_idle(cluster)
    rng = np.random.default_rng(options.seed)
    for count in (WARM_UP_POSTS, options.idle_posts):
        pairs = draw_account_pairs(load.groups, count, crossing=crossing, rng=rng)
        idle_run = await load.post_singles(pairs)
    return _TransferCosts(bulk_run, idle_run, cpu_us)


async def _wait_until_settled(cluster: BenchCluster) -> None:
    """Wait until no cross-group transaction is open, because commits finish after the caller gets its response."""
    async with open_channel(cluster.router, cluster.credentials) as channel:
        admin_service = admin_service_pb2_grpc.AdminServiceStub(channel)
        loop = asyncio.get_running_loop()
        until_s = loop.time() + SETTLE_S_MAX
        # Pause first, because an audit reads every open transaction and there may be thousands.
        await asyncio.sleep(SETTLE_PAUSE_S)
        while any(group.open_chains for group in (await admin_service.Audit(admin_service_pb2.AuditRequest())).groups):
            if loop.time() > until_s:
                raise RuntimeError(
                    "cross-group transactions are still open, so the results would omit the cost of their commits"
                )
            await asyncio.sleep(SETTLE_PAUSE_S)
