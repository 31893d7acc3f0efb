"""Runs the load generator of `posting-engine bench uniform` for a number of batches, inside a benchmark's process.

A benchmark can thus alternate the load with its own steps, on the same accounts.
"""

import time
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.accounts import CODE, LEDGER, connect, create_accounts
from bench.harness.accounts import FIRST_CUSTOMER, RunAccounts
from bench.harness.balances import ExpectedBalances, IntArray
from bench.harness.batches import account_ids
from bench.harness.histograms import merge_histograms, percentiles_ms
from bench.harness.load import Load, Share
from bench.harness.local_cluster import BenchCluster
from bench.harness.plan import DURATION_S_MAX, Plan, Stream, build_single_phase
from bench.harness.sending import LoadResult, send_steps
from engine.config import initial_settings, load_config
from engine.core.placement import compute_account_slots
from engine.core.settings import list_slot_owners
from operations.common.cluster_file import FILE_NAME
from postingengine import Account, AsyncClient, Limits
from postingengine.certificates import Shown
from postingengine.results import BatchResults

ACCOUNTS: Final = 10_000
BATCH_TRANSFERS: Final = 8190
BATCHES_PER_MILLION: Final = -(-1_000_000 // BATCH_TRANSFERS)
CALLS_IN_FLIGHT: Final = 4


class LoadRun(NamedTuple):
    """The measurements of one series of batches."""

    posted: int
    per_s: float
    cpu_s: float
    call_ms_p50: float
    call_ms_p99: float


class UniformLoad:
    """Posts large batches or single transfers between random accounts, and predicts the balances of those accounts."""

    def __init__(self, cluster: BenchCluster, seed: int, accounts: int = ACCOUNTS) -> None:
        self._cluster, self._seed, self._runs = cluster, seed, 0
        ids = account_ids(FIRST_CUSTOMER + accounts, seed)  # The generator skips the first ids, which it reserves.
        self._accounts = RunAccounts(LEDGER, ids, account_groups(cluster, ids))
        self.ids, self.groups = ids[FIRST_CUSTOMER:], self._accounts.groups[FIRST_CUSTOMER:]
        self.expected = ExpectedBalances(self.ids)

    async def create_accounts(self, debit_limits: Limits | None = None) -> None:
        """Create the accounts, which may be overdrawn."""
        accounts = (Account(row.tobytes(), LEDGER, CODE, debit_limits=debit_limits) for row in self.ids)
        async with connect(self._cluster) as client:
            await create_accounts(client, accounts)

    async def post(self, batches: int, *, cross_share: float | None = None) -> LoadRun:
        """Post at least one batch at full speed. Raise RuntimeError unless every transfer is POSTED.

        `cross_share` is the share of the transfers that cross groups.
        """
        plan, posted = self._plan_next_run(cross_share), batches * BATCH_TRANSFERS
        readings: list[tuple[float, float]] = []

        async def post_batch(packed: bytes) -> BatchResults:
            results = await client.post_batch(packed)
            readings.append((time.perf_counter(), time.process_time()))
            return results

        load = Load(post_batch, plan, self._accounts, Share(1, 0, 1), retry_s=0.0, calls_max=batches)
        async with connect(self._cluster) as client:
            await client.ledgers()  # Connecting must not count as latency.
            began_s, began_cpu_s = time.perf_counter(), time.process_time()
            (result,) = (await load.run(0.0)).streams
        self.expected.posted += load.changes[FIRST_CUSTOMER:]
        if missing := posted - load.posted:
            raise RuntimeError(f"{missing} transfers were not posted: {result.counts.refused | result.counts.failed}")
        p50_ms, p99_ms = percentiles_ms(merge_histograms([result.phases[0].latency]), (50.0, 99.0))
        ended_s, ended_cpu_s = readings[-1]
        return LoadRun(posted, posted / (ended_s - began_s), ended_cpu_s - began_cpu_s, p50_ms, p99_ms)

    async def post_singles(self, pairs: IntArray, in_flight: int = 1, identity: Shown | None = None) -> LoadResult:
        """Post one minor unit per (debit, credit) pair of indexes into `ids`. Raise RuntimeError on a refusal."""
        accounts = [row.tobytes() for row in self.ids]

        async def post(pair: list[int]) -> None:
            if not (result := await client.post(accounts[pair[0]], accounts[pair[1]], 1, ledger=LEDGER)).posted:
                raise RuntimeError(f"a single post ended as {result.outcome.name}")

        self.expected.move(pairs, 1)
        async with AsyncClient(self._cluster.router, credentials=identity or self._cluster.credentials) as client:
            return await send_steps([post] * in_flight, zip(pairs.tolist()))

    def _plan_next_run(self, cross_share: float | None) -> Plan:
        self._runs += 1
        stream = Stream(
            "transfers", BATCH_TRANSFERS, None, CALLS_IN_FLIGHT, 0.0, DURATION_S_MAX, cross_share=cross_share
        )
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
            streams=(stream,),
            phases=build_single_phase(DURATION_S_MAX),
        )


def account_groups(cluster: BenchCluster, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
    """Return each account's group according to cluster.yml, shape (n,). `ids` has shape (n, 2)."""
    settings = initial_settings(load_config(cluster.folder / FILE_NAME))
    slots = compute_account_slots(np.ascontiguousarray(ids), 0, settings.hash_seed, settings.placement_hash)
    return np.array(list_slot_owners(settings), np.uint16)[slots]


def round_robin_pairs(accounts: int, count: int) -> IntArray:
    """Return about `count` (debit, credit) pairs of distinct account indexes in round-robin order, shape (n, 2)."""
    numbers = np.arange(count)
    pairs = np.stack((numbers % accounts, (numbers * 7 + 1) % accounts), axis=1)
    distinct_pairs: IntArray = pairs[pairs[:, 0] != pairs[:, 1]]
    return distinct_pairs
