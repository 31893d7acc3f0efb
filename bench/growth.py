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
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from apps.bench.local_cluster import BenchCluster
from apps.bench.machine import MachineConditions
from apps.bench.usage import resident_mb
from bench.bulk import (
    ACCOUNTS,
    BATCH_TRANSFERS,
    BATCHES_PER_MILLION,
    CALL_S_MAX,
    LEDGER,
    BulkLoad,
    Stub,
    create_accounts,
    open_stub,
)
from bench.cluster import run_benchmark, running_cluster, wait_for_replicas
from bench.history.clusters import add_payments_option, create_history
from bench.options import at_least, create_parser, parse_fraction, parse_seconds
from cli.cluster.kernels import compile_with_progress
from engine.core.batch_io import RESULT_DTYPE
from engine.core.formats.records import ID, RECORD_BYTES, Words
from engine.core.outcomes import Outcome, ResultFlag
from postingengine.v1.posting_service_pb2 import PostTransfersRequest

SEED: Final = 1
FIRST_ID_TIME_MS: Final = 1_800_000_000_000
IDS_PER_MS: Final = 2
EXPECTED_BALANCES_FILE: Final = "expected.npy"
"""Name of the file in which a run saves its progress next to the cluster.

It holds the expected balances, followed by the number of batches posted.
"""


class GrowthLoad(BulkLoad):
    """Batches whose ids have the timestamps that `new_id()` would give them at 2,000 transfers per second."""

    def __init__(self, random_share: float) -> None:
        """Make the fraction `random_share` of the ids 16 random bytes instead. The very first id is never random."""
        super().__init__(SEED, ACCOUNTS)
        self._random_share = random_share

    def build_batch(self, batch_index: int, rng: np.random.Generator) -> Words:
        """Build the rows of one batch of the stream, shape (n, 16)."""
        rows = super().build_batch(batch_index, rng)
        numbers = np.arange(len(rows), dtype=np.uint64) + batch_index * len(rows)
        rows[:, ID] = ((FIRST_ID_TIME_MS + numbers // IDS_PER_MS) << 16 | 7 << 12 | numbers % IDS_PER_MS).byteswap()
        is_random = (rng.random(len(rows)) < self._random_share) & (numbers > 0)
        rows[is_random, ID] = rng.integers(0, 1 << 64, len(rows), np.uint64)[is_random]
        return rows

    def save_progress(self, file: Path) -> None:
        """Save the expected balances and the number of posted batches, so that a later run can continue."""
        np.save(file, np.append(self.expected, self.batches))

    def restore_progress(self, file: Path) -> bool:
        """Continue from a file that `save_progress` wrote, or return False if the file does not exist."""
        if not file.exists():
            return False
        saved_state = np.load(file)
        self.expected, self.batches = saved_state[:-1], int(saved_state[-1])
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
    with ExitStack() as stack:
        if options.folder is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-growth-")))
        else:
            folder = options.folder
            folder.mkdir(parents=True, exist_ok=True)
        create_history(folder, options.payments, options.replicas)
        compile_with_progress()  # Compiling must not count as start time.
        began_s = time.monotonic()
        cluster = stack.enter_context(running_cluster(folder, replicas=options.replicas))
        started_s = time.monotonic() - began_s
        wait_for_replicas(cluster)
        report = asyncio.run(grow(cluster, folder / EXPECTED_BALANCES_FILE, options))
    print(json.dumps({**machine.figures(), "start_s": round(started_s, 2), **report}))
    if report["differences"]:
        sys.exit("the balances do not match the posted batches, so the results above are invalid")


async def grow(cluster: BenchCluster, expected_file: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Post a million transfers at a time, saving the expected balances so that a later run can continue."""
    load, until_s = GrowthLoad(options.random_share), time.monotonic() + options.seconds
    channel, stub = open_stub(cluster.router, cluster.credentials)
    async with channel:
        if not load.restore_progress(expected_file):
            await create_accounts(stub, load.ids, ledger=LEDGER)
            # From here on, an interrupted run can be continued.
            load.save_progress(expected_file)
        samples: list[GrowthSample] = []
        while len(samples) < options.millions and time.monotonic() < until_s:
            cpu_before_s = cluster.node_cpu_s()
            per_s = await load.post(stub, BATCHES_PER_MILLION)
            load.save_progress(expected_file)
            samples.append(_take_sample(cluster, round(per_s), cluster.node_cpu_s() - cpu_before_s, load.batches))
            template = "million {}: {:,} per second; a replica uses {} ns each, {} MB and {} MB of files; disks {} MB"
            print(template.format(*samples[-1]), file=sys.stderr)
        retry_ms = await retry_first_transfer(stub)
        differences = await load.count_wrong_balances(stub)
    return {
        "millions": [million._asdict() for million in samples],
        "first_retry_ms": retry_ms,
        "differences": differences,
    }


async def retry_first_transfer(stub: Stub) -> float:
    """Retry the ledger's first transfer and return the latency in ms. Raise RuntimeError unless it is replayed."""
    request = PostTransfersRequest(packed=GrowthLoad(0).take(1)[0][:RECORD_BYTES])
    sent_s = time.perf_counter()
    response = await stub.PostTransfers(request, timeout=CALL_S_MAX)
    latency_ms = (time.perf_counter() - sent_s) * 1e3
    (result,) = np.frombuffer(response.packed_results, RESULT_DTYPE)
    if result["outcome"] != Outcome.POSTED or not int(result["flags"]) & ResultFlag.REPLAYED:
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
    add_payments_option(parser)
    parser.add_argument(
        "--folder", type=Path, help="folder that keeps the ledger between runs; default: a temporary one"
    )
    parser.add_argument(
        "--millions", type=at_least(1), default=10, help="millions of transfers to post, time permitting"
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
