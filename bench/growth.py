"""`python -m bench.growth`: measures rate, memory, disk and startup time as a ledger grows by millions.

Bulk batches go to one group with a generated history. `--folder` keeps the data, and the next run continues where
this one stopped, so its start time is that of the grown ledger. At the end, the very first transfer is retried, and
every balance is compared with the sum of all batches, including those of earlier runs.

Continue an interrupted run with the same `--random-share`, because its last batches are sent again and must have the
same ids.
"""

import argparse
import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from bench.accounts import CODE, LEDGER, connect, count_wrong_balances, create_accounts
from bench.cluster import run_benchmark, running_cluster, wait_for_replicas, working_folder
from bench.harness.balances import ExpectedBalances
from bench.harness.batches import account_ids, uniform_batch
from bench.harness.local_cluster import BenchCluster
from bench.harness.machine import MachineConditions
from bench.harness.sending import post_batches
from bench.harness.usage import resident_mb
from bench.history.clusters import LONG_HISTORY_PAYMENTS, add_payments_option, create_history
from bench.options import at_least, create_parser, parse_fraction, parse_seconds
from bench.uniform_load import ACCOUNTS, BATCH_TRANSFERS, BATCHES_PER_MILLION, CALLS_IN_FLIGHT
from engine.core.formats.records import ID, Words
from operations.local_cluster.kernels import compile_with_progress
from postingengine import Account, AsyncClient, Outcome

SEED: Final = 1
FIRST_ID_TIME_MS: Final = 1_800_000_000_000
IDS_PER_MS: Final = 2
EXPECTED_BALANCES_FILE: Final = "expected.npy"
"""Name of the file in which a run saves its progress next to the cluster.

It holds the expected balances, followed by the number of batches posted.
"""


