"""Runs the load generator of `posting-engine bench uniform` for a number of batches, inside a benchmark's process.

A benchmark can thus alternate the load with its own steps, on the same accounts.
"""

import time
from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from apps.bench.accounts import FIRST_CUSTOMER, IntArray, RunAccounts
from apps.bench.batches import account_ids
from apps.bench.histograms import merge_histograms, percentiles_ms
from apps.bench.load import Load, Share
from apps.bench.local_cluster import BenchCluster
from apps.bench.plan import DURATION_S_MAX, Plan, Stream, build_single_phase
from apps.common.cluster_file import FILE_NAME
from bench.bulk import (
    ACCOUNTS,
    BATCH_TRANSFERS,
    CALL_S_MAX,
    CALLS_IN_FLIGHT,
    LEDGER,
    create_accounts,
    open_stub,
    read_balances,
)
from engine.config import initial_settings, load_config
from engine.core.placement import compute_account_slots
from engine.core.settings import list_slot_owners
from postingengine import AsyncClient
from postingengine.results import BatchResults
from postingengine.v1.account_pb2 import Limits

FIXED_RATE_CALLS_MAX: Final = 256
"""Most calls in flight at a fixed rate."""


class LoadRun(NamedTuple):
    """The measurements of one series of batches. Only the latencies include the warm-up."""

    posted: int
    per_s: float
    cpu_s: float
    call_ms_p50: float
    call_ms_p99: float


class UniformLoad:
    """Posts large batches between random accounts, and predicts the balances of those accounts."""

    def __init__(self, cluster: BenchCluster, seed: int, accounts: int = ACCOUNTS) -> None:
        self._cluster, self._seed, self._runs = cluster, seed, 0
        ids = account_ids(FIRST_CUSTOMER + accounts, seed)  # The generator skips the first ids, which it reserves.
        self._accounts = RunAccounts(LEDGER, ids, account_groups(cluster, ids))
        self.ids, self.groups = ids[FIRST_CUSTOMER:], self._accounts.groups[FIRST_CUSTOMER:]
        self.expected: IntArray = np.zeros(accounts, np.int64)
        """The predicted balances in minor units. A benchmark adds the changes that it makes by other means."""

    async def create_accounts(self, debit_limits: Limits | None = None) -> None:
        """Create the accounts, which may be overdrawn."""
        channel, stub = open_stub(self._cluster.router, self._cluster.credentials)
        async with channel:
            await create_accounts(stub, self.ids, ledger=LEDGER, debit_limits=debit_limits)

    async def post(
        self,
        batches: int,
        *,
        rate: float | None = None,
        cross_share: float | None = None,
        warm_up_batches: int = 0,
        read_cpu_s: Callable[[], float] = time.process_time,
    ) -> LoadRun:
        """Post at least one batch, at `rate` transfers per second. Raise RuntimeError unless every transfer is POSTED.

        The measured batches follow the warm-up without a pause. `read_cpu_s` returns the CPU time to report.
        `cross_share` is the share of the transfers that cross groups.
        """
        calls, responses = warm_up_batches + batches, 0
        readings: list[tuple[float, float]] = []

        def read_clocks_if_due() -> None:
            if responses in (warm_up_batches, calls):
                readings.append((time.perf_counter(), read_cpu_s()))

        async def post_batch(packed: bytes) -> BatchResults:
            nonlocal responses
            results = await client.post_batch(packed)
            responses += 1
            read_clocks_if_due()
            return results

        cluster, plan = self._cluster, self._plan_next_run(rate, cross_share)
        load = Load(post_batch, plan, self._accounts, Share(1, 0, 1), retry_s=0.0, calls_max=calls)
        async with AsyncClient(cluster.router, credentials=cluster.credentials, timeout_s=CALL_S_MAX) as client:
            await client.ledgers()  # Connecting must not count as latency.
            read_clocks_if_due()
            (result,) = (await load.run(0.0)).streams
        self.expected += load.changes[FIRST_CUSTOMER:]
        if missing := calls * BATCH_TRANSFERS - load.posted:
            raise RuntimeError(f"{missing} transfers were not posted: {result.counts.refused | result.counts.failed}")
        p50_ms, p99_ms = percentiles_ms(merge_histograms([result.phases[0].latency]), (50.0, 99.0))
        (began_s, began_cpu_s), (ended_s, ended_cpu_s) = readings
        posted = batches * BATCH_TRANSFERS
        return LoadRun(posted, posted / (ended_s - began_s), ended_cpu_s - began_cpu_s, p50_ms, p99_ms)

    async def count_wrong_balances(self, cluster: BenchCluster) -> int:
        """Count the accounts whose balance differs from `expected`, in the loaded cluster or in a restored copy."""
        channel, stub = open_stub(cluster.router, cluster.credentials)
        async with channel:
            return int((await read_balances(stub, self.ids) != self.expected).sum())

    def _plan_next_run(self, rate: float | None, cross_share: float | None) -> Plan:
        self._runs += 1
        calls = CALLS_IN_FLIGHT if rate is None else FIXED_RATE_CALLS_MAX
        return Plan(
            run=str(self._runs),
            workload="uniform",
            ledger=str(LEDGER),
            accounts=len(self.ids),
            opening_balance=0,
            seed=self._seed + self._runs,
            warm_up_s=0.0,
            duration_s=DURATION_S_MAX,
            arrivals="even",
            streams=(Stream("transfers", BATCH_TRANSFERS, rate, calls, 0.0, DURATION_S_MAX, cross_share=cross_share),),
            phases=build_single_phase(DURATION_S_MAX),
        )


def account_groups(cluster: BenchCluster, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
    """Return each account's group according to cluster.yml, shape (n,). `ids` has shape (n, 2)."""
    settings = initial_settings(load_config(cluster.folder / FILE_NAME))
    slots = compute_account_slots(np.ascontiguousarray(ids), 0, settings.hash_seed, settings.placement_hash)
    return np.array(list_slot_owners(settings), np.uint16)[slots]
