"""Compares the cost of cross-group transfers with transfers within a group, in bulk and one at a time."""

import asyncio
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from apps.bench.batches import account_ids, batch_between, draw_account_pairs, expected_balances
from apps.bench.local_cluster import BenchCluster, wait_until_idle
from apps.common.cluster_file import FILE_NAME
from bench.bulk import (
    ACCOUNTS,
    BATCH_TRANSFERS,
    LEDGER,
    BulkRun,
    create_accounts,
    open_stub,
    post_batches,
    read_balances,
)
from bench.cluster import print_progress
from bench.single import SingleRun, post_one_by_one
from engine.config import initial_settings, load_config
from engine.core.formats.records import Words
from engine.core.placement import compute_account_slots
from engine.core.settings import list_slot_owners
from postingengine.v1 import admin_service_pb2, admin_service_pb2_grpc

WARM_UP_BATCHES: Final = 4
WARM_UP_POSTS: Final = 20
SETTLE_S_MAX: Final = 30.0
SETTLE_PAUSE_S: Final = 0.5


class CrossOptions(NamedTuple):
    """Size and seed of the cross-group benchmark."""

    batches: int
    """Number of bulk batches to post, once within groups and once across groups."""
    idle_posts: int
    """Number of single posts to make, once within groups and once across groups."""
    seed: int


class _TransferCosts(NamedTuple):
    """Results for either the cross-group transfers or the local transfers."""

    bulk: BulkRun
    idle: SingleRun
    cpu_us: float
    """CPU microseconds per transfer over all nodes, including the background commits."""
    batches: list[Words]


async def measure_cross_group(cluster: BenchCluster, options: CrossOptions) -> dict[str, object]:
    """Compare the cost of cross-group and local transfers on a fresh cluster of several groups, and return the
    metrics.
    """
    rng, ids = np.random.default_rng(options.seed), account_ids(ACCOUNTS, options.seed)
    channel, stub = open_stub(cluster.router, cluster.credentials)
    async with channel:
        await create_accounts(stub, ids, ledger=LEDGER)
        bench = _CrossGroupBenchmark(cluster, options, ids, rng)
        local = await bench.measure(crossing=False)
        cross = await bench.measure(crossing=True)
        await bench.wait_until_settled()
        actual_balances = await read_balances(stub, ids)
    predicted_balances = (
        expected_balances([*local.batches, *cross.batches], ids)
        + local.idle.balance_changes
        + cross.idle.balance_changes
    )
    idle_ms = {
        name: statistics.median(measurement.idle.latencies_ms)
        for name, measurement in (("cross", cross), ("local", local))
    }
    return {
        "cross_group_transfers_per_s": round(cross.bulk.posted / cross.bulk.seconds),
        "cross_group_local_transfers_per_s": round(local.bulk.posted / local.bulk.seconds),
        "cross_group_cpu_us_per_transfer": round(cross.cpu_us, 2),
        "cross_group_local_cpu_us_per_transfer": round(local.cpu_us, 2),
        "cross_group_cost_ratio": round(cross.cpu_us / local.cpu_us, 2),
        "cross_group_idle_post_ms_p50": round(idle_ms["cross"], 2),
        "cross_group_local_idle_post_ms_p50": round(idle_ms["local"], 2),
        "cross_group_idle_post_ratio": round(idle_ms["cross"] / idle_ms["local"], 2),
        "cross_group_differences": int((actual_balances != predicted_balances).sum()),
    }


class _CrossGroupBenchmark:
    """Measures local and cross-group transfers on the same cluster."""

    def __init__(
        self, cluster: BenchCluster, options: CrossOptions, ids: npt.NDArray[np.uint64], rng: np.random.Generator
    ) -> None:
        self._cluster, self._options, self._ids, self._rng = cluster, options, ids, rng
        self._groups, self._posted = account_groups(cluster, ids), 0

    async def measure(self, *, crossing: bool) -> _TransferCosts:
        """Post bulk batches, wait until the cluster is idle, and then post single transfers one at a time."""
        options, warm_up = self._options, WARM_UP_BATCHES
        print_progress(f"bulk, then posts one at a time, {'between' if crossing else 'within'} groups")
        batches = [self._batch(crossing) for _ in range(warm_up + options.batches)]
        packed_batches = [batch.tobytes() for batch in batches]
        channel, stub = open_stub(self._cluster.router, self._cluster.credentials)
        async with channel:
            await post_batches(stub, packed_batches[:warm_up])
            await self.wait_until_settled()
            cpu_before_s = self._cluster.node_cpu_s()
            bulk_run = await post_batches(stub, packed_batches[warm_up:])
            await self.wait_until_settled()
            cpu_us = (self._cluster.node_cpu_s() - cpu_before_s) / bulk_run.posted * 1e6
        pairs = draw_account_pairs(self._groups, WARM_UP_POSTS + options.idle_posts, crossing=crossing, rng=self._rng)
        await wait_until_idle(self._cluster)
        warm_up_run = await post_one_by_one(
            self._cluster.router, self._ids, pairs[:WARM_UP_POSTS], LEDGER, self._cluster.credentials
        )
        idle_run = await post_one_by_one(
            self._cluster.router, self._ids, pairs[WARM_UP_POSTS:], LEDGER, self._cluster.credentials
        )
        return _TransferCosts(
            bulk_run,
            idle_run._replace(balance_changes=idle_run.balance_changes + warm_up_run.balance_changes),
            cpu_us,
            batches,
        )

    def _batch(self, crossing: bool) -> Words:
        pairs = draw_account_pairs(self._groups, BATCH_TRANSFERS, crossing=crossing, rng=self._rng)
        self._posted += BATCH_TRANSFERS
        return batch_between(self._ids, pairs, self._posted, ledger=LEDGER, rng=self._rng)

    async def wait_until_settled(self) -> None:
        """Wait until no cross-group transaction is open, because commits finish after the caller gets its response."""
        channel, _ = open_stub(self._cluster.router, self._cluster.credentials)
        async with channel:
            admin_service = admin_service_pb2_grpc.AdminServiceStub(channel)
            loop = asyncio.get_running_loop()
            until_s = loop.time() + SETTLE_S_MAX
            # Pause first, because an audit reads every open transaction and there may be thousands.
            await asyncio.sleep(SETTLE_PAUSE_S)
            while _count_open_transactions((await admin_service.Audit(admin_service_pb2.AuditRequest())).groups):
                if loop.time() > until_s:
                    raise RuntimeError(
                        "cross-group transactions are still open, so the results would omit the cost of their commits"
                    )
                await asyncio.sleep(SETTLE_PAUSE_S)


def _count_open_transactions(groups: Sequence[admin_service_pb2.GroupAudit]) -> int:
    return sum(group.open_chains for group in groups)


def account_groups(cluster: BenchCluster, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
    """Return each account's group according to cluster.yml, shape (n,). `ids` has shape (n, 2)."""
    settings = initial_settings(load_config(cluster.folder / FILE_NAME))
    slots = compute_account_slots(np.ascontiguousarray(ids), 0, settings.hash_seed, settings.placement_hash)
    return np.array(list_slot_owners(settings), np.uint16)[slots]