class GrowthLoad:
    """Batches whose ids have the timestamps that `new_id()` would give them at 2,000 transfers per second."""

    def __init__(self, random_share: float) -> None:
        """Make the fraction `random_share` of the ids 16 random bytes instead. The very first id is never random."""
        self.expected, self.batches = ExpectedBalances(account_ids(ACCOUNTS, SEED)), 0
        self._random_share = random_share

    async def create_accounts(self, client: AsyncClient) -> None:
        """Create the accounts, which may be overdrawn."""
        await create_accounts(client, (Account(row.tobytes(), LEDGER, CODE) for row in self.expected.ids))

    async def post(self, client: AsyncClient, count: int) -> float:
        """Post the next `count` batches and return the rate in transfers per second."""
        run = await post_batches(client, self.take(count), CALLS_IN_FLIGHT)
        if ((outcomes := np.concatenate(run.outcomes)) != Outcome.POSTED).any():
            raise RuntimeError(f"not all transfers were posted: their outcomes are {np.unique(outcomes).tolist()}")
        return run.per_s

    def take(self, count: int) -> list[Words]:
        """Return the next `count` batches, which are the same in every run, and add them to the expected balances."""
        rng = np.random.default_rng([SEED, self.batches])
        batches = [self._build_batch(batch_index, rng) for batch_index in range(self.batches, self.batches + count)]
        self.batches += count
        for batch in batches:
            self.expected.add_transfers(batch)
        return batches

    def _build_batch(self, batch_index: int, rng: np.random.Generator) -> Words:
        rows = uniform_batch(self.expected.ids, BATCH_TRANSFERS, 1, ledger=LEDGER, rng=rng)
        numbers = np.arange(len(rows), dtype=np.uint64) + batch_index * len(rows)
        rows[:, ID] = ((FIRST_ID_TIME_MS + numbers // IDS_PER_MS) << 16 | 7 << 12 | numbers % IDS_PER_MS).byteswap()
        is_random = (rng.random(len(rows)) < self._random_share) & (numbers > 0)
        rows[is_random, ID] = rng.integers(0, 1 << 64, len(rows), np.uint64)[is_random]
        return rows

    def save_progress(self, file: Path) -> None:
        """Save the expected balances and the number of posted batches, so that a later run can continue."""
        np.save(file, np.append(self.expected.posted, self.batches))

    def restore_progress(self, file: Path) -> bool:
        """Continue from a file that `save_progress` wrote, or return False if the file does not exist."""
        if not file.exists():
            return False
        saved_state = np.load(file)
        self.expected.posted[:], self.batches = saved_state[:-1], int(saved_state[-1])
        return True


class GrowthSample(NamedTuple):
    """Measurements taken after each million transfers."""

    million: int
    """Millions of transfers posted so far."""
    per_s: int
    cpu_ns: int
    """CPU time of one replica per transfer."""
    own_mb: int
    """Anonymous resident memory of the replica that uses the most, in MB."""
    mapped_mb: int
    """File-backed resident memory, in MB, of the replica that uses the most anonymous memory.

    The operating system can reclaim it.
    """
    disk_mb: int
    """Disk space used by all replicas."""


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
    with working_folder(options.folder) as folder:
        create_history(folder, options.payments, options.replicas)
        compile_with_progress()  # Compiling must not count as start time.
        began_s = time.monotonic()
        with running_cluster(folder, replicas=options.replicas) as cluster:
            started_s = time.monotonic() - began_s
            wait_for_replicas(cluster)
            report = asyncio.run(grow(cluster, folder / EXPECTED_BALANCES_FILE, options))
    print(json.dumps({**machine.figures(), "start_s": round(started_s, 2), **report}))
    if report["differences"]:
        sys.exit("the balances do not match the posted batches, so the results above are invalid")


async def grow(cluster: BenchCluster, expected_file: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Post a million transfers at a time, saving the expected balances so that a later run can continue."""
    load, until_s = GrowthLoad(options.random_share), time.monotonic() + options.seconds
    async with connect(cluster) as client:
        if not load.restore_progress(expected_file):
            await load.create_accounts(client)
            # From here on, an interrupted run can be continued.
            load.save_progress(expected_file)
        samples: list[GrowthSample] = []
        while len(samples) < options.millions and time.monotonic() < until_s:
            cpu_before_s = cluster.node_cpu_s()
            per_s = await load.post(client, BATCHES_PER_MILLION)
            load.save_progress(expected_file)
            samples.append(_take_sample(cluster, round(per_s), cluster.node_cpu_s() - cpu_before_s, load.batches))
            template = "million {}: {:,} per second; a replica uses {} ns each, {} MB and {} MB of files; disks {} MB"
            print(template.format(*samples[-1]), file=sys.stderr)
        retry_ms = await retry_first_transfer(client)
        differences = await count_wrong_balances(cluster, load.expected)
    return {
        "millions": [million._asdict() for million in samples],
        "first_retry_ms": retry_ms,
        "differences": differences,
    }


async def retry_first_transfer(client: AsyncClient) -> float:
    """Retry the ledger's first transfer and return the latency in ms. Raise RuntimeError unless it is replayed."""
    packed = GrowthLoad(0).take(1)[0][0].tobytes()
    sent_s = time.perf_counter()
    (result,) = (await client.post_batch(packed)).results()
    latency_ms = (time.perf_counter() - sent_s) * 1e3
    if not (result.posted and result.replayed):
        raise RuntimeError(f"a retry of the first transfer did not return its stored outcome, but {result}")
    return round(latency_ms, 1)


def _take_sample(cluster: BenchCluster, per_s: int, cpu_s: float, batches: int) -> GrowthSample:
    own_mb, mapped_mb = max(map(resident_mb, cluster.node_pids))
    cpu_ns = round(cpu_s * 1e9 / (len(cluster.node_pids) * BATCHES_PER_MILLION * BATCH_TRANSFERS))
    return GrowthSample(
        round(batches / BATCHES_PER_MILLION),
        per_s,
        cpu_ns,
        round(own_mb),
        round(mapped_mb),
        round(cluster.data_bytes() / 1e6),
    )


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.growth", __doc__)
    add_payments_option(parser, default=LONG_HISTORY_PAYMENTS)
    parser.add_argument(
        "--folder", type=Path, help="folder that keeps the ledger between runs; default: a temporary one"
    )
    parser.add_argument(
        "--millions", type=at_least(1), default=1, help="millions of further transfers in batches, time permitting"
    )
    parser.add_argument(
        "--seconds", type=parse_seconds, default=200.0, help="start no further million after this many seconds"
    )
    parser.add_argument("--replicas", type=int, choices=(1, 3), default=3, help="replicas of the group")
    parser.add_argument(
        "--random-share", type=parse_fraction, default=0.001, help="share of the ids that are random, not time-ordered"
    )
    return parser.parse_args()


if __name__ == "__main__":
    run_benchmark(main)
